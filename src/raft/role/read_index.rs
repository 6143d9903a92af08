//! Linearizable reads that wait for a quorum to confirm the leader (ReadIndex, thesis 6.4).
//!
//! A leader may have been replaced without knowing it, and its map would then be stale. So before a read is answered, a
//! quorum must respond to heartbeats that were sent after the read arrived.
//!
//! Reads share these heartbeats in *rounds*, which are numbered from 1 within a leader's term:
//!
//! 1. A new read waits for the next round to begin.
//! 2. A round begins for all waiting reads, once no other round of reads is running. It notes the current commit index.
//! 3. Each response carries the round of the heartbeat that it answers, and confirms that round and all earlier rounds.
//! 4. When a quorum has confirmed the round, its reads may be answered as soon as the noted index is applied.

use raftmap_storage::types::Index;

use crate::raft::ready::ReadId;

/// The maximum number of unconfirmed reads. Further callers are told to retry.
pub(in crate::raft) const PENDING_READS_MAX: usize = 65_536;

/// The reads that a leader has accepted and a quorum has not confirmed yet.
#[derive(Debug, Default)]
pub(in crate::raft) struct UnconfirmedReads {
    /// The reads that wait for the next round to begin.
    waiting: Vec<ReadId>,
    /// The number of the newest round, running or finished, or 0 before the first round.
    round: u64,
    /// The round of reads that is waiting for responses, if any.
    running: Option<RunningReadRound>,
}

/// A round of heartbeats in flight, with the reads that it will confirm.
#[derive(Debug)]
struct RunningReadRound {
    /// The number of this round. It is at most `UnconfirmedReads::round`.
    round: u64,
    /// The commit index when the round began. It covers every write that was acknowledged before any of these reads
    /// arrived.
    index: Index,
    /// Whether some followers have not been sent this round.
    has_spared_followers: bool,
    ids: Vec<ReadId>,
}

impl UnconfirmedReads {
    /// Returns the number of reads that are waiting or in the running round.
    pub(in crate::raft) fn len(&self) -> usize {
        self.waiting.len() + self.running.as_ref().map_or(0, |running| running.ids.len())
    }

    /// Queues a read for the next round.
    pub(in crate::raft) fn add(&mut self, id: ReadId) {
        self.waiting.push(id);
    }

    /// Returns the number of the newest round, which every heartbeat carries.
    pub(in crate::raft) fn round(&self) -> u64 {
        self.round
    }

    /// Begins a round without reads and returns its number, for a caller that wants fresh responses. Its heartbeats
    /// must be built after this call. It does not delay a running round of reads.
    pub(in crate::raft) fn begin_empty_round(&mut self) -> u64 {
        self.round += 1;
        self.round
    }

    /// Returns whether reads are waiting, and no other round of reads is running.
    pub(in crate::raft) fn can_begin(&self) -> bool {
        self.running.is_none() && !self.waiting.is_empty()
    }

    /// Begins a round for the waiting reads if possible, and returns whether a round began. Its heartbeats must be
    /// built after this call.
    pub(in crate::raft) fn try_begin_round(&mut self, committed: Index) -> bool {
        if !self.can_begin() {
            return false;
        }

        self.round += 1;
        self.running = Some(RunningReadRound {
            round: self.round,
            index: committed,
            has_spared_followers: false,
            ids: std::mem::take(&mut self.waiting),
        });
        true
    }

    /// Records that the running round was not sent to all followers.
    pub(in crate::raft) fn note_spared_followers(&mut self) {
        if let Some(running) = &mut self.running {
            running.has_spared_followers = true;
        }
    }

    /// Returns whether the running round has spared followers. The caller must then send it to them.
    pub(in crate::raft) fn take_spared_followers(&mut self) -> bool {
        self.running.as_mut().is_some_and(|running| std::mem::take(&mut running.has_spared_followers))
    }

    /// Records that a quorum has confirmed every round up to `round`. Returns the reads that this confirms, each with
    /// the index that must be applied before the read is answered.
    pub(in crate::raft) fn confirm(&mut self, round: u64) -> Vec<(ReadId, Index)> {
        let confirmed = self.running.take_if(|running| running.round <= round);
        let Some(running) = confirmed else { return Vec::new() };
        running.ids.into_iter().map(|id| (id, running.index)).collect()
    }

    /// Returns whether a round of reads is waiting for responses.
    pub(in crate::raft) fn is_round_in_flight(&self) -> bool {
        self.running.is_some()
    }

    /// Returns every unconfirmed read, when the leader steps down.
    pub(in crate::raft) fn abandon(self) -> impl Iterator<Item = ReadId> {
        self.running.into_iter().flat_map(|running| running.ids).chain(self.waiting)
    }
}
