//! Transactions: conditions, then steps, in one entry. All steps are done, or none.

use std::ops::RangeInclusive;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::command::Fingerprint;
use super::limits::{LimitError, Limits};
use super::query::scan::Keys;
use crate::codec::{self, octets};

/// Conditions and steps of a transaction together, at most.
pub const PARTS_MAX: usize = 1_024;
/// Pairs that a condition counts, at most; and that all steps of a transaction clear.
pub const COUNTED_MAX: u32 = 1_024;
/// Pairs that all conditions of a transaction count, at most.
const COUNTED_TOGETHER_MAX: u64 = 4_096;
/// Digits that [`Transaction::insert`] puts behind a prefix.
pub(super) const INSERTED_DIGITS: usize = 19;

/// Several changes of the map that are done together or not at all, and only if its conditions are met:
/// [`Clerk::commit`](crate::Clerk::commit).
///
/// ```
/// use raftmap::{Condition, Transaction};
///
/// // Rename a key, unless somebody has changed it since version 7, or has taken the new name.
/// let rename = Transaction::new()
///     .when(Condition::at("draft/1", 7))
///     .when(Condition::absent("paper/1"))
///     .put("paper/1", "the text")
///     .delete("draft/1");
/// # drop(rename);
/// ```
///
/// Conditions are tested first, all of them. Steps are done in the order in which they were added, each sees what
/// those before it did. It has room for 1,024 conditions and steps, and for as many bytes as the longest key and the
/// longest value together.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Transaction {
    #[serde(deserialize_with = "codec::at_most::<PARTS_MAX, _, _>")]
    pub(super) conditions: Vec<Condition>,
    #[serde(deserialize_with = "codec::at_most::<PARTS_MAX, _, _>")]
    pub(super) steps: Vec<Step>,
}

/// What must be so for a [`Transaction`] to be done.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Condition {
    /// The key has this version; 0: it is absent.
    At {
        /// The key.
        #[serde(with = "octets")]
        key: Bytes,
        /// Its version.
        version: u64,
    },
    /// The key is there.
    Present {
        /// The key.
        #[serde(with = "octets")]
        key: Bytes,
    },
    /// The key has this value, byte for byte.
    Holds {
        /// The key.
        #[serde(with = "octets")]
        key: Bytes,
        /// Its value.
        #[serde(with = "octets")]
        value: Bytes,
    },
    /// So many pairs lie in a stretch of the map, and none of them was changed behind a version. Where the number is
    /// the one that a scan has found, and `since` the place in the log that it has read, nothing there has changed.
    Count {
        /// Where they lie.
        keys: Keys,
        /// How many there may be. The end is at most 1,024.
        pairs: RangeInclusive<u32>,
        /// The highest version that they may have; `u64::MAX`: any.
        since: u64,
    },
}

/// One change within a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Step {
    /// Store a value.
    Put {
        /// The key.
        #[serde(with = "octets")]
        key: Bytes,
        /// Its new value.
        #[serde(with = "octets")]
        value: Bytes,
        /// Milliseconds of log time; `None`: it lives for ever.
        life_ms: Option<u64>,
    },
    /// Put more behind a value.
    Append {
        /// The key; created where it is absent.
        #[serde(with = "octets")]
        key: Bytes,
        /// What comes behind it.
        #[serde(with = "octets")]
        value: Bytes,
    },
    /// Remove a key, if it is there.
    Delete {
        /// The key.
        #[serde(with = "octets")]
        key: Bytes,
    },
    /// Add to a number.
    Add {
        /// The key; an absent one counts as 0.
        #[serde(with = "octets")]
        key: Bytes,
        /// What is added.
        by: i64,
        /// Milliseconds of log time that a key lives which this creates; `None`: for ever.
        life_ms: Option<u64>,
    },
    /// Store a value under a key that is behind all that were inserted with this prefix before.
    Insert {
        /// What the key begins with.
        #[serde(with = "octets")]
        prefix: Bytes,
        /// Its value.
        #[serde(with = "octets")]
        value: Bytes,
        /// Milliseconds of log time; `None`: it lives for ever.
        life_ms: Option<u64>,
    },
    /// Remove all keys of a stretch.
    Clear {
        /// Where they lie.
        keys: Keys,
    },
    /// Give a key that is there another life. Its version stays.
    Touch {
        /// The key.
        #[serde(with = "octets")]
        key: Bytes,
        /// Milliseconds of log time from now on; `None`: for ever.
        life_ms: Option<u64>,
    },
    /// Store a value, and leave the key's life as it is.
    Replace {
        /// The key; created where it is absent.
        #[serde(with = "octets")]
        key: Bytes,
        /// Its new value.
        #[serde(with = "octets")]
        value: Bytes,
    },
}

/// A transaction with its request id.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Transact {
    /// Makes retries safe.
    pub id: super::RequestId,
    /// What to do.
    pub transaction: Transaction,
}

/// What came of a [`Transaction`]. Neither is an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[must_use = "a transaction whose conditions were not met has changed nothing"]
pub enum Transacted {
    /// All conditions were met, and all steps are done.
    Done {
        /// The version of everything that was stored: the transaction's place in the log.
        version: u64,
        /// What the last addition made, how many pairs the last clearing removed, or 1 if the last touched key was there:
        /// whichever came last, 0 where there was none of these.
        number: i64,
    },
    /// A condition was not met, and nothing has changed.
    Unmet {
        /// Which one, the first is 0.
        condition: usize,
        /// The version found, 0 where the key is absent; of a count the number of pairs, or the version that was too
        /// high.
        current: u64,
    },
}

/// Why a transaction was not done although its conditions were met. Nothing has changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Error, Serialize, Deserialize)]
#[error("{why} (step {step}, the first is 0)")]
pub struct Aborted {
    /// Which step could not be done, the first is 0.
    pub step: usize,
    /// What stood in its way.
    pub why: AbortReason,
}

/// What stands in the way of a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum AbortReason {
    /// Additions take decimal numbers, as additions write them.
    #[error("the value is no whole number of 64 bits, so nothing can be added to it")]
    NoNumber,
    /// The sum has more than 64 bits.
    #[error("the sum would leave the range of 64 bits")]
    Overflow,
    /// A value may be as long as [`Limits::value_bytes`] says; and so may all be together that a transaction stores,
    /// and 64 KiB.
    #[error("the values would be longer than the cluster's limit")]
    TooLong,
    /// Clearings look at 1,024 pairs at most, all of a transaction together.
    #[error("there are more than 1,024 pairs to clear, clear them in parts")]
    TooMany,
    /// The limits of this cluster do not allow it. Servers refuse such a transaction before it is written.
    #[error("a key or value is outside the cluster's limits")]
    Outside,
}

/// Why a transaction cannot be asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum TransactionError {
    /// A key or a value is outside the limits.
    #[error(transparent)]
    Outside(#[from] LimitError),
    /// It has too many parts.
    #[error("transaction of {found} conditions and steps is over the limit of {PARTS_MAX}, make several")]
    Parts {
        /// How many it has.
        found: usize,
    },
    /// It is too long.
    #[error("transaction of {length} bytes is over the cluster's limit of {limit}, make several")]
    Length {
        /// Its bytes.
        length: usize,
        /// Bytes allowed.
        limit: usize,
    },
    /// Its conditions count too many pairs.
    #[error(
        "conditions that count up to {found} pairs are over the limit: {COUNTED_MAX} for each, {COUNTED_TOGETHER_MAX} together"
    )]
    Counted {
        /// What one counts, or all together.
        found: u64,
    },
}

impl Condition {
    /// The key has this version; 0: it is absent.
    pub fn at(key: impl AsRef<[u8]>, version: u64) -> Self {
        Self::At { key: copy(key), version }
    }

    /// The key is not there.
    pub fn absent(key: impl AsRef<[u8]>) -> Self {
        Self::at(key, 0)
    }

    /// The key is there.
    pub fn present(key: impl AsRef<[u8]>) -> Self {
        Self::Present { key: copy(key) }
    }

    /// The key has this value, byte for byte.
    pub fn holds(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Self {
        Self::Holds { key: copy(key), value: copy(value) }
    }

    /// How many pairs it looks at, at most.
    pub(super) fn counted(&self) -> u32 {
        match self {
            Self::At { .. } | Self::Present { .. } | Self::Holds { .. } => 0,
            Self::Count { pairs, .. } => *pairs.end(),
        }
    }

    /// Bytes of the longest key it names.
    pub(super) fn longest_key(&self) -> usize {
        match self {
            Self::At { key, .. } | Self::Present { key } | Self::Holds { key, .. } => key.len(),
            Self::Count { keys, .. } => keys.longest(),
        }
    }

    /// Bytes of its keys and its value.
    pub(super) fn length(&self) -> usize {
        match self {
            Self::At { key, .. } | Self::Present { key } => key.len(),
            Self::Holds { key, value } => key.len() + value.len(),
            Self::Count { keys, .. } => keys.length(),
        }
    }
}

impl Step {
    fn check(&self, limits: &Limits) -> Result<(), LimitError> {
        match self {
            Self::Put { key, value, .. } | Self::Append { key, value } | Self::Replace { key, value } => {
                limits.check_key(key)?;
                limits.check_value(value.len() as u64)
            }
            Self::Delete { key } | Self::Add { key, .. } | Self::Touch { key, .. } => limits.check_key(key),
            Self::Insert { prefix, value, .. } => {
                let length = (prefix.len() + INSERTED_DIGITS) as u64;
                if length > u64::from(limits.key_bytes) {
                    return Err(LimitError::KeyTooLong { length, limit: limits.key_bytes });
                }
                limits.check_value(value.len() as u64)
            }
            Self::Clear { .. } => Ok(()),
        }
    }

    /// Bytes of its keys and its value.
    pub(super) fn length(&self) -> usize {
        match self {
            Self::Put { key, value, .. }
            | Self::Append { key, value }
            | Self::Replace { key, value }
            | Self::Insert { prefix: key, value, .. } => key.len() + value.len(),
            Self::Delete { key } | Self::Add { key, .. } | Self::Touch { key, .. } => key.len(),
            Self::Clear { keys } => keys.length(),
        }
    }
}

impl Transaction {
    /// Without conditions and steps: it is always done, and changes nothing.
    pub fn new() -> Self {
        Self::default()
    }

    /// Only if this is so.
    #[must_use]
    pub fn when(mut self, condition: Condition) -> Self {
        self.conditions.push(condition);
        self
    }

    /// Stores `value` under `key`, whatever was there. It lives for ever.
    #[must_use]
    pub fn put(self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Self {
        self.step(Step::Put { key: copy(key), value: copy(value), life_ms: None })
    }

    /// The same for a time, after which `key` goes by itself.
    #[must_use]
    pub fn put_for(self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>, ttl: Duration) -> Self {
        self.step(Step::Put { key: copy(key), value: copy(value), life_ms: Some(milliseconds(ttl)) })
    }

    /// Stores `value` under `key`, which goes by itself when it would have gone anyway.
    #[must_use]
    pub fn replace(self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Self {
        self.step(Step::Replace { key: copy(key), value: copy(value) })
    }

    /// Appends `value` to what `key` holds, creating it where it is absent.
    #[must_use]
    pub fn append(self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Self {
        self.step(Step::Append { key: copy(key), value: copy(value) })
    }

    /// Removes `key` if it is there.
    #[must_use]
    pub fn delete(self, key: impl AsRef<[u8]>) -> Self {
        self.step(Step::Delete { key: copy(key) })
    }

    /// Adds to the decimal number that `key` holds; an absent key counts as 0.
    #[must_use]
    pub fn add(self, key: impl AsRef<[u8]>, by: i64) -> Self {
        self.step(Step::Add { key: copy(key), by, life_ms: None })
    }

    /// The same. If that creates the key, it goes by itself after `ttl`, however often it is added to meanwhile.
    #[must_use]
    pub fn add_for(self, key: impl AsRef<[u8]>, by: i64, ttl: Duration) -> Self {
        self.step(Step::Add { key: copy(key), by, life_ms: Some(milliseconds(ttl)) })
    }

    /// Stores `value` under a new key: `prefix`, then 19 hexadecimal digits that make it the last of all that were
    /// inserted with this prefix. They are the transaction's version in 16 digits, and the step in 3.
    #[must_use]
    pub fn insert(self, prefix: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Self {
        self.step(Step::Insert { prefix: copy(prefix), value: copy(value), life_ms: None })
    }

    /// The same for a time, after which the new key goes by itself.
    #[must_use]
    pub fn insert_for(self, prefix: impl AsRef<[u8]>, value: impl AsRef<[u8]>, ttl: Duration) -> Self {
        self.step(Step::Insert { prefix: copy(prefix), value: copy(value), life_ms: Some(milliseconds(ttl)) })
    }

    /// Lets `key`, if it is there, live for another `ttl` from now on. Its value and its version stay.
    #[must_use]
    pub fn touch(self, key: impl AsRef<[u8]>, ttl: Duration) -> Self {
        self.step(Step::Touch { key: copy(key), life_ms: Some(milliseconds(ttl)) })
    }

    /// Lets `key`, if it is there, live for ever. Its value and its version stay.
    #[must_use]
    pub fn keep(self, key: impl AsRef<[u8]>) -> Self {
        self.step(Step::Touch { key: copy(key), life_ms: None })
    }

    /// Removes all keys of a stretch, 1,024 at most.
    #[must_use]
    pub fn clear(self, keys: Keys) -> Self {
        self.step(Step::Clear { keys })
    }

    fn step(mut self, step: Step) -> Self {
        self.steps.push(step);
        self
    }

    /// What it consists of, for those who check the map.
    #[doc(hidden)]
    pub fn parts(&self) -> (&[Condition], &[Step]) {
        (&self.conditions, &self.steps)
    }

    /// Whether it has any condition.
    pub(crate) fn has_conditions(&self) -> bool {
        !self.conditions.is_empty()
    }

    /// Whether it has no steps.
    pub(crate) fn changes_nothing(&self) -> bool {
        self.steps.is_empty()
    }

    /// Bytes of memory that it holds, about.
    pub(crate) fn memory(&self) -> usize {
        let conditions = self.conditions.iter().map(|condition| size_of::<Condition>() + condition.length());
        let steps = self.steps.iter().map(|step| size_of::<Step>() + step.length());
        conditions.chain(steps).sum()
    }

    /// Equal for equal transactions; for two that differ equal once in four thousand million.
    pub fn fingerprint(&self) -> Fingerprint {
        Fingerprint(codec::checksum(self))
    }

    /// Whether `limits` allow it, as far as that can be told without the map: to be asked before it is proposed.
    ///
    /// # Errors
    /// [`TransactionError`] says which limit and by how much.
    pub fn check(&self, limits: &Limits) -> Result<(), TransactionError> {
        self.check_parts(limits)?;
        let (length, limit) = (codec::length(self), limits.transaction_bytes());
        if length > limit { Err(TransactionError::Length { length, limit }) } else { Ok(()) }
    }

    /// The same, of one that came in an entry, which is no longer than it may be.
    ///
    /// # Errors
    /// As [`check`](Self::check).
    pub fn check_parts(&self, limits: &Limits) -> Result<(), TransactionError> {
        let found = self.conditions.len() + self.steps.len();
        if found > PARTS_MAX {
            return Err(TransactionError::Parts { found });
        }
        self.steps.iter().try_for_each(|step| step.check(limits))?;
        let counted = || self.conditions.iter().map(|condition| u64::from(condition.counted()));
        let alone = counted().find(|pairs| *pairs > u64::from(COUNTED_MAX));
        let together = Some(counted().sum()).filter(|pairs| *pairs > COUNTED_TOGETHER_MAX);
        alone.or(together).map_or(Ok(()), |found| Err(TransactionError::Counted { found }))
    }
}

/// A life is never shorter than it was said to be.
fn milliseconds(ttl: Duration) -> u64 {
    u64::try_from(ttl.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
}

fn copy(bytes: impl AsRef<[u8]>) -> Bytes {
    Bytes::copy_from_slice(bytes.as_ref())
}
