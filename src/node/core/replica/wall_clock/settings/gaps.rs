//! Tracks *gaps*: the times around a reboot that log time, the map's own clock, has missed.
//!
//! A *setting* is an offset of the wall clock from log time that the map has seen. During a gap only the wall clock
//! advances, so afterwards its offset exceeds its old setting by the length of the gap.
//!
//! A reboot *opens* a gap in every setting, because the clock may come back under any of them. The length is not yet
//! known, so a gap is identified by its place in the log, `gap_after`. The gap stays open, even over further reboots,
//! until the clock is seen under that setting again. It then ends in one of two ways:
//!
//! - It is *counted*: its length is added to log time, which brings the clock's offset back to the setting's.
//! - It is *skipped*: log time stays, and the setting takes the clock's new offset.
//!
//! For example, a setting has the offset 1,000 s, and after a reboot the clock has the offset 1,300 s. Counting the gap
//! adds 300 s to log time. Skipping it changes the setting to 1,300 s.

use raftmap_storage::types::Index;

use super::{ClockSetting, ClockSettings};

impl ClockSettings {
    /// Records that an unknown time has passed after the entry at `last_index`. A setting that has an open gap already
    /// keeps the earlier index, and will measure both gaps as one.
    pub(in crate::node) fn open_gap(&mut self, last_index: Index) {
        for setting in &mut self.list {
            setting.gap_after.get_or_insert(last_index);
        }
    }

    /// Returns whether the clock seems late: the current setting is not trusted, and a higher setting has an open gap.
    pub(in crate::node) fn awaits_higher_setting(&self) -> bool {
        let Some(&current) = self.list.last() else { return false };
        !self.trusts(current) && self.above(current).any(|higher| higher.gap_after.is_some())
    }

    /// Skips the gap of the setting at `position`, which becomes the current one with the offset `clock_offset_ms`.
    pub(in crate::node) fn skip_gap(&mut self, position: usize, clock_offset_ms: i64) {
        let setting = self.list.remove(position);
        self.forget_open_gaps_up_to(setting);
        self.list.push(ClockSetting { offset_ms: clock_offset_ms, gap_after: None, ..setting });
    }

    /// Counts the gap of the setting at `position`, which becomes the current one. Returns the length of the gap in
    /// milliseconds, which the caller must add to log time.
    ///
    /// The setting keeps its offset, so rounding errors do not add up over many boots.
    pub(in crate::node) fn count_gap(&mut self, position: usize, clock_offset_ms: i64) -> u64 {
        let setting = self.list.remove(position);

        // Close this gap for every setting that has it, so that it is counted only once.
        for other in &mut self.list {
            if other.gap_after == setting.gap_after {
                other.gap_after = None;
            }
        }

        self.forget_open_gaps_up_to(setting);
        self.forget_outlasted_below(setting);
        self.list.push(ClockSetting { gap_after: None, ..setting });

        // The clock may be slightly below its setting, which makes a gap of length 0.
        u64::try_from(clock_offset_ms.saturating_sub(setting.offset_ms)).unwrap_or(0)
    }

    /// Forgets the settings that have an open gap and are no higher than `current`.
    ///
    /// The clock has passed those settings. Measured from one of them, a gap would wrongly include the distance to
    /// `current`.
    fn forget_open_gaps_up_to(&mut self, current: ClockSetting) {
        self.list.retain(|other| other.offset_ms > current.offset_ms || other.gap_after.is_none());
    }

    /// Forgets the settings that are lower than `current` and have lasted no longer.
    ///
    /// A lower setting that has lasted longer stays, as evidence that `current` is ahead of the true time.
    fn forget_outlasted_below(&mut self, current: ClockSetting) {
        self.list.retain(|other| other.offset_ms >= current.offset_ms || other.lasted_ms > current.lasted_ms);
    }
}
