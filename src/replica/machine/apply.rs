//! Applies committed entries to the map, and responds to the clients that wait for them.
//!
//! A map without [tables](crate::replica::tables) is changed in place. In a map with tables, a write looks up the value
//! that it replaces, so it may need the disk. The replica must not wait for the disk, and therefore applies such a
//! map's entries in batches:
//!
//! 1. The committed entries join the [`ApplyBacklog`].
//! 2. The replica applies a [batch](crate::replica::tables::apply) of them to a clone of the map, using only the
//!    block cache.
//! 3. At the first cache miss, it drops the clone and gives the batch to a background job. Meanwhile it goes on with
//!    heartbeats, commits, and reads of the applied state.
//! 4. When the batch is done, in step 2 or by the job, the replica *adopts* the clone as its map, and responds.
//!
//! At most one job runs at a time, and no other entry is applied meanwhile.
//!
//! # What holds the backlog up
//!
//! | cause                          | shown by                | ends when                          | Raft is told |
//! |--------------------------------|-------------------------|------------------------------------|--------------|
//! | a job applies a batch          | `has_running_job`       | the job's `result` is taken        | blocked      |
//! | a table could not be read      | `retry_ticks`           | the ticks have run out             | blocked      |
//! | the tree is full               | `apply_awaits_freeze`   | a snapshot *freezes* the tree      | paused       |
//! | the tree and the disk are full | `apply_waits_for_space` | the disk has space again           | blocked      |
//! | a table is damaged             | `awaits_repair`         | the leader's copy replaces the map | paused       |
//!
//! To freeze the tree is to set it aside for writing to a table, and to begin an empty tree.
//!
//! The last column stands for `Raft::pause_applying(is_paused, is_blocked)`. While *paused*, the Raft core delivers no
//! further committed entries. *Blocked* means paused and waiting for the disk, and a leader that stays blocked steps
//! down.
//!
//! # The lent map
//!
//! The in-process client may read from the [lent map](crate::kv::LentMap). Both ways of applying therefore keep one
//! order: they withdraw or replace the lent map first, and respond afterwards. A client that reads after its response
//! thus sees its own write.
//!
//! `sometimes!` marks a case that the simulation tests must reach. `self.view()` collects the facts about this replica,
//! such as its role, on which the decisions of `self.tables` depend.

mod responses;

use std::collections::VecDeque;
use std::time::Duration;

use raftmap_storage::types::{Entry, Position};

use self::responses::ResponseBatcher;
use super::pending::PendingRequests;
use super::reads::lending::WRITES_APPLIED_BESIDE_LOAN_MAX;
use super::reads::watches::Watches;
use super::writes::stages::WriteLatencies;
use super::{BackgroundJob, Replica, ReplicaEnvironment};
use crate::kv::{ApplyOutcome, KeyEffect};
use crate::raft::entry::{self, EntryKind};
use crate::replica::stop::{StopReason, chain};
use crate::replica::tables::apply::{
    AppliedEntryBatch, ApplyBatch, ApplyBatchError, WriteObserver, apply_commands, apply_to_clone,
    undecodable_entry_error,
};
use crate::replica::tables::damage::TableDamage;
use crate::replica::tables::jobs::{TableJob, storage_stop_reason};
use crate::wire::client::{Refusal, response_for_outcome};

/// The number of writes after which the collected responses are sent, so that in-process callers can run while further
/// writes are applied.
const APPLIED_INDEXES_PER_RESPONSE_FLUSH: u64 = 64;
// No response may leave while an older map is still lent.
const _: () = assert!(WRITES_APPLIED_BESIDE_LOAN_MAX < APPLIED_INDEXES_PER_RESPONSE_FLUSH);
/// The ticks between a failed read of a table and the next attempt to apply the batch.
const APPLY_READ_RETRY_TICKS: u32 = 10;

/// The committed entries that are not applied yet.
#[derive(Debug, Default)]
pub(super) struct ApplyBacklog {
    /// The entries, in log order. They come from at most one `Ready`, because the Raft core holds further entries back.
    entries: VecDeque<Entry>,
    /// Whether a job is applying the first entries. It stays set if a snapshot replaces the map meanwhile.
    has_running_job: bool,
    /// The job's result, from its arrival until `apply_backlog` takes it.
    result: Option<Box<Result<AppliedEntryBatch, ApplyBatchError>>>,
    /// The ticks until a batch is tried again after a failed read.
    retry_ticks: u32,
}

impl ApplyBacklog {
    /// Returns whether no entry waits and no job runs.
    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty() && !self.has_running_job
    }

    pub(super) fn has_running_job(&self) -> bool {
        self.has_running_job
    }

    /// Returns whether entries wait, and neither a job nor the pause after a failed read holds them up.
    fn can_start_batch(&self) -> bool {
        !self.has_running_job && self.retry_ticks == 0 && !self.entries.is_empty()
    }

    /// Stores the job's result for the next call of `apply_backlog`.
    pub(super) fn on_job_finished(&mut self, result: Box<Result<AppliedEntryBatch, ApplyBatchError>>) {
        self.result = Some(result);
    }

    /// Drops all entries, because a snapshot that covers them has replaced the map.
    pub(super) fn clear(&mut self) {
        self.entries.clear();
    }

    /// Drops all entries and ends the pause after a failed read, because the entries have been retracted.
    pub(super) fn abandon(&mut self) {
        self.entries.clear();
        self.retry_ticks = 0;
    }

    pub(super) fn tick_read_retry_delay(&mut self) {
        self.retry_ticks = self.retry_ticks.saturating_sub(1);
    }
}

/// The responses to applied writes that have not been sent yet.
struct UnsentResponses {
    responses: ResponseBatcher,
    /// The number of log indexes applied since responses were last sent.
    indexes: u64,
    /// When the first of these writes began to be applied. For metrics only.
    since: Duration,
}

/// Passes the results of writes on to watches and clients. It borrows single parts of the replica, so that the map can
/// be changed at the same time.
struct WriteResultDispatcher<'a, E> {
    now: Duration,
    watches: &'a mut Watches,
    pending: &'a mut PendingRequests,
    write_latencies: &'a mut WriteLatencies,
    unsent: &'a mut UnsentResponses,
    effects: &'a mut E,
}

impl Replica {
    /// Applies newly committed entries. Entries that need the disk stay in the backlog.
    pub(super) fn apply_committed(
        &mut self,
        now: Duration,
        committed: Vec<Entry>,
        effects: &mut impl ReplicaEnvironment,
    ) -> Result<(), StopReason> {
        let Some(last) = committed.last() else { return Ok(()) };
        self.write_latencies.on_committed(last.position.index, now);

        let is_in_place =
            self.tables.are_unneeded(&self.map) || self.tables.may_apply_in_place(&self.map, self.view());
        if self.backlog.is_empty() && is_in_place {
            return self.apply_in_place(now, &committed, effects);
        }

        self.backlog.entries.extend(committed);
        self.apply_backlog(now, effects)?;
        Ok(())
    }

    /// Applies as much of the backlog as is possible without waiting. Returns whether any entry was applied.
    pub(super) fn apply_backlog(
        &mut self,
        now: Duration,
        effects: &mut impl ReplicaEnvironment,
    ) -> Result<bool, StopReason> {
        if self.backlog.is_empty() {
            // Nothing waits, so the node is not blocked. Pause only if the map is damaged, and awaits a leader's copy.
            self.raft.pause_applying(self.tables.awaits_repair(), false);
            return Ok(false);
        }

        // Take the result of a finished job.
        let before = self.map.applied();
        if let Some(result) = self.backlog.result.take() {
            self.backlog.has_running_job = false;
            self.handle_batch_result(now, *result, effects)?;
        }

        // A damaged map applies nothing until a leader's copy has replaced it.
        if self.tables.awaits_repair() {
            // Pause, but do not report the node as blocked. That would end its leadership, and it may be the only
            // electable node.
            self.raft.pause_applying(true, false);
            return Ok(false);
        }

        while self.backlog.can_start_batch() {
            // A snapshot cannot freeze the tree while a job runs. Under load, this is the only moment without one.
            self.maybe_snapshot(effects);
            self.maintain_resident_copy(effects);
            // The tree is full, and takes no more entries until a snapshot has frozen it.
            if self.tables.apply_awaits_freeze(&self.map, self.view()) {
                sometimes!("entries waited for a table to be written");
                break;
            }
            self.apply_next_batch(now, effects)?;
        }

        // Hold further entries back while some wait. A leader that stays blocked on its disk steps down.
        let is_waiting = !self.backlog.entries.is_empty();
        let is_blocked = self.backlog.has_running_job || self.backlog.retry_ticks > 0 || self.is_disk_full();
        self.raft.pause_applying(is_waiting, is_waiting && is_blocked);
        Ok(self.map.applied() != before)
    }

    /// Returns whether applying can continue only after something that has failed is tried again: a read of a table, a
    /// flush that found the disk full, or the snapshot that must freeze a full tree.
    pub(super) fn apply_awaits_retry(&self) -> bool {
        if self.backlog.retry_ticks > 0 || self.apply_waits_for_space() {
            return true;
        }
        self.snapshot.has_retry_pending() && self.tables.apply_awaits_freeze(&self.map, self.view())
    }

    /// Returns whether committed entries wait because the tree is full and the disk has no space to flush it.
    pub(super) fn apply_waits_for_space(&self) -> bool {
        !self.backlog.entries.is_empty()
            && self.is_disk_full()
            && self.tables.apply_awaits_freeze(&self.map, self.view())
    }

    /// Applies the first entries of the backlog, or gives them to a job if they need the disk.
    fn apply_next_batch(
        &mut self,
        now: Duration,
        effects: &mut impl ReplicaEnvironment,
    ) -> Result<(), StopReason> {
        // A batch holds only client commands. Raft's own entries read no table, and are applied in place.
        let commands = self.backlog.entries.iter().take_while(|entry| holds_commands(entry));
        let starts_with_raft_entry = commands.clone().next().is_none();
        if self.tables.may_apply_in_place(&self.map, self.view()) || starts_with_raft_entry {
            let next = self.backlog.entries.pop_front();
            return self.apply_in_place(now, next.as_slice(), effects);
        }

        // Try the batch with the block cache alone.
        let tree_bytes_max = self.tables.tree_bytes_max(&self.map, self.view());
        match apply_to_clone(self.map.clone(), commands.clone(), tree_bytes_max) {
            Ok(applied) => self.adopt_applied_batch(now, applied, effects),
            Err(ApplyBatchError::Entry(fault)) => return Err(fault),
            Err(ApplyBatchError::Table(_)) => {
                sometimes!("a batch of entries was applied by a background job");
                let mut map = self.map.clone_allowing_blocking_reads();
                // In a run that knows of no damage, the failure of this batch makes it known.
                if self.needs_trials() || (!self.has_replayed_log() && self.is_sole_voter()) {
                    map.allow_expiry_of_unreadable_pairs();
                }
                let entries = commands.cloned().collect();
                let keys_max = self.tables.sizes().batch_keys;
                let batch = ApplyBatch { map, entries, tree_bytes_max, keys_max };
                effects.start_job(BackgroundJob::Tables(TableJob::Apply(batch.into())));
                self.backlog.has_running_job = true;
            }
        }
        Ok(())
    }

    /// Adopts the batch that a job has applied, or schedules a retry if the job could not read a table.
    fn handle_batch_result(
        &mut self,
        now: Duration,
        result: Result<AppliedEntryBatch, ApplyBatchError>,
        effects: &mut impl ReplicaEnvironment,
    ) -> Result<(), StopReason> {
        match result {
            // `base` is the position at which the map stood when the job's clone was made.
            Ok(applied) if applied.base == self.map.applied() && !self.tables.awaits_repair() => {
                self.adopt_applied_batch(now, applied, effects)
            }
            // The map was replaced or found damaged while the job ran.
            Ok(late) => {
                sometimes!("a snapshot overtook a batch of entries");
                effects.start_job(BackgroundJob::DropMap { map: late.map });
            }
            Err(ApplyBatchError::Entry(fault)) => return Err(fault),
            Err(ApplyBatchError::Table(error)) => {
                self.backlog.retry_ticks = APPLY_READ_RETRY_TICKS;
                if let Some(damage) = TableDamage::from_read_error(&error) {
                    sometimes!("applying a batch of entries hit a damaged table");
                    if self.on_needed_block_damaged(damage.clone(), effects) {
                        self.retract_entries(&damage);
                        // These reads may wait for an index that the log no longer has.
                        if self.trials.is_retracting() {
                            self.pending.fail_unapplied_reads(&Refusal::Busy, effects);
                        }
                    }
                    return self.check_fault();
                }

                sometimes!("a batch of entries failed to read a table");
                tracing::warn!(error = chain(&error), "entries could not be applied; trying again");
            }
        }
        Ok(())
    }

    /// Replaces the map by the clone to which a batch was applied, and responds to the batch's clients.
    fn adopt_applied_batch(
        &mut self,
        now: Duration,
        applied: AppliedEntryBatch,
        effects: &mut impl ReplicaEnvironment,
    ) {
        let entries: Vec<Entry> = self.backlog.entries.drain(..applied.entries).collect();
        // Membership looks for the entry that gives the cluster its id.
        for entry in &entries {
            self.membership.learn_cluster_id(entry, &self.map, &mut self.raft, effects);
        }

        // Swap the maps, and tell the watches what the batch has changed.
        let old_map = self.map.replace_with_later_clone(applied.map);
        for (index, key, effect) in applied.changes.changes_after(0) {
            self.watches.on_key_changed(index, key, effect);
            effects.announce_change(index, key, effect);
        }
        self.counters.count_span_transactions(applied.span_transactions);
        self.lend_map(effects);

        // Respond first and drop the old map afterwards, because freeing its memory takes time.
        self.membership.mark_acknowledged(&entries, &self.raft, effects);
        let mut unsent = UnsentResponses::new(effects);
        let Self { watches, pending, write_latencies, .. } = &mut *self;
        let mut dispatcher =
            WriteResultDispatcher { now, watches, pending, write_latencies, unsent: &mut unsent, effects };
        for (position, outcome) in applied.outcomes {
            dispatcher.on_outcome(position, outcome);
        }
        unsent.send(&mut self.write_latencies, effects);
        drop(old_map);

        self.after_apply(&entries, effects);
    }

    /// Applies `entries` to the map itself, and responds to their clients. The entries must not need the disk.
    fn apply_in_place(
        &mut self,
        now: Duration,
        entries: &[Entry],
        effects: &mut impl ReplicaEnvironment,
    ) -> Result<(), StopReason> {
        let Some(last) = entries.last() else { return Ok(()) };
        self.loan.withdraw_unless_contended(self.map.applied_index(), last.position.index, effects);
        self.read_snapshots.prepare_for_writes(&mut self.map);

        self.membership.mark_acknowledged(entries, &self.raft, effects);
        let mut unsent = UnsentResponses::new(effects);
        let applied = entries.iter().try_for_each(|entry| self.apply_entry(now, entry, effects, &mut unsent));

        if applied.is_ok() {
            // Lend the map before responding, so that a caller who reads next finds it.
            self.lend_map(effects);
        } else {
            self.loan.withdraw(effects);
        }
        unsent.send(&mut self.write_latencies, effects);

        applied?;
        self.after_apply(entries, effects);
        Ok(())
    }

    /// Tells the rest of the replica that `entries` are applied.
    fn after_apply(&mut self, entries: &[Entry], effects: &mut impl ReplicaEnvironment) {
        let Some(last) = entries.last() else { return };
        self.raft.on_applied(last.position.index);
        if self.process.is_divided() {
            // Several maps share this process's memory, so let Raft drop the applied entries from memory at once. Raft
            // normally keeps them until their log file is complete, in case a follower needs them, but these maps have
            // no followers.
            self.raft.mark_evictable_through(last.position.index);
        }

        // The writes had reserved their bytes against the map's size limits. The map itself counts those bytes from
        // here on.
        self.bounds.release_through(last.position.index);

        // Slow the background work down, so that it does not compete with the writes.
        self.throttle_snapshot_writing(effects);
        if self.tables.should_throttle_merges(entries) && !self.run.is_handing_over() {
            effects.request_background_pause();
        }

        // Note the last entry as committed. After a restart, this node refuses a leader whose log lacks the noted
        // entry.
        self.membership.advance_commit_mark(last, self.soft_state.term);
    }

    /// Applies one entry in place, and adds the responses to its writes to `unsent`.
    fn apply_entry(
        &mut self,
        now: Duration,
        entry: &Entry,
        effects: &mut impl ReplicaEnvironment,
        unsent: &mut UnsentResponses,
    ) -> Result<(), StopReason> {
        let position = entry.position;
        match entry::entry_kind(&entry.payload).map_err(|error| undecodable_entry_error(entry, &error))? {
            EntryKind::NoOp => {
                let begins_term = self.map.applied().term < position.term;
                self.map.skip_entry(position);
                // A leader begins its term with an entry without a command.
                if begins_term && self.is_leader() && position.term == self.soft_state.term {
                    // All entries of earlier terms are applied. Log time continues from the last of them.
                    self.expiry.restart_at(now, self.map.log_time());
                }
            }
            EntryKind::Bootstrap | EntryKind::Configuration => self.map.skip_entry(position),
            EntryKind::Command | EntryKind::Span => {
                self.membership.learn_cluster_id(entry, &self.map, &mut self.raft, effects);
                let Self { map, watches, pending, write_latencies, .. } = self;
                let mut dispatcher =
                    WriteResultDispatcher { now, watches, pending, write_latencies, unsent, effects };
                match apply_commands(map, entry, &mut dispatcher) {
                    Ok(transactions) => self.counters.count_span_transactions(transactions),
                    Err(ApplyBatchError::Entry(fault)) => return Err(fault),
                    Err(ApplyBatchError::Table(error)) => return Err(storage_stop_reason(&error)),
                }
            }
        }
        Ok(())
    }
}

/// Returns whether an entry holds the writes of clients, and is not one of Raft's own.
fn holds_commands(entry: &Entry) -> bool {
    matches!(entry::entry_kind(&entry.payload), Ok(EntryKind::Command | EntryKind::Span))
}

impl<E: ReplicaEnvironment> WriteObserver for WriteResultDispatcher<'_, E> {
    fn on_key_changed(&mut self, index: u64, key: &[u8], effect: KeyEffect<'_>) {
        self.watches.on_key_changed(index, key, effect);
        self.effects.announce_change(index, key, effect);
    }

    /// Queues a response for each request that waits for the write at `position`.
    fn on_outcome(&mut self, position: Position, outcome: ApplyOutcome) {
        let body = response_for_outcome(outcome);
        let is_batched = self.pending.next_write_is_batched();
        let requesters = self.pending.take_requesters_at(self.now, position, self.effects);
        for requester in requesters {
            self.unsent.responses.push(requester, &body, is_batched);
        }

        self.unsent.indexes += 1;
        if self.unsent.indexes == APPLIED_INDEXES_PER_RESPONSE_FLUSH {
            self.unsent.send(self.write_latencies, self.effects);
        }
    }
}

impl UnsentResponses {
    fn new(effects: &impl ReplicaEnvironment) -> Self {
        Self { responses: ResponseBatcher::default(), indexes: 0, since: effects.monotonic_time() }
    }

    /// Sends the collected responses, and records how long applying and sending took.
    fn send(&mut self, latencies: &mut WriteLatencies, effects: &mut impl ReplicaEnvironment) {
        let ResponseBatcher { list, request_count } = std::mem::take(&mut self.responses);

        let done = effects.monotonic_time();
        effects.reply_all(list);
        let sent = effects.monotonic_time();
        latencies.on_answered(request_count, done.saturating_sub(self.since), sent.saturating_sub(done));

        self.indexes = 0;
        self.since = sent;
    }
}
