//! Ties [log time](crate::replica::machine::expiry) to the machine's uptime and its wall clock.
//!
//! The *anchor* says that log time had a certain value at a certain uptime of a certain boot. Within that boot, log
//! time follows from the uptime alone: an anchor of 10 s at uptime 500 s gives log time 70 s at uptime 560 s.
//!
//! Over a reboot, log time misses a stretch of time, the *gap*, which only the wall clock can measure. So the anchor
//! remembers the wall clock's *offset* (wall clock minus log time). A remembered offset is a *baseline*. For example:
//!
//! 1. At log time 70 s, the wall clock shows 1,070 s. The baseline is 1,000 s.
//! 2. The machine reboots, which *opens* a gap. Log time is still 70 s.
//! 3. The wall clock shows 1,370 s. Its offset of 1,300 s is 300 s above the baseline.
//! 4. The gap is *counted*: log time becomes 370 s, and the offset is 1,000 s again.
//!
//! Each time the wall clock is set, its offset changes. The anchor cannot know which offset is right, or to
//! which the clock will return after a reboot, so it keeps several baselines.
//!
//! Three checks are easily confused:
//!
//! - A wall clock is *implausible* if it shows a date before 2025. Its readings are ignored.
//! - A wall clock is *late* if it shows too early a time. It cannot measure a gap.
//! - The anchor is *behind the log* if the log holds a later log time. The wall clock plays no part in that.
//!
//! `WallClockMapping` drives the anchor during a [run](crate::replica::machine::private).

use raftmap_storage::types::{Index, Term};

use super::verdict::{Verdict, judge};
use super::{
    BootId, CLOCK_TOLERANCE_MS, ClockBaselines, ClockReading, LogProgress, is_plausible, offset_between,
};
use crate::kv::LogTime;

/// The *anchor*: how log time relates to the machine's clocks. The file `CLOCK` carries it from one run to the next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WallClockAnchor {
    /// The Raft term of the latest run that used this anchor. If the log has a later term, another run did not update
    /// the anchor, which is then out of date.
    pub(crate) term: Term,
    /// The log time at `uptime_ms`.
    pub(crate) log_time: LogTime,
    /// The boot that `uptime_ms` belongs to. If it is unknown, the next run begins after a gap.
    pub(crate) boot: Option<BootId>,
    /// The machine's uptime when the anchor was last advanced.
    pub(crate) uptime_ms: u64,
    /// The offsets from log time at which the wall clock has been seen.
    pub(crate) baselines: ClockBaselines,
}

impl WallClockAnchor {
    /// Returns an anchor at log time 0 that has not seen the wall clock yet.
    pub(super) fn new(term: Term, boot: Option<BootId>, uptime_ms: u64) -> Self {
        Self { term, log_time: LogTime(0), boot, uptime_ms, baselines: ClockBaselines::default() }
    }

    /// Returns the anchor of a restored map, whose log is at `log_time`. Its first run counts the time since then.
    pub(crate) fn after_restore(term: Term, log_time: LogTime, offset_ms: i64) -> Self {
        let mut anchor = Self { log_time, ..Self::new(term, None, 0) };
        anchor.baselines.add(offset_ms);
        anchor
    }

    /// Returns the offset of the highest baseline, if there is one.
    pub(crate) fn highest_offset_ms(&self) -> Option<i64> {
        Some(self.baselines.highest()?.offset_ms)
    }

    /// Returns the latest time that the wall clock can have shown at the anchor's log time: log time plus the highest
    /// baseline. Returns `None` if there is no baseline.
    ///
    /// A gap that is measured from this time is the shortest possible, and so the least likely to end a TTL early.
    pub(crate) fn latest_wall_ms(&self) -> Option<u64> {
        Some(self.log_time.0.saturating_add_signed(self.highest_offset_ms()?))
    }

    /// Returns whether `uptime_ms` of `boot` is known to be a later moment of the anchor's own boot.
    pub(super) fn is_same_boot(&self, boot: Option<BootId>, uptime_ms: u64) -> bool {
        boot.is_some() && boot == self.boot && uptime_ms >= self.uptime_ms
    }

    /// Returns whether `reading`, which was taken after a reboot, shows a late wall clock.
    ///
    /// For example, the anchor was stored at 12:00, and the new boot has run for 5 minutes. A correct clock then shows
    /// 12:05 or later.
    pub(super) fn is_clock_late_after_reboot(&self, reading: ClockReading) -> bool {
        let Some(before_ms) = self.latest_wall_ms() else { return false };
        reading.wall_ms < before_ms.saturating_add(reading.uptime_ms)
    }

    /// Returns whether the wall clock, which shows `wall_ms`, needs to be set before it can measure a gap. Either it is
    /// implausible, or it seems late: it has run for longer at a higher baseline, and a gap is still open.
    pub(super) fn awaits_correction(&self, wall_ms: u64) -> bool {
        !is_plausible(wall_ms) || self.baselines.awaits_higher_baseline()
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
        self.baselines.open_gap(last_index);
    }

    /// Returns whether the log holds a later log time than the anchor, beyond the tolerance. That time was written in
    /// an earlier boot, or by an older release.
    pub(super) fn is_behind(&self, log: LogProgress) -> bool {
        self.log_time.0.saturating_add(CLOCK_TOLERANCE_MS) < log.latest.0
    }

    /// Advances an anchor that is behind the log to the log's time. More time may have passed since, so a gap opens.
    pub(super) fn catch_up_with(&mut self, log: LogProgress) {
        self.advance_by(log.latest.0 - self.log_time.0);
        self.baselines.open_gap(log.last_index);
    }

    /// Counts the gap in the usual case, which can be decided before any entry of the log is applied:
    ///
    /// - There is only one baseline, so there is no doubt from which to measure.
    /// - The gap follows `last_index`, the end of the log. So no entry has set a TTL since, which would end early.
    /// - The wall clock is plausible, and its offset has not fallen below the baseline.
    pub(super) fn count_gap_at_end_of_log(&mut self, wall_ms: u64, last_index: Index) {
        let &[only] = self.baselines.as_slice() else { return };
        let offset_ms = offset_between(wall_ms, self.log_time);
        if only.gap_after == Some(last_index) && is_plausible(wall_ms) && offset_ms >= only.offset_ms {
            // The only baseline is at position 0.
            self.count_gap(0, offset_ms);
        }
    }

    /// Takes a reading of the wall clock. Returns whether the anchor has changed and must be stored.
    ///
    /// `judge` matches the clock's offset with a baseline, and names that baseline by its `position` in the list:
    ///
    /// - If none matches, somebody has set the clock, and the offset becomes a new baseline.
    /// - If the match has no open gap, it is the current baseline from now on.
    /// - If the match has an open gap, the gap is counted. It is *skipped* (closed without being counted) if counting
    ///   could end a TTL early. The verdict is undecided while unapplied entries may still set such a TTL.
    pub(super) fn observe_wall_clock(&mut self, wall_ms: u64, log: LogProgress) -> bool {
        // A clock that was never set says nothing.
        if !is_plausible(wall_ms) {
            return false;
        }

        let offset_ms = offset_between(wall_ms, self.log_time);
        match judge(&self.baselines, offset_ms, log) {
            Verdict::Unchanged | Verdict::Undecided => return false,
            Verdict::NewBaseline => self.baselines.add(offset_ms),
            Verdict::EarlierBaseline { position } => self.baselines.return_to(position),
            Verdict::SkipGap { position } => self.baselines.skip_gap(position, offset_ms),
            Verdict::CountGap { position } => self.count_gap(position, offset_ms),
        }
        true
    }

    /// Adds the gap of the baseline at `position` to log time. `offset_ms` is the wall clock's present offset.
    fn count_gap(&mut self, position: usize, offset_ms: i64) {
        let gap_ms = self.baselines.count_gap(position, offset_ms);
        self.advance_by(gap_ms);
    }

    /// Advances log time, and records that the current baseline has lasted that much longer. The longer a baseline has
    /// lasted, the more it is trusted.
    fn advance_by(&mut self, elapsed_ms: u64) {
        self.log_time = LogTime(self.log_time.0.saturating_add(elapsed_ms));
        self.baselines.extend_current(elapsed_ms);
    }
}
