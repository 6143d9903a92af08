//! Checks a key by the order that its values show. It does not use the log indexes that responses report.
//!
//! | key                        | its order                                            |
//! |----------------------------|------------------------------------------------------|
//! | a log: only appended to    | the tokens in its last value, one for each append     |
//! | a register: never appended to | the versions                                       |
//!
//! Either order gives an operation a *place*. An operation invoked after another had returned must not have an earlier place: see
//! [`RealTimeFloor`]. A key with both appends and puts, or with one token in two writes, shows no order and is left to the
//! other checkers.

use std::collections::{BTreeMap, BTreeSet};

use super::by_key::KeyHistory;
use super::content::{PrefixFingerprints, ValueFingerprint};
use super::findings::{ViolationKind, Violations};
use super::history::{Call, Operation, Outcome, Reply};
use super::real_time::RealTimeFloor;

/// Checks one key; `false` where it shows no order.
pub(super) fn check_key_order(key_history: &KeyHistory<'_>, findings: &mut Violations) -> bool {
    let writes = || key_history.operations.iter().filter(|operation| operation.is_write());
    let tokens: BTreeMap<ValueFingerprint, &Operation> =
        writes().filter_map(|write| Some((write.value_to_write()?, *write))).collect();
    let is_log = writes().all(|write| matches!(write.call, Call::Append(_)));
    let has_append = writes().any(|write| matches!(write.call, Call::Append(_)));
    let unique = tokens.len() == writes().filter(|write| write.value_to_write().is_some()).count();
    if !unique || tokens.contains_key(&ValueFingerprint::EMPTY) || has_append && !is_log {
        return false;
    }
    match has_append {
        true => AppendChecker::check(key_history, &tokens, findings),
        false => {
            check_register_key(key_history, &tokens, findings);
            true
        }
    }
}

/// A log's last value, split into tokens.
struct AppendChecker<'a> {
    key_history: &'a KeyHistory<'a>,
    last: &'a Operation,
    /// The first place of each token, counted from 1.
    positions: BTreeMap<ValueFingerprint, u64>,
    /// At each place: the append, and the log's value right after it.
    order: Vec<(&'a Operation, ValueFingerprint)>,
    /// The place whose append made this value of the log.
    ends: BTreeMap<ValueFingerprint, u64>,
    /// By place: the earliest time at which a client can have read the log that far, which is when all its tokens had been sent.
    sent: Vec<u64>,
}

impl<'a> AppendChecker<'a> {
    fn check(
        key_history: &'a KeyHistory<'a>,
        tokens: &BTreeMap<ValueFingerprint, &'a Operation>,
        findings: &mut Violations,
    ) -> bool {
        let Some((operation, last)) = key_history.last else { return false };
        let mut log = Self {
            key_history,
            last: operation,
            positions: BTreeMap::new(),
            order: Vec::new(),
            ends: BTreeMap::from([(ValueFingerprint::EMPTY, 0)]),
            sent: vec![0],
        };
        if !log.split_into_tokens(&last.value, tokens, findings) {
            return false;
        }
        log.check_final_value(tokens, findings);
        log.check_append_order(findings);
        log.check_reads(tokens, findings);
        true
    }

    /// `false` where the bytes can be read as tokens in two ways.
    fn split_into_tokens(
        &mut self,
        value: &[u8],
        tokens: &BTreeMap<ValueFingerprint, &'a Operation>,
        findings: &mut Violations,
    ) -> bool {
        let prefixes = PrefixFingerprints::of(value);
        let lengths: BTreeSet<u32> = tokens.keys().map(|token| token.length()).collect();
        let mut start = 0;
        let mut unknown_bytes = false;
        while (start as usize) < value.len() {
            let parts = lengths.iter().filter_map(|length| prefixes.substring(start, *length));
            let mut found = parts.filter_map(|part| Some((part, *tokens.get(&part)?)));
            let Some((token, append)) = found.next() else {
                if !unknown_bytes {
                    let name = &self.key_history.name;
                    findings
                        .note(ViolationKind::NeverSent, || format!("{name} has unsent data at byte {start}"));
                }
                start += 1;
                unknown_bytes = true;
                continue;
            };
            if found.next().is_some() {
                return false;
            }
            start += token.length();
            unknown_bytes = false;
            self.record_token(
                token,
                append,
                prefixes.prefix(start).unwrap_or(ValueFingerprint::EMPTY),
                findings,
            );
        }
        true
    }

    fn record_token(
        &mut self,
        token: ValueFingerprint,
        append: &'a Operation,
        end: ValueFingerprint,
        findings: &mut Violations,
    ) {
        self.order.push((append, end));
        let position = self.order.len() as u64;
        self.ends.insert(end, position);
        let latest = self.sent.last().copied().unwrap_or(0);
        self.sent.push(latest.max(append.invoked_ns));
        if *self.positions.entry(token).or_insert(position) != position {
            findings.note(ViolationKind::Doubled, || {
                format!("{append} appears in {} twice", self.key_history.name)
            });
        }
    }

    /// Every acknowledged token is in the last value, and no refused one.
    fn check_final_value(
        &self,
        tokens: &BTreeMap<ValueFingerprint, &'a Operation>,
        findings: &mut Violations,
    ) {
        let name = &self.key_history.name;
        for (token, append) in tokens {
            let is_there = self.positions.contains_key(token);
            match append.outcome {
                Outcome::Refused { .. } if is_there => {
                    findings.note(ViolationKind::NeverSent, || {
                        format!("{append} appears in {name} though it was refused")
                    });
                }
                Outcome::Done { returned_ns, .. } if !is_there && returned_ns < self.last.invoked_ns => {
                    findings.note(ViolationKind::Lost, || format!("{append} is not in {name}"));
                }
                Outcome::Unknown | Outcome::Refused { .. } | Outcome::Done { .. } => {}
            }
        }
    }

    /// A token that was acknowledged before another one was sent has the earlier place, and versions rise with places.
    fn check_append_order(&self, findings: &mut Violations) {
        let mut latest_invoked = 0;
        let mut highest_version = 0;
        for (position, (append, _)) in (1..).zip(&self.order) {
            if self.position_of(append) != Some(position) {
                continue;
            }
            if let Outcome::Done { returned_ns, reply: Reply::Stored { version }, .. } = append.outcome {
                if returned_ns < latest_invoked || version != 0 && version <= highest_version {
                    let name = &self.key_history.name;
                    findings
                        .note(ViolationKind::Reordered, || format!("{append} at place {position} of {name}"));
                }
                highest_version = highest_version.max(version);
            }
            latest_invoked = latest_invoked.max(append.invoked_ns);
        }
    }

    fn position_of(&self, append: &Operation) -> Option<u64> {
        self.positions.get(&append.value_to_write()?).copied()
    }

    fn check_reads(&self, tokens: &BTreeMap<ValueFingerprint, &'a Operation>, findings: &mut Violations) {
        let acknowledged = tokens.values().filter(|append| append.reply().is_some());
        let mut steps: Vec<(u64, u64)> = acknowledged
            .filter_map(|append| Some((append.returned_ns()?, self.position_of(append)?)))
            .collect();
        let mut placed = Vec::new();
        for read in &self.key_history.operations {
            let Outcome::Done { returned_ns, .. } = read.outcome else { continue };
            let Some((version, value)) = read.reply().and_then(read_result) else { continue };
            match self.ends.get(&value) {
                Some(position) => placed.push((*read, returned_ns, version, *position)),
                // A read concurrent with the last get may have seen a longer value.
                None if returned_ns >= self.last.invoked_ns => {}
                None => findings.note(ViolationKind::TornRead, || {
                    let length = value.length();
                    let name = &self.key_history.name;
                    format!("{length} bytes of {name}, not a prefix of its last value, by {read}")
                }),
            }
        }
        steps.extend(placed.iter().map(|(_, returned_ns, _, position)| (*returned_ns, *position)));
        let floor = RealTimeFloor::new(steps);
        for (read, returned_ns, version, position) in placed {
            self.check_read(
                read,
                returned_ns,
                (version, position),
                floor.for_invocation_at(read.invoked_ns),
                findings,
            );
        }
    }

    fn check_read(
        &self,
        read: &Operation,
        returned_ns: u64,
        (version, position): (u64, u64),
        least: u64,
        findings: &mut Violations,
    ) {
        let name = &self.key_history.name;
        // `check_final_value` has counted what the last get lacks.
        let is_last = *read == *self.last;
        if position < least && !is_last {
            findings.note(ViolationKind::StaleRead, || {
                format!("{position} tokens of {name}, {least} were known before, by {read}")
            });
        }
        if self.sent.get(position as usize).is_some_and(|sent| *sent > returned_ns) {
            findings.note(ViolationKind::NeverSent, || {
                format!("{position} tokens of {name}, read before the last was sent, by {read}")
            });
        }
        // A log whose last token was acknowledged has the version that the acknowledgement named.
        let append = position.checked_sub(1).and_then(|before| self.order.get(before as usize));
        if let Some(Reply::Stored { version: named }) = append.and_then(|(append, _)| append.reply())
            && !is_last
            && named != version
            && named != 0
            && version != 0
        {
            findings.note(ViolationKind::TornRead, || {
                format!("{name} at version {version}, acknowledged as {named}, by {read}")
            });
        }
    }
}

/// The version and value that a get returned; 0 and empty if the key was absent.
fn read_result(reply: Reply) -> Option<(u64, ValueFingerprint)> {
    match reply {
        Reply::Absent => Some((0, ValueFingerprint::EMPTY)),
        Reply::Found { version, value } => Some((version, value)),
        Reply::Stored { .. } | Reply::Mismatch { .. } | Reply::Deleted { .. } => None,
    }
}

/// The version that a response proves the key to have had.
fn version_of(reply: Reply) -> Option<u64> {
    match reply {
        Reply::Stored { version } | Reply::Mismatch { current: version } | Reply::Found { version, .. } => {
            Some(version).filter(|version| *version != 0)
        }
        Reply::Deleted { .. } | Reply::Absent => None,
    }
}

fn check_register_key(
    key_history: &KeyHistory<'_>,
    tokens: &BTreeMap<ValueFingerprint, &Operation>,
    findings: &mut Violations,
) {
    let name = &key_history.name;
    let mut versions = WrittenVersions::default();
    let mut steps = Vec::new();
    for operation in &key_history.operations {
        let Outcome::Done { returned_ns, reply, .. } = operation.outcome else { continue };
        let Some(version) = version_of(reply) else { continue };
        steps.push((returned_ns, version));
        if let (Reply::Stored { .. }, Some(token)) = (reply, operation.value_to_write()) {
            versions.record_version(name, token, operation, version, findings);
        }
    }
    let floor = RealTimeFloor::new(steps);
    let removed = key_history.operations.iter().any(|operation| operation.call == Call::Delete);
    for operation in &key_history.operations {
        let Outcome::Done { returned_ns, reply, .. } = operation.outcome else { continue };
        let least = floor.for_invocation_at(operation.invoked_ns);
        let version = match reply {
            Reply::Stored { version: 0 } | Reply::Deleted { .. } => continue,
            Reply::Stored { version } => {
                if version <= least {
                    findings.note(ViolationKind::Reordered, || {
                        format!("{operation} as version {version} of {name}")
                    });
                }
                continue;
            }
            Reply::Found { version: 0, .. } => continue,
            Reply::Mismatch { current: 0 } | Reply::Absent if removed => {
                continue;
            }
            Reply::Mismatch { current } => current,
            Reply::Absent => 0,
            Reply::Found { version, value } => {
                let read = ObservedRead { returned_ns, version, value };
                check_read_value(name, tokens, &read, &mut versions, findings);
                version
            }
        };
        if version < least {
            let is_last = key_history.last.is_some_and(|(last, _)| last == *operation);
            let kind = if is_last { ViolationKind::Lost } else { ViolationKind::StaleRead };
            findings.note(kind, || {
                format!("{name} at version {version}, {least} was known before, by {operation}")
            });
        }
    }
}

struct ObservedRead {
    returned_ns: u64,
    version: u64,
    value: ValueFingerprint,
}

fn check_read_value(
    name: &str,
    tokens: &BTreeMap<ValueFingerprint, &Operation>,
    read: &ObservedRead,
    versions: &mut WrittenVersions,
    findings: &mut Violations,
) {
    match tokens.get(&read.value) {
        None => findings
            .note(ViolationKind::NeverSent, || format!("a value of {} bytes in {name}", read.value.length())),
        Some(write)
            if matches!(write.outcome, Outcome::Refused { .. })
                || matches!(write.reply(), Some(Reply::Mismatch { .. }))
                || write.invoked_ns > read.returned_ns =>
        {
            findings.note(ViolationKind::NeverSent, || format!("{write} in {name}, refused or not sent yet"));
        }
        Some(write) => versions.record_version(name, read.value, write, read.version, findings),
    }
}

/// A token is put once, so it has one version, and a version has one token.
#[derive(Default)]
struct WrittenVersions {
    of: BTreeMap<ValueFingerprint, u64>,
    owner: BTreeMap<u64, ValueFingerprint>,
    reported: BTreeSet<ValueFingerprint>,
}

impl WrittenVersions {
    fn record_version(
        &mut self,
        name: &str,
        token: ValueFingerprint,
        write: &Operation,
        version: u64,
        findings: &mut Violations,
    ) {
        let known = *self.of.entry(token).or_insert(version);
        if known != version {
            // Many reads may see the same second version: it is one fault.
            if self.reported.insert(token) {
                let description = || format!("{write} in {name} at version {version} and at version {known}");
                findings.note(ViolationKind::Doubled, description);
            }
            return;
        }
        let owner = *self.owner.entry(version).or_insert(token);
        if owner != token {
            findings.note(ViolationKind::TornRead, || {
                format!("{name} at version {version} is {write} and another")
            });
        }
    }
}
