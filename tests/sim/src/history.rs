//! The clients' calls and their outcomes, and the linearizability check of them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raftmap::check::{
    Call as Ask, CheckTally, KeyId, LinearizabilityCheckCounts, LinearizabilityVerdict, Operation,
    OperationHistory, Outcome, Reply, ValueFingerprint, run_linearizability_checkers,
};
use raftmap::lines;

/// Labels in the tally for the number of calls, of checks, and of inconclusive checks.
pub const CALLS_LABEL: &str = "calls";
pub const ORDER_CHECKS_LABEL: &str = "keys by order";
pub const WITNESS_CHECKS_LABEL: &str = "answers by witness";
pub const SEARCH_CHECKS_LABEL: &str = "windows by search";
pub const DIGEST_CHECKS_LABEL: &str = "states by digest";
pub const INCONCLUSIVE_WITNESS_CHECKS_LABEL: &str = "answers without an end";
pub const INCONCLUSIVE_SEARCH_CHECKS_LABEL: &str = "windows without an end";

/// Builds the linearizability checker's counts from `count`, which looks up a label for one world or for a tally.
pub fn checks_from_counts(count: impl Fn(&str) -> u64) -> LinearizabilityCheckCounts {
    let budget = |checks, unknown| CheckTally { checks: count(checks), unknown: count(unknown) };
    let (answers, windows) = (
        budget(WITNESS_CHECKS_LABEL, INCONCLUSIVE_WITNESS_CHECKS_LABEL),
        budget(SEARCH_CHECKS_LABEL, INCONCLUSIVE_SEARCH_CHECKS_LABEL),
    );
    LinearizabilityCheckCounts { ordered: count(ORDER_CHECKS_LABEL), answers, windows }
}

/// A call of a client.
#[derive(Clone, Debug)]
pub struct RecordedCall {
    pub client: u32,
    pub key: String,
    pub kind: RecordedCallKind,
    pub invoked: Duration,
    /// When the call returned; `None` if it never did.
    pub returned: Option<Duration>,
    pub outcome: RecordedOutcome,
}

/// The operation of a call. Tokens are unique.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RecordedCallKind {
    Append { token: String },
    Put { value: String },
    Compare { version: u64, value: String },
    Delete,
    Read,
}

/// The outcome of a call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RecordedOutcome {
    /// The call may or may not have taken effect.
    Unknown,
    /// The call has not taken effect, and never will.
    NotDone,
    /// The write took effect at `index`.
    Written { index: u64 },
    /// The delete took effect at `index`.
    Removed { index: u64, existed: bool },
    /// The compare-and-put found version `current` at `index`, and changed nothing.
    Mismatch { index: u64, current: u64 },
    /// The read found this version and value at `index`; `None` if the key was absent.
    Read { index: u64, found: Option<(u64, String)> },
}

impl RecordedOutcome {
    /// Returns whether the cluster executed the call and answered it.
    pub fn is_answer(&self) -> bool {
        !matches!(self, Self::Unknown | Self::NotDone)
    }
}

/// What the clients have learnt from their latest answers.
#[derive(Debug)]
pub struct LatestAnswers {
    /// The version of each key in the latest answer about it. The next compare-and-put expects this version.
    pub versions: BTreeMap<String, u64>,
    /// By client: the start time of its most recently answered call.
    pub call_starts: Vec<Duration>,
    /// The latest start time of any write that took effect and was acknowledged.
    write_start: Duration,
}

impl LatestAnswers {
    pub fn new(clients: usize) -> Self {
        Self {
            versions: BTreeMap::new(),
            call_starts: vec![Duration::ZERO; clients],
            write_start: Duration::ZERO,
        }
    }

    /// Records the start time of a call that has just been answered.
    pub fn record(&mut self, client_index: usize, call: &RecordedCall) {
        self.call_starts[client_index] = call.invoked;
        if matches!(call.outcome, RecordedOutcome::Written { .. } | RecordedOutcome::Removed { .. }) {
            self.write_start = self.write_start.max(call.invoked);
        }
    }

    /// Returns whether the client's most recently answered call began after `time`.
    pub fn has_call_after(&self, client_index: usize, time: Duration) -> bool {
        self.call_starts[client_index] > time
    }

    /// Returns whether an acknowledged write began after `time`.
    pub fn has_write_after(&self, time: Duration) -> bool {
        self.write_start > time
    }
}

/// The client id of the final reads.
const FINAL_READER: u32 = u32::MAX;

/// A final read of each key, with the value in `last`, the map at index `applied`.
pub fn final_reads(
    calls: &[RecordedCall],
    last: &BTreeMap<String, (u64, String)>,
    applied: u64,
) -> Vec<RecordedCall> {
    let ends = calls.iter().map(|call| call.returned.unwrap_or(call.invoked));
    let now = ends.max().unwrap_or_default() + Duration::from_nanos(1);
    let keys: BTreeSet<&String> = calls.iter().map(|call| &call.key).collect();
    let read = |key: &String| RecordedCall {
        client: FINAL_READER,
        key: key.clone(),
        kind: RecordedCallKind::Read,
        invoked: now,
        returned: Some(now),
        outcome: RecordedOutcome::Read { index: applied, found: last.get(key).cloned() },
    };
    keys.into_iter().map(read).collect()
}

/// Checks linearizability, including the [`final_reads`].
pub fn check_history(calls: &[RecordedCall]) -> LinearizabilityVerdict {
    let mut history = OperationHistory::default();
    for (number, call) in (1..).zip(calls) {
        let operation = to_checker_operation(number, call, history.intern_key(call.key.as_bytes()));
        let place = history.push(operation);
        if call.client == FINAL_READER {
            history.set_final_read(place, value_read(call).unwrap_or_default().as_bytes().to_vec());
        }
    }
    run_linearizability_checkers(&history)
}

/// The history in the JSON Lines format that `raftmap check` reads.
pub fn json_lines(calls: &[RecordedCall]) -> impl Iterator<Item = String> {
    let line = |(number, call): (u32, &RecordedCall)| {
        let value = match &call.kind {
            RecordedCallKind::Append { token: text }
            | RecordedCallKind::Put { value: text }
            | RecordedCallKind::Compare { value: text, .. } => Some(text.as_str()),
            RecordedCallKind::Delete => None,
            RecordedCallKind::Read => value_read(call),
        };
        // A line has the key itself and not its id, so any id will do.
        lines::operation_to_json_line(
            &to_checker_operation(number, call, KeyId(0)),
            call.key.as_bytes(),
            value.map(str::as_bytes),
        )
    };
    (1..).zip(calls).map(line)
}

/// The value that a read returned.
fn value_read(call: &RecordedCall) -> Option<&str> {
    match &call.outcome {
        RecordedOutcome::Read { found, .. } => found.as_ref().map(|(_, text)| text.as_str()),
        _ => None,
    }
}

fn to_checker_operation(number: u32, call: &RecordedCall, key: KeyId) -> Operation {
    let value = |text: &String| ValueFingerprint::of(text.as_bytes());
    let asked = match &call.kind {
        RecordedCallKind::Append { token } => Ask::Append(value(token)),
        RecordedCallKind::Put { value: text } => Ask::Put(value(text)),
        RecordedCallKind::Compare { version, value: text } => {
            Ask::Compare { version: *version, value: value(text) }
        }
        RecordedCallKind::Delete => Ask::Delete,
        RecordedCallKind::Read => Ask::Get,
    };
    let returned_ns = call.returned.unwrap_or(Duration::MAX).as_nanos() as u64;
    let done = |index: &u64, reply| Outcome::Done { returned_ns, index: *index, reply };
    let outcome = match &call.outcome {
        RecordedOutcome::Unknown => Outcome::Unknown,
        RecordedOutcome::NotDone => Outcome::Refused { returned_ns },
        RecordedOutcome::Written { index } => done(index, Reply::Stored { version: *index }),
        RecordedOutcome::Removed { index, existed } => done(index, Reply::Deleted { existed: *existed }),
        RecordedOutcome::Mismatch { index, current } => done(index, Reply::Mismatch { current: *current }),
        RecordedOutcome::Read { index, found: None } => done(index, Reply::Absent),
        RecordedOutcome::Read { index, found: Some((version, text)) } => {
            done(index, Reply::Found { version: *version, value: value(text) })
        }
    };
    let invoked_ns = call.invoked.as_nanos() as u64;
    Operation { client: call.client, number, key, call: asked, invoked_ns, outcome }
}
