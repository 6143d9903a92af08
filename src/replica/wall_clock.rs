//! Makes TTLs follow true time, even while the map is closed and although the wall clock may be wrong.
//!
//! This module computes [log time](crate::replica::machine::expiry) from the clocks of one machine. A
//! [private map](crate::replica::machine::private) takes the result as it is, and the members of a cluster compare
//! theirs. The replica calls [`WallClockMapping::read_log_time`] whenever it needs the time.
//!
//! Within one boot of the machine, log time follows the *uptime*, which includes suspension and cannot be set. That
//! also works while the map is closed. The wall clock is needed only to measure the time across a reboot.
//!
//! # The idea
//!
//! The wall clock and log time advance together, so their difference, the *offset*, normally stays the same. Only two
//! things change the offset:
//!
//! - **Somebody sets the clock.** No time has passed, so no TTL may move. The map only remembers the new offset, as a
//!   *baseline* of the clock.
//! - **The machine reboots.** Log time misses the *gap* between the last moment that the map has recorded in the old
//!   boot, and the map's first open in the new boot. The offset has grown by that gap, which log time must catch up.
//!
//! For example, the map is closed at log time 10 s with the clock at 12:00:00, and the machine reboots:
//!
//! - If the map is opened with the clock at 12:05:00, the offset has grown by 300 s. Log time continues at 310 s.
//! - If the clock shows 11:00:00, it is late, and log time continues at 10 s. A minute later, at log time 70 s, the
//!   clock is corrected to 12:06:00. The offset is now 300 s above the old one, so log time jumps to 370 s.
//!
//! The map cannot tell some cases apart:
//!
//! - A clock that is ahead just after a boot looks like a long gap. So does the correction of a late clock, if the map
//!   never saw the right time before that boot. In both cases TTLs end early.
//! - A jump ahead within a boot is ignored. But it may be the correction of a clock that was restored at the boot, or
//!   the end of a virtual machine's pause. That time is lost, and TTLs end late.
//!
//! # The parts
//!
//! - [`baselines`] remembers the offsets at which the clock was seen, and the gaps that are still to be counted.
//! - [`verdict`] decides what a reading of the clock means.
//! - [`anchor`] ties log time to the uptime and the baselines, and is stored on disk.
//! - [`mapping`] drives the anchor while the map is open, and [`store_schedule`] says when to store it.

mod anchor;
mod baselines;
mod mapping;
mod store_schedule;
mod verdict;

use std::time::Duration;

use raftmap_storage::types::{Index, Term};

pub use self::anchor::WallClockAnchor;
pub(crate) use self::baselines::{
    BASELINE_TRUSTED_AFTER_MS, CLOCK_BASELINES_MAX, ClockBaseline, ClockBaselines,
};
pub use self::mapping::WallClockMapping;
use crate::kv::LogTime;

/// The start of 2025, in milliseconds since 1970. This code is younger, so a clock that shows an earlier time is wrong.
const PLAUSIBLE_WALL_MS_MIN: u64 = 1_735_689_600_000;

/// How far two times may differ and still count as equal. The wall clock and the uptime are not read at one instant.
const CLOCK_TOLERANCE_MS: u64 = 1_000;

/// Identifies one boot of one machine. Two uptimes can be compared only if they belong to the same boot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BootId(pub [u8; 16]);

/// What the machine's two clocks show at one moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockReading {
    /// The wall clock, in milliseconds since 1970, or 0 if it shows an earlier time.
    pub wall_ms: u64,
    /// The milliseconds since the boot, including suspension.
    pub uptime_ms: u64,
}

impl ClockReading {
    pub(crate) fn new(wall_ms: u64, uptime: Duration) -> Self {
        Self { wall_ms, uptime_ms: u64::try_from(uptime.as_millis()).unwrap_or(u64::MAX) }
    }
}

/// What the wall clock's rules need to know of the log.
#[derive(Clone, Copy, Debug)]
pub(super) struct LogProgress {
    /// The current term.
    pub(super) term: Term,
    /// The latest log time that was used. Log time never falls below it.
    pub(super) latest: LogTime,
    /// The index of the log's last entry.
    pub(super) last_index: Index,
    /// The index of the last applied entry, which is at most `last_index`.
    pub(super) applied: Index,
    /// No applied entry after this index has set a TTL.
    pub(super) last_ttl_write: Index,
}

/// Returns whether the wall clock shows a time that could be right.
pub(crate) fn is_plausible(wall_ms: u64) -> bool {
    wall_ms >= PLAUSIBLE_WALL_MS_MIN
}

/// Returns the offset that dates a backup, if the wall clock shows `wall_ms` at `log_time`. Returns `None` if that clock
/// was never set.
pub(crate) fn backup_clock_offset(wall_ms: u64, log_time: LogTime) -> Option<i64> {
    is_plausible(wall_ms).then(|| offset_between(wall_ms, log_time))
}

/// Returns the time from `log_time` until the wall clock shows `wall_ms`, given their offset. Without one, returns zero.
pub(crate) fn time_since(log_time: LogTime, offset_ms: Option<i64>, wall_ms: u64) -> Duration {
    let then_ms = offset_ms.map(|offset_ms| log_time.0.saturating_add_signed(offset_ms));
    Duration::from_millis(then_ms.map_or(0, |then_ms| wall_ms.saturating_sub(then_ms)))
}

/// Returns the wall clock minus log time, in milliseconds.
pub(crate) fn offset_between(wall_ms: u64, log_time: LogTime) -> i64 {
    0_i64.saturating_add_unsigned(wall_ms).saturating_sub_unsigned(log_time.0)
}

#[cfg(test)]
mod tests;
