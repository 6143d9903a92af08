//! Log time for `OpenOptions::wall_clock_ttls`: it follows true time, although the wall clock may be wrong for a while.
//!
//! Within one boot of the machine, log time follows the *uptime*, which counts suspension and cannot be set. That also holds
//! while the map is closed. The wall clock is needed only for a *gap*: the time between the last moment that the map has recorded
//! in one boot, and its first open in another.
//!
//! To measure a gap, the map remembers the *settings* in which it has seen the wall clock: each is a distance from log time. A
//! clock that jumps has a new setting, and moves no TTL. After a gap, a reading belongs to the latest setting that it has
//! reached, and its surplus over that setting is the length of the gap.
//!
//! | after a gap the clock | the story | the gap |
//! |---|---|---|
//! | is before 2025 | it was never set | stays open |
//! | is behind all settings, or nearer to the next one | it is late | stays open, and the reading is a new setting |
//! | has reached the latest setting | it is right | counts |
//! | has reached an earlier one, which has lasted as long as the later ones | those were ahead | counts |
//! | has reached an earlier one that has not | it may be late | stays open for the later settings |
//!
//! An open gap counts when the clock is corrected, even many boots later. But it is dropped once a TTL has been set after it: all
//! keys share one log time, so that TTL would end early by the length of the gap.
//!
//! Some histories look the same to the map. A clock that is ahead just after a boot looks like a long gap, and so does a late
//! clock that the map never saw right before that boot: both end TTLs early. A jump ahead within a boot may be the correction of a
//! clock that was restored at the boot, or the end of a virtual machine's pause: that time is lost, and TTLs end late.

use std::time::Duration;

use raftmap_storage::types::{Index, Term};

use crate::kv::LogTime;

/// The most settings of the wall clock that a map remembers. At the limit it forgets the one that has lasted for the shortest time.
pub(in crate::node) const CLOCK_SETTINGS_MAX: usize = 4;

/// The start of 2025, in milliseconds since 1970. This code is younger, so a clock that shows an earlier time is wrong.
const PLAUSIBLE_WALL_MS_MIN: u64 = 1_735_689_600_000;

/// How far two clocks may differ before one of them counts as set. They are not read at the same instant.
const CLOCK_TOLERANCE_MS: u64 = 1_000;

/// The time after which a setting is believed as much as any other: a day. It bounds how long a clock that was ahead can keep
/// gaps from being counted.
const SETTING_BELIEVED_AFTER_MS: u64 = 86_400_000;

/// The shortest time between two checkpoints, which record log time while the wall clock could not restore it.
const CHECKPOINT_INTERVAL_MS_MIN: u64 = 60_000;

/// The longest time between two checkpoints. The interval doubles up to it, so that a power cut loses at most half of a run.
const CHECKPOINT_INTERVAL_MS_MAX: u64 = 3_600_000;

/// The pause between two tries to store the anchor on a full disk.
const ANCHOR_STORE_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Names one boot of one machine. Two uptimes can be compared only if they have the same id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BootId(pub [u8; 16]);

/// What the machine's two clocks show at one moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockReading {
    /// The wall clock, in milliseconds since 1970; 0 before that.
    pub wall_ms: u64,
    /// The milliseconds since the boot, including suspension.
    pub uptime_ms: u64,
}

impl ClockReading {
    pub(in crate::node) fn new(wall_ms: u64, uptime: Duration) -> Self {
        Self { wall_ms, uptime_ms: u64::try_from(uptime.as_millis()).unwrap_or(u64::MAX) }
    }
}

/// One way in which the wall clock has been set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::node) struct ClockSetting {
    /// The wall clock minus log time. The larger it is, the *later* the setting.
    pub(in crate::node) offset_ms: i64,
    /// The log time that has passed under this setting, up to [`SETTING_BELIEVED_AFTER_MS`].
    pub(in crate::node) lasted_ms: u64,
    /// The last log index before the first gap since this setting was seen. Log time lacks that gap, so the offset is too small by
    /// its length. `None`: there was no gap.
    pub(in crate::node) gap_after: Option<Index>,
}

/// How log time relates to the machine's clocks. The file `CLOCK` carries it from one run to the next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WallClockAnchor {
    /// The latest term whose log time follows this anchor. A log with a later term had a run that did not.
    pub(in crate::node) term: Term,
    /// The log time at `uptime_ms`.
    pub(in crate::node) log_time: LogTime,
    /// The boot that `uptime_ms` belongs to. `None`: it is unknown, so the next run begins after a gap.
    pub(in crate::node) boot: Option<BootId>,
    pub(in crate::node) uptime_ms: u64,
    /// At most [`CLOCK_SETTINGS_MAX`], in the order in which they were last seen.
    pub(in crate::node) settings: Vec<ClockSetting>,
}

/// What the wall clock's rules need to know of the log.
#[derive(Clone, Copy, Debug)]
pub(super) struct LogProgress {
    /// The current term.
    pub(super) term: Term,
    /// The latest log time that was used. Log time never goes back behind it.
    pub(super) latest: LogTime,
    pub(super) last_index: Index,
    /// `applied <= last_index`.
    pub(super) applied: Index,
    /// No applied entry after this one has set a TTL.
    pub(super) last_ttl_write: Index,
}

impl WallClockAnchor {
    /// The anchor of a release before 0.6.0, which knew one setting and no uptime. `overwritten` is the anchor that this release
    /// had stored before.
    pub(in crate::node) fn from_one_setting(
        term: Term,
        log_time: LogTime,
        wall_ms: u64,
        overwritten: Option<&Self>,
    ) -> Self {
        let shown = offset_between(wall_ms, log_time);

        // Those releases replace their setting with any clock that is behind it. Keep the later one, so that the correction of
        // that clock is no gap. They may have lost time meanwhile, so it counts no gap either.
        let later = overwritten.and_then(Self::latest_setting).filter(|later| later.offset_ms > shown);
        let later = later.map(|later| ClockSetting { gap_after: Some(Index(0)), ..later });

        let lasted_ms = if later.is_some() { 0 } else { SETTING_BELIEVED_AFTER_MS };
        let own = ClockSetting { offset_ms: shown, lasted_ms, gap_after: None };
        let settings = later.into_iter().chain(is_plausible(wall_ms).then_some(own)).collect();
        Self { term, log_time, boot: None, uptime_ms: 0, settings }
    }

    /// The wall clock at the anchor's log time in its latest setting, which ends no TTL earlier than any other does.
    pub(in crate::node) fn latest_wall_ms(&self) -> Option<u64> {
        self.latest_setting().map(|latest| self.log_time.0.saturating_add_signed(latest.offset_ms))
    }

    fn latest_setting(&self) -> Option<ClockSetting> {
        self.settings.iter().copied().max_by_key(|setting| setting.offset_ms)
    }

    fn settings_later_than(&self, setting: ClockSetting) -> impl Iterator<Item = &ClockSetting> {
        self.settings.iter().filter(move |other| other.offset_ms > setting.offset_ms)
    }

    /// Whether `setting` has lasted as long as each later one, so that those were probably ahead.
    fn believes(&self, setting: ClockSetting) -> bool {
        self.settings_later_than(setting).all(|later| later.lasted_ms <= setting.lasted_ms)
    }

    /// Whether the clock, which shows `wall_ms`, is known to be late. It could then not measure another gap.
    fn awaits_correction(&self, wall_ms: u64) -> bool {
        let is_late = |current: &ClockSetting| {
            !self.believes(*current)
                && self.settings_later_than(*current).any(|later| later.gap_after.is_some())
        };
        !is_plausible(wall_ms) || self.settings.last().is_some_and(is_late)
    }

    /// Advances log time, under the setting that was seen last.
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

    /// Takes a reading of the wall clock, which may close a gap. Returns whether the anchor has changed, and must be stored.
    fn observe_wall_clock(&mut self, wall_ms: u64, log: LogProgress) -> bool {
        if !is_plausible(wall_ms) {
            return false;
        }

        let shown = offset_between(wall_ms, self.log_time);
        let Some((position, setting)) = self.find_setting(shown) else {
            self.add_setting(shown);
            return true;
        };

        match setting.gap_after {
            None if position + 1 == self.settings.len() => return false,
            None => self.return_to_setting(position),
            Some(gap_after) if !self.believes(setting) || log.last_ttl_write > gap_after => {
                self.resume_setting(position, shown)
            }
            // An entry that is not applied yet may set a TTL. A later reading decides.
            Some(gap_after) if log.last_index > log.applied.max(gap_after) => return false,
            Some(_) => self.count_gap(position, shown),
        }
        true
    }

    /// The setting of a clock whose offset is `shown`, with its position. `None`: the clock has jumped to a new setting.
    fn find_setting(&self, shown: i64) -> Option<(usize, ClockSetting)> {
        let reached = self.settings.iter().copied().enumerate();
        let reached =
            reached.filter(|(_, it)| it.offset_ms <= shown.saturating_add_unsigned(CLOCK_TOLERANCE_MS));
        let (position, setting) = reached.max_by_key(|(_, it)| it.offset_ms)?;

        // Only a gap explains a surplus. A clock that is a little behind a later setting is more likely late than that far on.
        let surplus_ms = shown.abs_diff(setting.offset_ms);
        let is_nearest =
            self.settings_later_than(setting).all(|later| surplus_ms < later.offset_ms.abs_diff(shown));
        (surplus_ms <= CLOCK_TOLERANCE_MS || setting.gap_after.is_some() && is_nearest)
            .then_some((position, setting))
    }

    fn add_setting(&mut self, offset_ms: i64) {
        // The latest setting is never forgotten: it keeps the correction of a late clock from counting as a gap.
        let latest = self.latest_setting();
        let others = self.settings.iter().enumerate().filter(|(_, setting)| Some(**setting) != latest);
        if self.settings.len() >= CLOCK_SETTINGS_MAX {
            let shortest = others.min_by_key(|(_, setting)| setting.lasted_ms);
            self.settings.remove(shortest.map_or(0, |(position, _)| position));
        }

        self.settings.push(ClockSetting { offset_ms, lasted_ms: 0, gap_after: None });
    }

    /// The clock has jumped back to a setting of this boot, so those that have lasted for a shorter time were wrong.
    fn return_to_setting(&mut self, position: usize) {
        let setting = self.settings.remove(position);
        self.settings.retain(|other| other.lasted_ms >= setting.lasted_ms);
        self.settings.push(setting);
    }

    /// Makes a setting from before a gap the current one, with the offset that it has from now on.
    fn resume_setting(&mut self, position: usize, offset_ms: i64) {
        let setting = self.settings.remove(position);

        // The clock has passed the earlier settings, so they can no longer tell how long their gaps were.
        self.settings.retain(|other| other.offset_ms > setting.offset_ms || other.gap_after.is_none());

        self.settings.push(ClockSetting { offset_ms, gap_after: None, ..setting });
    }

    /// Adds the gap of a setting to log time. That keeps the offset as it is, so rounding errors do not add up over many boots.
    fn count_gap(&mut self, position: usize, shown: i64) {
        let ClockSetting { offset_ms, lasted_ms, gap_after } = self.settings[position];
        for other in self.settings.iter_mut().filter(|other| other.gap_after == gap_after) {
            other.gap_after = None;
        }

        self.resume_setting(position, offset_ms);

        // An earlier setting matters only while it could still prove that this one is ahead.
        self.settings.retain(|other| other.offset_ms >= offset_ms || other.lasted_ms > lasted_ms);

        self.advance_by(u64::try_from(shown.saturating_sub(offset_ms)).unwrap_or(0));
    }
}

fn is_plausible(wall_ms: u64) -> bool {
    wall_ms >= PLAUSIBLE_WALL_MS_MIN
}

fn offset_between(wall_ms: u64, log_time: LogTime) -> i64 {
    0_i64.saturating_add_unsigned(wall_ms).saturating_sub_unsigned(log_time.0)
}

/// The anchor of a running map, and when it must be stored.
#[derive(Debug)]
pub struct WallClockMapping {
    anchor: WallClockAnchor,
    /// When to store the anchor, by the replica's clock. `None`: the stored one still holds.
    store_at: Option<Duration>,
    /// The uptime at which this run began.
    begun_ms: u64,
    /// The uptime in the anchor that was stored last: `begun_ms <= stored_ms`.
    stored_ms: u64,
    /// The run began in a new boot, under a clock that had advanced by less than that boot's uptime. Such a clock may show the same
    /// time at every boot, however long it has been believed.
    has_begun_late: bool,
}

impl WallClockMapping {
    /// Begins the run that will lead in `term`, on a log that ends at `last_index`. Without a `stored` anchor, the time for which
    /// the map was closed does not count.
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

        // The usual gap is counted here already, which saves the run a second sync. If the log then turns out to be further on,
        // the clock is late after all, and `read_log_time` opens the gap again.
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

    /// The log time at `reading`, which is never before `log.latest`.
    pub(super) fn read_log_time(&mut self, reading: ClockReading, log: LogProgress) -> LogTime {
        let anchor = &mut self.anchor;
        anchor.advance_to_uptime(reading.uptime_ms);

        // The log has entries that are younger than the anchor: those of an earlier boot, or of an older release.
        let is_behind_log = anchor.log_time.0.saturating_add(CLOCK_TOLERANCE_MS) < log.latest.0;
        if is_behind_log {
            anchor.advance_by(log.latest.0 - anchor.log_time.0);
            anchor.open_gap(log.last_index);
        }

        let has_new_term = log.term > anchor.term;
        anchor.term = anchor.term.max(log.term);

        if anchor.observe_wall_clock(reading.wall_ms, log) || is_behind_log || has_new_term {
            self.store_at = Some(Duration::ZERO);
        }
        anchor.log_time.max(log.latest)
    }

    /// Has the anchor stored now and then while the clock, which shows `wall_ms`, is late. Otherwise a power cut would lose all
    /// time since the last write, and a device whose clock is never set would never end a TTL.
    pub(super) fn schedule_checkpoint(&mut self, wall_ms: u64) {
        let run_ms = self.stored_ms.saturating_sub(self.begun_ms);
        let interval_ms = run_ms.clamp(CHECKPOINT_INTERVAL_MS_MIN, CHECKPOINT_INTERVAL_MS_MAX);
        let is_due = self.anchor.uptime_ms.saturating_sub(self.stored_ms) >= interval_ms;
        if is_due && (self.has_begun_late || self.anchor.awaits_correction(wall_ms)) {
            self.store_at.get_or_insert(Duration::ZERO);
        }
    }

    /// Calls `store` if the anchor must be stored at `now`. That returns `false` if the disk is full.
    pub(in crate::node) fn store_if_due<E>(
        &mut self,
        now: Duration,
        store: impl FnOnce(&WallClockAnchor) -> Result<bool, E>,
    ) -> Result<(), E> {
        if self.store_at.is_none_or(|at| at > now) {
            return Ok(());
        }

        let is_stored = store(&self.anchor)?;
        self.store_at = (!is_stored).then_some(now + ANCHOR_STORE_RETRY_DELAY);
        self.stored_ms = self.anchor.uptime_ms;
        Ok(())
    }
}

#[cfg(test)]
mod tests;
