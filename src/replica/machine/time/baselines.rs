//! Remembers the ways in which a wall clock has been set, to tell time that has passed from a wrong clock.
//!
//! The *offset* is the wall clock minus [log time](super). Each offset at which the clock was seen is a *baseline*. A
//! *higher* baseline has a larger offset, and the *current* baseline is the one that was seen last. Nothing shows which is
//! right, so a baseline is *trusted* unless a higher one has lasted longer.
//!
//! A reboot opens a gap in every baseline, because the clock may come back at any of them. During the gap only the wall clock
//! has advanced. For example, the only baseline has the offset 1,000 s:
//!
//! | gap | the clock's offset | meaning |
//! |---|---|---|
//! | closed | 1,300 s | the clock was set ahead, which is a new baseline |
//! | open | 1,300 s | the gap lasted for 300 s; it closes once log time has caught up |
//! | open | 700 s | the clock is late, which is a new baseline; the gap stays open |
//! | spent | 1,300 s | the 300 s are lost, and the baseline moves to 1,300 s |

use serde::{Deserialize, Serialize};

use super::AGREEMENT_MS;
use crate::codec;

/// The most baselines of one clock. At the limit, the baseline that has lasted for the shortest time is forgotten.
pub(crate) const BASELINES_MAX: usize = 4;

/// A baseline that has lasted for this long, a day, is trusted as much as any other. This bounds how long a clock that
/// was ahead can cast doubt on the right one.
pub(crate) const BASELINE_TRUSTED_AFTER_MS: u64 = 86_400_000;

/// How far two offsets may differ and still be one baseline. The wall clock and the uptime are not read at one instant.
const BASELINE_TOLERANCE_MS: u64 = 1_000;

/// Whether log time has missed some time that a baseline has yet to measure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Gap {
    Closed,
    Open,
    /// It has, but counting that time could end a TTL early.
    Spent,
}

/// One offset from log time at which the wall clock has been seen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Baseline {
    /// The wall clock minus log time.
    pub(crate) offset_ms: i64,
    /// The time that has passed under this baseline, up to [`BASELINE_TRUSTED_AFTER_MS`].
    pub(crate) lasted_ms: u64,
    pub(crate) gap: Gap,
}

/// The baselines of one clock, in the order in which they were last seen.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Baselines {
    #[serde(deserialize_with = "codec::deserialize_at_most::<BASELINES_MAX, _, _>")]
    pub(crate) list: Vec<Baseline>,
}

impl Baselines {
    /// Returns the baseline with the largest offset.
    pub(crate) fn highest(&self) -> Option<Baseline> {
        self.list.iter().copied().max_by_key(|baseline| baseline.offset_ms)
    }

    fn above(&self, baseline: Baseline) -> impl Iterator<Item = &Baseline> {
        self.list.iter().filter(move |other| other.offset_ms > baseline.offset_ms)
    }

    /// Returns whether `baseline` has lasted at least as long as each higher one. Otherwise it is more likely a late clock.
    fn trusts(&self, baseline: Baseline) -> bool {
        self.above(baseline).all(|higher| higher.lasted_ms <= baseline.lasted_ms)
    }

    /// Returns whether the clock seems late: the current baseline is not trusted, and a higher one has a gap.
    pub(super) fn awaits_higher_baseline(&self) -> bool {
        let Some(&current) = self.list.last() else { return false };
        !self.trusts(current) && self.above(current).any(|higher| higher.gap != Gap::Closed)
    }

    pub(super) fn has_open_gap(&self) -> bool {
        self.list.iter().any(|baseline| baseline.gap == Gap::Open)
    }

    /// Gives each gap in the state `from` the state `to`.
    pub(super) fn change_gaps(&mut self, from: Gap, to: Gap) {
        for baseline in self.list.iter_mut().filter(|baseline| baseline.gap == from) {
            baseline.gap = to;
        }
    }

    /// Records that the current baseline has lasted for another `elapsed_ms`.
    pub(super) fn extend_current(&mut self, elapsed_ms: u64) {
        if let Some(current) = self.list.last_mut() {
            current.lasted_ms = current.lasted_ms.saturating_add(elapsed_ms).min(BASELINE_TRUSTED_AFTER_MS);
        }
    }

    /// Records that log time was corrected by `correction_ms`. A baseline with a gap keeps its offset, so its gap shrinks by as much.
    pub(super) fn shift(&mut self, correction_ms: i64) {
        for baseline in self.list.iter_mut().filter(|baseline| baseline.gap == Gap::Closed) {
            baseline.offset_ms = baseline.offset_ms.saturating_sub(correction_ms);
        }
    }

    /// Returns the position in the list of the baseline under which a clock with the offset `offset_ms` runs, if any.
    fn fitting(&self, offset_ms: i64) -> Option<usize> {
        let limit_ms = offset_ms.saturating_add_unsigned(BASELINE_TOLERANCE_MS);
        let candidates = self.list.iter().enumerate().filter(|(_, baseline)| baseline.offset_ms <= limit_ms);
        let (position, &baseline) = candidates.max_by_key(|(_, baseline)| baseline.offset_ms)?;

        let distance_ms = offset_ms.abs_diff(baseline.offset_ms);
        if distance_ms <= BASELINE_TOLERANCE_MS {
            return Some(position);
        }

        // Only a gap explains a larger distance. But take baselines at 0 and 60 minutes, and a clock at 59. That clock is
        // more likely one minute late than 59 minutes past a gap, so it fits neither.
        let is_nearest =
            self.above(baseline).all(|higher| distance_ms < higher.offset_ms.abs_diff(offset_ms));
        (baseline.gap != Gap::Closed && is_nearest).then_some(position)
    }

    /// Returns the time that log time has missed according to a clock with the offset `offset_ms`, as far as it may be counted.
    pub(super) fn gap_ms(&self, offset_ms: i64) -> u64 {
        match self.fitting(offset_ms).map(|position| self.list[position]) {
            Some(baseline) if baseline.gap == Gap::Open && self.trusts(baseline) => {
                u64::try_from(offset_ms.saturating_sub(baseline.offset_ms)).unwrap_or(0)
            }
            _ => 0,
        }
    }

    /// Makes the baseline of a clock with the offset `offset_ms` the current one, unless log time has yet to count its gap. A counted
    /// gap stays open if the clock `may_be_corrected`.
    pub(super) fn observe(&mut self, offset_ms: i64, may_be_corrected: bool) {
        let Some(position) = self.fitting(offset_ms) else { return self.add(offset_ms) };
        if self.gap_ms(offset_ms) > AGREEMENT_MS {
            return;
        }

        let was_current = position + 1 == self.list.len();
        let baseline = self.list.remove(position);
        let is_counted = baseline.gap == Gap::Open && self.trusts(baseline);

        if baseline.gap != Gap::Closed {
            // Measured from a lower baseline, the same gap would come out too long.
            self.list.retain(|other| other.offset_ms > baseline.offset_ms || other.gap == Gap::Closed);
        } else if !was_current {
            // The clock was corrected, so the baselines that have not lasted as long were mistakes.
            self.list.retain(|other| other.lasted_ms >= baseline.lasted_ms);
        }

        if is_counted {
            // A lower baseline was a late clock, unless it has lasted longer. A higher one must not count the gap again.
            self.list.retain(|other| {
                other.offset_ms >= baseline.offset_ms || other.lasted_ms > baseline.lasted_ms
            });
            self.change_gaps(Gap::Open, Gap::Spent);
        }

        // An open gap keeps the offset from which it is measured.
        let stays_open = is_counted && may_be_corrected;
        self.list.push(if stays_open {
            baseline
        } else {
            Baseline { offset_ms, gap: Gap::Closed, ..baseline }
        });
    }

    /// Makes a new baseline the current one, and forgets another if there are too many.
    fn add(&mut self, offset_ms: i64) {
        if self.list.len() >= BASELINES_MAX {
            // Without the highest baseline, the correction of a late clock would look like time that has passed.
            let highest = self.highest();
            let others = self.list.iter().enumerate().filter(|(_, baseline)| Some(**baseline) != highest);
            let shortest = others.min_by_key(|(_, baseline)| baseline.lasted_ms);
            self.list.remove(shortest.map_or(0, |(position, _)| position));
        }
        self.list.push(Baseline { offset_ms, lasted_ms: 0, gap: Gap::Closed });
    }
}
