//! Makes TTLs follow true time, even while the map is closed and although the wall clock may be wrong.
//!
//! Keys expire by *log time*, the time that is written into each log entry. This module computes it for a private map
//! (one without a network) that is opened with `OpenOptions::wall_clock_ttls`. The replica calls
//! [`WallClockMapping::read_log_time`] whenever it needs the time.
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
//!   [`ClockSetting`]. A *setting* is thus one way in which the clock was set, and is identified by its offset. A
//!   *higher* setting has a larger offset, and the *current* setting is the last one seen.
//! - **The machine reboots.** Log time misses the *gap* between the last moment that the map has recorded in the old
//!   boot, and the map's first open in the new boot. The offset has grown by the length of that gap. The gap is *open*
//!   until it is *counted*, which adds its length to log time.
//!
//! The difficulty is to tell the two apart, because the clock may be *late* (show too early a time) or *ahead* after a
//! reboot. So the map remembers several settings, and for how long each has lasted. They are stored in a
//! [`WallClockAnchor`], the *anchor*, from one *run* (from opening the map to closing it) to the next.
//!
//! # Measuring a gap
//!
//! After a gap, the clock belongs to the highest setting that it has *reached*, which means that the clock's offset is
//! at least the setting's. The difference between the two offsets, the *surplus*, is the length of the gap. For
//! example, the map is closed at log time 10 s with the clock at 12:00:00, and the machine reboots:
//!
//! - If the map is opened with the clock at 12:05:00, the surplus is 300 s, so log time continues at 310 s.
//! - If the clock shows 11:00:00, it is late. Log time continues at 10 s, and the gap stays open. When the clock is
//!   corrected to 12:06:00 a minute later, at log time 70 s, the surplus is again 300 s, and log time jumps to 370 s.
//!
//! `WallClockAnchor::observe_wall_clock` takes the first of these cases that applies to a reading of the clock:
//!
//! | case | the clock | result |
//! |---|---|---|
//! | 1 | is before 2025, so it was never set | nothing changes |
//! | 2 | fits no known setting | its offset becomes a new setting; gaps stay open |
//! | 3 | fits a setting without an open gap | that setting is the current one |
//! | 4 | fits a setting whose gap must not be counted | the setting takes the clock's offset; log time stays |
//! | 5 | fits a setting whose gap is followed by unapplied entries | a later reading decides |
//! | 6 | fits any other setting with an open gap | the gap is counted |
//!
//! An open gap can be counted even many boots later. But it is dropped once a TTL has been set after it: all keys share
//! one log time, so that TTL would end early by the length of the gap.
//!
//! The map cannot tell some cases apart:
//!
//! - A clock that is ahead just after a boot looks like a long gap. So does the correction of a late clock, if the map
//!   never saw the right time before that boot. In both cases TTLs end early.
//! - A jump ahead within a boot is ignored. But it may be the correction of a clock that was restored at the boot, or
//!   the end of a virtual machine's pause. That time is lost, and TTLs end late.

use std::time::Duration;

use raftmap_storage::types::{Index, Term};

use crate::kv::LogTime;

/// The most settings that a map remembers. At the limit, it forgets the setting that has lasted for the shortest time.
pub(in crate::node) const CLOCK_SETTINGS_MAX: usize = 4;

/// The start of 2025, in milliseconds since 1970. This code is younger, so a clock that shows an earlier time is wrong.
const PLAUSIBLE_WALL_MS_MIN: u64 = 1_735_689_600_000;

/// How far the wall clock may drift from a setting before it counts as having jumped. The two clocks are not read at
/// the same instant.
const CLOCK_TOLERANCE_MS: u64 = 1_000;

/// A setting that has lasted for this long, a day, is believed as much as any other. This bounds how long a clock that
/// was ahead can keep gaps from being counted.
const SETTING_BELIEVED_AFTER_MS: u64 = 86_400_000;

/// The shortest time between two *checkpoints*, which store log time while the wall clock could not restore it.
const CHECKPOINT_INTERVAL_MS_MIN: u64 = 60_000;

/// The longest time between two checkpoints. The interval doubles up to it, so that a power cut loses at most half of a
/// run.
const CHECKPOINT_INTERVAL_MS_MAX: u64 = 3_600_000;

/// The pause between two attempts to store the [`WallClockAnchor`] on a full disk.
const ANCHOR_STORE_RETRY_DELAY: Duration = Duration::from_secs(1);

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
    pub(in crate::node) fn new(wall_ms: u64, uptime: Duration) -> Self {
        Self { wall_ms, uptime_ms: u64::try_from(uptime.as_millis()).unwrap_or(u64::MAX) }
    }
}

/// One offset from log time at which the wall clock has been seen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::node) struct ClockSetting {
    /// The wall clock minus log time.
    pub(in crate::node) offset_ms: i64,
    /// The log time that has passed under this setting, up to [`SETTING_BELIEVED_AFTER_MS`].
    pub(in crate::node) lasted_ms: u64,
    /// The position of this setting's open gap: the last log index before that gap, or `None` if no gap is open. Log
    /// time lacks the gap, so a correct clock has a surplus of the gap's length over `offset_ms`.
    pub(in crate::node) gap_after: Option<Index>,
}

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
    /// At most [`CLOCK_SETTINGS_MAX`] settings, in the order in which they were last seen. The last is the current one.
    pub(in crate::node) settings: Vec<ClockSetting>,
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

impl WallClockAnchor {
    /// Converts the anchor of a release before 0.6.0, which stored only that the clock showed `wall_ms` at `log_time`.
    /// Only the loading of such a file needs this function.
    ///
    /// `overwritten` is the anchor that a newer release had stored before the old release ran, if any.
    pub(in crate::node) fn from_one_setting(
        term: Term,
        log_time: LogTime,
        wall_ms: u64,
        overwritten: Option<&Self>,
    ) -> Self {
        let shown = offset_between(wall_ms, log_time);

        // An old release accepts a late clock, and forgets the earlier offset. Restore that higher setting from
        // `overwritten`, so that the correction of the clock is not taken for a gap.
        //
        // The old release may also have lost time, so the surplus over that setting must not end any TTL. Placing its
        // gap at `Index(0)`, before the whole log, ensures that: a gap is not counted if any later entry has set a TTL.
        let higher = overwritten.and_then(Self::highest_setting).filter(|higher| higher.offset_ms > shown);
        let higher = higher.map(|higher| ClockSetting { gap_after: Some(Index(0)), ..higher });

        let lasted_ms = if higher.is_some() { 0 } else { SETTING_BELIEVED_AFTER_MS };
        let own = ClockSetting { offset_ms: shown, lasted_ms, gap_after: None };
        let mut settings: Vec<ClockSetting> = higher.into_iter().collect();
        if is_plausible(wall_ms) {
            settings.push(own);
        }
        Self { term, log_time, boot: None, uptime_ms: 0, settings }
    }

    /// Returns what the wall clock showed at the anchor's log time, according to the highest setting. That setting
    /// measures the shortest gap, so no other setting ends TTLs later.
    pub(in crate::node) fn latest_wall_ms(&self) -> Option<u64> {
        self.highest_setting().map(|highest| self.log_time.0.saturating_add_signed(highest.offset_ms))
    }

    /// Returns the setting with the largest offset.
    fn highest_setting(&self) -> Option<ClockSetting> {
        self.settings.iter().copied().max_by_key(|setting| setting.offset_ms)
    }

    fn settings_above(&self, setting: ClockSetting) -> impl Iterator<Item = &ClockSetting> {
        self.settings.iter().filter(move |other| other.offset_ms > setting.offset_ms)
    }

    /// Returns whether `setting` is *believed*, that is, trusted to measure a gap: it has lasted at least as long as
    /// each higher setting.
    ///
    /// For example, the clock was ahead for a minute, and then right for an hour. The hour's setting is believed. If
    /// the higher setting had lasted longer, the lower one would more likely be a late clock.
    fn believes(&self, setting: ClockSetting) -> bool {
        self.settings_above(setting).all(|higher| higher.lasted_ms <= setting.lasted_ms)
    }

    /// Returns whether the clock, which shows `wall_ms`, is known to be late. It could then not measure another gap.
    fn awaits_correction(&self, wall_ms: u64) -> bool {
        if !is_plausible(wall_ms) {
            return true;
        }

        // The clock is also late if a higher setting has lasted longer than the current one, and some higher setting
        // still has an open gap.
        let Some(&current) = self.settings.last() else { return false };
        !self.believes(current) && self.settings_above(current).any(|higher| higher.gap_after.is_some())
    }

    /// Advances log time, and credits the time to the current setting.
    fn advance_by(&mut self, elapsed_ms: u64) {
        self.log_time = LogTime(self.log_time.0.saturating_add(elapsed_ms));
        if let Some(current) = self.settings.last_mut() {
            current.lasted_ms = current.lasted_ms.saturating_add(elapsed_ms).min(SETTING_BELIEVED_AFTER_MS);
        }
    }

    /// Advances log time to another uptime of the same boot.
    fn advance_to_uptime(&mut self, uptime_ms: u64) {
        self.advance_by(uptime_ms.saturating_sub(self.uptime_ms));
        self.uptime_ms = uptime_ms;
    }

    /// Records that an unknown time has passed after the entry at `last_index`.
    fn open_gap(&mut self, last_index: Index) {
        for setting in &mut self.settings {
            setting.gap_after.get_or_insert(last_index);
        }
    }

    /// Takes a reading of the wall clock, which may close a gap. Returns whether the anchor has changed and must be
    /// stored. The cases are those of the table at the top of this file.
    fn observe_wall_clock(&mut self, wall_ms: u64, log: LogProgress) -> bool {
        // Case 1: the clock was never set.
        if !is_plausible(wall_ms) {
            return false;
        }

        let shown = offset_between(wall_ms, self.log_time);
        let Some((position, setting)) = self.find_setting(shown) else {
            // Case 2: the clock was set to a new offset.
            self.add_setting(shown);
            return true;
        };

        match setting.gap_after {
            // Case 3: the clock has kept the current setting, which is the last in the list.
            None if position + 1 == self.settings.len() => return false,
            // Case 3: the clock was set back to an earlier setting.
            None => self.return_to_setting(position),
            // Case 4: counting the gap could end TTLs early. Either a higher setting has lasted longer, so that the
            // clock may be late, or a TTL was set after the gap.
            Some(gap_after) if !self.believes(setting) || log.last_ttl_write > gap_after => {
                self.resume_setting(position, shown)
            }
            // Case 5: an unapplied entry after the gap may still set a TTL, which would lead to case 4.
            Some(gap_after) if log.last_index > log.applied.max(gap_after) => return false,
            // Case 6: the setting is believed, and no TTL was set after its gap.
            Some(_) => self.count_gap(position, shown),
        }
        true
    }

    /// Returns the setting of a clock with the offset `shown`, and its position in `settings`. Returns `None` if the
    /// clock has jumped to a new setting.
    fn find_setting(&self, shown: i64) -> Option<(usize, ClockSetting)> {
        // Take the highest setting that the clock has reached.
        let reached_ms = shown.saturating_add_unsigned(CLOCK_TOLERANCE_MS);
        let reached =
            self.settings.iter().copied().enumerate().filter(|(_, setting)| setting.offset_ms <= reached_ms);
        let (position, setting) = reached.max_by_key(|(_, setting)| setting.offset_ms)?;

        // The clock fits that setting if the offsets are about equal, or if an open gap explains the surplus. But take
        // settings at 0 and 60 minutes, and a clock at 59. That clock is more likely one minute late than 59 minutes
        // past a gap, so it fits neither.
        let surplus_ms = shown.abs_diff(setting.offset_ms);
        let is_nearest =
            self.settings_above(setting).all(|higher| surplus_ms < higher.offset_ms.abs_diff(shown));
        let is_explained = surplus_ms <= CLOCK_TOLERANCE_MS || (setting.gap_after.is_some() && is_nearest);
        if is_explained { Some((position, setting)) } else { None }
    }

    /// Makes a new setting the current one, and forgets another if there are too many.
    fn add_setting(&mut self, offset_ms: i64) {
        // The highest setting is never forgotten: it keeps the correction of a late clock from counting as a gap.
        let highest = self.highest_setting();
        let others = self.settings.iter().enumerate().filter(|(_, setting)| Some(**setting) != highest);
        if self.settings.len() >= CLOCK_SETTINGS_MAX {
            let shortest = others.min_by_key(|(_, setting)| setting.lasted_ms);
            self.settings.remove(shortest.map_or(0, |(position, _)| position));
        }

        self.settings.push(ClockSetting { offset_ms, lasted_ms: 0, gap_after: None });
    }

    /// Makes the setting at `position`, which has no open gap, the current one again.
    ///
    /// For example, the clock is right for an hour, wrong for a minute, and then corrected. The minute's setting was a
    /// mistake, so it is forgotten, like every setting that has lasted for a shorter time than the one at `position`.
    fn return_to_setting(&mut self, position: usize) {
        let setting = self.settings.remove(position);
        self.settings.retain(|other| other.lasted_ms >= setting.lasted_ms);
        self.settings.push(setting);
    }

    /// Makes the setting at `position` the current one, closes its gap, and gives it the offset `offset_ms`. Log time
    /// does not change.
    fn resume_setting(&mut self, position: usize, offset_ms: i64) {
        let setting = self.settings.remove(position);

        // Forget the lower settings that have an open gap. The clock has passed them, so its surplus over them would
        // include the distance between the settings, and no longer measure a gap.
        self.settings.retain(|other| other.offset_ms > setting.offset_ms || other.gap_after.is_none());

        self.settings.push(ClockSetting { offset_ms, gap_after: None, ..setting });
    }

    /// Adds a gap to log time. Its length is the surplus of `shown` over the setting at `position`.
    ///
    /// The setting keeps its offset, so rounding errors do not add up over many boots.
    fn count_gap(&mut self, position: usize, shown: i64) {
        let ClockSetting { offset_ms, lasted_ms, gap_after } = self.settings[position];

        // Close this gap for every setting that has it, so that it is counted only once.
        for other in self.settings.iter_mut().filter(|other| other.gap_after == gap_after) {
            other.gap_after = None;
        }

        self.resume_setting(position, offset_ms);

        // Forget the lower settings, except those that have lasted longer than this one. Such a setting is still
        // evidence that this one is ahead.
        self.settings.retain(|other| other.offset_ms >= offset_ms || other.lasted_ms > lasted_ms);

        self.advance_by(u64::try_from(shown.saturating_sub(offset_ms)).unwrap_or(0));
    }
}

/// Returns whether the wall clock shows a time that could be right.
fn is_plausible(wall_ms: u64) -> bool {
    wall_ms >= PLAUSIBLE_WALL_MS_MIN
}

/// Returns the wall clock minus log time, in milliseconds.
fn offset_between(wall_ms: u64, log_time: LogTime) -> i64 {
    0_i64.saturating_add_unsigned(wall_ms).saturating_sub_unsigned(log_time.0)
}

/// Computes the log time of a running map from its anchor, and decides when the anchor must be stored.
#[derive(Debug)]
pub struct WallClockMapping {
    anchor: WallClockAnchor,
    /// When to store the anchor, by the replica's monotonic clock. `Some(Duration::ZERO)` is always in the past, and so
    /// means at once. `None` while the stored anchor still holds.
    store_at: Option<Duration>,
    /// The uptime at which this run began.
    begun_ms: u64,
    /// The uptime in the anchor that was stored last. It is at least `begun_ms`.
    stored_ms: u64,
    /// Whether the run began in a new boot, with a wall clock that had advanced by less than that boot's uptime. Such a
    /// clock may show the same time at every boot, however long it has been believed.
    has_begun_late: bool,
}

impl WallClockMapping {
    /// Begins a run of the map, which will lead in `term` on a log that ends at `last_index`.
    ///
    /// Without a `stored` anchor, the time for which the map was closed does not count.
    pub(in crate::node) fn begin_run(
        stored: Option<WallClockAnchor>,
        (term, last_index): (Term, Index),
        boot: Option<BootId>,
        ClockReading { wall_ms, uptime_ms }: ClockReading,
    ) -> Self {
        let unset = WallClockAnchor { term, log_time: LogTime(0), boot, uptime_ms, settings: Vec::new() };
        let mut anchor = WallClockAnchor { term, ..stored.unwrap_or(unset) };

        // The uptime of another boot proves nothing: the directory may have moved to a machine that has run for a year.
        let is_same_boot = boot.is_some() && boot == anchor.boot && uptime_ms >= anchor.uptime_ms;
        let has_begun_late = !is_same_boot
            && anchor.latest_wall_ms().is_some_and(|latest| wall_ms < latest.saturating_add(uptime_ms));
        if is_same_boot {
            anchor.advance_to_uptime(uptime_ms);
        } else {
            (anchor.boot, anchor.uptime_ms) = (boot, uptime_ms);
            anchor.open_gap(last_index);
        }

        // Count the usual gap at once, which saves storing the anchor a second time. If the log then turns out to have
        // a later time, the clock is late after all, and `read_log_time` opens the gap again.
        let shown = offset_between(wall_ms, anchor.log_time);
        if let [only] = anchor.settings[..]
            && only.gap_after == Some(last_index)
            && is_plausible(wall_ms)
            && shown >= only.offset_ms
        {
            anchor.count_gap(0, shown);
        }

        Self {
            anchor,
            store_at: Some(Duration::ZERO),
            begun_ms: uptime_ms,
            stored_ms: uptime_ms,
            has_begun_late,
        }
    }

    /// Returns the log time at `reading`, which is never before `log.latest`.
    pub(super) fn read_log_time(&mut self, reading: ClockReading, log: LogProgress) -> LogTime {
        let anchor = &mut self.anchor;
        anchor.advance_to_uptime(reading.uptime_ms);

        // The log may have entries that are newer than the anchor, from an earlier boot or an older release.
        let is_behind_log = anchor.log_time.0.saturating_add(CLOCK_TOLERANCE_MS) < log.latest.0;
        if is_behind_log {
            anchor.advance_by(log.latest.0 - anchor.log_time.0);
            anchor.open_gap(log.last_index);
        }

        let has_new_term = log.term > anchor.term;
        anchor.term = anchor.term.max(log.term);

        let has_changed = anchor.observe_wall_clock(reading.wall_ms, log);
        if has_changed || is_behind_log || has_new_term {
            self.store_at = Some(Duration::ZERO);
        }
        anchor.log_time.max(log.latest)
    }

    /// Schedules the anchor to be stored regularly while the clock, which shows `wall_ms`, is late.
    ///
    /// Otherwise a power cut would lose all time since the last write, and a device whose clock is never set would
    /// never end a TTL.
    pub(super) fn schedule_checkpoint(&mut self, wall_ms: u64) {
        let run_ms = self.stored_ms.saturating_sub(self.begun_ms);
        let interval_ms = run_ms.clamp(CHECKPOINT_INTERVAL_MS_MIN, CHECKPOINT_INTERVAL_MS_MAX);
        let is_due = self.anchor.uptime_ms.saturating_sub(self.stored_ms) >= interval_ms;

        if is_due && (self.has_begun_late || self.anchor.awaits_correction(wall_ms)) {
            self.store_at.get_or_insert(Duration::ZERO);
        }
    }

    /// Calls `store` if the anchor must be stored at `now`. `store` returns `false` if the disk is full, and is then
    /// called again after a pause.
    pub(in crate::node) fn store_if_due<E>(
        &mut self,
        now: Duration,
        store: impl FnOnce(&WallClockAnchor) -> Result<bool, E>,
    ) -> Result<(), E> {
        let is_due = self.store_at.is_some_and(|at| at <= now);
        if !is_due {
            return Ok(());
        }

        let is_stored = store(&self.anchor)?;
        self.store_at = if is_stored { None } else { Some(now + ANCHOR_STORE_RETRY_DELAY) };
        self.stored_ms = self.anchor.uptime_ms;
        Ok(())
    }
}

#[cfg(test)]
mod tests;
