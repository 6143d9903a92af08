//! The set of states that one key can be in, given the responses so far. The witness and search checkers feed it one
//! response at a time. If the set would become empty, no order of operations explains the responses.
//!
//! This is Wing and Gong's search, in Lowe's breadth-first form ("Testing for linearizability", 2017). It uses these
//! terms:
//!
//! - A *pending* operation has been invoked, and its response has not been checked yet. It may or may not have taken
//!   effect. Each has its own bit, so a set of pending operations is a `u64` mask.
//! - A pending operation is *determinate* if the history has a response for it, and otherwise *indeterminate*. An
//!   indeterminate operation need never take effect.
//! - A *configuration* is a state of the key, together with the pending operations that have been *applied* to reach
//!   that state.
//! - The *frontier* is the set of all configurations that explain the responses so far.
//!
//! Three rules keep the frontier small:
//!
//! 1. An operation is applied only when a response is checked, and only before the operation that got the response.
//! 2. Orders that lead to the same configuration are merged.
//! 3. If two configurations differ only in that one has applied additional indeterminate operations, that one is
//!    redundant. The other can still apply those operations later.
//!
//! For example, suppose that the key holds `a`, and that a put of `b` and a get are pending. If the get returns `a`,
//! the frontier stays at "`a`, nothing applied". If the get returns `b`, the frontier becomes "`b`, the put applied",
//! and the put's own response will later only clear its bit. If the get returns `c`, no configuration is left.
//!
//! A *configuration* here has nothing to do with Raft's. A key's state is its value and what is known about its
//! *version*, the log index of its last change. A *step* tries one operation on one state.

use std::collections::{BTreeMap, VecDeque};

use super::by_key::AppendedValues;
use super::history::{Call, Operation, Reply};
use super::model::{ModelKeyState, ModelKeyVersion};

/// The number of model steps that may be spent between two resets of the budget. This bounds the memory of the search
/// too.
pub(super) const SEARCH_STEPS_MAX: u64 = 300_000;

/// An operation that has been invoked, and whose response has not been checked yet.
#[derive(Clone, Copy)]
pub(super) struct PendingOperation {
    /// A mask with the single bit that stands for this operation among the pending operations.
    pub(super) bit: u64,
    pub(super) operation: Operation,
}

impl PendingOperation {
    /// Returns whether the history has no response for this operation.
    pub(super) fn is_indeterminate(&self) -> bool {
        self.operation.reply().is_none()
    }
}

/// The result of checking one response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ResponseCheck {
    /// Some order explains the response, and the frontier has advanced past it.
    Explained,
    /// No order explains the response. The frontier is unchanged.
    Impossible,
    /// The budget ran out before the search had finished. The frontier is unchanged.
    OutOfBudget,
}

/// A state of the key, with the pending operations that were applied to reach it.
#[derive(Clone, Copy)]
struct Configuration {
    state: ModelKeyState,
    /// The mask of the applied determinate operations.
    determinate: u64,
    /// The mask of the applied indeterminate operations.
    indeterminate: u64,
}

/// A set of configurations, grouped so that redundant ones are easy to find. It maps `(determinate, state)` to the
/// `indeterminate` masks of the configurations that have those two fields.
///
/// No mask in a list is a subset of another. For example, a list may hold `0b01` and `0b10`, but then never `0b11`.
type ConfigurationSet = BTreeMap<(u64, ModelKeyState), Vec<u64>>;

/// The configurations of one key that explain all responses so far.
pub(super) struct LinearizationFrontier<'a> {
    configurations: ConfigurationSet,
    /// For a key that is only appended to: the values that it can have had. Orders that give another value are
    /// discarded.
    possible_values: Option<&'a AppendedValues>,
    /// The model steps that remain of the budget.
    steps_left: u64,
}

impl<'a> LinearizationFrontier<'a> {
    /// Creates a frontier with `state` as its only state, and a full budget.
    pub(super) fn new(state: ModelKeyState, possible_values: Option<&'a AppendedValues>) -> Self {
        Self { configurations: Self::single_state(state), possible_values, steps_left: SEARCH_STEPS_MAX }
    }

    /// Restarts from `state` alone, with no pending operation applied.
    pub(super) fn restart(&mut self, state: ModelKeyState) {
        self.configurations = Self::single_state(state);
    }

    /// Restores the budget to [`SEARCH_STEPS_MAX`].
    pub(super) fn reset_budget(&mut self) {
        self.steps_left = SEARCH_STEPS_MAX;
    }

    /// Returns one of the possible states, for describing a violation.
    pub(super) fn any_state(&self) -> Option<ModelKeyState> {
        self.configurations.keys().next().map(|(_, state)| *state)
    }

    /// Returns the mask of the indeterminate operations among `bits` that every configuration has applied. These
    /// operations have certainly taken effect, so the frontier forgets them and the caller may reuse their bits.
    pub(super) fn retire_applied(&mut self, bits: u64) -> u64 {
        let applied = self.configurations.values().flatten().fold(bits, |common, mask| common & mask);
        for mask in self.configurations.values_mut().flatten() {
            *mask &= !applied;
        }
        applied
    }

    /// Checks the response to `target`, which may have taken effect after any of the `others` that are pending. If the
    /// response is explained, `target` is no longer pending and the caller may reuse its bit.
    pub(super) fn check_response(
        &mut self,
        target: PendingOperation,
        others: &[PendingOperation],
    ) -> ResponseCheck {
        let mut search = LinearizationSearch {
            target,
            others,
            are_others_indeterminate: others.iter().all(PendingOperation::is_indeterminate),
            possible_values: self.possible_values,
            length_max: value_length_bound(&target.operation),
            seen: BTreeMap::new(),
            queue: VecDeque::new(),
            result: BTreeMap::new(),
        };

        // A configuration that has already applied the target has matched its response then, and only needs the bit
        // cleared. The search continues from all other configurations.
        for (&(determinate, state), masks) in &self.configurations {
            for &indeterminate in masks {
                let mut configuration = Configuration { state, determinate, indeterminate };
                if determinate & target.bit != 0 {
                    configuration.determinate &= !target.bit;
                    insert_unless_redundant(&mut search.result, configuration);
                } else {
                    search.visit(configuration);
                }
            }
        }

        let has_finished = search.run_within_budget(&mut self.steps_left);
        if !has_finished {
            return ResponseCheck::OutOfBudget;
        }
        if search.result.is_empty() {
            return ResponseCheck::Impossible;
        }

        self.configurations = search.result;
        ResponseCheck::Explained
    }

    /// Returns a set with one configuration: `state`, with no operation applied.
    fn single_state(state: ModelKeyState) -> ConfigurationSet {
        BTreeMap::from([((0, state), vec![0])])
    }
}

/// A breadth-first search for all the ways in which the operation `target` can take effect and get its response.
struct LinearizationSearch<'a> {
    target: PendingOperation,
    /// The other pending operations, which may take effect before the target.
    others: &'a [PendingOperation],
    /// Whether all other pending operations are indeterminate.
    are_others_indeterminate: bool,
    /// For a key that is only appended to: the values that it can have had.
    possible_values: Option<&'a AppendedValues>,
    /// For a key that is only appended to: the length that the target read. Such a value never shrinks, so a longer
    /// value is a dead end.
    length_max: u32,
    /// The configurations that have been queued so far. The target is applied in none of them.
    seen: ConfigurationSet,
    /// The configurations that have yet to be expanded.
    queue: VecDeque<Configuration>,
    /// The configurations after the target has taken effect, which become the new frontier.
    result: ConfigurationSet,
}

impl LinearizationSearch<'_> {
    /// Expands configurations until the queue is empty, and deducts the steps from `steps_left`. Returns `false` if the
    /// budget runs out first.
    fn run_within_budget(&mut self, steps_left: &mut u64) -> bool {
        while let Some(current) = self.queue.pop_front() {
            // An expansion takes up to one step for the target, and one for each other operation.
            let Some(left) = steps_left.checked_sub(1 + self.others.len() as u64) else { return false };
            *steps_left = left;

            // Try the target now.
            if let Some(state) = self.step(current.state, &self.target.operation) {
                insert_unless_redundant(&mut self.result, Configuration { state, ..current });
                if self.can_skip_other_orders(current.state) {
                    continue;
                }
            }

            // Try each operation that is not applied yet before the target.
            let applied = current.determinate | current.indeterminate;
            for other in self.others.iter().filter(|other| applied & other.bit == 0) {
                let Some(state) = self.step(current.state, &other.operation) else { continue };

                let mut next = Configuration { state, ..current };
                if other.is_indeterminate() {
                    next.indeterminate |= other.bit;
                } else {
                    next.determinate |= other.bit;
                }
                self.visit(next);
            }
        }

        true
    }

    /// Queues a configuration for expansion, unless an earlier configuration makes it redundant.
    fn visit(&mut self, configuration: Configuration) {
        let is_new = insert_unless_redundant(&mut self.seen, configuration);
        if is_new {
            self.queue.push_back(configuration);
        }
    }

    /// Returns the state after `operation`, or `None` if the operation is impossible in `state` or leads to a dead end.
    fn step(&self, state: ModelKeyState, operation: &Operation) -> Option<ModelKeyState> {
        let next = state.step(operation)?;

        if let ModelKeyState::Present { value, .. } = next
            && let Some(possible_values) = self.possible_values
            && (value.length() > self.length_max || !possible_values.is_possible(value))
        {
            return None;
        }
        Some(next)
    }

    /// Returns whether the target, which is possible in `state`, need not also be tried after other operations.
    fn can_skip_other_orders(&self, state: ModelKeyState) -> bool {
        match (self.target.operation.call, self.target.operation.reply()) {
            // The get saw exactly this version. A write before it would change the version, and another read may as
            // well come after it.
            (Call::Get, Some(Reply::Found { version: reported, .. })) => {
                let ModelKeyState::Present { version, .. } = state else { return false };
                version == ModelKeyVersion::Known(reported)
            }
            // The put would overwrite any write before it. That write matters only if another response depends on it,
            // and no other pending operation has a response. Version 0 means that the put reported none.
            (Call::Put(_), Some(Reply::Stored { version })) => self.are_others_indeterminate && version != 0,
            (Call::Get | Call::Put(_) | Call::Append(_) | Call::Compare { .. } | Call::Delete, _) => false,
        }
    }
}

/// Returns the length of the value that `target` read, or `u32::MAX` if `target` is a write.
fn value_length_bound(target: &Operation) -> u32 {
    match target.reply() {
        Some(Reply::Found { value, .. }) => value.length(),
        Some(Reply::Absent) => 0,
        Some(Reply::Stored { .. } | Reply::Mismatch { .. } | Reply::Deleted { .. }) | None => u32::MAX,
    }
}

/// Adds a configuration to `configurations`, unless it is redundant. Returns whether it was added.
fn insert_unless_redundant(configurations: &mut ConfigurationSet, new: Configuration) -> bool {
    let key = (new.determinate, new.state);

    // The configuration is redundant if the same state, or a more permissive state, is already reached with a subset of
    // its indeterminate operations. For example, "a version above 3" allows every response that "a version above 5"
    // allows. States sort so that the more permissive ones come directly before `key`.
    let most_permissive = (new.determinate, new.state.with_version_bound_zeroed());
    let mut rivals = configurations.range(most_permissive..=key).flat_map(|(_, masks)| masks);
    if rivals.any(|mask| is_subset(*mask, new.indeterminate)) {
        return false;
    }

    // In turn, it makes the supersets of its indeterminate operations redundant.
    let masks = configurations.entry(key).or_default();
    masks.retain(|mask| !is_subset(new.indeterminate, *mask));
    masks.push(new.indeterminate);
    true
}

/// Returns whether every bit of `part` is also set in `whole`.
fn is_subset(part: u64, whole: u64) -> bool {
    part & !whole == 0
}
