//! Counts the checks that each linearizability checker has made, and how many of them it gave up.
//!
//! The witness and search checkers explore orders of operations, which can take exponential time. Each check therefore
//! has a budget of steps. A check that runs out of budget is *undecided*: it has found no violation, but has not ruled
//! one out.
//!
//! A history passes only if very few checks are undecided. The share is judged for each checker separately, so that one
//! checker's many checks cannot hide that another has given up.

use std::ops::AddAssign;

/// At most one in this many checks of a kind may run out of budget.
const CHECKS_PER_UNDECIDED_CHECK_MIN: u64 = 1_000;

/// The number of checks that one checker has made, and how many of them are undecided.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CheckTally {
    /// The total number of checks.
    pub checks: u64,
    /// Checks that ran out of budget, so that their result is unknown.
    pub unknown: u64,
}

impl CheckTally {
    /// Returns whether more than one check in a thousand ran out of budget.
    pub fn has_too_many_undecided(&self) -> bool {
        self.unknown.saturating_mul(CHECKS_PER_UNDECIDED_CHECK_MIN) > self.checks
    }
}

impl AddAssign for CheckTally {
    fn add_assign(&mut self, more: Self) {
        self.checks += more.checks;
        self.unknown += more.unknown;
    }
}

/// The checks of all checkers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LinearizabilityCheckCounts {
    /// The number of keys that the order checker has checked. That checker needs no budget.
    pub ordered: u64,
    /// The checks of the witness checker: one for each response with a log index.
    pub answers: CheckTally,
    /// The checks of the search checker: one for each window, which is a run of consecutive responses on one key.
    pub windows: CheckTally,
}

impl LinearizabilityCheckCounts {
    /// Returns the total number of checks.
    pub fn total(&self) -> u64 {
        self.ordered + self.answers.checks + self.windows.checks
    }

    /// Returns the number of checks that ran out of budget.
    pub fn undecided_count(&self) -> u64 {
        self.answers.unknown + self.windows.unknown
    }

    /// Returns whether any checker ran out of budget in more than one of a thousand checks.
    pub fn has_too_many_undecided(&self) -> bool {
        self.answers.has_too_many_undecided() || self.windows.has_too_many_undecided()
    }
}

impl AddAssign for LinearizabilityCheckCounts {
    fn add_assign(&mut self, more: Self) {
        self.ordered += more.ordered;
        self.answers += more.answers;
        self.windows += more.windows;
    }
}
