//! Decides how long the log may grow, and at which size a snapshot is due.
//!
//! The *log bound* is the size in bytes that the log should stay below. The replica passes a [`LogBoundView`] to
//! [`LogBound`], and acts on the result.
//!
//! The rules of the [tables](crate::replica::tables) give the bound of a map that has them. For a map in memory,
//! [`LogBound::bytes`] takes three steps. The figures are for a map of 300 MiB:
//!
//! 1. It starts with the *configured* bound, `max_raft_state`, say 64 MiB. `None` means an unbounded log.
//! 2. It lets the bound grow with the map, as [`LogGrowthPolicy`] says, because each snapshot writes the whole map. A
//!    policy of half the map's size gives 150 MiB.
//! 3. It caps the bound so that the log's files and two snapshots fit on a disk of this size. On a large disk, the
//!    bound stays at 150 MiB.
//!
//! The *hard limit* is the size at which the Raft core refuses new entries. It is twice the bound, here 300 MiB.
//!
//! The map's size in all of this is that of the latest snapshot, or a larger size that [`LogBound::track_map_growth`]
//! has recorded since.
//!
//! The *threshold* is the size at which a snapshot begins. It is normally below the bound, because the log keeps
//! growing while the snapshot is written. With a bound of 64 MiB:
//!
//! | situation | threshold | why |
//! |---|---|---|
//! | normally | 48 MiB | the snapshot has time to finish |
//! | the node's first snapshot | 16, 32 or 48 MiB | members should not all write snapshots at once |
//! | a snapshot is being sent | 96 MiB | the receiver will need the log after that snapshot |
//! | the log has found the disk full | 16 MiB | a snapshot helps as soon as it lets a file of the log go |

use super::disk::budget::{DiskBudget, LOG_PEAK_RATIO};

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

/// The most that the bound grows to, in bytes. Each entry costs some 20 bytes of memory, and each 16 MiB costs a file.
const GROWN_LOG_BOUND_MAX: u64 = 2 << 30;
/// The least bound of a long log, in bytes, unless that is more than [`LONG_LOG_TO_MAP_RATIO_MAX`] times the map.
const LONG_LOG_BOUND_MIN: u64 = 256 << 20;
/// A log that is more than this many times the size of the map saves too few writes to be worth its disk space.
const LONG_LOG_TO_MAP_RATIO_MAX: u64 = 8;

/// How the log bound grows with the map. No policy goes below the configured bound.
///
/// Each snapshot of a map in memory writes the whole map, so a large map with a short log would spend most of its disk
/// writes on snapshots. A longer log saves those writes. In return it takes more disk space, and a restart has more to
/// read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum LogGrowthPolicy {
    /// The bound stays as configured.
    Fixed,
    /// The bound is half of the map's size. The log stays below twice its bound, so it is no larger than the map.
    WithinMap,
    /// The bound is four thirds of the map's size, so that a snapshot is due when the log is as large as the map. A
    /// small map gets a larger bound.
    Long,
}

impl LogGrowthPolicy {
    /// Returns the log bound for a map whose snapshot has `snapshot_bytes`.
    fn log_bound(self, configured: u64, snapshot_bytes: u64) -> u64 {
        let grown = match self {
            Self::Fixed => 0,
            Self::WithinMap => snapshot_bytes / 2,
            Self::Long => {
                let least = snapshot_bytes.saturating_mul(LONG_LOG_TO_MAP_RATIO_MAX).min(LONG_LOG_BOUND_MIN);
                least.max((snapshot_bytes / 3).saturating_mul(4))
            }
        };
        configured.max(grown.min(GROWN_LOG_BOUND_MAX))
    }
}

/// The facts that the log bound depends on. Each write builds this view, so it has only what is cheap to read.
#[derive(Clone, Copy, Debug)]
pub(super) struct LogBoundView {
    /// The bound that the map's tables set. `None` for a map in memory.
    pub(super) tables_bound: Option<u64>,
    /// The size of the latest snapshot, or 0 if there is none.
    pub(super) snapshot_bytes: u64,
    /// Whether the last attempt to write a snapshot found the disk full.
    pub(super) snapshot_lacked_space: bool,
    /// The size of the disk, if it is known and limits the log.
    pub(super) disk_bytes: Option<u64>,
}

/// How far the log has filled.
#[derive(Clone, Copy, Debug)]
pub(super) struct LogFill {
    /// The size of the entries after the last durable snapshot.
    pub(super) entry_bytes: u64,
    /// The size of the records of any kind that a restart would read.
    pub(super) record_bytes: u64,
    /// Whether the log has found the disk full.
    pub(super) is_disk_full: bool,
    /// Whether all entries that were recovered at startup are applied.
    pub(super) is_replayed: bool,
}

/// How the other members shift the threshold. These facts take a walk over the members, so they are asked for lazily.
#[derive(Clone, Copy, Debug)]
pub(super) struct ThresholdShift {
    /// Whether a snapshot is being sent to a follower.
    pub(super) is_sending: bool,
    /// The number of members with a lower id than this node's. `None` once this node has a snapshot.
    pub(super) first_snapshot_rank: Option<usize>,
}

/// The rules for the size of one node's log.
#[derive(Debug)]
pub(super) struct LogBound {
    /// The configured bound. `None` means that the log of a map in memory is unbounded.
    configured: Option<u64>,
    growth: LogGrowthPolicy,
    /// The threshold for [`LogFill::record_bytes`] while the bound has not grown.
    record_bytes_max: u64,
    /// The largest size that the map was seen to reach since the latest snapshot, or 0 if it is not tracked.
    largest_map_bytes: u64,
}

impl LogBound {
    pub(super) fn new(configured: Option<u64>, growth: LogGrowthPolicy, record_bytes_max: u64) -> Self {
        Self { configured, growth, record_bytes_max, largest_map_bytes: 0 }
    }

    /// Returns the log bound, or `None` if the log is unbounded.
    #[inline]
    pub(super) fn bytes(&self, view: LogBoundView) -> Option<u64> {
        if view.tables_bound.is_some() {
            return view.tables_bound;
        }

        let map_bytes = self.map_bytes(view);
        let grown = self.growth.log_bound(self.configured?, map_bytes);

        match view.disk_bytes {
            Some(size) => Some(grown.min(DiskBudget::new(size).log_bound_beside_snapshots(map_bytes))),
            None => Some(grown),
        }
    }

    /// Returns the size at which the Raft core refuses new entries, or `None` if the log is unbounded.
    #[inline]
    pub(super) fn hard_limit(&self, view: LogBoundView) -> Option<u64> {
        self.bytes(view).map(|bound| bound.saturating_mul(LOG_PEAK_RATIO))
    }

    /// Records the size of a growing map in memory, so that the log bound rises between two snapshots. A snapshot in
    /// the middle of a bulk load would only copy what the log already holds. Returns whether the size is a new peak.
    ///
    /// This applies only under [`LogGrowthPolicy::Long`]. The other policies go by the size of the latest snapshot.
    #[inline]
    pub(super) fn track_map_growth(&mut self, view: LogBoundView, map_bytes: impl FnOnce() -> u64) -> bool {
        if self.growth != LogGrowthPolicy::Long || view.tables_bound.is_some() {
            return false;
        }

        let map_bytes = map_bytes();
        let is_peak = map_bytes > self.map_bytes(view);
        if is_peak {
            self.largest_map_bytes = map_bytes;
        }
        is_peak
    }

    /// Takes the map's size from the latest snapshot again.
    pub(super) fn forget_map_growth(&mut self) {
        self.largest_map_bytes = 0;
    }

    /// Returns whether the log calls for a snapshot that flushes the map's recent changes to a table.
    #[inline]
    pub(super) fn is_flush_due(
        &self,
        view: LogBoundView,
        log: LogFill,
        shift: impl FnOnce() -> ThresholdShift,
    ) -> bool {
        let Some(bound) = self.bytes(view) else { return false };
        self.is_near(bound, bound, view, log, shift)
    }

    /// Returns whether the log calls for a snapshot that holds all pairs of a map in memory.
    #[inline]
    pub(super) fn is_whole_snapshot_due(
        &self,
        view: LogBoundView,
        log: LogFill,
        shift: impl FnOnce() -> ThresholdShift,
    ) -> bool {
        // An unbounded log needs no snapshots.
        let Some(configured) = self.configured else { return false };

        // Under the policy `Long`, the bound follows the map's present size, which is known only once the log is
        // replayed after a start. A full disk cannot wait for that.
        let is_bound_unknown = self.growth == LogGrowthPolicy::Long && !log.is_replayed;
        if is_bound_unknown && !log.is_disk_full && !view.snapshot_lacked_space {
            return false;
        }

        let bound = self.bytes(view).unwrap_or(configured);
        self.is_near(bound, configured.min(bound), view, log, shift)
    }

    /// Returns whether the log is close enough to `bound` for a snapshot. `ungrown_bound` is the bound without its
    /// growth with the map, and is at most `bound`.
    #[inline]
    fn is_near(
        &self,
        bound: u64,
        ungrown_bound: u64,
        view: LogBoundView,
        log: LogFill,
        shift: impl FnOnce() -> ThresholdShift,
    ) -> bool {
        // Keep retrying after a snapshot that found the disk full, because nothing else shows that space is free again.
        if view.snapshot_lacked_space {
            return true;
        }

        // The records need a threshold of their own, because elections and truncations write some without a new entry.
        let for_growth = (bound - ungrown_bound).saturating_mul(DISK_BYTES_PER_BOUND_GROWTH);
        if log.record_bytes >= self.record_bytes_max.saturating_add(for_growth) {
            return true;
        }

        if log.is_disk_full {
            return log.entry_bytes >= ungrown_bound / FULL_DISK_THRESHOLD_DIVISOR;
        }

        // No shift lowers the threshold further than this.
        if log.entry_bytes < snapshot_threshold_bytes(bound, false) / SNAPSHOT_STAGGER_GROUPS {
            return false;
        }
        let shift = shift();
        log.entry_bytes
            >= stagger(snapshot_threshold_bytes(bound, shift.is_sending), shift.first_snapshot_rank)
    }

    /// Returns the size of the map: that of the latest snapshot, or the largest size recorded since.
    #[inline]
    fn map_bytes(&self, view: LogBoundView) -> u64 {
        view.snapshot_bytes.max(self.largest_map_bytes)
    }
}

/// Lowers the `threshold` of a node's first snapshot by none, one or two thirds, depending on the rank of its id.
///
/// All members have the same log, and would otherwise write their snapshots at the same moments. Those that take their
/// first snapshot earlier stay ahead from then on.
fn stagger(threshold: u64, first_snapshot_rank: Option<usize>) -> u64 {
    match first_snapshot_rank {
        Some(rank) if threshold >= SNAPSHOT_STAGGER_LOG_BYTES_MIN => {
            let group = rank as u64 % SNAPSHOT_STAGGER_GROUPS;
            threshold - threshold / SNAPSHOT_STAGGER_GROUPS * group
        }
        Some(_) | None => threshold,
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

    const MIB: u64 = 1 << 20;
    /// A map of 300 MiB in memory, on a large disk.
    const VIEW: LogBoundView = LogBoundView {
        tables_bound: None,
        snapshot_bytes: 300 * MIB,
        snapshot_lacked_space: false,
        disk_bytes: None,
    };
    const EMPTY: LogFill =
        LogFill { entry_bytes: 0, record_bytes: 0, is_disk_full: false, is_replayed: true };
    const UNSHIFTED: ThresholdShift = ThresholdShift { is_sending: false, first_snapshot_rank: None };

    fn bound_of_64_mib(growth: LogGrowthPolicy) -> LogBound {
        LogBound::new(Some(64 * MIB), growth, 200 * MIB)
    }

    /// Returns the fewest MiB of entries at which a snapshot of the whole map is due.
    fn due_at(bound: &LogBound, view: LogBoundView, log: LogFill, shift: ThresholdShift) -> Option<u64> {
        (0..1_000).find(|mib| {
            bound.is_whole_snapshot_due(view, LogFill { entry_bytes: mib * MIB, ..log }, || shift)
        })
    }

    #[test]
    fn a_small_disk_caps_the_bound_even_after_a_snapshot_has_lacked_space() {
        let bound = bound_of_64_mib(LogGrowthPolicy::WithinMap);
        assert_eq!([bound.bytes(VIEW), bound.hard_limit(VIEW)], [Some(150 * MIB), Some(300 * MIB)]);
        let small = LogBoundView { disk_bytes: Some(1_216 * MIB), ..VIEW };
        assert_eq!(bound.bytes(small), Some(389 * MIB / 4));
        assert_eq!(bound.bytes(LogBoundView { snapshot_lacked_space: true, ..small }), Some(389 * MIB / 4));
    }

    #[test]
    fn first_snapshots_are_staggered_and_a_transfer_delays_the_next() {
        let bound = bound_of_64_mib(LogGrowthPolicy::Fixed);
        let due = |shift| due_at(&bound, VIEW, EMPTY, shift);
        let first = |rank| due(ThresholdShift { first_snapshot_rank: Some(rank), ..UNSHIFTED });
        assert_eq!([0, 1, 2, 3].map(first), [48, 32, 16, 48].map(Some));
        assert_eq!(due(ThresholdShift { is_sending: true, ..UNSHIFTED }), Some(96));
        assert_eq!(stagger(MIB - 1, Some(2)), MIB - 1);
    }

    #[test]
    fn a_long_log_waits_for_its_replay_unless_the_disk_is_full() {
        let bound = bound_of_64_mib(LogGrowthPolicy::Long);
        let replaying = LogFill { is_replayed: false, ..EMPTY };
        assert_eq!(due_at(&bound, VIEW, EMPTY, UNSHIFTED), Some(300));
        assert_eq!(due_at(&bound, VIEW, replaying, UNSHIFTED), None);
        assert_eq!(due_at(&bound, VIEW, LogFill { is_disk_full: true, ..replaying }, UNSHIFTED), Some(16));
        let failed = LogBoundView { snapshot_lacked_space: true, ..VIEW };
        assert_eq!(due_at(&bound, failed, replaying, UNSHIFTED), Some(0));
    }

    #[test]
    fn records_without_entries_have_a_threshold_that_grows_with_the_bound() {
        let bound = bound_of_64_mib(LogGrowthPolicy::WithinMap);
        let is_due =
            |record_bytes| bound.is_whole_snapshot_due(VIEW, LogFill { record_bytes, ..EMPTY }, || UNSHIFTED);
        let threshold = (200 + 2 * (150 - 64)) * MIB;
        assert_eq!([threshold - 1, threshold].map(is_due), [false, true]);
    }

    #[test]
    fn only_a_long_log_follows_the_peak_of_a_map_between_snapshots() {
        assert!(!bound_of_64_mib(LogGrowthPolicy::WithinMap).track_map_growth(VIEW, || 600 * MIB));

        let mut bound = bound_of_64_mib(LogGrowthPolicy::Long);
        assert!(!bound.track_map_growth(LogBoundView { tables_bound: Some(MIB), ..VIEW }, || 900 * MIB));
        assert_eq!(
            [300, 600, 450].map(|mib| bound.track_map_growth(VIEW, || mib * MIB)),
            [false, true, false]
        );
        assert_eq!(bound.bytes(VIEW), Some(800 * MIB));
        bound.forget_map_growth();
        assert_eq!(bound.bytes(VIEW), Some(400 * MIB));
    }

    #[test]
    fn an_unbounded_log_needs_no_snapshot_until_the_map_has_tables() {
        let bound = LogBound::new(None, LogGrowthPolicy::Fixed, u64::MAX);
        assert_eq!([bound.hard_limit(VIEW), due_at(&bound, VIEW, EMPTY, UNSHIFTED)], [None, None]);

        let tables = LogBoundView { tables_bound: Some(8 * MIB), ..VIEW };
        let is_due = |entry_bytes| bound.is_flush_due(tables, LogFill { entry_bytes, ..EMPTY }, || UNSHIFTED);
        assert_eq!([6 * MIB - 1, 6 * MIB].map(is_due), [false, true]);
    }

    #[test]
    fn the_snapshot_threshold_rises_during_a_transfer_and_does_not_overflow() {
        assert_eq!(
            [snapshot_threshold_bytes(8_000, false), snapshot_threshold_bytes(8_000, true)],
            [6_000, 12_000]
        );
        assert_eq!(snapshot_threshold_bytes(u64::MAX, true), u64::MAX);
    }

    #[test]
    fn each_log_growth_policy_gives_the_documented_log_bounds() {
        let mib = |growth: LogGrowthPolicy| {
            [0, 8, 16, 48, 300, 6_000].map(|map| growth.log_bound(64 << 20, map << 20) >> 20)
        };
        assert_eq!(mib(LogGrowthPolicy::Fixed), [64; 6]);
        assert_eq!(mib(LogGrowthPolicy::WithinMap), [64, 64, 64, 64, 150, 2_048]);
        assert_eq!(mib(LogGrowthPolicy::Long), [64, 64, 128, 256, 400, 2_048]);
        assert_eq!(LogGrowthPolicy::Long.log_bound(u64::MAX, u64::MAX), u64::MAX);
    }
}
