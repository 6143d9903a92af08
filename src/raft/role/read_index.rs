//! Linearizable reads that wait for a quorum to confirm the leader (ReadIndex, thesis 6.4).
//!
//! One round of heartbeats confirms every read that had arrived when the round began. Reads that arrive while it runs go into the
//! next round. Rounds count from 1 within a leader's term. A response carries the newest round that its sender has seen, and
//! confirms that round and all earlier ones.

use raftmap_storage::types::Index;

use crate::raft::ready::ReadId;

/// Limit on pending reads. Further callers are told to retry.
pub(in crate::raft) const PENDING_READS_MAX: usize = 65_536;

#[derive(Debug, Default)]
pub(in crate::raft) struct UnconfirmedReads {
    /// Reads that arrived after the current round began.
    waiting: Vec<ReadId>,
    /// The newest round, running or done; 0 before the first.
    round: u64,
    running: Option<RunningReadRound>,
}

#[derive(Debug)]
struct RunningReadRound {
    /// The round that began for these reads; at most `UnconfirmedReads::round`.
    round: u64,
    /// The commit index when the round began: at or above the one when each of its reads arrived.
    index: Index,
    ids: Vec<ReadId>,
}

impl UnconfirmedReads {
    pub(in crate::raft) fn len(&self) -> usize {
        self.waiting.len() + self.running.as_ref().map_or(0, |running| running.ids.len())
    }

    pub(in crate::raft) fn add(&mut self, id: ReadId) {
        self.waiting.push(id);
    }

    /// The newest round, for every heartbeat to carry.
    pub(in crate::raft) fn round(&self) -> u64 {
        self.round
    }

    /// Begins a round that no read waits for. Its heartbeats must be built after this call. It does not delay a running round.
    pub(in crate::raft) fn begin_empty_round(&mut self) -> u64 {
        self.round += 1;
        self.round
    }

    pub(in crate::raft) fn can_begin(&self) -> bool {
        self.running.is_none() && !self.waiting.is_empty()
    }

    /// Begins a round if possible. Its heartbeats must be built after this call.
    pub(in crate::raft) fn try_begin_round(&mut self, committed: Index) -> bool {
        if !self.can_begin() {
            return false;
        }
        self.round += 1;
        self.running = Some(RunningReadRound {
            round: self.round,
            index: committed,
            ids: std::mem::take(&mut self.waiting),
        });
        true
    }

    /// A quorum has confirmed every round up to `round`. Returns the confirmed reads, each with its read index.
    pub(in crate::raft) fn confirm(&mut self, round: u64) -> Vec<(ReadId, Index)> {
        let Some(running) = self.running.take_if(|running| running.round <= round) else { return Vec::new() };
        running.ids.into_iter().map(|id| (id, running.index)).collect()
    }

    pub(in crate::raft) fn is_round_in_flight(&self) -> bool {
        self.running.is_some()
    }

    /// Returns every unconfirmed read, when the leader steps down.
    pub(in crate::raft) fn abandon(self) -> impl Iterator<Item = ReadId> {
        self.running.into_iter().flat_map(|running| running.ids).chain(self.waiting)
    }
}
