//! The search checker: looks for any order of a key's operations that respects real time and explains the responses.
//!
//! The checker walks through the invocations and returns of one key in the order of time. An operation is *pending*
//! between the two. At each return, a [`LinearizationFrontier`] works out which states the key can be in. An
//! *indeterminate* write, which never gets a response, stays pending until the responses prove that it took effect.
//!
//! The search can take exponential time, so the history is divided into *windows*, each with its own budget of steps. A
//! window ends when the key is *quiet*, meaning that only indeterminate writes are pending, or after
//! [`SEARCH_WINDOW_RESPONSES_MAX`] responses. A window that runs out of budget counts as undecided. The search then
//! resumes from an unknown state once the key is quiet.
//!
//! This checker does not trust log indexes, and assumes only that versions increase. It is meant for few concurrent
//! clients per key: eight clients with occasional indeterminate writes stay within the budget.

use super::budget::CheckTally;
use super::by_key::{AppendedValues, KeyHistory};
use super::findings::{ViolationKind, Violations};
use super::frontier::{LinearizationFrontier, PendingOperation, ResponseCheck};
use super::history::{Call, Operation, Outcome};
use super::model::ModelKeyState;

/// The maximum number of responses in a window.
const SEARCH_WINDOW_RESPONSES_MAX: u64 = 200;

/// The maximum number of pending operations for a key, including indeterminate writes. Each needs one bit of a 64-bit
/// mask.
const PENDING_OPERATIONS_MAX: usize = 64;

/// The maximum number of concurrent operations that the description of a violation names.
const DESCRIBED_OPERATIONS_MAX: usize = 10;

/// Checks one key, up to the first response that no order explains. Each window counts as one check in the returned
/// tally.
///
/// `possible_values` narrows the search for a key that is only appended to.
pub(super) fn search_for_linearization(
    key_history: &KeyHistory<'_>,
    possible_values: Option<&AppendedValues>,
    findings: &mut Violations,
) -> CheckTally {
    let mut search = KeyLinearizabilityChecker {
        key_history,
        frontier: LinearizationFrontier::new(ModelKeyState::INITIAL, possible_values),
        pending: Vec::new(),
        free_bits: u64::MAX,
        is_out_of_budget: false,
        has_too_many_pending: false,
        responses: 0,
        windows: CheckTally::default(),
    };

    for event in invocations_and_returns(key_history) {
        match event.kind {
            EventKind::Invocation => search.on_invocation(event.operation),
            EventKind::Return => {
                let may_continue = search.on_return(event.operation, findings);
                if !may_continue {
                    break;
                }
            }
        }
    }

    search.close_window();
    search.windows
}

/// The invocation or the return of an operation.
struct Event<'a> {
    time_ns: u64,
    kind: EventKind,
    operation: &'a Operation,
}

/// Which end of its operation an [`Event`] is. Invocations sort before returns.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum EventKind {
    Invocation,
    Return,
}

/// Returns the invocations and returns of a key's operations, sorted by time.
fn invocations_and_returns<'a>(key_history: &KeyHistory<'a>) -> Vec<Event<'a>> {
    let mut events = Vec::with_capacity(key_history.operations.len() * 2);
    for &operation in &key_history.operations {
        let invocation = Event { time_ns: operation.invoked_ns, kind: EventKind::Invocation, operation };
        match operation.outcome {
            // These operations neither change the key nor reveal anything about it.
            Outcome::Refused { .. } => {}
            Outcome::Unknown if operation.call == Call::Get => {}
            Outcome::Unknown => events.push(invocation),
            Outcome::Done { returned_ns, .. } => {
                events.push(invocation);
                let time_ns = returned_ns.max(operation.invoked_ns);
                events.push(Event { time_ns, kind: EventKind::Return, operation });
            }
        }
    }

    // At equal times invocations come first, so that the two operations count as concurrent.
    events.sort_by_key(|event| (event.time_ns, event.kind));
    events
}

/// The state of the search through the history of one key.
struct KeyLinearizabilityChecker<'a> {
    key_history: &'a KeyHistory<'a>,
    /// The states that the key can be in after the responses so far.
    frontier: LinearizationFrontier<'a>,
    /// The operations that have been invoked and have not returned. The frontier knows each by its bit.
    pending: Vec<PendingOperation>,
    /// The mask of the bits that no pending operation uses.
    free_bits: u64,
    /// Whether this window has run out of budget. If so, nothing is checked until the key is quiet.
    is_out_of_budget: bool,
    /// Whether more operations were pending than can be tracked. If so, the rest of the key's history is undecided.
    has_too_many_pending: bool,
    /// The number of responses in the current window.
    responses: u64,
    /// The tally of the windows that have ended.
    windows: CheckTally,
}

impl KeyLinearizabilityChecker<'_> {
    /// Makes `operation` pending, and gives it the lowest free bit.
    fn on_invocation(&mut self, operation: &Operation) {
        if self.pending.len() == PENDING_OPERATIONS_MAX {
            self.is_out_of_budget = true;
            self.has_too_many_pending = true;
        }

        if !self.has_too_many_pending {
            let bit = 1 << self.free_bits.trailing_zeros();
            self.free_bits &= !bit;
            self.pending.push(PendingOperation { bit, operation: *operation });
        }
    }

    /// Checks the response to `operation`, and ends the window if it is due. Returns `false` if no order explains the
    /// response.
    fn on_return(&mut self, operation: &Operation, findings: &mut Violations) -> bool {
        self.responses += 1;

        // An operation is missing here if it was invoked while too many were pending.
        let Some(position) = self.pending.iter().position(|pending| pending.operation == *operation) else {
            return true;
        };
        let target = self.pending.swap_remove(position);
        self.free_bits |= target.bit;

        if !self.is_out_of_budget {
            match self.frontier.check_response(target, &self.pending) {
                ResponseCheck::Explained => self.retire_applied_writes(),
                ResponseCheck::Impossible => {
                    findings.note(ViolationKind::NoOrder, || self.describe(operation));
                    return false;
                }
                ResponseCheck::OutOfBudget => self.is_out_of_budget = true,
            }
        }

        let is_quiet = self.pending.iter().all(PendingOperation::is_indeterminate);
        let is_full = self.responses >= SEARCH_WINDOW_RESPONSES_MAX && !self.is_out_of_budget;
        if (is_quiet || is_full) && !self.has_too_many_pending {
            self.close_window();
        }

        true
    }

    /// Stops tracking the indeterminate writes that have certainly taken effect, and frees their bits.
    fn retire_applied_writes(&mut self) {
        let indeterminate = self.pending.iter().filter(|pending| pending.is_indeterminate());
        let candidates = indeterminate.fold(0, |bits, pending| bits | pending.bit);

        let applied = self.frontier.retire_applied(candidates);
        if applied != 0 {
            self.pending.retain(|pending| pending.bit & applied == 0);
            self.free_bits |= applied;
        }
    }

    /// Counts the current window in the tally, and begins a new window with a full budget.
    fn close_window(&mut self) {
        if self.responses == 0 {
            return;
        }

        // A window that ran out of budget lasts until the key is quiet, and counts as all the windows that it spans.
        let covered = self.responses.div_ceil(SEARCH_WINDOW_RESPONSES_MAX);
        self.windows.checks += covered;
        if self.is_out_of_budget {
            self.windows.unknown += covered;
            self.frontier.restart(ModelKeyState::Any);
        }

        self.responses = 0;
        self.is_out_of_budget = false;
        self.frontier.reset_budget();
    }

    /// Describes a response that no order explains, with the operations that were concurrent with it.
    fn describe(&self, operation: &Operation) -> String {
        let concurrent: Vec<String> = self
            .pending
            .iter()
            .take(DESCRIBED_OPERATIONS_MAX)
            .map(|pending| pending.operation.to_string())
            .collect();

        format!(
            "no order explains the response to {operation} on {}; concurrent: [{}]; the state was {:?}",
            self.key_history.name,
            concurrent.join(", "),
            self.frontier.any_state()
        )
    }
}
