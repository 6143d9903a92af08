//! The search for the successor of a silent leader.
//!
//! A dead leader says nothing, and neither does one behind a slow link or disk. So silence alone moves no call before
//! [`SERVER_SILENCE_TIMEOUT`] is over. Once it has lasted long enough for an election, the client connects to the other servers and *probes*
//! each with a linearizable read. Only a leader that a quorum confirms can answer that, and only such an answer from another node
//! moves the calls. A search in vain costs a few refused reads: no write is sent twice, and none is put in doubt.

use std::time::Duration;

use raftmap_storage::types::NodeId;

use super::calls::CallState;
use super::servers::SERVER_SILENCE_TIMEOUT;
use super::{ClientAction, ClientMachine, ServerId};
use crate::wire::client::{Query, Refusal, Request, RequestBody, ResponseBody, ServerTiming};

impl ClientMachine {
    /// Records which node a server is, and its timing if it reports one. Call it for each new connection.
    pub fn on_welcome(&mut self, server: ServerId, node: NodeId, timing: Option<ServerTiming>) {
        self.servers.record_welcome(server, node, timing);
    }

    /// Probes the other servers, if the current one has been silent for long enough.
    pub(super) fn maybe_search_for_leader(&mut self) {
        let Some(after) = self.servers.take_due_search(self.now) else { return };
        // A server that answers is looked at again later, without a walk over the calls.
        let heard = Some(self.servers.current_last_response_at()).filter(|heard| self.now < *heard + after);
        match heard.or_else(|| self.silent_since()) {
            Some(since) if self.now < since + after => {
                self.probes.clear();
                self.servers.schedule_leader_search(since + after);
            }
            Some(since) if self.now < since + SERVER_SILENCE_TIMEOUT => self.probe_other_servers(),
            Some(_) | None => self.probes.clear(),
        }
    }

    /// Since when the current server owes a response and has sent none.
    fn silent_since(&self) -> Option<Duration> {
        let current = self.servers.current();
        let calls = self.calls.iter().filter_map(|(_, call)| match *call.state() {
            CallState::Sent { server, at, .. } => (server == current).then_some(at),
            CallState::Ready | CallState::Pausing(_) | CallState::Blocked | CallState::Parked => None,
        });
        let batch = self.batches.next_timeout_at().map(|due| due.saturating_sub(SERVER_SILENCE_TIMEOUT));
        let opening = self.opening.filter(|opening| opening.server == current).map(|opening| opening.at);
        // Calls with short deadlines may all have ended.
        let ended = self
            .servers
            .current_server_unanswered_since()
            .filter(|asked| self.now < *asked + SERVER_SILENCE_TIMEOUT);
        let oldest = calls.chain(batch).chain(opening).chain(ended).min()?;
        Some(oldest.max(self.servers.current_last_response_at()))
    }

    fn probe_other_servers(&mut self) {
        self.outputs.extend(self.servers.all_due_to_connect(self.now).map(ClientAction::Connect));
        for server in self.servers.other_connected_nodes() {
            if !self.probes.contains_key(&server) {
                let id = self.next_request_id();
                self.probes.insert(server, id);
                self.outputs
                    .push(ClientAction::Send(server, Request { id, body: RequestBody::Read(Query::Len) }));
            }
        }
        self.servers.schedule_leader_search(self.now + self.servers.retry_timing().no_leader_pause);
    }

    /// Handles the response to a probe.
    pub(super) fn on_probe_response(&mut self, server: ServerId, body: &Result<ResponseBody, Refusal>) {
        self.probes.remove(&server);
        match body {
            Ok(_) if self.may_replace_silent_server(server) => {
                sometimes!("a clerk found the successor of a silent leader");
                self.probes.clear();
                self.requeue_calls_in_doubt(self.servers.current());
                self.servers.switch_to_new_leader(self.now, server);
                self.refresh_members_soon();
            }
            // A follower's word may be stale, so the node that it names is only probed.
            Err(Refusal::NotLeader { leader: Some((node, address)) })
                if !self.servers.is_connected_to_node(*node) =>
            {
                self.add_server(&(*address).into());
            }
            Ok(_) | Err(_) => {}
        }
    }

    /// Whether the current server is still silent, and `server` another node.
    fn may_replace_silent_server(&self, server: ServerId) -> bool {
        let waited = self.silent_since().zip(self.servers.retry_timing().search_after);
        waited.is_some_and(|(since, after)| since + after <= self.now)
            && self.servers.other_connected_nodes().contains(&server)
    }
}
