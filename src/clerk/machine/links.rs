//! Chooses the server for each call, and handles the events of connections (*links*).
//!
//! Most calls go to the *current server*, which the client takes to be the leader. Redirects and lost connections move
//! it to another server; `ServerList` has the rules for that. This module deals with the consequences for the calls.
//! When a connection is lost, the calls that were sent on it are *in doubt*, because the server may have executed them,
//! and are sent again. When no server can be reached any more, the waiting calls fail without waiting for their
//! deadlines.
//!
//! # Terms
//!
//! - A call is *unsent* while it waits for a connection or for a sequence number.
//! - A call's *fallback* is the outcome that it reports if it ends without a result, usually its latest refusal.
//!   `end_without_response` ends a call in that way.
//! - A *numbered write* has a sequence number, by which the map executes it only once however often it is sent.
//! - A *batch* is one request with several writes. `split_all_batches` turns those writes into ordinary calls, which
//!   can be retried one by one. `begin_input`, the first step of each event, sends the batch that is being collected
//!   and advances `self.now`.
//! - In a [shared map](crate::hosting::sharing), the host is the server of the other processes. When the host ends,
//!   another process becomes the host.
//!
//! # Shared members
//!
//! A *shared member* is a member that several processes of one machine start, and that one of them runs.
//!
//! Its client is an ordinary client of the cluster, and keeps its session whichever process runs the member. Only its
//! first server changes between the in-process node and a connection to the same machine (`servers/own_member.rs`).
//! Either change is a lost connection, so the writes in flight are sent again under their sequence numbers.

use std::time::Duration;

use raftmap_storage::types::NodeId;

use super::calls::{CallKind, CallState, FirstServerChoice};
use super::members::MEMBER_REFRESH_TIMEOUT;
use super::{CallId, CallOutcome, ClientAction, ClientMachine, ConnectFailure, ServerId};
use crate::wire::client::{Refusal, RequestBody};
use crate::wire::members::Address;

impl ClientMachine {
    /// Returns the server for a call's next attempt.
    pub(super) fn choose_server(&self, id: CallId) -> ServerId {
        let current = self.servers.current();
        let Some(call) = self.calls.get(id) else { return current };

        // Only the server that holds a read snapshot can serve it.
        if let Some(holder) = self.snapshot_holders.server_holding_snapshot_for(&call.kind)
            && self.servers.is_up(holder)
        {
            return holder;
        }

        // A refused attempt is removed from `attempts`, but sets the fallback.
        let is_first_attempt = call.attempts.is_empty() && call.fallback.is_none();
        if !is_first_attempt {
            return current;
        }

        // Any member may serve a `Stale` or `ReadAt` read, so its first attempt goes to the nearest server.
        let nearest = match call.kind {
            CallKind::Stale { .. } => self.servers.usable_local_node(self.now),
            CallKind::ReadAt { first: FirstServerChoice::Nearest, .. } => self.servers.first_usable(self.now),
            CallKind::ReadAt { .. }
            | CallKind::Read { .. }
            | CallKind::Write { .. }
            | CallKind::Close(_)
            | CallKind::Other(_) => None,
        };
        nearest.unwrap_or(current)
    }

    /// Moves on from `server` after its refusal, to the leader that it names or else to the next server. Returns the
    /// pause before the retry, or `None` to retry at once.
    pub(super) fn follow_redirect(&mut self, server: ServerId, refusal: &Refusal) -> Option<Duration> {
        let leader = match refusal {
            Refusal::NotLeader { leader } | Refusal::NotServing { leader, .. } => *leader,
            Refusal::Busy
            | Refusal::NoSpace
            | Refusal::NoDescriptors
            | Refusal::Unsupported { .. }
            | Refusal::Damaged { .. }
            | Refusal::AtQuota { .. }
            | Refusal::ShortOfSpace { .. }
            | Refusal::TooLarge { .. }
            | Refusal::SessionExpired
            | Refusal::SessionTableFull
            | Refusal::BadRequest { .. }
            | Refusal::Leaderless { .. }
            | Refusal::Lost
            | Refusal::Stopping
            | Refusal::AdminRequest(_)
            | Refusal::PermissionDenied { .. }
            | Refusal::NotAllowed => None,
        };

        self.member_refresh.bring_forward(self.now);
        if let Some((_, address)) = leader {
            self.probe_if_suspect(address);
        }
        self.servers.follow_redirect(self.now, server, leader)
    }

    /// Starts to use a connection, once [`on_server_cluster_info`](Self::on_server_cluster_info) has accepted its
    /// server.
    pub fn on_link_up(&mut self, now: Duration, server: ServerId) {
        self.begin_input(now);
        self.servers.mark_connected(server);
        // For a shared map, this connection leads to the new host, so calls need not fail for lack of one.
        self.on_host_found();
        self.member_refresh.bring_forward(self.now);
        self.send_ready_calls();
    }

    /// Handles a failed attempt to connect to `server`.
    pub fn on_connect_failed(&mut self, now: Duration, server: ServerId, why: ConnectFailure) {
        self.begin_input(now);
        self.servers.record_connect_failure(self.now, server, why);
        if let Some(why) = self.servers.why_most_have_other_history(self.now) {
            self.end_with_loss(why.into());
        } else if self.servers.are_all_foreign(self.now) {
            self.give_up_writes_at_foreign_servers();
            self.fail_unsent_calls();
        } else if self.servers.have_all_failed_permanently() {
            self.fail_unsent_calls();
        }
        self.send_ready_calls();
    }

    /// Fails the unsent calls, because no server accepts this client and none will before their deadlines. Writes in
    /// doubt keep waiting.
    fn fail_unsent_calls(&mut self) {
        // Tell the retry loops of watches and locks to give up. The next server that accepts the client clears this.
        self.is_refused_by_all = true;

        for id in self.calls.unsent_ids() {
            let Some(call) = self.calls.get_mut(id) else { continue };
            if call.is_in_doubt && call.is_numbered_write() {
                continue;
            }

            // Forget an earlier refusal, which would hide the real reason and suggest a retry.
            if matches!(call.fallback, Some(CallOutcome::NotDone(_))) {
                call.fallback = None;
            }
            self.end_without_response(id);
        }

        // Let the next call try all servers again.
        self.servers.forget_failures();
    }

    /// Handles the loss of the connection to `server`. The calls that were sent on it are retried.
    pub fn on_link_down(&mut self, now: Duration, server: ServerId) {
        self.begin_input(now);
        self.mark_link_lost(server);
        self.send_ready_calls();
    }

    /// Handles the end of a connection whose server has answered every request that reached it. The unanswered requests
    /// were never executed, so their calls are retried without being put in doubt.
    pub fn on_link_closed_cleanly(&mut self, now: Duration, server: ServerId) {
        self.begin_input(now);
        self.split_all_batches();

        for id in self.calls_sent_to(server) {
            // Forget the latest attempt, which is the one that was sent on this connection.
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

    /// Returns the calls that wait for a response from `server`.
    fn calls_sent_to(&self, server: ServerId) -> Vec<CallId> {
        self.calls.ids_where(|call| call.is_sent_to(server))
    }

    /// Records that the connection to `server` is gone, and makes the calls that were sent on it ready for a retry.
    pub(super) fn mark_link_lost(&mut self, server: ServerId) {
        self.requeue_calls_in_doubt(server);
        // A probe, which asks whether the server has become the leader, will get no response.
        self.probes.remove(&server);
        // Requests with lower ids went out before this loss. The client of a shared map uses that to recognize the
        // writes that only a former host could have answered.
        self.first_request_to_server = self.next_request;

        // Another process may run a shared member next.
        if self.servers.leave_own_member(server) {
            self.cluster.forget_own_node();
        }
        self.servers.mark_disconnected(self.now, server);
    }

    /// Puts the calls that wait for `server` in doubt, and makes them ready to be sent again. A request to open a
    /// session there is given up.
    pub(super) fn requeue_calls_in_doubt(&mut self, server: ServerId) {
        self.split_all_batches();
        self.opener.on_server_left(server);

        for id in self.calls_sent_to(server) {
            if let Some(call) = self.calls.get_mut(id) {
                call.is_in_doubt = true;
            }
            self.calls.set_state(id, CallState::Ready);
        }
    }

    /// Ends the unsent calls, because no server is left. If the map is shared, they keep waiting instead, until another
    /// process has taken it over.
    pub(super) fn fail_calls_without_server(&mut self) {
        // `None` means that the map is shared, and that the calls wait for its next host.
        let Some(refusal) = self.refusal_without_server() else { return };
        for id in self.calls.unsent_ids() {
            if let Some(call) = self.calls.get_mut(id) {
                call.set_fallback(CallOutcome::NotDone(refusal.clone()));
            }
            self.end_without_response(id);
        }
    }

    // ---- Shared members ----

    /// Makes this the client of the shared member `id`, whose address on this machine is the first server. Call this
    /// before any other input.
    pub fn share_member(&mut self, id: NodeId) {
        self.servers.share_member(id);
    }

    /// Records that this process has begun to run the shared member. The driver then reports the in-process node with
    /// [`on_server_cluster_info`](Self::on_server_cluster_info), and its end as that of any connection.
    pub fn on_member_started_here(&mut self, now: Duration) {
        self.begin_input(now);
        self.mark_link_lost(ServerId(0));
        self.servers.run_own_member_here();
    }

    /// Connects to the shared member if the call `id` is a read that the nearest member may serve. Other calls seek the
    /// leader, so the client would otherwise never return to a member that it has lost.
    pub(super) fn reconnect_own_member_for(&mut self, id: CallId) {
        let prefers_nearest = self.calls.get(id).is_some_and(|call| {
            matches!(
                call.kind,
                CallKind::Stale { .. } | CallKind::ReadAt { first: FirstServerChoice::Nearest, .. }
            )
        });
        if prefers_nearest {
            self.outputs.extend(self.servers.own_member_due_to_connect(self.now).map(ClientAction::Connect));
        }
    }

    // ---- The list of members ----

    /// Starts refreshing the list of servers periodically.
    pub fn enable_periodic_member_refresh(&mut self) {
        self.member_refresh.schedule_next(self.now);
    }

    /// Requests the list of members if a refresh is due, and schedules the next refresh.
    pub(super) fn refresh_members_if_due(&mut self) {
        if !self.member_refresh.is_due(self.now) {
            return;
        }

        self.member_refresh.schedule_next(self.now);
        self.cancel_member_refresh();

        // An unused client does not connect just to refresh the list.
        if !self.servers.any_is_up() {
            return;
        }

        let call = self.start_node_call(self.now, self.now + MEMBER_REFRESH_TIMEOUT, RequestBody::Members);
        self.member_refresh.record_call(call);
    }

    /// Cancels the refresh in flight, if any.
    pub(super) fn cancel_member_refresh(&mut self) {
        if let Some(call) = self.member_refresh.take_call() {
            self.remove_call(call);
        }
    }

    /// Adds a member's address to the known servers, even if the latest list of members lacks it.
    pub fn add_server(&mut self, member: &Address) {
        self.servers.find_or_add(member);
    }
}
