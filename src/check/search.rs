//! The search checker looks for any order that respects real time and explains the responses. It works key by key, in windows of
//! time. A window ends when only operations that never get a response are pending, or after [`WINDOW_MAX`] operations. A window
//! that runs out of budget is counted as unknown, and the search resumes after it from an unknown state.
//!
//! This checker does not trust log indexes, and assumes only that versions increase. It is meant for few concurrent clients per
//! key: eight clients with occasional indeterminate writes stay within the budget.

use super::budget::Budget;
use super::by_key::{Growth, Lane};
use super::findings::{Findings, Kind};
use super::frontier::{Frontier, Pending, Taken};
use super::history::{Call, Operation, Outcome};
use super::model::State;

/// The maximum number of responses in a window.
const WINDOW_MAX: u64 = 200;
/// The maximum number of pending operations per key, including those that never get a response.
const PENDING_MAX: usize = 64;
/// Operations that a finding names at most.
const NAMES_MAX: usize = 10;

/// Checks one key, up to the first response that no order explains.
pub(super) fn check(lane: &Lane<'_>, growth: Option<&Growth>, findings: &mut Findings) -> Budget {
    let mut search = Search {
        lane,
        frontier: Frontier::new(State::NEW, growth),
        pending: Vec::new(),
        free: u64::MAX,
        lost: false,
        hopeless: false,
        answers: 0,
        windows: Budget::default(),
    };
    for (_, is_end, operation) in events(lane) {
        match is_end {
            false => search.begins(operation),
            true if search.ends(operation, findings) => {}
            true => break,
        }
    }
    search.close_window();
    search.windows
}

/// Events as (time, is a return, operation). An operation that returns just as another is invoked is concurrent with it.
fn events<'a>(lane: &Lane<'a>) -> Vec<(u64, bool, &'a Operation)> {
    let mut events = Vec::with_capacity(lane.operations.len() * 2);
    for operation in &lane.operations {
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

struct Search<'a> {
    lane: &'a Lane<'a>,
    frontier: Frontier<'a>,
    pending: Vec<Pending>,
    /// Bits not assigned to a pending operation.
    free: u64,
    /// This window ran out of budget: nothing is checked until only indeterminate operations are pending.
    lost: bool,
    /// Too many operations are pending to track: the rest of the key's history is unknown.
    hopeless: bool,
    /// Responses so far in this window.
    answers: u64,
    windows: Budget,
}

impl Search<'_> {
    fn begins(&mut self, operation: &Operation) {
        if self.pending.len() == PENDING_MAX {
            (self.lost, self.hopeless) = (true, true);
        }
        if !self.hopeless {
            let bit = 1 << self.free.trailing_zeros();
            self.free &= !bit;
            self.pending.push(Pending { bit, operation: *operation });
        }
    }

    /// `false`: no order explains the response.
    fn ends(&mut self, operation: &Operation, findings: &mut Findings) -> bool {
        self.answers += 1;
        let at = self.pending.iter().position(|pending| pending.operation == *operation);
        let Some(target) = at.map(|at| self.pending.swap_remove(at)) else { return true };
        self.free |= target.bit;
        if !self.lost {
            match self.frontier.take(target, &self.pending) {
                Taken::Well => self.retire(),
                Taken::Impossible => {
                    findings.note(Kind::NoOrder, || self.describe(operation));
                    return false;
                }
                Taken::OutOfBudget => self.lost = true,
            }
        }
        let is_quiet = self.pending.iter().all(|pending| pending.operation.reply().is_none());
        let is_full = self.answers >= WINDOW_MAX && !self.lost;
        if (is_quiet || is_full) && !self.hopeless {
            self.close_window();
        }
        true
    }

    fn retire(&mut self) {
        let unknown = self.pending.iter().filter(|pending| pending.operation.reply().is_none());
        let done = self.frontier.retire(unknown.fold(0, |bits, pending| bits | pending.bit));
        if done != 0 {
            self.pending.retain(|pending| pending.bit & done == 0);
            self.free |= done;
        }
    }

    fn close_window(&mut self) {
        if self.answers == 0 {
            return;
        }
        // A window that ran out of budget lasts until the key is quiet, and counts as all the windows that it spans.
        let covered = self.answers.div_ceil(WINDOW_MAX);
        self.windows.checks += covered;
        if self.lost {
            self.windows.unknown += covered;
            self.frontier.restart(State::Any);
        }
        (self.answers, self.lost) = (0, false);
        self.frontier.refill();
    }

    fn describe(&self, operation: &Operation) -> String {
        let beside: Vec<String> =
            self.pending.iter().take(NAMES_MAX).map(|pending| pending.operation.to_string()).collect();
        format!(
            "no order explains the response to {operation} on {}; concurrent: [{}]; the state was {:?}",
            self.lane.name,
            beside.join(", "),
            self.frontier.example()
        )
    }
}
