//! A history of client requests and responses. An operation takes under 100 bytes, because a run records millions.
//!
//! A client may have several operations in flight; only real time orders them. A scan is recorded as one get per pair, each with
//! the scan's times and index.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use super::content::ValueFingerprint;

/// A key of one history, as a number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyId(pub u32);

/// One operation of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Operation {
    /// The client's id.
    pub client: u32,
    /// Identifies the operation within its client: a count from 1, or the line number in the file that it was read from.
    pub number: u32,
    /// The key.
    pub key: KeyId,
    /// The request.
    pub call: Call,
    /// The invocation time: the request was not sent before it.
    pub invoked_ns: u64,
    /// The outcome, and when it became known.
    pub outcome: Outcome,
}

/// The request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Call {
    /// Store this value.
    Put(ValueFingerprint),
    /// Append this to the value; an absent key counts as empty.
    Append(ValueFingerprint),
    /// Store this value if the key has this version; 0: only if it is absent.
    Compare {
        /// The version to replace.
        version: u64,
        /// The value.
        value: ValueFingerprint,
    },
    /// Remove the key.
    Delete,
    /// A linearizable read.
    Get,
}

/// The outcome of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// No response: the operation took effect once, may still take effect, or never will.
    Unknown,
    /// The operation was not executed, and never will be.
    Refused {
        /// When the refusal was known.
        returned_ns: u64,
    },
    /// The operation was executed once.
    Done {
        /// When the response arrived.
        returned_ns: u64,
        /// The log index of the write, or of the state that was read; 0: not reported.
        index: u64,
        /// The response.
        reply: Reply,
    },
}

/// The response to an executed operation. For an existing key, version 0 means that the version was not reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reply {
    /// To a put, an append, and a compare whose version matched.
    Stored {
        /// The key's new version.
        version: u64,
    },
    /// To a compare whose version did not match: nothing changed.
    Mismatch {
        /// The key's version; 0: it is absent.
        current: u64,
    },
    /// To a delete.
    Deleted {
        /// Whether the key existed.
        existed: bool,
    },
    /// To a get of an absent key.
    Absent,
    /// To a get.
    Found {
        /// The key's version.
        version: u64,
        /// The key's value.
        value: ValueFingerprint,
    },
}

impl Operation {
    /// Whether the operation can change the key.
    pub fn is_write(&self) -> bool {
        match self.call {
            Call::Put(_) | Call::Append(_) | Call::Compare { .. } | Call::Delete => true,
            Call::Get => false,
        }
    }

    /// When its outcome was known, if that ever was.
    pub fn returned_ns(&self) -> Option<u64> {
        match self.outcome {
            Outcome::Unknown => None,
            Outcome::Refused { returned_ns } | Outcome::Done { returned_ns, .. } => Some(returned_ns),
        }
    }

    /// Its log index, if reported.
    pub fn log_index(&self) -> Option<u64> {
        match self.outcome {
            Outcome::Done { index: 0, .. } | Outcome::Unknown | Outcome::Refused { .. } => None,
            Outcome::Done { index, .. } => Some(index),
        }
    }

    /// Its response, if there was one.
    pub fn reply(&self) -> Option<Reply> {
        match self.outcome {
            Outcome::Unknown | Outcome::Refused { .. } => None,
            Outcome::Done { reply, .. } => Some(reply),
        }
    }

    /// The value that it tried to write.
    pub fn value_to_write(&self) -> Option<ValueFingerprint> {
        match self.call {
            Call::Put(value) | Call::Append(value) | Call::Compare { value, .. } => Some(value),
            Call::Delete | Call::Get => None,
        }
    }
}

/// The operation's name: its client and its number.
impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "c{}-{:06}", self.client, self.number)
    }
}

/// The last get of a key with the full value, which shows the order of all appends in it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FinalRead {
    /// The position of that get in the history.
    pub position: usize,
    /// Empty where the key is absent.
    pub value: Vec<u8>,
}

/// Everything that clients did.
#[derive(Clone, Debug, Default)]
pub struct OperationHistory {
    names: Vec<Arc<[u8]>>,
    ids: BTreeMap<Arc<[u8]>, KeyId>,
    operations: Vec<Operation>,
    last: BTreeMap<KeyId, FinalRead>,
}

impl OperationHistory {
    /// The id of this key, assigned on first use.
    pub fn intern_key(&mut self, name: &[u8]) -> KeyId {
        if let Some(id) = self.ids.get(name) {
            return *id;
        }
        let id = KeyId(self.names.len() as u32);
        let name: Arc<[u8]> = name.into();
        self.names.push(name.clone());
        self.ids.insert(name, id);
        id
    }

    /// The key with this id; empty if the history has none.
    pub fn key_name(&self, key: KeyId) -> &[u8] {
        self.names.get(key.0 as usize).map_or(&[], |name| name)
    }

    /// All keys, in the order of their first use.
    pub fn keys(&self) -> impl Iterator<Item = KeyId> + use<> {
        (0..self.names.len() as u32).map(KeyId)
    }

    /// Records an operation, in any order, and returns its position. The outcome may be set later.
    pub fn push(&mut self, operation: Operation) -> usize {
        self.operations.push(operation);
        self.operations.len() - 1
    }

    /// Sets the outcome of the operation at `position`.
    pub fn set_outcome(&mut self, position: usize, outcome: Outcome) {
        if let Some(operation) = self.operations.get_mut(position) {
            operation.outcome = outcome;
        }
    }

    /// All operations, in recording order.
    pub fn operations(&self) -> &[Operation] {
        &self.operations
    }

    /// The number of operations.
    pub fn len(&self) -> usize {
        self.operations.len()
    }

    /// Whether the history has no operations.
    pub fn is_empty(&self) -> bool {
        self.operations.is_empty()
    }

    /// Marks the get at `position` as the last of its key. `value` is what it read, empty if the key was absent.
    pub fn set_final_read(&mut self, position: usize, value: Vec<u8>) {
        if let Some(operation) = self.operations.get(position) {
            self.last.insert(operation.key, FinalRead { position, value });
        }
    }

    /// The last get of a key, where there was one.
    pub fn final_read(&self, key: KeyId) -> Option<&FinalRead> {
        self.last.get(&key)
    }

    /// Appends another client's history, translating its key ids.
    pub fn extend(&mut self, other: Self) {
        let keys: Vec<KeyId> = other.names.iter().map(|name| self.intern_key(name)).collect();
        let here = |key: KeyId| keys.get(key.0 as usize).copied().unwrap_or(key);
        let behind = self.operations.len();
        self.operations.extend(
            other.operations.into_iter().map(|operation| Operation { key: here(operation.key), ..operation }),
        );
        let shifted = |last: FinalRead| FinalRead { position: last.position + behind, ..last };
        self.last.extend(other.last.into_iter().map(|(key, last)| (here(key), shifted(last))));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn get(key: KeyId) -> Operation {
        Operation { client: 1, number: 7, key, call: Call::Get, invoked_ns: 3, outcome: Outcome::Unknown }
    }

    #[test]
    fn merging_histories_translates_their_key_ids() {
        let mut one = OperationHistory::default();
        let mut other = OperationHistory::default();
        let a = one.intern_key(b"a");
        let b = one.intern_key(b"b");
        assert_eq!((a, one.intern_key(b"a")), (KeyId(0), KeyId(0)));
        let there = other.intern_key(b"b");
        assert_eq!(there, KeyId(0));
        one.push(get(a));
        let position = other.push(get(there));
        other.set_final_read(position, b"x".to_vec());
        one.extend(other);
        assert_eq!(one.operations().iter().map(|found| found.key).collect::<Vec<_>>(), [a, b]);
        assert_eq!(one.final_read(b), Some(&FinalRead { position: 1, value: b"x".to_vec() }));
        assert_eq!(one.final_read(a), None);
        assert_eq!((one.key_name(b), one.len(), one.keys().count()), (&b"b"[..], 2, 2));
        assert_eq!(one.key_name(KeyId(9)), b"");
    }

    #[test]
    fn the_outcome_of_a_recorded_operation_can_be_set_later() {
        let mut history = OperationHistory::default();
        let key = history.intern_key(b"a");
        let position = history.push(get(key));
        assert_eq!(history.operations()[position].returned_ns(), None);
        history.set_outcome(position, Outcome::Done { returned_ns: 5, index: 2, reply: Reply::Absent });
        let done = history.operations()[position];
        assert_eq!(
            (done.returned_ns(), done.log_index(), done.reply()),
            (Some(5), Some(2), Some(Reply::Absent))
        );
        assert_eq!(done.to_string(), "c1-000007");
    }

    #[test]
    fn a_recorded_operation_takes_at_most_88_bytes() {
        assert!(size_of::<Operation>() <= 88, "{} bytes", size_of::<Operation>());
    }
}
