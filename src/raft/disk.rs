//! Tracks which of a node's changes are durable, and holds back the messages that depend on them (thesis 10.2.1).
//!
//! The Raft core does no I/O. Its [driver](crate::raft) writes to the disk in the background, so each change passes
//! through three stages:
//!
//! 1. **Pending.** The change, such as a new entry or a vote, exists only in memory.
//! 2. **Submitted.** [`DurabilityTracker::take_batch`] has collected all pending changes in a numbered batch for the
//!    driver. Several batches can be in flight at once.
//! 3. **Durable.** The driver has synced the batch, and [`DurabilityTracker::on_batches_durable`] has recorded that.
//!    Only then does the change count, and the votes and acknowledgements that waited for it are sent.
//!
//! For example, a follower submits entries 5 to 8 as batch 3, and its acknowledgement of index 8 waits with that batch.
//! A new leader then replaces entries 7 and 8. When batch 3 is synced, the log counts as durable only up to 6.
//!
//! A batch can also carry a *snapshot mark*, a record in the log that a snapshot has replaced the entries up to some
//! index. A mark with `reset` discards the later entries too, because they contradict the leader's snapshot.
//!
//! The tracker also times the syncs, so that the core can tell a slow disk from a stuck disk.

use std::collections::VecDeque;

use raftmap_storage::types::{Batch, HardState, Index, Position, SnapshotId, SnapshotMark, Term};

use super::log::RaftLog;
use super::message::{AppendOutcome, MessageBody, Outbound};
use super::ready::BatchNumber;

/// Each completed sync reduces [`DurabilityTracker::slowest_sync_ticks`] by one part in this many.
const SLOWEST_SYNC_DECAY_DIVISOR: u64 = 16;

/// The maximum number of messages that wait for a sync. They would otherwise pile up while the disk hangs and
/// heartbeats are still answered. Dropping the excess is safe, because the network could have lost them too.
const MESSAGES_AWAITING_SYNC_MAX: usize = 4096;

/// The pending changes, the batches in flight, and the messages that wait for either.
#[derive(Debug)]
pub(super) struct DurabilityTracker {
    /// Whether the term or the vote has changed since the last batch.
    hard_state_changed: bool,
    /// Whether to submit the next batch even if it is empty.
    is_batch_forced: bool,
    /// The position to which the next batch truncates the log on disk, if submitted entries have been removed.
    truncate: Option<Position>,
    /// The snapshot mark for the next batch, if any.
    mark: Option<SnapshotMark>,
    /// The highest index that has been submitted in a batch. `durable <= submitted <= last`.
    submitted: Index,
    /// The index of the newest snapshot passed to [`Self::queue_snapshot_mark`], whether or not the mark is durable
    /// yet.
    marked: Index,
    /// The submitted batches that are not durable yet, oldest first.
    in_flight: VecDeque<UnsyncedBatch>,
    /// The total payload size of the batches in flight.
    in_flight_bytes: u64,
    /// The messages that wait for a sync and have not been attached to a batch yet.
    held_back: Vec<Outbound>,
    /// The number of the newest submitted batch.
    last_number: BatchNumber,
    /// The tick of the last completed sync.
    last_sync_tick: u64,
    /// The ticks that the slowest recent sync took. The value decays with each completed sync.
    slowest: u64,
    /// The highest index up to which the entries of the current log are durable.
    durable: Index,
    /// The term that the node would have after a crash.
    durable_term: Term,
}

/// A batch in flight, with the effects that it will have once it is durable.
#[derive(Debug)]
struct UnsyncedBatch {
    number: BatchNumber,
    /// The tick at which this batch was submitted.
    since: u64,
    /// The log's last index after this batch, lowered by later truncations.
    through: Index,
    /// The term that this batch stores, if it contains a hard state.
    term: Option<Term>,
    /// The snapshot mark in this batch, if any.
    mark: Option<SnapshotMark>,
    /// The total payload size of this batch's entries.
    bytes: u64,
    /// The number of entries in this batch.
    entries: u64,
    /// The messages to send once this batch is durable.
    then: Vec<Outbound>,
}

impl DurabilityTracker {
    /// Creates a tracker for state that was just restored from disk: the term, the snapshot's index and the log's last
    /// index are all durable.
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

    /// Returns the highest index up to which the log is durable.
    pub(super) fn durable_index(&self) -> Index {
        self.durable
    }

    /// Returns whether the node would restart in exactly `term` if it crashed now.
    pub(super) fn is_durable_in_term(&self, term: Term) -> bool {
        self.durable_term == term
    }

    /// Returns whether the node would restart in `term` or a later term if it crashed now.
    pub(super) fn is_durable_term_at_least(&self, term: Term) -> bool {
        term <= self.durable_term
    }

    /// Returns the total payload size of the submitted batches that are not durable yet.
    pub(super) fn in_flight_bytes(&self) -> u64 {
        self.in_flight_bytes
    }

    /// Returns the number and the payload bytes of the entries that still need disk space. Truncated entries of
    /// submitted batches count, because they are written anyway.
    pub(super) fn unsynced_entries_and_bytes(&self, log: &RaftLog) -> (u64, u64) {
        let last = log.last().index;
        let in_flight: u64 = self.in_flight.iter().map(|batch| batch.entries).sum();
        let bytes = self.in_flight_bytes + log.payload_bytes(self.submitted.next(), last);
        (in_flight + last.0.saturating_sub(self.submitted.0), bytes)
    }

    /// Returns whether every submitted batch is durable.
    pub(super) fn is_idle(&self) -> bool {
        self.in_flight.is_empty()
    }

    /// Returns whether a batch is in flight and no sync has completed for more than `ticks`.
    ///
    /// A disk that keeps completing syncs is not stuck, however long its backlog: another leader's disk would have the
    /// same backlog.
    pub(super) fn is_stuck(&self, now: u64, ticks: u64) -> bool {
        self.ticks_without_sync(now) > ticks
    }

    /// Returns the ticks for which a batch has been in flight without any sync completing, or 0 if the disk is idle.
    fn ticks_without_sync(&self, now: u64) -> u64 {
        let Some(oldest) = self.in_flight.front() else { return 0 };
        now.saturating_sub(oldest.since.max(self.last_sync_tick))
    }

    /// Records that a sync has completed, even if it covered only part of a batch. Its duration is capped at
    /// `ticks_max`.
    pub(super) fn record_sync_duration(&mut self, now: u64, ticks_max: u64) {
        let decayed = self.slowest - self.slowest.div_ceil(SLOWEST_SYNC_DECAY_DIVISOR);
        self.slowest = self.ticks_without_sync(now).min(ticks_max).max(decayed);
        self.last_sync_tick = now;
    }

    /// Returns the duration of the slowest recent sync, in ticks.
    pub(super) fn slowest_sync_ticks(&self) -> u64 {
        self.slowest
    }

    /// Returns whether the next batch replaces the whole log with a snapshot. Such a batch cannot carry entries.
    pub(super) fn has_pending_log_reset(&self) -> bool {
        self.mark.is_some_and(|mark| mark.reset)
    }

    /// Records that the next batch must store the term and the vote.
    pub(super) fn hard_state_changed(&mut self) {
        self.hard_state_changed = true;
    }

    /// Makes the next `Ready` carry a batch even if nothing has changed, so that the driver reports a sync.
    pub(super) fn force_batch(&mut self) {
        self.is_batch_forced = true;
    }

    /// Records that the log has been truncated, and ends at `last`.
    pub(super) fn on_truncated(&mut self, last: Position) {
        // The disk needs to be told only if it has been given some of the removed entries.
        if last.index < self.submitted {
            self.truncate = Some(last);
            self.submitted = last.index;
        }

        self.cap_in_flight_batches(last.index);
    }

    /// Prevents any index above `last` from counting as durable, because other entries may replace the entries that
    /// were written there.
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

        // A reset discards the whole log, so no earlier write counts any more, and the log continues after the
        // snapshot.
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

    /// Returns whether [`Self::take_batch`] would return a batch.
    pub(super) fn has_batch(&self, log: &RaftLog) -> bool {
        self.hard_state_changed
            || self.is_batch_forced
            || self.truncate.is_some()
            || self.mark.is_some()
            || self.submitted < log.last().index
    }

    /// Collects all pending changes in one batch, and records the batch as in flight. Returns `None` if there is
    /// nothing to write.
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

        // Remember what becomes durable with this batch.
        let number = self.last_number;
        let bytes = batch.entries.iter().map(|entry| entry.payload.len() as u64).sum();
        self.in_flight_bytes += bytes;
        self.in_flight.push_back(UnsyncedBatch {
            number,
            since: now,
            through: self.submitted,
            term: hard_state.map(|state| state.term),
            mark: batch.snapshot,
            bytes,
            entries: batch.entries.len() as u64,
            then: Vec::new(),
        });

        Some((number, batch))
    }

    /// Holds a vote or an acknowledgement until all state changes so far are durable.
    pub(super) fn hold_message_until_durable(&mut self, message: Outbound) {
        self.held_back.push(message);
    }

    /// Drops the held acknowledgements of entries above `last`, because those entries were truncated before being
    /// written. Returns whether any acknowledgement was dropped.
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
            | MessageBody::CompareLog { .. }
            | MessageBody::LogCompared { .. }
            | MessageBody::GreetingRequest { .. }
            | MessageBody::Greeting(_) => true,
        });
        self.held_back.len() < before
    }

    /// Returns whether messages have been held back since the last [`Self::release_held_messages`].
    pub(super) fn has_held_messages(&self) -> bool {
        !self.held_back.is_empty()
    }

    /// Attaches the held messages to the newest batch in flight, or moves them to `leaving` to be sent now if the disk
    /// is idle. Must be called after [`Self::take_batch`], so that this batch covers every change that the messages
    /// depend on.
    pub(super) fn release_held_messages(&mut self, leaving: &mut Vec<Outbound>) {
        let free_slots = MESSAGES_AWAITING_SYNC_MAX.saturating_sub(self.count_messages_awaiting_sync());
        self.held_back.truncate(free_slots);

        match self.in_flight.back_mut() {
            Some(newest) => newest.then.append(&mut self.held_back),
            None => leaving.append(&mut self.held_back),
        }
    }

    fn count_messages_awaiting_sync(&self) -> usize {
        self.in_flight.iter().map(|batch| batch.then.len()).sum()
    }

    /// Records that the batches up to `through` are durable, and moves the messages that waited for them to `leaving`.
    /// Returns the newest snapshot that these batches marked, up to which the log can be compacted.
    pub(super) fn on_batches_durable(
        &mut self,
        through: BatchNumber,
        leaving: &mut Vec<Outbound>,
    ) -> Option<SnapshotId> {
        let mut newest_snapshot = None;
        let durable_count = self.in_flight.partition_point(|batch| batch.number <= through);

        for mut batch in self.in_flight.drain(..durable_count) {
            leaving.append(&mut batch.then);
            self.in_flight_bytes -= batch.bytes;
            self.durable = self.durable.max(batch.through);
            self.durable_term = batch.term.unwrap_or(self.durable_term);
            if let Some(mark) = batch.mark {
                newest_snapshot = Some(mark.snapshot);
            }
        }

        newest_snapshot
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
