//! Transactions: several changes that one log entry applies atomically, and only if its conditions are met.
//!
//! A [`Transaction`] consists of *conditions* and *steps*, which together are its *parts*. The map first tests every
//! [`Condition`], and then runs each [`TransactionWriteStep`] in order. There are three outcomes:
//!
//! - [`Transacted::Done`]: all steps were applied. Each stored key has the entry's log index as its *version*.
//! - [`Transacted::Unmet`]: a condition was not met, and nothing changed.
//! - [`Aborted`]: a step failed, for example on an overflow, and nothing changed.
//!
//! TTLs are measured in [log time](crate::kv::LogTime).
//!
//! This module defines the types, the builder methods and the limits. The `overlay` module executes a transaction, and
//! `plain` is a faster path for simple ones. The types are stored in the log with bincode, so new variants must go at
//! the end.

use std::any::Any;
use std::ops::RangeInclusive;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raftmap_process::error::{apply, debug_with_message};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::action::Action;
use super::command::WriteFingerprint;
use super::limits::{LimitError, Limits};
use super::query::scan::Keys;
use crate::codec::{self, octets};

/// The maximum number of conditions in one transaction.
pub const CONDITIONS_MAX: usize = 4_096;
/// The maximum number of steps in one transaction. The key that a push creates holds the step's index in three
/// hexadecimal digits, which cannot express more.
pub const STEPS_MAX: usize = 4_096;
/// The most rows that a load puts into one transaction.
pub const NARROW_TRANSACTION_PARTS_MAX: usize = 1_024;
/// The maximum number of pairs that one condition counts, and that all steps of a transaction clear in total.
pub const PAIRS_COUNTED_OR_CLEARED_MAX: u32 = 1_024;
/// The maximum number of pairs that all conditions of a transaction count in total.
pub const PAIRS_COUNTED_PER_TRANSACTION_MAX: u64 = 4_096;
/// The maximum number of bytes that encoding adds to the keys and the value of a condition or step. The worst case is
/// [`Condition::Count`], with two tags, an option's byte, two lengths, two bounds and a version.
const CONDITION_OR_STEP_OVERHEAD_BYTES: usize = 3 + 2 * 9 + 2 * 5 + 9;
/// The number of hexadecimal digits that [`Transaction::push`] appends to a prefix: 16 for the version and 3 for the
/// step.
pub(super) const PUSHED_KEY_SUFFIX_DIGITS: usize = 19;

/// Several changes that are applied atomically, and only if all conditions are met: see [`Clerk::commit`](crate::Clerk::commit).
///
/// `add` works on 64-bit decimal numbers: an absent key counts as 0, and `007` and `+7` are invalid. A key from `push` sorts
/// after all keys pushed with its prefix, including imported ones.
///
/// ```
/// use raftmap::{Condition, Transaction};
///
/// // Rename a key, unless it has changed since version 7 or the new name is taken.
/// let rename = Transaction::new()
///     .when(Condition::at("draft/1", 7))
///     .when(Condition::absent("paper/1"))
///     .put("paper/1", "the text")
///     .delete("draft/1");
/// # drop(rename);
/// ```
///
/// All conditions are tested first. Steps run in the order in which they were added, and each sees the effects of
/// earlier ones. A transaction holds up to 4,096 conditions and 4,096 steps, and as many bytes as
/// the longest key plus the longest value. The values that it stores may total the longest value plus 64 KiB, which is
/// 1,088 KiB by default. An `append` stores the whole value again, so one transaction cannot append to two values of
/// 600 KiB.
///
/// With the feature `json`, `put_in`, `when_absent` and their like take the keys and values
/// of typed maps.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Transaction {
    #[serde(deserialize_with = "codec::deserialize_at_most::<CONDITIONS_MAX, _, _>")]
    pub(super) conditions: Vec<Condition>,
    #[serde(deserialize_with = "codec::deserialize_at_most::<STEPS_MAX, _, _>")]
    pub(super) steps: Vec<TransactionWriteStep>,
    /// A client may be confined to a key prefix, which it prepends to all keys when it commits. This lists the parts
    /// that it must leave as they are. The field is never sent, and is boxed because most transactions have no such
    /// parts.
    #[serde(skip)]
    pub(super) absolute: Option<Box<AbsoluteParts>>,
}

/// The positions, in ascending order, of the conditions and steps whose keys already include their prefix.
#[derive(Clone, Debug, Default)]
pub(super) struct AbsoluteParts {
    pub(super) conditions: Vec<usize>,
    pub(super) steps: Vec<usize>,
    /// Those of `steps` that the library has made for the internal key space.
    pub(super) internal_steps: Vec<usize>,
    /// The clients for whose map the parts were made, each once.
    pub(super) owners: Vec<PartsOwner>,
}

/// The client for whose map a part of a transaction was made. This module never looks inside.
#[derive(Clone, Debug)]
pub(crate) struct PartsOwner(pub(crate) Arc<dyn Any + Send + Sync>);

// A client's state changes only in whole steps.
impl UnwindSafe for PartsOwner {}
impl RefUnwindSafe for PartsOwner {}

/// Transactions with the same conditions and steps are equal, whichever clients they were made for.
impl PartialEq for AbsoluteParts {
    fn eq(&self, other: &Self) -> bool {
        self.conditions == other.conditions && self.steps == other.steps
    }
}

impl Eq for AbsoluteParts {}

/// A precondition of a [`Transaction`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Condition {
    /// The key has this version. Version 0 means that the key is absent.
    At {
        /// The key.
        #[serde(with = "octets")]
        key: Bytes,
        /// The expected version.
        version: u64,
    },
    /// The key exists.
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
        /// The expected value.
        #[serde(with = "octets")]
        value: Bytes,
    },
    /// The number of keys in the range is within `pairs`, and none has a version above `since`. With the count that a scan
    /// returned and the log index at which it read, this shows that the range is unchanged.
    Count {
        /// The key range.
        keys: Keys,
        /// The allowed number of keys. The upper bound is at most 1,024.
        pairs: RangeInclusive<u32>,
        /// The highest allowed version. `u64::MAX` allows any version.
        since: u64,
    },
}

/// One change within a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TransactionWriteStep {
    /// Store a value.
    Put {
        /// The key.
        #[serde(with = "octets")]
        key: Bytes,
        /// Its new value.
        #[serde(with = "octets")]
        value: Bytes,
        /// The TTL in milliseconds of log time; `None`: the key never expires.
        ttl_ms: Option<u64>,
    },
    /// Append to a value.
    Append {
        /// The key; created if it is absent.
        #[serde(with = "octets")]
        key: Bytes,
        /// The bytes to append.
        #[serde(with = "octets")]
        value: Bytes,
    },
    /// Remove a key if it exists.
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
        /// The increment.
        by: i64,
        /// The TTL in milliseconds of log time, set only if this step creates the key; `None`: no TTL.
        ttl_ms: Option<u64>,
    },
    /// Store a value under a new key that sorts after all keys previously pushed with this prefix.
    Insert {
        /// The new key's prefix.
        #[serde(with = "octets")]
        prefix: Bytes,
        /// Its value.
        #[serde(with = "octets")]
        value: Bytes,
        /// The TTL in milliseconds of log time; `None`: the key never expires.
        ttl_ms: Option<u64>,
    },
    /// Remove all keys in a range.
    Clear {
        /// The key range.
        keys: Keys,
    },
    /// Set the TTL of an existing key. Its version is unchanged.
    Touch {
        /// The key.
        #[serde(with = "octets")]
        key: Bytes,
        /// The new TTL in milliseconds of log time; `None` removes the TTL.
        ttl_ms: Option<u64>,
    },
    /// Store a value and keep the key's TTL.
    Replace {
        /// The key; created if it is absent.
        #[serde(with = "octets")]
        key: Bytes,
        /// Its new value.
        #[serde(with = "octets")]
        value: Bytes,
    },
    /// Work on a lease, a lock or a job.
    Perform {
        /// The claimed key, the contender, the lock or the queue.
        #[serde(with = "octets")]
        key: Bytes,
        /// A value, if the action takes one.
        #[serde(with = "octets")]
        value: Bytes,
        /// What to do.
        action: Box<Action>,
    },
}

/// A transaction with its request id.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Transact {
    /// The id by which the map recognizes a retry.
    pub id: super::RequestId,
    /// The transaction to execute.
    pub transaction: Transaction,
}

/// The result of a [`Transaction`]. Neither variant is an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[must_use = "a transaction whose conditions were not met has changed nothing"]
pub enum Transacted {
    /// All conditions were met, and all steps were applied.
    Done {
        /// The version of every stored key: the transaction's log index.
        version: u64,
        /// The result of the last add, clear or touch step: the sum, the number of pairs removed, or 1 if the touched key
        /// existed. 0 if there was no such step.
        number: i64,
    },
    /// A condition was not met, and nothing has changed.
    Unmet {
        /// The index of the condition, from 0.
        condition: usize,
        /// The version found, 0 if the key is absent. For a count: the number of pairs, or the version that was too high.
        current: u64,
    },
}

/// A transaction was aborted although its conditions were met. Nothing has changed.
#[apply(debug_with_message)]
#[derive(Clone, Copy, PartialEq, Eq, Hash, Error, Serialize, Deserialize)]
#[error("{why} (step {step} of the transaction, counted from 0)")]
pub struct Aborted {
    /// The index of the step that failed, from 0.
    pub step: usize,
    /// Why the step failed.
    pub why: AbortReason,
}

/// Why a step aborted its transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum AbortReason {
    /// An add step needs a decimal integer in canonical form, as add steps write it.
    #[error("the value is not a 64-bit integer, so nothing can be added to it")]
    NoNumber,
    /// The sum overflows 64 bits.
    #[error("the sum would overflow a 64-bit integer")]
    Overflow,
    /// A value exceeds [`Limits::value_bytes`], or all values that the transaction stores exceed that limit plus 64 KiB.
    #[error("a value, or all stored values together, would exceed the map's limit on value size")]
    TooLong,
    /// The clear steps of one transaction may examine at most 1,024 pairs in total.
    #[error("the ranges to clear have more than 1,024 pairs in total, clear them in several transactions")]
    TooMany,
    /// The transaction is outside the map's limits. Servers refuse such a transaction before it reaches the log.
    #[error("a key or value is outside the map's limits on length")]
    Outside,
    /// A step adds to a lease that has expired, and whose property is still being freed. The library repeats such a step.
    #[error("the lease has expired, and can be used again once its locks and jobs are freed")]
    LeaseEnding,
    /// A step imports a job into a queue that has had other jobs, among which this one may have been.
    #[error("the queue has had other jobs")]
    QueueUsed,
}

/// Why a transaction cannot be proposed.
#[apply(debug_with_message)]
#[derive(Clone, Copy, PartialEq, Eq, Error)]
pub enum TransactionLimitError {
    /// A key or a value is outside the limits.
    #[error(transparent)]
    Outside(#[from] LimitError),
    /// The transaction has too many conditions and steps.
    #[error(
        "transaction of {found} conditions and steps is over the limit of {CONDITIONS_MAX} conditions and {STEPS_MAX} steps: split it, \
         if its parts need not be atomic together"
    )]
    Parts {
        /// The number of conditions and steps.
        found: usize,
    },
    /// The encoded transaction is too long.
    #[error(
        "transaction of {length} bytes is over the map's limit of {limit}: split it, if its parts need not be atomic together"
    )]
    Length {
        /// The encoded length in bytes.
        length: usize,
        /// The maximum length in bytes.
        limit: usize,
    },
    /// The transaction's conditions count too many pairs.
    #[error(
        "conditions that count up to {found} pairs are over the limit: {PAIRS_COUNTED_OR_CLEARED_MAX} for each condition, \
         {PAIRS_COUNTED_PER_TRANSACTION_MAX} together in one transaction; count fewer pairs"
    )]
    Counted {
        /// The count of one condition, or the total.
        found: u64,
    },
}

impl Condition {
    /// Requires that the key has this version. Version 0 means that the key is absent.
    pub fn at(key: impl AsRef<[u8]>, version: u64) -> Self {
        Self::At { key: copy_to_bytes(key), version }
    }

    /// Requires that the key does not exist.
    pub fn absent(key: impl AsRef<[u8]>) -> Self {
        Self::at(key, 0)
    }

    /// Requires that the key exists.
    pub fn present(key: impl AsRef<[u8]>) -> Self {
        Self::Present { key: copy_to_bytes(key) }
    }

    /// Requires that the key has this value, byte for byte.
    pub fn holds(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Self {
        Self::Holds { key: copy_to_bytes(key), value: copy_to_bytes(value) }
    }

    /// Returns the maximum number of pairs that the condition counts.
    pub(super) fn counted_pairs_max(&self) -> u32 {
        match self {
            Self::At { .. } | Self::Present { .. } | Self::Holds { .. } => 0,
            Self::Count { pairs, .. } => *pairs.end(),
        }
    }

    /// Returns the length in bytes of the condition's key, or of the longer bound of its range.
    pub(super) fn longest_key(&self) -> usize {
        match self {
            Self::At { key, .. } | Self::Present { key } | Self::Holds { key, .. } => key.len(),
            Self::Count { keys, .. } => keys.longest_bound_length(),
        }
    }

    /// Returns the total length in bytes of the condition's keys and value.
    pub(super) fn payload_bytes(&self) -> usize {
        match self {
            Self::At { key, .. } | Self::Present { key } => key.len(),
            Self::Holds { key, value } => key.len() + value.len(),
            Self::Count { keys, .. } => keys.bounds_length(),
        }
    }
}

impl TransactionWriteStep {
    /// Checks the lengths of the step's key and value against `limits`.
    fn check(&self, limits: &Limits) -> Result<(), LimitError> {
        match self {
            Self::Put { key, value, .. } | Self::Append { key, value } | Self::Replace { key, value } => {
                limits.check_key(key)?;
                limits.check_value(value.len() as u64)
            }
            Self::Delete { key } | Self::Add { key, .. } | Self::Touch { key, .. } => limits.check_key(key),
            Self::Insert { prefix, value, .. } => {
                // The limit applies to the generated key, so the prefix itself may be empty.
                let length = (prefix.len() + PUSHED_KEY_SUFFIX_DIGITS) as u64;
                if length > u64::from(limits.key_bytes) {
                    return Err(LimitError::KeyTooLong { length, limit: limits.key_bytes });
                }
                limits.check_value(value.len() as u64)
            }
            Self::Clear { .. } => Ok(()),
            Self::Perform { key, value, action } => action.check(key.len(), value.len(), limits),
        }
    }

    /// Returns the step's key, the prefix of its new key, or the start of its range.
    pub(super) fn key(&self) -> &[u8] {
        match self {
            Self::Put { key, .. }
            | Self::Append { key, .. }
            | Self::Delete { key }
            | Self::Add { key, .. }
            | Self::Touch { key, .. }
            | Self::Replace { key, .. }
            | Self::Perform { key, .. }
            | Self::Insert { prefix: key, .. } => key,
            Self::Clear { keys } => keys.start_key(),
        }
    }

    /// Returns the total length in bytes of the step's keys and value.
    pub(super) fn payload_bytes(&self) -> usize {
        match self {
            Self::Put { key, value, .. }
            | Self::Append { key, value }
            | Self::Replace { key, value }
            | Self::Insert { prefix: key, value, .. } => key.len() + value.len(),
            Self::Delete { key } | Self::Add { key, .. } | Self::Touch { key, .. } => key.len(),
            Self::Clear { keys } => keys.bounds_length(),
            Self::Perform { key, value, .. } => key.len() + value.len() + size_of::<Action>(),
        }
    }
}

impl Transaction {
    /// Creates an empty transaction, which always succeeds and changes nothing.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a condition.
    #[must_use]
    pub fn when(mut self, condition: Condition) -> Self {
        self.conditions.push(condition);
        self
    }

    /// Stores `value` under `key`, replacing any old value and removing any TTL.
    #[must_use]
    pub fn put(self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Self {
        self.with_step(TransactionWriteStep::Put {
            key: copy_to_bytes(key),
            value: copy_to_bytes(value),
            ttl_ms: None,
        })
    }

    /// Stores `value` under `key`, which expires after `ttl`.
    #[must_use]
    pub fn put_for(self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>, ttl: Duration) -> Self {
        self.with_step(TransactionWriteStep::Put {
            key: copy_to_bytes(key),
            value: copy_to_bytes(value),
            ttl_ms: Some(ttl_as_millis(ttl)),
        })
    }

    /// Stores `value` under `key` and keeps the key's TTL.
    #[must_use]
    pub fn replace(self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Self {
        self.with_step(TransactionWriteStep::Replace { key: copy_to_bytes(key), value: copy_to_bytes(value) })
    }

    /// Appends `value` to the value of `key`, creating the key if it is absent.
    #[must_use]
    pub fn append(self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Self {
        self.with_step(TransactionWriteStep::Append { key: copy_to_bytes(key), value: copy_to_bytes(value) })
    }

    /// Removes `key` if it exists.
    #[must_use]
    pub fn delete(self, key: impl AsRef<[u8]>) -> Self {
        self.with_step(TransactionWriteStep::Delete { key: copy_to_bytes(key) })
    }

    /// Adds to the decimal number that `key` holds; an absent key counts as 0.
    #[must_use]
    pub fn add(self, key: impl AsRef<[u8]>, by: i64) -> Self {
        self.with_step(TransactionWriteStep::Add { key: copy_to_bytes(key), by, ttl_ms: None })
    }

    /// Adds to a number, like [`add`](Self::add). If this creates the key, the key expires after `ttl`. Later additions
    /// do not extend the TTL.
    #[must_use]
    pub fn add_for(self, key: impl AsRef<[u8]>, by: i64, ttl: Duration) -> Self {
        self.with_step(TransactionWriteStep::Add {
            key: copy_to_bytes(key),
            by,
            ttl_ms: Some(ttl_as_millis(ttl)),
        })
    }

    /// Stores `value` under a new key that sorts after all keys previously pushed with this prefix: `prefix`, then 19
    /// hexadecimal digits (16 for the transaction's version, 3 for the step). See [`pushed_keys`](Self::pushed_keys).
    #[must_use]
    pub fn push(self, prefix: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Self {
        self.with_step(TransactionWriteStep::Insert {
            prefix: copy_to_bytes(prefix),
            value: copy_to_bytes(value),
            ttl_ms: None,
        })
    }

    /// Stores `value` under a new key, like [`push`](Self::push). The new key expires after `ttl`.
    #[must_use]
    pub fn push_for(self, prefix: impl AsRef<[u8]>, value: impl AsRef<[u8]>, ttl: Duration) -> Self {
        self.with_step(TransactionWriteStep::Insert {
            prefix: copy_to_bytes(prefix),
            value: copy_to_bytes(value),
            ttl_ms: Some(ttl_as_millis(ttl)),
        })
    }

    /// Sets `key`, if it exists, to expire `ttl` from now. Its value and version are unchanged.
    #[must_use]
    pub fn touch(self, key: impl AsRef<[u8]>, ttl: Duration) -> Self {
        self.with_step(TransactionWriteStep::Touch {
            key: copy_to_bytes(key),
            ttl_ms: Some(ttl_as_millis(ttl)),
        })
    }

    /// Removes the TTL of `key`, if the key exists. Its value and version are unchanged.
    #[must_use]
    pub fn keep(self, key: impl AsRef<[u8]>) -> Self {
        self.with_step(TransactionWriteStep::Touch { key: copy_to_bytes(key), ttl_ms: None })
    }

    /// Removes all keys in a range, which may hold at most 1,024 keys.
    #[must_use]
    pub fn clear(self, keys: Keys) -> Self {
        self.with_step(TransactionWriteStep::Clear { keys })
    }

    /// Creates a transaction without conditions.
    pub(crate) fn from_steps(steps: Vec<TransactionWriteStep>) -> Self {
        Self { steps, ..Self::default() }
    }

    pub(crate) fn with_step(mut self, step: TransactionWriteStep) -> Self {
        self.steps.push(step);
        self
    }

    /// Returns the keys that the push steps create if the transaction is committed at `version`, in step order.
    pub fn pushed_keys(&self, version: u64) -> Vec<Bytes> {
        let mut keys = self.inserted_keys(version);
        keys.retain(|key| !super::is_internal(key));
        keys
    }

    /// As [`Self::pushed_keys`], but also with the keys of jobs and locks.
    pub(crate) fn inserted_keys(&self, version: u64) -> Vec<Bytes> {
        let mut keys = Vec::new();
        for (position, step) in self.steps.iter().enumerate() {
            if let TransactionWriteStep::Insert { prefix, .. } = step {
                keys.push(pushed_key(prefix, version, position));
            }
        }
        keys
    }

    /// Returns the conditions and the steps. This is public for tests that model the map.
    #[doc(hidden)]
    pub fn parts(&self) -> (&[Condition], &[TransactionWriteStep]) {
        (&self.conditions, &self.steps)
    }

    pub(crate) fn conditions_mut(&mut self) -> &mut [Condition] {
        &mut self.conditions
    }

    pub(crate) fn has_conditions(&self) -> bool {
        !self.conditions.is_empty()
    }

    /// Returns whether the transaction has no steps.
    pub(crate) fn changes_nothing(&self) -> bool {
        self.steps.is_empty()
    }

    /// Returns the approximate memory use in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        let conditions =
            self.conditions.iter().map(|condition| size_of::<Condition>() + condition.payload_bytes());
        let steps = self.steps.iter().map(|step| size_of::<TransactionWriteStep>() + step.payload_bytes());
        conditions.chain(steps).sum()
    }

    /// Returns an upper bound of the encoded length in bytes, without encoding the transaction.
    pub(super) fn encoded_length_bound(&self) -> usize {
        // One part's overhead also covers the lengths of the two lists.
        let mut bound = CONDITION_OR_STEP_OVERHEAD_BYTES;
        for condition in &self.conditions {
            bound += condition.payload_bytes() + CONDITION_OR_STEP_OVERHEAD_BYTES;
        }
        for step in &self.steps {
            bound += step.payload_bytes() + CONDITION_OR_STEP_OVERHEAD_BYTES;
        }
        bound
    }

    /// Returns a checksum of the transaction. Different transactions collide with a chance of about 1 in 2^32.
    pub fn fingerprint(&self) -> WriteFingerprint {
        WriteFingerprint(codec::checksum(self))
    }

    /// Checks the transaction against `limits`, as far as is possible without the map; call this before proposing it.
    ///
    /// # Errors
    /// [`TransactionLimitError`] says which limit and by how much.
    pub fn check(&self, limits: &Limits) -> Result<(), TransactionLimitError> {
        self.check_parts(limits)?;

        // The exact length is expensive, so compute it only if the bound leaves any doubt.
        let limit = limits.transaction_bytes_max();
        if self.encoded_length_bound() <= limit {
            return Ok(());
        }

        let length = codec::encoded_length(self);
        if length > limit {
            return Err(TransactionLimitError::Length { length, limit });
        }
        Ok(())
    }

    /// Performs every [`check`](Self::check) except that of the encoded length. This suffices for a transaction that
    /// was decoded from a log entry, whose length is already bounded.
    ///
    /// # Errors
    /// As [`check`](Self::check).
    pub fn check_parts(&self, limits: &Limits) -> Result<(), TransactionLimitError> {
        let found = self.conditions.len() + self.steps.len();
        if self.conditions.len() > CONDITIONS_MAX || self.steps.len() > STEPS_MAX {
            return Err(TransactionLimitError::Parts { found });
        }

        for step in &self.steps {
            step.check(limits)?;
        }

        // Counting pairs takes time, so it is limited for each condition and for all together.
        let mut total = 0;
        for condition in &self.conditions {
            let pairs = u64::from(condition.counted_pairs_max());
            if pairs > u64::from(PAIRS_COUNTED_OR_CLEARED_MAX) {
                return Err(TransactionLimitError::Counted { found: pairs });
            }
            total += pairs;
        }
        if total > PAIRS_COUNTED_PER_TRANSACTION_MAX {
            return Err(TransactionLimitError::Counted { found: total });
        }
        Ok(())
    }
}

/// Returns the key that a push creates as step number `step` of the transaction at `version`. The digits have a fixed
/// width, so later pushes sort after earlier ones.
pub(crate) fn pushed_key(prefix: &[u8], version: u64, step: usize) -> Bytes {
    [prefix, format!("{version:016x}{step:03x}").as_bytes()].concat().into()
}

/// Returns a range that contains the keys that pushes under `prefix` create. While log indexes are below 2^52, the
/// first three digits of every such key are zeros.
pub(crate) fn pushed_keys_range(prefix: &[u8]) -> Keys {
    Keys::prefix([prefix, b"000"].concat())
}

/// Returns the sum of `by` and the decimal number in `value`. An absent value counts as 0.
pub(crate) fn add_to_decimal(value: Option<&[u8]>, by: i64) -> Result<i64, AbortReason> {
    let text = std::str::from_utf8(value.unwrap_or(b"0")).map_err(|_| AbortReason::NoNumber)?;

    // Accept the canonical form only: `007` or `+49` is more likely a name than a count.
    let is_canonical = matches!(text.as_bytes(), [b'0'] | [b'1'..=b'9', ..] | [b'-', b'1'..=b'9', ..]);
    if !is_canonical {
        return Err(AbortReason::NoNumber);
    }

    let number = text.parse::<i64>().map_err(|_| AbortReason::NoNumber)?;
    number.checked_add(by).ok_or(AbortReason::Overflow)
}

/// Converts a TTL to milliseconds. Rounds up, so that a TTL is never shorter than requested.
pub fn ttl_as_millis(ttl: Duration) -> u64 {
    u64::try_from(ttl.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
}

fn copy_to_bytes(bytes: impl AsRef<[u8]>) -> Bytes {
    Bytes::copy_from_slice(bytes.as_ref())
}
