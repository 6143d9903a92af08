//! Dispatches client requests: each is answered here, or passed to the write or read path.

use std::time::Duration;

use super::pending::{Origin, ReadWaiter};
use super::writes::rounds::{Queued, Writes};
use super::{Asker, ClientId, Host, Job, Replica};
use crate::kv::{self, KEY_BYTES_MAX, Owner, WriteBatch};
use crate::raft::membership::request::{AdminError, AdminRequest, Joiner};
use crate::raft::{RoleKind, Version};
use crate::wire::client::{Answer, Ask, Refusal, Request, Response};

impl Replica {
    pub(super) fn ask(
        &mut self,
        now: Duration,
        client: ClientId,
        owner: Owner,
        request: Request,
        host: &mut impl Host,
    ) {
        self.counts.asked(&request.body);
        if self.awaits_repair()
            && let Some(refusal) = self.refusal_until_repaired(&request.body)
        {
            return request
                .ids()
                .for_each(|id| host.reply(client, Response { id, body: Err(refusal.clone()) }));
        }
        self.admit(now, client, owner, request, host);
    }

    /// Handles a request that no turn holds back.
    pub(super) fn dispatch(
        &mut self,
        now: Duration,
        client: ClientId,
        owner: Owner,
        request: Request,
        host: &mut impl Host,
    ) {
        let (id, bytes) = (request.id, request.approximate_len());
        let read = |query| ReadWaiter { client, id, query, arrived: now };
        let is_batched = matches!(request.body, Ask::WriteBatch(_));
        let writes = match request.body {
            // Without a cluster this node would report an empty map, and does not know the cluster's limits.
            Ask::Write(_) | Ask::Transact(_) | Ask::Stale(_) | Ask::Image { .. } if !self.has_cluster() => {
                return host.reply(client, Response { id, body: Err(self.not_leader()) });
            }
            Ask::Open => Writes::Session(kv::Request::Open { owner }),
            Ask::Close { session } => Writes::Session(kv::Request::Close { owner, session }),
            Ask::WriteBatch(batch) => Writes::Batch(owner, batch),
            Ask::Write(write) => Writes::Command(owner, write),
            Ask::Transact(transact) => {
                if let Err(error) = transact.transaction.check(self.map.limits()) {
                    let refusal = Refusal::TooLarge { what: error.to_string() };
                    return host.reply(client, Response { id, body: Err(refusal) });
                }
                Writes::Batch(owner, WriteBatch::from_one_transaction(&transact))
            }
            Ask::Read(query)
            | Ask::Stale(query)
            | Ask::ReadAt { query, .. }
            | Ask::ReadAtLeader { query, .. }
                if query.longest_key() > KEY_BYTES_MAX as usize =>
            {
                let what = format!("{} more than {KEY_BYTES_MAX} bytes", kv::LimitError::KEY_TOO_LONG);
                return host.reply(client, Response { id, body: Err(Refusal::TooLarge { what }) });
            }
            Ask::Read(query) => return self.read_newest(read(query), host),
            Ask::ReadAt { at_least, query } => {
                return self.read_at(at_least, read(query), host);
            }
            Ask::ReadAtLeader { at_least, query } => return self.read_at_leader(at_least, read(query), host),
            Ask::Turn(request) => {
                return self.ask_about_turn(now, Asker { client, id }, owner, *request, host);
            }
            Ask::Stale(_) if self.waiting.is_full_of_reads() => {
                return host.reply(client, Response { id, body: Err(Refusal::Busy) });
            }
            Ask::Stale(_) if self.map.applied().index < self.found && self.raft.is_commit_wait_futile() => {
                return host.reply(client, Response { id, body: Err(self.not_leader()) });
            }
            Ask::Stale(query) if self.map.applied().index < self.found => {
                return self.waiting.read_what_was_found(read(query));
            }
            Ask::Stale(query) => return self.waiting.read_as_it_is(read(query)),
            Ask::Status => {
                let body = Ok(Answer::Status(Box::new(self.status())));
                return host.reply(client, Response { id, body });
            }
            Ask::Metrics => {
                let body = Ok(Answer::Metrics(self.metrics(host)));
                return host.reply(client, Response { id, body });
            }
            Ask::Image { at_least } if self.map.applied_index() < at_least => {
                return host.reply(client, Response { id, body: Err(Refusal::Busy) });
            }
            Ask::Image { .. } => {
                let (image, configuration) = self.image();
                return host.start(Job::HoldImage { asker: Asker { client, id }, image, configuration });
            }
            Ask::Part { image, offset } => {
                return host.start(Job::GivePart { asker: Asker { client, id }, image, offset });
            }
            Ask::Digest => return host.start(Job::Digest { client, id, image: self.map.image() }),
            Ask::Members => return self.ask_members(Asker { client, id }, host),
            Ask::NodeInfo => {
                let body = Ok(Answer::NodeInfo(Box::new(self.node_info(host))));
                return host.reply(client, Response { id, body });
            }
            Ask::ClusterInfo => {
                let body = Ok(Answer::ClusterInfo(self.membership.info(&self.raft)));
                return host.reply(client, Response { id, body });
            }
            Ask::Quota => return host.reply(client, Response { id, body: Ok(Answer::Quota(self.quota())) }),
            Ask::Addresses => {
                let body = Ok(Answer::Addresses(Box::new(self.membership.addresses())));
                return host.reply(client, Response { id, body });
            }
            Ask::Init(init) => {
                let begun = self.membership.request_init(init, &mut self.raft, host);
                let body = begun
                    .map(|()| Answer::Granted)
                    .map_err(|why| Refusal::AdminRequest(AdminError::Refused(why)));
                return host.reply(client, Response { id, body });
            }
            Ask::AdminRequest(admin_request) => {
                if matches!(admin_request, AdminRequest::Lead(to) if to != self.soft.leader) {
                    self.write_log_time(now);
                }
                let body = self.admin_request(&admin_request, host);
                return host.reply(client, Response { id, body });
            }
        };
        let origin = Origin { asker: Asker { client, id }, arrived: now, is_batched };
        let is_full = self.rounds.add(Queued { origin, writes }, bytes);
        if is_full || self.waiting.writes() + self.rounds.waiting() > self.config.waiting_max {
            self.begin_round(now, host);
        }
    }

    /// Whether this leader is alone with tables, and has yet to raise the cluster version, as after a restore of an earlier
    /// release's backup. Until then a joiner may have no tables, and would load the whole map whatever its memory.
    fn would_send_map_into_memory(&self, joiner: &Joiner) -> bool {
        self.raft
            .soft_state()
            .leader
            .is_some_and(|leader| leader == self.raft.status().id && leader != joiner.incarnation.id)
            && self.is_alone()
            && self.needs_tables()
            && self.raft.max_protocol().min(joiner.max_protocol).has_tables()
            && !self.raft.configuration().cluster_version.has_tables()
    }

    fn admin_request(&mut self, admin_request: &AdminRequest, host: &impl Host) -> Result<Answer, Refusal> {
        if let AdminRequest::Lead(Some(to)) = admin_request
            && self.refuses_as_leader(*to)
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
            && self.would_send_map_into_memory(joiner)
        {
            // Its tables have ended the way back already.
            self.raft.skip_upgrade_wait(Version::V4);
            let waits_for = "cluster version 4, which a map that is larger than memory needs";
            return Err(Refusal::AdminRequest(AdminError::UnderWay { waits_for: waits_for.into() }));
        }
        if let AdminRequest::Revoke(key) = admin_request
            && self.soft.role == RoleKind::Leader
        {
            let refused = |why| Refusal::AdminRequest(AdminError::Refused(why));
            host.may_revoke(*key, self.raft.configuration()).map_err(refused)?;
        }
        self.membership.admin_request(admin_request, &mut self.raft).map(|()| Answer::Granted).map_err(
            |error| match error {
                AdminError::NotLeader { .. } => self.not_leader(),
                error => Refusal::AdminRequest(error),
            },
        )
    }
}
