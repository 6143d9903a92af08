//! Holds the client requests that wait for the log. Each request gets exactly one response, even if leadership is lost
//! or the node stops.
//!
//! A write waits until the entry at its log position is applied. A retry of a pending write is attached to the same
//! entry.
//!
//! A linearizable read passes through four queues (ReadIndex, Raft thesis 6.4):
//!
//! 1. It is *queued* until the leader begins the next round of heartbeats.
//! 2. It belongs to that *round* until a quorum has responded.
//! 3. It is *confirmed*, and waits until the round's commit index is applied.
//! 4. It is *ready*, and the replica answers it.
//!
//! Reads with weaker guarantees enter at a later step. A ready read that turns out to need the disk is *cold*, and may
//! wait once more, for a reader thread.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use raftmap_storage::types::{Index, Position};

use super::{ClientId, LatencyKind, ReplicaEnvironment, Requester};
use crate::kv::{SessionId, SessionOwner, WriteFingerprint};
use crate::raft::ReadId;
use crate::wire::client::{Query, Refusal, Response};

/// The maximum total size of the queries of all pending reads. Further reads get [`Refusal::Busy`].
const PENDING_READ_BYTES_MAX: usize = 64 << 20;

/// A pending read, and the destination of its response.
#[derive(Debug)]
pub struct ReadWaiter {
    /// The client's connection.
    pub client: ClientId,
    /// The request's id.
    pub id: u64,
    /// What the client wants to read.
    pub query: Query,
    /// When the request reached the replica.
    pub arrived_at: Duration,
}

impl ReadWaiter {
    /// Returns the destination of the read's response.
    #[inline]
    pub(super) fn requester(&self) -> Requester {
        Requester { client: self.client, id: self.id }
    }
}

/// Identifies a write by its session, its sequence number, the session's owner, and a fingerprint of its command.
///
/// The first two are not enough: a cloned process, or a session of another log, may use the same numbers for a
/// different command.
pub type WriteId = (SessionId, u64, SessionOwner, WriteFingerprint);

/// The request that a write arrived in.
#[derive(Clone, Copy, Debug)]
pub struct WriteOrigin {
    /// The destination of the write's response.
    pub requester: Requester,
    /// When the request reached the replica.
    pub arrived_at: Duration,
    /// Whether the write arrived in a batch. Its response may then be merged with those of the batch's other writes.
    pub is_batched: bool,
}

/// A proposed write, and the requests that wait for its outcome.
#[derive(Debug)]
struct WriteWaiter {
    /// The write's position in the log.
    position: Position,
    /// The id by which retries find this write. `None` for a request without a sequence number, and for the writes of a
    /// batch.
    write: Option<WriteId>,
    /// The first request for this write.
    origin: WriteOrigin,
    /// The later requests for the same write.
    retries: Vec<Requester>,
}

/// The pending writes and reads of a replica.
#[derive(Debug)]
pub struct PendingRequests {
    /// The proposed writes, in log order. A write whose entry is lost is refused before another write takes its index.
    writes: VecDeque<WriteWaiter>,
    /// The log index of each write that has a [`WriteId`].
    index_by_write_id: BTreeMap<WriteId, Index>,
    /// The number of retries that wait for the entry of an earlier request.
    retry_count: usize,
    /// The reads that wait for the next round to begin.
    queued_reads: Vec<ReadWaiter>,
    /// The reads of each unconfirmed round, oldest round first.
    read_rounds: VecDeque<(ReadId, Vec<ReadWaiter>)>,
    /// The confirmed reads, by the index that must be applied before they are answered.
    confirmed_reads: BTreeMap<Index, Vec<ReadWaiter>>,
    /// The stale reads that wait until the log recovered at startup is applied.
    reads_awaiting_replay: Vec<ReadWaiter>,
    /// The reads that can be answered now.
    ready_reads: VecDeque<ReadWaiter>,
    /// The reads that need the disk, and wait for an idle reader thread.
    cold_reads: VecDeque<ReadWaiter>,
    /// The number of reads in all queues.
    read_count: usize,
    /// The total size of the queries of all reads.
    read_bytes: usize,
    /// The maximum number of writes, and also of reads.
    max: usize,
}

impl PendingRequests {
    /// Creates an empty set for at most `max` writes and `max` reads.
    pub fn new(max: usize) -> Self {
        Self {
            writes: VecDeque::new(),
            index_by_write_id: BTreeMap::new(),
            retry_count: 0,
            queued_reads: Vec::new(),
            read_rounds: VecDeque::new(),
            confirmed_reads: BTreeMap::new(),
            reads_awaiting_replay: Vec::new(),
            ready_reads: VecDeque::new(),
            cold_reads: VecDeque::new(),
            read_count: 0,
            read_bytes: 0,
            max,
        }
    }

    /// Returns whether the limit on pending writes is reached.
    pub fn is_full_of_writes(&self) -> bool {
        self.write_count() >= self.max
    }

    /// Returns the number of pending writes, including retries.
    pub fn write_count(&self) -> usize {
        self.writes.len() + self.retry_count
    }

    /// Returns whether a limit on pending reads is reached. Writes do not count, so reads go on while writes cannot
    /// commit.
    pub fn is_full_of_reads(&self) -> bool {
        self.read_count >= self.max || self.read_bytes >= PENDING_READ_BYTES_MAX
    }

    /// Returns the number of pending requests.
    pub fn count(&self) -> usize {
        self.write_count() + self.read_count
    }

    /// Adds a write that was proposed at `position`. If `write` gives its id, retries can be attached to it.
    pub fn add_write(&mut self, position: Position, write: Option<WriteId>, origin: WriteOrigin) {
        if let Some(write) = write {
            self.index_by_write_id.insert(write, position.index);
        }
        self.writes.push_back(WriteWaiter { position, write, origin, retries: Vec::new() });
    }

    /// Returns whether the next write to be answered arrived in a batch.
    pub fn next_write_is_batched(&self) -> bool {
        self.writes.front().is_some_and(|waiter| waiter.origin.is_batched)
    }

    /// Attaches a retry to a pending write, so that both get the same response. Returns `false` if the write is not
    /// pending.
    pub fn attach_retry(&mut self, write: &WriteId, requester: Requester) -> bool {
        let Some(&index) = self.index_by_write_id.get(write) else { return false };
        let place = self.write_count_before_index(index);
        let Some(waiter) = self.writes.get_mut(place) else { return false };

        waiter.retries.push(requester);
        self.retry_count += 1;
        true
    }

    /// Returns the number of writes below `index`, which is also the place in `writes` of a write at `index`.
    fn write_count_before_index(&self, index: Index) -> usize {
        self.writes.partition_point(|waiter| waiter.position.index < index)
    }

    /// Removes and returns the requests that wait for the entry that was just applied at `position`.
    ///
    /// A write that was proposed at the same index in another term has lost its entry, and is refused.
    pub fn take_requesters_at<E: ReplicaEnvironment>(
        &mut self,
        now: Duration,
        position: Position,
        effects: &mut E,
    ) -> impl Iterator<Item = Requester> + use<E> {
        let is_awaited = self.writes.front().is_some_and(|waiter| waiter.position.index == position.index);
        let waiter = if is_awaited { self.writes.pop_front() } else { None };
        let (applied, lost) = match waiter {
            Some(waiter) if waiter.position == position => (Some(waiter), None),
            other => (None, other),
        };
        self.refuse_writes(lost, &Refusal::Lost, effects);

        // Opening or closing a session does not count as a write in the metrics.
        if let Some(waiter) = &applied
            && (waiter.write.is_some() || waiter.origin.is_batched)
        {
            effects.record_latency(LatencyKind::Write, now.saturating_sub(waiter.origin.arrived_at));
        }
        applied.map(|waiter| self.remove_write(waiter)).into_iter().flatten()
    }

    /// Updates the bookkeeping for a write that was taken out of `writes`, and returns all of its requests.
    fn remove_write(&mut self, waiter: WriteWaiter) -> impl Iterator<Item = Requester> + use<> {
        if let Some(write) = &waiter.write {
            self.index_by_write_id.remove(write);
        }
        self.retry_count -= waiter.retries.len();
        [waiter.origin.requester].into_iter().chain(waiter.retries)
    }

    /// Refuses the writes at index `from` and above as lost, for example because their entries were truncated.
    pub fn fail_writes_from(&mut self, from: Index, effects: &mut impl ReplicaEnvironment) {
        let lost = self.writes.split_off(self.write_count_before_index(from));
        self.refuse_writes(lost, &Refusal::Lost, effects);
    }

    /// Tells all writes to try again, because their entries have been [retracted](crate::replica::tables::trial).
    pub fn refuse_retracted_writes(&mut self, effects: &mut impl ReplicaEnvironment) {
        let retracted = std::mem::take(&mut self.writes);
        self.refuse_writes(retracted, &Refusal::Busy, effects);
    }

    /// Refuses the writes up to index `through` as lost. A snapshot has replaced their entries, so their outcome is
    /// unknown.
    pub fn fail_writes_through(&mut self, through: Index, effects: &mut impl ReplicaEnvironment) {
        let kept = self.writes.split_off(self.write_count_before_index(through.next()));
        let lost = std::mem::replace(&mut self.writes, kept);
        self.refuse_writes(lost, &Refusal::Lost, effects);
    }

    /// Queues a read for the next round.
    pub fn queue_read(&mut self, read: ReadWaiter) {
        self.count_read(&read);
        self.queued_reads.push(read);
    }

    /// Counts a new read against the limits.
    fn count_read(&mut self, read: &ReadWaiter) {
        self.read_count += 1;
        self.read_bytes += read.query.memory_bytes();
    }

    /// Returns whether any read waits for a round to begin.
    pub fn has_queued_reads(&self) -> bool {
        !self.queued_reads.is_empty()
    }

    /// Moves all queued reads into the round `id`.
    pub fn start_read_round(&mut self, id: ReadId) {
        self.read_rounds.push_back((id, std::mem::take(&mut self.queued_reads)));
    }

    /// Records that a quorum has confirmed the round `id`. Its reads wait until `index` is applied.
    pub fn on_read_index_confirmed(&mut self, id: ReadId, index: Index) {
        if let Some(reads) = self.take_read_round(id) {
            self.confirmed_reads.entry(index).or_default().extend(reads);
        }
    }

    /// Removes the round `id`, and returns its reads. Returns `None` if they have already been refused.
    #[inline]
    fn take_read_round(&mut self, id: ReadId) -> Option<Vec<ReadWaiter>> {
        let place = self.read_rounds.iter().position(|(round, _)| *round == id)?;
        let (_, reads) = self.read_rounds.remove(place)?;
        Some(reads)
    }

    /// Queues a read that needs no round, until `index` is applied.
    pub fn queue_confirmed_read(&mut self, index: Index, read: ReadWaiter) {
        self.count_read(&read);
        self.confirmed_reads.entry(index).or_default().push(read);
    }

    /// Queues a read that is served from whatever this node has applied.
    pub fn queue_ready_read(&mut self, read: ReadWaiter) {
        self.count_read(&read);
        self.ready_reads.push_back(read);
    }

    /// Queues a stale read until the log recovered at startup is applied.
    pub fn queue_read_until_replayed(&mut self, read: ReadWaiter) {
        self.count_read(&read);
        self.reads_awaiting_replay.push(read);
    }

    /// Makes the reads ready that waited for the log recovered at startup.
    pub fn on_log_replayed(&mut self) {
        self.ready_reads.extend(self.reads_awaiting_replay.drain(..));
    }

    /// Refuses the reads that wait for the log recovered at startup, when no leader has said in time how much of it is
    /// committed.
    pub fn fail_reads_awaiting_replay(&mut self, refusal: &Refusal, effects: &mut impl ReplicaEnvironment) {
        let reads = std::mem::take(&mut self.reads_awaiting_replay);
        self.refuse_reads(reads, refusal, effects);
    }

    /// Makes the confirmed reads ready, given that all entries up to `through` are applied.
    pub fn release_reads_through(&mut self, through: Index) {
        while let Some(first) = self.confirmed_reads.first_entry()
            && *first.key() <= through
        {
            self.ready_reads.extend(first.remove());
        }
    }

    /// Returns whether any read can be answered now.
    pub fn has_ready_reads(&self) -> bool {
        !self.ready_reads.is_empty()
    }

    /// Returns the keys of the next ready reads, up to the first read that is not a `get`.
    pub fn ready_read_keys(&self) -> impl Iterator<Item = &[u8]> {
        self.ready_reads
            .iter()
            .map_while(|read| if let Query::Get { key } = &read.query { Some(&key[..]) } else { None })
    }

    /// Removes and returns the next read to answer. If a reader thread is idle, the cold reads go first.
    pub fn next_ready_read(&mut self, has_idle_reader: bool) -> Option<ReadWaiter> {
        let cold = if has_idle_reader { self.cold_reads.pop_front() } else { None };
        let read = cold.or_else(|| self.ready_reads.pop_front())?;
        self.read_count -= 1;
        self.read_bytes -= read.query.memory_bytes();
        Some(read)
    }

    /// Holds a read that the block cache could not serve, until a reader thread is idle.
    pub fn queue_cold_read(&mut self, read: ReadWaiter) {
        self.count_read(&read);
        self.cold_reads.push_back(read);
    }

    /// Returns the query that has waited longest for a reader thread.
    pub fn first_cold_query(&self) -> Option<&Query> {
        self.cold_reads.front().map(|read| &read.query)
    }

    /// Refuses the reads that wait for entries to be applied.
    pub fn fail_unapplied_reads(&mut self, refusal: &Refusal, effects: &mut impl ReplicaEnvironment) {
        let mut reads = std::mem::take(&mut self.reads_awaiting_replay);
        reads.extend(std::mem::take(&mut self.confirmed_reads).into_values().flatten());
        self.refuse_reads(reads, refusal, effects);
    }

    /// Refuses the reads of the rounds `ids`, which this node will never confirm.
    pub fn fail_read_rounds(
        &mut self,
        ids: &[ReadId],
        refusal: &Refusal,
        effects: &mut impl ReplicaEnvironment,
    ) {
        for id in ids {
            if let Some(reads) = self.take_read_round(*id) {
                self.refuse_reads(reads, refusal, effects);
            }
        }
    }

    /// Refuses the reads that wait for a round, when this node cannot begin one.
    pub fn fail_queued_reads(&mut self, refusal: &Refusal, effects: &mut impl ReplicaEnvironment) {
        let reads = std::mem::take(&mut self.queued_reads);
        self.refuse_reads(reads, refusal, effects);
    }

    /// Refuses all pending writes with `writes`, and all pending reads with `reads`.
    pub fn fail_all(&mut self, writes: &Refusal, reads: &Refusal, effects: &mut impl ReplicaEnvironment) {
        let lost = std::mem::take(&mut self.writes);
        self.refuse_writes(lost, writes, effects);

        let mut all = std::mem::take(&mut self.queued_reads);
        all.extend(std::mem::take(&mut self.read_rounds).into_iter().flat_map(|(_, reads)| reads));
        all.extend(std::mem::take(&mut self.confirmed_reads).into_values().flatten());
        all.extend(std::mem::take(&mut self.reads_awaiting_replay));
        all.extend(std::mem::take(&mut self.ready_reads));
        all.extend(std::mem::take(&mut self.cold_reads));
        self.refuse_reads(all, reads, effects);
    }

    fn refuse_writes(
        &mut self,
        writes: impl IntoIterator<Item = WriteWaiter>,
        refusal: &Refusal,
        effects: &mut impl ReplicaEnvironment,
    ) {
        for waiter in writes {
            let requesters = self.remove_write(waiter);
            for Requester { client, id } in requesters {
                refuse_request(client, id, refusal, effects);
            }
        }
    }

    fn refuse_reads(
        &mut self,
        reads: Vec<ReadWaiter>,
        refusal: &Refusal,
        effects: &mut impl ReplicaEnvironment,
    ) {
        self.read_count -= reads.len();
        self.read_bytes -= reads.iter().map(|read| read.query.memory_bytes()).sum::<usize>();
        for read in reads {
            refuse_request(read.client, read.id, refusal, effects);
        }
    }
}

fn refuse_request(client: ClientId, id: u64, refusal: &Refusal, effects: &mut impl ReplicaEnvironment) {
    effects.reply(client, Response { id, body: Err(refusal.clone()) });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::tests::RecordingEffects;

    fn requester(client: u64, id: u64) -> Requester {
        Requester { client: ClientId(client), id }
    }

    fn unbatched_origin(client: u64, id: u64) -> WriteOrigin {
        WriteOrigin { requester: requester(client, id), arrived_at: Duration::ZERO, is_batched: false }
    }

    #[test]
    fn a_pending_write_is_refused_as_lost_if_another_terms_entry_takes_its_index() {
        let mut waiting = PendingRequests::new(2);
        let mut effects = RecordingEffects::default();
        waiting.add_write(Position::new(5, 2), None, unbatched_origin(1, 10));
        assert_eq!(waiting.take_requesters_at(Duration::ZERO, Position::new(5, 3), &mut effects).count(), 0);
        assert_eq!(effects.replies, vec![Response { id: 10, body: Err(Refusal::Lost) }]);
        waiting.add_write(Position::new(6, 3), None, unbatched_origin(1, 11));
        assert!(
            waiting
                .take_requesters_at(Duration::ZERO, Position::new(6, 3), &mut effects)
                .eq([requester(1, 11)])
        );
        assert_eq!(effects.replies.len(), 1);
    }

    #[test]
    fn pending_writes_below_a_snapshot_or_above_a_truncation_are_refused_as_lost() {
        let mut waiting = PendingRequests::new(9);
        let mut effects = RecordingEffects::default();
        for index in 1..=6 {
            waiting.add_write(Position::new(index, 1), None, unbatched_origin(1, index));
        }
        waiting.fail_writes_through(Index(2), &mut effects);
        waiting.fail_writes_from(Index(5), &mut effects);
        let lost: Vec<u64> = effects.replies.iter().map(|response| response.id).collect();
        assert_eq!(lost, vec![1, 2, 5, 6]);
        assert!(
            waiting
                .take_requesters_at(Duration::ZERO, Position::new(3, 1), &mut effects)
                .eq([requester(1, 3)])
        );
    }

    #[test]
    fn a_retry_of_a_pending_write_waits_for_the_same_entry_and_gets_the_same_response() {
        let mut waiting = PendingRequests::new(9);
        let mut effects = RecordingEffects::default();
        let write = |sequence| (SessionId(7), sequence, SessionOwner([1; 16]), WriteFingerprint(5));
        waiting.add_write(Position::new(1, 1), Some(write(1)), unbatched_origin(1, 10));
        waiting.add_write(Position::new(2, 1), Some(write(2)), unbatched_origin(1, 11));
        assert!(waiting.attach_retry(&write(1), requester(2, 20)));
        assert!(waiting.attach_retry(&write(2), requester(2, 21)));
        let other = (SessionId(7), 1, SessionOwner([2; 16]), WriteFingerprint(5));
        assert!(!waiting.attach_retry(&other, requester(3, 30)), "another owner");
        let other = (SessionId(7), 1, SessionOwner([1; 16]), WriteFingerprint(6));
        assert!(!waiting.attach_retry(&other, requester(3, 31)), "another command");
        assert_eq!(waiting.count(), 4);
        let requesters = waiting.take_requesters_at(Duration::ZERO, Position::new(1, 1), &mut effects);
        assert!(requesters.eq([requester(1, 10), requester(2, 20)]));
        assert!(!waiting.attach_retry(&write(1), requester(1, 12)), "that write is applied");
        waiting.fail_writes_from(Index(2), &mut effects);
        assert_eq!(effects.replies.iter().map(|response| response.id).collect::<Vec<_>>(), [11, 21]);
        assert_eq!(waiting.count(), 0);
    }
}
