//! Routes client requests.
//!
//! A request passes three steps:
//!
//! 1. [`Replica::handle_client_request`] refuses it if it needs the map while a damaged map awaits repair.
//! 2. [`Replica::dispatch_unless_locked`] holds a write back while a transaction has a [turn](super::turns) on one of
//!    the write's keys.
//! 3. [`Replica::dispatch_request`] queues a [write](super::writes) for the next replication round, or a
//!    [read](super::reads) for its confirmation. Requests for backups and digests start a background job. Most others
//!    are answered at once.
//!
//! Each write belongs to a [session](crate::kv::session), which a client opens and closes by requests too. A backup is
//! read from an *image*, a copy of the map at one log index. A *digest* is a hash of such an image.

use std::sync::Arc;
use std::time::Duration;

use raftmap_storage::types::Index;

use super::pending::{ReadWaiter, WriteOrigin};
use super::snapshots::configuration_for_image;
use super::writes::rounds::{QueuedWriteRequest, QueuedWrites};
use super::{BackgroundJob, ClientId, CompactCondition, Replica, ReplicaEnvironment, Requester};
use crate::kv::{self, KEY_BYTES_MAX, SessionOwner, Transact, WriteBatch};
use crate::raft::membership::request::{AdminError, AdminRequest};
use crate::wire::client::{
    Leadership, REPORTED_LEADERSHIPS_MAX, Refusal, Request, RequestBody, Response, ResponseBody,
};

impl Replica {
    /// Handles a request from the connection `client`. `owner` identifies the sessions that the client may use.
    pub(super) fn handle_client_request(
        &mut self,
        now: Duration,
        client: ClientId,
        owner: SessionOwner,
        request: Request,
        effects: &mut impl ReplicaEnvironment,
    ) {
        self.counters.count_request(&request.body);

        if self.tables.awaits_repair()
            && let Some(refusal) = self.refusal_until_repaired(&request.body)
        {
            for id in request.response_ids() {
                effects.reply(client, Response { id, body: Err(refusal.clone()) });
            }
            return;
        }

        self.dispatch_unless_locked(now, client, owner, request, effects);
    }

    /// Returns the refusal for a request while this node's damaged map awaits repair, or `None` if the request does not
    /// need the map.
    fn refusal_until_repaired(&self, body: &RequestBody) -> Option<Refusal> {
        match body {
            RequestBody::Open
            | RequestBody::Close { .. }
            | RequestBody::Cancel(_)
            | RequestBody::Write(_)
            | RequestBody::WriteBatch(_)
            | RequestBody::Transact(_)
            | RequestBody::Turn(_)
            | RequestBody::Read(_)
            | RequestBody::ReadAt { .. }
            | RequestBody::ReadAtLeader { .. }
            | RequestBody::StampedRead { .. }
            | RequestBody::Stale(_)
            | RequestBody::Image { .. } => Some(self.not_serving_refusal()),
            RequestBody::Digest | RequestBody::Compact => Some(Refusal::Busy),
            RequestBody::Part { .. }
            | RequestBody::Status
            | RequestBody::Metrics
            | RequestBody::Members
            | RequestBody::NodeInfo
            | RequestBody::ClusterInfo
            | RequestBody::Quota
            | RequestBody::Addresses
            | RequestBody::Report
            | RequestBody::Init(_)
            | RequestBody::InitRestored(_)
            | RequestBody::AdminRequest(_) => None,
        }
    }

    /// Handles a request that no transaction's turn holds back.
    pub(super) fn dispatch_request(
        &mut self,
        now: Duration,
        client: ClientId,
        owner: SessionOwner,
        request: Request,
        effects: &mut impl ReplicaEnvironment,
    ) {
        use RequestBody::*;

        let id = request.id;
        let requester = Requester { client, id };
        if let Some(refusal) = self.refusal_before_dispatch(&request.body) {
            return requester.reply(Err(refusal), effects);
        }

        let bytes = request.approximate_len();
        let is_batched = matches!(request.body, WriteBatch(_));
        let origin = WriteOrigin { requester, arrived_at: now, is_batched };
        let read = |query| ReadWaiter { client, id, query, arrived_at: now };

        match request.body {
            // Writes.
            Open => {
                self.queue_writes(origin, QueuedWrites::Session(kv::Request::Open { owner }), bytes, effects)
            }
            Close { session } => self.queue_writes(
                origin,
                QueuedWrites::Session(kv::Request::Close { owner, session }),
                bytes,
                effects,
            ),
            Cancel(id) => self.queue_writes(
                origin,
                QueuedWrites::Session(kv::Request::Cancel { owner, id }),
                bytes,
                effects,
            ),
            Write(write) => self.queue_writes(origin, QueuedWrites::Command(owner, write), bytes, effects),
            WriteBatch(batch) => self.queue_writes(origin, QueuedWrites::Batch(owner, batch), bytes, effects),
            Transact(transact) => self.queue_transaction(origin, owner, &transact, bytes, effects),
            Turn(turn) => self.handle_transaction_turn_request(now, requester, owner, *turn, effects),

            // Each kind of read has its own guarantee: see the table in `reads`.
            Read(query) => self.handle_linearizable_read(read(query), effects),
            StampedRead { stamp, query } => self.handle_stamped_read(stamp, read(query), effects),
            ReadAt { at_least, query } => self.handle_read_at(at_least, read(query), effects),
            ReadAtLeader { at_least, query } => self.handle_leader_local_read(at_least, read(query), effects),
            Stale(query) => self.handle_stale_read(read(query), effects),

            // Slow work, which is answered when it is done.
            Image { at_least } => self.hold_image_for_backup(requester, at_least, effects),
            Part { image, offset } => {
                effects.start_job(BackgroundJob::SendImagePart { requester, image, offset })
            }
            Digest => {
                effects.start_job(BackgroundJob::Digest { client, id, image: self.map.snapshot_image() })
            }
            Compact => self.compaction.queue_request(requester, CompactCondition::Always, effects),

            // Reports.
            Members => self.handle_members_request(requester, effects),
            Status => requester.reply(Ok(ResponseBody::Status(Box::new(self.status()))), effects),
            Report => requester.reply(Ok(ResponseBody::Report(Box::new(self.report(effects)))), effects),
            Metrics => requester.reply(Ok(ResponseBody::Metrics(self.metrics(effects))), effects),
            Quota => requester.reply(Ok(ResponseBody::Quota(self.quota())), effects),
            NodeInfo => requester.reply(Ok(ResponseBody::NodeInfo(self.node_info(effects).into())), effects),
            ClusterInfo => requester
                .reply(Ok(ResponseBody::ClusterInfo(self.membership.cluster_info(&self.raft))), effects),
            Addresses => {
                requester.reply(Ok(ResponseBody::Addresses(self.membership.address_report().into())), effects)
            }

            // Changes to the cluster.
            Init(init) => {
                let outcome = self.membership.handle_init_request(init, &mut self.raft, effects);
                requester.reply(outcome.map(|()| ResponseBody::Granted).map_err(admin_refusal), effects);
            }
            InitRestored(request) => {
                let outcome = self.membership.handle_restored_copy_request(request, &mut self.raft, effects);
                requester.reply(outcome.map(|()| ResponseBody::Granted).map_err(admin_refusal), effects);
            }
            AdminRequest(admin) => requester.reply(self.handle_admin_request(now, &admin, effects), effects),
        }
    }

    /// Returns the refusal for a request that comes before this node has a cluster, or that reads too long a key.
    #[inline]
    fn refusal_before_dispatch(&self, body: &RequestBody) -> Option<Refusal> {
        match body {
            // A node without a cluster would report an empty map, and does not know the cluster's limits.
            RequestBody::Write(_)
            | RequestBody::Transact(_)
            | RequestBody::Stale(_)
            | RequestBody::Image { .. }
                if !self.is_in_serving_cluster() =>
            {
                Some(self.not_leader_refusal())
            }
            RequestBody::Read(query)
            | RequestBody::Stale(query)
            | RequestBody::ReadAt { query, .. }
            | RequestBody::ReadAtLeader { query, .. }
            | RequestBody::StampedRead { query, .. }
                if query.longest_key_len() > KEY_BYTES_MAX as usize =>
            {
                Some(key_too_long_refusal())
            }
            _ => None,
        }
    }

    /// Queues the writes of a request of about `bytes` bytes for the next replication round. Begins that round at once
    /// if it is full.
    #[inline]
    fn queue_writes(
        &mut self,
        origin: WriteOrigin,
        writes: QueuedWrites,
        bytes: usize,
        effects: &mut impl ReplicaEnvironment,
    ) {
        self.rounds.push(QueuedWriteRequest { origin, writes }, bytes);

        // Writes beyond the limit are refused when their round begins, so do not let them pile up in the queue.
        let unanswered = self.pending.write_count() + self.rounds.queued_writes();
        if self.rounds.is_full() || unanswered > self.config.pending_max {
            self.begin_write_round(origin.arrived_at, effects);
        }
    }

    /// Queues a transaction as a batch of one, or refuses it if it exceeds the map's limits.
    fn queue_transaction(
        &mut self,
        origin: WriteOrigin,
        owner: SessionOwner,
        transact: &Transact,
        bytes: usize,
        effects: &mut impl ReplicaEnvironment,
    ) {
        if let Err(error) = transact.transaction.check(self.map.limits()) {
            return self.refuse_write(origin, Refusal::TooLarge { what: error.to_string() }, effects);
        }

        let batch = WriteBatch::from_one_transaction(transact);
        self.queue_writes(origin, QueuedWrites::Batch(owner, batch), bytes, effects);
    }

    /// Has a job hold a point-in-time image of the map, which the client then fetches in parts. Refuses the request
    /// until the index `at_least` is applied.
    fn hold_image_for_backup(
        &mut self,
        requester: Requester,
        at_least: Index,
        effects: &mut impl ReplicaEnvironment,
    ) {
        if self.map.applied_index() < at_least {
            return requester.reply(Err(Refusal::Busy), effects);
        }

        let configuration = configuration_for_image(&self.raft, self.map.applied_index());
        let image = self.map.backup_image();
        effects.start_job(BackgroundJob::HoldImage { requester, image, configuration });
    }

    /// Returns the leaderships by which clients compare this node's history with what they have seen.
    pub fn reported_leaderships(&self) -> &Arc<[Leadership]> {
        &self.reported_leaderships
    }

    /// Publishes the latest committed leaderships, if there is a new one.
    #[inline]
    pub(super) fn report_leaderships(&mut self, effects: &mut impl ReplicaEnvironment) {
        let committed = self.raft.committed_leaderships();
        if committed.last() != self.reported_leaderships.last() {
            self.reported_leaderships =
                committed[committed.len().saturating_sub(REPORTED_LEADERSHIPS_MAX)..].into();
            effects.publish_leaderships(&self.reported_leaderships);
        }
    }

    /// Checks an admin request against what only the replica knows, and passes it on to membership.
    fn handle_admin_request(
        &mut self,
        now: Duration,
        admin_request: &AdminRequest,
        effects: &impl ReplicaEnvironment,
    ) -> Result<ResponseBody, Refusal> {
        // Write down the clock for TTLs before a change of leader, so that the successor continues from it.
        if matches!(admin_request, AdminRequest::Lead(to) if *to != self.soft_state.leader) {
            self.propose_final_log_time(now);
        }

        if let AdminRequest::Lead(Some(to)) = admin_request
            && self.target_declines_leadership(*to)
        {
            let why = format!(
                "node {to} runs with `NodeOptions::no_lead`, and would transfer leadership again: name another node"
            );
            return Err(admin_refusal(why));
        }

        if let AdminRequest::Lead(Some(to)) = admin_request
            && self.transfers.is_damaged(*to)
        {
            let why =
                format!("node {to} has a damaged table: wait until it is repaired, or name another node");
            return Err(admin_refusal(why));
        }

        if let AdminRequest::Revoke(key) = admin_request
            && self.is_leader()
        {
            effects.check_revocation(*key, self.raft.configuration()).map_err(admin_refusal)?;
        }

        match self.membership.handle_admin_request(admin_request, &mut self.raft) {
            Ok(()) => Ok(ResponseBody::Granted),
            Err(AdminError::NotLeader { .. }) => Err(self.not_leader_refusal()),
            Err(error) => Err(Refusal::AdminRequest(error)),
        }
    }
}

fn admin_refusal(why: String) -> Refusal {
    Refusal::AdminRequest(AdminError::Refused(why))
}

fn key_too_long_refusal() -> Refusal {
    let what = format!("{} more than {KEY_BYTES_MAX} bytes", kv::LimitError::KEY_TOO_LONG_MESSAGE_PREFIX);
    Refusal::TooLarge { what }
}
