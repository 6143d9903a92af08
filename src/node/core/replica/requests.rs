//! Routes client requests.
//!
//! A request passes three steps:
//!
//! 1. [`Replica::handle_client_request`] refuses it if it needs the map while a damaged map awaits repair.
//! 2. [`Replica::admit_request`] holds a write back while a transaction has a [turn](super::turns), the exclusive use
//!    of one of its keys.
//! 3. [`Replica::dispatch_request`] queues a [write](super::writes) for the next replication round, or a
//!    [read](super::reads) for its confirmation. Requests for backups and digests start a background job. Most others
//!    are answered at once.

use std::time::Duration;

use super::pending::{ReadWaiter, WriteOrigin};
use super::writes::rounds::{QueuedWriteRequest, QueuedWrites};
use super::{BackgroundJob, ClientId, CompactCondition, Replica, ReplicaHost, Requester};
use crate::kv::{self, KEY_BYTES_MAX, SessionOwner, WriteBatch};
use crate::raft::membership::request::{AdminError, AdminRequest, JoinRequest};
use crate::raft::{RoleKind, Version};
use crate::wire::client::{Refusal, Request, RequestBody, Response, ResponseBody};

impl Replica {
    /// Handles a request from the connection `client`. `owner` identifies the sessions that the client may use.
    pub(super) fn handle_client_request(
        &mut self,
        now: Duration,
        client: ClientId,
        owner: SessionOwner,
        request: Request,
        host: &mut impl ReplicaHost,
    ) {
        self.counters.count_request(&request.body);

        if self.tables.awaits_repair()
            && let Some(refusal) = self.refusal_until_repaired(&request.body)
        {
            for id in request.response_ids() {
                host.reply(client, Response { id, body: Err(refusal.clone()) });
            }
            return;
        }

        self.admit_request(now, client, owner, request, host);
    }

    /// Returns the refusal for a request while this node's damaged map awaits repair, or `None` if the request does not
    /// need the map.
    fn refusal_until_repaired(&self, body: &RequestBody) -> Option<Refusal> {
        match body {
            RequestBody::Open
            | RequestBody::Close { .. }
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
            | RequestBody::Init(_)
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
        host: &mut impl ReplicaHost,
    ) {
        let id = request.id;
        let bytes = request.approximate_len();
        let read = |query| ReadWaiter { client, id, query, arrived_at: now };
        let is_batched = matches!(request.body, RequestBody::WriteBatch(_));
        let writes = match request.body {
            // A node without a cluster would report an empty map, and does not know the cluster's limits.
            RequestBody::Write(_)
            | RequestBody::Transact(_)
            | RequestBody::Stale(_)
            | RequestBody::Image { .. }
                if !self.is_in_serving_cluster() =>
            {
                return host.reply(client, Response { id, body: Err(self.not_leader_refusal()) });
            }
            RequestBody::Open => QueuedWrites::Session(kv::Request::Open { owner }),
            RequestBody::Close { session } => QueuedWrites::Session(kv::Request::Close { owner, session }),
            RequestBody::WriteBatch(batch) => QueuedWrites::Batch(owner, batch),
            RequestBody::Write(write) => QueuedWrites::Command(owner, write),
            RequestBody::Transact(transact) => {
                if let Err(error) = transact.transaction.check(self.map.limits()) {
                    let refusal = Refusal::TooLarge { what: error.to_string() };
                    return host.reply(client, Response { id, body: Err(refusal) });
                }
                QueuedWrites::Batch(owner, WriteBatch::from_one_transaction(&transact))
            }
            RequestBody::Read(query)
            | RequestBody::Stale(query)
            | RequestBody::ReadAt { query, .. }
            | RequestBody::ReadAtLeader { query, .. }
            | RequestBody::StampedRead { query, .. }
                if query.longest_key_len() > KEY_BYTES_MAX as usize =>
            {
                let what = format!(
                    "{} more than {KEY_BYTES_MAX} bytes",
                    kv::LimitError::KEY_TOO_LONG_MESSAGE_PREFIX
                );
                return host.reply(client, Response { id, body: Err(Refusal::TooLarge { what }) });
            }
            RequestBody::Read(query) => return self.handle_linearizable_read(read(query), host),
            RequestBody::StampedRead { stamp, query } => {
                return self.handle_stamped_read(stamp, read(query), host);
            }
            RequestBody::ReadAt { at_least, query } => {
                return self.handle_read_at(at_least, read(query), host);
            }
            RequestBody::ReadAtLeader { at_least, query } => {
                return self.handle_leader_local_read(at_least, read(query), host);
            }
            RequestBody::Turn(request) => {
                return self.handle_transaction_turn_request(
                    now,
                    Requester { client, id },
                    owner,
                    *request,
                    host,
                );
            }
            RequestBody::Stale(_) if self.pending.is_full_of_reads() => {
                return host.reply(client, Response { id, body: Err(Refusal::Busy) });
            }
            RequestBody::Stale(_)
                if self.map.applied().index < self.recovered_last_index && self.raft.cannot_catch_up() =>
            {
                return host.reply(client, Response { id, body: Err(self.not_leader_refusal()) });
            }
            RequestBody::Stale(query) if self.map.applied().index < self.recovered_last_index => {
                return self.pending.queue_read_until_replayed(read(query));
            }
            RequestBody::Stale(query) => return self.pending.queue_ready_read(read(query)),
            RequestBody::Status => {
                let body = Ok(ResponseBody::Status(Box::new(self.status())));
                return host.reply(client, Response { id, body });
            }
            RequestBody::Metrics => {
                let body = Ok(ResponseBody::Metrics(self.metrics(host)));
                return host.reply(client, Response { id, body });
            }
            RequestBody::Image { at_least } if self.map.applied_index() < at_least => {
                return host.reply(client, Response { id, body: Err(Refusal::Busy) });
            }
            RequestBody::Image { .. } => {
                let (image, configuration) = self.image_with_configuration();
                return host.start_job(BackgroundJob::HoldImage {
                    requester: Requester { client, id },
                    image,
                    configuration,
                });
            }
            RequestBody::Part { image, offset } => {
                return host.start_job(BackgroundJob::SendImagePart {
                    requester: Requester { client, id },
                    image,
                    offset,
                });
            }
            RequestBody::Digest => {
                return host.start_job(BackgroundJob::Digest {
                    client,
                    id,
                    image: self.map.snapshot_image(),
                });
            }
            RequestBody::Compact => {
                return self.queue_compaction_request(
                    Requester { client, id },
                    CompactCondition::Always,
                    host,
                );
            }
            RequestBody::Members => return self.handle_members_request(Requester { client, id }, host),
            RequestBody::NodeInfo => {
                let body = Ok(ResponseBody::NodeInfo(Box::new(self.node_info(host))));
                return host.reply(client, Response { id, body });
            }
            RequestBody::ClusterInfo => {
                let body = Ok(ResponseBody::ClusterInfo(self.membership.cluster_info(&self.raft)));
                return host.reply(client, Response { id, body });
            }
            RequestBody::Quota => {
                return host.reply(client, Response { id, body: Ok(ResponseBody::Quota(self.quota())) });
            }
            RequestBody::Addresses => {
                let body = Ok(ResponseBody::Addresses(Box::new(self.membership.address_report())));
                return host.reply(client, Response { id, body });
            }
            RequestBody::Init(init) => {
                let begun = self.membership.handle_init_request(init, &mut self.raft, host);
                let body = begun
                    .map(|()| ResponseBody::Granted)
                    .map_err(|why| Refusal::AdminRequest(AdminError::Refused(why)));
                return host.reply(client, Response { id, body });
            }
            RequestBody::AdminRequest(admin_request) => {
                if matches!(admin_request, AdminRequest::Lead(to) if to != self.soft_state.leader) {
                    self.propose_final_log_time(now);
                }
                let body = self.handle_admin_request(&admin_request, host);
                return host.reply(client, Response { id, body });
            }
        };

        let origin = WriteOrigin { requester: Requester { client, id }, arrived_at: now, is_batched };
        self.rounds.push(QueuedWriteRequest { origin, writes }, bytes);
        let unanswered = self.pending.write_count() + self.rounds.queued_writes();
        if self.rounds.is_full() || unanswered > self.config.pending_max {
            self.begin_write_round(now, host);
        }
    }

    /// Returns whether `joiner` must wait until the cluster version allows tables.
    ///
    /// That is so if this node leads alone, keeps its map in tables, and has yet to raise the version, as after
    /// restoring a backup of an earlier release. A joiner could not use tables, and would load the whole map whatever
    /// its memory.
    fn joiner_lacks_tables(&self, joiner: &JoinRequest) -> bool {
        self.raft
            .soft_state()
            .leader
            .is_some_and(|leader| leader == self.raft.status().id && leader != joiner.incarnation.id)
            && self.is_sole_member()
            && self.tables.snapshot_flushes(&self.map, self.view())
            && self.raft.max_protocol().min(joiner.max_protocol).allows_tables()
            && !self.raft.configuration().cluster_version.allows_tables()
    }

    /// Checks an admin request against what only the replica knows, and passes it on to membership.
    fn handle_admin_request(
        &mut self,
        admin_request: &AdminRequest,
        host: &impl ReplicaHost,
    ) -> Result<ResponseBody, Refusal> {
        if let AdminRequest::Lead(Some(to)) = admin_request
            && self.target_declines_leadership(*to)
        {
            let why = format!(
                "node {to} runs with `NodeOptions::no_lead`, and would transfer leadership again: name another node"
            );
            return Err(Refusal::AdminRequest(AdminError::Refused(why)));
        }

        if let AdminRequest::Lead(Some(to)) = admin_request
            && self.transfers.is_damaged(*to)
        {
            let why =
                format!("node {to} has a damaged table: wait until it is repaired, or name another node");
            return Err(Refusal::AdminRequest(AdminError::Refused(why)));
        }

        if let AdminRequest::Join(joiner) = admin_request
            && self.joiner_lacks_tables(joiner)
        {
            // A sole member delays upgrades so that it can return to an older release. Its tables already rule that
            // out.
            self.raft.skip_upgrade_wait(Version::V4);
            let waits_for = "cluster version 4, which a map that is larger than memory needs";
            return Err(Refusal::AdminRequest(AdminError::UnderWay { waits_for: waits_for.into() }));
        }

        if let AdminRequest::Revoke(key) = admin_request
            && self.soft_state.role == RoleKind::Leader
        {
            let refused = |why| Refusal::AdminRequest(AdminError::Refused(why));
            host.check_revocation(*key, self.raft.configuration()).map_err(refused)?;
        }

        self.membership
            .handle_admin_request(admin_request, &mut self.raft)
            .map(|()| ResponseBody::Granted)
            .map_err(|error| match error {
                AdminError::NotLeader { .. } => self.not_leader_refusal(),
                error => Refusal::AdminRequest(error),
            })
    }
}
