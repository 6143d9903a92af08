//! Counts checks, and those that ran out of budget, per checker. A checker that gives up has not passed, and another checker's
//! many checks must not hide that.

use std::ops::AddAssign;

/// At most one in this many checks of a kind may run out of budget.
const CHECKS_PER_UNDECIDED_CHECK_MIN: u64 = 1_000;

/// Checks of one kind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CheckTally {
    /// The total number of checks.
    pub checks: u64,
    /// Checks that ran out of budget, so that their result is unknown.
    pub unknown: u64,
}

impl CheckTally {
    /// Whether more than one in a thousand is unknown.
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
    /// Keys checked by the order that their values show; this check always finishes.
    pub ordered: u64,
    /// Responses with a log index, checked by witness.
    pub answers: CheckTally,
    /// Windows of time, by search.
    pub windows: CheckTally,
}

impl LinearizabilityCheckCounts {
    /// The total number of checks.
    pub fn total(&self) -> u64 {
        self.ordered + self.answers.checks + self.windows.checks
    }

    /// The number of checks that ran out of budget.
    pub fn undecided_count(&self) -> u64 {
        self.answers.unknown + self.windows.unknown
    }

    /// Whether more than one in a thousand checks of any kind ran out of budget.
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
