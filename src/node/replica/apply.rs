//! Committed entries: from the log to the map, and to the responses.
//!
//! A map in memory is changed in place. With tables, the replica applies a [batch](self::batch) to a clone, against the block
//! cache alone. At the first miss it gives the batch to a job, and goes on with heartbeats, commits and reads of the applied state.
//! One batch is out at a time. Meanwhile no entry is applied and the tree is not frozen.

pub(super) mod batch;
mod responses;

use std::collections::VecDeque;
use std::time::Duration;

use raftmap_storage::types::{Entry, Position};

use self::batch::{
    AppliedBatch, ApplyBatch, BatchError, Results, apply_commands, apply_to_clone, undecodable,
};
use self::responses::Responses;
use super::pending::Waiting;
use super::reads::watches::Watches;
use super::writes::stages::Stages;
use super::{Host, Job, Replica};
use crate::kv::{Effect, Outcome};
use crate::node::stop::{StopReason, chain};
use crate::node::tables::damage::Damage;
use crate::node::tables::jobs::{TableJob, stop_reason};
use crate::raft::RoleKind;
use crate::raft::entry::{self, Kind};
use crate::wire::client::answer_to;

/// Responses leave after this many indexes, so that in-process callers run while the next ones are applied.
const INDEXES_PER_REPLY: u64 = 64;
/// Ticks between a failed read and the next try of its batch.
const RETRY_TICKS: u32 = 10;

/// The committed entries that the map has yet to take.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    /// At most those of one `Ready`: the Raft core holds further ones back.
    entries: VecDeque<Entry>,
    /// A job has the first of them, or had them before a snapshot replaced the map.
    is_out: bool,
    /// What it has returned.
    result: Option<Box<Result<AppliedBatch, BatchError>>>,
    pause: u32,
}

impl Backlog {
    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty() && !self.is_out
    }

    pub(super) fn is_out(&self) -> bool {
        self.is_out
    }

    pub(super) fn returned(&mut self, result: Box<Result<AppliedBatch, BatchError>>) {
        self.result = Some(result);
    }

    /// A snapshot has replaced the map, and covers all of these entries.
    pub(super) fn clear(&mut self) {
        self.entries.clear();
    }

    pub(super) fn tick(&mut self) {
        self.pause = self.pause.saturating_sub(1);
    }
}

/// The responses that have not left yet.
struct Unsent {
    answers: Responses,
    /// The indexes applied since the last responses left.
    indexes: u64,
    since: Duration,
}

/// Passes the results of writes on to watches and clients.
struct Answering<'a, H> {
    now: Duration,
    watches: &'a mut Watches,
    waiting: &'a mut Waiting,
    stages: &'a mut Stages,
    unsent: &'a mut Unsent,
    host: &'a mut H,
}

impl Replica {
    pub(super) fn apply(
        &mut self,
        now: Duration,
        committed: Vec<Entry>,
        host: &mut impl Host,
    ) -> Result<(), StopReason> {
        let Some(last) = committed.last().map(|entry| entry.position.index) else { return Ok(()) };
        self.stages.committed(last, now);
        if !self.map.has_tables() && self.backlog.is_empty() && !self.is_tree_full() {
            return self.apply_in_place(now, &committed, host);
        }
        self.backlog.entries.extend(committed);
        self.apply_backlog(now, host).map(drop)
    }

    /// Applies as much of the backlog as it can without waiting. Returns whether that was anything.
    pub(super) fn apply_backlog(&mut self, now: Duration, host: &mut impl Host) -> Result<bool, StopReason> {
        if self.backlog.is_empty() {
            self.raft.hold_committed(self.awaits_repair(), false);
            return Ok(false);
        }
        let before = self.map.applied();
        if let Some(result) = self.backlog.result.take() {
            self.backlog.is_out = false;
            self.take_result(now, *result, host)?;
        }
        if self.awaits_repair() {
            // Not as blocked: it may be the only node that can be elected.
            self.raft.hold_committed(true, false);
            return Ok(false);
        }
        while !self.backlog.is_out && self.backlog.pause == 0 && !self.backlog.entries.is_empty() {
            // Under load a batch is out at all other times.
            self.maybe_snapshot(host);
            if self.is_tree_full() {
                sometimes!("entries waited for a table to be written");
                break;
            }
            self.apply_next(now, host)?;
        }
        let is_waiting = !self.backlog.entries.is_empty();
        let is_blocked = self.backlog.is_out || self.backlog.pause > 0 || self.is_disk_full();
        self.raft.hold_committed(is_waiting, is_waiting && is_blocked);
        Ok(self.map.applied() != before)
    }

    /// Whether committed entries wait for another try of a read, or of writing a table.
    pub(super) fn has_failed_to_apply(&self) -> bool {
        self.backlog.pause > 0 || self.waits_for_space() || !self.snapshot.is_at_rest() && self.is_tree_full()
    }

    /// Whether committed entries wait for disk space.
    pub(super) fn waits_for_space(&self) -> bool {
        !self.backlog.entries.is_empty() && self.is_disk_full() && self.is_tree_full()
    }

    /// Applies the first entries of the backlog, or gives them to a job. Raft's own entries end a batch, and read no table.
    fn apply_next(&mut self, now: Duration, host: &mut impl Host) -> Result<(), StopReason> {
        let holds_commands =
            |entry: &&Entry| matches!(entry::kind(&entry.payload), Ok(Kind::Command | Kind::Span));
        let commands = self.backlog.entries.iter().take_while(holds_commands);
        if !self.map.has_tables() || commands.clone().next().is_none() {
            let next = self.backlog.entries.pop_front();
            return self.apply_in_place(now, next.as_slice(), host);
        }
        let tree_bytes_max = self.tree_bytes_max();
        match apply_to_clone(self.map.clone(), commands.clone(), tree_bytes_max) {
            Ok(applied) => self.adopt(now, applied, host),
            Err(BatchError::Entry(fault)) => return Err(fault),
            Err(BatchError::Table(_)) => {
                sometimes!("a batch of entries went to a job");
                let (map, entries, keys_max) =
                    (self.map.blocking_clone(), commands.cloned().collect(), self.tables.sizes.batch_keys);
                host.start(Job::Tables(TableJob::Apply(
                    ApplyBatch { map, entries, tree_bytes_max, keys_max }.into(),
                )));
                self.backlog.is_out = true;
            }
        }
        Ok(())
    }

    fn take_result(
        &mut self,
        now: Duration,
        result: Result<AppliedBatch, BatchError>,
        host: &mut impl Host,
    ) -> Result<(), StopReason> {
        match result {
            Ok(applied) if applied.base == self.map.applied() && !self.awaits_repair() => {
                self.adopt(now, applied, host)
            }
            Ok(late) => {
                sometimes!("a snapshot overtook a batch of entries");
                host.start(Job::Discard { map: late.map });
            }
            Err(BatchError::Entry(fault)) => return Err(fault),
            Err(BatchError::Table(error)) => {
                self.backlog.pause = RETRY_TICKS;
                if let Some(damage) = Damage::of_read(&error) {
                    sometimes!("a batch of entries met damage");
                    self.fail_on(damage, host);
                    return self.check_fault();
                }
                sometimes!("a batch of entries failed to read a table");
                tracing::warn!(error = chain(&error), "entries could not be applied; trying again");
            }
        }
        Ok(())
    }

    /// Makes the state after a batch the map's, in one step.
    fn adopt(&mut self, now: Duration, applied: AppliedBatch, host: &mut impl Host) {
        let entries: Vec<Entry> = self.backlog.entries.drain(..applied.entries).collect();
        entries
            .iter()
            .for_each(|entry| self.membership.before_command(entry, &self.map, &mut self.raft, host));
        self.withdraw(host);
        let before = self.map.advance_to(applied.map);
        applied
            .changes
            .changes_after(0)
            .for_each(|(index, key, effect)| self.watches.changed(index, key, effect));
        self.count_span_transactions(applied.span_transactions);
        self.lend(host);
        let (mut unsent, Self { watches, waiting, stages, .. }) = (Unsent::new(host), self as &mut Self);
        let mut answering = Answering { now, watches, waiting, stages, unsent: &mut unsent, host };
        applied.outcomes.into_iter().for_each(|(position, outcome)| answering.outcome(position, outcome));
        unsent.send(&mut self.stages, host);
        drop(before);
        self.has_applied(&entries, host);
    }

    fn apply_in_place(
        &mut self,
        now: Duration,
        entries: &[Entry],
        host: &mut impl Host,
    ) -> Result<(), StopReason> {
        self.withdraw(host);
        let mut unsent = Unsent::new(host);
        let applied = entries.iter().try_for_each(|entry| self.apply_one(now, entry, host, &mut unsent));
        if applied.is_ok() {
            // Before the responses, so that a caller who reads next finds the map.
            self.lend(host);
        }
        unsent.send(&mut self.stages, host);
        applied.map(|()| self.has_applied(entries, host))
    }

    fn has_applied(&mut self, entries: &[Entry], host: &mut impl Host) {
        let Some(last) = entries.last() else { return };
        self.raft.applied(last.position.index);
        self.accounting.release(last.position.index);
        self.pace_snapshot(host);
        self.pace_merges(entries, host);
        self.membership.applied(last, self.soft.term);
    }

    fn apply_one(
        &mut self,
        now: Duration,
        entry: &Entry,
        host: &mut impl Host,
        unsent: &mut Unsent,
    ) -> Result<(), StopReason> {
        let position = entry.position;
        match entry::kind(&entry.payload).map_err(|error| undecodable(entry, &error))? {
            Kind::NoOp => {
                self.map.skip_entry(position);
                if self.soft.role == RoleKind::Leader && position.term == self.soft.term {
                    // All entries of earlier terms are applied: log time continues from the latest of them.
                    self.expiry.lead_from(now, self.map.log_time());
                }
            }
            Kind::Bootstrap | Kind::Configuration => self.map.skip_entry(position),
            Kind::Command | Kind::Span => {
                self.membership.before_command(entry, &self.map, &mut self.raft, host);
                let Self { map, watches, waiting, stages, .. } = self;
                match apply_commands(
                    map,
                    entry,
                    &mut Answering { now, watches, waiting, stages, unsent, host },
                ) {
                    Ok(transactions) => self.count_span_transactions(transactions),
                    Err(BatchError::Entry(fault)) => return Err(fault),
                    Err(BatchError::Table(error)) => return Err(stop_reason(&error)),
                }
            }
        }
        Ok(())
    }

    fn count_span_transactions(&mut self, transactions: usize) {
        if transactions > 0 {
            sometimes!("a transaction was applied from a span");
            self.counts.span_transactions += transactions as u64;
        }
    }
}

impl<H: Host> Results for Answering<'_, H> {
    fn changed(&mut self, index: u64, key: &[u8], effect: Effect<'_>) {
        self.watches.changed(index, key, effect);
    }

    /// Answers the requests that wait for the command at `position`.
    fn outcome(&mut self, position: Position, outcome: Outcome) {
        let (body, is_batched) = (answer_to(outcome), self.waiting.next_is_batched());
        let askers = self.waiting.take_write(self.now, position, self.host);
        askers.for_each(|asker| self.unsent.answers.push(asker, &body, is_batched));
        self.unsent.indexes += 1;
        if self.unsent.indexes == INDEXES_PER_REPLY {
            self.unsent.send(self.stages, self.host);
        }
    }
}

impl Unsent {
    fn new(host: &impl Host) -> Self {
        Self { answers: Responses::default(), indexes: 0, since: host.time() }
    }

    fn send(&mut self, stages: &mut Stages, host: &mut impl Host) {
        let (Responses { list, answered }, done) = (std::mem::take(&mut self.answers), host.time());
        host.reply_all(list);
        let sent = host.time();
        stages.answered(answered, done.saturating_sub(self.since), sent.saturating_sub(done));
        (self.indexes, self.since) = (0, sent);
    }
}
