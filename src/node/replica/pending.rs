//! Requests that wait for the log: writes by the position of their entry, reads by their ReadIndex round and then by the index
//! that must be applied. Each gets exactly one response, also when leadership is lost or the node stops.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use raftmap_storage::types::{Index, Position};

use super::{Asker, ClientId, Host, Timed};
use crate::kv::{Fingerprint, Owner, SessionId};
use crate::raft::ReadId;
use crate::wire::client::{Query, Refusal, Response};

/// Maximum bytes of the queries of all pending reads. Overflow gets [`Refusal::Busy`].
const READ_BYTES_MAX: usize = 64 << 20;

/// A pending read, and the destination of its response.
#[derive(Debug)]
pub struct ReadWaiter {
    /// The connection.
    pub client: ClientId,
    /// The request's id.
    pub id: u64,
    /// The query.
    pub query: Query,
    /// When it reached the replica.
    pub arrived: Duration,
}

/// Identifies a write: its session, its sequence number, the session's owner, and the command's fingerprint. A cloned process, or
/// a session of another log, may use the same numbers for another command.
pub type WriteId = (SessionId, u64, Owner, Fingerprint);

/// The request that a write came in.
#[derive(Clone, Copy, Debug)]
pub struct Origin {
    /// The destination of its response.
    pub asker: Asker,
    /// When it reached the replica.
    pub arrived: Duration,
    /// It came in a write batch, so its response may be part of one.
    pub is_batched: bool,
}

#[derive(Debug)]
struct WriteWaiter {
    /// The entry that the write became.
    position: Position,
    /// `None` for requests without a sequence number, and for the writes of a batch.
    write: Option<WriteId>,
    /// The first request for this write.
    origin: Origin,
    /// Retries of the same write.
    again: Vec<Asker>,
}

/// The pending writes and reads of a replica.
#[derive(Debug)]
pub struct Waiting {
    /// In log order. A write that lost its entry is refused before another one takes the index.
    writes: VecDeque<WriteWaiter>,
    /// The index of each write that has a sequence number.
    places: BTreeMap<WriteId, Index>,
    /// The number of retries that wait for the entry of an earlier request.
    again: usize,
    /// Reads for which no round has begun.
    queued: Vec<ReadWaiter>,
    /// Reads by the round that confirms them, oldest first.
    rounds: VecDeque<(ReadId, Vec<ReadWaiter>)>,
    /// Confirmed reads by the index they wait for.
    confirmed: BTreeMap<Index, Vec<ReadWaiter>>,
    /// Stale reads that wait until the log recovered at startup is applied.
    starting: Vec<ReadWaiter>,
    /// Reads that can be answered.
    readable: VecDeque<ReadWaiter>,
    /// Reads that could be answered, and wait for a job that reads tables.
    cold: VecDeque<ReadWaiter>,
    reads: usize,
    /// Bytes of the queries of all pending reads.
    read_bytes: usize,
    max: usize,
}

impl Waiting {
    /// An empty set, for at most `max` writes and `max` reads.
    pub fn new(max: usize) -> Self {
        Self {
            writes: VecDeque::new(),
            places: BTreeMap::new(),
            again: 0,
            queued: Vec::new(),
            rounds: VecDeque::new(),
            confirmed: BTreeMap::new(),
            starting: Vec::new(),
            readable: VecDeque::new(),
            cold: VecDeque::new(),
            reads: 0,
            read_bytes: 0,
            max,
        }
    }

    /// Whether one more write would be too many.
    pub fn is_full_of_writes(&self) -> bool {
        self.writes() >= self.max
    }

    /// How many writes wait, retries included.
    pub fn writes(&self) -> usize {
        self.writes.len() + self.again
    }

    /// Whether one more read would be too many. Writes that cannot be committed do not count: reads go on.
    pub fn is_full_of_reads(&self) -> bool {
        self.reads >= self.max || self.read_bytes >= READ_BYTES_MAX
    }

    /// How many requests wait.
    pub fn count(&self) -> usize {
        self.writes() + self.reads
    }

    /// A write waits for its entry. With `write`, its retries wait for the same entry.
    pub fn write(&mut self, position: Position, write: Option<WriteId>, origin: Origin) {
        self.places.extend(write.map(|write| (write, position.index)));
        self.writes.push_back(WriteWaiter { position, write, origin, again: Vec::new() });
    }

    /// Whether the next write to be answered came in a batch.
    pub fn next_is_batched(&self) -> bool {
        self.writes.front().is_some_and(|waiter| waiter.origin.is_batched)
    }

    /// Attaches a retry to the entry of a pending write. `false`: no such write is pending.
    pub fn write_again(&mut self, write: &WriteId, asker: Asker) -> bool {
        let place = self.places.get(write).map(|index| self.before(*index));
        let Some(waiter) = place.and_then(|place| self.writes.get_mut(place)) else { return false };
        waiter.again.push(asker);
        self.again += 1;
        true
    }

    /// How many writes wait for entries before `index`.
    fn before(&self, index: Index) -> usize {
        self.writes.partition_point(|waiter| waiter.position.index < index)
    }

    /// The requests that wait for the entry applied at `position`. Requests for another term's entry at that index are refused:
    /// their entry is lost.
    pub fn take_write<H: Host>(
        &mut self,
        now: Duration,
        position: Position,
        host: &mut H,
    ) -> impl Iterator<Item = Asker> + use<H> {
        let waits = self.writes.front().is_some_and(|waiter| waiter.position.index == position.index);
        let waiter = if waits { self.writes.pop_front() } else { None };
        let (here, lost) = match waiter {
            Some(waiter) if waiter.position == position => (Some(waiter), None),
            other => (None, other),
        };
        self.refuse_writes(lost, &Refusal::Lost, host);
        if let Some(waiter) =
            here.as_ref().filter(|waiter| waiter.write.is_some() || waiter.origin.is_batched)
        {
            host.timed(Timed::Write, now.saturating_sub(waiter.origin.arrived));
        }
        here.map(|waiter| self.let_go(waiter)).into_iter().flatten()
    }

    fn let_go(&mut self, waiter: WriteWaiter) -> impl Iterator<Item = Asker> + use<> {
        if let Some(write) = &waiter.write {
            self.places.remove(write);
        }
        self.again -= waiter.again.len();
        [waiter.origin.asker].into_iter().chain(waiter.again)
    }

    /// Entries from `from` on were replaced.
    pub fn lost_from(&mut self, from: Index, host: &mut impl Host) {
        let lost = self.writes.split_off(self.before(from));
        self.refuse_writes(lost, &Refusal::Lost, host);
    }

    /// A snapshot replaced all entries up to `through`: their outcome is unknown.
    pub fn lost_through(&mut self, through: Index, host: &mut impl Host) {
        let kept = self.writes.split_off(self.before(through.next()));
        let lost = std::mem::replace(&mut self.writes, kept);
        self.refuse_writes(lost, &Refusal::Lost, host);
    }

    /// A read waits for the next round.
    pub fn queue_read(&mut self, read: ReadWaiter) {
        self.count_in(&read);
        self.queued.push(read);
    }

    fn count_in(&mut self, read: &ReadWaiter) {
        self.reads += 1;
        self.read_bytes += read.query.memory();
    }

    /// Whether a round is wanted.
    pub fn has_queued_reads(&self) -> bool {
        !self.queued.is_empty()
    }

    /// The queued reads wait for this round from now on.
    pub fn start_round(&mut self, id: ReadId) {
        self.rounds.push_back((id, std::mem::take(&mut self.queued)));
    }

    /// The round is confirmed: its reads wait for `index` to be applied.
    pub fn read_confirmed(&mut self, id: ReadId, index: Index) {
        if let Some(at) = self.rounds.iter().position(|(round, _)| *round == id)
            && let Some((_, reads)) = self.rounds.remove(at)
        {
            self.confirmed.entry(index).or_default().extend(reads);
        }
    }

    /// Queues a read that is served from whatever this node has applied.
    pub fn read_as_it_is(&mut self, read: ReadWaiter) {
        self.count_in(&read);
        self.readable.push_back(read);
    }

    /// Queues a stale read until the log recovered at startup is applied.
    pub fn read_what_was_found(&mut self, read: ReadWaiter) {
        self.count_in(&read);
        self.starting.push(read);
    }

    /// The log recovered at startup is applied: the reads that waited for it can be answered.
    pub fn found_is_applied(&mut self) {
        self.readable.extend(self.starting.drain(..));
    }

    /// Refuses the reads that wait for the log recovered at startup: no leader has told in time how much of it is committed.
    pub fn fail_starting(&mut self, refusal: &Refusal, host: &mut impl Host) {
        let reads = std::mem::take(&mut self.starting);
        self.refuse_reads(reads, refusal, host);
    }

    /// Everything up to here is applied.
    pub fn applied(&mut self, through: Index) {
        while let Some(first) = self.confirmed.first_entry().filter(|first| *first.key() <= through) {
            self.readable.extend(first.remove());
        }
    }

    /// Whether a read can be answered.
    pub fn has_readable(&self) -> bool {
        !self.readable.is_empty()
    }

    /// The keys of the next reads that can be answered, as long as those are `get`s.
    pub fn readable_keys(&self) -> impl Iterator<Item = &[u8]> {
        self.readable
            .iter()
            .map_while(|read| if let Query::Get { key } = &read.query { Some(&key[..]) } else { None })
    }

    /// The next read that can be answered.
    pub fn next_readable(&mut self, has_idle_reader: bool) -> Option<ReadWaiter> {
        let cold = if has_idle_reader { self.cold.pop_front() } else { None };
        let read = cold.or_else(|| self.readable.pop_front())?;
        self.reads -= 1;
        self.read_bytes -= read.query.memory();
        Some(read)
    }

    /// Holds a read that the block cache could not serve, until there is an idle reader.
    pub fn wait_for_reader(&mut self, read: ReadWaiter) {
        self.count_in(&read);
        self.cold.push_back(read);
    }

    /// Whether a read waits for an idle reader.
    pub fn has_cold(&self) -> bool {
        !self.cold.is_empty()
    }

    /// Refuses the reads that wait for entries to be applied.
    pub fn fail_unapplied_reads(&mut self, refusal: &Refusal, host: &mut impl Host) {
        let mut reads = std::mem::take(&mut self.starting);
        reads.extend(std::mem::take(&mut self.confirmed).into_values().flatten());
        self.refuse_reads(reads, refusal, host);
    }

    /// These rounds will never be confirmed here: their reads are refused.
    pub fn reads_failed(&mut self, ids: &[ReadId], refusal: &Refusal, host: &mut impl Host) {
        for id in ids {
            if let Some(at) = self.rounds.iter().position(|(round, _)| round == id)
                && let Some((_, reads)) = self.rounds.remove(at)
            {
                self.refuse_reads(reads, refusal, host);
            }
        }
    }

    /// No round can begin here: the reads that wait for one are refused.
    pub fn fail_queued_reads(&mut self, refusal: &Refusal, host: &mut impl Host) {
        let reads = std::mem::take(&mut self.queued);
        self.refuse_reads(reads, refusal, host);
    }

    /// Refuses all pending requests: leadership is lost, or the node stops.
    pub fn fail_all(&mut self, writes: &Refusal, reads: &Refusal, host: &mut impl Host) {
        let lost = std::mem::take(&mut self.writes);
        self.refuse_writes(lost, writes, host);
        let mut all = std::mem::take(&mut self.queued);
        all.extend(std::mem::take(&mut self.rounds).into_iter().flat_map(|(_, reads)| reads));
        all.extend(std::mem::take(&mut self.confirmed).into_values().flatten());
        all.extend(std::mem::take(&mut self.starting));
        all.extend(std::mem::take(&mut self.readable));
        all.extend(std::mem::take(&mut self.cold));
        self.refuse_reads(all, reads, host);
    }

    fn refuse_writes(
        &mut self,
        writes: impl IntoIterator<Item = WriteWaiter>,
        refusal: &Refusal,
        host: &mut impl Host,
    ) {
        for waiter in writes {
            let askers = self.let_go(waiter);
            askers.for_each(|Asker { client, id }| refuse(client, id, refusal, host));
        }
    }

    fn refuse_reads(&mut self, reads: Vec<ReadWaiter>, refusal: &Refusal, host: &mut impl Host) {
        self.reads -= reads.len();
        self.read_bytes -= reads.iter().map(|read| read.query.memory()).sum::<usize>();
        reads.into_iter().for_each(|read| refuse(read.client, read.id, refusal, host));
    }
}

fn refuse(client: ClientId, id: u64, refusal: &Refusal, host: &mut impl Host) {
    host.reply(client, Response { id, body: Err(refusal.clone()) });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::tests::Tray;

    fn asker(client: u64, id: u64) -> Asker {
        Asker { client: ClientId(client), id }
    }

    fn alone(client: u64, id: u64) -> Origin {
        Origin { asker: asker(client, id), arrived: Duration::ZERO, is_batched: false }
    }

    #[test]
    fn another_terms_entry_at_the_place_answers_nobody_but_says_lost() {
        let (mut waiting, mut host) = (Waiting::new(2), Tray::default());
        waiting.write(Position::new(5, 2), None, alone(1, 10));
        assert_eq!(waiting.take_write(Duration::ZERO, Position::new(5, 3), &mut host).count(), 0);
        assert_eq!(host.replies, vec![Response { id: 10, body: Err(Refusal::Lost) }]);
        waiting.write(Position::new(6, 3), None, alone(1, 11));
        assert!(waiting.take_write(Duration::ZERO, Position::new(6, 3), &mut host).eq([asker(1, 11)]));
        assert_eq!(host.replies.len(), 1);
    }

    #[test]
    fn whoever_waits_below_a_snapshot_or_above_a_cut_has_lost_its_place() {
        let (mut waiting, mut host) = (Waiting::new(9), Tray::default());
        (1..=6).for_each(|index| waiting.write(Position::new(index, 1), None, alone(1, index)));
        waiting.lost_through(Index(2), &mut host);
        waiting.lost_from(Index(5), &mut host);
        let lost: Vec<u64> = host.replies.iter().map(|response| response.id).collect();
        assert_eq!(lost, vec![1, 2, 5, 6]);
        assert!(waiting.take_write(Duration::ZERO, Position::new(3, 1), &mut host).eq([asker(1, 3)]));
    }

    #[test]
    fn whoever_asks_again_waits_at_the_same_place_and_gets_the_same_answer() {
        let (mut waiting, mut host) = (Waiting::new(9), Tray::default());
        let write = |sequence| (SessionId(7), sequence, Owner([1; 16]), Fingerprint(5));
        waiting.write(Position::new(1, 1), Some(write(1)), alone(1, 10));
        waiting.write(Position::new(2, 1), Some(write(2)), alone(1, 11));
        assert!(waiting.write_again(&write(1), asker(2, 20)));
        assert!(waiting.write_again(&write(2), asker(2, 21)));
        let other = (SessionId(7), 1, Owner([2; 16]), Fingerprint(5));
        assert!(!waiting.write_again(&other, asker(3, 30)), "another's");
        let other = (SessionId(7), 1, Owner([1; 16]), Fingerprint(6));
        assert!(!waiting.write_again(&other, asker(3, 31)), "another command");
        assert_eq!(waiting.count(), 4);
        let askers = waiting.take_write(Duration::ZERO, Position::new(1, 1), &mut host);
        assert!(askers.eq([asker(1, 10), asker(2, 20)]));
        assert!(!waiting.write_again(&write(1), asker(1, 12)), "that one is over");
        waiting.lost_from(Index(2), &mut host);
        assert_eq!(host.replies.iter().map(|response| response.id).collect::<Vec<_>>(), [11, 21]);
        assert_eq!(waiting.count(), 0);
    }
}
