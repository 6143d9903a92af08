//! Runs all linearizability checkers on a history, and combines their results into a verdict.
//!
//! A history passes on two conditions. It must be *clean*: no checker has found a violation. It must also be
//! *conclusive*: the witness and search checkers have a budget of steps for each check, and nearly all checks must have
//! finished within that budget.

use std::fmt;
use std::ops::AddAssign;

use super::budget::LinearizabilityCheckCounts;
use super::findings::Violations;
use super::history::OperationHistory;
use super::{by_key, order, search, witness};

/// What the checkers found.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LinearizabilityVerdict {
    /// The number of operations in the history.
    pub operations: u64,
    /// The number of keys in the history.
    pub keys: u64,
    /// The violations found by the checker that orders operations by their values.
    pub order: Violations,
    /// The violations found by the checker that orders operations by their reported log indexes.
    pub witness: Violations,
    /// The violations found by the search over all orders.
    pub search: Violations,
    /// How many checks each checker made.
    pub checks: LinearizabilityCheckCounts,
}

/// Runs all checkers on one history. Time and memory per operation are bounded.
pub fn run_linearizability_checkers(history: &OperationHistory) -> LinearizabilityVerdict {
    let mut verdict =
        LinearizabilityVerdict { operations: history.len() as u64, ..LinearizabilityVerdict::default() };

    // All keys share one log, so the log indexes are checked across keys.
    witness::check_index_order(history, &mut verdict.witness);

    // Everything else is checked key by key: a history is linearizable if the history of each key is.
    for key_history in by_key::split_by_key(history) {
        verdict.keys += 1;
        let has_order = order::check_key_order(&key_history, &mut verdict.order);
        verdict.checks.ordered += u64::from(has_order);

        let possible_values = key_history.appended_values();
        verdict.checks.answers +=
            witness::check_in_log_order(&key_history, possible_values.as_ref(), &mut verdict.witness);
        verdict.checks.windows +=
            search::search_for_linearization(&key_history, possible_values.as_ref(), &mut verdict.search);
    }

    verdict
}

impl LinearizabilityVerdict {
    /// Returns whether the history passes: no violation was found, and nearly every check finished within its budget.
    pub fn is_clean_and_conclusive(&self) -> bool {
        self.is_clean() && !self.checks.has_too_many_undecided()
    }

    /// Returns whether no checker has found a violation.
    pub fn is_clean(&self) -> bool {
        self.violations_by_checker().iter().all(|(_, findings)| findings.is_clean())
    }

    /// Returns each checker's name, with the violations that it found.
    pub fn violations_by_checker(&self) -> [(&'static str, &Violations); 3] {
        [("order", &self.order), ("witness", &self.witness), ("search", &self.search)]
    }

    /// Returns the descriptions of each checker's first violations.
    pub fn violation_descriptions(&self) -> impl Iterator<Item = &str> {
        self.violations_by_checker()
            .into_iter()
            .flat_map(|(_, findings)| &findings.examples)
            .map(String::as_str)
    }
}

/// Combines the verdicts of two histories with disjoint keys.
impl AddAssign for LinearizabilityVerdict {
    fn add_assign(&mut self, more: Self) {
        self.operations += more.operations;
        self.keys += more.keys;
        self.order += more.order;
        self.witness += more.witness;
        self.search += more.search;
        self.checks += more.checks;
    }
}

/// Prints counts, findings, and the overall result in the last line.
impl fmt::Display for LinearizabilityVerdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { operations, keys, checks, .. } = self;
        let LinearizabilityCheckCounts { ordered, answers, windows } = checks;

        writeln!(f, "history     {operations} operations on {keys} keys")?;
        writeln!(
            f,
            "checked     {ordered} keys by order, {} answers by witness, {} windows by search",
            answers.checks, windows.checks
        )?;
        writeln!(
            f,
            "unknown     {} answers and {} windows ran out of budget",
            answers.unknown, windows.unknown
        )?;

        for (name, findings) in self.violations_by_checker() {
            for (kind, count) in findings.counts_by_kind_name() {
                writeln!(f, "found       {count} {kind}, by {name}")?;
            }
        }
        for example in self.violation_descriptions() {
            writeln!(f, "  {example}")?;
        }

        f.write_str(match (self.is_clean(), checks.has_too_many_undecided()) {
            (true, false) => "nothing is wrong",
            (true, true) => "NOT PASSED: more than one check in a thousand of a kind is unknown",
            (false, _) => "NOT PASSED",
        })
    }
}
