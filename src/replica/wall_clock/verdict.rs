//! Decides what a reading of the wall clock means: that time has passed, or that somebody has set the clock.
//!
//! The *offset* is the wall clock minus [log time](crate::replica::machine::expiry). A *baseline* is an offset at which
//! the clock was seen before. A baseline has an *open gap* if the machine has rebooted since, and log time has missed
//! an unknown time.
//!
//! Without an open gap, the clock fits a baseline only if their offsets are about equal. With an open gap, the clock's
//! offset may also be larger, and the difference is then the length of the gap.
//!
//! For example, the only baseline has the offset 1,000 s:
//!
//! | open gap | the clock's offset | verdict |
//! |---|---|---|
//! | no | 1,000 s | nothing has changed |
//! | no | 1,300 s | the clock was set ahead, which is a new baseline |
//! | yes | 1,300 s | the gap lasted for 300 s |
//! | yes | 700 s | the clock is late, which is a new baseline; the gap stays open |
//!
//! Nothing here changes any state. `WallClockAnchor::observe_wall_clock` carries the verdict out.

use raftmap_storage::types::Index;

use super::{CLOCK_TOLERANCE_MS, ClockBaseline, ClockBaselines, LogProgress};

/// What to do about a reading of the clock. A `position` is that of the clock's baseline in
/// [`ClockBaselines::as_slice`].
#[derive(Clone, Copy, Debug)]
pub(super) enum Verdict {
    /// The clock has kept its baseline.
    Unchanged,
    /// The clock was set to an offset that fits no known baseline.
    NewBaseline,
    /// The clock was set back to an earlier baseline, which has no open gap.
    EarlierBaseline { position: usize },
    /// The baseline's gap is added to log time.
    CountGap { position: usize },
    /// The baseline's gap is closed without being added to log time, because that could end TTLs early.
    SkipGap { position: usize },
    /// A later reading decides between counting and skipping the gap.
    Undecided,
}

/// Returns the verdict on a clock that has the offset `offset_ms`.
pub(super) fn judge(baselines: &ClockBaselines, offset_ms: i64, log: LogProgress) -> Verdict {
    let Some(position) = highest_baseline_up_to(baselines, offset_ms) else { return Verdict::NewBaseline };
    let baseline = baselines.as_slice()[position];
    if !fits(baselines, baseline, offset_ms) {
        return Verdict::NewBaseline;
    }

    let is_current = position + 1 == baselines.as_slice().len();
    match baseline.gap_after {
        None if is_current => Verdict::Unchanged,
        None => Verdict::EarlierBaseline { position },
        Some(gap_after) if baselines.trusts(baseline) => judge_gap(position, gap_after, log),
        // A higher baseline has lasted longer, so this one may be a late clock, which cannot measure a gap.
        Some(_) => Verdict::SkipGap { position },
    }
}

/// Returns the verdict on the gap that follows the entry at `gap_after`, under the trusted baseline at `position`.
fn judge_gap(position: usize, gap_after: Index, log: LogProgress) -> Verdict {
    // All keys share one log time, so a TTL that was set after the gap would end early by the length of the gap.
    if log.last_ttl_write > gap_after {
        return Verdict::SkipGap { position };
    }

    // An entry after the gap that is not yet applied may still set such a TTL.
    if log.last_index > log.applied.max(gap_after) {
        return Verdict::Undecided;
    }

    Verdict::CountGap { position }
}

/// Returns the position of the highest baseline that is below `offset_ms` or about equal to it.
fn highest_baseline_up_to(baselines: &ClockBaselines, offset_ms: i64) -> Option<usize> {
    let limit_ms = offset_ms.saturating_add_unsigned(CLOCK_TOLERANCE_MS);
    let candidates =
        baselines.as_slice().iter().enumerate().filter(|(_, baseline)| baseline.offset_ms <= limit_ms);
    let (position, _) = candidates.max_by_key(|(_, baseline)| baseline.offset_ms)?;
    Some(position)
}

/// Returns whether a clock with the offset `offset_ms` is still under `baseline`, which is one of `baselines`.
fn fits(baselines: &ClockBaselines, baseline: ClockBaseline, offset_ms: i64) -> bool {
    let distance_ms = offset_ms.abs_diff(baseline.offset_ms);
    if distance_ms <= CLOCK_TOLERANCE_MS {
        return true;
    }

    // Only an open gap explains a larger distance. But take baselines at 0 and 60 minutes, and a clock at 59. That
    // clock is more likely one minute late than 59 minutes past a gap, so it fits neither.
    let is_nearest =
        baselines.above(baseline).all(|higher| distance_ms < higher.offset_ms.abs_diff(offset_ms));
    baseline.gap_after.is_some() && is_nearest
}
