//! Connection events, and which server a call is sent to.

use std::time::Duration;

use super::calls::{CallKind, CallState, FirstServer};
use super::{CallId, CallOutcome, ClientMachine, ConnectFailure, ConnectFailureKind, ServerId};
use crate::wire::client::Refusal;

impl ClientMachine {
    /// The presumed leader. For a read that any member may serve, the first attempt goes to the nearest server.
    pub(super) fn server_for(&self, id: CallId) -> ServerId {
        let holder = self.calls.get(id).and_then(|call| self.holders.of(&call.kind));
        if let Some(holder) = holder.filter(|holder| self.servers.is_up(*holder)) {
            return holder;
        }
        let first = self.calls.get(id).filter(|call| call.attempts.is_empty() && call.fallback.is_none());
        let near = first.and_then(|call| match call.kind {
            CallKind::Stale { .. } => self.servers.local(self.now),
            CallKind::ReadAt { first: FirstServer::Nearest, .. } => self.servers.nearest(self.now),
            CallKind::ReadAt { .. }
            | CallKind::Read { .. }
            | CallKind::Write { .. }
            | CallKind::Close(_)
            | CallKind::NodeInfo(_) => None,
        });
        near.unwrap_or(self.servers.current())
    }

    /// Follows the redirect in a refusal. Returns the pause before the retry; `None`: retry at once.
    pub(super) fn redirect(&mut self, server: ServerId, refusal: &Refusal) -> Option<Duration> {
        let leader = match refusal {
            Refusal::NotLeader { leader } => *leader,
            Refusal::Busy
            | Refusal::NoSpace
            | Refusal::QuotaExceeded { .. }
            | Refusal::AtQuota { .. }
            | Refusal::TooLarge { .. }
            | Refusal::SessionExpired
            | Refusal::SessionTableFull
            | Refusal::BadRequest { .. }
            | Refusal::Lost
            | Refusal::Stopping
            | Refusal::AdminRequest(_)
            | Refusal::PermissionDenied { .. }
            | Refusal::NotAllowed => None,
        };
        // A server of 0.2.0 that follows another cluster's leader no longer keeps this client from changing cluster.
        let failure = leader.and_then(|(_, address)| self.servers.unreached_at(address));
        if failure.is_some_and(|failure| failure.cause == ConnectFailureKind::OtherCluster) {
            self.servers.doubt_cluster(server);
        }
        self.learn_soon();
        self.servers.redirect(self.now, server, leader)
    }

    /// A connection is up, and [`identify`](Self::identify) has accepted its server.
    pub fn link_up(&mut self, now: Duration, server: ServerId) {
        self.pass_to(now);
        self.servers.link_up(server);
        self.learn_soon();
        self.pump();
    }

    /// A connection could not be made.
    pub fn connect_failed(&mut self, now: Duration, server: ServerId, why: ConnectFailure) {
        self.pass_to(now);
        self.servers.connect_failed(self.now, server, why);
        if self.servers.is_hopeless() {
            self.give_up_hope();
        }
        self.pump();
    }

    /// No server accepts this client, and none will before the deadline: fails the unsent calls, except doubtful writes.
    fn give_up_hope(&mut self) {
        self.is_refused_by_all = true;
        for id in self.calls.unsent() {
            if let Some(call) =
                self.calls.get_mut(id).filter(|call| !(call.doubtful && call.is_numbered_write()))
            {
                // An earlier refusal would hide the reason, and suggest a retry.
                call.fallback.take_if(|fallback| matches!(fallback, CallOutcome::NotDone(_)));
                self.give_up(id);
            }
        }
        self.servers.forget_failures();
    }

    /// A connection ended.
    pub fn link_down(&mut self, now: Duration, server: ServerId) {
        self.pass_to(now);
        self.lose_link(server);
        self.pump();
    }

    /// A connection ended after its server had answered every request that reached it, so the others are not in doubt.
    pub fn link_closed(&mut self, now: Duration, server: ServerId) {
        self.pass_to(now);
        self.split_all_batches();
        for id in self.sent_to(server) {
            if let Some(call) = self.calls.get_mut(id)
                && let Some(request) = call.attempts.last().copied()
            {
                call.rule_out(request);
                self.requests.remove(&request);
            }
            self.calls.set_state(id, CallState::Ready);
        }
        self.link_down(now, server);
    }

    /// The calls that wait for a response from this server.
    fn sent_to(&self, server: ServerId) -> Vec<CallId> {
        self.calls.iter().filter(|(_, call)| call.is_sent_to(server)).map(|(id, _)| id).collect()
    }

    pub(super) fn lose_link(&mut self, server: ServerId) {
        self.recall(server);
        self.probes.remove(&server);
        self.servers.link_down(self.now, server);
    }

    /// Calls that were sent to the server are in doubt, and ready to be sent again.
    pub(super) fn recall(&mut self, server: ServerId) {
        self.split_all_batches();
        if self.opening.is_some_and(|opening| opening.server == server) {
            self.opening = None;
        }
        for id in self.sent_to(server) {
            if let Some(call) = self.calls.get_mut(id) {
                call.doubtful = true;
            }
            self.calls.set_state(id, CallState::Ready);
        }
    }

    /// The last server, the in-process node, has stopped permanently: every call ends.
    pub(super) fn stop_all(&mut self) {
        for id in self.calls.unsent() {
            if let Some(call) = self.calls.get_mut(id) {
                call.set_back(CallOutcome::NotDone(Refusal::Stopping));
            }
            self.give_up(id);
        }
    }
}
