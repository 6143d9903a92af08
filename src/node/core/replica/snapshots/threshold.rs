//! Decides at which size of the log a snapshot is due.
//!
//! The *bound* is the size that the log should stay below. The *threshold* is the size at which a snapshot begins. It
//! is normally lower, because the log keeps growing while the snapshot is written. With a bound of 64 MiB:
//!
//! | situation | threshold | why |
//! |---|---|---|
//! | normally | 48 MiB | the snapshot has time to finish |
//! | the node's first snapshot | 16, 32 or 48 MiB | members should not all write snapshots at once |
//! | a snapshot is being sent | 96 MiB | the receiver will need the log after that snapshot |
//! | the log has found the disk full | 16 MiB | a snapshot helps as soon as it lets a file of the log go |

use crate::node::core::replica::Replica;

/// A snapshot is due when the log has reached this many quarters of its bound.
const SNAPSHOT_DUE_QUARTERS: u64 = 3;
/// While a snapshot is being sent, the next is due when the log exceeds its bound by the bound divided by this number.
const SENDING_EXTENSION_DIVISOR: u64 = 2;
/// On a full disk, a snapshot is due when the log has reached its ungrown bound divided by this number.
const FULL_DISK_THRESHOLD_DIVISOR: u64 = 4;
/// For each byte by which the log bound grows with the map, the log on disk may take this many more bytes.
const DISK_BYTES_PER_BOUND_GROWTH: u64 = 2;

/// Members stagger their snapshots only if the log between two snapshots has at least this many bytes. A shorter log
/// means small snapshots, which delay nothing.
const SNAPSHOT_STAGGER_LOG_BYTES_MIN: u64 = 1 << 20;
/// The number of different moments at which members take their first snapshot.
const SNAPSHOT_STAGGER_GROUPS: u64 = 3;

impl Replica {
    /// Returns whether the log is close enough to `bound` for a snapshot.
    ///
    /// The bound of a large map may have grown with that map. `ungrown_bound` is the bound without that growth, and is
    /// at most `bound`.
    pub(super) fn is_log_near_bound(&self, bound: u64, ungrown_bound: u64) -> bool {
        // Keep retrying after a snapshot that found the disk full, because nothing else shows that space is free again.
        if self.snapshot.lacked_space() {
            return true;
        }

        // `raft_state_bytes` is the size of the entries after the last snapshot.
        self.raft.raft_state_bytes() >= self.entries_threshold(bound, ungrown_bound)
            || self.disk.log_bytes >= self.log_files_threshold(bound - ungrown_bound)
    }

    /// Returns the threshold in bytes for the entries after the last snapshot.
    #[inline]
    fn entries_threshold(&self, bound: u64, ungrown_bound: u64) -> u64 {
        if self.raft.is_disk_full() {
            return ungrown_bound / FULL_DISK_THRESHOLD_DIVISOR;
        }

        let threshold = snapshot_threshold_bytes(bound, self.raft.sends_snapshot());
        self.stagger_first_snapshot(threshold)
    }

    /// Returns the threshold in bytes for all records in the log's files, if the bound has grown by `growth` bytes.
    ///
    /// The files need a threshold of their own, because elections and truncations write records without a new entry.
    #[inline]
    fn log_files_threshold(&self, growth: u64) -> u64 {
        self.config.log_bytes_max.saturating_add(growth.saturating_mul(DISK_BYTES_PER_BOUND_GROWTH))
    }

    /// Returns `threshold`, lowered if this node has no snapshot yet. It is lowered by none, one or two thirds,
    /// depending on the rank of this node's id among the members.
    ///
    /// All members have the same log, and would otherwise write their snapshots at the same moments. Those that take
    /// their first snapshot earlier stay ahead from then on.
    fn stagger_first_snapshot(&self, threshold: u64) -> u64 {
        if self.snapshot.latest().is_some() || threshold < SNAPSHOT_STAGGER_LOG_BYTES_MIN {
            return threshold;
        }

        let group = self.raft.rank_by_id() as u64 % SNAPSHOT_STAGGER_GROUPS;
        threshold - threshold / SNAPSHOT_STAGGER_GROUPS * group
    }
}

/// Returns the size of the log at which a snapshot is due: three quarters of `bound`.
///
/// While a snapshot is being sent, the threshold is one and a half times `bound`. The receiver will need the log after
/// that snapshot, which the next snapshot would compact.
fn snapshot_threshold_bytes(bound: u64, is_sending: bool) -> u64 {
    if is_sending {
        bound.saturating_add(bound / SENDING_EXTENSION_DIVISOR)
    } else {
        bound / 4 * SNAPSHOT_DUE_QUARTERS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_snapshot_threshold_rises_during_a_transfer_and_does_not_overflow() {
        assert_eq!(
            [snapshot_threshold_bytes(8_000, false), snapshot_threshold_bytes(8_000, true)],
            [6_000, 12_000]
        );
        assert_eq!(snapshot_threshold_bytes(u64::MAX, true), u64::MAX);
    }
}
