//! Write batches: consecutive writes of one session, kept in their encoded form, so that a write needs no allocation of its own.
//!
//! A batch is not atomic. It means the same as its writes sent one by one: each has its own sequence number, log index, version
//! and reply. A write is a command; from client protocol 4 on, it may be a transaction.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::command::{Request, RequestId, SessionOwner};
use super::command_ref::CommandRef;
use super::operation::{BATCHED_TRANSACTION_TAG, WRITE_OPERATION_OVERHEAD_BYTES, WriteOperation, WriteRef};
use super::transaction::{Transact, Transaction};
use crate::codec::{self, ZeroCopyDecoder, octets};

/// The most writes in a batch.
pub const WRITES_PER_BATCH_MAX: usize = 128;
/// The most bytes of encoded writes in a batch.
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
    #[serde(skip_serializing)]
    count: usize,
    /// How many of the writes are transactions.
    #[serde(skip_serializing)]
    transactions: usize,
}

#[derive(Deserialize)]
struct UncheckedWriteBatch {
    first: RequestId,
    #[serde(with = "octets")]
    commands: Bytes,
}

impl TryFrom<UncheckedWriteBatch> for WriteBatch {
    type Error = &'static str;

    fn try_from(UncheckedWriteBatch { first, commands }: UncheckedWriteBatch) -> Result<Self, Self::Error> {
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
    /// A batch of the first of these commands, as many as fit, numbered from `first` on. `None` if there is none.
    pub fn from_commands_that_fit(first: RequestId, commands: &[super::Command]) -> Option<Self> {
        Self::from_writes_that_fit(
            first,
            commands.iter().map(|command| UnencodedWrite::Command(command.into())),
        )
    }

    /// As [`WriteBatch::from_commands_that_fit`], for transactions.
    pub fn from_transactions_that_fit(first: RequestId, transactions: &[Transaction]) -> Option<Self> {
        Self::from_writes_that_fit(first, transactions.iter().map(UnencodedWrite::Transaction))
    }

    fn from_writes_that_fit<'a>(
        first: RequestId,
        writes: impl Iterator<Item = UnencodedWrite<'a>>,
    ) -> Option<Self> {
        let mut builder = WriteBatchBuilder::default();
        writes.take_while(|write| builder.try_push(*write)).for_each(drop);
        (builder.count > 0).then(|| builder.take_batch(first))
    }

    /// A batch of one transaction that has passed its [check](Transaction::check). It may be too long to be sent.
    pub(crate) fn from_one_transaction(Transact { id, transaction }: &Transact) -> Self {
        let write = UnencodedWrite::Transaction(transaction);
        let mut commands = Vec::with_capacity(write.pair_bytes_bound() + WRITE_OPERATION_OVERHEAD_BYTES);
        write.encode(&mut commands);
        Self { first: *id, commands: commands.into(), count: 1, transactions: 1 }
    }

    /// The number of writes.
    pub fn count(&self) -> usize {
        self.count
    }

    /// How many of its writes are transactions.
    pub fn transaction_count(&self) -> usize {
        self.transactions
    }

    /// The bytes of its encoded writes.
    pub fn encoded_bytes(&self) -> usize {
        self.commands.len()
    }

    /// The id of the write at position `position`, from 0.
    pub fn request_id_at(&self, position: usize) -> RequestId {
        RequestId { sequence: self.first.sequence.saturating_add(position as u64), ..self.first }
    }

    /// The writes in order, without copies.
    pub(crate) fn operations(&self) -> impl Iterator<Item = (RequestId, WriteOperation<'_>)> {
        let mut rest = ZeroCopyDecoder(&self.commands);
        (0..self.count)
            .map_while(move |position| Some((self.request_id_at(position), WriteOperation::read(&mut rest)?)))
    }

    /// Copies of the writes, in order, as requests of `owner`.
    pub fn requests(&self, owner: SessionOwner) -> impl Iterator<Item = Request> {
        self.operations().map(move |(id, operation)| WriteRef { owner, id, operation }.into())
    }
}

/// A write as its caller has it.
#[derive(Clone, Copy, Debug)]
pub(crate) enum UnencodedWrite<'a> {
    Command(CommandRef<'a>),
    Transaction(&'a Transaction),
}

impl UnencodedWrite<'_> {
    /// At least [`WriteOperation::payload_bytes`].
    pub(crate) fn pair_bytes_bound(&self) -> usize {
        match self {
            Self::Command(change) => WriteOperation::Command(*change).payload_bytes(),
            Self::Transaction(transaction) => transaction.encoded_length_bound(),
        }
    }

    /// As [`WriteOperation::encode`].
    fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::Command(change) => change.encode(out),
            Self::Transaction(transaction) => {
                out.push(BATCHED_TRANSACTION_TAG);
                let encoded = codec::encode_into(transaction, out, usize::MAX);
                debug_assert!(encoded.is_ok(), "its length was checked: {encoded:?}");
            }
        }
    }
}

/// The writes of a batch that is being filled.
#[derive(Debug, Default)]
pub(crate) struct WriteBatchBuilder {
    /// Kept from batch to batch.
    commands: Vec<u8>,
    count: usize,
    transactions: usize,
}

impl WriteBatchBuilder {
    /// Adds a write, if there is room for it.
    pub(crate) fn try_push(&mut self, write: UnencodedWrite<'_>) -> bool {
        let bytes = self.commands.len() + write.pair_bytes_bound() + WRITE_OPERATION_OVERHEAD_BYTES;
        let has_room = self.count < WRITES_PER_BATCH_MAX && bytes <= BATCH_BYTES_MAX;
        if has_room {
            write.encode(&mut self.commands);
            self.count += 1;
            self.transactions += usize::from(matches!(write, UnencodedWrite::Transaction(_)));
        }
        has_room
    }

    /// Takes the writes as a batch. There must be at least one.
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
