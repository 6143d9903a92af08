//! Tracks what was submitted to the disk and what is durable. Nothing counts until its sync is reported (thesis 10.2.1).

use std::collections::VecDeque;

use raftmap_storage::types::{Batch, HardState, Index, Position, SnapshotId, SnapshotMark, Term};

use super::log::RaftLog;
use super::message::{AppendOutcome, MessageBody, Outbound};
use super::ready::BatchNumber;

/// Each completed sync reduces [`DurabilityTracker::slowest_sync_ticks`] by one part in this many.
const SLOWEST_SYNC_DECAY_DIVISOR: u64 = 16;
/// Limit on messages waiting for a sync. They would otherwise pile up while the disk hangs and heartbeats are still answered.
/// Dropping the excess is safe: the network could have lost them too.
const MESSAGES_AWAITING_SYNC_MAX: usize = 4096;

#[derive(Debug)]
pub(super) struct DurabilityTracker {
    /// Term or vote changed since the last batch.
    hard_state_changed: bool,
    /// Submit the next batch even if it is empty, to check that the disk still responds.
    is_batch_forced: bool,
    /// The lowest truncation point since the last batch, if it is below what earlier batches contain.
    truncate: Option<Position>,
    /// The snapshot that the next batch marks.
    mark: Option<SnapshotMark>,
    /// Entries up to this index have been submitted in a batch. `durable <= submitted <= last`.
    submitted: Index,
    /// The index of the newest snapshot passed to [`Self::queue_snapshot_mark`], whether or not the mark is durable yet.
    marked: Index,
    /// Batches without a reported sync, oldest first.
    in_flight: VecDeque<UnsyncedBatch>,
    /// Payload bytes in those batches.
    in_flight_bytes: u64,
    /// Messages to send once all state changes so far are durable.
    held_back: Vec<Outbound>,
    last_number: BatchNumber,
    /// The tick of the last completed sync.
    last_sync_tick: u64,
    /// Ticks that the slowest recent sync took. Decays with each completed sync.
    slowest: u64,
    /// Entries of the current log are durable up to this index.
    durable: Index,
    durable_term: Term,
}

#[derive(Debug)]
struct UnsyncedBatch {
    number: BatchNumber,
    /// The tick at which this batch was handed out.
    since: u64,
    /// The log's end after this batch, lowered by later truncations.
    through: Index,
    term: Option<Term>,
    mark: Option<SnapshotMark>,
    /// Payload bytes of its entries.
    bytes: u64,
    entries: u64,
    /// Messages to send once this batch is durable.
    then: Vec<Outbound>,
}

impl DurabilityTracker {
    pub(super) fn new(term: Term, snapshot: Index, last: Index) -> Self {
        Self {
            hard_state_changed: false,
            is_batch_forced: false,
            truncate: None,
            mark: None,
            submitted: last,
            marked: snapshot,
            in_flight: VecDeque::new(),
            in_flight_bytes: 0,
            held_back: Vec::new(),
            last_number: BatchNumber(0),
            last_sync_tick: 0,
            slowest: 0,
            durable: last,
            durable_term: term,
        }
    }

    pub(super) fn durable_index(&self) -> Index {
        self.durable
    }

    /// Whether a crash now would still leave this node in `term`.
    pub(super) fn is_durable_in_term(&self, term: Term) -> bool {
        self.durable_term == term
    }

    /// Whether a crash now could not make this node forget `term`.
    pub(super) fn is_durable_term_at_least(&self, term: Term) -> bool {
        term <= self.durable_term
    }

    pub(super) fn in_flight_bytes(&self) -> u64 {
        self.in_flight_bytes
    }

    /// The number and payload bytes of the entries that still need disk space. Truncated entries of submitted batches count,
    /// because they are written all the same.
    pub(super) fn unsynced_entries_and_bytes(&self, log: &RaftLog) -> (u64, u64) {
        let last = log.last().index;
        let in_flight: u64 = self.in_flight.iter().map(|batch| batch.entries).sum();
        let bytes = self.in_flight_bytes + log.payload_bytes(self.submitted.next(), last);
        (in_flight + last.0.saturating_sub(self.submitted.0), bytes)
    }

    /// Whether every batch was reported durable.
    pub(super) fn is_idle(&self) -> bool {
        self.in_flight.is_empty()
    }

    /// Whether a batch is pending and no sync has completed for more than `ticks`. A disk with a backlog is busy, not stuck:
    /// another leader's disk would have the same backlog.
    pub(super) fn is_stuck(&self, now: u64, ticks: u64) -> bool {
        self.ticks_without_sync(now) > ticks
    }

    /// Ticks for which a batch has been pending without any sync completing.
    fn ticks_without_sync(&self, now: u64) -> u64 {
        self.in_flight.front().map_or(0, |batch| now.saturating_sub(batch.since.max(self.last_sync_tick)))
    }

    /// Records a completed sync, whatever it made durable. Its duration is capped at `most` ticks.
    pub(super) fn record_sync_duration(&mut self, now: u64, most: u64) {
        let remembered = self.slowest - self.slowest.div_ceil(SLOWEST_SYNC_DECAY_DIVISOR);
        self.slowest = self.ticks_without_sync(now).min(most).max(remembered);
        self.last_sync_tick = now;
    }

    pub(super) fn slowest_sync_ticks(&self) -> u64 {
        self.slowest
    }

    /// Whether the next batch replaces the log with a snapshot. That batch cannot carry entries.
    pub(super) fn has_pending_log_reset(&self) -> bool {
        self.mark.is_some_and(|mark| mark.reset)
    }

    pub(super) fn hard_state_changed(&mut self) {
        self.hard_state_changed = true;
    }

    /// Forces a batch, even an empty one.
    pub(super) fn force_batch(&mut self) {
        self.is_batch_forced = true;
    }

    /// The log now ends at `last`.
    pub(super) fn on_truncated(&mut self, last: Position) {
        if last.index < self.submitted {
            self.truncate = Some(last);
            self.submitted = last.index;
        }
        self.cap_in_flight_batches(last.index);
    }

    /// Keeps in-flight batches from counting as durable above `last`: other entries may replace those indexes.
    fn cap_in_flight_batches(&mut self, last: Index) {
        self.durable = self.durable.min(last);
        for batch in &mut self.in_flight {
            batch.through = batch.through.min(last);
        }
    }

    /// Adds a snapshot mark to the next batch. Returns `false` if a snapshot at least as new is already marked.
    pub(super) fn queue_snapshot_mark(&mut self, mark: SnapshotMark) -> bool {
        let index = mark.snapshot.position.index;
        if index <= self.marked {
            return false;
        }
        self.marked = index;
        if mark.reset {
            self.cap_in_flight_batches(Index(0));
            self.truncate = None;
            self.submitted = index;
        }
        // A second mark must not cancel a pending reset of the log.
        let reset = mark.reset || self.has_pending_log_reset();
        self.mark = Some(SnapshotMark { reset, ..mark });
        true
    }

    pub(super) fn has_batch(&self, log: &RaftLog) -> bool {
        self.hard_state_changed
            || self.is_batch_forced
            || self.truncate.is_some()
            || self.mark.is_some()
            || self.submitted < log.last().index
    }

    /// Collects everything not yet submitted into one batch.
    pub(super) fn take_batch(
        &mut self,
        hard_state: HardState,
        log: &RaftLog,
        now: u64,
    ) -> Option<(BatchNumber, Batch)> {
        if !self.has_batch(log) {
            return None;
        }
        self.is_batch_forced = false;
        let hard_state = std::mem::take(&mut self.hard_state_changed).then_some(hard_state);
        let entries = log.in_memory_entries_from(self.submitted.next());
        let batch = Batch { hard_state, truncate: self.truncate.take(), entries, snapshot: self.mark.take() };
        self.submitted = log.last().index;
        self.last_number.0 += 1;
        let number = self.last_number;
        let through = self.submitted;
        let bytes = batch.entries.iter().map(|entry| entry.payload.len() as u64).sum();
        self.in_flight_bytes += bytes;
        let term = hard_state.map(|state| state.term);
        let mark = batch.snapshot;
        let entries = batch.entries.len() as u64;
        let then = Vec::new();
        self.in_flight.push_back(UnsyncedBatch {
            number,
            since: now,
            through,
            term,
            mark,
            bytes,
            entries,
            then,
        });
        Some((number, batch))
    }

    /// Holds a vote or an acknowledgement until all state changes so far are durable.
    pub(super) fn hold_message_until_durable(&mut self, message: Outbound) {
        self.held_back.push(message);
    }

    /// Drops held acknowledgements of entries above `last`, which were truncated before being written. Returns whether any were.
    pub(super) fn withdraw_acks_above(&mut self, last: Index) -> bool {
        let before = self.held_back.len();
        self.held_back.retain(|outbound| match outbound.message.body {
            MessageBody::AppendReply(AppendOutcome::Accepted { matched, .. }) => matched <= last,
            MessageBody::AppendReply(AppendOutcome::Rejected { .. })
            | MessageBody::PreVote { .. }
            | MessageBody::PreVoteReply { .. }
            | MessageBody::Vote { .. }
            | MessageBody::VoteReply { .. }
            | MessageBody::Append(_)
            | MessageBody::Heartbeat { .. }
            | MessageBody::HeartbeatReply { .. }
            | MessageBody::InstallSnapshot { .. }
            | MessageBody::TimeoutNow
            | MessageBody::GreetingRequest { .. }
            | MessageBody::Greeting(_) => true,
        });
        self.held_back.len() < before
    }

    /// Whether messages were held back since the last [`Self::release_held_messages`].
    pub(super) fn has_held_messages(&self) -> bool {
        !self.held_back.is_empty()
    }

    /// Call after [`Self::take_batch`]. Held messages are sent once the newest batch is durable, or now if none is in flight.
    pub(super) fn release_held_messages(&mut self, leaving: &mut Vec<Outbound>) {
        self.held_back
            .truncate(MESSAGES_AWAITING_SYNC_MAX.saturating_sub(self.count_messages_awaiting_sync()));
        let then = self.in_flight.back_mut().map_or(leaving, |batch| &mut batch.then);
        then.append(&mut self.held_back);
    }

    fn count_messages_awaiting_sync(&self) -> usize {
        self.in_flight.iter().map(|batch| batch.then.len()).sum()
    }

    /// Records that batches up to `through` are durable, and moves the messages that waited for them to `leaving`. Returns the
    /// newest snapshot that these batches marked: the log can be compacted up to it.
    pub(super) fn on_batches_durable(
        &mut self,
        through: BatchNumber,
        leaving: &mut Vec<Outbound>,
    ) -> Option<SnapshotId> {
        let mut compact = None;
        let done = self.in_flight.partition_point(|batch| batch.number <= through);
        for mut batch in self.in_flight.drain(..done) {
            leaving.append(&mut batch.then);
            self.in_flight_bytes -= batch.bytes;
            self.durable = self.durable.max(batch.through);
            self.durable_term = batch.term.unwrap_or(self.durable_term);
            if let Some(mark) = batch.mark {
                compact = Some(mark.snapshot);
            }
        }
        compact
    }

    /// Panics unless `durable <= submitted <= last` and the in-flight batches are consistent.
    pub(super) fn check_invariants(&self, log: &RaftLog, term: Term) {
        let last = log.last().index;
        assert!(self.durable <= self.submitted, "durable {} > given {}", self.durable, self.submitted);
        assert!(self.submitted <= last, "given {} > last {last}", self.submitted);
        assert!(self.durable_term <= term, "durable term {} > {term}", self.durable_term);
        let in_order = self.in_flight.iter().is_sorted_by_key(|batch| batch.number);
        assert!(in_order, "batches out of order: {:?}", self.in_flight);
        assert!(self.in_flight.iter().all(|batch| batch.through <= self.submitted), "{:?}", self.in_flight);
        let bytes = self.in_flight.iter().map(|batch| batch.bytes).sum::<u64>();
        assert_eq!(self.in_flight_bytes, bytes, "bytes that wait for the disk");
        assert!(
            self.count_messages_awaiting_sync() <= MESSAGES_AWAITING_SYNC_MAX,
            "{} messages wait",
            self.count_messages_awaiting_sync()
        );
    }
}
