//! Transactions in their encoded form, read in place.
//!
//! A [`Transaction`] is a list of conditions followed by a list of steps, which together are its *parts*. Decoding it
//! allocates for every key and value. To avoid that cost, the client encodes a transaction once and everyone else works
//! on the bytes: the leader checks them and copies them into the log, and the map runs most transactions straight from
//! the log entry.
//!
//! [`TransactionRef::read`] validates the bytes once, so that iterating over the conditions and steps cannot fail
//! later.
//!
//! The decoders here are written by hand. They must accept exactly the bytes that serde decodes as a [`Transaction`]
//! from bincode, and the tests compare the two.

use bytes::Bytes;

use super::action::Action;
use super::command::WriteFingerprint;
use super::limits::Limits;
use super::query::scan::Keys;
use super::transaction::{
    CONDITIONS_MAX, Condition, PAIRS_COUNTED_OR_CLEARED_MAX, PUSHED_KEY_SUFFIX_DIGITS, STEPS_MAX,
    Transaction, TransactionLimitError, TransactionWriteStep,
};
use crate::codec::ZeroCopyDecoder;

// The bincode tags of the variants of `TransactionWriteStep`.
const PUT_TAG: u64 = 0;
const APPEND_TAG: u64 = 1;
const DELETE_TAG: u64 = 2;
const ADD_TAG: u64 = 3;
const INSERT_TAG: u64 = 4;
const CLEAR_TAG: u64 = 5;
const TOUCH_TAG: u64 = 6;
const REPLACE_TAG: u64 = 7;
const PERFORM_TAG: u64 = 8;

// The bincode tags of the variants of `Condition`.
const AT_TAG: u64 = 0;
const PRESENT_TAG: u64 = 1;
const HOLDS_TAG: u64 = 2;
const COUNT_TAG: u64 = 3;

// The bincode tags of the variants of `Keys`.
const PREFIX_TAG: u64 = 0;
const RANGE_TAG: u64 = 1;

/// The bytes of a well-formed [`Transaction`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TransactionRef<'a> {
    /// The whole encoding: the number of conditions, the conditions, the number of steps, and the steps.
    pub(super) bytes: &'a [u8],
    /// Where the first step begins in `bytes`.
    steps_at: usize,
    pub(super) step_count: usize,
    /// The most pairs that the transaction's conditions may have to count, in total. Only [`Condition::Count`] counts
    /// any.
    counted: u32,
}

/// A [`TransactionWriteStep`] that borrows its key and value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TransactionStepRef<'a> {
    /// The kind of step.
    pub(crate) verb: StepKind<'a>,
    /// The step's key. For an insert this is the prefix of the new key, and for a clear the start of the range.
    pub(crate) key: &'a [u8],
    /// The step's value, or empty if the step has none.
    pub(crate) value: &'a [u8],
    /// The TTL in milliseconds, or `None` if the step has none.
    pub(crate) ttl_ms: Option<u64>,
}

/// The variants of [`TransactionWriteStep`], without their keys, values and TTLs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StepKind<'a> {
    /// Stores a value, with or without a TTL.
    Put,
    /// Appends to a value.
    Append,
    /// Removes a key.
    Delete,
    /// Adds `by` to a decimal number.
    Add { by: i64 },
    /// Stores a value under a new key, which is generated from a prefix.
    Insert,
    /// Removes the range from the step's key to this end.
    Clear(KeyRangeEnd<'a>),
    /// Sets or removes the TTL of an existing key.
    Touch,
    /// Stores a value, and keeps the key's TTL.
    Replace,
    /// Works on a lease, a lock or a job.
    Perform(Action),
}

/// Where a range of [`Keys`] ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KeyRangeEnd<'a> {
    /// The start of the range is a prefix, and the range ends after the last key with that prefix.
    WithPrefix,
    /// The range ends before this key, or is unbounded if there is none.
    Before(Option<&'a [u8]>),
}

impl<'a> TransactionRef<'a> {
    /// Validates the transaction at the front of `rest`, and advances past it. Returns `None` if it is malformed.
    pub(super) fn read(rest: &mut ZeroCopyDecoder<'a>) -> Option<Self> {
        let start = rest.0;

        // Validate the conditions without copying their keys and values.
        let mut counted = 0_u32;
        for _ in 0..decode_part_count(rest)? {
            let condition = decode_condition(rest, |_| Bytes::new())?;
            counted = counted.saturating_add(condition.counted_pairs_max());
        }

        // Validate the steps, and remember where they begin.
        let step_count = decode_part_count(rest)?;
        let steps_at = start.len() - rest.0.len();
        for _ in 0..step_count {
            TransactionStepRef::read(rest)?;
        }

        let length = start.len() - rest.0.len();
        Some(Self { bytes: start.get(..length)?, steps_at, step_count, counted })
    }

    /// Decodes the conditions in order, copying their keys and values.
    pub(crate) fn conditions(&self) -> impl Iterator<Item = Condition> + use<'a> {
        let mut rest = ZeroCopyDecoder(self.bytes);
        (0..decode_part_count(&mut rest).unwrap_or(0))
            .map_while(move |_| decode_condition(&mut rest, Bytes::copy_from_slice))
    }

    /// Decodes the steps in order, without copying.
    pub(crate) fn steps(&self) -> impl Iterator<Item = TransactionStepRef<'a>> + use<'a> {
        let mut rest = ZeroCopyDecoder(self.bytes.get(self.steps_at..).unwrap_or_default());
        (0..self.step_count).map_while(move |_| TransactionStepRef::read(&mut rest))
    }

    /// Returns the same checksum as [`Transaction::fingerprint`].
    pub(super) fn fingerprint(&self) -> WriteFingerprint {
        WriteFingerprint(crc32fast::hash(self.bytes))
    }

    /// Returns whether [`Transaction::check`] is sure to pass. This test is quick but conservative: after `false`, the
    /// full check may still pass.
    pub(super) fn is_surely_within_limits(&self, limits: &Limits) -> bool {
        // Counting is limited for each condition, and more loosely for all together. A total within the stricter limit
        // meets both.
        self.counted <= PAIRS_COUNTED_OR_CLEARED_MAX
            && self.bytes.len() <= limits.transaction_bytes_max()
            && self.steps().all(|step| step.is_within_limits(limits))
    }

    /// Checks the transaction against `limits`, like [`Transaction::check`]. Only a doubtful transaction is copied.
    pub(super) fn check(&self, limits: &Limits) -> Result<(), TransactionLimitError> {
        if self.is_surely_within_limits(limits) { Ok(()) } else { Transaction::from(*self).check(limits) }
    }
}

impl From<TransactionRef<'_>> for Transaction {
    fn from(transaction: TransactionRef<'_>) -> Self {
        Self {
            absolute: None,
            conditions: transaction.conditions().collect(),
            steps: transaction.steps().map(TransactionWriteStep::from).collect(),
        }
    }
}

impl<'a> TransactionStepRef<'a> {
    /// Decodes a [`TransactionWriteStep`] from the front of `rest`, or returns `None` if the bytes are malformed.
    #[inline]
    fn read(rest: &mut ZeroCopyDecoder<'a>) -> Option<Self> {
        let tag = rest.read_varint()?;

        // A clear begins with a range. Every other step begins with a key.
        if tag == CLEAR_TAG {
            let (key, end) = decode_key_range(rest)?;
            return Some(Self { verb: StepKind::Clear(end), key, value: &[], ttl_ms: None });
        }

        // The fields after the key depend on the kind of step. An optional TTL comes last, if that kind has one.
        let key = rest.read_length_prefixed()?;
        let (verb, value, has_ttl) = match tag {
            PUT_TAG => (StepKind::Put, rest.read_length_prefixed()?, true),
            APPEND_TAG => (StepKind::Append, rest.read_length_prefixed()?, false),
            DELETE_TAG => (StepKind::Delete, &[][..], false),
            ADD_TAG => (StepKind::Add { by: rest.read_zigzag_varint()? }, &[][..], true),
            INSERT_TAG => (StepKind::Insert, rest.read_length_prefixed()?, true),
            TOUCH_TAG => (StepKind::Touch, &[][..], true),
            REPLACE_TAG => (StepKind::Replace, rest.read_length_prefixed()?, false),
            PERFORM_TAG => {
                let value = rest.read_length_prefixed()?;
                (StepKind::Perform(rest.read_small()?), value, false)
            }
            _ => return None,
        };

        let ttl_ms = if has_ttl { rest.read_option(ZeroCopyDecoder::read_varint)? } else { None };
        Some(Self { verb, key, value, ttl_ms })
    }

    /// Returns whether the step's key and value have allowed lengths. The bounds of a clear are not limited.
    #[inline]
    fn is_within_limits(&self, limits: &Limits) -> bool {
        match self.verb {
            StepKind::Clear(_) => return true,
            StepKind::Perform(action) => {
                return action.check(self.key.len(), self.value.len(), limits).is_ok();
            }
            _ => {}
        }

        // The limit applies to the key that an insert generates, which is longer than its prefix.
        let suffix = if self.verb == StepKind::Insert { PUSHED_KEY_SUFFIX_DIGITS } else { 0 };
        let key_length = self.key.len() + suffix;
        (1..=limits.key_bytes as usize).contains(&key_length)
            && self.value.len() <= limits.value_bytes as usize
    }

    /// Returns the total length in bytes of the step's keys and value.
    pub(super) fn payload_bytes(&self) -> usize {
        let end = if let StepKind::Clear(KeyRangeEnd::Before(Some(end))) = self.verb { end.len() } else { 0 };
        self.key.len() + self.value.len() + end
    }
}

impl From<TransactionStepRef<'_>> for TransactionWriteStep {
    fn from(TransactionStepRef { verb, key, value, ttl_ms }: TransactionStepRef<'_>) -> Self {
        let key = Bytes::copy_from_slice(key);
        let value = Bytes::copy_from_slice(value);
        match verb {
            StepKind::Put => Self::Put { key, value, ttl_ms },
            StepKind::Append => Self::Append { key, value },
            StepKind::Delete => Self::Delete { key },
            StepKind::Add { by } => Self::Add { key, by, ttl_ms },
            StepKind::Insert => Self::Insert { prefix: key, value, ttl_ms },
            StepKind::Clear(end) => Self::Clear { keys: end.into_keys(key, Bytes::copy_from_slice) },
            StepKind::Touch => Self::Touch { key, ttl_ms },
            StepKind::Replace => Self::Replace { key, value },
            StepKind::Perform(action) => Self::Perform { key, value, action: action.into() },
        }
    }
}

impl KeyRangeEnd<'_> {
    /// Returns the range from `start` to this end. `copy` converts the end key into owned bytes.
    pub(super) fn into_keys(self, start: Bytes, copy: impl Fn(&[u8]) -> Bytes) -> Keys {
        match self {
            Self::WithPrefix => Keys::Prefix(start),
            Self::Before(end) => Keys::Range { start, end: end.map(copy) },
        }
    }
}

/// Decodes the number of conditions or of steps. Returns `None` if it is malformed or over the limit.
fn decode_part_count(rest: &mut ZeroCopyDecoder<'_>) -> Option<usize> {
    const { assert!(CONDITIONS_MAX == STEPS_MAX) };
    usize::try_from(rest.read_varint()?).ok().filter(|count| *count <= STEPS_MAX)
}

/// Decodes [`Keys`] as the start of the range, or its prefix, and its end.
fn decode_key_range<'a>(rest: &mut ZeroCopyDecoder<'a>) -> Option<(&'a [u8], KeyRangeEnd<'a>)> {
    let tag = rest.read_varint()?;
    let start = rest.read_length_prefixed()?;
    let end = match tag {
        PREFIX_TAG => KeyRangeEnd::WithPrefix,
        RANGE_TAG => KeyRangeEnd::Before(rest.read_option(ZeroCopyDecoder::read_length_prefixed)?),
        _ => return None,
    };
    Some((start, end))
}

/// Decodes a [`Condition`]. `copy` converts each key and value into owned bytes. A caller that only validates the
/// condition passes a function that returns empty bytes.
fn decode_condition(rest: &mut ZeroCopyDecoder<'_>, copy: impl Fn(&[u8]) -> Bytes) -> Option<Condition> {
    Some(match rest.read_varint()? {
        AT_TAG => Condition::At { key: copy(rest.read_length_prefixed()?), version: rest.read_varint()? },
        PRESENT_TAG => Condition::Present { key: copy(rest.read_length_prefixed()?) },
        HOLDS_TAG => Condition::Holds {
            key: copy(rest.read_length_prefixed()?),
            value: copy(rest.read_length_prefixed()?),
        },
        COUNT_TAG => {
            let (start, end) = decode_key_range(rest)?;
            let pairs_min = u32::try_from(rest.read_varint()?).ok()?;
            let pairs_max = u32::try_from(rest.read_varint()?).ok()?;
            let keys = end.into_keys(copy(start), copy);
            Condition::Count { keys, pairs: pairs_min..=pairs_max, since: rest.read_varint()? }
        }
        _ => return None,
    })
}
