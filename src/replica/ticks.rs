//! The tick, the unit in which the replica and its Raft core count time.

use std::time::Duration;

/// The length of a tick, the unit in which the Raft core counts the times in `Timing`.
pub(crate) const RAFT_TICK: Duration = Duration::from_millis(10);

/// Converts a duration to ticks, rounding down.
pub(crate) fn duration_to_ticks(time: Duration) -> u32 {
    u32::try_from(time.as_millis() / RAFT_TICK.as_millis()).unwrap_or(u32::MAX)
}
