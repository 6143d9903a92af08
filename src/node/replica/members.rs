//! Who the members are and how they do, as this node knows it.

use raftmap_storage::types::{Index, NodeId};

use super::Replica;
use crate::raft::roster::{ANY_DISK, Member, Role};
use crate::raft::{RoleKind, Status};
use crate::wire::members::{Address, MemberRole, MemberStatus, Members};

impl Replica {
    /// The members by the newest roster. A leader knows how they do.
    pub(super) fn members(&self) -> Members {
        let (status, roster) = (self.raft.status(), self.raft.roster());
        let listed = roster.members.iter().map(|(id, member)| self.member(&status, *id, member));
        let leaving = roster.leaving().map(|(id, member)| MemberStatus {
            role: MemberRole::Leaving,
            ..self.member(&status, *id, member)
        });
        let mut members: Vec<MemberStatus> = listed.chain(leaving).collect();
        members.sort_by_key(|member| member.id);
        Members {
            node: status.id.0,
            leader: status.leader.map(|leader| leader.0),
            level: roster.level,
            era: roster.era,
            origin: roster.origin,
            index: status.roster.0,
            tolerates: status.tolerates.and_then(|voters| u32::try_from(voters).ok()),
            waits_for: self.raft.waits_for(),
            members,
        }
    }

    fn member(&self, status: &Status, id: NodeId, member: &Member) -> MemberStatus {
        let told = || self.config.addresses.get(&id).copied().map(Address::from);
        let (heard_ms, matched) = match status.peers.iter().find(|peer| peer.id == id) {
            Some(peer) => (peer.heard_ms, peer.matched),
            None if id == status.id && status.role == RoleKind::Leader => (Some(0), status.durable),
            None => (None, Index(0)),
        };
        MemberStatus {
            id: id.0,
            disk: Some(member.disk).filter(|disk| *disk != ANY_DISK),
            role: role(member.role),
            address: member.address.clone().or_else(told),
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
