//! The special rules for the client of a shared map.
//!
//! A *private map* is a single node without a network. A *shared map* is a private map that several processes on one
//! machine have open. One of them, the *host*, runs the node, and the others are *guests* that send their requests to
//! the host. When the host ends, a guest takes over.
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
//! | no process has taken over for too long | `on_host_overdue` | `Hostless`                |
//! | this process has taken over            | `make_host`       | `NoGuest`                 |

use std::time::Duration;

use super::{CallOutcome, ClientMachine, ServerId};
use crate::wire::client::Refusal;

/// Whether a client is a guest, and if so, whether its calls wait for a host.
#[derive(Debug, Default)]
pub(super) enum GuestState {
    /// The map is not shared, or this process is its host.
    #[default]
    NoGuest,
    /// The client is a guest. While there is no host, its calls wait.
    Guest,
    /// The client is a guest that has been without a host for too long. Its calls fail with this message.
    Hostless(String),
}

impl ClientMachine {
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
        self.open_refusal.take_if(|refusal| *refusal == Refusal::Stopping);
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
    pub(super) fn ends_with_its_server(&self) -> bool {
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
            GuestState::Guest => None,
            GuestState::Hostless(why) => Some(Refusal::NotServing { leader: None, why: why.clone() }),
        }
    }
}
