//! Keeps the list of servers up to date, so that a client still finds its cluster when all its initial servers are gone.
//!
//! The client requests the list of members every five seconds, and also shortly after each new connection and each
//! redirect. The request is an ordinary call for which no caller waits.

use std::time::Duration;

use super::CallId;
use crate::wire::members::{Address, MemberRole, Members};

/// The time between two refreshes: half the default time after which a dead member is replaced. During a longer
/// interval, all members that the client knows could be replaced one after the other.
const MEMBER_REFRESH_INTERVAL: Duration = Duration::from_secs(5);

/// The delay of the refresh after a redirect or a new connection. A client that makes a single call has ended by then,
/// and so sends no extra request.
const MEMBER_REFRESH_DELAY_AFTER_REDIRECT: Duration = Duration::from_secs(1);

/// How long a request for the list of members may take.
pub(super) const MEMBER_REFRESH_TIMEOUT: Duration = Duration::from_secs(5);

/// The state of the periodic refresh of the list of members.
#[derive(Debug, Default)]
pub(super) struct MemberListRefresh {
    /// The time of the next refresh, or `None` if this client does not refresh the list.
    due: Option<Duration>,
    /// The call of the latest refresh, which may have ended already.
    in_flight: Option<CallId>,
    /// The restore epoch and the log index of the newest list so far. A restore from a backup raises the epoch, so the
    /// pair orders the lists even across a restore.
    latest: (u32, u64),
}

impl MemberListRefresh {
    pub(super) fn next_refresh_at(&self) -> Option<Duration> {
        self.due
    }

    /// Returns whether the list should be requested at `now`.
    pub(super) fn is_due(&self, now: Duration) -> bool {
        self.due.is_some_and(|due| due <= now)
    }

    /// Schedules a refresh one interval after `now`.
    pub(super) fn schedule_next(&mut self, now: Duration) {
        self.due = Some(now + MEMBER_REFRESH_INTERVAL);
    }

    /// Brings the next refresh forward, because the membership may have changed.
    pub(super) fn bring_forward(&mut self, now: Duration) {
        if let Some(due) = self.due {
            self.due = Some(due.min(now + MEMBER_REFRESH_DELAY_AFTER_REDIRECT));
        }
    }

    /// Records that `call` requests the list.
    pub(super) fn record_call(&mut self, call: CallId) {
        self.in_flight = Some(call);
    }

    /// Takes the call of the latest refresh, which may have ended already.
    pub(super) fn take_call(&mut self) -> Option<CallId> {
        self.in_flight.take()
    }

    /// Forgets how new the latest list of members was. After a change of cluster, the next list has an index from
    /// another log.
    pub(super) fn forget_cluster(&mut self) {
        self.latest = (0, 0);
    }

    /// Records a list of members, and returns the addresses that the client should know from now on. Returns `None` if
    /// the list is empty or older than an earlier one.
    pub(super) fn record_list(&mut self, members: &Members) -> Option<Vec<Address>> {
        let version = (members.era, members.index);
        if version < self.latest || members.members.is_empty() {
            return None;
        }
        self.latest = version;

        let staying = members.members.iter().filter(|member| member.role != MemberRole::Leaving);
        Some(staying.filter_map(|member| member.address.clone()).filter(is_dialable).collect())
    }
}

/// Returns whether a client can connect to `address`. A node that listens on a wildcard address and advertises no other
/// does not know its own address, and reports the wildcard.
fn is_dialable(address: &Address) -> bool {
    match address.socket() {
        Some(socket) => !socket.ip().is_unspecified() && socket.port() > 0,
        // The address is a host name.
        None => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redirects_bring_a_refresh_forward_but_neither_enable_nor_postpone_it() {
        let mut refresh = MemberListRefresh::default();
        refresh.bring_forward(Duration::ZERO);
        assert_eq!(refresh.next_refresh_at(), None);

        let soon = MEMBER_REFRESH_DELAY_AFTER_REDIRECT;
        refresh.schedule_next(Duration::ZERO);
        assert!(!refresh.is_due(soon));
        refresh.bring_forward(Duration::ZERO);
        refresh.bring_forward(soon / 2);
        assert!(refresh.is_due(soon));
    }
}
