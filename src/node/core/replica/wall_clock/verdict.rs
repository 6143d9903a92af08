//! Decides what a reading of the wall clock means: that time has passed, or that somebody has set the clock.
//!
//! The *offset* is the wall clock minus log time, the map's own clock. A *setting* is an offset at which the clock was
//! seen before. A setting has an *open gap* if the machine has rebooted since, and log time has missed an unknown time.
//!
//! Without an open gap, the clock fits a setting only if their offsets are about equal. With an open gap, the clock's
//! offset may also be larger, and the difference is then the length of the gap.
//!
//! For example, the only setting has the offset 1,000 s:
//!
//! | open gap | the clock's offset | verdict |
//! |---|---|---|
//! | no | 1,000 s | nothing has changed |
//! | no | 1,300 s | the clock was set ahead, which is a new setting |
//! | yes | 1,300 s | the gap lasted for 300 s |
//! | yes | 700 s | the clock is late, which is a new setting; the gap stays open |
//!
//! Nothing here changes any state. `WallClockAnchor::observe_wall_clock` carries the verdict out.

use raftmap_storage::types::Index;

use super::{CLOCK_TOLERANCE_MS, ClockSetting, ClockSettings, LogProgress};

/// What to do about a reading of the clock. A `position` is that of the clock's setting in [`ClockSettings::as_slice`].
#[derive(Clone, Copy, Debug)]
pub(super) enum Verdict {
    /// The clock has kept its setting.
    Unchanged,
    /// The clock was set to an offset that fits no known setting.
    NewSetting,
    /// The clock was set back to an earlier setting, which has no open gap.
    EarlierSetting { position: usize },
    /// The setting's gap is added to log time.
    CountGap { position: usize },
    /// The setting's gap is closed without being added to log time, because that could end TTLs early.
    SkipGap { position: usize },
    /// A later reading decides between counting and skipping the gap.
    Undecided,
}

/// Returns the verdict on a clock that has the offset `offset_ms`.
pub(super) fn judge(settings: &ClockSettings, offset_ms: i64, log: LogProgress) -> Verdict {
    let Some(position) = highest_setting_up_to(settings, offset_ms) else { return Verdict::NewSetting };
    let setting = settings.as_slice()[position];
    if !fits(settings, setting, offset_ms) {
        return Verdict::NewSetting;
    }

    let is_current = position + 1 == settings.as_slice().len();
    match setting.gap_after {
        None if is_current => Verdict::Unchanged,
        None => Verdict::EarlierSetting { position },
        Some(gap_after) if settings.trusts(setting) => judge_gap(position, gap_after, log),
        // A higher setting has lasted longer, so this one may be a late clock, which cannot measure a gap.
        Some(_) => Verdict::SkipGap { position },
    }
}

/// Returns the verdict on the gap that follows the entry at `gap_after`, under the trusted setting at `position`.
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

/// Returns the position of the highest setting that is below `offset_ms` or about equal to it.
fn highest_setting_up_to(settings: &ClockSettings, offset_ms: i64) -> Option<usize> {
    let limit_ms = offset_ms.saturating_add_unsigned(CLOCK_TOLERANCE_MS);
    let candidates =
        settings.as_slice().iter().enumerate().filter(|(_, setting)| setting.offset_ms <= limit_ms);
    let (position, _) = candidates.max_by_key(|(_, setting)| setting.offset_ms)?;
    Some(position)
}

/// Returns whether a clock with the offset `offset_ms` is still under `setting`, which is one of `settings`.
fn fits(settings: &ClockSettings, setting: ClockSetting, offset_ms: i64) -> bool {
    let distance_ms = offset_ms.abs_diff(setting.offset_ms);
    if distance_ms <= CLOCK_TOLERANCE_MS {
        return true;
    }

    // Only an open gap explains a larger distance. But take settings at 0 and 60 minutes, and a clock at 59. That clock
    // is more likely one minute late than 59 minutes past a gap, so it fits neither.
    let is_nearest = settings.above(setting).all(|higher| distance_ms < higher.offset_ms.abs_diff(offset_ms));
    setting.gap_after.is_some() && is_nearest
}
