//! Write batches: consecutive writes of one session, kept in their encoded form, so that a write needs no allocation of its own.
//!
//! A batch is not atomic. It means the same as its writes sent one by one: each has its own sequence number, log index, version
//! and reply.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::command::{RequestId, Write};
use super::write::Change;
use crate::codec::{Reader, octets};

/// The most writes in a batch.
pub const BATCH_WRITES_MAX: usize = 128;
/// The most bytes of encoded commands in a batch.
pub const BATCH_BYTES_MAX: usize = 64 << 10;
/// The most bytes that the encoding adds to a command's key and value: a tag, two lengths and a version.
const COMMAND_OVERHEAD: usize = 1 + 3 * 9;

/// From 1 to [`BATCH_WRITES_MAX`] writes with consecutive sequence numbers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Unchecked")]
pub struct WriteBatch {
    /// The id of the first write. All writes share its session and its acknowledgement.
    first: RequestId,
    /// The encoded commands, one after another.
    #[serde(with = "octets")]
    commands: Bytes,
    #[serde(skip_serializing)]
    count: usize,
}

#[derive(Deserialize)]
struct Unchecked {
    first: RequestId,
    #[serde(with = "octets")]
    commands: Bytes,
}

impl TryFrom<Unchecked> for WriteBatch {
    type Error = &'static str;

    fn try_from(Unchecked { first, commands }: Unchecked) -> Result<Self, Self::Error> {
        let (mut rest, mut count) = (Reader(&commands), 0);
        while !rest.0.is_empty() && count < BATCH_WRITES_MAX {
            Change::read(&mut rest).ok_or("a command of the batch is malformed")?;
            count += 1;
        }
        if count == 0 || !rest.0.is_empty() || commands.len() > BATCH_BYTES_MAX {
            return Err("the batch is empty, or over its limits");
        }
        first.sequence.checked_add(count as u64).ok_or("the sequence numbers of the batch overflow")?;
        Ok(Self { first, commands, count })
    }
}

impl WriteBatch {
    /// A batch of the first of these commands, as many as fit, numbered from `first` on. `None` if there is none.
    pub fn of(first: RequestId, commands: &[super::Command]) -> Option<Self> {
        let mut builder = BatchBuilder::default();
        commands.iter().take_while(|command| builder.push((*command).into())).for_each(drop);
        (builder.count > 0).then(|| builder.take(first))
    }

    /// The number of writes.
    pub fn count(&self) -> usize {
        self.count
    }

    /// The bytes of its encoded commands.
    pub fn bytes(&self) -> usize {
        self.commands.len()
    }

    /// The id of the write at position `place`, from 0.
    pub fn id(&self, place: usize) -> RequestId {
        RequestId { sequence: self.first.sequence.saturating_add(place as u64), ..self.first }
    }

    /// The writes in order, without copies.
    pub(crate) fn changes(&self) -> impl Iterator<Item = (RequestId, Change<'_>)> {
        let mut rest = Reader(&self.commands);
        (0..self.count).map_while(move |place| Some((self.id(place), Change::read(&mut rest)?)))
    }

    /// Copies of the writes, in order.
    pub fn writes(&self) -> impl Iterator<Item = Write> {
        self.changes().map(|(id, change)| Write { id, command: change.into() })
    }
}

/// The commands of a batch that is being filled.
#[derive(Debug, Default)]
pub(crate) struct BatchBuilder {
    /// Kept from batch to batch.
    commands: Vec<u8>,
    count: usize,
}

impl BatchBuilder {
    pub(crate) fn has_room(&self, change: Change<'_>) -> bool {
        let bytes = self.commands.len() + change.key.len() + change.value.len() + COMMAND_OVERHEAD;
        self.count < BATCH_WRITES_MAX && bytes <= BATCH_BYTES_MAX
    }

    /// Adds a command, if there is room for it.
    pub(crate) fn push(&mut self, change: Change<'_>) -> bool {
        let has_room = self.has_room(change);
        if has_room {
            change.encode(&mut self.commands);
            self.count += 1;
        }
        has_room
    }

    /// Takes the commands as a batch. There must be at least one.
    pub(crate) fn take(&mut self, first: RequestId) -> WriteBatch {
        let commands = Bytes::copy_from_slice(&self.commands);
        self.commands.clear();
        WriteBatch { first, commands, count: std::mem::take(&mut self.count) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec;
    use crate::kv::{Command, SessionId};

    const FIRST: RequestId = RequestId { session: SessionId(7), sequence: 2, acked_below: 1 };

    fn decoded(first: RequestId, commands: &[u8]) -> Option<WriteBatch> {
        let mut bytes = codec::encode(&first, 100).unwrap();
        codec::put_octets(&mut bytes, commands);
        codec::decode(&bytes, 1 << 20).ok()
    }

    #[test]
    fn a_batch_is_refused_if_it_is_empty_cut_or_beyond_a_limit() {
        let delete = [2, 1, b'k'];
        assert_eq!(decoded(FIRST, &delete.repeat(BATCH_WRITES_MAX)).unwrap().count(), BATCH_WRITES_MAX);
        assert_eq!(decoded(FIRST, &delete.repeat(BATCH_WRITES_MAX + 1)), None);
        assert_eq!(decoded(FIRST, &[]), None);
        assert_eq!(decoded(FIRST, &[2, 1, b'k', 2, 1]), None);
        assert_eq!(decoded(RequestId { sequence: u64::MAX, ..FIRST }, &delete.repeat(2)), None);
        let mut long = vec![2];
        codec::put_octets(&mut long, &[b'k'; BATCH_BYTES_MAX]);
        assert_eq!(decoded(FIRST, &long), None);
    }

    #[test]
    fn a_full_batch_is_within_the_limits_and_holds_its_writes_in_order() {
        for length in [0, 500, 4_096] {
            let swap =
                |version| Command::CompareAndPut { key: "k".into(), version, value: vec![1; length].into() };
            let commands: Vec<_> = (0..200).map(|place| swap(u64::MAX - place)).collect();
            let batch = WriteBatch::of(FIRST, &commands).unwrap();
            let expected = (2..)
                .zip(commands)
                .map(|(sequence, command)| Write { id: RequestId { sequence, ..FIRST }, command });
            assert!(batch.count() > 10 && batch.writes().eq(expected.take(batch.count())));
            assert_eq!(decoded(FIRST, &batch.commands), Some(batch));
        }
    }
}
