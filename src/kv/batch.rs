//! Write batches: several writes of one client session, sent to the server as a single request.
//!
//! A client with many writes in flight collects them in a [`WriteBatchBuilder`]. The resulting [`WriteBatch`] keeps
//! them in one encoded buffer, so a write needs no allocation of its own. The server validates the buffer when it
//! decodes the batch, and then reads the writes in place.
//!
//! A batch is not atomic. It has the same effect as its writes sent one by one: each has its own sequence number, log
//! index, version and reply. A write is a command on one key or, from client protocol 4 on, a transaction.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::command::{Request, RequestId, SessionOwner};
use super::command_ref::CommandRef;
use super::operation::{BATCHED_TRANSACTION_TAG, WRITE_OPERATION_OVERHEAD_BYTES, WriteOperation, WriteRef};
use super::transaction::{Transact, Transaction};
use crate::codec::{self, ZeroCopyDecoder, octets};

/// The maximum number of writes in a batch.
pub const WRITES_PER_BATCH_MAX: usize = 128;
/// The maximum total length in bytes of a batch's encoded writes.
pub const BATCH_BYTES_MAX: usize = 64 << 10;

/// From 1 to [`WRITES_PER_BATCH_MAX`] writes with consecutive sequence numbers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "UncheckedWriteBatch")]
pub struct WriteBatch {
    /// The id of the first write. All writes share its session and its acknowledgement.
    first: RequestId,
    /// The encoded writes, one after another.
    #[serde(with = "octets")]
    commands: Bytes,
    /// The number of writes. It is not sent, because the receiver counts the writes as it validates them.
    #[serde(skip_serializing)]
    count: usize,
    /// How many of the writes are transactions.
    #[serde(skip_serializing)]
    transactions: usize,
}

/// A batch as it arrives from the network, before its writes have been validated.
#[derive(Deserialize)]
struct UncheckedWriteBatch {
    first: RequestId,
    #[serde(with = "octets")]
    commands: Bytes,
}

impl TryFrom<UncheckedWriteBatch> for WriteBatch {
    type Error = &'static str;

    fn try_from(UncheckedWriteBatch { first, commands }: UncheckedWriteBatch) -> Result<Self, Self::Error> {
        // Decode every write once, so that later iteration cannot fail.
        let mut rest = ZeroCopyDecoder(&commands);
        let mut count = 0;
        let mut transactions = 0;
        while !rest.0.is_empty() && count < WRITES_PER_BATCH_MAX {
            let operation = WriteOperation::read(&mut rest).ok_or("a write of the batch is malformed")?;
            transactions += usize::from(operation.is_transaction());
            count += 1;
        }

        if count == 0 || !rest.0.is_empty() || commands.len() > BATCH_BYTES_MAX {
            return Err("the batch is empty, or over its limits");
        }
        first.sequence.checked_add(count as u64).ok_or("the sequence numbers of the batch overflow")?;

        Ok(Self { first, commands, count, transactions })
    }
}

impl WriteBatch {
    /// Returns a batch of as many leading `commands` as fit, numbered from `first` on. Returns `None` if `commands` is
    /// empty, or if the first command does not fit.
    pub fn from_commands_that_fit(first: RequestId, commands: &[super::Command]) -> Option<Self> {
        Self::from_writes_that_fit(
            first,
            commands.iter().map(|command| UnencodedWrite::Command(command.into())),
        )
    }

    /// Returns a batch of as many leading `transactions` as fit, like [`WriteBatch::from_commands_that_fit`].
    pub fn from_transactions_that_fit(first: RequestId, transactions: &[Transaction]) -> Option<Self> {
        Self::from_writes_that_fit(first, transactions.iter().map(UnencodedWrite::Transaction))
    }

    fn from_writes_that_fit<'a>(
        first: RequestId,
        writes: impl Iterator<Item = UnencodedWrite<'a>>,
    ) -> Option<Self> {
        let mut builder = WriteBatchBuilder::default();
        for write in writes {
            let is_added = builder.try_push(write);
            if !is_added {
                break;
            }
        }

        if builder.count == 0 {
            return None;
        }
        Some(builder.take_batch(first))
    }

    /// Returns a batch of one transaction, which must have passed its [check](Transaction::check). The result may
    /// exceed [`BATCH_BYTES_MAX`], in which case it cannot be sent.
    pub(crate) fn from_one_transaction(Transact { id, transaction }: &Transact) -> Self {
        let write = UnencodedWrite::Transaction(transaction);
        let mut commands = Vec::with_capacity(write.pair_bytes_bound() + WRITE_OPERATION_OVERHEAD_BYTES);
        write.encode(&mut commands);
        Self { first: *id, commands: commands.into(), count: 1, transactions: 1 }
    }

    /// Returns the number of writes.
    pub fn count(&self) -> usize {
        self.count
    }

    /// Returns the number of writes that are transactions.
    pub fn transaction_count(&self) -> usize {
        self.transactions
    }

    /// Returns the total length of the encoded writes in bytes.
    pub fn encoded_bytes(&self) -> usize {
        self.commands.len()
    }

    /// Returns the id of the write at `position`, counted from 0.
    pub fn request_id_at(&self, position: usize) -> RequestId {
        RequestId { sequence: self.first.sequence.saturating_add(position as u64), ..self.first }
    }

    /// Returns the writes in order, each with its id, borrowed from the batch.
    pub(crate) fn operations(&self) -> impl Iterator<Item = (RequestId, WriteOperation<'_>)> {
        let mut rest = ZeroCopyDecoder(&self.commands);
        (0..self.count)
            .map_while(move |position| Some((self.request_id_at(position), WriteOperation::read(&mut rest)?)))
    }

    /// Returns copies of the writes in order, as requests of `owner`.
    pub fn requests(&self, owner: SessionOwner) -> impl Iterator<Item = Request> {
        self.operations().map(move |(id, operation)| WriteRef { owner, id, operation }.into())
    }
}

/// A borrowed write that has not been encoded into a batch yet.
#[derive(Clone, Copy, Debug)]
pub(crate) enum UnencodedWrite<'a> {
    Command(CommandRef<'a>),
    Transaction(&'a Transaction),
}

impl UnencodedWrite<'_> {
    /// Returns an upper bound of the write's [`WriteOperation::payload_bytes`].
    pub(crate) fn pair_bytes_bound(&self) -> usize {
        match self {
            Self::Command(command) => WriteOperation::Command(*command).payload_bytes(),
            Self::Transaction(transaction) => transaction.encoded_length_bound(),
        }
    }

    /// Appends the write to `out`, in the encoding of [`WriteOperation::encode`].
    fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::Command(command) => command.encode(out),
            Self::Transaction(transaction) => {
                out.push(BATCHED_TRANSACTION_TAG);
                let encoded = codec::encode_into(transaction, out, usize::MAX);
                debug_assert!(encoded.is_ok(), "its length was checked: {encoded:?}");
            }
        }
    }
}

/// Collects writes for one batch after another.
#[derive(Debug, Default)]
pub(crate) struct WriteBatchBuilder {
    /// The encoded writes. The allocation is reused for the next batch.
    commands: Vec<u8>,
    /// The number of writes.
    count: usize,
    /// The number of writes that are transactions.
    transactions: usize,
}

impl WriteBatchBuilder {
    /// Adds a write. Returns `false`, and adds nothing, if the batch might then exceed its limits.
    pub(crate) fn try_push(&mut self, write: UnencodedWrite<'_>) -> bool {
        let bytes = self.commands.len() + write.pair_bytes_bound() + WRITE_OPERATION_OVERHEAD_BYTES;
        if self.count >= WRITES_PER_BATCH_MAX || bytes > BATCH_BYTES_MAX {
            return false;
        }

        write.encode(&mut self.commands);
        self.count += 1;
        self.transactions += usize::from(matches!(write, UnencodedWrite::Transaction(_)));
        true
    }

    /// Returns the collected writes as a batch that is numbered from `first` on, and empties the builder. There must be
    /// at least one write.
    pub(crate) fn take_batch(&mut self, first: RequestId) -> WriteBatch {
        let commands = Bytes::copy_from_slice(&self.commands);
        self.commands.clear();

        let count = std::mem::take(&mut self.count);
        let transactions = std::mem::take(&mut self.transactions);
        WriteBatch { first, commands, count, transactions }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::{Command, SessionId, Write};

    const FIRST: RequestId = RequestId { session: SessionId(7), sequence: 2, acked_below: 1 };

    fn decode_batch(first: RequestId, commands: &[u8]) -> Option<WriteBatch> {
        let mut bytes = codec::encode(&first, 100).unwrap();
        codec::put_length_prefixed(&mut bytes, commands);
        codec::decode(&bytes, 1 << 20).ok()
    }

    #[test]
    fn decoding_rejects_a_write_batch_that_is_empty_truncated_or_over_a_limit() {
        let delete = [2, 1, b'k'];
        assert_eq!(
            decode_batch(FIRST, &delete.repeat(WRITES_PER_BATCH_MAX)).unwrap().count(),
            WRITES_PER_BATCH_MAX
        );
        assert_eq!(decode_batch(FIRST, &delete.repeat(WRITES_PER_BATCH_MAX + 1)), None);
        assert_eq!(decode_batch(FIRST, &[]), None);
        assert_eq!(decode_batch(FIRST, &[2, 1, b'k', 2, 1]), None);
        assert_eq!(decode_batch(FIRST, &[4, 0, 1, 2, 1, b'k']).unwrap().transaction_count(), 1);
        assert_eq!(decode_batch(FIRST, &[4, 0, 2, 2, 1, b'k']), None);
        assert_eq!(decode_batch(RequestId { sequence: u64::MAX, ..FIRST }, &delete.repeat(2)), None);
        let mut long = vec![2];
        codec::put_length_prefixed(&mut long, &[b'k'; BATCH_BYTES_MAX]);
        assert_eq!(decode_batch(FIRST, &long), None);
    }

    #[test]
    fn a_full_batch_is_within_the_limits_and_holds_its_writes_in_order() {
        for length in [0, 500, 4_096] {
            let swap =
                |version| Command::CompareAndPut { key: "k".into(), version, value: vec![1; length].into() };
            let commands: Vec<_> = (0..200).map(|position| swap(u64::MAX - position)).collect();
            let batch = WriteBatch::from_commands_that_fit(FIRST, &commands).unwrap();
            let expected = (2..)
                .zip(commands)
                .map(|(sequence, command)| Write { id: RequestId { sequence, ..FIRST }, command })
                .map(|write| Request::Write { owner: SessionOwner::default(), write });
            assert!(
                batch.count() > 10
                    && batch.requests(SessionOwner::default()).eq(expected.take(batch.count()))
            );
            assert_eq!(decode_batch(FIRST, &batch.commands), Some(batch));
        }
    }
}
