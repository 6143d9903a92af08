//! The body of a span entry: several writes with one log time. It means the same as an entry for each write, in order.
//!
//! | part      | bytes                                                                                           |
//! |-----------|-------------------------------------------------------------------------------------------------|
//! | log time  | a number, in bincode's variable-length encoding like all numbers here                           |
//! | runs      | the fields below for each: writes of one session, with consecutive sequence numbers             |
//! | … length  | 1: the number of its writes less one                                                            |
//! | … id      | the owner (16), then the numbers of the first write's [`RequestId`]                             |
//! | … writes  | each encoded as a [`Command`](super::Command)                                                   |
//! | padding   | zeros                                                                                           |

use super::command::{LogTime, Owner, Proposal, Request, RequestId, SessionId, Write};
use super::write::Change;
use crate::codec::{Reader, put_number};

/// The most bytes that a write takes besides its key and value, as the first of a span or as an entry of its own.
const OVERHEAD_MAX: usize = 9 + (1 + 16 + 3 * 9) + (1 + 3 * 9);

/// A write that borrows its key and value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SpanWrite<'a> {
    pub(crate) owner: Owner,
    pub(crate) id: RequestId,
    pub(crate) change: Change<'a>,
}

/// The decoded body of a span entry.
#[derive(Debug)]
pub struct Span<'a> {
    pub(super) at: LogTime,
    pub(super) writes: Vec<SpanWrite<'a>>,
}

/// The body of a span entry cannot be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the writes of a span entry are malformed")]
#[non_exhaustive]
pub struct MalformedSpan;

impl<'a> Span<'a> {
    /// Decodes a body of `count` writes.
    ///
    /// # Errors
    /// The bytes are anything but that many writes, and zeros.
    pub fn decode(count: usize, body: &'a [u8]) -> Result<Self, MalformedSpan> {
        Self::read(count, Reader(body)).ok_or(MalformedSpan)
    }

    fn read(count: usize, mut rest: Reader<'a>) -> Option<Self> {
        let (at, mut writes) = (LogTime(rest.number()?), Vec::with_capacity(count.min(rest.0.len() / 2)));
        while writes.len() < count {
            let (more, owner, first) = read_run(&mut rest)?;
            for sequence in first.sequence..=first.sequence.checked_add(more.into())? {
                writes.push(SpanWrite {
                    owner,
                    id: RequestId { sequence, ..first },
                    change: Change::read(&mut rest)?,
                });
            }
        }
        (writes.len() == count && rest.0.iter().all(|byte| *byte == 0)).then_some(Self { at, writes })
    }

    /// A copy of each write, as the proposal that it stands for.
    pub fn proposals(&self) -> impl Iterator<Item = Proposal> {
        self.writes.iter().map(|&SpanWrite { owner, id, change }| Proposal {
            at: self.at,
            request: Request::Write { owner, write: Write { id, command: change.into() } },
        })
    }
}

/// Reads what precedes the writes of a run.
fn read_run(rest: &mut Reader<'_>) -> Option<(u8, Owner, RequestId)> {
    let ([more], owner, session) = (rest.array()?, Owner(rest.array()?), SessionId(rest.number()?));
    Some((more, owner, RequestId { session, sequence: rest.number()?, acked_below: rest.number()? }))
}

/// The body of a span entry that is being filled.
#[derive(Debug, Default)]
pub(crate) struct SpanBuilder {
    /// Kept from span to span.
    bytes: Vec<u8>,
    count: usize,
    /// The offset of the last run, and the write that would continue it.
    run: Option<(usize, (Owner, RequestId))>,
}

impl SpanBuilder {
    pub(crate) fn count(&self) -> usize {
        self.count
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// An upper bound of its bytes with one more write.
    pub(crate) fn bytes_with(&self, change: Change<'_>) -> usize {
        self.bytes.len() + change.key.len() + change.value.len() + OVERHEAD_MAX
    }

    /// Adds a write. All writes get the log time of the first.
    pub(crate) fn push(&mut self, at: LogTime, SpanWrite { owner, id, change }: SpanWrite<'_>) {
        if self.count == 0 {
            put_number(&mut self.bytes, at.0);
        }
        let offset = match self.run {
            Some((offset, next)) if next == (owner, id) && self.bytes[offset] < u8::MAX => {
                self.bytes[offset] += 1;
                offset
            }
            Some(_) | None => self.begin_run(owner, id),
        };
        self.run = id.sequence.checked_add(1).map(|sequence| (offset, (owner, RequestId { sequence, ..id })));
        change.encode(&mut self.bytes);
        self.count += 1;
    }

    fn begin_run(&mut self, owner: Owner, id: RequestId) -> usize {
        let offset = self.bytes.len();
        self.bytes.push(0);
        self.bytes.extend_from_slice(&owner.0);
        [id.session.0, id.sequence, id.acked_below]
            .into_iter()
            .for_each(|number| put_number(&mut self.bytes, number));
        offset
    }

    /// Its write with the log time, if it has exactly one.
    pub(crate) fn only(&self) -> Option<(LogTime, SpanWrite<'_>)> {
        let mut rest = Reader(Some(&self.bytes).filter(|_| self.count == 1)?);
        let (at, (_, owner, id)) = (LogTime(rest.number()?), read_run(&mut rest)?);
        Some((at, SpanWrite { owner, id, change: Change::read(&mut rest)? }))
    }

    pub(crate) fn clear(&mut self) {
        self.bytes.clear();
        (self.count, self.run) = (0, None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::Verb;

    fn write(owner: u8, sequence: u64, verb: Verb) -> SpanWrite<'static> {
        let id = RequestId { session: SessionId(7), sequence, acked_below: 1 };
        let value: &[u8] = if verb == Verb::Delete { b"" } else { b"v" };
        SpanWrite { owner: Owner([owner; 16]), id, change: Change { verb, key: b"k", value } }
    }

    fn built(writes: &[SpanWrite<'_>]) -> SpanBuilder {
        let mut builder = SpanBuilder::default();
        for write in writes {
            let bound = builder.bytes_with(write.change);
            builder.push(LogTime(9), *write);
            assert!(builder.bytes().len() <= bound);
        }
        builder
    }

    #[test]
    fn has_these_bytes_and_no_cut_or_other_count_passes() {
        let writes = [
            write(1, 2, Verb::Put),
            write(1, 3, Verb::Delete),
            write(2, 4, Verb::CompareAndPut { version: 5 }),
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
        assert_eq!(built(&writes).bytes(), golden);
        assert_eq!(Span::decode(3, &[&golden[..], &[0; 5]].concat()).unwrap().writes, writes);
        assert!((0..golden.len()).all(|length| Span::decode(3, &golden[..length]).is_err()));
        assert!([1, 2, 4].iter().all(|count| Span::decode(*count, &golden).is_err()));
        assert!(Span::decode(3, &[&golden[..], &[0, 1]].concat()).is_err());
    }

    #[test]
    fn a_run_ends_at_a_gap_at_another_acknowledgement_at_the_last_number_and_when_it_is_full() {
        let sequences = [1, 2, 4, 4, u64::MAX - 1, u64::MAX, 0].into_iter().chain(10..310);
        let mut writes: Vec<_> = sequences.map(|sequence| write(1, sequence, Verb::Append)).collect();
        writes[1].id.acked_below = 2;
        assert_eq!(Span::decode(writes.len(), built(&writes).bytes()).unwrap().writes, writes);
        assert_eq!(built(&writes[..1]).only(), Some((LogTime(9), writes[0])));
        assert_eq!(built(&writes[..2]).only(), None);
    }
}
