//! Writes: from a request to its entry, and from a committed entry to the map and the response.

use std::time::Duration;

use bytes::Bytes;
use raftmap_storage::types::{Entry, Position};

use super::responses::Responses;
use super::rounds::Writes;
use super::{Asker, Host, Replica};
use crate::kv::{self, Change, LogTime, Owner, Proposal, RequestId, Write};
use crate::node::membership::{NotServing, id_entry};
use crate::node::stop::StopReason;
use crate::raft::entry::{self, Kind};
use crate::raft::{ProposeError, RoleKind};
use crate::wire::client::{Refusal, Response, answer_to};

/// Responses leave after this many entries, so that in-process callers run while the next entries are applied.
const ENTRIES_PER_REPLY: usize = 64;

impl Replica {
    /// Proposes the writes that have waited for this round, or refuses them.
    pub(super) fn begin_round(&mut self, now: Duration, host: &mut impl Host) {
        if self.rounds.waiting() == 0 {
            return;
        }
        for queued in self.rounds.take() {
            let (askers, arrived) = (queued.askers(), queued.arrived);
            let mut refuse =
                |Asker { client, id }, refusal| host.reply(client, Response { id, body: Err(refusal) });
            match (self.check_leadership(), queued.writes) {
                (Err(refusal), _) => askers.for_each(|asker| refuse(asker, refusal.clone())),
                (Ok(()), Writes::One(request)) => self
                    .propose(now, queued.asker, request, arrived)
                    .unwrap_or_else(|refusal| refuse(queued.asker, refusal)),
                (Ok(()), Writes::Batch(owner, batch)) => {
                    let at = self.expiry.stamp(now);
                    for (Asker { client, id }, (number, change)) in askers.zip(batch.changes()) {
                        match self.propose_batched(at, owner, number, change, arrived) {
                            Ok(position) => self.waiting.batched_write(position, (client, id), arrived),
                            Err(refusal) => refuse(Asker { client, id }, refusal),
                        }
                    }
                }
            }
        }
        self.rounds.began(now, self.raft.last_index());
    }

    fn check_leadership(&self) -> Result<(), Refusal> {
        if self.soft.role != RoleKind::Leader {
            return Err(self.not_leader());
        }
        match self.membership.not_serving(&self.raft) {
            Some(NotServing::NoClusterId) => Err(Refusal::Busy),
            Some(NotServing::Initializing) => Err(self.not_leader()),
            None => Ok(()),
        }
    }

    /// Whether there is room for one more write, on the disk and among the pending ones.
    fn check_room(&self) -> Result<(), Refusal> {
        if self.raft.no_space() {
            sometimes!("a write was refused for a full disk");
            return Err(Refusal::NoSpace);
        }
        if self.waiting.is_full_of_writes() {
            sometimes!("a write was refused for those that wait");
            return Err(Refusal::Busy);
        }
        Ok(())
    }

    fn propose(
        &mut self,
        now: Duration,
        asker: Asker,
        request: kv::Request,
        arrived: Duration,
    ) -> Result<(), Refusal> {
        let Asker { client, id } = asker;
        let write = request.id().zip(request.fingerprint());
        let write = write.map(|((owner, id), fingerprint)| (id.session, id.sequence, owner, fingerprint));
        if write.is_some_and(|write| {
            !self.waiting.is_full_of_writes() && self.waiting.write_again(&write, client, id)
        }) {
            sometimes!("a write came again before its entry was applied");
            return Ok(());
        }
        self.check_room()?;
        let growth = request.growth_bound();
        self.check_quota(growth, || request.clone())?;
        let position = self.append(now, request)?;
        self.accounting.reserve(position.index, growth);
        self.waiting.write(position, write, (client, id), arrived);
        self.stages.proposed(arrived);
        Ok(())
    }

    /// Proposes one write of a batch, as the same entry that it would become alone.
    fn propose_batched(
        &mut self,
        at: LogTime,
        owner: Owner,
        id: RequestId,
        change: Change<'_>,
        arrived: Duration,
    ) -> Result<Position, Refusal> {
        change.check(self.map.limits()).map_err(|error| Refusal::TooLarge { what: error.to_string() })?;
        self.check_room()?;
        let growth = change.growth_bound();
        self.check_quota(growth, || kv::Request::Write {
            owner,
            write: Write { id, command: change.into() },
        })?;
        let payload = self.payloads.encode_write(at, owner, id, change);
        let position = self.append_payload(payload)?;
        self.accounting.reserve(position.index, growth);
        self.stages.proposed(arrived);
        Ok(position)
    }

    /// Gives a new cluster its id by an entry, if the cluster version cannot be raised to 2 yet. Entries of earlier leaders are
    /// applied first: one of them may carry an id.
    pub(super) fn propose_cluster_id(&mut self) {
        let Some(id) = self.membership.id_to_propose().filter(|_| self.soft.role == RoleKind::Leader) else {
            return;
        };
        let is_due = self.map.applied().term == self.soft.term && self.proposed_id_in < self.soft.term;
        if is_due
            && self.raft.configuration().cluster_version.has_static_membership()
            && self.append_proposal(id_entry::proposal(id)).is_ok()
        {
            sometimes!("a cluster id was proposed at level 1");
            self.proposed_id_in = self.soft.term;
        }
    }

    /// Appends one entry, stamped with log time.
    fn append(&mut self, now: Duration, request: kv::Request) -> Result<Position, Refusal> {
        let at = self.expiry.stamp(now);
        self.append_proposal(Proposal { at, request })
    }

    fn append_proposal(&mut self, proposal: Proposal) -> Result<Position, Refusal> {
        let payload = self.payloads.encode(&proposal, self.map.limits());
        self.append_payload(payload.map_err(|error| Refusal::TooLarge { what: error.to_string() })?)
    }

    fn append_payload(&mut self, payload: Bytes) -> Result<Position, Refusal> {
        self.raft.propose(payload).map_err(|error| match error {
            ProposeError::NotLeader { .. } => self.not_leader(),
            ProposeError::LogFull { .. } if self.snapshot.no_space() => {
                sometimes!("a write was refused for a snapshot that had no room");
                Refusal::NoSpace
            }
            ProposeError::Busy { .. }
            | ProposeError::TransferringLeadership
            | ProposeError::LogFull { .. } => Refusal::Busy,
            ProposeError::OwnKind | ProposeError::Kind(_) => Refusal::BadRequest { what: error.to_string() },
        })
    }

    /// Proposes an entry that only advances log time, if one is due.
    pub(super) fn expire(&mut self, now: Duration) {
        // On a full disk no client can use a session or renew a TTL, so none expires.
        if self.soft.role == RoleKind::Leader
            && !self.is_disk_full()
            && self.expiry.is_entry_due(now, &self.map)
        {
            sometimes!("a leader moved log time on where nobody wrote");
            let _retried_after_the_pause = self.append(now, kv::Request::Tick);
        }
    }

    /// A leader that is about to stop or transfer leadership writes its log time, from which the next leader continues.
    pub(super) fn write_log_time(&mut self, now: Duration) {
        if self.soft.role == RoleKind::Leader && self.map.next_key_expiry().is_some() && !self.is_disk_full()
        {
            let _refused_while_it_hands_over = self.append(now, kv::Request::Tick);
        }
    }

    pub(super) fn apply(
        &mut self,
        now: Duration,
        committed: Vec<Entry>,
        host: &mut impl Host,
    ) -> Result<(), StopReason> {
        let Some(last) = committed.last().map(|entry| entry.position.index) else { return Ok(()) };
        self.stages.committed(last, now);
        committed
            .chunks(ENTRIES_PER_REPLY)
            .try_for_each(|entries| self.apply_and_reply(now, entries, host))?;
        self.raft.applied(last);
        self.accounting.release(last);
        self.pace_snapshot(host);
        committed.last().into_iter().for_each(|entry| self.membership.applied(entry, self.soft.term));
        Ok(())
    }

    fn apply_and_reply(
        &mut self,
        now: Duration,
        entries: &[Entry],
        host: &mut impl Host,
    ) -> Result<(), StopReason> {
        let (begun, mut answers) = (host.time(), Responses::default());
        let applied = entries.chunks(kv::PREFETCH_KEYS).try_for_each(|entries| {
            self.map.prefetch(entries.iter().filter_map(|entry| entry.payload.get(1..)));
            entries.iter().try_for_each(|entry| self.apply_one(now, entry, host, &mut answers))
        });
        let done = host.time();
        host.reply_all(answers.list);
        self.stages.answered(answers.answered, done.saturating_sub(begun), host.time().saturating_sub(done));
        applied
    }

    /// Applies one entry, and appends its responses to `answers`.
    fn apply_one(
        &mut self,
        now: Duration,
        entry: &Entry,
        host: &mut impl Host,
        answers: &mut Responses,
    ) -> Result<(), StopReason> {
        let position = entry.position;
        let undecodable =
            |what: String| StopReason::Entry { index: position.index, term: position.term, what };
        match entry::kind(&entry.payload).map_err(|error| undecodable(error.to_string()))? {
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
                let body = answer_to(outcome.map_err(|error| undecodable(error.to_string()))?);
                let is_batched = self.waiting.next_is_batched();
                let askers = self.waiting.take_write(now, position, host);
                askers.for_each(|(client, id)| answers.push(client, id, &body, is_batched));
            }
        }
        Ok(())
    }
}
