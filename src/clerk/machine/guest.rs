//! The client of a shared map in a process that does not host it. As a private map's, it ignores silence. As a cluster's, it
//! resends a write under the same number: its one server is replaced whenever a host ends, and calls wait meanwhile.

use std::time::Duration;

use super::{ClientMachine, ServerId};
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
        self.flush_batch_and_set_clock(now);
        self.guest = GuestState::NoGuest;
        self.send_ready_calls();
    }

    /// Fails all calls until a host is found. Writes in doubt end as unknown.
    pub fn on_host_overdue(&mut self, now: Duration, why: String) {
        self.flush_batch_and_set_clock(now);
        self.guest = GuestState::Hostless(why);
        self.send_ready_calls();
    }

    pub(super) fn on_host_found(&mut self) {
        if self.is_guest() {
            self.guest = GuestState::Guest;
        }
    }

    pub(super) fn is_guest(&self) -> bool {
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

    /// What ends a call when no server is left. `None`: the call waits.
    pub(super) fn refusal_without_server(&self) -> Option<Refusal> {
        match &self.guest {
            GuestState::NoGuest => Some(Refusal::Stopping),
            GuestState::Guest => None,
            GuestState::Hostless(why) => Some(Refusal::NotServing { leader: None, why: why.clone() }),
        }
    }
}
