//! Turns the clients' writes into log entries on the leader.
//!
//! A write takes these steps:
//!
//! 1. It is queued for the next replication *round*, in which the leader proposes all queued writes together
//!    ([`rounds`]).
//! 2. [`Replica::propose_write`] checks it against the size limits, the free disk space, and the [`bounds`] on the
//!    map's growth, such as the quota.
//! 3. It gets its [log time](crate::replica::machine::time) and a log index. The writes of a round usually share one
//!    entry, a [span](crate::kv::span) ([`spans`]).
//! 4. It waits among the pending requests until its entry is applied, and its client is then sent the outcome.
//!
//! A write that fails a check gets a [`Refusal`] and does not enter the log. A lack of space first leads to an [`eviction`].
//!
//! Each write belongs to a client's [session](crate::kv::session), so a retry is answered without being applied twice.
//!
//! The `propose_…` methods decide whether something enters the log. The `append_…` methods put it there:
//!
//! - `append_write` adds a client's write to the open span, which `propose_open_span` turns into an entry.
//!   `append_entry` appends an entry of its own after that span. All three are in [`spans`].
//! - `append_at_current_time` chooses the log time and calls `append_proposal`. That method encodes the entry and calls
//!   `append_payload`, which hands it to the Raft core.
//!
//! This module also proposes a leader's final log time.

mod bounds;
pub(super) mod eviction;
pub(super) mod rounds;
pub(super) mod spans;
pub(super) mod stages;

use std::time::Duration;

use bytes::Bytes;
use raftmap_storage::types::Position;

use self::bounds::reply_from_session_cache;
use self::rounds::{QueuedWriteRequest, QueuedWrites};
use super::pending::WriteOrigin;
use super::{Replica, ReplicaEnvironment};
use crate::kv::{self, FootprintGrowth, Limits, LogTime, Proposal, SessionId, WriteBatch, WriteRef};
use crate::raft::ProposeError;
use crate::raft::entry::COMMAND_ENTRY_TAG;
use crate::replica::bounds::Verdict;
use crate::replica::membership::NotServing;
use crate::wire::client::{Refusal, ResponseBody};

impl Replica {
    /// Proposes or refuses each write that has been queued for this round.
    pub(super) fn begin_write_round(&mut self, now: Duration, effects: &mut impl ReplicaEnvironment) {
        if self.rounds.queued_writes() == 0 {
            return;
        }

        // A private map sleeps while idle. Add that sleep to log time, and renew the sessions so that they survive it.
        // If the renewal is refused, a session may expire, and its client opens a new one.
        self.update_time(now, effects);
        let _ignored_refusal = self.renew_private_map_sessions(now);

        // All writes of the round get the same log time.
        let log_time = self.check_leadership().map(|()| self.expiry.log_time_at(now));

        for queued in self.rounds.take_queued() {
            match &log_time {
                Ok(at) => self.propose_queued_request(now, *at, &queued, effects),
                Err(refusal) => {
                    for requester in queued.requesters() {
                        requester.reply(Err(refusal.clone()), effects);
                    }
                }
            }
        }

        self.propose_open_span(effects);
        if log_time.is_ok() {
            self.add_removal_to_round(now);
        }
        self.rounds.on_round_started(now, self.raft.last_index());
    }

    /// Proposes the writes of one request with the log time `at`, and responds to each write that is refused.
    #[inline]
    fn propose_queued_request(
        &mut self,
        now: Duration,
        at: LogTime,
        queued: &QueuedWriteRequest,
        effects: &mut impl ReplicaEnvironment,
    ) {
        if let QueuedWrites::Session(request) = &queued.writes {
            let proposal = Proposal { at, request: request.clone() };
            let proposed = match request {
                kv::Request::Cancel { .. } => self.propose_cancellation(proposal, queued.origin, effects),
                _ => self.propose_session_change(proposal, queued.origin, effects),
            };
            if let Err(refusal) = proposed {
                // The writes that wait for a session may store values.
                let opens = matches!(request, kv::Request::Open { .. });
                let refusal = self.explain_refusal(now, refusal, opens, effects);
                queued.origin.requester.reply(Err(refusal), effects);
            }
            return;
        }

        for (origin, write) in queued.writes() {
            if let Err(refusal) = self.propose_write(now, write, origin, None, effects) {
                let refusal = self.explain_refusal(now, refusal, write.operation.stores_values(), effects);
                self.refuse_write(origin, refusal, effects);
            }
        }
    }

    /// Refuses a write. The commit of a transaction keeps its turn if the leader is only busy, because its client retries.
    pub(super) fn refuse_write(
        &mut self,
        origin: WriteOrigin,
        refusal: Refusal,
        effects: &mut impl ReplicaEnvironment,
    ) {
        if refusal != Refusal::Busy {
            self.end_turn_of_commit(origin, effects);
        }
        origin.requester.reply(Err(refusal), effects);
    }

    /// Proposes a write whose `growth` a background job had to measure on the disk.
    pub(super) fn propose_after_quota_check(
        &mut self,
        now: Duration,
        origin: WriteOrigin,
        request: kv::Request,
        growth: FootprintGrowth,
        effects: &mut impl ReplicaEnvironment,
    ) {
        // Bring log time up to date, as `begin_write_round` does.
        self.update_time(now, effects);
        let _ignored_refusal = self.renew_private_map_sessions(now);

        let writes = match request {
            kv::Request::Write { owner, write } => QueuedWrites::Command(owner, write),
            kv::Request::Transact { owner, transact } => {
                QueuedWrites::Batch(owner, WriteBatch::from_one_transaction(&transact))
            }
            kv::Request::Open { .. }
            | kv::Request::Close { .. }
            | kv::Request::Tick
            | kv::Request::ShortTick { .. }
            | kv::Request::Cancel { .. }
            | kv::Request::Resume { .. }
            | kv::Request::EndPrivateLeases { .. }
            | kv::Request::Evict { .. }
            | kv::Request::Anchor { .. }
            | kv::Request::ConvertJobs => return,
        };
        let queued = QueuedWriteRequest { origin, writes };

        let log_time = self.check_leadership().map(|()| self.expiry.log_time_at(now));
        if let Some((origin, write)) = queued.writes().next() {
            let result = log_time.and_then(|_| self.propose_write(now, write, origin, Some(growth), effects));
            if let Err(refusal) = result {
                let refusal = self.explain_refusal(now, refusal, write.operation.stores_values(), effects);
                self.refuse_write(origin, refusal, effects);
            }
        }
        self.propose_open_span(effects);

        // The write may have been a commit, and have ended its turn.
        self.advance_transaction_turns(now, effects);
    }

    /// Checks that this node leads, and is in a state to accept writes.
    fn check_leadership(&self) -> Result<(), Refusal> {
        if !self.is_leader() || self.tables.awaits_repair() {
            return Err(self.not_leader_refusal());
        }
        if self.is_stopping_alone() {
            return Err(Refusal::Stopping);
        }

        match self.membership.why_not_serving(&self.raft) {
            Some(NotServing::NoClusterId) => Err(Refusal::Busy),
            Some(NotServing::Initializing | NotServing::Restored) => Err(self.not_leader_refusal()),
            None => self.run.check_cleanup_finished(self.is_disk_full()),
        }
    }

    /// Returns whether this node is stopping and has no other member, which could tell clients the outcome of its
    /// writes.
    fn is_stopping_alone(&self) -> bool {
        self.shutdown.is_some() && self.is_sole_member()
    }

    /// Returns whether a stopping node must first answer the writes in its log. It does not wait on a full or failing
    /// disk, where they might never be applied.
    pub(super) fn must_finish_writes(&self) -> bool {
        self.is_stopping_alone()
            && self.pending.write_count() > 0
            && !self.raft.is_disk_full()
            && !self.apply_awaits_retry()
    }

    /// Checks that the tables, descriptors, disk space and the limit on pending writes allow one more write.
    fn check_resources_for_write(&self) -> Result<(), Refusal> {
        self.check_damage_allows_writes()?;
        if self.descriptors.has_timed_out() {
            return Err(Refusal::NoDescriptors);
        }

        // `raft.is_disk_full` means that the log cannot grow. `self.is_disk_full` also holds if only a snapshot or its
        // table does not fit. In that case writes go on until the node has *stalled*, which means that its entries have
        // long made no progress. A further write would then only wait in the log until its deadline.
        if self.raft.is_disk_full() || (self.stall_watch.is_stalled() && self.is_disk_full()) {
            sometimes!("a write was refused for a full disk");
            return Err(Refusal::NoSpace);
        }

        if self.pending.is_full_of_writes() {
            sometimes!("a write was refused at the limit of pending writes");
            return Err(Refusal::Busy);
        }
        Ok(())
    }

    /// Proposes one command or transaction. Every write of a client passes here, whether it came alone or in a batch.
    ///
    /// The write meets the first of these outcomes that applies:
    ///
    /// 1. It is refused as too large.
    /// 2. It is a retry of a pending write, and shares that write's response.
    /// 3. On a full disk, it is answered from its session's cache.
    /// 4. It is refused for lack of resources or by a bound, or waits for a job to measure its growth. A retry that a
    ///    bound would refuse is answered from its session's cache, if that has a reply.
    /// 5. It gets `Busy`, because the leader is unsure of the time, or the write may meet an [overdue](super::overdue) key.
    /// 6. It is appended to the log.
    ///
    /// `Ok` means that the write has been or will be answered. `measured` is the write's growth, if a job has measured it.
    fn propose_write(
        &mut self,
        now: Duration,
        write: WriteRef<'_>,
        origin: WriteOrigin,
        measured: Option<FootprintGrowth>,
        effects: &mut impl ReplicaEnvironment,
    ) -> Result<(), Refusal> {
        let WriteRef { owner, id, operation } = write;
        operation.check(self.map.limits()).map_err(|error| Refusal::TooLarge { what: error.to_string() })?;

        // If this is a retry of a write that is still pending, let both wait for the same entry. They are matched by
        // `retry_id`. A write from a batch gets no `retry_id`, and a client always retries outside a batch. So the
        // first retry of a batched write finds no match, and gets an entry of its own. That is harmless: applying the
        // entry finds the reply in the session's cache.
        let retry_id = if origin.is_batched {
            None
        } else {
            Some((id.session, id.sequence, owner, operation.fingerprint()))
        };
        let is_attached = match &retry_id {
            Some(retry_id) if !self.pending.is_full_of_writes() => {
                self.pending.attach_retry(retry_id, origin.requester)
            }
            _ => false,
        };
        if is_attached {
            sometimes!("a retry arrived before its write was applied");
            self.end_turn_of_commit(origin, effects);
            return Ok(());
        }

        // On a full disk, clients can still learn the outcome of their earlier attempts.
        if !self.is_disk_full() {
            self.cancellations_on_full_disk = 0;
        } else if reply_from_session_cache(&self.map, origin.requester, &write.into(), effects) {
            sometimes!("a retry on a full disk was answered from its session");
            return Ok(());
        }

        // A private map puts off snapshots and merges until its first write.
        self.run.allow_work();

        self.check_resources_for_write()?;
        // Reserve the write's growth within the bounds. If measuring it needs the disk, a job does that, and the write
        // returns through `propose_after_quota_check`.
        let reservation = match self.check_bounds(write, measured.as_ref()) {
            Ok(Verdict::Fits(reservation)) => Some(reservation),
            Ok(Verdict::ChangesNothing) => None,
            Ok(Verdict::NeedsMeasurement) => {
                let readers = self.tables.sizes().readers;
                return self.cold_reads.start_quota_check(&self.map, readers, origin, write.into(), effects);
            }
            // If an earlier attempt was applied, its client is in doubt until it gets that reply.
            Err(_) if reply_from_session_cache(&self.map, origin.requester, &write.into(), effects) => {
                sometimes!("a retry that a bound would refuse was answered from its session");
                self.end_turn_of_commit(origin, effects);
                return Ok(());
            }
            Err(refusal) => return Err(self.evict_for_quota(now, refusal, write, measured)),
        };

        let at = self.log_time_for_write(now, operation, effects)?;
        self.check_no_overdue_key(operation, at)?;
        let position = self.append_write(at, write, effects)?;
        if let Some(reservation) = reservation {
            self.bounds.reserve(position.index, reservation);
        }
        self.pending.add_write(position, retry_id, origin);
        self.end_turn_of_commit(origin, effects);
        self.removals.on_write(now);
        self.write_latencies.on_proposed(origin.arrived_at);
        Ok(())
    }

    /// Proposes to cancel a write that is in doubt. No bound on the map applies, and a full disk takes it too.
    fn propose_cancellation(
        &mut self,
        proposal: Proposal,
        origin: WriteOrigin,
        effects: &mut impl ReplicaEnvironment,
    ) -> Result<(), Refusal> {
        if reply_from_session_cache(&self.map, origin.requester, &proposal.request, effects) {
            return Ok(());
        }

        let position = if self.is_disk_full() {
            self.append_on_full_disk(proposal.request, effects)?
        } else {
            self.check_resources_for_write()?;
            self.append_entry(encode_proposal(&proposal, self.map.limits())?, effects)?
        };
        self.pending.add_write(position, None, origin);
        Ok(())
    }

    /// Proposes to open or close a session.
    fn propose_session_change(
        &mut self,
        proposal: Proposal,
        origin: WriteOrigin,
        effects: &mut impl ReplicaEnvironment,
    ) -> Result<(), Refusal> {
        self.check_resources_for_write()?;
        // The entry would never commit, and its client would not learn why.
        if self.shortage.is_quorum_full() && !self.is_sole_member() {
            return Err(Refusal::NoSpace);
        }
        let position = self.append_entry(encode_proposal(&proposal, self.map.limits())?, effects)?;

        // A session's id is the index of the entry that opens it.
        if matches!(proposal.request, kv::Request::Open { .. }) && self.may_promise_session(position) {
            let session = SessionId(position.index.0);
            origin.requester.reply(Ok(ResponseBody::Opened { session }), effects);
            self.expects_first_write = true;
            return Ok(());
        }

        self.pending.add_write(position, None, origin);
        self.write_latencies.on_proposed(origin.arrived_at);
        Ok(())
    }

    /// Returns whether a client may use the session that the entry at `position` opens, before that entry is durable. The
    /// session and the client's first write then share a sync.
    ///
    /// The entry is sure to open the session if all earlier entries are applied, and they have left room for it. Only a
    /// crash can lose the entry, and the client that knows the session's id must not outlive that crash.
    fn may_promise_session(&self, position: Position) -> bool {
        self.run.clients_end_with_node()
            && position.index == self.map.applied_index().next()
            && self.map.sessions_len() < self.map.limits().sessions as usize
    }

    /// Appends an entry for `request`, with the current log time.
    pub(super) fn append_at_current_time(
        &mut self,
        now: Duration,
        request: kv::Request,
    ) -> Result<Position, Refusal> {
        self.renew_private_map_sessions(now)?;
        let at = self.expiry.log_time_at(now);
        self.append_proposal(Proposal { at, request })
    }

    /// Appends an entry for a request whose log time is already chosen.
    pub(super) fn append_proposal(&mut self, proposal: Proposal) -> Result<Position, Refusal> {
        self.append_payload(encode_proposal(&proposal, self.map.limits())?)
    }

    /// Appends an encoded entry, unless it needs a [damaged](super::damage) block.
    #[inline]
    pub(super) fn append_payload(&mut self, payload: Bytes) -> Result<Position, Refusal> {
        if self.needs_trials() { self.append_after_trial(payload) } else { self.propose_payload(payload) }
    }

    /// Proposes an encoded entry to the Raft core, and turns a failure into the refusal for a client.
    pub(super) fn propose_payload(&mut self, payload: Bytes) -> Result<Position, Refusal> {
        self.raft.propose(payload).map_err(|error| match error {
            ProposeError::NotLeader { .. } => self.not_leader_refusal(),
            ProposeError::LogFull { .. } if self.snapshot.lacked_space() => {
                sometimes!("a write was refused because a snapshot had no disk space");
                Refusal::NoSpace
            }
            ProposeError::StaticVoters => match self.membership.describe_missing_static_voters(&self.raft) {
                Some(why) => Refusal::NotServing { leader: None, why },
                None => Refusal::Busy,
            },
            ProposeError::Busy { .. }
            | ProposeError::TransferringLeadership
            | ProposeError::LogFull { .. } => Refusal::Busy,
            ProposeError::OwnKind | ProposeError::Kind(_) => Refusal::BadRequest { what: error.to_string() },
        })
    }

    /// Writes the current log time to the log, so that the next leader continues from it. Called before a leader stops
    /// or transfers leadership.
    pub(super) fn propose_final_log_time(&mut self, now: Duration) {
        if self.is_leader() && self.map.next_key_expiry().is_some() && !self.is_disk_full() {
            // The entry is refused if a transfer of leadership has already begun. The next leader then continues from
            // the last log time that was written.
            let _ignored_refusal = self.append_at_current_time(now, kv::Request::Tick);
        }
    }
}

/// Encodes a proposal as the payload of an entry. Refuses it if it exceeds the map's limits.
fn encode_proposal(proposal: &Proposal, limits: &Limits) -> Result<Bytes, Refusal> {
    let mut payload = vec![COMMAND_ENTRY_TAG];
    match proposal.encode_into(&mut payload, limits) {
        Ok(()) => Ok(payload.into()),
        Err(error) => Err(Refusal::TooLarge { what: error.to_string() }),
    }
}
