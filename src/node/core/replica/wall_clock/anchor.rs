//! Ties *log time*, the clock by which keys expire, to the machine's two clocks.
//!
//! The *anchor* says that log time had a certain value at a certain uptime of a certain boot. Within that boot, log
//! time follows from the uptime alone: an anchor of 10 s at uptime 500 s gives log time 70 s at uptime 560 s.
//!
//! A reboot leaves a *gap*, a time that only the wall clock can measure. So the anchor also holds the wall clock's
//! *settings*: the offsets from log time at which that clock has been seen. If the offset has grown by 300 s over a
//! reboot, the gap is *counted*, which adds 300 s to log time.
//!
//! `WallClockMapping` drives the anchor while the map is open.

use raftmap_storage::types::{Index, Term};

use super::verdict::{Verdict, judge};
use super::{
    BootId, CLOCK_TOLERANCE_MS, ClockReading, ClockSettings, LogProgress, is_plausible, offset_between,
};
use crate::kv::LogTime;

/// The *anchor*: how log time relates to the machine's clocks. The file `CLOCK` carries it from one run to the next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WallClockAnchor {
    /// The latest term whose log time follows this anchor. If the log has a later term, some run did not follow it.
    pub(in crate::node) term: Term,
    /// The log time at `uptime_ms`.
    pub(in crate::node) log_time: LogTime,
    /// The boot that `uptime_ms` belongs to. If it is unknown, the next run begins after a gap.
    pub(in crate::node) boot: Option<BootId>,
    /// The machine's uptime when the anchor was last advanced.
    pub(in crate::node) uptime_ms: u64,
    /// The offsets from log time at which the wall clock has been seen.
    pub(in crate::node) settings: ClockSettings,
}

impl WallClockAnchor {
    /// Returns an anchor at log time 0 that has not seen the wall clock yet.
    pub(super) fn new(term: Term, boot: Option<BootId>, uptime_ms: u64) -> Self {
        Self { term, log_time: LogTime(0), boot, uptime_ms, settings: ClockSettings::default() }
    }

    /// Returns what the wall clock showed at the anchor's log time, according to the highest setting. That setting
    /// measures the shortest gap, so no other setting ends TTLs later.
    pub(in crate::node) fn latest_wall_ms(&self) -> Option<u64> {
        let highest = self.settings.highest()?;
        Some(self.log_time.0.saturating_add_signed(highest.offset_ms))
    }

    /// Returns whether `uptime_ms` of `boot` is known to be a later moment of the anchor's own boot.
    pub(super) fn is_same_boot(&self, boot: Option<BootId>, uptime_ms: u64) -> bool {
        boot.is_some() && boot == self.boot && uptime_ms >= self.uptime_ms
    }

    /// Returns whether the wall clock has advanced since the anchor by less than the uptime of a new boot, in which
    /// `reading` was taken. A correct clock has advanced by at least that much.
    pub(super) fn is_clock_late_after_reboot(&self, reading: ClockReading) -> bool {
        let Some(before_ms) = self.latest_wall_ms() else { return false };
        reading.wall_ms < before_ms.saturating_add(reading.uptime_ms)
    }

    /// Returns whether the clock, which shows `wall_ms`, is known to be late. It could then not measure another gap.
    pub(super) fn awaits_correction(&self, wall_ms: u64) -> bool {
        !is_plausible(wall_ms) || self.settings.awaits_higher_setting()
    }

    /// Advances log time to another uptime of the same boot.
    pub(super) fn advance_to_uptime(&mut self, uptime_ms: u64) {
        self.advance_by(uptime_ms.saturating_sub(self.uptime_ms));
        self.uptime_ms = uptime_ms;
    }

    /// Moves the anchor to another boot, and opens a gap after `last_index`, the end of the log. Log time stays.
    ///
    /// The new uptime is not added: the directory may have moved to a machine that has run for a year.
    pub(super) fn move_to_boot(&mut self, boot: Option<BootId>, uptime_ms: u64, last_index: Index) {
        self.boot = boot;
        self.uptime_ms = uptime_ms;
        self.settings.open_gap(last_index);
    }

    /// Returns whether the log has a later time than the anchor, from an earlier boot or an older release.
    pub(super) fn is_behind(&self, log: LogProgress) -> bool {
        self.log_time.0.saturating_add(CLOCK_TOLERANCE_MS) < log.latest.0
    }

    /// Advances an anchor that is behind the log to the log's time. More time may have passed since, so a gap opens.
    pub(super) fn catch_up_with(&mut self, log: LogProgress) {
        self.advance_by(log.latest.0 - self.log_time.0);
        self.settings.open_gap(log.last_index);
    }

    /// Counts the gap in the usual case, which needs no applied log: the clock has only one setting and has not fallen
    /// below it, and the gap follows `last_index`, the end of the log.
    pub(super) fn count_gap_at_end_of_log(&mut self, wall_ms: u64, last_index: Index) {
        let &[only] = self.settings.as_slice() else { return };
        let offset_ms = offset_between(wall_ms, self.log_time);
        if only.gap_after == Some(last_index) && is_plausible(wall_ms) && offset_ms >= only.offset_ms {
            self.count_gap(0, offset_ms);
        }
    }

    /// Takes a reading of the wall clock, which may close a gap. Returns whether the anchor has changed and must be
    /// stored.
    pub(super) fn observe_wall_clock(&mut self, wall_ms: u64, log: LogProgress) -> bool {
        // A clock that was never set says nothing.
        if !is_plausible(wall_ms) {
            return false;
        }

        let offset_ms = offset_between(wall_ms, self.log_time);
        match judge(&self.settings, offset_ms, log) {
            Verdict::Unchanged | Verdict::Undecided => return false,
            Verdict::NewSetting => self.settings.add(offset_ms),
            Verdict::EarlierSetting { position } => self.settings.return_to(position),
            Verdict::SkipGap { position } => self.settings.skip_gap(position, offset_ms),
            Verdict::CountGap { position } => self.count_gap(position, offset_ms),
        }
        true
    }

    /// Adds the gap of the setting at `position` to log time. `offset_ms` is the wall clock's present offset.
    fn count_gap(&mut self, position: usize, offset_ms: i64) {
        let gap_ms = self.settings.count_gap(position, offset_ms);
        self.advance_by(gap_ms);
    }

    /// Advances log time, and credits the time to the wall clock's current setting.
    fn advance_by(&mut self, elapsed_ms: u64) {
        self.log_time = LogTime(self.log_time.0.saturating_add(elapsed_ms));
        self.settings.extend_current(elapsed_ms);
    }
}
