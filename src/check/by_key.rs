//! Splits a history by key: the checkers examine one key at a time.

use std::collections::BTreeMap;

use super::content::{PrefixFingerprints, ValueFingerprint};
use super::history::{Call, FinalRead, Operation, OperationHistory, Reply};

/// The operations of one key.
pub(super) struct KeyHistory<'a> {
    /// The key, for describing findings.
    pub(super) name: String,
    /// In the order of the history.
    pub(super) operations: Vec<&'a Operation>,
    /// Its last get.
    pub(super) last: Option<(&'a Operation, &'a FinalRead)>,
}

/// All keys with their operations.
pub(super) fn split_by_key(history: &OperationHistory) -> Vec<KeyHistory<'_>> {
    let mut key_histories: Vec<KeyHistory<'_>> = history
        .keys()
        .map(|key| KeyHistory {
            name: String::from_utf8_lossy(history.key_name(key)).into_owned(),
            operations: Vec::new(),
            last: history
                .final_read(key)
                .and_then(|last| Some((history.operations().get(last.position)?, last))),
        })
        .collect();
    for operation in history.operations() {
        if let Some(key_history) = key_histories.get_mut(operation.key.0 as usize) {
            key_history.operations.push(operation);
        }
    }
    key_histories
}

impl KeyHistory<'_> {
    /// Whether the key is a log: all its writes are appends of non-empty tokens.
    pub(super) fn is_append_only(&self) -> bool {
        self.operations.iter().all(|operation| match operation.call {
            Call::Append(token) => !token.is_empty(),
            Call::Get => true,
            Call::Put(_) | Call::Compare { .. } | Call::Delete => false,
        })
    }

    /// The values that the key can have had, if it is a log.
    pub(super) fn appended_values(&self) -> Option<AppendedValues> {
        if !self.is_append_only() {
            return None;
        }
        let seen = self.operations.iter().filter_map(|operation| match operation.reply() {
            Some(Reply::Found { value, .. }) => Some((value.length(), value)),
            Some(Reply::Stored { .. } | Reply::Mismatch { .. } | Reply::Deleted { .. } | Reply::Absent)
            | None => None,
        });
        let prefixes = self.last.map(|(_, last)| PrefixFingerprints::of(&last.value));
        Some(AppendedValues { seen: seen.collect(), prefixes })
    }
}

/// The values that a log can have had. A log only grows, so it has at most one value of each length; reads reveal some of them.
pub(super) struct AppendedValues {
    seen: BTreeMap<u32, ValueFingerprint>,
    prefixes: Option<PrefixFingerprints>,
}

impl AppendedValues {
    /// Whether the log can have had this value.
    pub(super) fn is_possible(&self, value: ValueFingerprint) -> bool {
        let beginning = self.prefixes.as_ref().and_then(|prefixes| prefixes.prefix(value.length()));
        let seen = self.seen.get(&value.length());
        beginning.is_none_or(|beginning| beginning == value) && seen.is_none_or(|seen| *seen == value)
    }
}
