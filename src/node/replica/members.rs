//! Serves requests for the member list and each member's health, as this node knows them.
//!
//! A follower answers at once. A leader first counts its voters ([`Raft::check_voters`](crate::raft::Raft::check_voters)).
//! A request never joins a check that began before it arrived, and at most one check begins in a tick, so the
//! heartbeats do not grow with the number of clients.

use std::collections::VecDeque;
use std::net::SocketAddr;

use raftmap_storage::types::{Index, NodeId};

use super::{Asker, Host, Replica};
use crate::node::monitor::ClusterView;
use crate::raft::membership::configuration::{ANY_DISK, Configuration, Member, Role};
use crate::raft::{Incarnation, RoleKind, Status, Tolerance, VoterCheck};
use crate::wire::client::{Answer, Refusal, Response};
use crate::wire::members::{Address, MemberRole, MemberStatus, Members};

/// Pending requests for the member list at a leader.
#[derive(Debug, Default)]
pub(super) struct MemberRequests {
    /// Requests that arrived since the latest check began.
    queued: Vec<Asker>,
    /// Running checks, oldest first, each with the requests that it answers.
    running: VecDeque<(VoterCheck, Vec<Asker>)>,
    /// The check that began last, running or not.
    latest: Option<VoterCheck>,
}

impl MemberRequests {
    pub(super) fn is_empty(&self) -> bool {
        self.queued.is_empty() && self.running.is_empty()
    }

    fn len(&self) -> usize {
        self.queued.len() + self.running.iter().map(|(_, askers)| askers.len()).sum::<usize>()
    }

    pub(super) fn refuse_all(&mut self, refusal: &Refusal, host: &mut impl Host) {
        let running = self.running.drain(..).flat_map(|(_, askers)| askers);
        for Asker { client, id } in running.chain(self.queued.drain(..)) {
            host.reply(client, Response { id, body: Err(refusal.clone()) });
        }
    }
}

impl Replica {
    pub(super) fn ask_members(&mut self, asker: Asker, host: &mut impl Host) {
        if self.raft.soft_state().role != RoleKind::Leader {
            self.reply_members(&[asker], None, host);
        } else if self.member_requests.len() >= self.config.waiting_max {
            host.reply(asker.client, Response { id: asker.id, body: Err(Refusal::Busy) });
        } else {
            self.member_requests.queued.push(asker);
        }
    }

    /// Begins a check for the queued requests, and answers those whose check has ended. Its heartbeats leave with
    /// the next `Ready`.
    pub(super) fn answer_members(&mut self, host: &mut impl Host) {
        let requests = &mut self.member_requests;
        if !requests.queued.is_empty()
            && !requests.latest.is_some_and(|check| self.raft.is_check_from_this_tick(&check))
        {
            let askers = std::mem::take(&mut requests.queued);
            requests.latest = self.raft.check_voters();
            match requests.latest {
                Some(check) => requests.running.push_back((check, askers)),
                None => self.reply_members(&askers, None, host),
            }
        }
        // A later check requires at least as much as an earlier one, so none ends before the oldest.
        while let Some((check, _)) = self.member_requests.running.front() {
            let tolerates = match self.raft.tolerance_without(check, &self.damaged_members()) {
                Tolerance::Pending => return,
                Tolerance::Voters(voters) => u32::try_from(voters).ok(),
                Tolerance::NotLeader => None,
            };
            let Some((_, askers)) = self.member_requests.running.pop_front() else { return };
            self.reply_members(&askers, tolerates, host);
        }
    }

    fn reply_members(&self, askers: &[Asker], tolerates: Option<u32>, host: &mut impl Host) {
        // Until the leader has committed the end of joint consensus, the next leader may still need the old voters.
        let knows_commit = self.soft.role == RoleKind::Leader && self.map.applied().term == self.soft.term;
        let in_force =
            if knows_commit { self.raft.settled_configuration() } else { self.raft.configuration() };
        let members = self.members(tolerates, in_force);
        for &Asker { client, id } in askers {
            host.reply(client, Response { id, body: Ok(Answer::Members(Box::new(members.clone()))) });
        }
    }

    /// The leader and the members, without their progress.
    pub fn view(&self) -> ClusterView {
        let Members { leader, members, .. } = self.members(None, self.raft.configuration());
        let members = members.into_iter().map(|member| MemberStatus { heard_ms: None, matched: 0, ..member });
        ClusterView { leader, members: members.collect() }
    }

    /// The members of the newest configuration. Only a leader knows their progress. A new voter is still joining while `in_force`
    /// or the newest configuration needs a quorum of the old ones.
    fn members(&self, tolerates: Option<u32>, in_force: &Configuration) -> Members {
        let (status, configuration) = (self.raft.status(), self.raft.configuration());
        let listed = configuration.members.iter().map(|(id, member)| {
            let listed = self.member(&status, *id, member);
            let is_new =
                |joint: &Configuration| joint.is_joint() && joint.outgoing().all(|old| old.id != *id);
            match listed.role == MemberRole::Voter && (is_new(configuration) || is_new(in_force)) {
                true => MemberStatus { role: MemberRole::Joining, ..listed },
                false => listed,
            }
        });
        let leaving = configuration.leaving().map(|(id, member)| MemberStatus {
            role: MemberRole::Leaving,
            ..self.member(&status, *id, member)
        });
        let mut members: Vec<MemberStatus> = listed.chain(leaving).collect();
        members.sort_by_key(|member| member.id);
        Members {
            node: status.id.0,
            leader: status.leader.map(|leader| leader.0),
            level: configuration.cluster_version.level(),
            era: configuration.era,
            origin: configuration.origin,
            index: status.configuration.0,
            tolerates,
            waits_for: self.raft.waits_for(),
            members,
        }
    }

    /// Where clients are sent for this node, whether or not it is a member.
    fn address_of(&self, id: NodeId, member: Option<&Member>) -> Option<Address> {
        let incarnation = Incarnation { id, disk: member.map_or(ANY_DISK, |member| member.disk) };
        let told = self.config.addresses.get(&id).copied().map(Address::from);
        let listed = member.and_then(|member| member.address.as_ref());
        self.membership.address_for_clients(incarnation, listed, told.as_ref())
    }

    /// The same for a redirect, which cannot hold a name.
    pub(super) fn socket_of(&self, id: NodeId) -> Option<SocketAddr> {
        let address = self.address_of(id, self.raft.configuration().member(id));
        address.and_then(|address| address.socket()).or_else(|| self.membership.socket_of(id))
    }

    fn member(&self, status: &Status, id: NodeId, member: &Member) -> MemberStatus {
        let (heard_ms, matched) = match status.peers.iter().find(|peer| peer.id == id) {
            Some(peer) => (peer.heard_ms, peer.matched),
            None if id == status.id && status.role == RoleKind::Leader => (Some(0), status.durable),
            None => (None, Index(0)),
        };
        MemberStatus {
            id: id.0,
            disk: Some(member.disk).filter(|disk| *disk != ANY_DISK),
            role: role(member.role),
            address: self.address_of(id, Some(member)),
            heard_ms,
            matched: matched.0,
        }
    }
}

fn role(role: Role) -> MemberRole {
    match role {
        Role::Voter => MemberRole::Voter,
        Role::Learner => MemberRole::Learner,
        Role::Joining { .. } => MemberRole::Joining,
    }
}
