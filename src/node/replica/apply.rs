//! Committed entries: from the log to the map, and to the responses.

use std::fmt::Display;
use std::time::Duration;

use raftmap_storage::types::{Entry, Position};

use super::responses::Responses;
use super::{Host, Replica};
use crate::kv::{Outcome, Span};
use crate::node::stop::StopReason;
use crate::raft::RoleKind;
use crate::raft::entry::{self, Kind};
use crate::wire::client::answer_to;

/// Responses leave after this many indexes, so that in-process callers run while the next ones are applied.
const INDEXES_PER_REPLY: u64 = 64;

/// The responses that have not left yet.
struct Unsent {
    answers: Responses,
    /// The indexes applied since the last responses left.
    indexes: u64,
    since: Duration,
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
        self.withdraw(host);
        let mut unsent = Unsent { answers: Responses::default(), indexes: 0, since: host.time() };
        let applied = committed.iter().try_for_each(|entry| self.apply_one(now, entry, host, &mut unsent));
        if applied.is_ok() {
            // Before the responses, so that a caller who reads next finds the map.
            self.lend(host);
        }
        self.send_answers(&mut unsent, host);
        applied?;
        self.raft.applied(last);
        self.accounting.release(last);
        self.pace_snapshot(host);
        committed.last().into_iter().for_each(|entry| self.membership.applied(entry, self.soft.term));
        Ok(())
    }

    fn apply_one(
        &mut self,
        now: Duration,
        entry: &Entry,
        host: &mut impl Host,
        unsent: &mut Unsent,
    ) -> Result<(), StopReason> {
        let position = entry.position;
        let undecodable = |what: &dyn Display| StopReason::Entry {
            index: position.index,
            term: position.term,
            what: what.to_string(),
        };
        match entry::kind(&entry.payload).map_err(|error| undecodable(&error))? {
            Kind::NoOp => {
                self.map.skip(position);
                if self.soft.role == RoleKind::Leader && position.term == self.soft.term {
                    // All entries of earlier terms are applied: log time continues from the latest of them.
                    self.expiry.lead_from(now, self.map.log_time());
                }
            }
            Kind::Bootstrap | Kind::Configuration => self.map.skip(position),
            Kind::Command => {
                self.membership.before_command(entry, &self.map, &mut self.raft, host);
                let body = entry.payload.get(1..).unwrap_or_default();
                let outcome = self.map.apply_bytes(position, body, |key, effect| {
                    self.watches.changed(position.index.0, key, effect)
                });
                self.answer_write(now, position, outcome.map_err(|error| undecodable(&error))?, host, unsent);
            }
            Kind::Span => {
                self.membership.before_command(entry, &self.map, &mut self.raft, host);
                let (count, body) = entry::span_body(&entry.payload);
                let span = Span::decode(count, body).map_err(|error| undecodable(&error))?;
                if let transactions @ 1.. = span.transactions() {
                    sometimes!("a transaction was applied from a span");
                    self.counts.span_transactions += transactions as u64;
                }
                for (place, position) in entry::positions(entry).enumerate() {
                    let outcome = self.map.apply_from_span(position, &span, place, |key, effect| {
                        self.watches.changed(position.index.0, key, effect)
                    });
                    self.answer_write(now, position, outcome, host, unsent);
                }
            }
        }
        Ok(())
    }

    /// Answers the requests that wait for the command at `position`.
    fn answer_write(
        &mut self,
        now: Duration,
        position: Position,
        outcome: Outcome,
        host: &mut impl Host,
        unsent: &mut Unsent,
    ) {
        let (body, is_batched) = (answer_to(outcome), self.waiting.next_is_batched());
        let askers = self.waiting.take_write(now, position, host);
        askers.for_each(|asker| unsent.answers.push(asker, &body, is_batched));
        unsent.indexes += 1;
        if unsent.indexes == INDEXES_PER_REPLY {
            self.send_answers(unsent, host);
        }
    }

    fn send_answers(&mut self, unsent: &mut Unsent, host: &mut impl Host) {
        let (Responses { list, answered }, done) = (std::mem::take(&mut unsent.answers), host.time());
        host.reply_all(list);
        let sent = host.time();
        self.stages.answered(answered, done.saturating_sub(unsent.since), sent.saturating_sub(done));
        (unsent.indexes, unsent.since) = (0, sent);
    }
}
