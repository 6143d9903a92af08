//! The voters: a configuration says which disks vote, which only hold the log, and each node's address (thesis 4).
//!
//! A vote belongs to a disk, not to a name, so a [`Incarnation`] is a node on one disk: a node with a new disk has
//! promised nothing, and nothing that the old disk acknowledged is true of the new one. Voters change in two
//! steps: in between, a majority of the voters before is needed as well as one of the new ones (joint
//! consensus, thesis 4.3). The newest configuration of a log counts from where it was appended, committed or not.

mod address;
mod bytes;
mod cluster_id;

use std::collections::{BTreeMap, BTreeSet};

use raftmap_storage::types::{DiskId, Membership, NodeId};
use serde::{Deserialize, Serialize};

use crate::raft::Version;
use crate::raft::entry::VOTERS_MAX;
use crate::raft::quorum;

pub use self::address::{Address, AddressError};
pub use self::bytes::{CONFIGURATION_BYTES_MAX, ConfigurationError};
pub use self::cluster_id::{ClusterUuid, ClusterUuidError};

/// Nodes that a configuration names at most, the outgoing voters among them.
pub const MEMBERS_MAX: usize = VOTERS_MAX;
/// Closed ids, and revoked keys, that a configuration names at most.
pub const BARRED_MAX: usize = 256;

/// Stands for whatever disk a node has, in configurations of [`Version::V1`] alone.
pub const ANY_DISK: DiskId = DiskId([0; 16]);
/// Stands for the disk of a node that was lost before anybody named it: nobody has this one.
pub const GONE: DiskId = DiskId([0xFF; 16]);

/// A node on one disk: what has a vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Incarnation {
    /// The node.
    pub id: NodeId,
    /// Its disk.
    pub disk: DiskId,
}

/// Everything that members must agree on about each other.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Configuration {
    /// What every member must understand. Never goes back.
    pub cluster_version: Version,
    /// Counts the times that the cluster was restored from a copy.
    #[doc(alias("epoch"))]
    pub era: u32,
    /// Drawn at random for each era: logs of different origins have nothing in common.
    pub origin: [u8; 32],
    /// Who holds the log.
    pub members: BTreeMap<NodeId, Member>,
    /// The voters before, while the voters are being changed; else empty.
    pub outgoing: BTreeMap<NodeId, Member>,
    /// Nodes that were removed by hand: they are not let in again unasked.
    pub closed: BTreeSet<NodeId>,
    /// Keys of certificates that are no longer believed.
    pub revoked: BTreeSet<[u8; 32]>,
    /// The quota of the map in bytes, if an operator has set one. Version 0.2.0 cannot read a configuration that has it.
    pub quota: Option<u64>,
}

/// One node of a configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// The disk that has the seat.
    pub disk: DiskId,
    /// Whether it votes.
    pub role: Role,
    /// Where it is reached; unknown in configurations of [`Version::V1`] alone.
    pub address: Option<Address>,
}

/// What a member is there for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Its vote and its copies count.
    Voter,
    /// Holds what is committed, and has no vote.
    Learner,
    /// A learner that is to have a vote once it holds enough.
    Joining {
        /// The voter that leaves when this one enters.
        replacing: Option<NodeId>,
    },
}

/// How a vote stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tally {
    /// Every majority that is needed agrees.
    Won,
    /// No answer that is still to come could change that it failed.
    Lost,
    /// Neither.
    Open,
}

/// Counting.
impl Configuration {
    /// The configuration of a log whose bootstrap entry names these voters.
    pub fn first(voters: &BTreeSet<NodeId>) -> Self {
        let member = Member { disk: ANY_DISK, role: Role::Voter, address: None };
        Self {
            cluster_version: Version::V1,
            era: 0,
            origin: [0; 32],
            members: voters.iter().map(|id| (*id, member.clone())).collect(),
            outgoing: BTreeMap::new(),
            closed: BTreeSet::new(),
            revoked: BTreeSet::new(),
            quota: None,
        }
    }

    /// The voters from this configuration on, as snapshots of [`Version::V1`] name them.
    pub fn membership(&self) -> Membership {
        Membership { voters: self.voter_ids() }
    }

    /// The voters from this configuration on, in order of their ids.
    pub fn voters(&self) -> impl Iterator<Item = Incarnation> {
        let voters = self.members.iter().filter(|(_, member)| member.role == Role::Voter);
        voters.map(|(id, member)| Incarnation { id: *id, disk: member.disk })
    }

    /// The voters before, while the voters are being changed.
    pub fn outgoing(&self) -> impl Iterator<Item = Incarnation> {
        self.outgoing.iter().map(|(id, member)| Incarnation { id: *id, disk: member.disk })
    }

    /// The voters from this configuration on, as one that changes them has them as outgoing.
    pub fn voting(&self) -> BTreeMap<NodeId, Member> {
        let voters = self.members.iter().filter(|(_, member)| member.role == Role::Voter);
        voters.map(|(id, member)| (*id, member.clone())).collect()
    }

    /// The outgoing voters that are members no more.
    pub fn leaving(&self) -> impl Iterator<Item = (&NodeId, &Member)> {
        self.outgoing.iter().filter(|(id, _)| !self.members.contains_key(id))
    }

    /// The members, and the voters that leave: their votes are needed until they have.
    pub fn named(&self) -> impl Iterator<Item = (&NodeId, &Member)> {
        self.members.iter().chain(self.leaving())
    }

    /// Whether the voters are being changed.
    pub fn is_joint(&self) -> bool {
        !self.outgoing.is_empty()
    }

    /// The highest value that a majority has reached; in a change of voters, one of the outgoing ones too.
    pub fn reached<T: Ord + Copy + Default>(&self, value_of: impl Fn(Incarnation) -> T) -> T {
        let entering = quorum::reached(self.voters().map(&value_of).collect());
        if !self.is_joint() {
            return entering;
        }
        entering.min(quorum::reached(self.outgoing().map(value_of).collect()))
    }

    /// Whether `says` is true of a majority; in a change of voters, of one of the outgoing ones too.
    pub fn agrees(&self, says: impl Fn(Incarnation) -> bool) -> bool {
        quorum::agrees(self.voters().map(&says))
            && (!self.is_joint() || quorum::agrees(self.outgoing().map(says)))
    }

    /// How a vote stands in which `vote_of` has answered with yes or no, or not at all.
    pub fn tally(&self, vote_of: impl Fn(Incarnation) -> Option<bool>) -> Tally {
        if self.agrees(|incarnation| vote_of(incarnation) == Some(true)) {
            Tally::Won
        } else if self.agrees(|incarnation| vote_of(incarnation) != Some(false)) {
            Tally::Open
        } else {
            Tally::Lost
        }
    }
}

/// What may follow.
impl Configuration {
    /// The disk by which this configuration names a node.
    pub fn disk_of(&self, id: NodeId) -> Option<DiskId> {
        self.member(id).map(|member| member.disk)
    }

    /// A member, or a voter that leaves.
    pub fn member(&self, id: NodeId) -> Option<&Member> {
        self.members.get(&id).or_else(|| self.outgoing.get(&id))
    }

    /// Whether this very disk is named, as a voter or not.
    pub fn names(&self, incarnation: Incarnation) -> bool {
        self.disk_of(incarnation.id).is_some_and(|disk| disk == incarnation.disk || disk == ANY_DISK)
    }

    /// Whether this disk votes, from this configuration on or still.
    pub fn has_vote(&self, incarnation: Incarnation) -> bool {
        let votes = |id| self.members.get(&id).is_some_and(|member| member.role == Role::Voter);
        self.names(incarnation) && (votes(incarnation.id) || self.outgoing.contains_key(&incarnation.id))
    }

    /// The configuration that ends this change of voters: those before have left.
    pub fn left(&self) -> Self {
        Self { outgoing: BTreeMap::new(), ..self.clone() }
    }

    /// Whether a leader may append this configuration behind `before`, once that is committed.
    ///
    /// # Errors
    /// The rule that it breaks.
    pub fn may_follow(&self, before: &Self) -> Result<(), &'static str> {
        if before.is_joint() {
            let leaves = *self == before.left();
            return if leaves {
                Ok(())
            } else {
                Err("the outgoing voters must leave first, and nothing else change")
            };
        }
        self.stays_this_cluster(before)?;
        self.keeps_disks(before)?;
        self.changes_voters_jointly(before)
    }

    fn stays_this_cluster(&self, before: &Self) -> Result<(), &'static str> {
        let is_first = before.cluster_version.has_static_membership(); // the configuration that follows is the first to have an origin
        if self.cluster_version < before.cluster_version {
            Err("the level goes back")
        } else if self.era != before.era || self.origin != before.origin && !is_first {
            Err("another cluster's configuration")
        } else {
            Ok(())
        }
    }

    /// Late answers from a node's old disk would count for its new one.
    fn keeps_disks(&self, before: &Self) -> Result<(), &'static str> {
        let stays = |(id, member): (&NodeId, &Member)| {
            before.disk_of(*id).is_none_or(|disk| disk == member.disk || disk == ANY_DISK)
        };
        if self.members.iter().all(stays) {
            Ok(())
        } else {
            Err("a node's old disk must leave before its new one comes")
        }
    }

    fn changes_voters_jointly(&self, before: &Self) -> Result<(), &'static str> {
        let (now, then) = (self.voter_ids(), before.voter_ids());
        if now.is_empty() {
            return Err("the last voter cannot leave");
        }
        if now == then {
            return if self.is_joint() { Err("nobody leaves") } else { Ok(()) };
        }
        if self.cluster_version != before.cluster_version {
            return Err("the level changes without the voters");
        }
        if self.outgoing != before.voting() {
            return Err("voters change only beside those before them");
        }
        // As a learner it may hold entries that never committed, and later vote for nobody without them.
        if then.iter().any(|id| !now.contains(id) && self.members.contains_key(id)) {
            return Err("a voter is removed, not made a learner");
        }
        if now.iter().any(|id| !before.members.contains_key(id)) {
            return Err("a voter must have been a learner");
        }
        Ok(())
    }

    fn voter_ids(&self) -> BTreeSet<NodeId> {
        self.voters().map(|incarnation| incarnation.id).collect()
    }
}

#[cfg(test)]
mod tests;
