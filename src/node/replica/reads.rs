//! Reads: confirmed in shared ReadIndex rounds, and answered in bounded batches.

pub(super) mod cold_reads;
pub(super) mod lending;
mod parked;
pub(super) mod watches;

use std::time::Duration;

use raftmap_storage::types::Index;

use self::watches::Source;
use super::pending::ReadWaiter;
use super::{Asker, ClientId, Host, Replica, Timed};
use crate::kv::{LoadedThrough, LogTime, PAGE_BYTES, PREFETCH_KEYS, ReadResult, SnapshotRequest};
use crate::node::membership::NotServing;
use crate::raft::{ReadIndexError, RoleKind};
use crate::wire::client::{Answer, Query, Refusal, Response};

/// Maximum cost of the reads in one batch. A read of a value or of the length costs 1.
const READS_AT_ONCE: usize = 256;
/// Cost of a read of a page, which has up to a mebibyte.
pub(super) const PAGE_COST: usize = 64;
/// Cost of a read that the block cache could not serve.
const COLD_COST: usize = 4;

impl Replica {
    pub(super) fn queue_read(&mut self, read: ReadWaiter, host: &mut impl Host) {
        let refusal = if self.soft.role != RoleKind::Leader || !self.has_cluster() {
            self.not_leader()
        } else if self.waiting.is_full_of_reads() {
            Refusal::Busy
        } else {
            return self.waiting.queue_read(read);
        };
        host.reply(read.client, Response { id: read.id, body: Err(refusal) });
    }

    /// A node without other members has acknowledged, and shown, only what it has applied. So its reads need not wait for the
    /// entries that wait for the disk.
    pub(super) fn read_newest(&mut self, read: ReadWaiter, host: &mut impl Host) {
        match !self.backlog.is_empty() && self.lends_newest() && !self.waiting.is_full_of_reads() {
            true => self.waiting.read_as_it_is(read),
            false => self.queue_read(read, host),
        }
    }

    /// Any member that has applied `at_least` serves the read. Otherwise it redirects to the leader, which is faster than waiting
    /// for replication. The leader confirms the read, so a response below `at_least` means a different log.
    pub(super) fn read_at(&mut self, at_least: Index, read: ReadWaiter, host: &mut impl Host) {
        let (applied, asker) = (self.map.applied().index, Asker { client: read.client, id: read.id });
        let is_led = self.soft.leader.is_some() && !self.raft.is_commit_wait_futile();
        let is_follower = self.soft.role == RoleKind::Follower;
        match read.query {
            // Silence from a member that is partitioned, or accepts no entries, would look like "nothing has changed".
            Query::WatchRequest(_) if !is_led || is_follower && !self.raft.has_room() => {
                self.queue_read(read, host)
            }
            Query::WatchRequest(watch)
                if is_follower
                    && applied.0 < watch.after
                    && watch.through == LoadedThrough::All
                    && watch.wait_ms > 0 =>
            {
                self.watches.answer_later(asker, watch, host);
            }
            _ if applied < at_least.max(self.found) || !self.has_cluster() => self.queue_read(read, host),
            _ if self.waiting.is_full_of_reads() => {
                host.reply(asker.client, Response { id: asker.id, body: Err(Refusal::Busy) })
            }
            _ => self.waiting.read_as_it_is(read),
        }
    }

    /// A leader that has applied an entry of its term has every write that it or an earlier leader has acknowledged.
    pub(super) fn read_at_leader(&mut self, at_least: Index, read: ReadWaiter, host: &mut impl Host) {
        let applied = self.map.applied();
        let is_current =
            self.soft.role == RoleKind::Leader && applied.term == self.soft.term && applied.index >= at_least;
        let serves = self.membership.not_serving(&self.raft).is_none() && !self.awaits_cleanup();
        match is_current && serves && !self.waiting.is_full_of_reads() {
            true => self.waiting.read_as_it_is(read),
            false => self.queue_read(read, host),
        }
    }

    /// Whether this node's map belongs to a cluster: its log is not empty, `init` is not still in progress, and it is
    /// not a restored copy that may yet give way.
    pub(super) fn has_cluster(&self) -> bool {
        self.raft.has_begun()
            && !matches!(
                self.membership.not_serving(&self.raft),
                Some(NotServing::Initializing | NotServing::Restored)
            )
    }

    /// Every read that arrived since the last round shares the next one.
    pub(super) fn start_read_round(&mut self, host: &mut impl Host) {
        // Reads wait for the cluster id as they do for the term's first entry.
        let awaits_id =
            || self.soft.role == RoleKind::Leader && self.membership.not_serving(&self.raft).is_some();
        if !self.waiting.has_queued_reads() || awaits_id() || self.awaits_cleanup() {
            return;
        }
        match self.raft.read_index() {
            Ok(id) => self.waiting.start_round(id),
            // The term's first entry is not committed yet (thesis 6.4, step 1): reads wait for it.
            Err(ReadIndexError::NotReady | ReadIndexError::Busy { .. }) => {}
            Err(ReadIndexError::NotLeader { .. }) => self.waiting.fail_queued_reads(&self.not_leader(), host),
        }
    }

    pub(super) fn answer_reads(&mut self, now: Duration, host: &mut impl Host) {
        let applied = self.map.applied().index;
        self.read_snapshots.enforce_memory_limit(&mut self.map);
        self.waiting.applied(applied);
        if applied >= self.found {
            self.waiting.found_is_applied();
        }
        let (mut cost, mut responses) = (0, Vec::new());
        for answered in 0.. {
            if answered % PREFETCH_KEYS == 0 && self.waiting.readable_keys().nth(1).is_some() {
                self.map.prefetch_keys(self.waiting.readable_keys());
            }
            let has_idle_reader = self.has_idle_reader();
            let Some(read) =
                (cost < READS_AT_ONCE).then(|| self.waiting.next_readable(has_idle_reader)).flatten()
            else {
                break;
            };
            cost += self.answer(now, read, host, &mut responses);
        }
        // Every `advance` ends here. Before the responses, so that a new read snapshot is lent when its client learns of it.
        self.lend(host);
        host.reply_all(responses);
        self.grant_turns(now, host);
        // Watches have their own budget, so that neither they nor reads starve the other.
        let (mut cost, is_leader) = (0, self.soft.role == RoleKind::Leader);
        let source = Source { map: &self.map, is_leader, redirect: self.not_leader() };
        while cost < READS_AT_ONCE
            && let Some(one) = self.watches.answer_woken(&source, host)
        {
            cost += one;
        }
    }

    /// The log time from which the TTLs of a read are measured.
    pub(super) fn ttl_clock(&self) -> LogTime {
        if self.soft.role == RoleKind::Leader { self.expiry.latest() } else { self.map.log_time() }
    }

    /// Adds the response to `responses`, unless it is a watch's or needs the disk. Returns its cost.
    fn answer(
        &mut self,
        now: Duration,
        read: ReadWaiter,
        host: &mut impl Host,
        responses: &mut Vec<(ClientId, Response)>,
    ) -> usize {
        let ReadWaiter { client, id, arrived, .. } = read;
        let query = match read.query {
            Query::WatchRequest(watch) => {
                let is_leader = self.soft.role == RoleKind::Leader;
                let source = Source { map: &self.map, is_leader, redirect: self.not_leader() };
                match self.watches.answer(Asker { client, id }, watch, source, host) {
                    Ok(cost) => return cost,
                    Err(watch) => Query::WatchRequest(watch),
                }
            }
            query => match self.query(now, &query) {
                Ok((cost, answer)) => {
                    // Readiness checks ask for the length, and would pass for load.
                    if !matches!(query, Query::Len) {
                        host.timed(Timed::Read, now.saturating_sub(arrived));
                    }
                    responses.push((client, Response { id, body: Ok(answer) }));
                    return cost;
                }
                Err(_) => query,
            },
        };
        self.read_cold(ReadWaiter { client, id, query, arrived }, host);
        COLD_COST
    }

    /// The answer to a query from memory and the block cache, and its cost.
    #[inline]
    fn query(&mut self, now: Duration, query: &Query) -> ReadResult<(usize, Answer)> {
        let index = self.map.applied().index;
        Ok(match query {
            Query::Get { key } => (1, Answer::Got { index, found: self.map.get(key)? }),
            Query::Scan(scan) => (PAGE_COST, Answer::Page { index, page: self.map.scan(scan)? }),
            Query::Len => (1, Answer::Len { index, pairs: self.map.len() as u64 }),
            Query::Select(select) => {
                let selected = self.map.select(select, self.ttl_clock())?;
                let pages = selected.bytes() * PAGE_COST / PAGE_BYTES as usize;
                (1 + select.pairs_examined() + pages, Answer::Selected { index, selected })
            }
            Query::WatchRequest(watch) => (
                PAGE_COST,
                Answer::WatchResponse(Box::new(self.map.serve_watch(self.watches.history(), watch)?)),
            ),
            Query::Entry { watch, skip } => (
                2 * PAGE_COST,
                Answer::WatchResponse(Box::new(self.map.watch_entry_part(
                    self.watches.history(),
                    watch,
                    *skip,
                ))),
            ),
            Query::Snapshot(request) => {
                let cost = if matches!(**request, SnapshotRequest::Read(..)) { PAGE_COST } else { 1 };
                let (index, response) = self.read_snapshots.serve(now, &mut self.map, request)?;
                (cost, Answer::Snapshot { index, response })
            }
        })
    }
}
