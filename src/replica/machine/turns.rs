//! Keeps contended transactions from starving, by letting them take turns.
//!
//! Transactions are optimistic: a client reads some keys, and commits on the condition that they have not changed. On a
//! busy key it could fail again and again. So after a conflict, the client asks the leader for a *turn*, during which
//! it has its keys to itself:
//!
//! 1. The client sends `Take` with its keys. Turns on the same key follow each other in order of arrival.
//! 2. When the keys are free, the leader locks them, and holds back other writes to them.
//! 3. Once the earlier writes are applied, the leader responds with the keys' values.
//! 4. The client sends `Commit` or `End`, or the turn times out. The leader proposes the held writes before the next
//!    turn begins, so plain writes do not starve either.
//!
//! The client *polls* for its turn: a `Take` that has waited for a while is answered with `Queued`, and the client
//! sends it again.
//!
//! A commit ends its turn when it enters the log, or is refused for good. If the leader is only busy, the client may
//! retry until the turn's time is up. A commit that arrives after its turn is treated like any other transaction: it is
//! held back, unless its conditions are sure to fail.
//!
//! Turns exist only in the leader's memory, and only ever delay a request, as a network may. The transaction's
//! conditions still decide whether it commits. So a turn that is lost, late or ignored costs a retry and nothing else.

mod queue;

use std::time::Duration;

use bytes::Bytes;

pub(super) use self::queue::TransactionTurnQueue;
use self::queue::{HeldWrite, KeySet};
use super::pending::{ReadWaiter, WriteOrigin};
use super::reads::cold_reads::ColdReads;
use super::{ClientId, Replica, ReplicaEnvironment, Requester};
use crate::kv::{
    self, ConditionalSelect, RequestId, SelectTarget, SessionOwner, Transact, Transaction,
    TransactionWriteStep, WriteConditionState, pushed_keys_range,
};
use crate::wire::client::{Query, Refusal, Request, RequestBody, ResponseBody};
use crate::wire::turn::{HELD_WRITE_SEQUENCE_LAG_MAX, TransactionTurnId, TransactionTurnRequest};

// The queue's changes that answer clients.
impl TransactionTurnQueue {
    /// Ends a turn, or the wait for it.
    fn end_and_reply(
        &mut self,
        owner: SessionOwner,
        turn_id: TransactionTurnId,
        effects: &mut impl ReplicaEnvironment,
    ) {
        if let Some(requester) = self.end((owner, turn_id)) {
            requester.reply(Ok(ResponseBody::Queued), effects);
        }
    }

    /// Refuses the held writes that are far behind `newest`, the latest write of their session.
    ///
    /// A session caches the replies to a limited window of sequence numbers, and a held write keeps that window from
    /// moving. After the refusal, the client retries the write with a new number.
    fn refuse_lagging_writes(
        &mut self,
        owner: SessionOwner,
        newest: RequestId,
        effects: &mut impl ReplicaEnvironment,
    ) {
        let is_far_behind =
            |sequence: u64| newest.sequence.saturating_sub(sequence) >= HELD_WRITE_SEQUENCE_LAG_MAX;
        // The client has the outcome of all writes below `acked_below`, so no held write is older than that.
        if !is_far_behind(newest.acked_below) {
            return;
        }

        let lagging = self.take_writes(|held| {
            let Some(id) = held.request.body.first_write_id() else { return false };
            held.owner == owner && id.session == newest.session && is_far_behind(id.sequence)
        });
        for held in lagging {
            Requester { client: held.client, id: held.request.id }.reply(Err(Refusal::Busy), effects);
        }
    }

    /// Forgets all turns, and refuses the requests that wait for or behind them.
    pub(super) fn refuse_all(&mut self, refusal: &Refusal, effects: &mut impl ReplicaEnvironment) {
        for requester in self.clear() {
            requester.reply(Err(refusal.clone()), effects);
        }
    }
}

impl Replica {
    /// Handles a client's request to take a turn, to commit in it, or to end it.
    pub(super) fn handle_transaction_turn_request(
        &mut self,
        now: Duration,
        requester @ Requester { client, id }: Requester,
        owner: SessionOwner,
        request: TransactionTurnRequest,
        effects: &mut impl ReplicaEnvironment,
    ) {
        match request {
            TransactionTurnRequest::Take { .. } if !self.is_leader() || !self.is_in_serving_cluster() => {
                requester.reply(Err(self.not_leader_refusal()), effects);
            }
            TransactionTurnRequest::Take { turn_id, keys, length_ms } => {
                let length = Duration::from_millis(length_ms.into());
                match self.turns.enqueue(now, requester, (owner, turn_id), keys, length) {
                    Ok(None) => {}
                    // The client has asked again. Its earlier request is answered, and the new one waits.
                    Ok(Some(earlier)) => earlier.reply(Ok(ResponseBody::Queued), effects),
                    Err(refusal) => requester.reply(Err(refusal), effects),
                }
            }
            TransactionTurnRequest::Commit { turn_id, transact } => {
                let request = Request { id, body: RequestBody::Transact(transact) };
                if self.turns.try_record_commit((owner, turn_id), requester) {
                    // The turn ends once its commit is proposed. Others wait for that, so begin a round at once.
                    self.dispatch_request(now, client, owner, request, effects);
                    self.begin_write_round(now, effects);
                } else {
                    sometimes!("a transaction arrived after its turn had ended");
                    self.turns.end_and_reply(owner, turn_id, effects);
                    self.dispatch_unless_locked(now, client, owner, request, effects);
                }
            }
            TransactionTurnRequest::End(turn_id) => {
                self.turns.end_and_reply(owner, turn_id, effects);
                requester.reply(Ok(ResponseBody::Granted), effects);
            }
        }

        self.advance_transaction_turns(now, effects);
    }

    /// Ends the turn whose commit came from `origin`, if there is one. The write is in the log, or refused for good.
    #[inline]
    pub(super) fn end_turn_of_commit(&mut self, origin: WriteOrigin, effects: &mut impl ReplicaEnvironment) {
        // A commit in a turn is never part of a batch, so the many writes of batches need no search.
        if !origin.is_batched
            && let Some((owner, turn_id)) = self.turns.find_by_commit(origin.requester)
        {
            sometimes!("a transaction was committed in its turn");
            self.counters.turn_commits += 1;
            self.turns.end_and_reply(owner, turn_id, effects);
        }
    }

    /// Dispatches a request, unless it may change a key that a turn has locked.
    #[inline]
    pub(super) fn dispatch_unless_locked(
        &mut self,
        now: Duration,
        client: ClientId,
        owner: SessionOwner,
        request: Request,
        effects: &mut impl ReplicaEnvironment,
    ) {
        if self.turns.has_locked_keys() {
            self.hold_or_dispatch(now, client, owner, request, effects);
        } else {
            self.dispatch_request(now, client, owner, request, effects);
        }
    }

    /// Holds a request back if it may change a locked key, and dispatches it otherwise.
    #[cold]
    fn hold_or_dispatch(
        &mut self,
        now: Duration,
        client: ClientId,
        owner: SessionOwner,
        request: Request,
        effects: &mut impl ReplicaEnvironment,
    ) {
        if let Some(newest) = request.body.first_write_id() {
            self.turns.refuse_lagging_writes(owner, newest, effects);
        }

        // Split a batch that touches a locked key, so that its other writes need not wait.
        if matches!(request.body, RequestBody::WriteBatch(_)) {
            let singles = request.clone().into_singles();
            if singles.iter().any(|single| self.turns.locks_any_of(&keys_changed_by(&single.body))) {
                for single in singles {
                    self.hold_or_dispatch(now, client, owner, single, effects);
                }
                return;
            }
        }

        // A transaction that fails writes nothing, so it need not wait. The wait could outlast its deadline, and leave
        // its client with an unknown outcome instead of a conflict.
        let keys = keys_changed_by(&request.body);
        let id = request.id;
        if !self.turns.locks_any_of(&keys) || self.is_sure_to_fail(&request.body) {
            return self.dispatch_request(now, client, owner, request, effects);
        }

        sometimes!("a write was held back for a turn");
        if let Err(refusal) = self.turns.hold_write(HeldWrite { client, owner, request, keys }) {
            Requester { client, id }.reply(Err(refusal), effects);
        }
    }

    /// Returns whether `body` is a transaction with an unmet condition that no earlier write can make true, as far as
    /// that is known without reading the disk. The outcome is still decided when the transaction is applied.
    fn is_sure_to_fail(&self, body: &RequestBody) -> bool {
        let RequestBody::Transact(Transact { transaction, .. }) = body else { return false };
        // The limits bound the work of testing the conditions.
        if transaction.check(self.map.limits()).is_err() {
            return false;
        }

        let (conditions, _steps) = transaction.parts();
        let Ok(state) = self.map.condition_state(conditions) else { return false };

        // `conditions_must_fail` knows only the writes that this leader has proposed.
        let has_other_earlier_writes = self.rounds.queued_writes() > 0
            || self.cold_reads.writes_being_measured().next().is_some()
            || !self.has_applied_current_term();
        if state == WriteConditionState::Unmet && has_other_earlier_writes {
            return false;
        }
        self.bounds.conditions_must_fail(&self.bounds_view(&self.map), state)
    }

    /// Ends the turns whose time is over, proposes the writes that waited for them, and begins the next turns.
    pub(super) fn advance_transaction_turns(&mut self, now: Duration, effects: &mut impl ReplicaEnvironment) {
        if self.turns.entry_count() == 0 {
            return;
        }

        for requester in self.turns.expire(now) {
            requester.reply(Ok(ResponseBody::Queued), effects);
        }

        for HeldWrite { client, owner, request, .. } in self.turns.release_unblocked_writes() {
            self.dispatch_request(now, client, owner, request, effects);
        }

        // A turn must see all earlier writes to its keys. Propose the queued writes now, so that their last index is
        // known.
        let has_locked = self.turns.lock_next_keys(now);
        if has_locked {
            self.begin_write_round(now, effects);
        }
        if self.turns.needs_drain_index() {
            let unproposed = keys_being_measured(&self.cold_reads);
            self.turns.set_drain_index(self.raft.last_index(), &unproposed);
        }
        self.grant_transaction_turns(now, effects);
    }

    /// Begins the turns whose earlier writes are applied, and sends each client the values of its keys.
    pub(super) fn grant_transaction_turns(&mut self, now: Duration, effects: &mut impl ReplicaEnvironment) {
        let index = self.map.applied().index;
        let log_time = self.present_log_time();
        for (requester, keys) in self.turns.activate_drained_turns(now, index) {
            // Read the keys' values together with their TTLs.
            let select = ConditionalSelect { conditions: Vec::new(), wanted: SelectTarget::Ttls(keys) };
            match self.without_overdue_keys(|this| this.map.select(&select, log_time)) {
                Ok(selected) => requester.reply(Ok(ResponseBody::Selected { index, selected }), effects),
                Err(_) => {
                    // The values are not in the block cache, so a reader thread responds.
                    let Requester { client, id } = requester;
                    let query = Query::Select(select);
                    self.start_cold_read(ReadWaiter { client, id, query, arrived_at: now }, effects);
                    self.start_gathered_cold_reads(effects);
                }
            }
        }
    }
}

/// Returns the keys of the writes that enter the log only after a job has measured them against the quota.
fn keys_being_measured(cold_reads: &ColdReads) -> KeySet {
    let mut keys = KeySet::default();
    for request in cold_reads.writes_being_measured() {
        match request {
            kv::Request::Write { write, .. } => keys.add_key(Bytes::copy_from_slice(write.command.key())),
            kv::Request::Transact { transact, .. } => add_changed_keys(&mut keys, &transact.transaction),
            kv::Request::Open { .. }
            | kv::Request::Close { .. }
            | kv::Request::Tick
            | kv::Request::ShortTick { .. }
            | kv::Request::Cancel { .. }
            | kv::Request::Resume { .. }
            | kv::Request::EndPrivateLeases { .. }
            | kv::Request::Evict { .. }
            | kv::Request::Anchor { .. }
            | kv::Request::ConvertJobs => {}
        }
    }
    keys
}

/// Returns the keys whose versions a request may change.
fn keys_changed_by(request_body: &RequestBody) -> KeySet {
    let mut changed = KeySet::default();
    match request_body {
        RequestBody::Write(write) => changed.add_key(Bytes::copy_from_slice(write.command.key())),
        RequestBody::Transact(transact) => add_changed_keys(&mut changed, &transact.transaction),
        _ => {}
    }
    changed
}

/// Adds the keys whose versions `transaction` may change. A new TTL changes no version.
fn add_changed_keys(changed: &mut KeySet, transaction: &Transaction) {
    let (_conditions, steps) = transaction.parts();
    for step in steps {
        match step {
            TransactionWriteStep::Put { key, .. }
            | TransactionWriteStep::Append { key, .. }
            | TransactionWriteStep::Delete { key }
            | TransactionWriteStep::Add { key, .. }
            | TransactionWriteStep::Replace { key, .. } => changed.add_key(key.clone()),
            TransactionWriteStep::Insert { prefix, .. } => changed.add_range(pushed_keys_range(prefix)),
            TransactionWriteStep::Clear { keys } => changed.add_range(keys.clone()),
            // No turn has the keys of locks and jobs.
            TransactionWriteStep::Perform { key, .. } if !kv::is_internal(key) => {
                changed.add_key(key.clone())
            }
            TransactionWriteStep::Touch { .. } | TransactionWriteStep::Perform { .. } => {}
        }
    }
}
