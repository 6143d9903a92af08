//! The witness checker uses the log index in each response. The indexes must agree with real time, and replaying a key's writes
//! in index order must reproduce the responses. The other checkers do not trust the indexes.

use super::budget::CheckTally;
use super::by_key::{AppendedValues, KeyHistory};
use super::findings::{ViolationKind, Violations};
use super::frontier::{LinearizationFrontier, PendingOperation, ResponseCheck};
use super::history::{Call, Operation, OperationHistory, Outcome, Reply};
use super::model::{ModelKeyState, ModelKeyVersion};
use super::real_time::RealTimeFloor;

/// The maximum number of indeterminate writes (those without a response) tracked per key. Each takes one bit of a mask, as does
/// the operation being checked.
const UNKNOWN_OUTCOMES_MAX: u32 = 63;

/// An operation invoked after another had returned must have a higher index; a read may have the same. No two writes share an
/// index, and a key's version is the index of its last change.
pub(super) fn check_index_order(history: &OperationHistory, findings: &mut Violations) {
    let operations = history.operations();
    let steps = operations.iter().filter_map(|done| Some((done.returned_ns()?, done.log_index()?))).collect();
    let floor = RealTimeFloor::new(steps);
    let mut writes = Vec::new();
    for operation in operations {
        let Some(index) = operation.log_index() else { continue };
        let least = floor.for_invocation_at(operation.invoked_ns) + u64::from(operation.is_write());
        if index < least {
            let kind = if operation.is_write() { ViolationKind::Reordered } else { ViolationKind::StaleRead };
            findings.note(kind, || format!("{operation} at index {index}, expected at least {least}"));
        }
        if operation.is_write() {
            writes.push((index, operation));
        }
        check_version_at_index(operation, index, findings);
    }
    writes.sort_by_key(|(index, _)| *index);
    for pair in writes.windows(2) {
        if let [(index, one), (other, another)] = pair
            && index == other
        {
            findings.note(ViolationKind::Reordered, || format!("{one} and {another} both at index {index}"));
        }
    }
}

fn check_version_at_index(operation: &Operation, index: u64, findings: &mut Violations) {
    match operation.reply() {
        Some(Reply::Stored { version }) if version != 0 && version != index => {
            findings.note(ViolationKind::Reordered, || {
                format!("{operation} at index {index} as version {version}")
            });
        }
        Some(Reply::Found { version, .. }) if version > index => {
            findings.note(ViolationKind::NeverSent, || {
                format!("{operation} saw version {version} in the state at index {index}")
            });
        }
        Some(
            Reply::Stored { .. }
            | Reply::Mismatch { .. }
            | Reply::Deleted { .. }
            | Reply::Absent
            | Reply::Found { .. },
        )
        | None => {}
    }
}

/// Replays one key in log order. Counts the responses that have an index.
pub(super) fn check_in_log_order(
    key_history: &KeyHistory<'_>,
    possible_values: Option<&AppendedValues>,
    findings: &mut Violations,
) -> CheckTally {
    let mut placed: Vec<(u64, &Operation)> =
        key_history.operations.iter().filter_map(|done| Some((done.log_index()?, *done))).collect();
    // A read at index n sees the write at n.
    placed.sort_by_key(|(index, operation)| (*index, !operation.is_write()));
    let checks = placed.len() as u64;
    let mut replay = LogOrderReplay::new(key_history, possible_values);
    for (before, (index, operation)) in (0..).zip(placed) {
        if !replay.check_response(&with_version_at(operation, index), index, findings) {
            replay.unchecked_responses += checks - before;
            break;
        }
    }
    CheckTally { checks, unknown: replay.unchecked_responses }
}

struct LogOrderReplay<'a> {
    key_history: &'a KeyHistory<'a>,
    frontier: LinearizationFrontier<'a>,
    /// Indeterminate writes not yet invoked, the earliest last.
    not_yet_invoked: Vec<Operation>,
    /// Indeterminate writes that may have taken effect by now.
    unknown: Vec<PendingOperation>,
    free: u64,
    unchecked_responses: u64,
}

impl<'a> LogOrderReplay<'a> {
    fn new(key_history: &'a KeyHistory<'a>, possible_values: Option<&'a AppendedValues>) -> Self {
        // A write whose response has no index counts as indeterminate.
        let unplaced = |operation: &Operation| {
            let may_be = !matches!(operation.outcome, Outcome::Refused { .. });
            (may_be && operation.is_write() && operation.log_index().is_none())
                .then_some(Operation { outcome: Outcome::Unknown, ..*operation })
        };
        let mut not_yet_invoked: Vec<Operation> =
            key_history.operations.iter().filter_map(|write| unplaced(write)).collect();
        not_yet_invoked.sort_by_key(|operation| std::cmp::Reverse(operation.invoked_ns));
        let frontier = LinearizationFrontier::new(ModelKeyState::INITIAL, possible_values);
        let free = u64::MAX >> (u64::BITS - UNKNOWN_OUTCOMES_MAX);
        Self { key_history, frontier, not_yet_invoked, unknown: Vec::new(), free, unchecked_responses: 0 }
    }

    /// `false`: the rest of the key cannot be checked, see [`track_unknown_writes`](Self::track_unknown_writes).
    fn check_response(&mut self, operation: &Operation, index: u64, findings: &mut Violations) -> bool {
        if !self.track_unknown_writes(operation.returned_ns().unwrap_or(u64::MAX)) {
            return false;
        }
        self.frontier.reset_budget();
        let target = PendingOperation { bit: 1 << UNKNOWN_OUTCOMES_MAX, operation: *operation };
        match self.frontier.check_response(target, &self.unknown) {
            ResponseCheck::Explained => {
                let bits = self.unknown.iter().fold(0, |bits, pending| bits | pending.bit);
                let done = self.frontier.retire_applied(bits);
                self.unknown.retain(|pending| pending.bit & done == 0);
                self.free |= done;
            }
            ResponseCheck::Impossible => {
                let state = self.frontier.any_state().unwrap_or(ModelKeyState::Any);
                findings
                    .note(classify_violation(state, operation), || self.describe(index, operation, state));
                self.reset_state_from_response(operation);
            }
            ResponseCheck::OutOfBudget => {
                self.unchecked_responses += 1;
                self.reset_state_from_response(operation);
            }
        }
        true
    }

    /// Adds the indeterminate writes invoked by `returned_ns`, which may have taken effect. `false`: too many to track.
    fn track_unknown_writes(&mut self, returned_ns: u64) -> bool {
        while let Some(next) = self.not_yet_invoked.pop_if(|next| next.invoked_ns <= returned_ns) {
            let bit = self.free & self.free.wrapping_neg();
            if bit == 0 {
                return false;
            }
            self.free &= !bit;
            self.unknown.push(PendingOperation { bit, operation: next });
        }
        true
    }

    /// Continues from the state that the response implies, even if it contradicts the previous state.
    fn reset_state_from_response(&mut self, operation: &Operation) {
        self.frontier.restart(ModelKeyState::Any.step(operation).unwrap_or(ModelKeyState::Any));
    }

    fn describe(&self, index: u64, operation: &Operation, state: ModelKeyState) -> String {
        let name = &self.key_history.name;
        let reply = operation.reply();
        let reported = reply.map_or(String::new(), |reply| format!("{reply:?}"));
        format!("{operation} at index {index} of {name} got {reported}, but the state was {state:?}")
    }
}

/// The operation, with the version that it stored set to its log index.
fn with_version_at(operation: &Operation, index: u64) -> Operation {
    match operation.outcome {
        Outcome::Done { returned_ns, index: reported, reply: Reply::Stored { .. } } => Operation {
            outcome: Outcome::Done { returned_ns, index: reported, reply: Reply::Stored { version: index } },
            ..*operation
        },
        Outcome::Done { .. } | Outcome::Unknown | Outcome::Refused { .. } => *operation,
    }
}

/// Classifies a response that no order explains.
fn classify_violation(state: ModelKeyState, operation: &Operation) -> ViolationKind {
    match (operation.call, operation.reply(), state) {
        (Call::Put(_) | Call::Append(_), _, _) => ViolationKind::Reordered,
        (Call::Compare { .. } | Call::Delete, _, _) => ViolationKind::Miscompared,
        (Call::Get, Some(Reply::Found { version, .. }), _) if version < state.least_version() => {
            ViolationKind::StaleRead
        }
        (
            Call::Get,
            Some(Reply::Absent),
            ModelKeyState::Present { version: ModelKeyVersion::Known(_), .. },
        ) => ViolationKind::StaleRead,
        (Call::Get, _, _) => ViolationKind::TornRead,
    }
}
