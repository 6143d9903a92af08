//! Counts checks, and those that ran out of budget, per checker. A checker that gives up has not passed, and another checker's
//! many checks must not hide that.

use std::ops::AddAssign;

/// At most one in this many checks of a kind may run out of budget.
const UNDECIDED_CHECKS_MAX: u64 = 1_000;

/// Checks of one kind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SearchBudgetUse {
    /// The total number of checks.
    pub checks: u64,
    /// Checks that ran out of budget, so that their result is unknown.
    pub unknown: u64,
}

impl SearchBudgetUse {
    /// Whether more than one in a thousand is unknown.
    pub fn is_exceeded(&self) -> bool {
        self.unknown.saturating_mul(UNDECIDED_CHECKS_MAX) > self.checks
    }
}

impl AddAssign for SearchBudgetUse {
    fn add_assign(&mut self, more: Self) {
        self.checks += more.checks;
        self.unknown += more.unknown;
    }
}

/// The checks of all checkers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CheckCounts {
    /// Keys checked by the order that their values show; this check always finishes.
    pub ordered: u64,
    /// Responses with a log index, checked by witness.
    pub answers: SearchBudgetUse,
    /// Windows of time, by search.
    pub windows: SearchBudgetUse,
}

impl CheckCounts {
    /// The total number of checks.
    pub fn all(&self) -> u64 {
        self.ordered + self.answers.checks + self.windows.checks
    }

    /// The number of checks that ran out of budget.
    pub fn unknown(&self) -> u64 {
        self.answers.unknown + self.windows.unknown
    }

    /// Whether more than one in a thousand checks of any kind ran out of budget.
    pub fn too_many_unknown(&self) -> bool {
        self.answers.is_exceeded() || self.windows.is_exceeded()
    }
}

impl AddAssign for CheckCounts {
    fn add_assign(&mut self, more: Self) {
        self.ordered += more.ordered;
        self.answers += more.answers;
        self.windows += more.windows;
    }
}
