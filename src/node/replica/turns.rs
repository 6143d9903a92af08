//! Turns at the leader: a transaction that has met a conflict gets its keys to itself until it commits.
//!
//! Turns on the same key follow each other in order of arrival. During a turn the leader holds back other writes to its keys, and
//! proposes them before the next turn begins. So neither transactions nor plain writes starve.
//!
//! Turns are in this node's memory alone, and only ever delay a request, as a network may. Conditions still decide what commits,
//! so a turn that is lost, late or ignored costs a retry and nothing else.

mod queue;

use std::time::Duration;

use bytes::Bytes;

pub(super) use self::queue::Turns;
use self::queue::{HeldWrite, KeySet};
use super::pending::ReadWaiter;
use super::{Asker, ClientId, Host, Replica};
use crate::kv::{Owner, RequestId, Select, Step, Wanted, pushed_keys_range};
use crate::raft::RoleKind;
use crate::wire::client::{Answer, Ask, Query, Refusal, Request, Response};
use crate::wire::turn::{OUTRUN_BY, Ticket, TurnRequest};

impl Replica {
    pub(super) fn ask_about_turn(
        &mut self,
        now: Duration,
        asker @ Asker { client, id }: Asker,
        owner: Owner,
        request: TurnRequest,
        host: &mut impl Host,
    ) {
        match request {
            TurnRequest::Take { .. } if self.soft.role != RoleKind::Leader || !self.has_cluster() => {
                host.reply(client, Response { id, body: Err(self.not_leader()) });
            }
            TurnRequest::Take { ticket, cover, length_ms } => {
                let length = Duration::from_millis(length_ms.into());
                match self.turns.take(now, asker, (owner, ticket), cover, length) {
                    Ok(replaced) => {
                        replaced.into_iter().for_each(|asker| answer(asker, Ok(Answer::Queued), host))
                    }
                    Err(refusal) => answer(asker, Err(refusal), host),
                }
            }
            TurnRequest::Commit { ticket, transact } => {
                let request = Request { id, body: Ask::Transact(transact) };
                if self.end_turn(owner, ticket, host) {
                    sometimes!("a transaction was committed in its turn");
                    self.counts.turn_commits += 1;
                    self.dispatch(now, client, owner, request, host);
                } else {
                    sometimes!("a transaction came after its turn");
                    self.admit(now, client, owner, request, host);
                }
            }
            TurnRequest::End(ticket) => {
                self.end_turn(owner, ticket, host);
                answer(asker, Ok(Answer::Granted), host);
            }
        }
        self.tend_turns(now, host);
    }

    /// Returns whether the turn had begun.
    fn end_turn(&mut self, owner: Owner, ticket: Ticket, host: &mut impl Host) -> bool {
        let (had_begun, poll) = self.turns.end((owner, ticket));
        poll.into_iter().for_each(|asker| answer(asker, Ok(Answer::Queued), host));
        had_begun
    }

    /// Passes a request on, unless it is a write to a key of a turn.
    #[inline]
    pub(super) fn admit(
        &mut self,
        now: Duration,
        client: ClientId,
        owner: Owner,
        request: Request,
        host: &mut impl Host,
    ) {
        match self.turns.covers_nothing() {
            true => self.dispatch(now, client, owner, request, host),
            false => self.admit_beside_turns(now, client, owner, request, host),
        }
    }

    #[cold]
    fn admit_beside_turns(
        &mut self,
        now: Duration,
        client: ClientId,
        owner: Owner,
        request: Request,
        host: &mut impl Host,
    ) {
        if let Some(number) =
            number_of(&request.body).filter(|it| it.sequence.saturating_sub(it.acked_below) >= OUTRUN_BY)
        {
            let is_outrun = |held: RequestId| {
                held.session == number.session && number.sequence.saturating_sub(held.sequence) >= OUTRUN_BY
            };
            for held in self.turns.take_writes(|held| {
                held.owner == owner && number_of(&held.request.body).is_some_and(is_outrun)
            }) {
                answer(Asker { client: held.client, id: held.request.id }, Err(Refusal::Busy), host);
            }
        }
        if matches!(request.body, Ask::WriteBatch(_)) {
            let singles = request.clone().singles();
            // The batch's other writes do not wait.
            if singles.iter().any(|single| self.turns.covers(&changed_by(&single.body))) {
                return singles
                    .into_iter()
                    .for_each(|single| self.admit_beside_turns(now, client, owner, single, host));
            }
        }
        let (keys, id) = (changed_by(&request.body), request.id);
        if !self.turns.covers(&keys) {
            return self.dispatch(now, client, owner, request, host);
        }
        sometimes!("a write was held back for a turn");
        if let Err(refusal) = self.turns.hold(HeldWrite { client, owner, request, keys }) {
            answer(Asker { client, id }, Err(refusal), host);
        }
    }

    /// Ends the turns that are over, proposes the writes that waited for them, and begins the next ones.
    pub(super) fn tend_turns(&mut self, now: Duration, host: &mut impl Host) {
        if self.turns.count() == 0 {
            return;
        }
        self.turns.expire(now).into_iter().for_each(|asker| answer(asker, Ok(Answer::Queued), host));
        for HeldWrite { client, owner, request, .. } in self.turns.release() {
            self.dispatch(now, client, owner, request, host);
        }
        if self.turns.claim(now) {
            self.begin_round(now, host);
            self.turns.settle_at(self.raft.last_index());
        }
        self.grant_turns(now, host);
    }

    /// Begins the turns whose earlier writes are applied.
    pub(super) fn grant_turns(&mut self, now: Duration, host: &mut impl Host) {
        let (index, log_time) = (self.map.applied().index, self.expiry.latest());
        for (asker, keys) in self.turns.grant(now, index) {
            let select = Select { conditions: Vec::new(), wanted: Wanted::Ttls(keys) };
            match self.map.select(&select, log_time) {
                Ok(selected) => answer(asker, Ok(Answer::Selected { index, selected }), host),
                Err(_) => {
                    let (Asker { client, id }, query) = (asker, Query::Select(select));
                    self.read_cold(ReadWaiter { client, id, query, arrived: now }, host);
                }
            }
        }
    }

    /// Refuses all that waits: this node no longer leads, or stops.
    pub(super) fn refuse_turns(&mut self, refusal: &Refusal, host: &mut impl Host) {
        self.turns.clear().into_iter().for_each(|asker| answer(asker, Err(refusal.clone()), host));
    }
}

/// The sequence number of a request's first write.
fn number_of(ask: &Ask) -> Option<RequestId> {
    match ask {
        Ask::Write(write) => Some(write.id),
        Ask::Transact(transact) => Some(transact.id),
        Ask::WriteBatch(batch) => Some(batch.request_id_at(0)),
        _ => None,
    }
}

/// The keys whose versions a request may change. A new TTL changes none, so the renewal of a lock is never held back.
fn changed_by(ask: &Ask) -> KeySet {
    let mut changed = KeySet::default();
    match ask {
        Ask::Write(write) => changed.add_key(Bytes::copy_from_slice(write.command.key())),
        Ask::Transact(transact) => {
            for step in transact.transaction.parts().1 {
                match step {
                    Step::Put { key, .. }
                    | Step::Append { key, .. }
                    | Step::Delete { key }
                    | Step::Add { key, .. }
                    | Step::Replace { key, .. } => changed.add_key(key.clone()),
                    Step::Insert { prefix, .. } => changed.add_range(pushed_keys_range(prefix)),
                    Step::Clear { keys } => changed.add_range(keys.clone()),
                    Step::Touch { .. } => {}
                }
            }
        }
        _ => {}
    }
    changed
}

fn answer(Asker { client, id }: Asker, body: Result<Answer, Refusal>, host: &mut impl Host) {
    host.reply(client, Response { id, body });
}
