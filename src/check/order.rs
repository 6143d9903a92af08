//! The order checker: checks a key against the order of writes that its values and versions reveal.
//!
//! This checker needs no search, and does not use the log indexes that responses report. It relies on every write of a
//! key having a unique value, its *token*, so that a read shows which writes it saw. It handles two kinds of key, and
//! gives each operation a *position* in the key's order:
//!
//! - A *log* is a key that is only appended to. (It has nothing to do with the Raft log.) Its final value lists all
//!   tokens in the order of their appends. The position of an append is the number of its token, counted from 1, and
//!   the position of a read is the number of tokens that it saw.
//! - A *register* is a key that is never appended to. The position of an operation is the version that it stored or
//!   saw.
//!
//! An operation that was invoked after another had returned must not have an earlier position: see [`RealTimeFloor`].
//!
//! For example, suppose that the final value of a log is `a;b;c;`. A read of `a;b;` has position 2. That read is stale
//! if the append of `c;` had returned before the read began. A read of `a;c;` is torn, because the log never had that
//! value.
//!
//! A key with both appends and other writes, or with one token in two writes, reveals no order. Such a key is left to
//! the other checkers.

use std::collections::{BTreeMap, BTreeSet};

use super::by_key::KeyHistory;
use super::content::{PrefixFingerprints, ValueFingerprint};
use super::findings::{ViolationKind, Violations};
use super::history::{Call, Operation, Outcome, Reply};
use super::real_time::RealTimeFloor;

/// Checks one key, and adds its violations to `findings`. Returns `false` if the key reveals no order to check.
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

/// Checks a log against its final value, split into tokens.
struct AppendChecker<'a> {
    key_history: &'a KeyHistory<'a>,
    /// The get that read the final value.
    last: &'a Operation,
    /// The position of each token in the final value. A token that appears twice has its first position here.
    positions: BTreeMap<ValueFingerprint, u64>,
    /// For each position from 1 on: the append, and the log's value right after that append.
    order: Vec<(&'a Operation, ValueFingerprint)>,
    /// The position at which the log had each of its values. The empty value has position 0.
    ends: BTreeMap<ValueFingerprint, u64>,
    /// For each position from 0 on: the time by which all tokens up to that position had been sent. No read can have
    /// seen that many tokens earlier.
    sent: Vec<u64>,
}

impl<'a> AppendChecker<'a> {
    /// Checks a log, given the append of each of its `tokens`. Returns `false` if the log has no final read, or if its
    /// final value is ambiguous.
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

    /// Splits the final `value` into tokens, and records their positions. Returns `false` if more than one token
    /// matches at some offset, so that the order is ambiguous.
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
            // Tokens have no delimiter, so try every length that a token has.
            let parts = lengths.iter().filter_map(|length| prefixes.substring(start, *length));
            let mut found = parts.filter_map(|part| Some((part, *tokens.get(&part)?)));
            let Some((token, append)) = found.next() else {
                // No token begins here. Skip the byte, and report each run of such bytes once.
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

    /// Gives the next position to `token`, which `append` wrote. `end` is the log's value up to and including the
    /// token.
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

    /// Checks that the final value has every token that was acknowledged before the final read began, and no token that
    /// was refused.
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

    /// Checks the order of the tokens in the final value. A token that was acknowledged before another token was sent
    /// must come first, and versions must rise with positions.
    fn check_append_order(&self, findings: &mut Violations) {
        let mut latest_invoked = 0;
        let mut highest_version = 0;

        for (position, (append, _)) in (1..).zip(&self.order) {
            // Skip the second occurrence of a token, which has been reported already.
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

    /// Returns the position of the token of `append`, or `None` if the final value lacks that token.
    fn position_of(&self, append: &Operation) -> Option<u64> {
        self.positions.get(&append.value_to_write()?).copied()
    }

    /// Checks that every read saw a prefix of the final value, and that its position agrees with real time.
    fn check_reads(&self, tokens: &BTreeMap<ValueFingerprint, &'a Operation>, findings: &mut Violations) {
        // Collect the return time and the position of every acknowledged append.
        let acknowledged = tokens.values().filter(|append| append.reply().is_some());
        let mut steps: Vec<(u64, u64)> = acknowledged
            .filter_map(|append| Some((append.returned_ns()?, self.position_of(append)?)))
            .collect();

        // Find the position of every read.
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

        // An earlier read raises the floor for later reads, just as an append does.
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

    /// Checks one read, which saw `position` tokens at `version`. `least` is the number of tokens that were known to be
    /// in the log when the read began.
    fn check_read(
        &self,
        read: &Operation,
        returned_ns: u64,
        (version, position): (u64, u64),
        least: u64,
        findings: &mut Violations,
    ) {
        let name = &self.key_history.name;

        // The read must see all that was known. `check_final_value` has already reported what the final read lacks.
        let is_last = *read == *self.last;
        if position < least && !is_last {
            findings.note(ViolationKind::StaleRead, || {
                format!("{position} tokens of {name}, {least} were known before, by {read}")
            });
        }

        // The read cannot see a token that was sent only after it returned.
        if self.sent.get(position as usize).is_some_and(|sent| *sent > returned_ns) {
            findings.note(ViolationKind::NeverSent, || {
                format!("{position} tokens of {name}, read before the last was sent, by {read}")
            });
        }

        // The read must see the version with which the append of its last token was acknowledged.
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

/// Returns the version and the value that a get read, which are 0 and empty for an absent key. Returns `None` for the
/// reply to a write.
fn read_result(reply: Reply) -> Option<(u64, ValueFingerprint)> {
    match reply {
        Reply::Absent => Some((0, ValueFingerprint::EMPTY)),
        Reply::Found { version, value } => Some((version, value)),
        Reply::Stored { .. } | Reply::Mismatch { .. } | Reply::Deleted { .. } => None,
    }
}

/// Returns the version that a response proves the key to have had, or `None` if it reports no version.
fn version_of(reply: Reply) -> Option<u64> {
    match reply {
        Reply::Stored { version } | Reply::Mismatch { current: version } | Reply::Found { version, .. } => {
            Some(version).filter(|version| *version != 0)
        }
        Reply::Deleted { .. } | Reply::Absent => None,
    }
}

/// Checks a register, given the write of each of its `tokens`. Versions must agree with real time, and each version
/// must belong to exactly one token.
fn check_register_key(
    key_history: &KeyHistory<'_>,
    tokens: &BTreeMap<ValueFingerprint, &Operation>,
    findings: &mut Violations,
) {
    let name = &key_history.name;

    // First pass: collect when each version became known, and which token each acknowledged write stored under it.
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

    // Second pass: compare each response with the highest version that was known when its operation began.
    let removed = key_history.operations.iter().any(|operation| operation.call == Call::Delete);
    for operation in &key_history.operations {
        let Outcome::Done { returned_ns, reply, .. } = operation.outcome else { continue };
        let least = floor.for_invocation_at(operation.invoked_ns);
        let version = match reply {
            Reply::Stored { version: 0 } | Reply::Deleted { .. } => continue,
            Reply::Stored { version } => {
                // A write must get a version above all known versions.
                if version <= least {
                    findings.note(ViolationKind::Reordered, || {
                        format!("{operation} as version {version} of {name}")
                    });
                }
                continue;
            }
            Reply::Found { version: 0, .. } => continue,
            // An absent key has no version to compare, and a delete may explain the absence.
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

/// The response to a get that found a register.
struct ObservedRead {
    returned_ns: u64,
    version: u64,
    value: ValueFingerprint,
}

/// Checks that the value of `read` comes from a write that can have taken effect before the read returned, and records
/// the value's version. `name` is the key.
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

/// The pairing of a register's tokens with its versions. Each token is written once, so it must have one version, and
/// each version must have one token.
#[derive(Default)]
struct WrittenVersions {
    /// The first version at which each token was seen.
    of: BTreeMap<ValueFingerprint, u64>,
    /// The first token that was seen at each version.
    owner: BTreeMap<u64, ValueFingerprint>,
    /// The tokens that have been reported for having two versions.
    reported: BTreeSet<ValueFingerprint>,
}

impl WrittenVersions {
    /// Records that the key `name` held `token`, which `write` stored, at `version`. Reports a violation if the token
    /// or the version is already paired differently.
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
            // Many reads may see the same second version. Report it once.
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
