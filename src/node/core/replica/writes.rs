//! Turns the clients' writes into log entries on the leader.
//!
//! A write takes these steps:
//!
//! 1. It is queued for the next replication *round*, in which the leader proposes all queued writes together
//!    ([`rounds`]).
//! 2. [`Replica::propose_write`] checks it against the size limits, the free disk space, and the [`bounds`] on the
//!    map's growth, such as the quota.
//! 3. It gets its *log time*, the leader's clock by which keys expire, and a log index. The writes of a round usually
//!    share one entry, called a *span* ([`spans`]).
//! 4. It waits among the pending requests until its entry is applied, and its client is then sent the outcome.
//!
//! A write that fails a check gets a [`Refusal`] and does not enter the log.
//!
//! This module also proposes the entries that the replica needs for itself: those that advance log time, and the one
//! that gives an old cluster its id.

pub(super) mod bounds;
mod full_disk;
mod headroom;
mod log_space;
pub(super) mod quota;
pub(super) mod rounds;
pub(super) mod spans;
pub(super) mod stages;

use std::time::Duration;

use bytes::Bytes;
use raftmap_storage::types::Position;

use self::rounds::{QueuedWriteRequest, QueuedWrites};
use super::pending::WriteOrigin;
use super::{Replica, ReplicaHost};
use crate::kv::{self, FootprintGrowth, LogTime, Proposal, WriteBatch, WriteOperation, WriteRef};
use crate::node::core::membership::{NotServing, id_entry};
use crate::raft::entry::COMMAND_ENTRY_TAG;
use crate::raft::membership::request::AdminError;
use crate::raft::{ProposeError, RoleKind, Version};
use crate::wire::client::Refusal;

impl Replica {
    /// Proposes or refuses each write that has been queued for this round.
    pub(super) fn begin_write_round(&mut self, now: Duration, host: &mut impl ReplicaHost) {
        if self.rounds.queued_writes() == 0 {
            return;
        }

        // All writes of the round get the same log time.
        self.update_private_time(now, host);
        let _reopened_by_the_client_otherwise = self.renew_private_map_sessions(now);
        let leads = self.check_leadership().map(|()| self.expiry.log_time_at(now));

        for queued in self.rounds.take_queued() {
            match (&leads, &queued.writes) {
                (Err(refusal), _) => {
                    for requester in queued.requesters() {
                        requester.reply(Err(refusal.clone()), host);
                    }
                }
                (Ok(at), QueuedWrites::Session(request)) => self
                    .propose_session_change(
                        Proposal { at: *at, request: request.clone() },
                        queued.origin,
                        host,
                    )
                    .unwrap_or_else(|refusal| queued.origin.requester.reply(Err(refusal), host)),
                (Ok(at), QueuedWrites::Command(..) | QueuedWrites::Batch(..)) => {
                    for (origin, write) in queued.writes() {
                        self.propose_write((now, *at), write, origin, None, host)
                            .unwrap_or_else(|refusal| origin.requester.reply(Err(refusal), host))
                    }
                }
            }
        }

        self.propose_open_span(host);
        self.rounds.on_round_started(now, self.raft.last_index());
    }

    /// Proposes a write whose `growth` a background job had to measure on the disk. The measurement may be a few
    /// entries old.
    pub(super) fn propose_after_quota_check(
        &mut self,
        now: Duration,
        origin: WriteOrigin,
        request: kv::Request,
        growth: FootprintGrowth,
        host: &mut impl ReplicaHost,
    ) {
        self.update_private_time(now, host);
        let _reopened_by_the_client_otherwise = self.renew_private_map_sessions(now);

        let writes = match request {
            kv::Request::Write { owner, write } => QueuedWrites::Command(owner, write),
            kv::Request::Transact { owner, transact } => {
                QueuedWrites::Batch(owner, WriteBatch::from_one_transaction(&transact))
            }
            kv::Request::Open { .. } | kv::Request::Close { .. } | kv::Request::Tick => return,
        };
        let queued = QueuedWriteRequest { origin, writes };

        let at = self.check_leadership().map(|()| self.expiry.log_time_at(now));
        if let Some((origin, write)) = queued.writes().next() {
            at.and_then(|at| self.propose_write((now, at), write, origin, Some(growth), host))
                .unwrap_or_else(|refusal| origin.requester.reply(Err(refusal), host));
        }
        self.propose_open_span(host);
    }

    /// Checks that this node leads, and is in a state to accept writes.
    fn check_leadership(&self) -> Result<(), Refusal> {
        if self.soft_state.role != RoleKind::Leader || self.tables.awaits_repair() {
            return Err(self.not_leader_refusal());
        }
        if self.is_stopping_alone() {
            return Err(Refusal::Stopping);
        }

        match self.membership.why_not_serving(&self.raft) {
            Some(NotServing::NoClusterId) => Err(Refusal::Busy),
            Some(NotServing::Initializing | NotServing::Restored) => Err(self.not_leader_refusal()),
            None => self.check_startup_cleanup_finished(),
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

    /// Checks that descriptors, disk space and the limit on pending writes allow one more write.
    fn check_room_for_write(&self) -> Result<(), Refusal> {
        if self.descriptors.has_timed_out {
            return Err(Refusal::NoDescriptors);
        }

        // When no table fits, the log may still have space. But once the node has stalled, a write would only wait
        // there until its deadline.
        if self.raft.is_disk_full() || self.is_stalled() && self.is_disk_full() {
            sometimes!("a write was refused for a full disk");
            return Err(self.full_disk_refusal());
        }

        if self.pending.is_full_of_writes() {
            sometimes!("a write was refused at the limit of pending writes");
            return Err(Refusal::Busy);
        }
        Ok(())
    }

    /// Proposes one command or transaction. Every write of a client passes here, whether it came alone or in a batch.
    ///
    /// `Ok` means that the write has been or will be answered. `tried` is the write's growth, if a job has measured it.
    fn propose_write(
        &mut self,
        (now, at): (Duration, LogTime),
        write: WriteRef<'_>,
        origin: WriteOrigin,
        tried: Option<FootprintGrowth>,
        host: &mut impl ReplicaHost,
    ) -> Result<(), Refusal> {
        let WriteRef { owner, id, operation } = write;
        operation.check(self.map.limits()).map_err(|error| Refusal::TooLarge { what: error.to_string() })?;
        if let WriteOperation::Transaction(transaction) = operation {
            self.check_transactions_supported()?;
            if transaction.is_wide() {
                self.check_wide_transactions_supported()?;
            }
        }

        // Attach a retry to its pending write. Retries are never batched. The first retry of a batched write gets an
        // entry of its own, which the session answers from its cache, and later retries wait for that entry.
        let retry_id =
            (!origin.is_batched).then(|| (id.session, id.sequence, owner, operation.fingerprint()));
        if retry_id.is_some_and(|it| {
            !self.pending.is_full_of_writes() && self.pending.attach_retry(&it, origin.requester)
        }) {
            sometimes!("a retry arrived before its write was applied");
            return Ok(());
        }

        // On a full disk, clients can still learn the outcome of their earlier attempts.
        if !self.is_disk_full() {
            self.cancellations_on_full_disk = 0;
        } else if self.reply_from_session_cache(origin.requester, &write.into(), host) {
            return Ok(());
        } else if operation.cancels_in_doubt_write() {
            let position = self.append_write_cancellation(write, host)?;
            self.pending.add_write(position, retry_id, origin);
            return Ok(());
        }

        self.tables.allow_work();
        self.check_room_for_write()?;
        let Some(reservation) = self.admit(now, write, tried)? else {
            return self.start_cold_quota_check(origin, write.into(), host);
        };

        let position = self.append_write(at, write, host)?;
        self.bounds.reserve(position.index, reservation);
        self.pending.add_write(position, retry_id, origin);
        self.write_latencies.on_proposed(origin.arrived_at);
        Ok(())
    }

    /// Proposes to open or close a session.
    fn propose_session_change(
        &mut self,
        proposal: Proposal,
        origin: WriteOrigin,
        host: &mut impl ReplicaHost,
    ) -> Result<(), Refusal> {
        self.check_room_for_write()?;
        let position = self.append_entry(self.encode_proposal(&proposal)?, host)?;
        self.pending.add_write(position, None, origin);
        self.write_latencies.on_proposed(origin.arrived_at);
        Ok(())
    }

    /// Checks that the cluster version allows a *wide* transaction, which has many conditions and steps. The client is
    /// told to retry if the version is about to allow it.
    fn check_wide_transactions_supported(&mut self) -> Result<(), Refusal> {
        if self.raft.configuration().cluster_version.has_wide_transactions() {
            return Ok(());
        }
        if self.rises_to_version_5() {
            return Err(Refusal::Busy);
        }

        let what = format!(
            "transaction of more than {} conditions and steps needs cluster version 5: upgrade all members, or split it",
            kv::NARROW_TRANSACTION_PARTS_MAX
        );
        Err(Refusal::TooLarge { what })
    }

    /// Asks for cluster version 5, and returns whether it is reached or about to be.
    ///
    /// A sole member delays upgrades so that it can return to an older release. This call gives that up.
    pub(super) fn rises_to_version_5(&mut self) -> bool {
        self.raft.skip_upgrade_wait(Version::V5);
        self.raft.configuration().cluster_version >= Version::V5
            || self.is_sole_member() && self.raft.max_protocol() >= Version::V5
    }

    /// Checks that the cluster version allows transactions. A member of release 0.1.0 would stop at an entry that holds
    /// one.
    fn check_transactions_supported(&self) -> Result<(), Refusal> {
        self.raft.check_dynamic_membership().map_err(|error| match error {
            AdminError::NotLeader { .. } => self.not_leader_refusal(),
            error => Refusal::AdminRequest(error),
        })
    }

    /// Gives a new cluster its id by an ordinary entry, if the cluster version cannot be raised to 2 yet.
    pub(super) fn propose_cluster_id(&mut self) {
        let Some(id) = self.membership.cluster_id_to_propose() else {
            return;
        };
        if self.soft_state.role != RoleKind::Leader {
            return;
        }

        // Apply the entries of earlier leaders first, because one of them may carry an id. Propose once per term.
        let is_due = self.map.applied().term == self.soft_state.term
            && self.cluster_id_proposed_term < self.soft_state.term;
        if is_due
            && self.raft.configuration().cluster_version.has_static_membership()
            && self.append_proposal(id_entry::cluster_id_proposal(id)).is_ok()
        {
            sometimes!("a cluster id was proposed at cluster version 1");
            self.cluster_id_proposed_term = self.soft_state.term;
        }
    }

    /// Appends an entry for `request`, with the current log time.
    pub(super) fn append_stamped_request(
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
        self.append_payload(self.encode_proposal(&proposal)?)
    }

    /// Encodes a proposal as the payload of an entry. Refuses it if it exceeds the map's limits.
    fn encode_proposal(&self, proposal: &Proposal) -> Result<Bytes, Refusal> {
        let mut payload = vec![COMMAND_ENTRY_TAG];
        let encoded = proposal.encode_into(&mut payload, self.map.limits());
        encoded.map(|()| payload.into()).map_err(|error| Refusal::TooLarge { what: error.to_string() })
    }

    /// Proposes an encoded entry to the Raft core, and turns a failure into the refusal for a client.
    pub(super) fn append_payload(&mut self, payload: Bytes) -> Result<Position, Refusal> {
        self.raft.propose(payload).map_err(|error| match error {
            ProposeError::NotLeader { .. } => self.not_leader_refusal(),
            ProposeError::LogFull { .. } if self.snapshot.lacked_space() => {
                sometimes!("a write was refused because a snapshot had no disk space");
                self.full_disk_refusal()
            }
            ProposeError::Busy { .. }
            | ProposeError::TransferringLeadership
            | ProposeError::LogFull { .. } => Refusal::Busy,
            ProposeError::OwnKind | ProposeError::Kind(_) => Refusal::BadRequest { what: error.to_string() },
        })
    }

    /// Proposes an entry that only advances log time, if one is due.
    pub(super) fn maybe_propose_time_entry(&mut self, now: Duration) {
        // On a full disk no client can use a session or renew a TTL, so nothing may expire.
        if self.soft_state.role == RoleKind::Leader
            && !self.is_disk_full()
            && !self.tables.awaits_repair()
            && self.expiry.poll_time_entry(now, &self.map)
        {
            sometimes!("a leader proposed an entry only to advance log time");
            let removes_keys = self.map.next_key_expiry().is_some_and(|end| end <= self.expiry.latest());
            // If the entry is refused, it is proposed again after the usual pause.
            if let Ok(position) = self.append_stamped_request(now, kv::Request::Tick)
                && removes_keys
            {
                self.expiry.on_removal_proposed(now, position.index);
            }
        }
    }

    /// Writes the current log time to the log, so that the next leader continues from it. Called before a leader stops
    /// or transfers leadership.
    pub(super) fn propose_final_log_time(&mut self, now: Duration) {
        if self.soft_state.role == RoleKind::Leader
            && self.map.next_key_expiry().is_some()
            && !self.is_disk_full()
        {
            let _refused_while_it_hands_over = self.append_stamped_request(now, kv::Request::Tick);
        }
    }
}
