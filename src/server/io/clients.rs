//! The registry of connected clients, which routes each response to its client.
//!
//! The replica and the background jobs know a client only by its [`ClientId`]. Each connection, whether over the
//! network or in this process, registers a [`ResponseSink`] here and is given such an id. Every refusal that passes
//! through is counted for the node's metrics.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use crate::replica::machine::ClientId;
use crate::server::io::node_state::lock;
use crate::wire::client::{Refusal, Response};
use crate::wire::quota::QuotaSource;

/// The destination of a client's responses. No method may block.
pub trait ResponseSink: Send + Sync {
    /// Sends a response, which is lost if the client has disconnected.
    fn reply(&self, response: Response);

    /// Sends several responses, in order.
    fn reply_all(&self, responses: &mut dyn Iterator<Item = Response>) {
        for response in responses {
            self.reply(response);
        }
    }

    /// Tells the client that the replica has ended, and whether the replica has answered every request that reached its
    /// inbox. The default does nothing, because a remote client learns of the end from its connection.
    fn notify_node_stopped(&self, _has_answered_all: bool) {}
}

/// The connected clients. Their number is bounded by the connections that the network layer accepts.
#[derive(Default)]
pub struct ConnectedClients {
    next_id: AtomicU64,
    connected: Mutex<HashMap<ClientId, Arc<dyn ResponseSink>>>,
    /// The refusals so far, by the name of their counter.
    refusal_counts: Mutex<BTreeMap<&'static str, u64>>,
    /// Why the node has no leader, if it can tell. Each refusal that names no leader gets this reason.
    why_leaderless: Mutex<Option<String>>,
    /// Whether `why_leaderless` has a reason. This saves a node with a leader that lock.
    is_leaderless: AtomicBool,
}

/// Returns the name of the metric that counts this kind of refusal.
fn refusal_counter_name(refusal: &Refusal) -> &'static str {
    match refusal {
        Refusal::NotLeader { .. } | Refusal::NotServing { .. } | Refusal::Leaderless { .. } => {
            "node_refused_not_leader"
        }
        Refusal::Busy | Refusal::NoDescriptors => "node_refused_busy",
        Refusal::NoSpace
        | Refusal::ShortOfSpace { .. }
        | Refusal::AtQuota { set_by: QuotaSource::Merge { .. }, .. } => "node_refused_no_space",
        Refusal::AtQuota { .. } => "node_refused_quota",
        Refusal::NotAllowed | Refusal::PermissionDenied { .. } => "node_refused_not_allowed",
        Refusal::TooLarge { .. }
        | Refusal::BadRequest { .. }
        | Refusal::Unsupported { .. }
        | Refusal::Damaged { .. } => "node_refused_invalid",
        Refusal::SessionExpired | Refusal::SessionTableFull => "node_refused_session",
        Refusal::Lost => "node_refused_lost",
        Refusal::Stopping => "node_refused_stopping",
        Refusal::AdminRequest(_) => "node_refused_admin",
    }
}

impl ConnectedClients {
    /// Registers a client that has connected, and returns its new id.
    pub fn add(&self, sink: Arc<dyn ResponseSink>) -> ClientId {
        let id = ClientId(self.next_id.fetch_add(1, Ordering::Relaxed));
        lock(&self.connected).insert(id, sink);
        id
    }

    /// Forgets a client that has disconnected.
    pub fn remove(&self, id: ClientId) {
        lock(&self.connected).remove(&id);
    }

    /// Tells every client that the replica has ended, and whether it has answered every request that reached its inbox.
    pub fn notify_node_stopped(&self, has_answered_all: bool) {
        let connected: Vec<_> = lock(&self.connected).values().cloned().collect();
        for sink in connected.iter() {
            sink.notify_node_stopped(has_answered_all);
        }
    }

    /// Returns whether a client is still connected.
    pub fn is_connected(&self, id: ClientId) -> bool {
        lock(&self.connected).contains_key(&id)
    }

    /// Records why the node has no leader, or `None` if it has one or cannot tell.
    #[inline]
    pub fn set_why_leaderless(&self, why: Option<String>) {
        if why.is_some() || self.is_leaderless.load(Ordering::Relaxed) {
            self.is_leaderless.store(why.is_some(), Ordering::Relaxed);
            *lock(&self.why_leaderless) = why;
        }
    }

    /// Responds to a client, if it is still connected.
    pub fn reply(&self, id: ClientId, mut response: Response) {
        self.count_and_explain_refusal(&mut response);
        let found = lock(&self.connected).get(&id).cloned();
        if let Some(sink) = found {
            sink.reply(response);
        }
    }

    /// Sends `refusal` as the response to each of the client's requests with these `ids`.
    pub fn refuse(&self, client: ClientId, ids: impl Iterator<Item = u64>, refusal: &Refusal) {
        self.reply_all(ids.map(|id| (client, Response { id, body: Err(refusal.clone()) })).collect());
    }

    /// Sends each response as [`reply`](Self::reply) does. Consecutive responses to the same client go to its sink in
    /// one call.
    pub fn reply_all(&self, mut responses: Vec<(ClientId, Response)>) {
        for (_, response) in &mut responses {
            self.count_and_explain_refusal(response);
        }

        let mut responses = responses.into_iter().peekable();
        while let Some(&(id, _)) = responses.peek() {
            let mut run =
                std::iter::from_fn(|| responses.next_if(|(to, _)| *to == id)).map(|(_, response)| response);

            let found = lock(&self.connected).get(&id).cloned();
            if let Some(sink) = found {
                sink.reply_all(&mut run);
            }

            // Skip what was not taken, which is the whole run if the client has disconnected.
            run.for_each(drop);
        }
    }

    /// Counts `response` if it is a refusal, and adds the reason if it names no leader.
    fn count_and_explain_refusal(&self, response: &mut Response) {
        let Err(refusal) = &mut response.body else { return };
        *lock(&self.refusal_counts).entry(refusal_counter_name(refusal)).or_default() += 1;

        if matches!(refusal, Refusal::NotLeader { leader: None })
            && let Some(why) = lock(&self.why_leaderless).clone()
        {
            *refusal = Refusal::Leaderless { why };
        }
    }

    /// Returns the number of refusals by the name of their metric. The kinds that alerts look for are listed even while
    /// their count is 0.
    pub fn refusal_counts_by_kind(&self) -> BTreeMap<&'static str, u64> {
        let always_listed = [
            Refusal::Busy,
            Refusal::NoSpace,
            Refusal::AtQuota { used: 0, quota: 0, set_by: crate::wire::quota::QuotaSource::Setting },
            Refusal::NotAllowed,
        ];
        always_listed
            .iter()
            .map(|refusal| (refusal_counter_name(refusal), 0))
            .chain(lock(&self.refusal_counts).clone())
            .collect()
    }
}

impl std::fmt::Debug for ConnectedClients {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Clients")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_for_the_space_of_a_merge_is_counted_as_no_space_and_not_as_quota() {
        let counter = |set_by| refusal_counter_name(&Refusal::AtQuota { used: 2, quota: 1, set_by });
        assert_eq!(counter(QuotaSource::merge(None, 1, 2)), "node_refused_no_space");
        assert_eq!(counter(QuotaSource::Disk { id: None, space: 3 }), "node_refused_quota");
    }
}
