//! Accepts linearizable reads, and releases them once a quorum has confirmed this leader (ReadIndex, thesis 6.4).
//!
//! A leader may have been replaced without knowing it, and its state would then be stale. So a read waits until a
//! quorum has answered a *round* of heartbeats that was sent after the read arrived. [`Leader::prepare_messages`]
//! begins one round for all waiting reads.
//!
//! A round asks only the *prompt* followers, whose answers confirmed the previous round. If it is still running at the
//! next tick, the others are asked too, and those that answer first are prompt from then on. A dead follower thus costs
//! one round a tick, and a slow one is soon overtaken. Who is asked has no bearing on which answers count.
//!
//! The *no-op* is the empty entry with which a leader begins its term, at index [`Leader::first`].

use super::Leader;
use crate::raft::ReadIndexError;
use crate::raft::core::RaftCore;
use crate::raft::ready::ReadId;
use crate::raft::role::progress::FollowerProgress;
use crate::raft::role::read_index::PENDING_READS_MAX;

impl Leader {
    /// Queues a linearizable read. The next round of heartbeats for reads confirms it.
    pub(in crate::raft) fn read_index(&mut self, core: &mut RaftCore) -> Result<ReadId, ReadIndexError> {
        // Until the no-op commits, the commit index may lag what earlier leaders have acknowledged (thesis 6.4).
        if core.committed < self.first && !self.reads_without_no_op(core) {
            sometimes!("a read waited for its leader's no-op to commit");
            return Err(ReadIndexError::NotReady);
        }
        if self.reads.len() >= PENDING_READS_MAX {
            return Err(ReadIndexError::Busy { max: PENDING_READS_MAX });
        }

        let id = core.allocate_read_id();
        self.reads.add(id);
        Ok(id)
    }

    /// Returns whether reads go ahead although the no-op has not committed for an election timeout, as when the quorum
    /// needs a follower whose full disk keeps it behind.
    ///
    /// A leader's log has every committed entry. So if all entries before the no-op are known to be committed, the
    /// commit index is up to date.
    fn reads_without_no_op(&self, core: &RaftCore) -> bool {
        let (_, timeout_ticks) = core.config.election_ticks;
        core.committed.next() == self.first && core.now.saturating_sub(self.began) > u64::from(timeout_ticks)
    }

    /// Sends the round that has just begun to the prompt followers, or to all if those are no quorum.
    pub(super) fn send_read_round(&mut self, core: &mut RaftCore) {
        let will_count = |peer: &FollowerProgress| peer.is_prompt && peer.round_counted_for_reads() > 0;
        if !core.configuration().is_quorum(self.value_per_voter(core, true, will_count)) {
            return self.send_heartbeats(core, |_| true);
        }

        // The reader may go on to wait for the commit index at a follower.
        let committed = core.durable_commit_index(core.committed);
        self.send_heartbeats(core, |peer| peer.is_prompt || peer.lacks_commit_index(committed));
        self.reads.note_spared_followers();
    }

    /// Releases the reads of the running heartbeat round, if a quorum has answered that round or a later round.
    pub(in crate::raft) fn confirm_reads(&mut self, core: &mut RaftCore) {
        if !self.reads.is_round_in_flight() {
            return;
        }

        let rounds =
            self.value_per_voter(core, self.reads.round(), FollowerProgress::round_counted_for_reads);
        let confirmed_round = core.configuration().quorum_value(rounds);
        core.ready.reads.extend(self.reads.confirm(confirmed_round));

        if !self.reads.is_round_in_flight() {
            for peer in self.peers.values_mut() {
                peer.is_prompt = peer.has_vote && peer.round_counted_for_reads() >= confirmed_round;
            }
        }
    }

    /// Consumes a leader that steps down, and returns the reads that it has not confirmed.
    pub(in crate::raft) fn abandon_reads(self) -> impl Iterator<Item = ReadId> {
        self.reads.abandon()
    }
}
