//! Serves *cold reads*: reads of a map with [tables](crate::replica::tables) that need a block which is not in the
//! block cache.
//!
//! The replica must not wait for the disk, because its heartbeats would wait too. So it hands such a read to a job on a
//! *reader* thread:
//!
//! 1. [`Replica::start_cold_read`] takes a read that has missed the cache. Short reads are *gathered*, so that those of
//!    one batch share a job.
//! 2. The job repeats the reads on a clone of the map that may wait for the disk.
//! 3. [`Replica::on_cold_reads_finished`] sends the responses.
//!
//! The number of readers is limited. While all are busy, further reads wait without a clone, and then read a later
//! state of the map.
//!
//! A write near the [quota](crate::replica::bounds::quota) uses a reader too, if measuring how much it would grow the
//! map needs the disk.

use std::collections::BTreeMap;
use std::time::Duration;

use raftmap_storage::table::TableError;

use crate::kv::{self, FootprintGrowth, ReadResult, StateMachine, WatchResponse};
use crate::kv::{LentClock, LentMap};
use crate::replica::machine::pending::{ReadWaiter, WriteOrigin};
use crate::replica::machine::{BackgroundJob, LatencyKind, Replica, ReplicaEnvironment, Requester};
use crate::replica::stop::chain;
use crate::replica::tables::damage::TableDamage;
use crate::replica::tables::jobs::TableJob;
use crate::replica::tables::reads::{ReadBatch, ReadOutcome, may_share_job};
use crate::wire::client::{Query, Refusal, Response, ResponseBody};

/// The requests that reader threads are working on.
#[derive(Debug, Default)]
pub(in crate::replica::machine) struct ColdReads {
    /// The requests of each running job, by job id.
    running: BTreeMap<u64, Vec<PendingColdRequest>>,
    last_job_id: u64,
    /// The short reads for the next job, for which a reader is already reserved. Empty between two batches of reads.
    gathered: Vec<(PendingColdRequest, Query)>,
}

/// A request that waits for a reader thread's result.
#[derive(Debug)]
enum PendingColdRequest {
    /// An ordinary query, when it arrived, and its [count of reads](Query::read_count).
    Query(Requester, Duration, usize),
    /// A watch that is loading a mirror, a client's local copy of some keys. The response is complete except for its
    /// page of pairs. Its changes end at the index of the clone that the page is read from.
    Mirror(Requester, Box<WatchResponse>),
    /// A write whose growth is being measured against the quota.
    Write(WriteOrigin, Box<kv::Request>),
}

impl ColdReads {
    /// Returns the number of requests in running jobs.
    pub(in crate::replica::machine) fn count(&self) -> usize {
        self.running.values().map(Vec::len).sum()
    }

    /// Returns the writes whose growth is being measured. They are not in the log yet.
    pub(in crate::replica::machine) fn writes_being_measured(&self) -> impl Iterator<Item = &kv::Request> {
        self.running.values().filter_map(|requests| match requests.as_slice() {
            [PendingColdRequest::Write(_, request)] => Some(&**request),
            _ => None,
        })
    }

    /// Returns the number of readers that are busy or reserved.
    fn job_count(&self) -> usize {
        self.running.len() + usize::from(!self.gathered.is_empty())
    }

    /// Registers the requests of a new job, and returns the job's id.
    fn add(&mut self, pending: Vec<PendingColdRequest>) -> u64 {
        self.last_job_id += 1;
        self.running.insert(self.last_job_id, pending);
        self.last_job_id
    }

    /// Refuses the requests of all running jobs. The jobs' results are then ignored.
    pub(in crate::replica::machine) fn refuse_all(
        &mut self,
        refusal: &Refusal,
        effects: &mut impl ReplicaEnvironment,
    ) {
        for pending in std::mem::take(&mut self.running).into_values().flatten() {
            pending.requester().reply(Err(refusal.clone()), effects);
        }
    }

    /// Returns whether another job may be started, if `readers` may run at once.
    pub(in crate::replica::machine) fn has_idle_reader(&self, readers: usize) -> bool {
        self.job_count() < readers
    }

    /// Returns whether `query` can be read now, either by an idle reader or as part of the job that is being gathered.
    pub(in crate::replica::machine) fn has_reader_for(&self, query: &Query, readers: usize) -> bool {
        self.has_idle_reader(readers) || (!self.gathered.is_empty() && may_share_job(query))
    }

    /// Starts a job that measures how much a write near the quota would grow the map. The write is proposed or refused
    /// when the job ends.
    pub(in crate::replica::machine) fn start_quota_check(
        &mut self,
        map: &StateMachine,
        readers: usize,
        origin: WriteOrigin,
        request: kv::Request,
        effects: &mut impl ReplicaEnvironment,
    ) -> Result<(), Refusal> {
        if !self.has_idle_reader(readers) {
            return Err(Refusal::Busy);
        }

        sometimes!("a write near the quota waited for a cold read");
        let job_id = self.add(vec![PendingColdRequest::Write(origin, request.clone().into())]);
        let map = map.clone_allowing_blocking_reads();
        effects.start_job(BackgroundJob::Tables(TableJob::MeasureGrowth {
            job_id,
            map: map.into(),
            request,
        }));
        Ok(())
    }
}

impl PendingColdRequest {
    fn requester(&self) -> Requester {
        let (Self::Query(requester, ..)
        | Self::Mirror(requester, _)
        | Self::Write(WriteOrigin { requester, .. }, _)) = self;
        *requester
    }
}

impl Replica {
    /// Decides whether the replica itself tries the operating system's page cache before it starts a job.
    ///
    /// Only a node without peers does. On a hung disk even that call may block, which would stop the heartbeats.
    pub(in crate::replica::machine) fn choose_page_cache_reads(&self) {
        if let Some(table) = self.map.tables().first() {
            table.cache().try_page_cache_by_default(self.is_sole_member());
        }
    }

    /// Gives a read that has missed the cache to a job, or queues it until a reader is idle.
    ///
    /// The job may not start until [`start_gathered_cold_reads`](Self::start_gathered_cold_reads) is called.
    pub(in crate::replica::machine) fn start_cold_read(
        &mut self,
        read: ReadWaiter,
        effects: &mut impl ReplicaEnvironment,
    ) {
        if !self.cold_reads.has_reader_for(&read.query, self.tables.sizes().readers) {
            sometimes!("a cold read waited for a reader thread");
            return self.pending.queue_cold_read(read);
        }
        sometimes!("a cold read started on a reader thread");

        // The changes for a watch are in memory. Only its page, if it has one, needs the disk.
        let requester = read.requester();
        let (pending, query) = match read.query {
            Query::WatchRequest(watch) => {
                match self.map.plan_watch_response(self.watches.history(), &watch) {
                    (response, Some(scan)) => {
                        (PendingColdRequest::Mirror(requester, response.into()), Query::Scan(scan))
                    }
                    (response, None) => {
                        return requester.reply(Ok(ResponseBody::WatchResponse(response.into())), effects);
                    }
                }
            }
            query => (PendingColdRequest::Query(requester, read.arrived_at, query.read_count()), query),
        };

        if !may_share_job(&query) {
            return self.start_read_job(vec![(pending, query)], effects);
        }

        self.cold_reads.gathered.push((pending, query));
        if self.cold_reads.gathered.len() >= self.tables.sizes().reads_per_job {
            self.start_gathered_cold_reads(effects);
        }
    }

    /// Starts the job for the gathered reads, if there are any.
    pub(in crate::replica::machine) fn start_gathered_cold_reads(
        &mut self,
        effects: &mut impl ReplicaEnvironment,
    ) {
        let reads = std::mem::take(&mut self.cold_reads.gathered);
        self.start_read_job(reads, effects);
    }

    /// Starts one job for `reads`, on a clone of the map's current state. Does nothing if `reads` is empty.
    fn start_read_job(
        &mut self,
        reads: Vec<(PendingColdRequest, Query)>,
        effects: &mut impl ReplicaEnvironment,
    ) {
        let (pending, queries): (Vec<_>, Vec<_>) = reads.into_iter().unzip();
        let Some(first) = queries.first() else { return };
        if queries.len() > 1 {
            sometimes!("cold reads shared a job");
        }

        // The job reads the same kind of clone that is lent to the in-process client. Its clock for TTLs stands still.
        let clock =
            Some(LentClock { log_time: self.log_time_for_ttls(), runs_for: Duration::ZERO, deadline: None });
        let mut map = self.map.without_sessions();
        if !matches!(pending[..], [PendingColdRequest::Mirror(..)]) {
            map.hide(self.hidden_keys());
        }
        let state = LentMap {
            map,
            snapshots: self.read_snapshots.clone_held_states(),
            is_linearizable: false,
            clock,
            counts_table_reads: false,
        };
        let state = state.blocking_clone_for(first);

        let job_id = self.cold_reads.add(pending);
        let batch = Box::new(ReadBatch { state, queries });
        effects.start_job(BackgroundJob::Tables(TableJob::Read { job_id, batch }));
    }

    /// Responds to the requests of a finished job. `outcomes` has one element for each of them, in order.
    pub(in crate::replica::machine) fn on_cold_reads_finished(
        &mut self,
        now: Duration,
        job_id: u64,
        outcomes: Vec<ReadOutcome>,
        effects: &mut impl ReplicaEnvironment,
    ) {
        let Some(requests) = self.cold_reads.running.remove(&job_id) else { return };

        let mut responses = Vec::with_capacity(outcomes.len());
        for (pending, outcome) in requests.into_iter().zip(outcomes) {
            let Requester { client, id } = pending.requester();
            let body = match (pending, outcome) {
                // The job did not get to this read, so it waits for another reader.
                (PendingColdRequest::Query(_, arrived_at, _), ReadOutcome::Skipped(query)) => {
                    self.pending.queue_cold_read(ReadWaiter { client, id, query, arrived_at });
                    continue;
                }
                (_, ReadOutcome::Served(Err(error))) => Err(self.refusal_for_table_error(&error, effects)),
                // The job has read the mirror's page, which completes the response.
                (
                    PendingColdRequest::Mirror(_, changes),
                    ReadOutcome::Served(Ok(Some(ResponseBody::Page { page, .. }))),
                ) => {
                    Ok(ResponseBody::WatchResponse(Box::new(WatchResponse { page: Some(page), ..*changes })))
                }
                (PendingColdRequest::Query(_, arrived, reads), ReadOutcome::Served(Ok(Some(response)))) => {
                    for _ in 0..reads {
                        effects.record_latency(LatencyKind::Read, now.saturating_sub(arrived));
                    }
                    Ok(response)
                }
                // The job has no response for the request, so the client tries again.
                (_, ReadOutcome::Served(Ok(_)) | ReadOutcome::Skipped(_)) => Err(Refusal::Busy),
            };
            responses.push((client, Response { id, body }));
        }

        self.counters.cold_reads += responses.len() as u64;
        effects.reply_all(responses);
    }

    /// Continues with a write whose growth a job has measured.
    pub(in crate::replica::machine) fn on_cold_quota_check(
        &mut self,
        now: Duration,
        job_id: u64,
        result: ReadResult<FootprintGrowth>,
        effects: &mut impl ReplicaEnvironment,
    ) {
        let Some(mut requests) = self.cold_reads.running.remove(&job_id) else { return };
        let Some(PendingColdRequest::Write(origin, request)) = requests.pop() else { return };

        match result {
            Ok(growth) => self.propose_after_quota_check(now, origin, *request, growth, effects),
            Err(error) => origin.requester.reply(Err(self.refusal_for_table_error(&error, effects)), effects),
        }
    }

    /// Handles a failed read of a table, and returns the refusal for its client. In a cluster, a damaged table also
    /// starts a repair, or stops the node.
    fn refusal_for_table_error(
        &mut self,
        error: &TableError,
        effects: &mut impl ReplicaEnvironment,
    ) -> Refusal {
        if let Some(damage) = TableDamage::from_read_error(error) {
            sometimes!("a cold read hit a damaged table");
            if self.on_needed_block_damaged(damage.clone(), effects) {
                return damage.refusal_of_call();
            }
            return match &self.fault {
                Some(fault) => Refusal::NotServing { leader: None, why: format!("the node stops: {fault}") },
                None if self.tables.awaits_repair() => self.not_serving_refusal(),
                None => Refusal::Busy,
            };
        }

        sometimes!("a cold read failed");
        tracing::warn!(error = chain(error), "a table could not be read; the client tries again");
        Refusal::Busy
    }
}
