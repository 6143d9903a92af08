//! Compares a follower's log with its leader's by their [leaderships](super), before the follower answers any append.
//!
//! The follower asks which leadership wrote its last index in the leader's log. Usually both name the same, and that
//! one round trip is all. Otherwise the logs differ from where the later of the two leaderships begins, and the
//! follower asks about the index before that. In the end it truncates what differs, so that Raft's comparison of terms
//! meets no entry of another history. If a committed entry differs, it truncates nothing, and reports [`OtherHistory`].
//!
//! For example, both logs have leadership A from index 3 on. The follower has B from 50 to 70, and the leader has C
//! from 40 on. The follower asks about 70, 49 and 39, and keeps its log up to 39.
//!
//! A leader that has forgotten the leadership cannot show that it has the follower's history, which is reported too.

use raftmap_storage::types::{Index, NodeId};

use super::OtherHistory;
use super::leaderships::{Leadership, Leaderships};
use crate::raft::core::RaftCore;
use crate::raft::membership::configuration::Incarnation;
use crate::raft::message::{Append, MessageBody};

/// A follower's comparison with one leader, on one connection.
#[derive(Debug, Default)]
pub(in crate::raft) struct LogComparison {
    is_finished: bool,
    /// The question that awaits its answer. All entries above its index differ from the leader's.
    question: Option<Question>,
    /// The latest append that has arrived meanwhile.
    held: Option<Append>,
}

#[derive(Clone, Copy, Debug)]
struct Question {
    /// A random number, which keeps a late answer to another question from counting.
    nonce: u64,
    index: Index,
}

impl LogComparison {
    /// Returns `append` if the follower may handle it now. Otherwise keeps the append, and asks `leader`. A leader
    /// repeats an unanswered append, and so a lost question is repeated too.
    #[inline]
    pub(in crate::raft) fn pass(
        &mut self,
        core: &mut RaftCore,
        leader: NodeId,
        append: Append,
    ) -> Option<Append> {
        if self.is_finished || !core.compares_logs_with(leader) {
            return Some(append);
        }

        self.held = Some(append);
        self.ask(core, leader);
        None
    }

    /// Returns whether the follower may install a snapshot with `leaderships`. One that has forgotten who wrote the
    /// follower's committed entries needs a comparison first, for which this asks `leader`.
    pub(in crate::raft) fn admits_snapshot(
        &mut self,
        core: &mut RaftCore,
        leader: NodeId,
        leaderships: Option<&Leaderships>,
    ) -> bool {
        let is_comparable = leaderships.is_none_or(|list| list.at(core.known_commit()).is_some());
        if is_comparable || self.is_finished || !core.is_bootstrapped() {
            return true;
        }

        self.ask(core, leader);
        false
    }

    /// Begins again, because a snapshot has replaced the log. The snapshot may have come from an earlier leader.
    pub(in crate::raft) fn restart(&mut self, core: &mut RaftCore, leader: NodeId) {
        *self = Self::default();
        if core.compares_logs_with(leader) {
            self.ask(core, leader);
        }
    }

    /// Sends the open question, or the first one.
    fn ask(&mut self, core: &mut RaftCore, leader: NodeId) {
        let first = || Question { nonce: core.random.random_id(), index: core.log.last().index };
        let Question { nonce, index } = *self.question.get_or_insert_with(first);
        core.send(leader, MessageBody::CompareLog { nonce, index, leadership: core.leaderships.at(index) });
    }

    /// Handles the leader's answer. Returns the held append if the comparison has finished.
    pub(in crate::raft) fn on_answer(
        &mut self,
        core: &mut RaftCore,
        leader: NodeId,
        nonce: u64,
        theirs: Option<Leadership>,
    ) -> Option<Append> {
        let Question { index, .. } = self.question.take_if(|question| question.nonce == nonce)?;

        if theirs.is_none() {
            let index = index.min(core.known_commit());
            core.ready.other_history = Some(OtherHistory { leader, index, is_proven: false });
            return None;
        }

        // Find the first index that is now known to differ.
        let difference = match (core.leaderships.at(index), theirs) {
            (Some(ours), Some(theirs)) if ours != theirs => Some(ours.first.max(theirs.first).min(index)),
            _ => None,
        };
        let differs_from = difference.unwrap_or(index.next());
        if differs_from <= core.known_commit() {
            sometimes!("a follower found that its leader has another history");
            core.ready.other_history = Some(OtherHistory { leader, index: differs_from, is_proven: true });
            return None;
        }

        if difference.is_some() {
            self.question = Some(Question { nonce: core.random.random_id(), index: differs_from.prev() });
            self.ask(core, leader);
            return None;
        }

        if index < core.log.last().index {
            core.truncate(core.log.position_at(core.log.floor_entry_end(index))?);
        }
        self.is_finished = true;
        self.held.take()
    }
}

impl RaftCore {
    /// Returns whether `peer` has introduced itself, so that the two can compare their logs.
    fn compares_logs_with(&self, peer: NodeId) -> bool {
        self.hellos.contains_key(&peer)
    }

    /// Answers, as the leader, the question of a follower that has the leadership `theirs` at `index`.
    pub(in crate::raft) fn answer_comparison(
        &mut self,
        from: Incarnation,
        nonce: u64,
        index: Index,
        theirs: Option<Leadership>,
    ) {
        let leadership = self.leaderships.at(index);
        let is_proven = leadership == theirs && leadership.is_some_and(|ours| ours != Leadership::UNNAMED);
        if is_proven && let Some(hello) = self.hellos.get_mut(&from.id) {
            hello.shared_through = hello.shared_through.max(index);
        }

        self.send(from.id, MessageBody::LogCompared { nonce, leadership });
    }
}
