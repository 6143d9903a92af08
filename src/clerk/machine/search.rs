//! The search for the successor of a silent leader.
//!
//! A client cannot tell a dead leader from one behind a slow link or disk. Leaving a slow leader would resend writes
//! and put their outcome in doubt, so silence alone moves no call before [`SERVER_SILENCE_TIMEOUT`] has passed. But a
//! cluster often elects a new leader sooner than that, and the search finds it:
//!
//! 1. The *current server*, which gets the client's requests, has been silent for as long as an election takes.
//! 2. The client connects to the other servers, and *probes* each of them with a linearizable read.
//! 3. Only a leader that a quorum has confirmed can answer a probe. If another node does, the client moves its calls
//!    there.
//!
//! An unsuccessful search costs only a few refused reads. No write is sent twice, and none is put in doubt.
//!
//! For example, let the *election time*, the shortest silence after which a successor can exist, be 100 ms:
//!
//! | time   | event                                                                 |
//! |--------|-----------------------------------------------------------------------|
//! | 0 ms   | the client sends a put to node 1, which has just died                 |
//! | 100 ms | the client probes nodes 2 and 3, which both redirect to node 1        |
//! | 125 ms | it probes again, and node 2 has been elected and answers              |
//! | 126 ms | it resends the put to node 2, instead of waiting for 300 ms of silence |
//!
//! `ClientMachine::probes` holds the request id of the search's one unanswered probe to each server. Clearing it ends
//! the search, because later responses to those probes are then not recognized as such.

use std::net::SocketAddr;
use std::time::Duration;

use raftmap_storage::types::NodeId;

use super::calls::CallState;
use super::servers::SERVER_SILENCE_TIMEOUT;
use super::{ClientAction, ClientMachine, ServerId};
use crate::wire::client::{Query, Refusal, Request, RequestBody, ResponseBody, ServerTiming};

impl ClientMachine {
    /// Records which node a server is, and its Raft timing if it reports that. Call this for each new connection.
    pub fn on_welcome(&mut self, server: ServerId, node: NodeId, timing: Option<ServerTiming>) {
        self.servers.record_welcome(server, node, timing);
    }

    /// Probes the other servers if a search is due and the current server has been silent for long enough.
    pub(super) fn maybe_search_for_leader(&mut self) {
        let Some(election_time) = self.servers.take_due_search(self.now) else { return };

        // If the server has responded recently, there is no need to scan the calls.
        let last_response_at = self.servers.current_last_response_at();
        let has_responded = self.now < last_response_at + election_time;
        let silent_since = if has_responded { Some(last_response_at) } else { self.silent_since() };

        match silent_since {
            // No successor can have been elected yet. Check again when one can.
            Some(since) if self.now < since + election_time => {
                self.probes.clear();
                self.servers.schedule_leader_search(since + election_time);
            }
            Some(since) if self.now < since + SERVER_SILENCE_TIMEOUT => self.probe_other_servers(),
            // Either no response is outstanding, or the calls now leave the server by their own timers.
            Some(_) | None => self.probes.clear(),
        }
    }

    /// Returns the time since which the current server has owed a response and sent none, or `None` if it owes none.
    fn silent_since(&self) -> Option<Duration> {
        let current = self.servers.current();

        // Collect the times at which the outstanding requests were sent: those of calls, of the oldest batch of writes,
        // and of the request to open a session.
        let calls = self.calls.iter().filter_map(|(_, call)| match *call.state() {
            CallState::Sent { server, at, .. } if server == current => Some(at),
            CallState::Sent { .. }
            | CallState::Ready
            | CallState::Pausing(_)
            | CallState::Blocked
            | CallState::Parked => None,
        });
        let batch = self.batches.next_timeout_at().map(|due| due.saturating_sub(SERVER_SILENCE_TIMEOUT));
        let opening = self.opener.awaited_since(current);

        // A recent request counts even if its call has ended, because calls with short deadlines may all have ended.
        let unanswered_since = self.servers.current_server_unanswered_since();
        let ended = unanswered_since.filter(|sent_at| self.now < *sent_at + SERVER_SILENCE_TIMEOUT);

        // The silence starts with the oldest of these requests, or with the server's latest response if that came
        // later.
        let oldest = calls.chain(batch).chain(opening).chain(ended).min()?;
        Some(oldest.max(self.servers.current_last_response_at()))
    }

    /// Connects to the other servers, sends a probe to each connected server that has none outstanding, and schedules
    /// the next round.
    fn probe_other_servers(&mut self) {
        self.outputs.extend(self.servers.all_due_to_connect(self.now).map(ClientAction::Connect));

        for server in self.servers.other_connected_nodes() {
            if !self.probes.contains_key(&server) {
                let id = self.send_probe(server);
                self.probes.insert(server, id);
            }
        }

        self.servers.schedule_leader_search(self.now + self.servers.retry_timing().no_leader_pause);
    }

    /// Probes the leader that a redirect has named, if the client has left it for its silence.
    ///
    /// That leader may be healthy, and only hold back a write for a transaction's turn. Any response but "busy" ends
    /// the suspicion, so that the client follows the next redirect. This probe is no part of a search, and has no entry
    /// in `probes`.
    pub(super) fn probe_if_suspect(&mut self, leader: SocketAddr) {
        if let Some(suspect) = self.servers.take_due_suspect_probe(self.now, &leader.into()) {
            self.send_probe(suspect);
        }
    }

    /// Sends a probe to `server`, and returns its request id.
    fn send_probe(&mut self, server: ServerId) -> u64 {
        let id = self.next_request_id();
        // `Len` is a cheap query that names no key.
        let probe = Request { id, body: RequestBody::Read(Query::Len) };
        self.outputs.push(ClientAction::Send(server, probe));
        id
    }

    /// Handles the response to a probe. A success shows that `server` leads.
    pub(super) fn on_probe_response(&mut self, server: ServerId, body: &Result<ResponseBody, Refusal>) {
        self.probes.remove(&server);
        match body {
            Ok(_) if self.may_replace_silent_server(server) => {
                sometimes!("a clerk found the successor of a silent leader");
                self.probes.clear();
                self.requeue_calls_in_doubt(self.servers.current());
                self.servers.switch_to_new_leader(self.now, server);
                self.member_refresh.bring_forward(self.now);
            }
            // A follower's redirect may be out of date, so only add the node that it names to those that are probed.
            Err(Refusal::NotLeader { leader: Some((node, address)) })
                if !self.servers.is_connected_to_node(*node) =>
            {
                self.add_server(&(*address).into());
            }
            Ok(_) | Err(_) => {}
        }
    }

    /// Returns whether the current server is still silent, and `server` is connected and is another node.
    fn may_replace_silent_server(&self, server: ServerId) -> bool {
        let Some(since) = self.silent_since() else { return false };
        let Some(election_time) = self.servers.retry_timing().search_after else { return false };
        since + election_time <= self.now && self.servers.other_connected_nodes().contains(&server)
    }
}
