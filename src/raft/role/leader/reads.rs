//! Accepts linearizable reads, and releases them once a quorum has confirmed this leader (ReadIndex, thesis 6.4).
//!
//! A leader may have been replaced without knowing it, and its state would then be stale. So a read waits until a
//! quorum has answered a *round* of heartbeats that was sent after the read arrived. [`Leader::prepare_messages`]
//! begins one round for all waiting reads.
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

    /// Releases the reads of the running heartbeat round, if a quorum has answered that round or a later round.
    pub(in crate::raft) fn confirm_reads(&mut self, core: &mut RaftCore) {
        if !self.reads.is_round_in_flight() {
            return;
        }

        let rounds =
            self.value_per_voter(core, self.reads.round(), FollowerProgress::round_counted_for_reads);
        let confirmed_round = core.configuration().quorum_value(rounds);
        core.ready.reads.extend(self.reads.confirm(confirmed_round));
    }

    /// Consumes a leader that steps down, and returns the reads that it has not confirmed.
    pub(in crate::raft) fn abandon_reads(self) -> impl Iterator<Item = ReadId> {
        self.reads.abandon()
    }
}
