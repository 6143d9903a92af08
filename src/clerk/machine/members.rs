//! Keeps the list of servers up to date, so that a clerk finds its cluster when all servers that it was made
//! with are gone.
//!
//! It asks who the members are a little after each connection and each redirect, and every five seconds.
//! Servers of 0.1.0 do not understand the question: they say so, and the clerk lives by their redirects.

use std::time::Duration;

use super::{CallId, Machine};
use crate::wire::client::Ask;
use crate::wire::members::{Address, MemberRole, Members};

/// Between two questions: half of the default silence after which a dead member is replaced. In a longer pause all
/// members that the clerk knows could be, one after the other.
const PAUSE: Duration = Duration::from_secs(5);
/// Before the question that follows a redirect: a clerk of a single call is gone by then.
const SOON: Duration = Duration::from_secs(1);
/// How long a question may take.
const PATIENCE: Duration = Duration::from_secs(5);

/// When to ask again, and what is known.
#[derive(Debug, Default)]
pub(super) struct Lessons {
    /// `None`: this clerk does not ask.
    due: Option<Duration>,
    under_way: Option<CallId>,
    /// Era and log index of the latest list.
    latest: (u32, u64),
}

impl Lessons {
    pub(super) fn due_at(&self) -> Option<Duration> {
        self.due
    }
}

impl Machine {
    /// From now on it keeps its list of servers up to date.
    pub fn keep_up(&mut self) {
        self.lessons.due = Some(self.now + PAUSE);
    }

    /// Something has changed, perhaps the members.
    pub(super) fn learn_soon(&mut self) {
        let soon = self.now + SOON;
        self.lessons.due = self.lessons.due.map(|due| due.min(soon));
    }

    pub(super) fn learn_if_due(&mut self) {
        if self.lessons.due.is_none_or(|due| due > self.now) {
            return;
        }
        self.lessons.due = Some(self.now + PAUSE);
        self.stop_lesson();
        // A clerk that nobody uses connects to nobody.
        if !self.servers.any_is_up() {
            return;
        }
        self.lessons.under_way = Some(self.ask(self.now, self.now + PATIENCE, Ask::Members));
    }

    /// Nobody waits for it.
    pub(super) fn stop_lesson(&mut self) {
        if let Some(call) = self.lessons.under_way.take() {
            self.remove(call);
        }
    }

    /// A member is at this address, whatever the latest list says.
    pub fn meet(&mut self, member: &Address) {
        self.servers.find_or_add(member);
    }

    /// The next list of members is another cluster's: its index does not compare with the latest one.
    pub(super) fn forget_members(&mut self) {
        self.stop_lesson();
        self.lessons.latest = (0, 0);
    }

    /// A server says who the members are.
    pub(super) fn learn(&mut self, members: &Members) {
        let of = (members.era, members.index);
        if of < self.lessons.latest || members.members.is_empty() {
            return;
        }
        self.lessons.latest = of;
        let stay = members.members.iter().filter(|member| member.role != MemberRole::Leaving);
        // A node that listens on all addresses, and was told no other, does not know its own.
        let can_be_called = |address: &Address| {
            address.socket().is_none_or(|socket| !socket.ip().is_unspecified() && socket.port() > 0)
        };
        let addresses = stay.filter_map(|member| member.address.clone()).filter(can_be_called);
        self.servers.learn(&addresses.collect::<Vec<_>>());
    }
}
