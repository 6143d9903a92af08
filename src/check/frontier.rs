//! The states that one key can be in, given the responses so far, each with the pending operations that have taken effect in it.
//! Each response narrows the set; an empty set means that no order explains the responses.
//!
//! This is Wing and Gong's search in Lowe's breadth-first form ("Testing for linearizability", 2017): an operation takes effect
//! only when a response requires it, and orders that reach the same state with the same operations applied are merged. An
//! indeterminate operation (one without a response) need never take effect, so of two orders that reach the same state, the one
//! with fewer of those suffices.

use std::collections::{BTreeMap, VecDeque};

use super::by_key::AppendedValues;
use super::history::{Call, Operation, Reply};
use super::model::{ModelKeyState, ModelKeyVersion};

/// The budget of model steps for one window of a history, which also bounds memory.
pub(super) const SEARCH_STEPS_MAX: u64 = 300_000;

/// An operation in flight.
#[derive(Clone, Copy)]
pub(super) struct PendingOperation {
    /// A bit that is unique among the pending operations.
    pub(super) bit: u64,
    pub(super) operation: Operation,
}

/// The result of checking one response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ResponseCheck {
    /// Some order explains it.
    Explained,
    /// No order explains it. The frontier is as before.
    Impossible,
    /// The budget ended before an order was found or excluded. The frontier is as before.
    OutOfBudget,
}

/// Maps (applied operations that have a response, resulting state) to the sets of indeterminate operations that lead there. No
/// set contains another.
type ReachableStates = BTreeMap<(u64, ModelKeyState), Vec<u64>>;

pub(super) struct LinearizationFrontier<'a> {
    configurations: ReachableStates,
    /// For an append-only key: the values that it can have had.
    possible_values: Option<&'a AppendedValues>,
    steps_left: u64,
}

impl<'a> LinearizationFrontier<'a> {
    /// A frontier with `state` as its only state.
    pub(super) fn new(state: ModelKeyState, possible_values: Option<&'a AppendedValues>) -> Self {
        Self { configurations: Self::single_state(state), possible_values, steps_left: SEARCH_STEPS_MAX }
    }

    /// Restarts from `state` alone, with no pending operation applied.
    pub(super) fn restart(&mut self, state: ModelKeyState) {
        self.configurations = Self::single_state(state);
    }

    /// Resets the budget for the next window.
    pub(super) fn reset_budget(&mut self) {
        self.steps_left = SEARCH_STEPS_MAX;
    }

    /// One of the states, for describing a finding.
    pub(super) fn any_state(&self) -> Option<ModelKeyState> {
        self.configurations.keys().next().map(|(_, state)| *state)
    }

    /// Returns the indeterminate operations among `bits` that are applied in every state, and stops tracking them.
    pub(super) fn retire_applied(&mut self, bits: u64) -> u64 {
        let done = self.configurations.values().flatten().fold(bits, |done, unknown| done & unknown);
        for unknown in self.configurations.values_mut().flatten() {
            *unknown &= !done;
        }
        done
    }

    /// Checks the response to `target`, which may have taken effect after any of the pending `others`, indeterminate or not.
    pub(super) fn check_response(
        &mut self,
        target: PendingOperation,
        others: &[PendingOperation],
    ) -> ResponseCheck {
        let mut search = LinearizationSearch {
            target,
            others,
            alone: others.iter().all(|other| other.operation.reply().is_none()),
            possible_values: self.possible_values,
            longest: value_length_bound(&target.operation),
            seen: BTreeMap::new(),
            queue: VecDeque::new(),
            result: BTreeMap::new(),
        };
        for ((known, state), unknowns) in &self.configurations {
            for unknown in unknowns {
                if known & target.bit != 0 {
                    insert_unless_subsumed(&mut search.result, (known & !target.bit, *state), *unknown);
                } else {
                    search.visit((*known, *state), *unknown);
                }
            }
        }
        if !search.run_within_budget(&mut self.steps_left) {
            return ResponseCheck::OutOfBudget;
        }
        if search.result.is_empty() {
            return ResponseCheck::Impossible;
        }
        self.configurations = search.result;
        ResponseCheck::Explained
    }

    fn single_state(state: ModelKeyState) -> ReachableStates {
        BTreeMap::from([((0, state), vec![0])])
    }
}

/// The search for one response.
struct LinearizationSearch<'a> {
    target: PendingOperation,
    others: &'a [PendingOperation],
    /// All other pending operations are indeterminate.
    alone: bool,
    possible_values: Option<&'a AppendedValues>,
    /// A longer append-only value cannot lead to the value that the target read.
    longest: u32,
    seen: ReachableStates,
    queue: VecDeque<((u64, ModelKeyState), u64)>,
    result: ReachableStates,
}

impl LinearizationSearch<'_> {
    /// `false`: out of budget.
    fn run_within_budget(&mut self, steps_left: &mut u64) -> bool {
        while let Some(((known, state), unknown)) = self.queue.pop_front() {
            let Some(left) = steps_left.checked_sub(1 + self.others.len() as u64) else { return false };
            *steps_left = left;
            if let Some(next) = self.step(state, &self.target.operation) {
                insert_unless_subsumed(&mut self.result, (known, next), unknown);
                if self.can_skip_other_orders(state) {
                    continue;
                }
            }
            for other in self.others.iter().filter(|other| (known | unknown) & other.bit == 0) {
                let Some(next) = self.step(state, &other.operation) else { continue };
                match other.operation.reply() {
                    Some(_) => self.visit((known | other.bit, next), unknown),
                    None => self.visit((known, next), unknown | other.bit),
                }
            }
        }
        true
    }

    fn visit(&mut self, at: (u64, ModelKeyState), unknown: u64) {
        if insert_unless_subsumed(&mut self.seen, at, unknown) {
            self.queue.push_back((at, unknown));
        }
    }

    fn step(&self, state: ModelKeyState, operation: &Operation) -> Option<ModelKeyState> {
        state.step(operation).filter(|next| match (next, self.possible_values) {
            (ModelKeyState::Present { value, .. }, Some(possible_values)) => {
                value.length() <= self.longest && possible_values.is_possible(*value)
            }
            (ModelKeyState::Any | ModelKeyState::Absent(_) | ModelKeyState::Present { .. }, _) => true,
        })
    }

    /// Whether the target, which is possible in this state, need not also be tried after other operations. True for a get of a
    /// known version: an earlier write would change the version, and a read may as well come later. True for a put if all other
    /// pending operations are indeterminate, so that none could have read the value that it overwrites.
    fn can_skip_other_orders(&self, state: ModelKeyState) -> bool {
        match (self.target.operation.call, self.target.operation.reply()) {
            (Call::Get, Some(Reply::Found { version: reported, .. })) => {
                matches!(state, ModelKeyState::Present { version: ModelKeyVersion::Known(version), .. } if version == reported)
            }
            (Call::Put(_), Some(Reply::Stored { version })) => self.alone && version != 0,
            (Call::Get | Call::Put(_) | Call::Append(_) | Call::Compare { .. } | Call::Delete, _) => false,
        }
    }
}

/// The maximum length of an append-only value at the time of this response.
fn value_length_bound(target: &Operation) -> u32 {
    match target.reply() {
        Some(Reply::Found { value, .. }) => value.length(),
        Some(Reply::Absent) => 0,
        Some(Reply::Stored { .. } | Reply::Mismatch { .. } | Reply::Deleted { .. }) | None => u32::MAX,
    }
}

/// Inserts and returns `true`, unless a subset of `unknown` already leads to this state or to one at least as permissive.
fn insert_unless_subsumed(
    configurations: &mut ReachableStates,
    at: (u64, ModelKeyState),
    unknown: u64,
) -> bool {
    let (known, state) = at;
    let mut ways =
        configurations.range((known, state.with_version_bound_zeroed())..=at).flat_map(|(_, ways)| ways);
    if ways.any(|way| way & !unknown == 0) {
        return false;
    }
    let ways = configurations.entry(at).or_default();
    ways.retain(|way| unknown & !way != 0);
    ways.push(unknown);
    true
}
