//! A history of client requests and responses, which is the input of the linearizability checkers.
//!
//! A client records an [`Operation`] when it sends a request, and sets its [`Outcome`] when the response arrives. A
//! client may have several operations in flight, and only real time orders them. A scan is recorded as one get for each
//! pair, each with the scan's times and log index.
//!
//! A run records millions of operations, so an operation takes under 100 bytes: its key is a number, and its values are
//! fingerprints.
//!
//! The *version* of a key is the log index of its last change.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use super::content::ValueFingerprint;

/// A key, as a number that is unique within one history. See [`OperationHistory::intern_key`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyId(pub u32);

/// One operation of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Operation {
    /// The client's id.
    pub client: u32,
    /// Identifies the operation within its client: a count from 1, or the line number in the file that it was read
    /// from.
    pub number: u32,
    /// The key.
    pub key: KeyId,
    /// The request.
    pub call: Call,
    /// The time of the invocation, in nanoseconds. The request was not sent before this time.
    pub invoked_ns: u64,
    /// The outcome, and when it became known.
    pub outcome: Outcome,
}

/// The request that an operation makes for its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Call {
    /// Store this value.
    Put(ValueFingerprint),
    /// Append these bytes to the key's value. An absent key counts as empty.
    Append(ValueFingerprint),
    /// Store a value, but only if the key has a given version.
    Compare {
        /// The version that the key must have, or 0 if the key must be absent.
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
    /// No response arrived. The operation has taken effect once, may still take effect, or never will.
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
        /// The log index of the write, or of the state that was read. 0 if the response did not report one.
        index: u64,
        /// The response.
        reply: Reply,
    },
}

/// The response to an executed operation. For an existing key, version 0 means that the version was not reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reply {
    /// A put, an append, or a compare whose version matched has stored its value.
    Stored {
        /// The key's new version.
        version: u64,
    },
    /// A compare found another version, and changed nothing.
    Mismatch {
        /// The key's version, or 0 if the key is absent.
        current: u64,
    },
    /// A delete was executed.
    Deleted {
        /// Whether the key existed.
        existed: bool,
    },
    /// A get found that the key is absent.
    Absent,
    /// A get found the key.
    Found {
        /// The key's version.
        version: u64,
        /// The key's value.
        value: ValueFingerprint,
    },
}

impl Operation {
    /// Returns whether the operation can change the key.
    pub fn is_write(&self) -> bool {
        match self.call {
            Call::Put(_) | Call::Append(_) | Call::Compare { .. } | Call::Delete => true,
            Call::Get => false,
        }
    }

    /// Returns the time at which the outcome became known, or `None` if it is unknown.
    pub fn returned_ns(&self) -> Option<u64> {
        match self.outcome {
            Outcome::Unknown => None,
            Outcome::Refused { returned_ns } | Outcome::Done { returned_ns, .. } => Some(returned_ns),
        }
    }

    /// Returns the log index that the response reported, if any.
    pub fn log_index(&self) -> Option<u64> {
        match self.outcome {
            Outcome::Done { index: 0, .. } | Outcome::Unknown | Outcome::Refused { .. } => None,
            Outcome::Done { index, .. } => Some(index),
        }
    }

    /// Returns the response, or `None` if the operation was refused or its outcome is unknown.
    pub fn reply(&self) -> Option<Reply> {
        match self.outcome {
            Outcome::Unknown | Outcome::Refused { .. } => None,
            Outcome::Done { reply, .. } => Some(reply),
        }
    }

    /// Returns the value that the operation tried to store or append, or `None` for a delete or a get.
    pub fn value_to_write(&self) -> Option<ValueFingerprint> {
        match self.call {
            Call::Put(value) | Call::Append(value) | Call::Compare { value, .. } => Some(value),
            Call::Delete | Call::Get => None,
        }
    }
}

/// Prints the operation's name, which consists of its client and its number.
impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "c{}-{:06}", self.client, self.number)
    }
}

/// The last get of a key, with the bytes that it read. Unlike a fingerprint, the bytes show the order of all appends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FinalRead {
    /// The position of that get in the history.
    pub position: usize,
    /// The value that was read, or empty if the key was absent.
    pub value: Vec<u8>,
}

/// All operations that the clients of one map have made.
#[derive(Clone, Debug, Default)]
pub struct OperationHistory {
    /// The bytes of each key, indexed by its id.
    names: Vec<Arc<[u8]>>,
    /// The id of each key: the inverse of `names`.
    ids: BTreeMap<Arc<[u8]>, KeyId>,
    /// The operations in recording order. An operation's *position* is its index here.
    operations: Vec<Operation>,
    /// The final read of each key that has one.
    last: BTreeMap<KeyId, FinalRead>,
}

impl OperationHistory {
    /// Returns the id of the key `name`, and assigns a new id if the key is used for the first time.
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

    /// Returns the bytes of the key with this id, or an empty slice if the history has no such key.
    pub fn key_name(&self, key: KeyId) -> &[u8] {
        self.names.get(key.0 as usize).map_or(&[], |name| name)
    }

    /// Returns the ids of all keys, in the order of their first use.
    pub fn keys(&self) -> impl Iterator<Item = KeyId> + use<> {
        (0..self.names.len() as u32).map(KeyId)
    }

    /// Records an operation, and returns its position. Operations may be recorded in any order, and their outcomes may
    /// be set later.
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

    /// Returns all operations, in recording order.
    pub fn operations(&self) -> &[Operation] {
        &self.operations
    }

    /// Returns the number of operations.
    pub fn len(&self) -> usize {
        self.operations.len()
    }

    /// Returns whether the history has no operations.
    pub fn is_empty(&self) -> bool {
        self.operations.is_empty()
    }

    /// Marks the get at `position` as the last of its key. `value` is what it read, empty if the key was absent.
    pub fn set_final_read(&mut self, position: usize, value: Vec<u8>) {
        if let Some(operation) = self.operations.get(position) {
            self.last.insert(operation.key, FinalRead { position, value });
        }
    }

    /// Returns the last get of `key`, if one was marked with [`Self::set_final_read`].
    pub fn final_read(&self, key: KeyId) -> Option<&FinalRead> {
        self.last.get(&key)
    }

    /// Appends another client's history, translating its key ids.
    pub fn extend(&mut self, other: Self) {
        // The two histories have numbered their keys independently.
        let keys: Vec<KeyId> = other.names.iter().map(|name| self.intern_key(name)).collect();
        let translate = |key: KeyId| keys.get(key.0 as usize).copied().unwrap_or(key);

        let offset = self.operations.len();
        self.operations.extend(
            other
                .operations
                .into_iter()
                .map(|operation| Operation { key: translate(operation.key), ..operation }),
        );

        let shifted = |last: FinalRead| FinalRead { position: last.position + offset, ..last };
        self.last.extend(other.last.into_iter().map(|(key, last)| (translate(key), shifted(last))));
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
