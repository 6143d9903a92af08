//! Keeps the list of servers up to date, so that a client still finds its cluster when all its initial servers are gone.
//!
//! The client requests the list of members every five seconds, and also shortly after each new connection and each
//! redirect. The request is an ordinary call for which no caller waits. Servers of 0.1.0 reject it, and the client then
//! learns of servers only from redirects.

use std::time::Duration;

use super::{CallId, ClientMachine};
use crate::wire::client::RequestBody;
use crate::wire::members::{Address, MemberRole, Members};

/// The time between two refreshes: half the default time after which a dead member is replaced. During a longer
/// interval, all members that the client knows could be replaced one after the other.
const MEMBER_REFRESH_INTERVAL: Duration = Duration::from_secs(5);

/// The delay of the refresh after a redirect or a new connection. A client that makes a single call has ended by then,
/// and so sends no extra request.
const MEMBER_REFRESH_DELAY_AFTER_REDIRECT: Duration = Duration::from_secs(1);

/// How long a request for the list of members may take.
const MEMBER_REFRESH_TIMEOUT: Duration = Duration::from_secs(5);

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
}

impl ClientMachine {
    /// Starts refreshing the list of servers periodically.
    pub fn enable_periodic_member_refresh(&mut self) {
        self.member_refresh.due = Some(self.now + MEMBER_REFRESH_INTERVAL);
    }

    /// Brings the next refresh forward, because the membership may have changed.
    pub(super) fn refresh_members_soon(&mut self) {
        let soon = self.now + MEMBER_REFRESH_DELAY_AFTER_REDIRECT;
        if let Some(due) = self.member_refresh.due {
            self.member_refresh.due = Some(due.min(soon));
        }
    }

    /// Requests the list of members if a refresh is due, and schedules the next refresh.
    pub(super) fn refresh_members_if_due(&mut self) {
        let Some(due) = self.member_refresh.due else { return };
        if self.now < due {
            return;
        }

        self.member_refresh.due = Some(self.now + MEMBER_REFRESH_INTERVAL);
        self.cancel_member_refresh();

        // An unused client does not connect just to refresh the list.
        if !self.servers.any_is_up() {
            return;
        }

        let call = self.start_node_call(self.now, self.now + MEMBER_REFRESH_TIMEOUT, RequestBody::Members);
        self.member_refresh.in_flight = Some(call);
    }

    /// Cancels the refresh in flight, if any.
    pub(super) fn cancel_member_refresh(&mut self) {
        if let Some(call) = self.member_refresh.in_flight.take() {
            self.remove_call(call);
        }
    }

    /// Adds a member's address to the known servers, even if the latest list of members lacks it.
    pub fn add_server(&mut self, member: &Address) {
        self.servers.find_or_add(member);
    }

    /// Forgets how new the latest list of members was. After a change of cluster, the next list has an index from
    /// another log.
    pub(super) fn reset_member_list_index(&mut self) {
        self.cancel_member_refresh();
        self.member_refresh.latest = (0, 0);
    }

    /// Updates the known servers from a list of members, unless the list is empty or older than an earlier one.
    pub(super) fn update_servers_from(&mut self, members: &Members) {
        let version = (members.era, members.index);
        if version < self.member_refresh.latest || members.members.is_empty() {
            return;
        }
        self.member_refresh.latest = version;

        let staying = members.members.iter().filter(|member| member.role != MemberRole::Leaving);
        let addresses: Vec<Address> =
            staying.filter_map(|member| member.address.clone()).filter(is_dialable).collect();
        self.servers.set_members(&addresses);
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
