//! The special rules for the client of a [private map](crate::Node::open).
//!
//! The client's only server is a node in the same process, which loses no request and answers each one. Silence
//! therefore means a slow disk or a paused process, not a failure. The client never resends a request because of
//! silence, and a call without a deadline has no timer at all.
//!
//! A write with a deadline can still end with an unknown outcome. It is then *parked*: it keeps its sequence number so
//! that the caller can resume it. The node's response is sure to arrive later, and this module stores it for that
//! caller.
//!
//! # Shared maps
//!
//! In a [shared map](crate::hosting::sharing), the guests send their requests to the host. When the host ends, a guest
//! takes over.
//!
//! | the client belongs to       | `is_private` | `is_guest()` |
//! |-----------------------------|--------------|--------------|
//! | a cluster                   | no           | no           |
//! | an unshared map, or a host  | yes          | no           |
//! | a guest                     | yes          | yes          |
//!
//! A guest has a single server, which stands for whichever process is the host. Like the client of any private map, a
//! guest does not treat silence as a failure. Unlike that client, it can lose its server. Its calls then wait for the
//! next host, and a write that was in flight is resent under the same sequence number.
//!
//! | event                                  | method            | [`GuestState`] afterwards |
//! |----------------------------------------|-------------------|---------------------------|
//! | the shared map is opened               | `make_guest`      | `Guest`                   |
//! | a connection to a host comes up        | `on_host_found`   | `Guest`                   |
//! | a process on another mount has the map | `on_host_barred`  | `Barred`                  |
//! | no process has taken over for too long | `on_host_overdue` | `Hostless`                |
//! | this process has taken over            | `make_host`       | `NoGuest`                 |
//!
//! # Read-only maps
//!
//! The client of a read-only map refuses every call that would change the map.
//!
//! The check has to be in the client. The node of a read-only map runs like any other node, on a file system that keeps
//! all writes in memory, so it would accept a write and then lose it.

use std::time::Duration;

use super::calls::{CallKind, WritePayload};
use super::servers::SERVER_SILENCE_TIMEOUT;
use super::{CallId, CallOutcome, ClientMachine, NO_DEADLINE, ServerId};
use crate::wire::client::{Refusal, RequestBody, ResponseBody};

/// Whether a client is a guest, and if so, whether its calls wait for a host.
#[derive(Debug, Default)]
pub(super) enum GuestState {
    /// The map is not shared, or this process is its host.
    #[default]
    NoGuest,
    /// The client is a guest. While there is no host, its calls wait.
    Guest,
    /// The client is a guest for which no host can start at present. Its calls wait, and time out with this message.
    Barred(String),
    /// The client is a guest that has been without a host for too long. Its calls fail with this message.
    Hostless(String),
}

impl ClientMachine {
    /// Makes this the client of a private map. Call this before any other input.
    pub fn make_private(&mut self) {
        self.is_private = true;
    }

    /// Returns the time of the first check for silence, for a request that is sent at time `at`. A private map is never
    /// checked.
    pub(super) fn first_silence_check_at(&self, at: Duration) -> Duration {
        if self.is_private { NO_DEADLINE } else { at + SERVER_SILENCE_TIMEOUT }
    }

    /// Returns whether a call with this deadline needs a timer, for its deadline or to check for silence.
    pub(super) fn needs_timer(&self, deadline: Duration) -> bool {
        !self.is_private || deadline != NO_DEADLINE
    }

    /// Handles `body`, the late response to the request with the id `request`, which was sent for the parked write
    /// `id`.
    ///
    /// Sequence numbers may run only a limited distance ahead of the oldest write without an outcome. A parked write
    /// that is never resumed would thus block later writes for ever, so its number is freed as soon as that is safe.
    ///
    /// A write may have been sent several times, and each request is an *attempt*:
    ///
    /// | response                                  | stored outcome                    | sequence number |
    /// |-------------------------------------------|-----------------------------------|-----------------|
    /// | a result                                  | that result                       | freed           |
    /// | `Lost`: the attempt may still be executed | none                              | kept            |
    /// | a refusal, while another attempt is open  | none                              | kept            |
    /// | a refusal of the last open attempt        | the refusal, if being cancelled   | freed           |
    pub(super) fn on_parked_response(
        &mut self,
        id: CallId,
        request: u64,
        body: Result<ResponseBody, Refusal>,
    ) {
        let Some(call) = self.calls.get_mut(id) else { return };
        let index = body.as_ref().ok().and_then(ResponseBody::index);

        match body {
            Ok(answer) => {
                // The client may have sent a *cancellation*: a request that takes the number of a refused
                // write, so that no earlier attempt can be executed. If this response shows that the cancellation has
                // succeeded, the outcome is the write's original refusal.
                let outcome = call.outcome_if_write_cancelled(&answer).unwrap_or(CallOutcome::Done(answer));
                call.outcome = Some(Box::new(outcome));
            }
            // The request has reached the log, and the write may still be executed, so it keeps its number.
            Err(Refusal::Lost) => return,
            Err(_) => {
                // This attempt was refused. `is_in_doubt` stays set if another attempt may still be executed, and the
                // write then keeps its number.
                call.mark_attempt_never_executed(request);
                if call.is_in_doubt {
                    return;
                }

                // No attempt was executed. A write that was being cancelled ends with its refusal. Any other write gets
                // no outcome, and starts afresh when it is resumed.
                call.outcome = call.outcome_if_all_refused().map(Box::new);
            }
        }

        // No attempt is open any more, so later writes need not wait for this one.
        if let Some(number) = call.take_sequence_number() {
            self.numbers.mark_resolved(number);
        }
        if let Some(index) = index {
            self.freshness.record_response(index);
        }
    }

    /// Removes a parked write and returns its outcome, if the outcome has become known since the write ended.
    pub fn take_parked_outcome(&mut self, id: CallId) -> Option<CallOutcome> {
        let outcome = self.calls.get_mut(id)?.outcome.take()?;
        self.remove_call(id);
        Some(*outcome)
    }

    /// Adapts the outcome of a call that ends without a result, such as at its deadline. The refusals below describe a
    /// cluster, and would mislead the user of a private map, whose node is merely slow. They become `NoAnswer`:
    ///
    /// - `NotLeader`: the node has not begun to serve.
    /// - `Lost`: the node cannot tell yet whether the request will be committed.
    /// - `AdminRequest`: the node does not support the request yet. A final refusal of this kind ends its call at once,
    ///   and does not get here.
    ///
    /// If the node has stopped since the refusal, more time would not help, and the call reports the stop.
    pub(super) fn outcome_for_private_map(&self, outcome: CallOutcome) -> CallOutcome {
        let has_stopped = self.ends_with_its_server() && self.servers.are_all_gone();
        match outcome {
            CallOutcome::NotDone(Refusal::NotLeader { .. } | Refusal::Lost | Refusal::AdminRequest(_))
                if self.is_private =>
            {
                if has_stopped {
                    CallOutcome::NotDone(Refusal::Stopping)
                } else {
                    CallOutcome::NoAnswer
                }
            }
            CallOutcome::NoAnswer => match &self.guest {
                GuestState::Barred(why) => {
                    CallOutcome::NotDone(Refusal::NotServing { leader: None, why: why.clone() })
                }
                GuestState::NoGuest | GuestState::Guest | GuestState::Hostless(_) => CallOutcome::NoAnswer,
            },
            outcome => outcome,
        }
    }

    // ---- Shared maps ----

    /// Makes this the client of a shared map that has no host yet. Call this before any other input.
    ///
    /// The driver then reports each host with [`on_server_cluster_info`](Self::on_server_cluster_info), and the end of
    /// a host with [`on_link_down`](Self::on_link_down).
    pub fn make_guest(&mut self) {
        self.make_private();
        self.guest = GuestState::Guest;
        self.servers.mark_disconnected(self.now, ServerId(0));
    }

    /// Records that this process has become the host. The server that was just reported is its own node, so no other
    /// server will follow it.
    pub fn make_host(&mut self, now: Duration) {
        self.begin_input(now);
        self.guest = GuestState::NoGuest;
        self.send_ready_calls();
    }

    /// Makes `why` the message of the calls that time out before a host is found.
    pub fn on_host_barred(&mut self, why: String) {
        if matches!(self.guest, GuestState::Guest) {
            self.guest = GuestState::Barred(why);
        }
    }

    /// Fails all calls with the message `why` until a host is found. Writes that may have been executed end as unknown.
    pub fn on_host_overdue(&mut self, now: Duration, why: String) {
        self.begin_input(now);
        self.guest = GuestState::Hostless(why);
        // This call finds no server, and so ends the waiting calls with the result of `refusal_without_server`.
        self.send_ready_calls();
    }

    /// Lets a guest's calls proceed, after a connection to a host has come up.
    pub(super) fn on_host_found(&mut self) {
        if !self.is_guest() {
            return;
        }
        self.guest = GuestState::Guest;

        // A call that times out reports its latest refusal, its `fallback`, or else the refusal to open a session.
        // Forget that the old host was stopping, or the caller would be told that the map is closed.
        self.opener.on_host_found();
        for id in self.calls.ids() {
            if let Some(call) = self.calls.get_mut(id) {
                call.fallback.take_if(|fallback| *fallback == CallOutcome::NotDone(Refusal::Stopping));
            }
        }
    }

    /// Returns whether this client's server is, or will be, another process on this machine.
    pub fn is_guest(&self) -> bool {
        !matches!(self.guest, GuestState::NoGuest)
    }

    /// Returns whether this is a guest that has no host at present.
    pub fn awaits_host(&self) -> bool {
        self.is_guest() && !self.servers.current_is_up()
    }

    /// Returns whether the client's server is its last, so that a call cannot succeed once that server is stopping.
    pub(in crate::clerk) fn ends_with_its_server(&self) -> bool {
        self.is_private && !self.is_guest()
    }

    /// Gives up on *stranded* writes while they keep new writes from getting a sequence number. For example:
    ///
    /// 1. Write 7 is sent to a host, which dies. At its deadline the write ends as unknown, and is *parked*: it keeps
    ///    its number in case its caller resumes it.
    /// 2. The next host never got write 7, so no response will ever free that number. The write is stranded.
    /// 3. Numbers may run only a limited distance ahead of the oldest write without an outcome. Later writes use up
    ///    that distance, and would then wait for as long as the caller of write 7 keeps its error.
    /// 4. This method frees number 7. If the caller resumes the write later, it ends as `Expired`.
    pub(super) fn abandon_stranded_writes(&mut self) {
        // Do not test `is_guest`: a guest that has become the host may still have stranded writes.
        if !self.is_private {
            return;
        }

        // `numbers` hands out the session's sequence numbers. It is always the oldest unresolved write that holds back
        // new numbers.
        while self.numbers.free_sequence_number_count() == 0 {
            let Some(id) = self.numbers.lowest_unresolved_call() else { return };
            let Some(call) = self.calls.get_mut(id) else { return };

            // `attempts` holds the ids of the write's requests. Ids rise, and those below `first_request_to_server`
            // went to earlier hosts.
            let is_stranded = call.is_parked()
                && call.attempts.iter().all(|attempt| *attempt < self.first_request_to_server);
            if !is_stranded {
                return;
            }

            let Some(number) = call.take_sequence_number() else { return };
            call.outcome = Some(Box::new(CallOutcome::Expired));
            self.numbers.mark_resolved(number);
        }
    }

    /// Returns the refusal that ends a call while no server is left, or `None` if the call waits for the next host.
    pub(super) fn refusal_without_server(&self) -> Option<Refusal> {
        match &self.guest {
            GuestState::NoGuest => Some(Refusal::Stopping),
            GuestState::Guest | GuestState::Barred(_) => None,
            GuestState::Hostless(why) => Some(Refusal::NotServing { leader: None, why: why.clone() }),
        }
    }

    // ---- Read-only maps ----

    /// Makes every later call that would change the map or its settings end as
    /// [`ReadOnly`](CallOutcome::ReadOnly).
    pub fn refuse_writes(&mut self) {
        self.is_read_only = true;

        // Batched writes would bypass the check.
        self.set_batching(false);
    }

    /// Returns whether a read-only client must refuse `call`.
    ///
    /// A [guest](crate::hosting::sharing) must even refuse a transaction that changes nothing. That transaction needs a
    /// session, and opening one would write to the other process's log.
    pub(super) fn needs_write_access(&self, call: &CallKind) -> bool {
        call.changes_map() || (self.is_guest() && matches!(call, CallKind::Write { .. }))
    }
}

impl CallKind {
    /// Returns whether the call may change the map, its settings or its files.
    pub(super) fn changes_map(&self) -> bool {
        match self {
            Self::Write { payload: WritePayload::Command(_), .. } => true,
            Self::Write { payload: WritePayload::Transaction(transaction), .. } => {
                !transaction.changes_nothing()
            }
            Self::Other(body) => {
                matches!(
                    body,
                    RequestBody::AdminRequest(_)
                        | RequestBody::Init(_)
                        | RequestBody::InitRestored(_)
                        | RequestBody::Compact
                )
            }
            Self::Read { .. } | Self::ReadAt { .. } | Self::Stale { .. } | Self::Close(_) => false,
        }
    }
}
