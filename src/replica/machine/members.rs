//! Serves requests for the member list and each member's health, as this node knows them.
//!
//! A follower answers at once. A leader also reports how many more voters may fail before the cluster loses its quorum.
//! To find that out, it runs a *liveness check*: it sends heartbeats, and counts the voters that respond
//! ([`Raft::start_voter_liveness_check`]).
//!
//! A request never joins a check that began before it arrived, so its answer is fresh. At most one check begins per
//! tick, so the number of heartbeats does not grow with the number of clients.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;

use raftmap_storage::types::{Index, NodeId};

use super::{Replica, ReplicaEnvironment, Requester};
use crate::raft::membership::configuration::{Configuration, Member, Role, WILDCARD_DISK_ID};
use crate::raft::{Incarnation, Raft, RaftStatus, RoleKind, ToleratedVoterFailures, VoterLivenessCheck};
use crate::replica::cluster_view::ClusterView;
use crate::replica::membership::Membership;
use crate::wire::client::{Refusal, ResponseBody};
use crate::wire::health::MemberHealth;
use crate::wire::members::{Address, MemberRole, MemberStatus, Members};

/// The requests for the member list that wait for a liveness check at a leader.
#[derive(Debug, Default)]
pub(super) struct MemberListRequests {
    /// The requests that have arrived since the latest check began.
    queued: Vec<Requester>,
    /// The running checks, oldest first, each with the requests that it answers.
    running: VecDeque<(VoterLivenessCheck, Vec<Requester>)>,
    /// The check that began last, whether or not it has ended.
    latest_check: Option<VoterLivenessCheck>,
}

impl MemberListRequests {
    pub(super) fn is_empty(&self) -> bool {
        self.queued.is_empty() && self.running.is_empty()
    }

    fn len(&self) -> usize {
        self.queued.len() + self.running.iter().map(|(_, requesters)| requesters.len()).sum::<usize>()
    }

    pub(super) fn refuse_all(&mut self, refusal: &Refusal, effects: &mut impl ReplicaEnvironment) {
        let running = self.running.drain(..).flat_map(|(_, requesters)| requesters);
        for requester in running.chain(self.queued.drain(..)) {
            requester.reply(Err(refusal.clone()), effects);
        }
    }

    /// Begins a check for the queued requests, unless one has already begun in this tick. Returns the requests that get no
    /// check, because this node no longer leads.
    fn begin_check(&mut self, raft: &mut Raft) -> Option<Vec<Requester>> {
        if self.queued.is_empty()
            || self.latest_check.is_some_and(|latest| raft.is_check_from_this_tick(&latest))
        {
            return None;
        }

        let requesters = std::mem::take(&mut self.queued);
        self.latest_check = raft.start_voter_liveness_check();
        let Some(check) = self.latest_check else { return Some(requesters) };
        self.running.push_back((check, requesters));
        None
    }
}

/// What a node knows of the members, their addresses and their progress.
pub(super) struct KnownMembers<'a> {
    raft: &'a Raft,
    membership: &'a Membership,
    /// The addresses in the node's options.
    configured: &'a BTreeMap<NodeId, SocketAddr>,
}

impl KnownMembers<'_> {
    /// Returns the members of the newest configuration. Only a leader knows their progress.
    ///
    /// `tolerates` is the number of further voter failures that the cluster survives, if known. `in_force` is the
    /// configuration that a next leader may still use. A new voter is listed as joining while either configuration
    /// needs a quorum of the old voters.
    fn list(&self, tolerates: Option<u32>, in_force: &Configuration) -> Members {
        let status = self.raft.status();
        let configuration = self.raft.configuration();

        // A client would prefer a restored copy's list to that of its own cluster, and forget the real members.
        if self.membership.holds_restored_copy() {
            return Members { node: status.id.0, ..Members::default() };
        }

        let mut members = Vec::new();
        for (id, member) in &configuration.members {
            let mut listed = self.member_status(&status, *id, member);
            if listed.role == MemberRole::Voter
                && (is_new_in_joint(configuration, *id) || is_new_in_joint(in_force, *id))
            {
                listed.role = MemberRole::Joining;
            }
            members.push(listed);
        }
        for (id, member) in configuration.leaving() {
            let listed = self.member_status(&status, *id, member);
            members.push(MemberStatus { role: MemberRole::Leaving, ..listed });
        }
        members.sort_by_key(|member| member.id);

        Members {
            node: status.id.0,
            leader: status.leader.map(|leader| leader.0),
            level: if configuration.is_static() { 1 } else { 2 },
            era: configuration.era,
            origin: configuration.origin,
            index: status.configuration.0,
            tolerates,
            waits_for: self.raft.describe_membership_change_wait(),
            members,
        }
    }

    /// Returns the address at which clients reach node `id`. `member` is its record in the configuration, if it has
    /// one.
    fn client_address_of(&self, id: NodeId, member: Option<&Member>) -> Option<Address> {
        let incarnation = Incarnation { id, disk: member.map_or(WILDCARD_DISK_ID, |member| member.disk) };
        let configured = self.configured.get(&id).copied().map(Address::from);
        let listed = member.and_then(|member| member.address.as_ref());
        self.membership.address_for_clients(incarnation, listed, configured.as_ref())
    }

    /// Returns the socket address of node `id` for a redirect, which cannot carry a DNS name.
    pub(super) fn redirect_socket_of(&self, id: NodeId) -> Option<SocketAddr> {
        let address = self.client_address_of(id, self.raft.configuration().member(id));
        address.and_then(|address| address.socket()).or_else(|| self.membership.socket_of(id))
    }

    /// Describes one member. A leader reports its own durable index as its progress.
    fn member_status(&self, status: &RaftStatus, id: NodeId, member: &Member) -> MemberStatus {
        // `heard_ms` is the time since the member's last response, and `matched` the last index that it has
        // acknowledged.
        let (heard_ms, matched) = match status.peers.iter().find(|peer| peer.id == id) {
            Some(peer) => (peer.heard_ms, peer.matched),
            None if id == status.id && status.role == RoleKind::Leader => (Some(0), status.durable),
            None => (None, Index(0)),
        };

        MemberStatus {
            id: id.0,
            disk: if member.disk == WILDCARD_DISK_ID { None } else { Some(member.disk) },
            role: to_member_role(member.role),
            address: self.client_address_of(id, Some(member)),
            heard_ms,
            matched: matched.0,
        }
    }
}

impl Replica {
    pub(super) fn known_members(&self) -> KnownMembers<'_> {
        KnownMembers { raft: &self.raft, membership: &self.membership, configured: &self.config.addresses }
    }

    /// Answers a request for the member list, or queues it for the next liveness check if this node leads.
    pub(super) fn handle_members_request(
        &mut self,
        requester: Requester,
        effects: &mut impl ReplicaEnvironment,
    ) {
        if self.raft.soft_state().role != RoleKind::Leader {
            self.reply_members(&[requester], None, effects);
        } else if self.member_requests.len() >= self.config.pending_max {
            requester.reply(Err(Refusal::Busy), effects);
        } else {
            self.member_requests.queued.push(requester);
        }
    }

    /// Begins a check for the queued requests, and answers the requests whose check has ended. The heartbeats of a new
    /// check are sent with the next `Ready`.
    pub(super) fn answer_members_requests(&mut self, effects: &mut impl ReplicaEnvironment) {
        if let Some(unchecked) = self.member_requests.begin_check(&mut self.raft) {
            self.reply_members(&unchecked, None, effects);
        }

        // A later check requires at least as much as an earlier one, so the oldest check always ends first.
        while let Some((check, _)) = self.member_requests.running.front() {
            let failed = self.impaired_members(effects);
            let tolerates = match self.raft.tolerance_without(check, &failed) {
                ToleratedVoterFailures::Pending => return,
                ToleratedVoterFailures::Voters(voters) => u32::try_from(voters).ok(),
                ToleratedVoterFailures::NotLeader => None,
            };

            let Some((_, requesters)) = self.member_requests.running.pop_front() else { return };
            self.reply_members(&requesters, tolerates, effects);
        }
    }

    /// Returns the members, including this node, that count as failed even if they respond: those that cannot keep up
    /// with writes, and those that await the repair of a damaged table, whose logs fill up meanwhile.
    pub(super) fn impaired_members(&self, effects: &impl ReplicaEnvironment) -> Vec<NodeId> {
        let damaged = self.transfers.damaged_peers().map(|(id, _)| id);
        let mut impaired = Vec::from_iter(damaged.chain(self.health_notes.impaired()));
        if self.tables.awaits_repair() || self.health(effects) != MemberHealth::Sound {
            impaired.push(self.membership.node_id());
        }
        impaired
    }

    /// Sends the member list to `requesters`. `tolerates` is the number of further voter failures that the cluster
    /// survives, if known.
    fn reply_members(
        &self,
        requesters: &[Requester],
        tolerates: Option<u32>,
        effects: &mut impl ReplicaEnvironment,
    ) {
        // Until the leader has committed the end of joint consensus, the next leader may still need the old voters.
        let knows_commit = self.is_leader() && self.has_applied_current_term();
        let in_force = if knows_commit {
            self.raft.newest_irrevocable_configuration()
        } else {
            self.raft.configuration()
        };

        let members = self.known_members().list(tolerates, in_force);
        for requester in requesters {
            requester.reply(Ok(ResponseBody::Members(Box::new(members.clone()))), effects);
        }
    }

    /// Returns the leader and the members, without their replication progress.
    pub fn cluster_view(&self) -> ClusterView {
        ClusterView::of(self.known_members().list(None, self.raft.configuration()))
    }
}

/// Returns whether `configuration` is in joint consensus, and node `id` is not among its old voters.
fn is_new_in_joint(configuration: &Configuration, id: NodeId) -> bool {
    configuration.is_joint() && configuration.outgoing().all(|old| old.id != id)
}

fn to_member_role(role: Role) -> MemberRole {
    match role {
        Role::Voter => MemberRole::Voter,
        Role::Learner => MemberRole::Learner,
        Role::Joining { .. } => MemberRole::Joining,
    }
}
