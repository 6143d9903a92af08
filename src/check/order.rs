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
//! A key's *version* is the Raft index of its last change, and 0 in a response means that none was reported. Values are
//! compared by their fingerprints, a length and a hash.
//!
//! An operation's *floor* is the highest position among the operations that had returned before it was invoked. Real
//! time forbids a position below the floor: see [`RealTimeFloor`].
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

/// The write of each token of a key.
type WritesByToken<'a> = BTreeMap<ValueFingerprint, &'a Operation>;

/// Checks one key, and adds its violations to `findings`. Returns `false` if the key reveals no order to check.
pub(super) fn check_key_order(key_history: &KeyHistory<'_>, findings: &mut Violations) -> bool {
    let writes = || key_history.operations.iter().filter(|operation| operation.is_write());
    let tokens: WritesByToken<'_> =
        writes().filter_map(|write| Some((write.value_to_write()?, *write))).collect();

    // Each write must be recognizable by its token.
    let storing_writes = writes().filter(|write| write.value_to_write().is_some()).count();
    if tokens.len() != storing_writes || tokens.contains_key(&ValueFingerprint::EMPTY) {
        return false;
    }

    let has_append = writes().any(|write| matches!(write.call, Call::Append(_)));
    if !has_append {
        check_register_key(key_history, &tokens, findings);
        return true;
    }

    let is_log = writes().all(|write| matches!(write.call, Call::Append(_)));
    if !is_log {
        return false;
    }
    LogChecker::check(key_history, &tokens, findings)
}

/// A get that saw a prefix of a log's final value.
struct LogRead<'a> {
    operation: &'a Operation,
    returned_ns: u64,
    /// The version that the get saw, or 0 if the log was absent or the version was not reported.
    version: u64,
    /// The number of tokens that the get saw.
    position: u64,
}

/// Checks a log against its final value, split into tokens.
struct LogChecker<'a> {
    key_history: &'a KeyHistory<'a>,
    /// The get that read the final value.
    final_read: &'a Operation,
    /// The position of each token in the final value. A token that appears twice has its first position here.
    token_positions: BTreeMap<ValueFingerprint, u64>,
    /// The append at each position, from position 1 on.
    appends: Vec<&'a Operation>,
    /// The position at which the log had each of its values. For the final value `a;b;`, the empty value has position
    /// 0, `a;` has position 1, and `a;b;` has position 2.
    prefix_positions: BTreeMap<ValueFingerprint, u64>,
    /// For each position from 0 on: the time by which all tokens up to that position had been sent. No read can have
    /// seen that many tokens earlier.
    sent_by_ns: Vec<u64>,
}

impl<'a> LogChecker<'a> {
    /// Checks a log, given the append of each of its `tokens`. Returns `false` if the log has no final read, or if its
    /// final value is ambiguous.
    fn check(key_history: &'a KeyHistory<'a>, tokens: &WritesByToken<'a>, findings: &mut Violations) -> bool {
        let Some((operation, final_read)) = key_history.final_read else { return false };

        let mut log = Self {
            key_history,
            final_read: operation,
            token_positions: BTreeMap::new(),
            appends: Vec::new(),
            prefix_positions: BTreeMap::from([(ValueFingerprint::EMPTY, 0)]),
            sent_by_ns: vec![0],
        };
        let is_unambiguous = log.split_into_tokens(&final_read.value, tokens, findings);
        if !is_unambiguous {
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
        tokens: &WritesByToken<'a>,
        findings: &mut Violations,
    ) -> bool {
        let prefixes = PrefixFingerprints::of(value);
        let lengths: BTreeSet<u32> = tokens.keys().map(|token| token.length()).collect();

        let mut start = 0;
        let mut is_skipping = false;
        while (start as usize) < value.len() {
            // Tokens have no delimiter, so try every length that a token has.
            let parts = lengths.iter().filter_map(|length| prefixes.substring(start, *length));
            let mut found = parts.filter_map(|part| Some((part, *tokens.get(&part)?)));
            let Some((token, append)) = found.next() else {
                // No token begins here. Skip the byte, and report each run of such bytes once.
                if !is_skipping {
                    let name = &self.key_history.name;
                    findings
                        .note(ViolationKind::NeverSent, || format!("{name} has unsent data at byte {start}"));
                }
                start += 1;
                is_skipping = true;
                continue;
            };
            if found.next().is_some() {
                return false;
            }

            start += token.length();
            is_skipping = false;
            let prefix = prefixes.prefix(start).unwrap_or(ValueFingerprint::EMPTY);
            self.record_token(token, append, prefix, findings);
        }

        true
    }

    /// Gives the next position to `token`, which `append` wrote. `prefix` is the log's value up to and including the
    /// token.
    fn record_token(
        &mut self,
        token: ValueFingerprint,
        append: &'a Operation,
        prefix: ValueFingerprint,
        findings: &mut Violations,
    ) {
        self.appends.push(append);
        let position = self.appends.len() as u64;
        self.prefix_positions.insert(prefix, position);

        let latest = self.sent_by_ns.last().copied().unwrap_or(0);
        self.sent_by_ns.push(latest.max(append.invoked_ns));

        let first_position = *self.token_positions.entry(token).or_insert(position);
        if first_position != position {
            findings.note(ViolationKind::Doubled, || {
                format!("{append} appears in {} twice", self.key_history.name)
            });
        }
    }

    /// Checks that the final value has every token that was acknowledged before the final read began, and no token that
    /// was refused.
    fn check_final_value(&self, tokens: &WritesByToken<'a>, findings: &mut Violations) {
        let name = &self.key_history.name;
        for (token, append) in tokens {
            let is_there = self.token_positions.contains_key(token);
            match append.outcome {
                Outcome::Refused { .. } if is_there => {
                    findings.note(ViolationKind::NeverSent, || {
                        format!("{append} appears in {name} though it was refused")
                    });
                }
                Outcome::Done { returned_ns, .. }
                    if !is_there && returned_ns < self.final_read.invoked_ns =>
                {
                    findings.note(ViolationKind::Lost, || format!("{append} is not in {name}"));
                }
                Outcome::Unknown | Outcome::Refused { .. } | Outcome::Done { .. } => {}
            }
        }
    }

    /// Checks the order of the tokens in the final value. A token that was acknowledged before another token was sent
    /// must come first, and versions must rise with positions.
    fn check_append_order(&self, findings: &mut Violations) {
        // The latest invocation and the highest version among the appends at earlier positions.
        let mut latest_invoked = 0;
        let mut highest_version = 0;

        for (position, append) in (1..).zip(&self.appends) {
            // Skip the second occurrence of a token, which has been reported already.
            if self.position_of(append) != Some(position) {
                continue;
            }

            if let Outcome::Done { returned_ns, reply: Reply::Stored { version }, .. } = append.outcome {
                let contradicts_real_time = returned_ns < latest_invoked;
                let contradicts_versions = version != 0 && version <= highest_version;
                if contradicts_real_time || contradicts_versions {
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
        self.token_positions.get(&append.value_to_write()?).copied()
    }

    /// Checks that every read saw a prefix of the final value, and that its position agrees with real time.
    fn check_reads(&self, tokens: &WritesByToken<'a>, findings: &mut Violations) {
        let reads = self.locate_reads(findings);

        // Every acknowledged append and every read raises the floor for the reads that begin after its return.
        let acknowledged = tokens.values().filter(|append| append.reply().is_some());
        let mut steps: Vec<(u64, u64)> = acknowledged
            .filter_map(|append| Some((append.returned_ns()?, self.position_of(append)?)))
            .collect();
        steps.extend(reads.iter().map(|read| (read.returned_ns, read.position)));
        let floor = RealTimeFloor::new(steps);

        for read in &reads {
            let least = floor.for_invocation_at(read.operation.invoked_ns);
            self.check_read(read, least, findings);
        }
    }

    /// Returns the reads that saw a prefix of the final value, with their positions. Reports the torn reads.
    fn locate_reads(&self, findings: &mut Violations) -> Vec<LogRead<'a>> {
        let mut reads = Vec::new();
        for &read in &self.key_history.operations {
            let Outcome::Done { returned_ns, .. } = read.outcome else { continue };
            let Some((version, value)) = read.reply().and_then(read_result) else { continue };

            match self.prefix_positions.get(&value) {
                Some(&position) => reads.push(LogRead { operation: read, returned_ns, version, position }),
                // A read concurrent with the final read may have seen a longer value.
                None if returned_ns >= self.final_read.invoked_ns => {}
                None => findings.note(ViolationKind::TornRead, || {
                    let length = value.length();
                    let name = &self.key_history.name;
                    format!("{length} bytes of {name}, not a prefix of its last value, by {read}")
                }),
            }
        }
        reads
    }

    /// Checks one read. `least` is the number of tokens that were known to be in the log when the read began.
    fn check_read(&self, log_read: &LogRead<'_>, least: u64, findings: &mut Violations) {
        let LogRead { operation: read, returned_ns, version, position } = *log_read;
        let name = &self.key_history.name;

        // The read must see all that was known. `check_final_value` has already reported what the final read lacks.
        let is_final_read = *read == *self.final_read;
        if position < least && !is_final_read {
            findings.note(ViolationKind::StaleRead, || {
                format!("{position} tokens of {name}, {least} were known before, by {read}")
            });
        }

        // The read cannot see a token that was sent only after it returned.
        if self.sent_by_ns.get(position as usize).is_some_and(|sent| *sent > returned_ns) {
            findings.note(ViolationKind::NeverSent, || {
                format!("{position} tokens of {name}, read before the last was sent, by {read}")
            });
        }

        // The read must see the version with which the append of its last token was acknowledged.
        if !is_final_read
            && let Some(named) = self.acknowledged_version_at(position)
            && version != 0
            && version != named
        {
            findings.note(ViolationKind::TornRead, || {
                format!("{name} at version {version}, acknowledged as {named}, by {read}")
            });
        }
    }

    /// Returns the version with which the append at `position` was acknowledged. Returns `None` for position 0, and if
    /// no acknowledgement reported a version.
    fn acknowledged_version_at(&self, position: u64) -> Option<u64> {
        let append = self.appends.get(position.checked_sub(1)? as usize)?;
        match append.reply() {
            Some(Reply::Stored { version }) if version != 0 => Some(version),
            _ => None,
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
fn check_register_key(key_history: &KeyHistory<'_>, tokens: &WritesByToken<'_>, findings: &mut Violations) {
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
    let has_delete = key_history.operations.iter().any(|operation| operation.call == Call::Delete);
    for operation in &key_history.operations {
        let Outcome::Done { returned_ns, reply, .. } = operation.outcome else { continue };
        let least = floor.for_invocation_at(operation.invoked_ns);
        // Find the version that the operation has seen. Writes are checked on the spot.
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
            Reply::Mismatch { current: 0 } | Reply::Absent if has_delete => {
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

        // A read below the floor is stale. If it is the key's last read, the missing write counts as lost.
        if version < least {
            let is_final_read = key_history.final_read.is_some_and(|(get, _)| get == *operation);
            let kind = if is_final_read { ViolationKind::Lost } else { ViolationKind::StaleRead };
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
    tokens: &WritesByToken<'_>,
    read: &ObservedRead,
    versions: &mut WrittenVersions,
    findings: &mut Violations,
) {
    let Some(write) = tokens.get(&read.value) else {
        findings
            .note(ViolationKind::NeverSent, || format!("a value of {} bytes in {name}", read.value.length()));
        return;
    };

    let is_refused = matches!(write.outcome, Outcome::Refused { .. });
    let is_failed_compare = matches!(write.reply(), Some(Reply::Mismatch { .. }));
    let is_sent_later = write.invoked_ns > read.returned_ns;
    if is_refused || is_failed_compare || is_sent_later {
        findings.note(ViolationKind::NeverSent, || format!("{write} in {name}, refused or not sent yet"));
        return;
    }

    versions.record_version(name, read.value, write, read.version, findings);
}

/// The pairing of a register's tokens with its versions. Each token is written once, so it must have one version, and
/// each version must have one token.
#[derive(Default)]
struct WrittenVersions {
    /// The first version at which each token was seen.
    version_by_token: BTreeMap<ValueFingerprint, u64>,
    /// The first token that was seen at each version.
    token_by_version: BTreeMap<u64, ValueFingerprint>,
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
        let known = *self.version_by_token.entry(token).or_insert(version);
        if known != version {
            // Many reads may see the same second version. Report it once.
            let is_first_report = self.reported.insert(token);
            if is_first_report {
                let description = || format!("{write} in {name} at version {version} and at version {known}");
                findings.note(ViolationKind::Doubled, description);
            }
            return;
        }

        let owner = *self.token_by_version.entry(version).or_insert(token);
        if owner != token {
            findings.note(ViolationKind::TornRead, || {
                format!("{name} at version {version} is {write} and another")
            });
        }
    }
}
