//! The search checker looks for any order that respects real time and explains the responses. It works key by key, in windows of
//! time. A window ends when only operations that never get a response are pending, or after [`SEARCH_WINDOW_RESPONSES_MAX`] operations. A
//! window that runs out of budget is counted as unknown, and the search resumes after it from an unknown state.
//!
//! This checker does not trust log indexes, and assumes only that versions increase. It is meant for few concurrent clients per
//! key: eight clients with occasional indeterminate writes stay within the budget.

use super::budget::CheckTally;
use super::by_key::{AppendedValues, KeyHistory};
use super::findings::{ViolationKind, Violations};
use super::frontier::{LinearizationFrontier, PendingOperation, ResponseCheck};
use super::history::{Call, Operation, Outcome};
use super::model::ModelKeyState;

/// The maximum number of responses in a window.
const SEARCH_WINDOW_RESPONSES_MAX: u64 = 200;
/// The maximum number of pending operations per key, including those that never get a response.
const PENDING_OPERATIONS_MAX: usize = 64;
/// Operations that a finding names at most.
const DESCRIBED_OPERATIONS_MAX: usize = 10;

/// Checks one key, up to the first response that no order explains.
pub(super) fn search_for_linearization(
    key_history: &KeyHistory<'_>,
    possible_values: Option<&AppendedValues>,
    findings: &mut Violations,
) -> CheckTally {
    let mut search = KeyLinearizabilityChecker {
        key_history,
        frontier: LinearizationFrontier::new(ModelKeyState::INITIAL, possible_values),
        pending: Vec::new(),
        free: u64::MAX,
        is_out_of_budget: false,
        has_too_many_pending: false,
        responses: 0,
        windows: CheckTally::default(),
    };
    for (_, is_end, operation) in invocations_and_returns(key_history) {
        match is_end {
            false => search.on_invocation(operation),
            true if search.on_return(operation, findings) => {}
            true => break,
        }
    }
    search.close_window();
    search.windows
}

/// Events as (time, is a return, operation). An operation that returns just as another is invoked is concurrent with it.
fn invocations_and_returns<'a>(key_history: &KeyHistory<'a>) -> Vec<(u64, bool, &'a Operation)> {
    let mut events = Vec::with_capacity(key_history.operations.len() * 2);
    for operation in &key_history.operations {
        match operation.outcome {
            Outcome::Refused { .. } => {}
            Outcome::Unknown if operation.call == Call::Get => {}
            Outcome::Unknown => events.push((operation.invoked_ns, false, *operation)),
            Outcome::Done { returned_ns, .. } => {
                events.push((operation.invoked_ns, false, *operation));
                events.push((returned_ns.max(operation.invoked_ns), true, *operation));
            }
        }
    }
    events.sort_by_key(|(time, is_end, _)| (*time, *is_end));
    events
}

struct KeyLinearizabilityChecker<'a> {
    key_history: &'a KeyHistory<'a>,
    frontier: LinearizationFrontier<'a>,
    pending: Vec<PendingOperation>,
    /// Bits not assigned to a pending operation.
    free: u64,
    /// This window ran out of budget: nothing is checked until only indeterminate operations are pending.
    is_out_of_budget: bool,
    /// Too many operations are pending to track: the rest of the key's history is unknown.
    has_too_many_pending: bool,
    /// Responses so far in this window.
    responses: u64,
    windows: CheckTally,
}

impl KeyLinearizabilityChecker<'_> {
    fn on_invocation(&mut self, operation: &Operation) {
        if self.pending.len() == PENDING_OPERATIONS_MAX {
            self.is_out_of_budget = true;
            self.has_too_many_pending = true;
        }
        if !self.has_too_many_pending {
            let bit = 1 << self.free.trailing_zeros();
            self.free &= !bit;
            self.pending.push(PendingOperation { bit, operation: *operation });
        }
    }

    /// `false`: no order explains the response.
    fn on_return(&mut self, operation: &Operation, findings: &mut Violations) -> bool {
        self.responses += 1;
        let at = self.pending.iter().position(|pending| pending.operation == *operation);
        let Some(target) = at.map(|at| self.pending.swap_remove(at)) else { return true };
        self.free |= target.bit;
        if !self.is_out_of_budget {
            match self.frontier.check_response(target, &self.pending) {
                ResponseCheck::Explained => self.retire_applied_unknown_writes(),
                ResponseCheck::Impossible => {
                    findings.note(ViolationKind::NoOrder, || self.describe(operation));
                    return false;
                }
                ResponseCheck::OutOfBudget => self.is_out_of_budget = true,
            }
        }
        let is_quiet = self.pending.iter().all(|pending| pending.operation.reply().is_none());
        let is_full = self.responses >= SEARCH_WINDOW_RESPONSES_MAX && !self.is_out_of_budget;
        if (is_quiet || is_full) && !self.has_too_many_pending {
            self.close_window();
        }
        true
    }

    fn retire_applied_unknown_writes(&mut self) {
        let unknown = self.pending.iter().filter(|pending| pending.operation.reply().is_none());
        let done = self.frontier.retire_applied(unknown.fold(0, |bits, pending| bits | pending.bit));
        if done != 0 {
            self.pending.retain(|pending| pending.bit & done == 0);
            self.free |= done;
        }
    }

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

    fn describe(&self, operation: &Operation) -> String {
        let beside: Vec<String> = self
            .pending
            .iter()
            .take(DESCRIBED_OPERATIONS_MAX)
            .map(|pending| pending.operation.to_string())
            .collect();
        format!(
            "no order explains the response to {operation} on {}; concurrent: [{}]; the state was {:?}",
            self.key_history.name,
            beside.join(", "),
            self.frontier.any_state()
        )
    }
}
