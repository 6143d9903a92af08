//! Reads that need blocks which are not in the cache. A job repeats each on a clone of the map, so the replica and the other
//! readers never wait for the disk. While all jobs are out, further reads wait without a clone, and then read a later state.

use std::collections::BTreeMap;
use std::time::Duration;

use raftmap_storage::table::TableError;

use crate::clerk::machine::{LentClock, LentMap};
use crate::kv::{self, Growth, ReadResult, WatchResponse};
use crate::node::replica::pending::{Origin, ReadWaiter};
use crate::node::replica::{Asker, Host, Job, Replica, Timed};
use crate::node::stop::chain;
use crate::node::tables::damage::Damage;
use crate::node::tables::jobs::TableJob;
use crate::wire::client::{Answer, Query, Refusal, Response};

/// The requests whose reads are out, by ticket.
#[derive(Debug, Default)]
pub(in crate::node::replica) struct ColdReads {
    out: BTreeMap<u64, Pending>,
    tickets: u64,
}

#[derive(Debug)]
enum Pending {
    /// A query, and when it arrived.
    Query(Asker, Duration),
    /// The response to a mirror, which lacks its page. The changes are as of the clone that the page is read from.
    Mirror(Asker, Box<WatchResponse>),
    /// A write that waits for its trial against the quota.
    Write(Origin, Box<kv::Request>),
}

impl ColdReads {
    pub(in crate::node::replica) fn count(&self) -> usize {
        self.out.len()
    }

    fn add(&mut self, pending: Pending) -> u64 {
        self.tickets += 1;
        self.out.insert(self.tickets, pending);
        self.tickets
    }

    pub(in crate::node::replica) fn refuse_all(&mut self, refusal: &Refusal, host: &mut impl Host) {
        for pending in std::mem::take(&mut self.out).into_values() {
            reply(pending.asker(), Err(refusal.clone()), host);
        }
    }
}

impl Pending {
    fn asker(&self) -> Asker {
        let (Self::Query(asker, _) | Self::Mirror(asker, _) | Self::Write(Origin { asker, .. }, _)) = self;
        *asker
    }
}

impl Replica {
    pub(in crate::node::replica) fn has_idle_reader(&self) -> bool {
        self.cold_reads.count() < self.tables.sizes.readers
    }

    /// Starts a job for a read that the cache could not serve, or lets it wait for one.
    pub(in crate::node::replica) fn read_cold(&mut self, read: ReadWaiter, host: &mut impl Host) {
        if !self.has_idle_reader() {
            sometimes!("a cold read waited for a reader");
            return self.waiting.wait_for_reader(read);
        }
        sometimes!("a query went to a reader");
        let asker = Asker { client: read.client, id: read.id };
        let (pending, query) = match read.query {
            Query::WatchRequest(watch) => match self.map.watch_changes(self.watches.history(), &watch) {
                (response, Some(scan)) => (Pending::Mirror(asker, response.into()), Query::Scan(scan)),
                (response, None) => return reply(asker, Ok(Answer::WatchResponse(response.into())), host),
            },
            query => (Pending::Query(asker, read.arrived), query),
        };
        let clock = Some(LentClock { log_time: self.ttl_clock(), runs_for: Duration::ZERO });
        let state = LentMap {
            map: self.map.without_sessions(),
            snapshots: self.read_snapshots.states(),
            is_linearizable: false,
            clock,
        };
        let (ticket, state) = (self.cold_reads.add(pending), state.blocking_clone_for(&query).into());
        self.counts.cold_reads += 1;
        host.start(Job::Tables(TableJob::Read { ticket, state, query }));
    }

    pub(in crate::node::replica) fn cold_read_ended(
        &mut self,
        now: Duration,
        ticket: u64,
        result: ReadResult<Option<Answer>>,
        host: &mut impl Host,
    ) {
        let Some(pending) = self.cold_reads.out.remove(&ticket) else { return };
        let asker = pending.asker();
        let body = match (pending, result) {
            (_, Err(error)) => Err(self.refusal_for(&error, host)),
            (Pending::Mirror(_, changes), Ok(Some(Answer::Page { page, .. }))) => {
                Ok(Answer::WatchResponse(Box::new(WatchResponse { page: Some(page), ..*changes })))
            }
            (Pending::Query(_, arrived), Ok(Some(answer))) => {
                host.timed(Timed::Read, now.saturating_sub(arrived));
                Ok(answer)
            }
            (_, Ok(_)) => Err(Refusal::Busy),
        };
        reply(asker, body, host);
    }

    /// Starts a job for the trial of a write near the quota. The write is proposed when that ends.
    pub(in crate::node::replica) fn try_cold(
        &mut self,
        origin: Origin,
        request: kv::Request,
        host: &mut impl Host,
    ) -> Result<(), Refusal> {
        if !self.has_idle_reader() {
            return Err(Refusal::Busy);
        }
        sometimes!("a write near the quota waited for a reader");
        let (ticket, map) =
            (self.cold_reads.add(Pending::Write(origin, request.clone().into())), self.map.blocking_clone());
        host.start(Job::Tables(TableJob::Try { ticket, map: map.into(), request }));
        Ok(())
    }

    pub(in crate::node::replica) fn trial_ended(
        &mut self,
        now: Duration,
        ticket: u64,
        result: ReadResult<Growth>,
        host: &mut impl Host,
    ) {
        let Some(Pending::Write(origin, request)) = self.cold_reads.out.remove(&ticket) else { return };
        match result {
            Ok(growth) => self.propose_tried(now, origin, *request, growth, host),
            Err(error) => reply(origin.asker, Err(self.refusal_for(&error, host)), host),
        }
    }

    /// The client tries again.
    fn refusal_for(&mut self, error: &TableError, host: &mut impl Host) -> Refusal {
        if let Some(damage) = Damage::of_read(error) {
            self.fail_on(damage, host);
            sometimes!("a cold read met damage");
            return match (self.awaits_repair(), &self.fault) {
                (true, _) => self.not_leader(),
                (false, Some(_)) => Refusal::Stopping,
                (false, None) => Refusal::Busy,
            };
        }
        sometimes!("a cold read failed");
        tracing::warn!(error = chain(error), "a table could not be read; the client tries again");
        Refusal::Busy
    }
}

fn reply(Asker { client, id }: Asker, body: Result<Answer, Refusal>, host: &mut impl Host) {
    host.reply(client, Response { id, body });
}
