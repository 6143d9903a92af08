//! Serves reads.
//!
//! A read first waits until this node's map is recent enough for the guarantee that the client has asked for:
//!
//! | guarantee | handler | served by | waits for |
//! |---|---|---|---|
//! | linearizable | `handle_linearizable_read` | the leader | a round of heartbeats (Raft thesis 6.4) |
//! | at least a given index | `handle_read_at` | any member that has applied the index | nothing |
//! | the leader's state, unconfirmed | `handle_leader_local_read` | the leader | nothing |
//! | stale | `handle_stale_read` | any member | the log recovered at startup to be applied |
//!
//! A read of the second or third kind that cannot be served at once falls back to `queue_linearizable_read`. On a
//! follower that function redirects the client to the leader.
//!
//! `self.pending` holds the waiting reads. A linearizable read is first *queued*, then shares a *round* of heartbeats
//! with all reads that arrived with it, and is *ready* once the index that the round confirms is applied. The other
//! kinds go straight to ready. A ready read that turns out to need the disk is *cold*, and goes to a reader thread.
//!
//! [`Replica::answer_reads`] then answers the reads that are ready. It gives each a *cost*, and stops at a budget, so
//! that a flood of reads cannot delay heartbeats and writes.
//!
//! A [private map](crate::replica::machine::private) begins with a
//! [cleanup](crate::replica::machine::private::cleanup), for which all reads wait.
//!
//! The submodules hold the special cases: reads that need the disk ([`cold_reads`]), reads on the caller's own thread
//! from the [lent map](crate::kv::LentMap) ([`lending`]), reads that a follower confirms ([`stamps`]), and requests for
//! changes ([`watches`]).

pub(super) mod cold_reads;
pub(super) mod lending;
mod parked;
pub(super) mod stamps;
mod takers;
pub(super) mod watches;

use std::time::Duration;

use raftmap_storage::types::Index;

use self::watches::WatchContext;
use super::pending::ReadWaiter;
use super::{ClientId, LatencyKind, Replica, ReplicaEnvironment, Requester};
use crate::kv::{
    KEYS_PER_PREFETCH_MAX, LogTime, MirrorLoadProgress, ReadResult, ReadSnapshotRequest, SCAN_PAGE_BYTES_MAX,
};
use crate::raft::{ReadIndexError, RoleKind};
use crate::replica::membership::NotServing;
use crate::wire::client::{Query, Refusal, Response, ResponseBody};

/// The budget for one batch of reads. Reading one value, or the number of pairs, costs 1.
const READ_BATCH_COST_MAX: usize = 256;
/// The cost of reading one page of a scan, which holds up to a mebibyte.
pub(super) const SCAN_PAGE_READ_COST: usize = 64;
/// The cost of a read that misses the block cache and is passed on to a reader thread.
const COLD_READ_COST: usize = 4;

impl Replica {
    /// Queues a read for the next round of heartbeats. Redirects the client if this node does not lead a working
    /// cluster, and refuses the read if too many are pending.
    pub(super) fn queue_linearizable_read(
        &mut self,
        read: ReadWaiter,
        effects: &mut impl ReplicaEnvironment,
    ) {
        let refusal = if !self.is_leader() || !self.is_in_serving_cluster() {
            self.not_leader_refusal()
        } else if self.pending.is_full_of_reads() {
            Refusal::Busy
        } else {
            return self.pending.queue_read(read);
        };
        read.requester().reply(Err(refusal), effects);
    }

    /// Handles a linearizable read.
    ///
    /// The read normally waits for a round, and then for all committed entries to be applied. A sole member skips both
    /// while committed entries wait for the disk in `self.backlog`. No client has seen those entries, so the applied
    /// state is still linearizable.
    pub(super) fn handle_linearizable_read(
        &mut self,
        read: ReadWaiter,
        effects: &mut impl ReplicaEnvironment,
    ) {
        if self.pending.write_count() + self.rounds.queued_writes() > 0 {
            self.loan.on_read_beside_writes(self.map.applied_index());
        }

        let may_skip_round = !self.backlog.is_empty()
            && self.applied_state_is_linearizable()
            && !self.pending.is_full_of_reads();
        if may_skip_round {
            self.pending.queue_ready_read(read);
        } else {
            self.queue_linearizable_read(read, effects);
        }
    }

    /// Handles a read that accepts any state of this node's map, as long as the log recovered at startup is applied.
    #[inline]
    pub(super) fn handle_stale_read(&mut self, read: ReadWaiter, effects: &mut impl ReplicaEnvironment) {
        if self.pending.is_full_of_reads() {
            read.requester().reply(Err(Refusal::Busy), effects);
        } else if self.has_replayed_log() {
            self.pending.queue_ready_read(read);
        } else if self.raft.cannot_catch_up() {
            read.requester().reply(Err(self.not_leader_refusal()), effects);
        } else {
            self.pending.queue_read_until_replayed(read);
        }
    }

    /// Handles a read that must see all entries up to `at_least`.
    ///
    /// Any member that has applied that index serves the read. A follower that has not redirects to the leader, which
    /// is faster than waiting for replication. A leader that has not confirms the read with a quorum, so a response
    /// below `at_least` tells the client that this is a different log.
    pub(super) fn handle_read_at(
        &mut self,
        at_least: Index,
        read: ReadWaiter,
        effects: &mut impl ReplicaEnvironment,
    ) {
        let applied = self.map.applied().index;
        let requester = read.requester();
        let has_leader = self.soft_state.leader.is_some() && !self.raft.cannot_catch_up();
        let is_follower = self.soft_state.role == RoleKind::Follower;

        match read.query {
            // A *watch* is a request that waits for changes. A member that is partitioned, or accepts no entries, must
            // not hold one, because its silence would look like "nothing has changed". Send the watch to the leader.
            Query::WatchRequest(_) if !has_leader || (is_follower && !self.raft.can_hold_more_entries()) => {
                self.queue_linearizable_read(read, effects)
            }
            // The client has seen a later index than this follower, which learns of commits a little late. If the
            // client already has all pairs (`MirrorLoadProgress::All`) and is willing to wait, let the follower catch
            // up.
            Query::WatchRequest(watch)
                if is_follower
                    && applied.0 < watch.after
                    && watch.through == MirrorLoadProgress::All
                    && watch.wait_ms > 0 =>
            {
                self.watches.park_until_caught_up(requester, watch, effects);
            }
            // For any kind of query: this map lacks the requested index or a part of the log recovered at startup, or
            // may not be served at all.
            _ if applied < at_least.max(self.recovered_last_index) || !self.is_in_serving_cluster() => {
                self.queue_linearizable_read(read, effects)
            }
            _ if self.pending.is_full_of_reads() => requester.reply(Err(Refusal::Busy), effects),
            _ => self.pending.queue_ready_read(read),
        }
    }

    /// Handles a read of the leader's applied state, which no quorum confirms.
    ///
    /// A leader that has applied an entry of its own term has every write that it or an earlier leader has
    /// acknowledged.
    pub(super) fn handle_leader_local_read(
        &mut self,
        at_least: Index,
        read: ReadWaiter,
        effects: &mut impl ReplicaEnvironment,
    ) {
        let is_current =
            self.is_leader() && self.has_applied_current_term() && self.map.applied_index() >= at_least;
        if is_current && self.serves_as_leader() && !self.pending.is_full_of_reads() {
            self.pending.queue_ready_read(read);
        } else {
            self.queue_linearizable_read(read, effects);
        }
    }

    /// Returns whether a leader may serve reads. This is stricter than `is_in_serving_cluster`: the cluster must also
    /// have its id, and a private map must have finished its cleanup. `why_not_serving` is `None` if membership has no
    /// objection.
    pub(super) fn serves_as_leader(&self) -> bool {
        self.membership.why_not_serving(&self.raft).is_none() && !self.awaits_cleanup()
    }

    /// Returns whether this node's map belongs to a working cluster: its log is not empty, `init` has finished, and it
    /// is not a restored copy that waits for `init`.
    pub(super) fn is_in_serving_cluster(&self) -> bool {
        self.raft.is_bootstrapped()
            && !matches!(
                self.membership.why_not_serving(&self.raft),
                Some(NotServing::Initializing | NotServing::Restored)
            )
    }

    /// Begins a round of heartbeats for all reads that have arrived since the last round.
    pub(super) fn start_read_round(&mut self, effects: &mut impl ReplicaEnvironment) {
        if !self.pending.has_queued_reads() {
            return;
        }

        // A new cluster's reads wait for its id, just as they wait for the term's first entry.
        let awaits_cluster_id = self.is_leader() && self.membership.why_not_serving(&self.raft).is_some();
        if awaits_cluster_id || self.awaits_cleanup() {
            return;
        }

        match self.raft.read_index() {
            Ok(id) => self.pending.start_read_round(id),
            // The reads stay queued, most often until the term's first entry is committed (thesis 6.4, step 1).
            Err(ReadIndexError::NotReady | ReadIndexError::Busy { .. }) => {}
            Err(ReadIndexError::NotLeader { .. }) => {
                self.pending.fail_queued_reads(&self.not_leader_refusal(), effects)
            }
        }
    }

    /// Answers a batch of the reads that are ready, and of the watches that were woken.
    ///
    /// This is the last step of every `advance`, so it also passes the newly applied state on to those who wait for it:
    /// the in-process client gets a new lent map, and transactions get their [turn](crate::replica::machine::turns).
    pub(super) fn answer_reads(&mut self, now: Duration, effects: &mut impl ReplicaEnvironment) {
        self.read_snapshots.enforce_memory_limit(&mut self.map, self.tables.sizes().held_tree_bytes);

        // Mark the reads as ready whose index has been applied.
        self.pending.release_reads_through(self.map.applied_index());
        if self.has_replayed_log() {
            self.pending.on_log_replayed();
        }

        let responses = self.execute_ready_reads(now, effects);
        self.start_gathered_cold_reads(effects);

        // Every `advance` ends here, so this keeps the lent map current. It comes before the responses, so that a new
        // read snapshot is already lent when its client learns of it.
        self.lend_map(effects);
        effects.reply_all(responses);

        self.grant_transaction_turns(now, effects);
        self.answer_woken_watches(effects);
    }

    /// Executes ready reads until the budget of a batch is spent, and returns their responses.
    #[inline]
    fn execute_ready_reads(
        &mut self,
        now: Duration,
        effects: &mut impl ReplicaEnvironment,
    ) -> Vec<(ClientId, Response)> {
        // A read that needs no confirmation is ready at once, but must not see keys that a cleanup is about to remove.
        let budget = if self.holds_back_reads() { 0 } else { READ_BATCH_COST_MAX };

        let mut cost = 0;
        let mut responses = Vec::new();
        for executed in 0.. {
            // If several keys are about to be looked up, fetch their memory together.
            if executed % KEYS_PER_PREFETCH_MAX == 0 && self.pending.ready_read_keys().nth(1).is_some() {
                self.map.prefetch_keys(self.pending.ready_read_keys());
            }
            if cost >= budget {
                break;
            }

            // A cold read that waits for a reader thread goes first, if a thread can take it now.
            let can_start_cold_read = self
                .pending
                .first_cold_query()
                .is_some_and(|query| self.cold_reads.has_reader_for(query, self.tables.sizes().readers));
            let Some(read) = self.pending.next_ready_read(can_start_cold_read) else { break };
            cost += self.answer_read(now, read, effects, &mut responses);
        }
        responses
    }

    /// Answers woken watches. They have a budget of their own, so that reads and watches cannot starve each other.
    #[inline]
    fn answer_woken_watches(&mut self, effects: &mut impl ReplicaEnvironment) {
        let context =
            WatchContext { map: &self.map, is_leader: self.is_leader(), redirect: self.not_leader_refusal() };

        let mut cost = 0;
        while cost < READ_BATCH_COST_MAX {
            let Some(watch_cost) = self.watches.answer_woken(&context, effects) else { break };
            cost += watch_cost;
        }
    }

    /// Returns the log time from which a read measures the remaining TTL of a key. Only a leader's clock runs between
    /// entries.
    pub(super) fn log_time_for_ttls(&self) -> LogTime {
        if self.is_leader() { self.present_log_time() } else { self.map.log_time() }
    }

    /// Answers one read, and returns its cost.
    ///
    /// The response is normally added to `responses`. A watch is answered directly or waits for a change, and a read
    /// that needs the disk is passed on to a reader thread.
    fn answer_read(
        &mut self,
        now: Duration,
        read: ReadWaiter,
        effects: &mut impl ReplicaEnvironment,
        responses: &mut Vec<(ClientId, Response)>,
    ) -> usize {
        let ReadWaiter { client, id, arrived_at, .. } = read;
        if self.may_have_overdue_keys()
            && let Err(refusal) = self.check_read_of_overdue_keys(&read.query)
        {
            responses.push((client, Response { id, body: Err(refusal) }));
            return SCAN_PAGE_READ_COST;
        }

        if let Err(refusal) = self.check_read_of_old_jobs(&read.query) {
            responses.push((client, Response { id, body: Err(refusal) }));
            return 1;
        }

        let query = match read.query {
            Query::WatchRequest(watch) => {
                let context = WatchContext {
                    map: &self.map,
                    is_leader: self.is_leader(),
                    redirect: self.not_leader_refusal(),
                };
                // An `Err` hands the request back, because its response needs the disk.
                match self.watches.answer_or_park(Requester { client, id }, watch, context, effects) {
                    Ok(cost) => return cost,
                    Err(watch) => Query::WatchRequest(watch),
                }
            }
            query => match self.without_overdue_keys(|this| this.execute_query(now, &query)) {
                Ok((cost, response)) => {
                    // Readiness probes ask for the length, and would look like load in the metrics.
                    if !matches!(query, Query::Len) {
                        for _ in 0..query.read_count() {
                            effects.record_latency(LatencyKind::Read, now.saturating_sub(arrived_at));
                        }
                    }
                    responses.push((client, Response { id, body: Ok(response) }));
                    return cost;
                }
                // The only error is that the query needs the disk.
                Err(_) => query,
            },
        };

        // The read needs a block that is not in the cache.
        self.start_cold_read(ReadWaiter { client, id, query, arrived_at }, effects);
        COLD_READ_COST
    }

    /// Runs a query against memory and the block cache, and returns its cost and its response. Fails if it needs the
    /// disk.
    #[inline]
    fn execute_query(&mut self, now: Duration, query: &Query) -> ReadResult<(usize, ResponseBody)> {
        let index = self.map.applied().index;
        Ok(match query {
            Query::Get { key } => (1, ResponseBody::Got { index, found: self.map.get(key)? }),
            Query::Scan(scan) => {
                (SCAN_PAGE_READ_COST, ResponseBody::Page { index, page: self.map.scan(scan)? })
            }
            Query::Len => {
                // The count walks over all overdue keys.
                let cost = if self.may_have_overdue_keys() { READ_BATCH_COST_MAX } else { 1 };
                (cost, ResponseBody::Len { index, pairs: self.map.visible_len()? as u64 })
            }
            Query::Select(select) => {
                let selected = self.map.select(select, self.log_time_for_ttls())?;
                let bytes_cost =
                    selected.approximate_bytes_read() * SCAN_PAGE_READ_COST / SCAN_PAGE_BYTES_MAX as usize;
                (1 + select.pairs_examined() + bytes_cost, ResponseBody::Selected { index, selected })
            }
            Query::WatchRequest(watch) => {
                let response = self.map.serve_watch(self.watches.history(), watch)?;
                (SCAN_PAGE_READ_COST, ResponseBody::WatchResponse(Box::new(response)))
            }
            // The rest of an entry whose changes did not fit into one response to a watch.
            Query::Entry { watch, skip } => {
                let response = self.map.partial_entry_response(self.watches.history(), watch, *skip);
                (2 * SCAN_PAGE_READ_COST, ResponseBody::WatchResponse(Box::new(response)))
            }
            Query::Snapshot(request) => {
                let cost =
                    if matches!(**request, ReadSnapshotRequest::Read(..)) { SCAN_PAGE_READ_COST } else { 1 };
                let log_time = self.log_time_for_ttls();
                let (index, response) = self.read_snapshots.serve(now, log_time, &mut self.map, request)?;
                (cost, ResponseBody::Snapshot { index, response })
            }
        })
    }
}
