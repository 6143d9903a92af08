//! Remembers the ways in which the wall clock has been set, to tell a wrong clock from the right one.
//!
//! The *offset* is the wall clock minus [log time](crate::replica::machine::expiry). It stays the same until somebody
//! sets the wall clock. Each offset at which the clock was seen is a *baseline*. A *higher* baseline has a larger
//! offset, and the *current* baseline is the one that was seen last.
//!
//! The map cannot know which baseline is right, so it goes by how long each has lasted. For example:
//!
//! | event | baselines afterwards, with the current one last |
//! |---|---|
//! | the clock runs for an hour | A (1 h) |
//! | it is set a year ahead, and runs for a minute | A (1 h), B (1 min) |
//! | it is set back by that year | A (1 h) |
//!
//! A reboot changes the offset too. The submodule [`gaps`] deals with that.

mod gaps;

use raftmap_storage::types::Index;

/// The most baselines that a map remembers. At the limit, it forgets the baseline that has lasted for the shortest
/// time.
pub(crate) const CLOCK_BASELINES_MAX: usize = 4;

/// A baseline that has lasted for this long, a day, is trusted as much as any other. This bounds how long a clock that
/// was ahead can cast doubt on the right one.
pub(crate) const BASELINE_TRUSTED_AFTER_MS: u64 = 86_400_000;

/// One offset from log time at which the wall clock has been seen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ClockBaseline {
    /// The wall clock minus log time.
    pub(crate) offset_ms: i64,
    /// The log time that has passed under this baseline, up to [`BASELINE_TRUSTED_AFTER_MS`].
    pub(crate) lasted_ms: u64,
    /// The last log index before a reboot whose duration this baseline has yet to measure, if there is such a reboot.
    pub(crate) gap_after: Option<Index>,
}

/// At most [`CLOCK_BASELINES_MAX`] baselines, in the order in which they were last seen.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ClockBaselines {
    list: Vec<ClockBaseline>,
}

impl ClockBaselines {
    /// Takes the baselines in `list`, of which the last is the current one.
    pub(crate) fn new(list: Vec<ClockBaseline>) -> Self {
        Self { list }
    }

    /// Returns all baselines. The `position` that other methods take is an index into this slice.
    pub(crate) fn as_slice(&self) -> &[ClockBaseline] {
        &self.list
    }

    /// Returns the baseline with the largest offset.
    pub(crate) fn highest(&self) -> Option<ClockBaseline> {
        self.list.iter().copied().max_by_key(|baseline| baseline.offset_ms)
    }

    /// Returns the baselines that are higher than `baseline`.
    pub(super) fn above(&self, baseline: ClockBaseline) -> impl Iterator<Item = &ClockBaseline> {
        self.list.iter().filter(move |other| other.offset_ms > baseline.offset_ms)
    }

    /// Returns whether `baseline` is trusted to be right: it has lasted at least as long as each higher baseline.
    ///
    /// For example, the clock was ahead for a minute, and then right for an hour. The hour's baseline is trusted. If
    /// the higher baseline had lasted longer, the lower one would more likely be a late clock.
    pub(super) fn trusts(&self, baseline: ClockBaseline) -> bool {
        self.above(baseline).all(|higher| higher.lasted_ms <= baseline.lasted_ms)
    }

    /// Records that the current baseline has lasted for another `elapsed_ms`.
    pub(super) fn extend_current(&mut self, elapsed_ms: u64) {
        if let Some(current) = self.list.last_mut() {
            current.lasted_ms = current.lasted_ms.saturating_add(elapsed_ms).min(BASELINE_TRUSTED_AFTER_MS);
        }
    }

    /// Makes a new baseline the current one, and forgets another if there are too many.
    pub(super) fn add(&mut self, offset_ms: i64) {
        if self.list.len() >= CLOCK_BASELINES_MAX {
            self.forget_shortest();
        }
        self.list.push(ClockBaseline { offset_ms, lasted_ms: 0, gap_after: None });
    }

    /// Forgets the baseline that has lasted for the shortest time, other than the highest.
    fn forget_shortest(&mut self) {
        // Without the highest baseline, the correction of a late clock would look like time that has passed.
        let highest = self.highest();
        let others = self.list.iter().enumerate().filter(|(_, baseline)| Some(**baseline) != highest);
        let shortest = others.min_by_key(|(_, baseline)| baseline.lasted_ms);

        let position = shortest.map_or(0, |(position, _)| position);
        self.list.remove(position);
    }

    /// Makes the baseline at `position` the current one again.
    ///
    /// For example, the clock is right for an hour, wrong for a minute, and then corrected. The minute's baseline was a
    /// mistake, so it is forgotten, like every baseline that has lasted for a shorter time than the one at `position`.
    pub(super) fn return_to(&mut self, position: usize) {
        let baseline = self.list.remove(position);
        self.list.retain(|other| other.lasted_ms >= baseline.lasted_ms);
        self.list.push(baseline);
    }
}
