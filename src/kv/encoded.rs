//! Transactions in their encoded form. The leader checks and copies these bytes, and the map runs most of them in place, so a
//! transaction is encoded once on its way.
//!
//! This path avoids serde. It accepts exactly the bytes that serde decodes as a [`Transaction`]; the tests compare the two.

use bytes::Bytes;

use super::command::Fingerprint;
use super::limits::Limits;
use super::query::scan::Keys;
use super::transaction::{
    COUNTED_MAX, Condition, PARTS_MAX, PUSHED_DIGITS, Step, Transaction, TransactionError,
};
use crate::codec::Reader;

/// The bytes of a well-formed [`Transaction`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TransactionRef<'a> {
    pub(super) bytes: &'a [u8],
    /// Where the first step begins in `bytes`.
    steps_at: usize,
    pub(super) step_count: usize,
    /// The pairs that its conditions count at most, together.
    counted: u32,
}

/// A [`Step`] that borrows its key and value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StepRef<'a> {
    pub(crate) verb: StepVerb<'a>,
    /// Of an insert: the prefix. Of a clear: where the range starts.
    pub(crate) key: &'a [u8],
    /// Empty if the step has none.
    pub(crate) value: &'a [u8],
    pub(crate) ttl_ms: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StepVerb<'a> {
    Put,
    Append,
    Delete,
    Add { by: i64 },
    Insert,
    Clear(RangeEnd<'a>),
    Touch,
    Replace,
}

/// Where a range of [`Keys`] ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RangeEnd<'a> {
    WithPrefix,
    Before(Option<&'a [u8]>),
}

impl<'a> TransactionRef<'a> {
    pub(super) fn read(rest: &mut Reader<'a>) -> Option<Self> {
        let (start, mut counted) = (rest.0, 0_u32);
        for _ in 0..read_count(rest)? {
            counted = counted.saturating_add(read_condition(rest, |_| Bytes::new())?.counted_pairs_max());
        }
        let (step_count, steps_at) = (read_count(rest)?, start.len() - rest.0.len());
        (0..step_count).try_for_each(|_| StepRef::read(rest).map(drop))?;
        Some(Self { bytes: start.get(..start.len() - rest.0.len())?, steps_at, step_count, counted })
    }

    /// Copies of its conditions.
    pub(crate) fn conditions(&self) -> impl Iterator<Item = Condition> + use<'a> {
        let mut rest = Reader(self.bytes);
        (0..read_count(&mut rest).unwrap_or(0))
            .map_while(move |_| read_condition(&mut rest, Bytes::copy_from_slice))
    }

    pub(crate) fn steps(&self) -> impl Iterator<Item = StepRef<'a>> + use<'a> {
        let mut rest = Reader(self.bytes.get(self.steps_at..).unwrap_or_default());
        (0..self.step_count).map_while(move |_| StepRef::read(&mut rest))
    }

    /// See [`Transaction::fingerprint`].
    pub(super) fn fingerprint(&self) -> Fingerprint {
        Fingerprint(crc32fast::hash(self.bytes))
    }

    /// Whether [`Transaction::check`] is sure to pass.
    pub(super) fn is_surely_within_limits(&self, limits: &Limits) -> bool {
        let parts = read_count(&mut Reader(self.bytes)).unwrap_or(0) + self.step_count;
        let (key_bytes, value_bytes) = (limits.key_bytes as usize, limits.value_bytes as usize);
        let fits = |StepRef { verb, key, value, .. }| {
            let added = if verb == StepVerb::Insert { PUSHED_DIGITS } else { 0 };
            (1..=key_bytes).contains(&(key.len() + added)) && value.len() <= value_bytes
        };
        parts <= PARTS_MAX
            && self.counted <= COUNTED_MAX
            && self.bytes.len() <= limits.transaction_bytes_max()
            && self.steps().all(fits)
    }

    /// See [`Transaction::check`].
    pub(super) fn check(&self, limits: &Limits) -> Result<(), TransactionError> {
        if self.is_surely_within_limits(limits) { Ok(()) } else { Transaction::from(*self).check(limits) }
    }
}

impl From<TransactionRef<'_>> for Transaction {
    fn from(transaction: TransactionRef<'_>) -> Self {
        Self {
            conditions: transaction.conditions().collect(),
            steps: transaction.steps().map(Step::from).collect(),
        }
    }
}

impl<'a> StepRef<'a> {
    /// Decodes a [`Step`], whose variants are matched by their bincode tags.
    #[inline]
    fn read(rest: &mut Reader<'a>) -> Option<Self> {
        let tag = rest.number()?;
        if tag == 5 {
            let (key, end) = read_range(rest)?;
            return Some(Self { verb: StepVerb::Clear(end), key, value: &[], ttl_ms: None });
        }
        let key = rest.octets()?;
        let (verb, value, has_ttl) = match tag {
            0 => (StepVerb::Put, rest.octets()?, true),
            1 => (StepVerb::Append, rest.octets()?, false),
            2 => (StepVerb::Delete, &[][..], false),
            3 => (StepVerb::Add { by: rest.signed()? }, &[][..], true),
            4 => (StepVerb::Insert, rest.octets()?, true),
            6 => (StepVerb::Touch, &[][..], true),
            7 => (StepVerb::Replace, rest.octets()?, false),
            _ => return None,
        };
        let ttl_ms = if has_ttl { rest.optional(Reader::number)? } else { None };
        Some(Self { verb, key, value, ttl_ms })
    }

    /// See [`Step::length`].
    pub(super) fn length(&self) -> usize {
        let end = if let StepVerb::Clear(RangeEnd::Before(Some(end))) = self.verb { end.len() } else { 0 };
        self.key.len() + self.value.len() + end
    }
}

impl From<StepRef<'_>> for Step {
    fn from(StepRef { verb, key, value, ttl_ms }: StepRef<'_>) -> Self {
        let (key, value) = (Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
        match verb {
            StepVerb::Put => Self::Put { key, value, ttl_ms },
            StepVerb::Append => Self::Append { key, value },
            StepVerb::Delete => Self::Delete { key },
            StepVerb::Add { by } => Self::Add { key, by, ttl_ms },
            StepVerb::Insert => Self::Insert { prefix: key, value, ttl_ms },
            StepVerb::Clear(end) => Self::Clear { keys: end.into_keys(key, Bytes::copy_from_slice) },
            StepVerb::Touch => Self::Touch { key, ttl_ms },
            StepVerb::Replace => Self::Replace { key, value },
        }
    }
}

impl RangeEnd<'_> {
    fn into_keys(self, start: Bytes, copy: impl Fn(&[u8]) -> Bytes) -> Keys {
        match self {
            Self::WithPrefix => Keys::Prefix(start),
            Self::Before(end) => Keys::Range { start, end: end.map(copy) },
        }
    }
}

fn read_count(rest: &mut Reader<'_>) -> Option<usize> {
    usize::try_from(rest.number()?).ok().filter(|count| *count <= PARTS_MAX)
}

fn read_range<'a>(rest: &mut Reader<'a>) -> Option<(&'a [u8], RangeEnd<'a>)> {
    match (rest.number()?, rest.octets()?) {
        (0, prefix) => Some((prefix, RangeEnd::WithPrefix)),
        (1, start) => Some((start, RangeEnd::Before(rest.optional(Reader::octets)?))),
        _ => None,
    }
}

/// Decodes a [`Condition`]. A caller that needs no keys and values passes a `copy` that drops them.
fn read_condition(rest: &mut Reader<'_>, copy: impl Fn(&[u8]) -> Bytes) -> Option<Condition> {
    Some(match rest.number()? {
        0 => Condition::At { key: copy(rest.octets()?), version: rest.number()? },
        1 => Condition::Present { key: copy(rest.octets()?) },
        2 => Condition::Holds { key: copy(rest.octets()?), value: copy(rest.octets()?) },
        3 => {
            let (start, end) = read_range(rest)?;
            let pairs = u32::try_from(rest.number()?).ok()?..=u32::try_from(rest.number()?).ok()?;
            Condition::Count { keys: end.into_keys(copy(start), copy), pairs, since: rest.number()? }
        }
        _ => return None,
    })
}
