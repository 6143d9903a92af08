//! Reads: confirmed in shared ReadIndex rounds, and answered in bounded batches.

pub(super) mod cold_reads;
pub(super) mod lending;
mod parked;
mod stamps;
pub(super) mod watches;

use std::time::Duration;

use raftmap_storage::types::Index;

use self::watches::WatchContext;
use super::pending::ReadWaiter;
use super::{ClientId, LatencyKind, Replica, ReplicaHost, Requester};
use crate::kv::{
    KEYS_PER_PREFETCH_MAX, LogTime, MirrorLoadProgress, ReadResult, ReadSnapshotRequest, SCAN_PAGE_BYTES_MAX,
};
use crate::node::core::membership::NotServing;
use crate::raft::{ReadIndexError, RoleKind};
use crate::wire::client::{Query, Refusal, Response, ResponseBody};

/// Maximum cost of the reads in one batch. A read of a value or of the length costs 1.
const READ_BATCH_COST_MAX: usize = 256;
/// Cost of a read of a page, which has up to a mebibyte.
pub(super) const SCAN_PAGE_READ_COST: usize = 64;
/// Cost of a read that the block cache could not serve.
const COLD_READ_COST: usize = 4;

impl Replica {
    pub(super) fn queue_linearizable_read(&mut self, read: ReadWaiter, host: &mut impl ReplicaHost) {
        let refusal = if self.soft_state.role != RoleKind::Leader || !self.is_in_serving_cluster() {
            self.not_leader_refusal()
        } else if self.pending.is_full_of_reads() {
            Refusal::Busy
        } else {
            return self.pending.queue_read(read);
        };
        host.reply(read.client, Response { id: read.id, body: Err(refusal) });
    }

    /// A node without other members has acknowledged, and shown, only what it has applied. So its reads need not wait for the
    /// entries that wait for the disk.
    pub(super) fn handle_linearizable_read(&mut self, read: ReadWaiter, host: &mut impl ReplicaHost) {
        match !self.backlog.is_empty()
            && self.applied_state_is_linearizable()
            && !self.pending.is_full_of_reads()
        {
            true => self.pending.queue_ready_read(read),
            false => self.queue_linearizable_read(read, host),
        }
    }

    /// Any member that has applied `at_least` serves the read. Otherwise it redirects to the leader, which is faster than waiting
    /// for replication. The leader confirms the read, so a response below `at_least` means a different log.
    pub(super) fn handle_read_at(&mut self, at_least: Index, read: ReadWaiter, host: &mut impl ReplicaHost) {
        let applied = self.map.applied().index;
        let requester = Requester { client: read.client, id: read.id };
        let is_led = self.soft_state.leader.is_some() && !self.raft.cannot_catch_up();
        let is_follower = self.soft_state.role == RoleKind::Follower;
        match read.query {
            // Silence from a member that is partitioned, or accepts no entries, would look like "nothing has changed".
            Query::WatchRequest(_) if !is_led || is_follower && !self.raft.has_room_for_entries() => {
                self.queue_linearizable_read(read, host)
            }
            Query::WatchRequest(watch)
                if is_follower
                    && applied.0 < watch.after
                    && watch.through == MirrorLoadProgress::All
                    && watch.wait_ms > 0 =>
            {
                self.watches.park_until_caught_up(requester, watch, host);
            }
            _ if applied < at_least.max(self.recovered_last_index) || !self.is_in_serving_cluster() => {
                self.queue_linearizable_read(read, host)
            }
            _ if self.pending.is_full_of_reads() => {
                host.reply(requester.client, Response { id: requester.id, body: Err(Refusal::Busy) })
            }
            _ => self.pending.queue_ready_read(read),
        }
    }

    /// A leader that has applied an entry of its term has every write that it or an earlier leader has acknowledged.
    pub(super) fn handle_leader_local_read(
        &mut self,
        at_least: Index,
        read: ReadWaiter,
        host: &mut impl ReplicaHost,
    ) {
        let applied = self.map.applied();
        let is_current = self.soft_state.role == RoleKind::Leader
            && applied.term == self.soft_state.term
            && applied.index >= at_least;
        match is_current && self.serves_as_leader() && !self.pending.is_full_of_reads() {
            true => self.pending.queue_ready_read(read),
            false => self.queue_linearizable_read(read, host),
        }
    }

    /// Whether nothing but the Raft core could keep this node from serving reads as a leader.
    fn serves_as_leader(&self) -> bool {
        self.membership.why_not_serving(&self.raft).is_none() && !self.awaits_cleanup()
    }

    /// Whether this node's map belongs to a cluster: its log is not empty, `init` is not still in progress, and it is
    /// not a restored copy that may yet give way.
    pub(super) fn is_in_serving_cluster(&self) -> bool {
        self.raft.is_bootstrapped()
            && !matches!(
                self.membership.why_not_serving(&self.raft),
                Some(NotServing::Initializing | NotServing::Restored)
            )
    }

    /// Every read that arrived since the last round shares the next one.
    pub(super) fn start_read_round(&mut self, host: &mut impl ReplicaHost) {
        // Reads wait for the cluster id as they do for the term's first entry.
        let awaits_id = || {
            self.soft_state.role == RoleKind::Leader && self.membership.why_not_serving(&self.raft).is_some()
        };
        if !self.pending.has_queued_reads() || awaits_id() || self.awaits_cleanup() {
            return;
        }
        match self.raft.read_index() {
            Ok(id) => self.pending.start_read_round(id),
            // The term's first entry is not committed yet (thesis 6.4, step 1): reads wait for it.
            Err(ReadIndexError::NotReady | ReadIndexError::Busy { .. }) => {}
            Err(ReadIndexError::NotLeader { .. }) => {
                self.pending.fail_queued_reads(&self.not_leader_refusal(), host)
            }
        }
    }

    pub(super) fn answer_reads(&mut self, now: Duration, host: &mut impl ReplicaHost) {
        let applied = self.map.applied().index;
        self.read_snapshots.enforce_memory_limit(&mut self.map);
        self.pending.release_reads_through(applied);
        if applied >= self.recovered_last_index {
            self.pending.on_log_replayed();
        }
        // A read that needs no confirmation is ready at once, and must not see what a cleanup is about to remove.
        let cost_max = if self.awaits_cleanup() { 0 } else { READ_BATCH_COST_MAX };
        let mut cost = 0;
        let mut responses = Vec::new();
        for answered in 0.. {
            if answered % KEYS_PER_PREFETCH_MAX == 0 && self.pending.ready_read_keys().nth(1).is_some() {
                self.map.prefetch_keys(self.pending.ready_read_keys());
            }
            let has_reader = self.pending.first_cold_query().is_some_and(|query| self.has_reader_for(query));
            let Some(read) = (cost < cost_max).then(|| self.pending.next_ready_read(has_reader)).flatten()
            else {
                break;
            };
            cost += self.answer_read(now, read, host, &mut responses);
        }
        self.start_gathered_cold_reads(host);
        // Every `advance` ends here. Before the responses, so that a new read snapshot is lent when its client learns of it.
        self.lend_map(host);
        host.reply_all(responses);
        self.grant_transaction_turns(now, host);
        // Watches have their own budget, so that neither they nor reads starve the other.
        let mut cost = 0;
        let is_leader = self.soft_state.role == RoleKind::Leader;
        let source = WatchContext { map: &self.map, is_leader, redirect: self.not_leader_refusal() };
        while cost < READ_BATCH_COST_MAX
            && let Some(one) = self.watches.answer_woken(&source, host)
        {
            cost += one;
        }
    }

    /// The log time from which the TTLs of a read are measured.
    pub(super) fn log_time_for_ttls(&self) -> LogTime {
        if self.soft_state.role == RoleKind::Leader { self.expiry.latest() } else { self.map.log_time() }
    }

    /// Adds the response to `responses`, unless it is a watch's or needs the disk. Returns its cost.
    fn answer_read(
        &mut self,
        now: Duration,
        read: ReadWaiter,
        host: &mut impl ReplicaHost,
        responses: &mut Vec<(ClientId, Response)>,
    ) -> usize {
        let ReadWaiter { client, id, arrived_at, .. } = read;
        let query = match read.query {
            Query::WatchRequest(watch) => {
                let is_leader = self.soft_state.role == RoleKind::Leader;
                let source = WatchContext { map: &self.map, is_leader, redirect: self.not_leader_refusal() };
                match self.watches.answer_or_park(Requester { client, id }, watch, source, host) {
                    Ok(cost) => return cost,
                    Err(watch) => Query::WatchRequest(watch),
                }
            }
            query => match self.execute_query(now, &query) {
                Ok((cost, response)) => {
                    // Readiness checks ask for the length, and would pass for load.
                    if !matches!(query, Query::Len) {
                        host.record_latency(LatencyKind::Read, now.saturating_sub(arrived_at));
                    }
                    responses.push((client, Response { id, body: Ok(response) }));
                    return cost;
                }
                Err(_) => query,
            },
        };
        self.start_cold_read(ReadWaiter { client, id, query, arrived_at }, host);
        COLD_READ_COST
    }

    /// The answer to a query from memory and the block cache, and its cost.
    #[inline]
    fn execute_query(&mut self, now: Duration, query: &Query) -> ReadResult<(usize, ResponseBody)> {
        let index = self.map.applied().index;
        Ok(match query {
            Query::Get { key } => (1, ResponseBody::Got { index, found: self.map.get(key)? }),
            Query::Scan(scan) => {
                (SCAN_PAGE_READ_COST, ResponseBody::Page { index, page: self.map.scan(scan)? })
            }
            Query::Len => (1, ResponseBody::Len { index, pairs: self.map.len() as u64 }),
            Query::Select(select) => {
                let selected = self.map.select(select, self.log_time_for_ttls())?;
                let pages =
                    selected.approximate_bytes_read() * SCAN_PAGE_READ_COST / SCAN_PAGE_BYTES_MAX as usize;
                (1 + select.pairs_examined() + pages, ResponseBody::Selected { index, selected })
            }
            Query::WatchRequest(watch) => (
                SCAN_PAGE_READ_COST,
                ResponseBody::WatchResponse(Box::new(self.map.serve_watch(self.watches.history(), watch)?)),
            ),
            Query::Entry { watch, skip } => (
                2 * SCAN_PAGE_READ_COST,
                ResponseBody::WatchResponse(Box::new(self.map.partial_entry_response(
                    self.watches.history(),
                    watch,
                    *skip,
                ))),
            ),
            Query::Snapshot(request) => {
                let cost =
                    if matches!(**request, ReadSnapshotRequest::Read(..)) { SCAN_PAGE_READ_COST } else { 1 };
                let (index, response) = self.read_snapshots.serve(now, &mut self.map, request)?;
                (cost, ResponseBody::Snapshot { index, response })
            }
        })
    }
}
