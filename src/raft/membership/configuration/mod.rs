//! The voters: a roster says which disks vote, which only hold the log, and each node's address (thesis 4).
//!
//! A vote belongs to a disk, not to a name, so a [`Seat`] is a node on one disk: a node with a new disk has
//! promised nothing, and nothing that the old disk acknowledged is true of the new one. Voters change in two
//! steps: in between, a majority of the voters before is needed as well as one of the new ones (joint
//! consensus, thesis 4.3). The newest roster of a log counts from where it was appended, committed or not.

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
pub use self::bytes::{ROSTER_BYTES_MAX, RosterError};
pub use self::cluster_id::{ClusterUuid, ClusterUuidError};

/// Nodes that a roster names at most, the outgoing voters among them.
pub const SEATS_MAX: usize = VOTERS_MAX;
/// Closed ids, and revoked keys, that a roster names at most.
pub const BARRED_MAX: usize = 256;

/// Stands for whatever disk a node has, in rosters of [`Version::V1`] alone.
pub const ANY_DISK: DiskId = DiskId([0; 16]);
/// Stands for the disk of a node that was lost before anybody named it: nobody has this one.
pub const GONE: DiskId = DiskId([0xFF; 16]);

/// A node on one disk: what has a vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Seat {
    /// The node.
    pub id: NodeId,
    /// Its disk.
    pub disk: DiskId,
}

/// Everything that members must agree on about each other.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Roster {
    /// What every member must understand. Never goes back.
    pub level: Version,
    /// Counts the times that the cluster was restored from a copy.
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
    /// The quota of the map in bytes, if an operator has set one. Version 0.2.0 cannot read a roster that has it.
    pub quota: Option<u64>,
}

/// One node of a roster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// The disk that has the seat.
    pub disk: DiskId,
    /// Whether it votes.
    pub role: Role,
    /// Where it is reached; unknown in rosters of [`Version::V1`] alone.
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
        instead_of: Option<NodeId>,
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
impl Roster {
    /// The roster of a log whose bootstrap entry names these voters.
    pub fn first(voters: &BTreeSet<NodeId>) -> Self {
        let member = Member { disk: ANY_DISK, role: Role::Voter, address: None };
        Self {
            level: Version::V1,
            era: 0,
            origin: [0; 32],
            members: voters.iter().map(|id| (*id, member.clone())).collect(),
            outgoing: BTreeMap::new(),
            closed: BTreeSet::new(),
            revoked: BTreeSet::new(),
            quota: None,
        }
    }

    /// The voters from this roster on, as snapshots of [`Version::V1`] name them.
    pub fn membership(&self) -> Membership {
        Membership { voters: self.voter_ids() }
    }

    /// The voters from this roster on, in order of their ids.
    pub fn voters(&self) -> impl Iterator<Item = Seat> {
        let voters = self.members.iter().filter(|(_, member)| member.role == Role::Voter);
        voters.map(|(id, member)| Seat { id: *id, disk: member.disk })
    }

    /// The voters before, while the voters are being changed.
    pub fn outgoing(&self) -> impl Iterator<Item = Seat> {
        self.outgoing.iter().map(|(id, member)| Seat { id: *id, disk: member.disk })
    }

    /// The voters from this roster on, as one that changes them has them as outgoing.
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
    pub fn reached<T: Ord + Copy + Default>(&self, value_of: impl Fn(Seat) -> T) -> T {
        let entering = quorum::reached(self.voters().map(&value_of).collect());
        if !self.is_joint() {
            return entering;
        }
        entering.min(quorum::reached(self.outgoing().map(value_of).collect()))
    }

    /// Whether `says` is true of a majority; in a change of voters, of one of the outgoing ones too.
    pub fn agrees(&self, says: impl Fn(Seat) -> bool) -> bool {
        quorum::agrees(self.voters().map(&says))
            && (!self.is_joint() || quorum::agrees(self.outgoing().map(says)))
    }

    /// How a vote stands in which `vote_of` has answered with yes or no, or not at all.
    pub fn tally(&self, vote_of: impl Fn(Seat) -> Option<bool>) -> Tally {
        if self.agrees(|seat| vote_of(seat) == Some(true)) {
            Tally::Won
        } else if self.agrees(|seat| vote_of(seat) != Some(false)) {
            Tally::Open
        } else {
            Tally::Lost
        }
    }
}

/// What may follow.
impl Roster {
    /// The disk by which this roster names a node.
    pub fn disk_of(&self, id: NodeId) -> Option<DiskId> {
        self.member(id).map(|member| member.disk)
    }

    /// A member, or a voter that leaves.
    pub fn member(&self, id: NodeId) -> Option<&Member> {
        self.members.get(&id).or_else(|| self.outgoing.get(&id))
    }

    /// Whether this very disk is named, as a voter or not.
    pub fn names(&self, seat: Seat) -> bool {
        self.disk_of(seat.id).is_some_and(|disk| disk == seat.disk || disk == ANY_DISK)
    }

    /// Whether this disk votes, from this roster on or still.
    pub fn has_vote(&self, seat: Seat) -> bool {
        let votes = |id| self.members.get(&id).is_some_and(|member| member.role == Role::Voter);
        self.names(seat) && (votes(seat.id) || self.outgoing.contains_key(&seat.id))
    }

    /// The roster that ends this change of voters: those before have left.
    pub fn left(&self) -> Self {
        Self { outgoing: BTreeMap::new(), ..self.clone() }
    }

    /// Whether a leader may append this roster behind `before`, once that is committed.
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
        let is_first = before.level.has_static_membership(); // the roster that follows is the first to have an origin
        if self.level < before.level {
            Err("the level goes back")
        } else if self.era != before.era || self.origin != before.origin && !is_first {
            Err("another cluster's roster")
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
        if self.level != before.level {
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
        self.voters().map(|seat| seat.id).collect()
    }
}

#[cfg(test)]
mod tests;
