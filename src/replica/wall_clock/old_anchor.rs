//! Converts what a release before 0.6.0 has stored about the wall clock.
//!
//! The *anchor* relates [log time](crate::replica::machine::expiry) to the wall clock. It holds several *baselines*,
//! the offsets between the two clocks that the map has seen. An old release stores only one moment of both clocks,
//! which makes one baseline.
//!
//! An old release also accepts a late clock, and forgets the earlier offset. For example:
//!
//! 1. A new release runs under the right clock, and stores its anchor.
//! 2. An old release runs under a clock that is a year late, and stores that offset.
//! 3. A new release runs, and the clock is corrected.
//!
//! With the baseline of step 2 alone, the correction could look like a year without power, and would end every TTL. The
//! old release overwrites only a part of the file, so the conversion takes the baseline of step 1 from the rest.

use raftmap_storage::types::{Index, Term};

use super::baselines::BASELINE_TRUSTED_AFTER_MS;
use super::{ClockBaseline, ClockBaselines, WallClockAnchor, is_plausible, offset_between};
use crate::kv::LogTime;

/// The place of a *gap*, a time that log time has missed, that lies before every entry of the log. A gap is not added
/// to log time if a later entry has set a TTL, so a gap at this place ends no TTL.
const BEFORE_WHOLE_LOG: Index = Index(0);

impl WallClockAnchor {
    /// Converts the anchor of a release before 0.6.0, which stored only that the clock showed `wall_ms` at `log_time`.
    ///
    /// `overwritten` is the anchor that a newer release had stored before the old release ran, if any.
    pub(crate) fn from_one_baseline(
        term: Term,
        log_time: LogTime,
        wall_ms: u64,
        overwritten: Option<&Self>,
    ) -> Self {
        let offset_ms = offset_between(wall_ms, log_time);
        let mut baselines = Vec::new();

        // The stored offset is fully trusted, unless a higher baseline suggests that the clock was late.
        let mut lasted_ms = BASELINE_TRUSTED_AFTER_MS;
        if let Some(overwritten) = overwritten
            && let Some(highest) = overwritten.baselines.highest()
            && highest.offset_ms > offset_ms
        {
            // The old release may also have lost time, so the clock may return to somewhere above this baseline. That
            // difference must not end any TTL.
            baselines.push(ClockBaseline { gap_after: Some(BEFORE_WHOLE_LOG), ..highest });
            lasted_ms = 0;
        }

        // A clock that was never set makes no baseline.
        if is_plausible(wall_ms) {
            baselines.push(ClockBaseline { offset_ms, lasted_ms, gap_after: None });
        }

        Self { term, log_time, boot: None, uptime_ms: 0, baselines: ClockBaselines::new(baselines) }
    }
}
