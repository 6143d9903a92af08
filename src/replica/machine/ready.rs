//! Does the work that the replica's inputs have caused.
//!
//! The Raft core performs no I/O. It collects what must be done in a [`Ready`]: messages to send, entries to persist,
//! and committed entries to apply. [`Replica::advance`] takes these steps:
//!
//! 1. It gives the queued reads and writes to the Raft core.
//! 2. It carries out each `Ready`, in the order that safety requires: send, persist, apply.
//! 3. It starts the background work that is due, and answers the reads that have become ready.
//!
//! One call does a bounded amount of work, so that the [driver](crate::replica::machine) can deliver ticks and messages
//! in between.
//!
//! These parts of the replica appear here:
//!
//! - The [lent map](crate::kv::LentMap), which `self.loan` describes, and the
//!   [read stamp](crate::replica::machine::reads::stamps) are promises about this node's state, so they are withdrawn
//!   before the state changes.
//! - `self.pending` holds the client requests that wait for a response.
//! - `self.evicted` reads back the [evicted](crate::replica::log::evicted) entries.
//! - `self.tables` manages the [tables](crate::replica::tables).
//! - A step that fails stores its reason in `self.fault`, and does not return it. `check_fault` turns that reason into
//!   an error, and so follows the steps after which nothing more may happen on a failure.

use std::time::Duration;

use raftmap_storage::types::{Batch, Index};

use super::Replica;
use super::removals::RemovalPace;
use crate::raft::{
    BatchNumber, LeaderLacksEntries, OtherHistory, Outbound, Ready, RoleKind, SoftState,
    StaleDirectoryReport, entry,
};
use crate::replica::effects::{BackgroundJob, ReplicaEnvironment};
use crate::replica::stop::{StopReason, chain};
use crate::wire::client::Refusal;

/// Whether [`Replica::advance`] has done all the work that was ready.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub enum ReplicaAdvanceOutcome {
    /// No work is left until the next input.
    Done,
    /// Work is left. The driver should deliver new inputs and ticks first, because other members wait to hear from this
    /// node, and then call `advance` again.
    MoreWork,
}

/// The most writes in a batch that the replica syncs on its own thread.
const INLINE_SYNC_ENTRIES_MAX: usize = 2;

/// The largest entry, in bytes, in a batch that the replica syncs on its own thread.
const INLINE_SYNC_ENTRY_BYTES_MAX: usize = 4_096;

impl Replica {
    /// Does the work that is ready. Call it after one or more calls of [`Replica::step`], whose effects it batches.
    ///
    /// # Errors
    /// Returns the reason why the node must stop, for example because its log or a committed entry cannot be read.
    pub fn advance(
        &mut self,
        now: Duration,
        effects: &mut impl ReplicaEnvironment,
    ) -> Result<ReplicaAdvanceOutcome, StopReason> {
        let outcome = self.process_ready_work(now, effects);
        if outcome.is_ok() {
            self.read_stamp.update(&self.raft, &self.membership, effects);
        } else {
            // A node that stops must not serve or confirm any further in-process read.
            self.loan.withdraw(effects);
            self.read_stamp.withdraw(effects);
        }
        outcome
    }

    /// Does the work of [`Self::advance`], and returns at the first reason to stop.
    fn process_ready_work(
        &mut self,
        now: Duration,
        effects: &mut impl ReplicaEnvironment,
    ) -> Result<ReplicaAdvanceOutcome, StopReason> {
        // Add the time for which the node has slept or was paused to its clock.
        self.update_time(now, effects);

        // Tell the other maps of the process how much memory this map uses, and adopt what they leave. That fails if a
        // map that is being recovered does not fit.
        self.report_usage(effects);
        self.check_fault()?;

        // Decide whether this thread may try the operating system's page cache. Only a node without peers may risk
        // blocking there.
        self.choose_page_cache_reads();

        // Go on with a shutdown, if one is under way: hand a shared map to another process, or the leadership to
        // another member.
        self.advance_hand_over(now, effects);
        self.transfer_leadership_if_stopping(now);
        self.submit_queued_requests(now, effects);

        // Let the first write of a session that was just promised arrive, so that both go to the disk together.
        if std::mem::take(&mut self.expects_first_write) {
            return Ok(ReplicaAdvanceOutcome::MoreWork);
        }

        while self.raft.has_ready() {
            let ready =
                self.raft.ready(&mut self.evicted).map_err(|error| StopReason::Storage(chain(&error)))?;
            self.handle_ready(now, ready, effects)?;
            self.check_fault()?;

            // Under load there may always be more to apply, so snapshots and reads cannot wait until that ends.
            if self.raft.has_entries_to_apply() {
                self.start_jobs_and_answer_reads(now, effects);
                return Ok(ReplicaAdvanceOutcome::MoreWork);
            }
        }

        // Continue with the *backlog*, the committed entries that had to wait for the disk. Applying entries changes
        // the map's size, so report its memory again.
        let has_applied = self.apply_backlog(now, effects)?;
        self.report_usage(effects);
        self.check_fault()?;

        // A private map removes what its earlier runs have left.
        let has_cleaned = self.advance_startup_cleanup(now, effects);
        self.received_snapshots.discard_late(&self.raft, &mut self.tables, effects);
        self.start_jobs_and_answer_reads(now, effects);

        let has_more = has_applied || has_cleaned || self.has_work_left();
        Ok(if has_more { ReplicaAdvanceOutcome::MoreWork } else { ReplicaAdvanceOutcome::Done })
    }

    /// Gives the queued client requests to the Raft core, so that their messages leave with the next `Ready`.
    #[inline]
    fn submit_queued_requests(&mut self, now: Duration, effects: &mut impl ReplicaEnvironment) {
        // Requests for the list of members and linearizable reads may both need a round of heartbeats.
        self.answer_members_requests(effects);
        self.start_read_round(effects);

        // Writes wait for the previous round of replication only under load. A node that does not lead has no pending
        // writes, so it refuses new writes at once.
        let is_round_due = self.rounds.may_begin_next(now, self.raft.commit_index());
        if is_round_due || self.pending.write_count() < self.config.writes_before_batching {
            self.begin_write_round(now, effects);
        }
    }

    /// Starts the snapshot and the jobs on tables that are due, and answers a batch of reads.
    #[inline]
    fn start_jobs_and_answer_reads(&mut self, now: Duration, effects: &mut impl ReplicaEnvironment) {
        self.maybe_snapshot(effects);
        self.maintain_tables(effects);
        self.advance_job_conversion(now);
        self.advance_eviction(now, effects);
        self.answer_reads(now, effects);
    }

    /// Returns whether another call of `advance` would make progress without a new input.
    #[inline]
    fn has_work_left(&self) -> bool {
        // A *cold* query needs the disk, and can go on only if a reader thread is idle.
        let has_reads = self.pending.has_ready_reads()
            || (self.pending.first_cold_query().is_some()
                && self.cold_reads.has_idle_reader(self.tables.sizes().readers));

        // In this order: entries can be applied; a compaction can go on; reads can be answered; a watch has changes
        // to report; a new leader can ask for the time; jobs are being converted; an eviction goes on; damage has led to a no-op.
        self.raft.has_entries_to_apply()
            || self.compaction.has_work_left(&self.tables, &self.raft)
            || (has_reads && !self.holds_back_reads())
            || self.watches.has_woken()
            || self.may_ask_for_time()
            || (self.is_converting_jobs() && self.raft.has_ready())
            || self.can_search_for_victims()
            || (self.evictor.is_running() && self.raft.has_ready())
            || (self.tables.damage().is_some() && self.is_sole_voter() && self.raft.has_ready())
    }

    /// Carries out one `Ready`, in an order that safety depends on:
    ///
    /// 1. Withdraw the promises to in-process readers that no longer hold.
    /// 2. Stop if the data directory cannot be trusted.
    /// 3. Send the messages, and persist the entries.
    /// 4. Follow the changes to the role, the log, the snapshot and the configuration.
    /// 5. Apply the committed entries, and settle the reads.
    /// 6. Start the work for lagging followers.
    fn handle_ready(
        &mut self,
        now: Duration,
        ready: Ready,
        effects: &mut impl ReplicaEnvironment,
    ) -> Result<(), StopReason> {
        // Step 1. In-process reads must stop relying on the old role before any peer hears of the new one.
        self.withdraw_outdated_loan(effects);
        self.read_stamp.update(&self.raft, &self.membership, effects);

        // Step 2. If the directory contradicts the leader's log, the node is *fenced*: it stops, and refuses to start
        // again.
        if let Some(contradiction) = ready.contradiction {
            self.membership.fence(&describe_contradiction(contradiction), effects);
            return self.check_fault();
        }

        if let Some(other) = ready.other_history {
            self.membership.fence(&describe_other_history(other), effects);
            return self.check_fault();
        }

        // A peer remembers more of this node than its directory holds. The node stops, and the next start rebuilds it.
        if let Some(report) = ready.forgot {
            return Err(record_stale_directory(report, effects));
        }

        // Clients must learn of a leadership before any response shows them one of its entries.
        self.report_leaderships(effects);

        // Step 3. Send before persisting, so that the followers write in parallel with the leader.
        self.send_messages(ready.messages, effects);
        // If the batch records a snapshot, remember that before the batch is given away.
        let snapshot_mark = ready.batch.as_ref().and_then(|(number, batch)| Some((*number, batch.snapshot?)));
        if let Some((number, batch)) = ready.batch {
            self.persist_batch(now, number, batch, effects);
        }

        // Step 4. `status` is set if the role, the term or the leader has changed.
        if let Some(state) = ready.status {
            self.on_role_changed(now, state, effects);
        }

        // A leader has overwritten the log from `from` on, so the writes that waited for those entries have failed.
        if let Some(from) = ready.truncated_from {
            self.evicted.on_log_truncated();
            self.recovered_last_index = self.recovered_last_index.min(from.prev());
            self.pending.fail_writes_from(from, effects);
        }

        // The Raft core has accepted a leader's snapshot, which replaces the map.
        if let Some(snapshot) = ready.restore {
            // Take back the clone that is lent to in-process readers first. Otherwise it would be the last owner of the
            // old map, and would free it on this thread.
            self.loan.withdraw(effects);
            self.install_snapshot(snapshot, effects)?;
            // The new map replaces any damaged tables, which ends the wait for a repair.
            self.update_repair(effects);
        }

        // The snapshot's tables may be merged once the batch that records the snapshot is durable.
        if let Some((number, mark)) = snapshot_mark {
            self.tables.on_snapshot_submitted(number, mark.snapshot.position.index)
        }

        // Membership must record the cluster id before any write is acknowledged.
        self.membership.refresh_from_raft(&self.raft, effects);
        self.check_fault()?;
        if let Some(configuration) = &ready.configuration {
            effects.publish_configuration(configuration);
            effects.publish_cluster_view(self.cluster_view());
            // The leader's address may have changed since its election.
            self.refresh_leader_address();
        }

        // Step 5. Apply the committed entries, and settle the reads that waited for a quorum.
        self.apply_committed(now, ready.committed, effects)?;
        self.pending.fail_read_rounds(&ready.reads_failed, &self.not_leader_refusal(), effects);
        for (id, index) in ready.reads {
            self.pending.on_read_index_confirmed(id, index);
        }

        // Step 6. Fetch what lagging followers need: old entries from the disk, or a snapshot.
        for read_job in self.evicted.take_jobs() {
            effects.start_job(BackgroundJob::ReadEvicted(read_job));
        }
        for peer in ready.snapshots_wanted {
            self.send_snapshot(peer, effects);
        }
        for regression in ready.regressions {
            self.counters.count_regression(regression);
        }
        Ok(())
    }

    /// Sends Raft messages to peers.
    #[inline]
    fn send_messages(&self, messages: Vec<Outbound>, effects: &mut impl ReplicaEnvironment) {
        for outbound in messages {
            // A leader sends nothing to a data directory that has been replaced. That node would otherwise keep
            // following, and never learn of its replacement.
            let is_withheld =
                self.is_leader() && self.membership.is_replaced_incarnation_connected(outbound.to);
            if !is_withheld {
                effects.send(outbound);
            }
        }
    }

    /// Hands a batch of entries and Raft state to the log writer.
    #[inline]
    fn persist_batch(
        &mut self,
        now: Duration,
        number: BatchNumber,
        batch: Batch,
        effects: &mut impl ReplicaEnvironment,
    ) {
        let last = batch.entries.last().map(|entry| entry.position.index);
        if self.may_sync_inline(&batch) {
            effects.submit_batch_inline(number, batch);
        } else {
            effects.submit_batch(number, batch);
        }

        if let Some(last) = last {
            self.write_latencies.on_submitted(number, last, now);
        }
    }

    /// Returns whether the replica may sync `batch` on its own thread, which saves two thread switches but blocks it.
    ///
    /// The batch must be small, and hold only entries. A node without peers may block. In a cluster only a minority of
    /// followers may, so that a quorum still responds to the leader if all disks stall at once.
    fn may_sync_inline(&self, batch: &Batch) -> bool {
        let Batch { entries, hard_state: None, truncate: None, snapshot: None } = batch else { return false };
        // An entry may hold several writes, each with its own log index.
        let indexes = entries.iter().map(|entry| entry::log_indexes_spanned(&entry.payload) as usize).sum();
        let is_small = (1..=INLINE_SYNC_ENTRIES_MAX).contains(&indexes)
            && entries.iter().all(|entry| entry.payload.len() <= INLINE_SYNC_ENTRY_BYTES_MAX);
        // A *spare* follower is one of a fixed minority that the quorum can do without.
        is_small && (self.raft.is_spare_follower() || self.is_sole_member())
    }

    /// Handles a change of this node's role, its term, or the known leader.
    fn on_role_changed(&mut self, now: Duration, state: SoftState, effects: &mut impl ReplicaEnvironment) {
        let was_leader = self.is_leader();
        let is_new = (state.term, state.leader) != (self.soft_state.term, self.soft_state.leader);
        if is_new && state.leader.is_some() {
            self.counters.leader_changes += 1;
        }
        self.soft_state = state;

        // Drop what was tracked for the writes that this node proposed as a leader: their timings, and the bytes that
        // they had reserved of the quota and the other bounds.
        self.write_latencies.forget_in_flight();
        self.bounds.release_through(Index(u64::MAX));

        if let Some(time) = &mut self.time {
            time.forget_lead();
        }

        self.refresh_leader_address();
        if state.role == RoleKind::Leader {
            // The new leader's clock, by which keys expire, continues from the last applied entry. It no longer waits
            // for an entry of an earlier term to remove expired keys, because that entry may never be applied.
            self.expiry.restart_at(now, self.map.log_time());
            self.removals = RemovalPace::default();
        } else if was_leader {
            // This node's entries may still commit under the next leader, so its pending writes are `Lost`: their
            // outcome is unknown. Reads are redirected, and so are the transactions that wait for their turn.
            self.pending.fail_all(&Refusal::Lost, &self.not_leader_refusal(), effects);
            self.turns.refuse_all(&self.not_leader_refusal(), effects);
            self.transfers.drop_streams();
        }

        if state.leader.is_some() {
            self.received_snapshots.offer(&self.map, &mut self.raft);
        }

        effects.publish_soft_state(state);
        effects.publish_cluster_view(self.cluster_view());
    }
}

/// Tells the operator that an elected leader lacks an entry which this node knows to be committed, and what to do.
fn describe_contradiction(LeaderLacksEntries { leader, committed, shown }: LeaderLacksEntries) -> String {
    format!(
        "this node has entry {committed}, which is committed, and node {leader}, elected by the others, has {shown}: some \
         member was started on the wrong data directory; stop all members, give each the directory that it last used, \
         and delete nothing"
    )
}

/// Tells the operator that the cluster has two histories, and what to do.
fn describe_other_history(OtherHistory { leader, index, is_proven }: OtherHistory) -> String {
    if !is_proven {
        return format!(
            "entry {index} is committed, and node {leader}, which the others have elected, no longer knows who wrote it: this \
             member has missed too many elections to compare the two logs; if no data directory was rolled back meanwhile, \
             start it with a new data directory, and otherwise this one may hold the last copy of acknowledged writes"
        );
    }

    format!(
        "entry {index} is committed, and node {leader}, which the others have elected, has another history there: data \
         directories were rolled back, and this one may hold the last copy of acknowledged writes; to recover them, restore \
         from this directory alone, and otherwise replace this member"
    )
}

/// Marks the data directory as stale, so that the next start rebuilds it, and returns the reason to stop.
fn record_stale_directory(report: StaleDirectoryReport, effects: &mut impl ReplicaEnvironment) -> StopReason {
    let StaleDirectoryReport { by, loss } = report;
    let why = format!("a stale copy, or has lost synced data: {loss}, as node {by} remembers");
    effects.record_stale_directory(&why);

    StopReason::StaleDirectory(format!(
        "the data directory is {why}; start the node again, and it is rebuilt from the other members"
    ))
}
