//! Decides how far the log bound grows with the map.
//!
//! The *log bound* is the size of the log near which a node takes a snapshot. Each snapshot of a map in memory writes
//! the whole map, so a large map with a short log would spend most of its disk writes on snapshots. A longer log saves
//! those writes. In return it takes more disk space, and a restart has more to read.

/// The most that the bound grows to, in bytes. Each entry costs some 20 bytes of memory, and each 16 MiB costs a file.
const GROWN_LOG_BOUND_MAX: u64 = 2 << 30;
/// The least bound of a long log, in bytes, unless that is more than [`LONG_LOG_TO_MAP_RATIO_MAX`] times the map.
const LONG_LOG_BOUND_MIN: u64 = 256 << 20;
/// A log that is more than this many times the size of the map saves too few writes to be worth its disk space.
const LONG_LOG_TO_MAP_RATIO_MAX: u64 = 8;

/// How the log bound grows with the map. No policy goes below the configured bound.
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
    pub(super) fn log_bound(self, configured: u64, snapshot_bytes: u64) -> u64 {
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

#[cfg(test)]
mod tests {
    use super::*;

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
