//! Keeps the list of servers up to date, so that a client still finds its cluster when all its initial servers are gone.
//!
//! The client requests the list of members shortly after each connection and each redirect, and every five seconds. Servers of
//! 0.1.0 reject that request, and the client then relies on their redirects.

use std::time::Duration;

use super::{CallId, ClientMachine};
use crate::wire::client::RequestBody;
use crate::wire::members::{Address, MemberRole, Members};

/// The refresh interval: half the default time after which a dead member is replaced. In a longer interval, all members that the
/// client knows could be replaced one after the other.
const MEMBER_REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// The delay of the refresh after a redirect. A client that makes a single call is gone by then.
const MEMBER_REFRESH_DELAY_AFTER_REDIRECT: Duration = Duration::from_secs(1);
const MEMBER_REFRESH_TIMEOUT: Duration = Duration::from_secs(5);

/// The state of the periodic refresh of the list of members.
#[derive(Debug, Default)]
pub(super) struct MemberListRefresh {
    /// `None`: this client does not refresh the list.
    due: Option<Duration>,
    in_flight: Option<CallId>,
    /// The restore epoch and log index of the latest list.
    latest: (u32, u64),
}

impl MemberListRefresh {
    pub(super) fn next_refresh_at(&self) -> Option<Duration> {
        self.due
    }
}

impl ClientMachine {
    /// Starts refreshing the list of servers periodically.
    pub fn enable_periodic_member_refresh(&mut self) {
        self.member_refresh.due = Some(self.now + MEMBER_REFRESH_INTERVAL);
    }

    /// Brings the next refresh forward, because the membership may have changed.
    pub(super) fn refresh_members_soon(&mut self) {
        let soon = self.now + MEMBER_REFRESH_DELAY_AFTER_REDIRECT;
        self.member_refresh.due = self.member_refresh.due.map(|due| due.min(soon));
    }

    pub(super) fn refresh_members_if_due(&mut self) {
        if self.member_refresh.due.is_none_or(|due| due > self.now) {
            return;
        }
        self.member_refresh.due = Some(self.now + MEMBER_REFRESH_INTERVAL);
        self.cancel_member_refresh();
        // An unused client does not connect just to refresh the list.
        if !self.servers.any_is_up() {
            return;
        }
        self.member_refresh.in_flight =
            Some(self.start_node_call(self.now, self.now + MEMBER_REFRESH_TIMEOUT, RequestBody::Members));
    }

    /// Cancels the refresh in flight, for which no caller waits.
    pub(super) fn cancel_member_refresh(&mut self) {
        if let Some(call) = self.member_refresh.in_flight.take() {
            self.remove_call(call);
        }
    }

    /// Adds a member's address, even if the latest list lacks it.
    pub fn add_server(&mut self, member: &Address) {
        self.servers.find_or_add(member);
    }

    /// The next list of members comes from another cluster, so its index is not comparable with the latest one.
    pub(super) fn reset_member_list_index(&mut self) {
        self.cancel_member_refresh();
        self.member_refresh.latest = (0, 0);
    }

    /// Updates the list of servers from a server's list of members.
    pub(super) fn update_servers_from(&mut self, members: &Members) {
        let of = (members.era, members.index);
        if of < self.member_refresh.latest || members.members.is_empty() {
            return;
        }
        self.member_refresh.latest = of;
        let stay = members.members.iter().filter(|member| member.role != MemberRole::Leaving);
        // A node that listens on a wildcard address and advertises no other does not know its own address.
        let can_be_called = |address: &Address| {
            address.socket().is_none_or(|socket| !socket.ip().is_unspecified() && socket.port() > 0)
        };
        let addresses = stay.filter_map(|member| member.address.clone()).filter(can_be_called);
        self.servers.set_members(&addresses.collect::<Vec<_>>());
    }
}
