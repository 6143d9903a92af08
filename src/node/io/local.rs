//! The in-process path from a client to its node, which bypasses the network.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use tokio::sync::{mpsc, oneshot};

use super::clients::ReplyTo;
use super::inbox::Lane;
use super::serve;
use crate::clerk::LinkEvents;
use crate::clerk::connection::link::{ConnectionListener, LocalServer, SendOutcome};
use crate::clerk::error::{Error, Result};
use crate::clerk::machine::ServerInfo;
use crate::kv::Owner;
use crate::node::replica::{Asker, ClientId, Input};
use crate::node::shared::{Shared, lock};
use crate::wire::client::{Answer, Ask, Refusal, Request, Response};

#[derive(Clone, Debug)]
pub(in crate::node) struct LocalClients {
    shared: Arc<Shared>,
    owner: Owner,
    own: Arc<Asked>,
    own_client: ClientId,
}

/// Pending requests of the `Node` handle itself.
#[derive(Debug, Default)]
struct Asked {
    next: AtomicU64,
    waiting: Mutex<HashMap<u64, oneshot::Sender<Response>>>,
}

impl ReplyTo for Asked {
    fn reply(&self, response: Response) {
        let waiting = lock(&self.waiting).remove(&response.id);
        if let Some(waiting) = waiting {
            let _gone = waiting.send(response);
        }
    }
}

impl LocalClients {
    pub(in crate::node) fn new(shared: Arc<Shared>, owner: Owner) -> Self {
        let own = Arc::new(Asked::default());
        let own_client = shared.clients.add(own.clone());
        Self { shared, owner, own, own_client }
    }

    /// Sends a request to this node.
    pub(in crate::node) async fn ask(&self, body: Ask) -> Result<Answer> {
        self.call(|Asker { client, id }| {
            serve::submit(&self.shared.inbox, client, self.owner, Request { id, body }, 0)
        })
        .await
    }

    /// Gives the replica an input that no client can send, and waits for its response.
    pub(in crate::node) async fn tell(&self, input: impl FnOnce(Asker) -> Input) -> Result<Answer> {
        self.call(|asker| self.shared.inbox.push(Lane::Own, input(asker)).map_err(|_| Refusal::Stopping))
            .await
    }

    async fn call(&self, submit: impl FnOnce(Asker) -> Result<(), Refusal>) -> Result<Answer> {
        let id = self.own.next.fetch_add(1, Ordering::Relaxed);
        let (sender, receiver) = oneshot::channel();
        lock(&self.own.waiting).insert(id, sender);
        if let Err(refusal) = submit(Asker { client: self.own_client, id }) {
            self.own.reply(Response { id, body: Err(refusal) });
        }
        let response = receiver.await.map_err(|_| Error::Stopped)?;
        response.body.map_err(Error::from)
    }

    /// Opens an in-process connection for a client.
    pub(in crate::node) fn link(&self, events: LinkEvents) -> Arc<dyn LocalServer> {
        let client = self.shared.clients.add(Arc::new(ToClerk { events }));
        Arc::new(ClerkLink { shared: self.shared.clone(), owner: self.owner, client })
    }
}

struct ToClerk {
    events: LinkEvents,
}

impl ReplyTo for ToClerk {
    fn reply(&self, response: Response) {
        self.events.deliver_responses([response]);
    }

    fn reply_all(&self, responses: &mut dyn Iterator<Item = Response>) {
        self.events.deliver_responses(responses);
    }

    fn node_ended(&self, has_answered_all: bool) {
        if has_answered_all { self.events.on_node_stopped() } else { self.events.on_closed() }
    }
}

/// Ends the in-process links that are left when the replica's task ends, however that happens. Their requests are then in doubt.
pub(super) struct EndLinks<'a>(pub(super) &'a Shared);

impl Drop for EndLinks<'_> {
    fn drop(&mut self) {
        self.0.clients.node_ended(false);
    }
}

impl ReplyTo for mpsc::UnboundedSender<Response> {
    fn reply(&self, response: Response) {
        let _gone = self.send(response);
    }
}

struct ClerkLink {
    shared: Arc<Shared>,
    owner: Owner,
    client: ClientId,
}

impl LocalServer for ClerkLink {
    fn info(&self) -> ServerInfo {
        ServerInfo { cluster: self.shared.cluster_id().into(), era: self.shared.era(), is_since_0_4: true }
    }

    fn connect(&self, responses: mpsc::UnboundedSender<Response>) -> Option<Arc<dyn LocalServer>> {
        let client = self.shared.clients.add(Arc::new(responses));
        Some(Arc::new(Self { shared: self.shared.clone(), owner: self.owner, client }))
    }

    fn send(&self, request: Request) -> SendOutcome {
        let (ids, length) = (request.ids(), request.approximate_len());
        // A closed inbox does not end the link: the responses to earlier requests may still come.
        if let Err(refusal) = serve::submit(&self.shared.inbox, self.client, self.owner, request, length) {
            self.shared.clients.refuse(self.client, ids, &refusal);
        }
        SendOutcome::Sent
    }
}

impl Drop for ClerkLink {
    fn drop(&mut self) {
        self.shared.clients.remove(self.client);
    }
}
