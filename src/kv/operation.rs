//! A write of either kind, a command or a transaction, borrowed from the request or the entry that holds it. Batches, spans, the
//! leader and the map all handle writes in this form.

use bytes::Bytes;

use super::command::{LogTime, Request, RequestId, SessionId, SessionOwner, Write, WriteFingerprint};
use super::command_ref::CommandRef;
use super::encoded::TransactionRef;
use super::limits::Limits;
use super::store::ttl::KEYS_EXPIRED_PER_WRITE_MAX;
use super::transaction::{Condition, Transact, TransactionLimitError};
use crate::codec::{ZeroCopyDecoder, put_varint};

/// The bincode tags of [`Request::Write`] and [`Request::Transact`].
const WRITE_REQUEST_TAG: u8 = 2;
const TRANSACT_REQUEST_TAG: u8 = 4;
/// Precedes a transaction in a batch or a span, where a command begins with its own tag, 0 to 3.
pub(super) const BATCHED_TRANSACTION_TAG: u8 = 4;
/// The most bytes that the encoding adds to [`WriteOperation::payload_bytes`]: a tag, two lengths and a version.
pub(super) const WRITE_OPERATION_OVERHEAD_BYTES: usize = 1 + 3 * 9;
/// The same for a write that is the first of a span, or a proposal: also the log time, a byte, the owner and the id.
pub(super) const ENCODED_WRITE_OVERHEAD_BYTES: usize = 9 + (1 + 16 + 3 * 9) + WRITE_OPERATION_OVERHEAD_BYTES;

/// What a write does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WriteOperation<'a> {
    Command(CommandRef<'a>),
    Transaction(TransactionRef<'a>),
}

/// An operation that is executed exactly once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct WriteRef<'a> {
    pub(crate) owner: SessionOwner,
    pub(crate) id: RequestId,
    pub(crate) operation: WriteOperation<'a>,
}

impl<'a> WriteOperation<'a> {
    /// Decodes a write of a batch or a span.
    #[inline]
    pub(super) fn read(rest: &mut ZeroCopyDecoder<'a>) -> Option<Self> {
        let Some(after) = rest.0.strip_prefix(&[BATCHED_TRANSACTION_TAG]) else {
            return CommandRef::read(rest).map(Self::Command);
        };
        rest.0 = after;
        TransactionRef::read(rest).map(Self::Transaction)
    }

    /// Appends what [`WriteOperation::read`] reads.
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::Command(change) => change.encode(out),
            Self::Transaction(transaction) => {
                out.push(BATCHED_TRANSACTION_TAG);
                out.extend_from_slice(transaction.bytes);
            }
        }
    }

    pub(crate) fn is_transaction(&self) -> bool {
        matches!(self, Self::Transaction(_))
    }

    /// The bytes of a command's key and value, or of a transaction.
    pub(super) fn payload_bytes(&self) -> usize {
        match self {
            Self::Command(change) => change.key.len() + change.value.len(),
            Self::Transaction(transaction) => transaction.bytes.len(),
        }
    }

    /// The keys that it may change. A push has its prefix here, and a clear the start of its range.
    pub(crate) fn keys(&self) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        let (key, steps) = match self {
            Self::Command(change) => (Some(change.key), None),
            Self::Transaction(transaction) => (None, Some(transaction.steps())),
        };
        key.into_iter().chain(steps.into_iter().flatten().map(|step| step.key))
    }

    /// The keys that it looks up: those, and the keys of its conditions.
    pub(crate) fn keys_read(&self) -> impl Iterator<Item = Bytes> + use<'a> {
        let conditions = match self {
            Self::Command(_) => None,
            Self::Transaction(transaction) => Some(transaction.conditions()),
        };
        let tested = conditions.into_iter().flatten().filter_map(|condition| match condition {
            Condition::At { key, .. } | Condition::Present { key } | Condition::Holds { key, .. } => {
                Some(key)
            }
            Condition::Count { .. } => None,
        });
        self.keys().map(Bytes::copy_from_slice).chain(tested)
    }

    /// The most expired keys that its entry removes.
    pub(super) fn keys_expired_max(&self) -> usize {
        match self {
            Self::Command(_) => KEYS_EXPIRED_PER_WRITE_MAX,
            Self::Transaction(transaction) => KEYS_EXPIRED_PER_WRITE_MAX + transaction.step_count,
        }
    }

    /// See [`Request::fingerprint`].
    pub(crate) fn fingerprint(&self) -> WriteFingerprint {
        match self {
            Self::Command(change) => change.fingerprint(),
            Self::Transaction(transaction) => transaction.fingerprint(),
        }
    }

    /// Checks it against `limits`, as far as is possible without the map.
    pub(crate) fn check(&self, limits: &Limits) -> Result<(), TransactionLimitError> {
        match self {
            Self::Command(change) => Ok(change.check(limits)?),
            Self::Transaction(transaction) => transaction.check(limits),
        }
    }
}

impl<'a> WriteRef<'a> {
    /// Decodes the write in an encoded [`Proposal`](super::Proposal), with its log time. `None` for another kind of request and
    /// for malformed bytes; `Proposal::decode` distinguishes those.
    pub(super) fn read_proposal(bytes: &'a [u8], limits: &Limits) -> Option<(LogTime, Self)> {
        if bytes.len() > limits.proposal_bytes() {
            return None;
        }
        let mut rest = ZeroCopyDecoder(bytes);
        let at = LogTime(rest.read_varint()?);
        let [tag] = rest.read_byte_array()?;
        let (owner, id) = read_request_id(&mut rest)?;
        let operation = match tag {
            WRITE_REQUEST_TAG => WriteOperation::Command(CommandRef::read(&mut rest)?),
            TRANSACT_REQUEST_TAG => WriteOperation::Transaction(TransactionRef::read(&mut rest)?),
            _ => return None,
        };
        rest.0.is_empty().then_some((at, Self { owner, id, operation }))
    }

    /// An entry's `kind`, and then the encoding of this write's [`Proposal`](super::Proposal).
    pub(crate) fn encode_entry_payload(&self, kind: u8, at: LogTime) -> Vec<u8> {
        let mut out = Vec::with_capacity(1 + ENCODED_WRITE_OVERHEAD_BYTES + self.operation.payload_bytes());
        out.push(kind);
        put_varint(&mut out, at.0);
        out.push(if self.operation.is_transaction() { TRANSACT_REQUEST_TAG } else { WRITE_REQUEST_TAG });
        encode_request_id(&mut out, self.owner, self.id);
        match self.operation {
            WriteOperation::Command(change) => change.encode(&mut out),
            WriteOperation::Transaction(transaction) => out.extend_from_slice(transaction.bytes),
        }
        out
    }
}

impl From<WriteRef<'_>> for Request {
    fn from(WriteRef { owner, id, operation }: WriteRef<'_>) -> Self {
        match operation {
            WriteOperation::Command(change) => {
                Self::Write { owner, write: Write { id, command: change.into() } }
            }
            WriteOperation::Transaction(transaction) => {
                Self::Transact { owner, transact: Transact { id, transaction: transaction.into() } }
            }
        }
    }
}

pub(super) fn read_request_id(rest: &mut ZeroCopyDecoder<'_>) -> Option<(SessionOwner, RequestId)> {
    let owner = SessionOwner(rest.read_byte_array()?);
    let session = SessionId(rest.read_varint()?);
    Some((owner, RequestId { session, sequence: rest.read_varint()?, acked_below: rest.read_varint()? }))
}

pub(super) fn encode_request_id(out: &mut Vec<u8>, owner: SessionOwner, id: RequestId) {
    out.extend_from_slice(&owner.0);
    for number in [id.session.0, id.sequence, id.acked_below] {
        put_varint(out, number);
    }
}
