//! How far the log's bound grows with the map. Each snapshot writes the whole map, so a longer log saves disk writes. In return it
//! takes more disk space, and a restart has more to read.

/// The cap on a grown bound: each entry costs some 20 bytes of memory, and each 16 MiB a file.
const GROWN_LOG_BOUND_MAX: u64 = 2 << 30;
/// A long log has at least this bound, unless that is more than [`LONG_LOG_TO_MAP_RATIO_MAX`] times the map.
const LONG_LOG_BOUND_MIN: u64 = 256 << 20;
/// Beyond this many times the map, a longer log saves too little for its space.
const LONG_LOG_TO_MAP_RATIO_MAX: u64 = 8;

/// A policy for the log's bound. None lowers the configured bound.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum LogGrowthPolicy {
    /// The configured bound.
    Fixed,
    /// Half of the map, so that the log, which stays below twice its bound, is no larger than the map.
    WithinMap,
    /// Four thirds of the map, so that a snapshot is due when the log is as long as the map; more for a small map.
    Long,
}

impl LogGrowthPolicy {
    /// The bound beside a snapshot of this size.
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
