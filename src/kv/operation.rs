//! A write of either kind, a command or a transaction, borrowed from the request or log entry that holds it.
//!
//! The leader and the map both handle writes in this form, so that a write is not decoded into owned values on its way.
//! [`WriteOperation`] is the change itself, and [`WriteRef`] adds the client's session and sequence number.
//!
//! A write is encoded in one of two ways:
//!
//! - Alone in a log entry, it is the bincode encoding of a [`Proposal`](super::Proposal): the log time, the request's
//!   tag, the owner, the request id, and the command or transaction.
//! - In a *batch* (several writes in one client request) or a [span](crate::kv::span), only the operation is encoded.
//!   The container holds the rest once for many writes.

use bytes::Bytes;

use super::command::{
    LogTime, Proposal, Request, RequestId, SessionId, SessionOwner, Write, WriteFingerprint,
};
use super::command_ref::CommandRef;
use super::encoded::{StepKind, TransactionRef};
use super::limits::Limits;
use super::store::ttl::KEYS_EXPIRED_PER_WRITE_MAX;
use super::transaction::{Condition, Transact, TransactionLimitError};
use crate::codec::{ZeroCopyDecoder, put_varint};

/// The maximum length of a number in bincode's variable-length encoding: a marker byte and eight more.
const VARINT_BYTES_MAX: usize = 9;
/// The bincode tag of [`Request::Write`].
const WRITE_REQUEST_TAG: u8 = 2;
/// The bincode tag of [`Request::Transact`].
const TRANSACT_REQUEST_TAG: u8 = 4;
/// The tag of [`Request::Close`] in an encoded proposal.
const CLOSE_REQUEST_TAG: u8 = 1;
/// The byte that precedes a transaction in a batch or a span. A command begins with its own tag, 0 to 3.
pub(super) const BATCHED_TRANSACTION_TAG: u8 = 4;
/// The maximum number of bytes that encoding adds to [`WriteOperation::payload_bytes`]: a tag, two lengths and a
/// version.
pub(super) const WRITE_OPERATION_OVERHEAD_BYTES: usize = 1 + 3 * VARINT_BYTES_MAX;
/// The maximum number of bytes that encoding adds to a write that is alone in a proposal, or first in a span. Such a
/// write also carries the log time, a tag or count of one byte, the owner, and the request id.
pub(super) const ENCODED_WRITE_OVERHEAD_BYTES: usize = VARINT_BYTES_MAX
    + (1 + size_of::<SessionOwner>() + 3 * VARINT_BYTES_MAX)
    + WRITE_OPERATION_OVERHEAD_BYTES;

/// The change that a write makes: a command on one key, or a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WriteOperation<'a> {
    Command(CommandRef<'a>),
    Transaction(TransactionRef<'a>),
}

/// An operation together with the identity under which the map executes it exactly once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct WriteRef<'a> {
    /// The client that sent the write, which must own the session.
    pub(crate) owner: SessionOwner,
    /// The session and the sequence number.
    pub(crate) id: RequestId,
    pub(crate) operation: WriteOperation<'a>,
}

impl<'a> WriteOperation<'a> {
    /// Decodes one write of a batch or a span from the front of `rest`. Returns `None` if the bytes are malformed.
    #[inline]
    pub(super) fn read(rest: &mut ZeroCopyDecoder<'a>) -> Option<Self> {
        let Some(after) = rest.0.strip_prefix(&[BATCHED_TRANSACTION_TAG]) else {
            return CommandRef::read(rest).map(Self::Command);
        };
        rest.0 = after;
        TransactionRef::read(rest).map(Self::Transaction)
    }

    /// Appends the operation to `out`, in the encoding of a batch or a span.
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::Command(command) => command.encode(out),
            Self::Transaction(transaction) => {
                out.push(BATCHED_TRANSACTION_TAG);
                out.extend_from_slice(transaction.bytes);
            }
        }
    }

    pub(crate) fn is_transaction(&self) -> bool {
        matches!(self, Self::Transaction(_))
    }

    /// Returns whether the operation may set a TTL: of a key, of a lease, or of a job's delay.
    pub(crate) fn may_set_ttl(&self) -> bool {
        let Self::Transaction(transaction) = self else { return false };
        transaction.steps().any(|step| step.ttl_ms.is_some() || matches!(step.verb, StepKind::Perform(_)))
    }

    /// Returns the length in bytes of a command's key and value, or of a whole encoded transaction.
    pub(super) fn payload_bytes(&self) -> usize {
        match self {
            Self::Command(command) => command.key.len() + command.value.len(),
            Self::Transaction(transaction) => transaction.bytes.len(),
        }
    }

    /// Returns the keys that the operation may change. A transaction step that generates its key yields the key's
    /// prefix, and a step that clears a range yields the start of the range.
    pub(crate) fn keys(&self) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        let (key, steps) = match self {
            Self::Command(command) => (Some(command.key), None),
            Self::Transaction(transaction) => (None, Some(transaction.steps())),
        };
        key.into_iter().chain(steps.into_iter().flatten().map(|step| step.key))
    }

    /// Returns the keys that the operation looks up: the keys that it may change, and the keys of its conditions.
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

    /// Returns the maximum number of expired keys that the map removes before it applies this operation. The number
    /// exceeds the number of TTLs that the operation can set, so expiry keeps up with any load.
    pub(super) fn keys_expired_max(&self) -> usize {
        match self {
            Self::Command(_) => KEYS_EXPIRED_PER_WRITE_MAX,
            Self::Transaction(transaction) => KEYS_EXPIRED_PER_WRITE_MAX + transaction.step_count,
        }
    }

    /// Returns the checksum by which a session recognizes a retry. It equals [`Request::fingerprint`].
    pub(crate) fn fingerprint(&self) -> WriteFingerprint {
        match self {
            Self::Command(command) => command.fingerprint(),
            Self::Transaction(transaction) => transaction.fingerprint(),
        }
    }

    /// Checks the operation against `limits`, as far as is possible without the map.
    pub(crate) fn check(&self, limits: &Limits) -> Result<(), TransactionLimitError> {
        match self {
            Self::Command(command) => Ok(command.check(limits)?),
            Self::Transaction(transaction) => transaction.check(limits),
        }
    }
}

impl<'a> WriteRef<'a> {
    /// Decodes the write in an encoded [`Proposal`](super::Proposal), and returns it with its log time.
    ///
    /// Returns `None` for another kind of request and for malformed bytes. The caller tells the two apart with
    /// `Proposal::decode`.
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

        // Trailing bytes make the proposal malformed.
        rest.0.is_empty().then_some((at, Self { owner, id, operation }))
    }

    /// Returns the payload of a log entry that holds only this write: the entry's `kind`, followed by an encoded
    /// [`Proposal`](super::Proposal) with the log time `at`.
    pub(crate) fn encode_entry_payload(&self, kind: u8, at: LogTime) -> Vec<u8> {
        let mut out = Vec::with_capacity(1 + ENCODED_WRITE_OVERHEAD_BYTES + self.operation.payload_bytes());
        out.push(kind);
        put_varint(&mut out, at.0);
        out.push(if self.operation.is_transaction() { TRANSACT_REQUEST_TAG } else { WRITE_REQUEST_TAG });
        encode_request_id(&mut out, self.owner, self.id);

        // The request's tag already identifies a transaction, so `BATCHED_TRANSACTION_TAG` is left out.
        match self.operation {
            WriteOperation::Command(command) => command.encode(&mut out),
            WriteOperation::Transaction(transaction) => out.extend_from_slice(transaction.bytes),
        }
        out
    }
}

impl Proposal {
    /// Returns whether an encoded proposal is a [`Request::Close`], without decoding all of it.
    pub(crate) fn is_session_close(bytes: &[u8]) -> bool {
        // The request's tag follows the log time.
        let mut rest = ZeroCopyDecoder(bytes);
        rest.read_varint().is_some() && rest.read_byte_array() == Some([CLOSE_REQUEST_TAG])
    }
}

impl From<WriteRef<'_>> for Request {
    fn from(WriteRef { owner, id, operation }: WriteRef<'_>) -> Self {
        match operation {
            WriteOperation::Command(command) => {
                Self::Write { owner, write: Write { id, command: command.into() } }
            }
            WriteOperation::Transaction(transaction) => {
                Self::Transact { owner, transact: Transact { id, transaction: transaction.into() } }
            }
        }
    }
}

/// Decodes a session's owner and a request id from the front of `rest`.
pub(super) fn read_request_id(rest: &mut ZeroCopyDecoder<'_>) -> Option<(SessionOwner, RequestId)> {
    let owner = SessionOwner(rest.read_byte_array()?);
    let session = SessionId(rest.read_varint()?);
    let sequence = rest.read_varint()?;
    let acked_below = rest.read_varint()?;
    Some((owner, RequestId { session, sequence, acked_below }))
}

/// Appends a session's owner and a request id to `out`.
pub(super) fn encode_request_id(out: &mut Vec<u8>, owner: SessionOwner, id: RequestId) {
    out.extend_from_slice(&owner.0);
    for number in [id.session.0, id.sequence, id.acked_below] {
        put_varint(out, number);
    }
}
