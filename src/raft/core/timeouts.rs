//! Timeouts that adapt to the speed of a node's disk, and the detection of a disk that is stuck.
//!
//! A vote counts only once it is synced, so fixed timeouts would never elect a leader on slow disks. A leader whose
//! disk hangs, on the other hand, should give way to another member. Both decisions rest on the *sync timeout*, which
//! is three times the slowest recent sync, but from one to eight times the configured minimum election timeout.
//!
//! Times are in *ticks*, the fixed unit in which the [driver](crate::raft) reports time. For example, with a configured
//! election timeout of 25 to 50 ticks:
//!
//! | slowest recent sync | sync timeout | election timeout | after one failed election |
//! |---------------------|--------------|------------------|---------------------------|
//! | 2                   | 25           | 25 to 50         | 50 to 75                  |
//! | 20                  | 60           | 60 to 85         | 120 to 145                |
//! | 67                  | 200          | 200 to 225       | 200 to 225                |
//!
//! A disk is *stuck* if a write is pending and no sync has completed for the sync timeout, or if a read has been
//! pending for the longest possible timeout. A large write gets some more time. The node then steps down and does
//! not campaign, unless it is a quorum by itself.

use raftmap_storage::types::NodeId;

use super::RaftCore;
use crate::raft::timer::ElectionTimer;

/// The timeout for a sync or an election, as a multiple of the slowest recent sync. It allows for one sync on this
/// node, one on a voter, and one for the disks' other work.
const SLOWEST_SYNC_TO_TIMEOUT_MULTIPLIER: u64 = 3;

/// The limit on adaptive timeouts, as a multiple of the minimum election timeout. A slower disk counts as stuck.
const SYNC_TIMEOUT_FACTOR_MAX: u64 = 8;

/// The bytes that a disk must write per tick (about 6 MiB/s) to be fast enough for a leader.
const LEADER_DISK_BYTES_PER_TICK_MIN: u64 = 64 * 1024;

/// The most unsynced bytes for which a sync gets extra time. This is the largest single write of the write-ahead log.
const STUCK_CHECK_BYTES_MAX: u64 = 4 * 1024 * 1024;

impl RaftCore {
    /// Returns a new election timer. `leader` is the current term's leader, if known.
    ///
    /// An election timeout must be longer than a vote takes, including its sync (Raft paper 5.6), so the timeout grows
    /// if this node's disk is slow.
    pub(in crate::raft) fn new_timer(&mut self, leader: Option<NodeId>) -> ElectionTimer {
        let (min, max) = self.config.election_ticks;

        // The speed of the other disks is unknown, so each failed election doubles the timeout until a leader is heard.
        let failed_elections = if leader.is_some() { 0 } else { self.leaderless_terms() };
        let doublings = failed_elections.min(SYNC_TIMEOUT_FACTOR_MAX.ilog2());
        let timeout = (self.sync_timeout() << doublings).min(self.sync_timeout_max());

        // Shift the whole configured range, so that it starts at the adapted timeout.
        let shift = u32::try_from(timeout).unwrap_or(u32::MAX).saturating_sub(min);
        ElectionTimer::new(&mut self.random, (min.saturating_add(shift), max.saturating_add(shift)))
    }

    /// Returns the number of terms strictly between the last entry's term and the current term. Their elections have
    /// presumably failed, because a leader starts its term with an entry.
    fn leaderless_terms(&self) -> u32 {
        let terms = self.term().0.saturating_sub(self.log.last().term.0);
        u32::try_from(terms).unwrap_or(u32::MAX).saturating_sub(1)
    }

    /// Returns the ticks without a completed sync after which the disk counts as stuck. This is the minimum election
    /// timeout, or more if recent syncs were slow.
    fn sync_timeout(&self) -> u64 {
        let shortest = u64::from(self.config.election_timeout_min());
        self.disk
            .slowest_sync_ticks()
            .saturating_mul(SLOWEST_SYNC_TO_TIMEOUT_MULTIPLIER)
            .clamp(shortest, self.sync_timeout_max())
    }

    /// Returns the limit on adaptive timeouts, in ticks.
    fn sync_timeout_max(&self) -> u64 {
        u64::from(self.config.election_timeout_min()) * SYNC_TIMEOUT_FACTOR_MAX
    }

    /// Records that a sync has completed, even if it covered only part of a batch. Its duration is capped at the
    /// longest duration that can still affect the timeouts.
    pub(in crate::raft) fn on_sync_progress(&mut self) {
        self.disk.record_sync_duration(
            self.now,
            self.sync_timeout_max().div_ceil(SLOWEST_SYNC_TO_TIMEOUT_MULTIPLIER),
        );
    }

    /// Returns whether this node's disk hangs, on writes or on reads of committed entries.
    pub(in crate::raft) fn is_disk_stuck(&self) -> bool {
        self.is_disk_sync_stuck() || self.is_stuck_reading()
    }

    /// Returns whether a sync has been pending for so long that another member should lead. Returns `false` if this
    /// node alone is a quorum.
    pub(in crate::raft) fn is_disk_sync_stuck(&self) -> bool {
        // A large write gets extra time.
        let write_ticks =
            self.disk.in_flight_bytes().min(STUCK_CHECK_BYTES_MAX) / LEADER_DISK_BYTES_PER_TICK_MIN;
        !self.is_quorum_alone() && self.disk.is_stuck(self.now, self.sync_timeout() + write_ticks)
    }

    /// Returns whether reading or applying committed entries has waited for the disk for so long that another member
    /// should lead. Returns `false` if this node alone is a quorum.
    pub(in crate::raft) fn is_stuck_reading(&self) -> bool {
        // The core may be waiting for old entries to be read back from the log, or the driver for its map's files.
        let hangs =
            self.has_waited_too_long(self.awaits_evicted) || self.has_waited_too_long(self.blocked_since);
        hangs && !self.is_quorum_alone()
    }

    /// Returns whether a wait for the disk that began at tick `since` has exceeded the longest timeout. `None` means
    /// that nothing is waiting.
    fn has_waited_too_long(&self, since: Option<u64>) -> bool {
        since.is_some_and(|since| self.now - since > self.sync_timeout_max())
    }

    /// Submits an empty batch if the disk is idle, to check that the disk still responds.
    pub(in crate::raft) fn probe_disk(&mut self) {
        if self.disk.is_idle() {
            sometimes!("a leader probed its idle disk");
            self.disk.force_batch();
        }
    }
}
