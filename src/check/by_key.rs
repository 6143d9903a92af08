//! Splits a history by key. Keys are independent of each other, so the linearizability checkers examine one key at a
//! time.
//!
//! A key that is only appended to is called a *log*. For a log, [`AppendedValues`] derives from the reads which values
//! the key can have had. The checkers use that to discard wrong orders of concurrent appends early.

use std::collections::BTreeMap;

use super::content::{PrefixFingerprints, ValueFingerprint};
use super::history::{Call, FinalRead, Operation, OperationHistory, Reply};

/// The operations of one key.
pub(super) struct KeyHistory<'a> {
    /// The key as text, for describing violations.
    pub(super) name: String,
    /// The key's operations, in recording order.
    pub(super) operations: Vec<&'a Operation>,
    /// The key's last get, and the bytes that it read. `None` if the history marks no final read for the key.
    pub(super) final_read: Option<(&'a Operation, &'a FinalRead)>,
}

/// Returns the operations of each key, indexed by the key's id.
pub(super) fn split_by_key(history: &OperationHistory) -> Vec<KeyHistory<'_>> {
    let mut key_histories = Vec::new();
    for key in history.keys() {
        let name = String::from_utf8_lossy(history.key_name(key)).into_owned();
        let final_read =
            history.final_read(key).and_then(|read| Some((history.operations().get(read.position)?, read)));
        key_histories.push(KeyHistory { name, operations: Vec::new(), final_read });
    }

    for operation in history.operations() {
        if let Some(key_history) = key_histories.get_mut(operation.key.0 as usize) {
            key_history.operations.push(operation);
        }
    }

    key_histories
}

impl KeyHistory<'_> {
    /// Returns whether the key is a log: all its writes are appends of at least one byte.
    pub(super) fn is_append_only(&self) -> bool {
        self.operations.iter().all(|operation| match operation.call {
            Call::Append(token) => !token.is_empty(),
            Call::Get => true,
            Call::Put(_) | Call::Compare { .. } | Call::Delete => false,
        })
    }

    /// Returns the values that the key can have had, or `None` if the key is not a log.
    pub(super) fn appended_values(&self) -> Option<AppendedValues> {
        if !self.is_append_only() {
            return None;
        }

        let mut seen = BTreeMap::new();
        for operation in &self.operations {
            if let Some(Reply::Found { value, .. }) = operation.reply() {
                seen.insert(value.length(), value);
            }
        }

        let prefixes = self.final_read.map(|(_, read)| PrefixFingerprints::of(&read.value));
        Some(AppendedValues { seen, prefixes })
    }
}

/// The values that a log can have had. A log only grows, so it has at most one value of each length, and reads reveal
/// some of those values.
pub(super) struct AppendedValues {
    /// The values that gets have returned, by their length.
    seen: BTreeMap<u32, ValueFingerprint>,
    /// The prefixes of the final value, if the key has a final read.
    prefixes: Option<PrefixFingerprints>,
}

impl AppendedValues {
    /// Returns whether the log can have had `value`, which is so unless a read has revealed a different value of that
    /// length.
    pub(super) fn is_possible(&self, value: ValueFingerprint) -> bool {
        if let Some(prefixes) = &self.prefixes
            && let Some(prefix) = prefixes.prefix(value.length())
            && prefix != value
        {
            return false;
        }
        self.seen.get(&value.length()).is_none_or(|seen| *seen == value)
    }
}
