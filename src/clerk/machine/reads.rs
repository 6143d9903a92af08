//! How new a read must be, and so who may answer it.
//!
//! A stale read finds what its clerk has written and read before, if any server that can be reached has it.

use std::time::Duration;

use raftmap_storage::types::Index;

use super::calls::{Call, First, State, What};
use super::{CallId, Ending, Machine, Output, ServerId};
use crate::kv::Through;
use crate::wire::client::{Answer, Query};

/// How long it looks for one, at most: an election takes less. Never more than half of the time that is left
/// to the call.
const CATCH_UP: Duration = Duration::from_secs(1);

/// How new the state must be that a read finds: [`Clerk::with_reads`](crate::Clerk::with_reads).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Reads {
    /// Linearizable: everything that was acknowledged before the read began. The leader answers, after a round of
    /// heartbeats.
    #[default]
    Newest,
    /// Nothing older than this clerk has written or read. The nearest member answers, unless it is behind that.
    Own,
    /// As `Own`, and everything that was acknowledged more than this long before the read began. A clerk reads as
    /// by `Newest` when its latest such read is older.
    Within(Duration),
    /// Whatever a member has, also without a majority: as [`Clerk::get_stale`](crate::Clerk::get_stale).
    Any,
}

impl Machine {
    /// A read, until `deadline`.
    pub fn read(&mut self, now: Duration, deadline: Duration, query: Query, reads: Reads) -> CallId {
        let is_within = |age| self.confirmed.is_some_and(|begun| now.saturating_sub(begun) < age);
        let what = match (&query, reads) {
            // A copy goes on from its own index. The leader is the first to know of a change.
            (Query::WatchRequest(watch), _) if watch.through != Through::Nothing => {
                let first = if reads == Reads::Newest { First::Leader } else { First::Nearest };
                What::ReadAt { at_least: Index(watch.after), query, first }
            }
            (_, Reads::Newest) => What::Read { query, begun: now },
            (_, Reads::Within(age)) if !is_within(age) => What::Read { query, begun: now },
            (_, Reads::Own | Reads::Within(_)) | (Query::WatchRequest(_), Reads::Any) => {
                What::ReadAt { query, at_least: self.seen, first: First::Nearest }
            }
            (_, Reads::Any) => What::Stale { query, seen: self.seen, behind: Vec::new() },
        };
        self.begin(now, deadline, what)
    }

    /// The newest state that an answer told of.
    pub fn seen(&self) -> Index {
        self.seen
    }

    /// Somebody else was told of this state.
    pub fn saw(&mut self, index: Index) {
        if index > self.told {
            self.first_since_saw = CallId(self.next_call);
        }
        self.seen = self.seen.max(index);
    }

    /// The answer to a call tells of the state at `index`.
    pub(super) fn told_of(&mut self, id: CallId, index: Index) {
        // An answer of this clerk's own says nothing of an index that others were told.
        self.looked_in_vain &= self.told < self.seen && index < self.seen;
        (self.seen, self.told) = (self.seen.max(index), self.told.max(index));
        match self.calls.get(id).map(|call| &call.what) {
            Some(What::Read { begun, .. }) => {
                self.confirmed = self.confirmed.max(Some(*begun));
                // It has all that anybody was told before it began: a higher index was of another log.
                if id >= self.first_since_saw {
                    (self.seen, self.looked_in_vain) = (self.told, false);
                }
            }
            // Only a confirmed leader answers from before what was asked for: that index was of another log.
            Some(What::ReadAt { at_least, .. }) if index < *at_least && self.seen == *at_least => {
                // A write may have been answered meanwhile.
                self.seen = if self.told < *at_least { self.told } else { index };
                self.told = self.seen;
            }
            Some(_) | None => {}
        }
    }

    /// The server has not applied all that this clerk was told of. Another one may have; if none has in time,
    /// the newest of the older answers counts: who survives the loss of a majority stays readable.
    pub(super) fn look_for_newer(&mut self, server: ServerId, id: CallId, older: Answer) {
        let Some(call) = self.calls.get_mut(id) else { return };
        let held = call.older_answer().and_then(Answer::index);
        if held <= older.index() {
            call.setback = Some(Ending::Done(older));
        }
        if let What::Stale { behind, .. } = &mut call.what
            && !behind.contains(&server)
        {
            behind.push(server);
        }
        if held.is_none() {
            let left = call.deadline().saturating_sub(self.now);
            self.calls.set_deadline(id, self.now + CATCH_UP.min(left / 2));
        }
        if self.looked_in_vain {
            return self.ask_the_connected(id);
        }
        if server != self.servers.current() {
            return self.calls.set_state(id, State::Ready);
        }
        self.servers.leave(self.now, server);
        self.pause_longer(id);
    }

    /// Each that is connected is asked once, and nobody is waited for. Connections that come up meanwhile are
    /// for the reads after this one.
    fn ask_the_connected(&mut self, id: CallId) {
        let Some(Call { what: What::Stale { behind, .. }, .. }) = self.calls.get(id) else { return };
        if self.servers.turn_to_another(self.now, behind) {
            return self.calls.set_state(id, State::Ready);
        }
        self.outputs.extend(self.servers.connect_all(self.now).map(Output::Connect));
        self.give_up(id);
    }

    /// A stale read that ends with an older answer looked everywhere: the next one does not wait for the same
    /// again.
    pub(super) fn nobody_has_more(&mut self, id: CallId, ending: &Ending) {
        if let Some(Call { what: What::Stale { seen, .. }, .. }) = self.calls.get(id)
            && matches!(ending, Ending::Done(_))
            && self.seen == *seen
        {
            self.looked_in_vain = true;
            self.servers.turn_to_another(self.now, &[]);
        }
    }
}
