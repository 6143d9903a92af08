//! The witness checker: verifies the order of operations that the map itself has reported.
//!
//! A response carries a log index: the index of the write, or of the state that was read. These indexes are a *witness*
//! of linearizability, because they claim one specific order. The other checkers do not trust them. This checker
//! verifies the claim in two steps:
//!
//! 1. [`check_index_order`] checks that the indexes agree with real time, across all keys.
//! 2. [`check_in_log_order`] replays the operations of one key in index order, and checks that the sequential model
//!    reproduces every response.
//!
//! An *indeterminate* write is a write that was not refused but has no known index, usually because its response never
//! came. It may have taken effect at any time after its invocation, or never. The replay therefore keeps a
//! [`LinearizationFrontier`], the set of all states that the key can be in, instead of a single state.
//!
//! For example, a put of `a` is acknowledged at index 5, and a put of `b` times out. A get at index 9 may return `a` or
//! `b`. If it returns `b`, the second put has taken effect, and a get at index 12 must not return `a`.

use super::budget::CheckTally;
use super::by_key::{AppendedValues, KeyHistory};
use super::findings::{ViolationKind, Violations};
use super::frontier::{LinearizationFrontier, PendingOperation, ResponseCheck};
use super::history::{Call, Operation, OperationHistory, Outcome, Reply};
use super::model::{ModelKeyState, ModelKeyVersion};
use super::real_time::RealTimeFloor;

/// The maximum number of indeterminate writes that are tracked for a key at one time. Each takes one bit of a 64-bit
/// mask, and the last bit is for the operation that is being checked.
const INDETERMINATE_WRITES_MAX: u32 = 63;

/// Checks that the log indexes of all responses agree with real time, with each other, and with the reported versions.
pub(super) fn check_index_order(history: &OperationHistory, findings: &mut Violations) {
    let operations = history.operations();
    // An operation's floor is the highest index that had been returned before its invocation. A write must have a
    // higher index than its floor. A read may have the same index.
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

    // No two writes may share an index.
    writes.sort_by_key(|(index, _)| *index);
    for pair in writes.windows(2) {
        if let [(index, one), (other, another)] = pair
            && index == other
        {
            findings.note(ViolationKind::Reordered, || format!("{one} and {another} both at index {index}"));
        }
    }
}

/// Checks the version in a response against its log index. A key's version is the index of its last change, so a write
/// must store at exactly `index`, and a read cannot see a version above `index`.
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

/// Replays the operations of one key in log order. Each response with a log index counts as one check in the returned
/// tally.
///
/// `possible_values` narrows the replay of a key that is only appended to.
pub(super) fn check_in_log_order(
    key_history: &KeyHistory<'_>,
    possible_values: Option<&AppendedValues>,
    findings: &mut Violations,
) -> CheckTally {
    let mut placed: Vec<(u64, &Operation)> =
        key_history.operations.iter().filter_map(|done| Some((done.log_index()?, *done))).collect();
    // A read at index n sees the write at n, so the write sorts first.
    placed.sort_by_key(|(index, operation)| (*index, !operation.is_write()));

    let checks = placed.len() as u64;
    let mut replay = LogOrderReplay::new(key_history, possible_values);
    for (checked_count, (index, operation)) in (0..).zip(placed) {
        let may_continue = replay.check_response(&with_version_at(operation, index), index, findings);
        if !may_continue {
            // Too many writes are indeterminate. This response and all later ones stay unchecked.
            replay.unchecked_responses += checks - checked_count;
            break;
        }
    }

    CheckTally { checks, unknown: replay.unchecked_responses }
}

/// The state of the replay of one key.
struct LogOrderReplay<'a> {
    key_history: &'a KeyHistory<'a>,
    /// The states that the key can be in after the responses so far.
    frontier: LinearizationFrontier<'a>,
    /// The indeterminate writes whose invocation the replay has not reached yet. The earliest is last, to be popped
    /// first.
    not_yet_invoked: Vec<Operation>,
    /// The indeterminate writes that may have taken effect by now. The frontier knows each of them by one bit of a
    /// mask.
    indeterminate: Vec<PendingOperation>,
    /// The mask of the bits that no write in `indeterminate` uses.
    free_bits: u64,
    /// The number of responses that could be neither explained nor refuted.
    unchecked_responses: u64,
}

impl<'a> LogOrderReplay<'a> {
    /// Starts a replay from an absent key.
    fn new(key_history: &'a KeyHistory<'a>, possible_values: Option<&'a AppendedValues>) -> Self {
        // A write whose response has no index counts as indeterminate, so its response is dropped.
        let mut not_yet_invoked = Vec::new();
        for &operation in &key_history.operations {
            let is_refused = matches!(operation.outcome, Outcome::Refused { .. });
            if operation.is_write() && !is_refused && operation.log_index().is_none() {
                not_yet_invoked.push(Operation { outcome: Outcome::Unknown, ..*operation });
            }
        }
        not_yet_invoked.sort_by_key(|operation| std::cmp::Reverse(operation.invoked_ns));

        let frontier = LinearizationFrontier::new(ModelKeyState::INITIAL, possible_values);
        // All bits but the highest are free.
        let free_bits = u64::MAX >> (u64::BITS - INDETERMINATE_WRITES_MAX);
        Self {
            key_history,
            frontier,
            not_yet_invoked,
            indeterminate: Vec::new(),
            free_bits,
            unchecked_responses: 0,
        }
    }

    /// Checks the response to `operation`, which is the next in log order. Returns `false` if too many writes are
    /// indeterminate, so that the rest of the key's history cannot be checked.
    fn check_response(&mut self, operation: &Operation, index: u64, findings: &mut Violations) -> bool {
        let returned_ns = operation.returned_ns().unwrap_or(u64::MAX);
        let are_all_tracked = self.track_indeterminate_writes(returned_ns);
        if !are_all_tracked {
            return false;
        }

        // Each response has a budget of its own, and uses the highest bit.
        self.frontier.reset_budget();
        let target = PendingOperation { bit: 1 << INDETERMINATE_WRITES_MAX, operation: *operation };
        match self.frontier.check_response(target, &self.indeterminate) {
            ResponseCheck::Explained => {
                // A write that has taken effect in every possible state needs no more tracking. Free its bit.
                let bits = self.indeterminate.iter().fold(0, |bits, pending| bits | pending.bit);
                let applied = self.frontier.retire_applied(bits);
                self.indeterminate.retain(|pending| pending.bit & applied == 0);
                self.free_bits |= applied;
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

    /// Starts to track the indeterminate writes that were invoked by `returned_ns`, because they may have taken effect
    /// by then. Returns `false` if there are too many to track.
    fn track_indeterminate_writes(&mut self, returned_ns: u64) -> bool {
        while let Some(next) = self.not_yet_invoked.pop_if(|next| next.invoked_ns <= returned_ns) {
            // Take the lowest free bit.
            let bit = self.free_bits & self.free_bits.wrapping_neg();
            if bit == 0 {
                return false;
            }

            self.free_bits &= !bit;
            self.indeterminate.push(PendingOperation { bit, operation: next });
        }
        true
    }

    /// Continues from the state that the response to `operation` implies, even if that contradicts the previous state.
    /// Otherwise one wrong response would make all later responses look wrong too.
    fn reset_state_from_response(&mut self, operation: &Operation) {
        self.frontier.restart(ModelKeyState::Any.step(operation).unwrap_or(ModelKeyState::Any));
    }

    /// Describes a response that is impossible in `state`.
    fn describe(&self, index: u64, operation: &Operation, state: ModelKeyState) -> String {
        let name = &self.key_history.name;
        let reply = operation.reply();
        let reported = reply.map_or(String::new(), |reply| format!("{reply:?}"));
        format!("{operation} at index {index} of {name} got {reported}, but the state was {state:?}")
    }
}

/// Returns `operation` with the version that it stored set to `index`, in case the response did not report a version.
/// Any other operation is returned unchanged.
fn with_version_at(operation: &Operation, index: u64) -> Operation {
    match operation.outcome {
        Outcome::Done { returned_ns, index: reported, reply: Reply::Stored { .. } } => Operation {
            outcome: Outcome::Done { returned_ns, index: reported, reply: Reply::Stored { version: index } },
            ..*operation
        },
        Outcome::Done { .. } | Outcome::Unknown | Outcome::Refused { .. } => *operation,
    }
}

/// Returns the kind of violation for a response that no order explains. `state` is one of the states that the key could
/// have been in.
fn classify_violation(state: ModelKeyState, operation: &Operation) -> ViolationKind {
    match (operation.call, operation.reply(), state) {
        (Call::Put(_) | Call::Append(_), _, _) => ViolationKind::Reordered,
        (Call::Compare { .. } | Call::Delete, _, _) => ViolationKind::Miscompared,
        // A get is stale if it saw an older version, or missed a key that certainly exists.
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
