//! Spans: log entries that hold several writes.
//!
//! Every log entry costs a header and some bookkeeping, so a busy leader packs the writes that arrive together into one
//! entry with a [`SpanBuilder`]. A span has the same effect as one entry for each write, in order. Each write has its
//! own log index, but all share one log time. To apply the entry, a member decodes it as a [`MultiWriteSpan`].
//!
//! # Format
//!
//! Writes are grouped into *runs*. A run holds writes of one client session with consecutive sequence numbers, so only
//! its first write needs a request id.
//!
//! ```text
//! body  := log time, run*, padding of zeros
//! run   := number of writes minus one (1 byte), owner (16 bytes), first request id, write*
//! write := command
//!        | the byte 4, transaction        from cluster version 4 on
//! ```
//!
//! Numbers use bincode's variable-length encoding. The total number of writes is stored before the body, in the entry.

use super::command::{LogTime, Proposal, RequestId, SessionOwner};
use super::operation::{
    ENCODED_WRITE_OVERHEAD_BYTES, WriteOperation, WriteRef, encode_request_id, read_request_id,
};
use crate::codec::{ZeroCopyDecoder, put_varint};

/// The decoded body of a span entry.
#[derive(Debug)]
pub struct MultiWriteSpan<'a> {
    /// The log time of all writes.
    pub(super) at: LogTime,
    /// The writes in log order, borrowed from the entry.
    pub(super) writes: Vec<WriteRef<'a>>,
}

/// The body of a span entry cannot be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the writes of a span entry are malformed")]
#[non_exhaustive]
pub struct MalformedSpan;

impl<'a> MultiWriteSpan<'a> {
    /// Decodes a body of `count` writes.
    ///
    /// # Errors
    /// Fails unless `body` holds exactly `count` well-formed writes, followed only by zeros.
    pub fn decode(count: usize, body: &'a [u8]) -> Result<Self, MalformedSpan> {
        Self::read(count, ZeroCopyDecoder(body)).ok_or(MalformedSpan)
    }

    fn read(count: usize, mut rest: ZeroCopyDecoder<'a>) -> Option<Self> {
        let at = LogTime(rest.read_varint()?);

        // A write takes at least two bytes, so a corrupt count cannot cause a huge allocation.
        let mut writes = Vec::with_capacity(count.min(rest.0.len() / 2));
        while writes.len() < count {
            let [length_minus_one] = rest.read_byte_array()?;
            let (owner, first) = read_request_id(&mut rest)?;
            let last_sequence = first.sequence.checked_add(length_minus_one.into())?;
            for sequence in first.sequence..=last_sequence {
                writes.push(WriteRef {
                    owner,
                    id: RequestId { sequence, ..first },
                    operation: WriteOperation::read(&mut rest)?,
                });
            }
        }

        // The last run must not exceed the count, and only padding may follow it.
        if writes.len() != count || rest.0.iter().any(|byte| *byte != 0) {
            return None;
        }
        Some(Self { at, writes })
    }

    /// Returns a copy of each write, as the proposal that it stands for.
    pub fn copy_writes_as_proposals(&self) -> impl Iterator<Item = Proposal> {
        self.writes.iter().map(|write| Proposal { at: self.at, request: (*write).into() })
    }

    /// Returns the number of writes that are transactions.
    pub fn transaction_count(&self) -> usize {
        self.writes.iter().filter(|write| write.operation.is_transaction()).count()
    }
}

/// Encodes the body of a span entry, one write at a time.
#[derive(Debug, Default)]
pub(crate) struct SpanBuilder {
    /// The body so far. The allocation is reused for the next span.
    bytes: Vec<u8>,
    /// The number of writes.
    count: usize,
    /// The last run, or `None` if no write could continue it.
    run: Option<OpenRun>,
}

/// The last run of a span that is being built.
#[derive(Clone, Copy, Debug)]
struct OpenRun {
    /// The offset of the run's length byte in the body.
    offset: usize,
    /// The owner and the request id that a write must have to continue the run.
    next: (SessionOwner, RequestId),
}

impl SpanBuilder {
    /// Returns the number of writes.
    pub(crate) fn count(&self) -> usize {
        self.count
    }

    /// Returns the encoded body, without padding.
    pub(crate) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns an upper bound of the body's length in bytes after `operation` is added.
    pub(crate) fn bytes_bound_with(&self, operation: WriteOperation<'_>) -> usize {
        self.bytes.len() + operation.payload_bytes() + ENCODED_WRITE_OVERHEAD_BYTES
    }

    /// Adds a write. All writes get the log time of the first.
    pub(crate) fn push(&mut self, at: LogTime, WriteRef { owner, id, operation }: WriteRef<'_>) {
        if self.count == 0 {
            put_varint(&mut self.bytes, at.0);
        }

        // Extend the last run if this write continues it and its one-byte length allows. Otherwise begin a run.
        let offset = match self.run {
            Some(OpenRun { offset, next }) if next == (owner, id) && self.bytes[offset] < u8::MAX => {
                self.bytes[offset] += 1;
                offset
            }
            Some(_) | None => self.begin_same_session_run(owner, id),
        };
        let next_id = id.sequence.checked_add(1).map(|sequence| RequestId { sequence, ..id });
        self.run = next_id.map(|next_id| OpenRun { offset, next: (owner, next_id) });

        operation.encode(&mut self.bytes);
        self.count += 1;
    }

    /// Appends the header of a run of one write, and returns the offset of its length byte.
    fn begin_same_session_run(&mut self, owner: SessionOwner, id: RequestId) -> usize {
        let offset = self.bytes.len();
        self.bytes.push(0);
        encode_request_id(&mut self.bytes, owner, id);
        offset
    }

    /// Returns the span's only write with its log time, or `None` unless the span has exactly one write.
    pub(crate) fn single_write(&self) -> Option<(LogTime, WriteRef<'_>)> {
        if self.count != 1 {
            return None;
        }

        let mut rest = ZeroCopyDecoder(&self.bytes);
        let at = LogTime(rest.read_varint()?);
        let [_run_length] = rest.read_byte_array()?;
        let (owner, id) = read_request_id(&mut rest)?;
        Some((at, WriteRef { owner, id, operation: WriteOperation::read(&mut rest)? }))
    }

    /// Empties the builder for the next span.
    pub(crate) fn clear(&mut self) {
        self.bytes.clear();
        self.count = 0;
        self.run = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::{CommandRef, MapCommandKind, SessionId};

    fn write(owner: u8, sequence: u64, verb: MapCommandKind) -> WriteRef<'static> {
        let id = RequestId { session: SessionId(7), sequence, acked_below: 1 };
        let value: &[u8] = if verb == MapCommandKind::Delete { b"" } else { b"v" };
        WriteRef {
            owner: SessionOwner([owner; 16]),
            id,
            operation: WriteOperation::Command(CommandRef { verb, key: b"k", value }),
        }
    }

    fn build_span(writes: &[WriteRef<'_>]) -> SpanBuilder {
        let mut builder = SpanBuilder::default();
        for write in writes {
            let bound = builder.bytes_bound_with(write.operation);
            builder.push(LogTime(9), *write);
            assert!(builder.bytes().len() <= bound);
        }
        builder
    }

    #[test]
    fn a_span_entry_matches_its_golden_bytes_and_is_rejected_if_truncated_or_miscounted() {
        let writes = [
            write(1, 2, MapCommandKind::Put),
            write(1, 3, MapCommandKind::Delete),
            write(2, 4, MapCommandKind::CompareAndPut { version: 5 }),
        ];
        let golden = [
            &[9, 1][..],
            &[1; 16],
            &[7, 2, 1],
            b"\0\x01k\x01v",
            b"\x02\x01k",
            &[0],
            &[2; 16],
            &[7, 4, 1],
            b"\x03\x01k\x05\x01v",
        ]
        .concat();
        assert_eq!(build_span(&writes).bytes(), golden);
        assert_eq!(MultiWriteSpan::decode(3, &[&golden[..], &[0; 5]].concat()).unwrap().writes, writes);
        assert!((0..golden.len()).all(|length| MultiWriteSpan::decode(3, &golden[..length]).is_err()));
        assert!([1, 2, 4].iter().all(|count| MultiWriteSpan::decode(*count, &golden).is_err()));
        assert!(MultiWriteSpan::decode(3, &[&golden[..], &[0, 1]].concat()).is_err());
    }

    #[test]
    fn a_span_entry_with_a_transaction_and_a_command_matches_its_golden_bytes() {
        // One condition: "k" exists. One step: add -1 to "n", without a TTL.
        let transaction = b"\x04\x01\x01\x01k\x01\x03\x01n\x01\0";
        let operation = WriteOperation::read(&mut ZeroCopyDecoder(transaction)).unwrap();
        let writes =
            [WriteRef { operation, ..write(1, 2, MapCommandKind::Put) }, write(1, 3, MapCommandKind::Delete)];
        let golden = [&[9, 1][..], &[1; 16], &[7, 2, 1], transaction, b"\x02\x01k"].concat();
        assert_eq!(build_span(&writes).bytes(), golden);
        let span = MultiWriteSpan::decode(2, &golden).unwrap();
        assert_eq!((span.transaction_count(), &span.writes[..]), (1, &writes[..]));
        let expected = crate::kv::Transaction::new().when(crate::kv::Condition::present("k")).add("n", -1);
        let first = span.copy_writes_as_proposals().next().unwrap().request;
        assert!(
            matches!(first, crate::kv::Request::Transact { transact, .. } if transact.transaction == expected)
        );
        assert!((0..golden.len()).all(|length| MultiWriteSpan::decode(2, &golden[..length]).is_err()));
        assert_eq!(build_span(&writes[..1]).single_write(), Some((LogTime(9), writes[0])));
    }

    #[test]
    fn a_span_entry_round_trips_writes_with_sequence_gaps_changed_acks_and_overlong_runs() {
        let sequences = [1, 2, 4, 4, u64::MAX - 1, u64::MAX, 0].into_iter().chain(10..310);
        let mut writes: Vec<_> =
            sequences.map(|sequence| write(1, sequence, MapCommandKind::Append)).collect();
        writes[1].id.acked_below = 2;
        assert_eq!(MultiWriteSpan::decode(writes.len(), build_span(&writes).bytes()).unwrap().writes, writes);
        assert_eq!(build_span(&writes[..1]).single_write(), Some((LogTime(9), writes[0])));
        assert_eq!(build_span(&writes[..2]).single_write(), None);
    }
}
