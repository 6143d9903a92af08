//! Ties [log time](super) to the uptime and the wall clock of one member's machine.
//!
//! An *anchor* says that log time had a certain value at a certain uptime of a certain boot. Within that boot, log time follows
//! from the uptime alone: an anchor of 10 s at uptime 500 s gives 70 s at uptime 560 s. Each reading takes three steps:
//!
//! 1. [`Anchor::advance`] moves the anchor to the reading.
//! 2. [`Anchor::claim`] returns the log time by this machine's clocks.
//! 3. [`Anchor::settle`] takes the log time that the quorum has reached.

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use super::baselines::{Baselines, Gap};
use crate::kv::LogTime;
use crate::wire::notes::{BootId, ClockReading};

/// The start of 2025, in milliseconds since 1970. This code is younger, so a clock that shows an earlier time says nothing.
const PLAUSIBLE_WALL_MS_MIN: u64 = 1_735_689_600_000;

/// Up to this uptime, 15 minutes, a boot is *young*. A machine without a battery clock boots with the time that it last saved,
/// so a step ahead is then its time server's correction.
const YOUNG_BOOT_MS: u64 = 900_000;

/// How far a stored anchor may drift from log time, in milliseconds, before it is stored again.
const UNSTORED_DRIFT_MS_MAX: u64 = 100;

/// How log time relates to the clocks of one machine.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Anchor {
    /// The log time at `uptime_ms`.
    pub(crate) log_time: LogTime,
    /// The boot that `uptime_ms` belongs to. If it is unknown, the next reading comes after a gap.
    pub(crate) boot: Option<BootId>,
    pub(crate) uptime_ms: u64,
    pub(crate) baselines: Baselines,
    /// Whether a TTL was set while the leader had no reading of this machine. The anchor may then claim an outage that log time
    /// has left out.
    pub(crate) is_stale: bool,
    /// The wall clock at `uptime_ms`, if the leader has had a reading since it last became unsure of the time.
    #[serde(skip)]
    pub(crate) wall_ms: Option<u64>,
    /// Whether this leader has seen the machine boot with a late clock. A device that starts each boot at the same date looks
    /// reliable otherwise.
    #[serde(skip)]
    pub(crate) has_booted_late: bool,
}

impl Anchor {
    /// Moves the anchor to `reading`, at which log time had reached `reached`.
    pub(super) fn advance(&mut self, reading: ClockReading, reached: LogTime) {
        let elapsed_ms = if self.boot == Some(reading.boot) && reading.uptime_ms >= self.uptime_ms {
            reading.uptime_ms - self.uptime_ms
        } else {
            // A right clock has advanced at least by the new uptime.
            let least_ms = self.latest_wall_ms().unwrap_or(0).saturating_add(reading.uptime_ms);
            self.has_booted_late = self.boot.is_some() && reading.wall_ms < least_ms;
            self.baselines.change_gaps(Gap::Closed, Gap::Open);

            // The new uptime is not added: the directory may have moved to a machine that has run for a year.
            reached.0.saturating_sub(self.log_time.0)
        };

        self.log_time = LogTime(self.log_time.0.saturating_add(elapsed_ms));
        self.baselines.extend_current(elapsed_ms);
        self.boot = Some(reading.boot);
        self.uptime_ms = reading.uptime_ms;
        self.wall_ms = Some(reading.wall_ms);
    }

    /// Returns the latest time that the wall clock can have shown at the anchor's log time, if there is a baseline.
    pub(crate) fn latest_wall_ms(&self) -> Option<u64> {
        Some(self.log_time.0.saturating_add_signed(self.baselines.highest()?.offset_ms))
    }

    /// Returns the wall clock's offset at the latest reading, unless there is none or that clock was never set.
    fn offset_ms(&self) -> Option<i64> {
        offset_of(self.wall_ms?, self.log_time)
    }

    /// Returns the length of the open gap by the latest reading, or 0.
    pub(super) fn gap_ms(&self) -> u64 {
        self.offset_ms().map_or(0, |offset_ms| self.baselines.gap_ms(offset_ms))
    }

    /// Returns the log time at the latest reading, by this machine's clocks.
    pub(super) fn claim(&self) -> LogTime {
        LogTime(self.log_time.0.saturating_add(self.gap_ms()))
    }

    /// Records that log time was within `agreed` at the latest reading. In doubt the anchor takes the earliest time, with which
    /// no TTL ends early.
    pub(super) fn settle(&mut self, agreed: RangeInclusive<LogTime>) {
        if std::mem::take(&mut self.is_stale) {
            self.baselines.change_gaps(Gap::Open, Gap::Spent);
        }

        let claim = self.claim();
        let log_time = if agreed.contains(&claim) { claim } else { *agreed.start() };
        self.baselines.shift(difference_ms(log_time.0, self.log_time.0));
        self.log_time = log_time;
        self.observe_wall_clock();
    }

    /// Gives up the time that the open gaps may still add.
    pub(super) fn spend_gaps(&mut self) {
        if self.baselines.has_open_gap() {
            self.baselines.change_gaps(Gap::Open, Gap::Spent);
            self.observe_wall_clock();
        }
    }

    fn observe_wall_clock(&mut self) {
        if let Some(offset_ms) = self.offset_ms() {
            self.baselines.observe(offset_ms, self.is_boot_young());
        }
    }

    pub(super) fn is_boot_young(&self) -> bool {
        self.uptime_ms < YOUNG_BOOT_MS
    }

    /// Returns whether the wall clock seems too late to measure the next gap.
    pub(super) fn has_late_clock(&self) -> bool {
        self.has_booted_late || self.offset_ms().is_none() || self.baselines.awaits_higher_baseline()
    }

    /// Returns whether more than the passing of time and drift has happened since this anchor was `stored`.
    pub(super) fn has_changed_since(&self, stored: &Self) -> bool {
        let [gaps, stored_gaps] =
            [self, stored].map(|anchor| anchor.baselines.list.iter().map(|baseline| baseline.gap));
        self.boot != stored.boot || self.is_stale != stored.is_stale || !gaps.eq(stored_gaps)
    }

    /// Returns whether `stored` would misjudge the time by this machine's clocks.
    pub(super) fn has_drifted_from(&self, stored: &Self) -> bool {
        let lead_ms = |anchor: &Self| difference_ms(anchor.uptime_ms, anchor.log_time.0);
        let baselines = self.baselines.list.iter().zip(&stored.baselines.list);
        let offsets = baselines.map(|(now, then)| (now.offset_ms, then.offset_ms));
        offsets
            .chain([(lead_ms(self), lead_ms(stored))])
            .any(|(now, then)| now.abs_diff(then) > UNSTORED_DRIFT_MS_MAX)
    }
}

/// Returns the offset of a wall clock that shows `wall_ms` at `log_time`, or `None` if that clock was never set.
pub(crate) fn offset_of(wall_ms: u64, log_time: LogTime) -> Option<i64> {
    (wall_ms >= PLAUSIBLE_WALL_MS_MIN).then(|| difference_ms(wall_ms, log_time.0))
}

/// Returns `one_ms` minus `other_ms`.
fn difference_ms(one_ms: u64, other_ms: u64) -> i64 {
    0_i64.saturating_add_unsigned(one_ms).saturating_sub_unsigned(other_ms)
}
