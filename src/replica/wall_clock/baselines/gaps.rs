//! Tracks *gaps*: the times around a reboot that [log time](crate::replica::machine::expiry) has missed.
//!
//! The wall clock's *offset* is the wall clock minus log time. A *baseline* is an offset that the map has seen and
//! remembers. There are several if somebody has set the clock, and the last in `self.list` is the *current* one. A
//! *higher* baseline has a larger offset. `lasted_ms` says for how long the clock has run at a baseline. A baseline is
//! *trusted* unless a higher one has lasted longer.
//!
//! During a gap only the wall clock advances, so afterwards its offset exceeds its old baseline by the length of the
//! gap. A reboot *opens* a gap in every baseline, because the clock may come back at any of them. The length is not yet
//! known, so a gap is identified by `gap_after`, the last log index before it.
//!
//! When the clock is next seen at or above a baseline, `verdict::judge` chooses how that baseline's gap ends:
//!
//! - It is *counted*: its length is added to log time, which brings the clock's offset back to the baseline.
//! - It is *skipped*: log time stays, and the baseline takes the clock's new offset. This happens if counting could end
//!   a TTL early, because the baseline is not trusted or because a TTL was set after the gap.
//!
//! For example, baseline A is 1,000 s and has lasted for an hour. B is 5,000 s and has lasted for a minute. A reboot
//! opens a gap in both, and one of four things follows:
//!
//! | clock's offset | the gap is | log time | A afterwards        | B afterwards        |
//! |----------------|------------|----------|---------------------|---------------------|
//! | 1,300 s        | counted    | + 300 s  | 1,000 s, current    | 5,000 s, gap closed |
//! | 1,300 s        | skipped    | stays    | 1,300 s, current    | 5,000 s, gap open   |
//! | 5,300 s        | counted    | + 300 s  | 1,000 s, gap closed | 5,000 s, current    |
//! | 5,300 s        | skipped    | stays    | forgotten           | 5,300 s, current    |

use raftmap_storage::types::Index;

use super::{ClockBaseline, ClockBaselines};

impl ClockBaselines {
    /// Records that an unknown time has passed after the entry at `last_index`. A baseline that has an open gap already
    /// keeps the earlier index, and will measure both gaps as one.
    pub(crate) fn open_gap(&mut self, last_index: Index) {
        for baseline in &mut self.list {
            baseline.gap_after.get_or_insert(last_index);
        }
    }

    /// Returns whether the clock seems late: the current baseline is not trusted, and a higher baseline has an open
    /// gap.
    pub(crate) fn awaits_higher_baseline(&self) -> bool {
        let Some(&current) = self.list.last() else { return false };
        !self.trusts(current) && self.above(current).any(|higher| higher.gap_after.is_some())
    }

    /// Skips the gap of the baseline at `position`, which becomes the current one with the offset `clock_offset_ms`.
    pub(crate) fn skip_gap(&mut self, position: usize, clock_offset_ms: i64) {
        let baseline = self.list.remove(position);
        self.forget_open_gaps_up_to(baseline);
        self.list.push(ClockBaseline { offset_ms: clock_offset_ms, gap_after: None, ..baseline });
    }

    /// Counts the gap of the baseline at `position`, which becomes the current one. Returns the length of the gap in
    /// milliseconds, which the caller must add to log time.
    ///
    /// The baseline keeps its offset, so rounding errors do not add up over many boots.
    pub(crate) fn count_gap(&mut self, position: usize, clock_offset_ms: i64) -> u64 {
        let baseline = self.list.remove(position);

        // Close this gap for every baseline that has it, so that it is counted only once.
        for other in &mut self.list {
            if other.gap_after == baseline.gap_after {
                other.gap_after = None;
            }
        }

        self.forget_open_gaps_up_to(baseline);
        self.forget_outlasted_below(baseline);
        self.list.push(ClockBaseline { gap_after: None, ..baseline });

        // The clock may be slightly below its baseline, which makes a gap of length 0.
        u64::try_from(clock_offset_ms.saturating_sub(baseline.offset_ms)).unwrap_or(0)
    }

    /// Forgets the baselines that have an open gap and are no higher than `current`, whose gap has just ended.
    ///
    /// For example, with baselines of 1,000 s and 5,000 s, an offset of 5,300 s means a gap of 300 s. Measured from the
    /// lower baseline, that gap would wrongly be 4,300 s long.
    fn forget_open_gaps_up_to(&mut self, current: ClockBaseline) {
        // Keep the higher baselines, and those without an open gap.
        self.list.retain(|other| other.offset_ms > current.offset_ms || other.gap_after.is_none());
    }

    /// Forgets the baselines that are lower than `current` and have lasted no longer, as likely readings of a late
    /// clock.
    ///
    /// Only `count_gap` does this. There `current` is always trusted, while in `skip_gap` it may itself be a late
    /// clock.
    fn forget_outlasted_below(&mut self, current: ClockBaseline) {
        // A lower baseline that has lasted longer is kept, as evidence that `current` is ahead of the true time.
        self.list.retain(|other| other.offset_ms >= current.offset_ms || other.lasted_ms > current.lasted_ms);
    }
}
