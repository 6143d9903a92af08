//! Connection events, and which server a call is sent to.

use std::time::Duration;

use super::calls::{CallKind, CallState, FirstServerChoice};
use super::{CallId, CallOutcome, ClientMachine, ConnectFailure, ConnectFailureKind, ServerId};
use crate::wire::client::Refusal;

impl ClientMachine {
    /// The presumed leader. For a read that any member may serve, the first attempt goes to the nearest server.
    pub(super) fn choose_server(&self, id: CallId) -> ServerId {
        let holder = self.calls.get(id).and_then(|call| self.holders.server_holding_snapshot_for(&call.kind));
        if let Some(holder) = holder.filter(|holder| self.servers.is_up(*holder)) {
            return holder;
        }
        let first = self.calls.get(id).filter(|call| call.attempts.is_empty() && call.fallback.is_none());
        let near = first.and_then(|call| match call.kind {
            CallKind::Stale { .. } => self.servers.usable_local_node(self.now),
            CallKind::ReadAt { first: FirstServerChoice::Nearest, .. } => self.servers.first_usable(self.now),
            CallKind::ReadAt { .. }
            | CallKind::Read { .. }
            | CallKind::Write { .. }
            | CallKind::Close(_)
            | CallKind::NodeInfo(_) => None,
        });
        near.unwrap_or(self.servers.current())
    }

    /// Follows the redirect in a refusal. Returns the pause before the retry; `None`: retry at once.
    pub(super) fn follow_redirect(&mut self, server: ServerId, refusal: &Refusal) -> Option<Duration> {
        let leader = match refusal {
            Refusal::NotLeader { leader } | Refusal::NotServing { leader, .. } => *leader,
            Refusal::Busy
            | Refusal::NoSpace
            | Refusal::NoDescriptors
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
        let failure = leader.and_then(|(_, address)| self.servers.connect_failure_at(address));
        if failure.is_some_and(|failure| failure.cause == ConnectFailureKind::OtherCluster) {
            self.servers.assume_no_cluster_id(server);
        }
        self.refresh_members_soon();
        self.servers.follow_redirect(self.now, server, leader)
    }

    /// A connection is up, and [`on_server_cluster_info`](Self::on_server_cluster_info) has accepted its server.
    pub fn on_link_up(&mut self, now: Duration, server: ServerId) {
        self.begin_input(now);
        self.servers.mark_connected(server);
        self.on_host_found();
        self.refresh_members_soon();
        self.send_ready_calls();
    }

    /// A connection could not be made.
    pub fn on_connect_failed(&mut self, now: Duration, server: ServerId, why: ConnectFailure) {
        self.begin_input(now);
        self.servers.record_connect_failure(self.now, server, why);
        if self.servers.have_all_failed_permanently() {
            self.fail_unsent_calls();
        }
        self.send_ready_calls();
    }

    /// No server accepts this client, and none will before the deadline: fails the unsent calls, except doubtful writes.
    fn fail_unsent_calls(&mut self) {
        self.is_refused_by_all = true;
        for id in self.calls.unsent_ids() {
            if let Some(call) =
                self.calls.get_mut(id).filter(|call| !(call.doubtful && call.is_numbered_write()))
            {
                // An earlier refusal would hide the reason, and suggest a retry.
                call.fallback.take_if(|fallback| matches!(fallback, CallOutcome::NotDone(_)));
                self.end_without_response(id);
            }
        }
        self.servers.forget_failures();
    }

    /// A connection ended.
    pub fn on_link_down(&mut self, now: Duration, server: ServerId) {
        self.begin_input(now);
        self.mark_link_lost(server);
        self.send_ready_calls();
    }

    /// A connection ended after its server had answered every request that reached it, so the others are not in doubt.
    pub fn on_link_closed_cleanly(&mut self, now: Duration, server: ServerId) {
        self.begin_input(now);
        self.split_all_batches();
        for id in self.calls_sent_to(server) {
            if let Some(call) = self.calls.get_mut(id)
                && let Some(request) = call.attempts.last().copied()
            {
                call.mark_attempt_never_executed(request);
                self.requests.remove(&request);
            }
            self.calls.set_state(id, CallState::Ready);
        }
        self.on_link_down(now, server);
    }

    /// The calls that wait for a response from this server.
    fn calls_sent_to(&self, server: ServerId) -> Vec<CallId> {
        self.calls.iter().filter(|(_, call)| call.is_sent_to(server)).map(|(id, _)| id).collect()
    }

    pub(super) fn mark_link_lost(&mut self, server: ServerId) {
        self.requeue_calls_in_doubt(server);
        self.probes.remove(&server);
        self.first_request_to_server = self.next_request;
        self.servers.mark_disconnected(self.now, server);
    }

    /// Calls that were sent to the server are in doubt, and ready to be sent again.
    pub(super) fn requeue_calls_in_doubt(&mut self, server: ServerId) {
        self.split_all_batches();
        if self.opening.is_some_and(|opening| opening.server == server) {
            self.opening = None;
        }
        for id in self.calls_sent_to(server) {
            if let Some(call) = self.calls.get_mut(id) {
                call.doubtful = true;
            }
            self.calls.set_state(id, CallState::Ready);
        }
    }

    /// No server is left: every call ends, unless a guest waits for the next host.
    pub(super) fn fail_calls_without_server(&mut self) {
        let Some(refusal) = self.refusal_without_server() else { return };
        for id in self.calls.unsent_ids() {
            if let Some(call) = self.calls.get_mut(id) {
                call.set_fallback(CallOutcome::NotDone(refusal.clone()));
            }
            self.end_without_response(id);
        }
    }
}
