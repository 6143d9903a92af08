//! Tracks *gaps*: the times around a reboot that log time, the clock by which keys expire, has missed.
//!
//! The wall clock's *offset* is the wall clock minus log time. A *setting* is an offset that the map has seen and
//! remembers. There are several if somebody has set the clock, and the last in `self.list` is the *current* one. A
//! *higher* setting has a larger offset. `lasted_ms` says for how long the clock has run at a setting. A setting is
//! *trusted* unless a higher one has lasted longer.
//!
//! During a gap only the wall clock advances, so afterwards its offset exceeds its old setting by the length of the
//! gap. A reboot *opens* a gap in every setting, because the clock may come back at any of them. The length is not yet
//! known, so a gap is identified by `gap_after`, the last log index before it.
//!
//! When the clock is next seen at or above a setting, `verdict::judge` chooses how that setting's gap ends:
//!
//! - It is *counted*: its length is added to log time, which brings the clock's offset back to the setting.
//! - It is *skipped*: log time stays, and the setting takes the clock's new offset. This happens if counting could end
//!   a TTL early, because the setting is not trusted or because a TTL was set after the gap.
//!
//! For example, setting A is 1,000 s and has lasted for an hour. B is 5,000 s and has lasted for a minute. A reboot
//! opens a gap in both, and one of four things follows:
//!
//! | clock's offset | the gap is | log time | A afterwards        | B afterwards        |
//! |----------------|------------|----------|---------------------|---------------------|
//! | 1,300 s        | counted    | + 300 s  | 1,000 s, current    | 5,000 s, gap closed |
//! | 1,300 s        | skipped    | stays    | 1,300 s, current    | 5,000 s, gap open   |
//! | 5,300 s        | counted    | + 300 s  | 1,000 s, gap closed | 5,000 s, current    |
//! | 5,300 s        | skipped    | stays    | forgotten           | 5,300 s, current    |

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

    /// Forgets the settings that have an open gap and are no higher than `current`, whose gap has just ended.
    ///
    /// For example, with settings of 1,000 s and 5,000 s, an offset of 5,300 s means a gap of 300 s. Measured from the
    /// lower setting, that gap would wrongly be 4,300 s long.
    fn forget_open_gaps_up_to(&mut self, current: ClockSetting) {
        // Keep the higher settings, and those without an open gap.
        self.list.retain(|other| other.offset_ms > current.offset_ms || other.gap_after.is_none());
    }

    /// Forgets the settings that are lower than `current` and have lasted no longer, as likely readings of a late
    /// clock.
    ///
    /// Only `count_gap` does this. There `current` is always trusted, while in `skip_gap` it may itself be a late
    /// clock.
    fn forget_outlasted_below(&mut self, current: ClockSetting) {
        // A lower setting that has lasted longer is kept, as evidence that `current` is ahead of the true time.
        self.list.retain(|other| other.offset_ms >= current.offset_ms || other.lasted_ms > current.lasted_ms);
    }
}
