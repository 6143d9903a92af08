//! The client of a shared map in a process that does not host it. As a private map's, it ignores silence. As a cluster's, it
//! resends a write under the same number: its one server is replaced whenever a host ends, and calls wait meanwhile.

use std::time::Duration;

use super::calls::CallKind;
use super::{CallOutcome, ClientMachine, ServerId};
use crate::wire::client::Refusal;

/// Whether a client's server is another process.
#[derive(Debug, Default)]
pub(super) enum GuestState {
    #[default]
    NoGuest,
    /// Calls wait while there is no host.
    Guest,
    /// There has been no host for long, and calls fail with this message.
    Hostless(String),
}

impl ClientMachine {
    /// Makes this the client of a shared map, which has no host yet. Call it before any other input. A host is then reported
    /// by [`on_server_cluster_info`](Self::on_server_cluster_info), and its end by [`on_link_down`](Self::on_link_down).
    pub fn make_guest(&mut self) {
        self.make_private();
        self.guest = GuestState::Guest;
        self.servers.mark_disconnected(self.now, ServerId(0));
    }

    /// The server that was just reported is this process's own node, so none will follow it.
    pub fn make_host(&mut self, now: Duration) {
        self.begin_input(now);
        self.guest = GuestState::NoGuest;
        self.send_ready_calls();
    }

    /// Fails all calls until a host is found. Writes in doubt end as unknown.
    pub fn on_host_overdue(&mut self, now: Duration, why: String) {
        self.begin_input(now);
        self.guest = GuestState::Hostless(why);
        self.send_ready_calls();
    }

    pub(super) fn on_host_found(&mut self) {
        if !self.is_guest() {
            return;
        }
        self.guest = GuestState::Guest;

        // A call that times out reports its latest refusal. That the old host was stopping would now read as a closed map.
        self.open_refusal.take_if(|refusal| *refusal == Refusal::Stopping);
        for id in Vec::from_iter(self.calls.iter().map(|(id, _)| id)) {
            if let Some(call) = self.calls.get_mut(id) {
                call.fallback.take_if(|fallback| *fallback == CallOutcome::NotDone(Refusal::Stopping));
            }
        }
    }

    /// Whether this client's server is, or will be, another process on this machine.
    pub fn is_guest(&self) -> bool {
        !matches!(self.guest, GuestState::NoGuest)
    }

    /// Whether this is a guest between two hosts.
    pub fn awaits_host(&self) -> bool {
        self.is_guest() && !self.servers.current_is_up()
    }

    /// Whether no server will follow one that is stopping.
    pub(super) fn ends_with_its_server(&self) -> bool {
        self.is_private && !self.is_guest()
    }

    /// Gives up on writes that have ended as unknown under an earlier host, once they block the window. No response will free their
    /// numbers, and calls without a deadline would wait for as long as the caller keeps the error.
    pub(super) fn abandon_stranded_writes(&mut self) {
        while self.is_private
            && self.numbers.free_sequence_number_count() == 0
            && let Some(call) = self.numbers.lowest_unresolved_call().and_then(|id| self.calls.get_mut(id))
            && call.is_parked()
            && call.attempts.iter().all(|attempt| *attempt < self.first_request_to_server)
            && let CallKind::Write { number, .. } = &mut call.kind
            && let Some(number) = number.take()
        {
            call.outcome = Some(Box::new(CallOutcome::Expired));
            self.numbers.mark_resolved(number);
        }
    }

    /// What ends a call when no server is left. `None`: the call waits.
    pub(super) fn refusal_without_server(&self) -> Option<Refusal> {
        match &self.guest {
            GuestState::NoGuest => Some(Refusal::Stopping),
            GuestState::Guest => None,
            GuestState::Hostless(why) => Some(Refusal::NotServing { leader: None, why: why.clone() }),
        }
    }
}
