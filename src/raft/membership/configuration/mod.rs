//! The cluster configuration: which members vote, which only replicate the log, and where each can be reached (thesis
//! 4).
//!
//! Configurations are log entries, and a configuration takes effect when it is appended, committed or not. This module
//! defines the quorums of a configuration, and which configuration may follow which.
//!
//! A vote belongs to an [`Incarnation`]. A node with a new data directory has forgotten its votes and entries, so it
//! counts as a different member.
//!
//! Voters change by joint consensus (thesis 4.3). For example, to replace node 3 by node 4, the leader appends:
//!
//! | configuration | incoming voters | outgoing voters | a quorum needs                        |
//! |---------------|-----------------|-----------------|---------------------------------------|
//! | (before)      | 1, 2, 3         |                 | two of 1, 2, 3                        |
//! | joint         | 1, 2, 4         | 1, 2, 3         | two of 1, 2, 4, and two of 1, 2, 3    |
//! | final         | 1, 2, 4         |                 | two of 1, 2, 4                        |
//!
//! In the joint configuration node 3 is a *leaving* voter: it is no longer a member, but its vote still counts.

mod address;
mod bytes;
mod cluster_id;

use std::collections::{BTreeMap, BTreeSet};

use raftmap_storage::types::{DiskId, Index, NodeId, StaticMembership};
use serde::{Deserialize, Serialize};

use crate::raft::entry::VOTERS_MAX;
use crate::raft::quorum;
use crate::raft::{Leadership, Leaderships};

pub use self::address::{Address, AddressError};
pub use self::bytes::{CLUSTER_VERSION, CONFIGURATION_BYTES_MAX, ConfigurationError};
pub use self::cluster_id::{ClusterUuid, ClusterUuidError};

/// The maximum number of nodes in a configuration, including the outgoing voters.
pub const MEMBERS_MAX: usize = VOTERS_MAX;
/// The maximum number of removed node ids, and of revoked keys, that a configuration records.
pub const BAN_LIST_MAX: usize = 256;

/// A wildcard that matches any disk id. It occurs only in a [static](Configuration::is_static) configuration.
pub const WILDCARD_DISK_ID: DiskId = DiskId([0; 16]);
/// The disk id of a member that was lost before its real id was recorded. No data directory has this id.
pub const LOST_MEMBER_PLACEHOLDER_DISK_ID: DiskId = DiskId([0xFF; 16]);

/// A node id together with the id of one data directory. Votes and acknowledgements belong to incarnations.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Incarnation {
    /// The node id.
    pub id: NodeId,
    /// The random id of the node's data directory.
    pub disk: DiskId,
}

/// The cluster configuration: the membership, and the settings that all members must agree on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Configuration {
    /// The restore epoch: how many times the cluster was restored from a copy.
    #[doc(alias("epoch"))]
    pub era: u32,
    /// The cluster id, followed by the id of the cluster from which this cluster was restored, if any. Logs with
    /// different origins are unrelated.
    pub origin: [u8; 32],
    /// The nodes that replicate the log.
    pub members: BTreeMap<NodeId, Member>,
    /// The old voters during joint consensus. Empty at all other times.
    pub outgoing: BTreeMap<NodeId, Member>,
    /// The ids of the nodes that an operator has removed. They cannot rejoin until an operator allows it.
    pub closed: BTreeSet<NodeId>,
    /// The keys of revoked certificates.
    pub revoked: BTreeSet<[u8; 32]>,
    /// The quota of the map in bytes, if an operator has set one.
    pub quota: Option<u64>,
    /// The leaderships that are stored with the configuration. A snapshot has the latest ones, and the entry that follows
    /// a static configuration has its own leader's. A configuration that is in effect has none.
    pub leaderships: Option<Leaderships>,
}

/// One node of a configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// The id of the member's data directory.
    pub disk: DiskId,
    /// Whether the member votes, or will vote once it has caught up.
    pub role: Role,
    /// The member's address. `None` only in a [static](Configuration::is_static) configuration.
    pub address: Option<Address>,
}

/// A member's role in the configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Counts towards election and commit quorums.
    Voter,
    /// Replicates committed entries, and has no vote.
    Learner,
    /// A learner that is promoted to voter once it has caught up.
    Joining {
        /// The voter that is removed when this member is promoted.
        replacing: Option<NodeId>,
    },
}

/// The state of an election.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VoteTally {
    /// A quorum granted its votes.
    Won,
    /// The outstanding responses can no longer form a quorum.
    Lost,
    /// The election is still undecided.
    Open,
}

/// Voters and their quorums.
impl Configuration {
    /// Returns the configuration of a log whose bootstrap entry names these voters. It has no disk ids or addresses.
    pub fn from_bootstrap_voters(voters: &BTreeSet<NodeId>) -> Self {
        let member = Member { disk: WILDCARD_DISK_ID, role: Role::Voter, address: None };
        Self {
            era: 0,
            origin: [0; 32],
            members: voters.iter().map(|id| (*id, member.clone())).collect(),
            outgoing: BTreeMap::new(),
            closed: BTreeSet::new(),
            revoked: BTreeSet::new(),
            quota: None,
            leaderships: None,
        }
    }

    /// Returns whether this configuration only lists the voters of a bootstrap entry, by their node ids. A leader
    /// [replaces it](super::static_voters) before it takes a write. The configuration of an empty log is static too.
    #[inline]
    pub fn is_static(&self) -> bool {
        !self.has_disk_ids()
    }

    /// Returns whether the members are named with their data directories, so that one can be replaced or rebuilt.
    #[inline]
    pub fn has_disk_ids(&self) -> bool {
        self.members.values().next().is_some_and(|member| member.disk != WILDCARD_DISK_ID)
    }

    /// Returns the ids of the incoming voters, which are all that a snapshot stores of a static configuration.
    pub fn membership(&self) -> StaticMembership {
        StaticMembership { voters: self.voter_ids() }
    }

    /// Returns the incoming voters, ordered by id. Outside joint consensus these are all the voters.
    pub fn voters(&self) -> impl Iterator<Item = Incarnation> {
        let voters = self.members.iter().filter(|(_, member)| member.role == Role::Voter);
        voters.map(|(id, member)| Incarnation { id: *id, disk: member.disk })
    }

    /// Returns the old voters during joint consensus, and nothing at other times.
    pub fn outgoing(&self) -> impl Iterator<Item = Incarnation> {
        self.outgoing.iter().map(|(id, member)| Incarnation { id: *id, disk: member.disk })
    }

    /// Returns the incoming voters, in the form that a following joint configuration stores as `outgoing`.
    pub fn incoming_voters(&self) -> BTreeMap<NodeId, Member> {
        let voters = self.members.iter().filter(|(_, member)| member.role == Role::Voter);
        voters.map(|(id, member)| (*id, member.clone())).collect()
    }

    /// Returns the outgoing voters that are no longer members.
    pub fn leaving(&self) -> impl Iterator<Item = (&NodeId, &Member)> {
        self.outgoing.iter().filter(|(id, _)| !self.members.contains_key(id))
    }

    /// Returns the members, followed by the leaving voters, whose votes are needed until joint consensus ends.
    pub fn members_and_leaving_voters(&self) -> impl Iterator<Item = (&NodeId, &Member)> {
        self.members.iter().chain(self.leaving())
    }

    /// Returns whether this is a joint configuration.
    pub fn is_joint(&self) -> bool {
        !self.outgoing.is_empty()
    }

    /// Returns the highest value that a majority of the voters has reached. In joint consensus, a majority of the
    /// outgoing voters must have reached the value too.
    pub fn quorum_value<T: Ord + Copy + Default>(&self, value_of: impl Fn(Incarnation) -> T) -> T {
        let entering = quorum::majority_value(self.voters().map(&value_of).collect());
        if !self.is_joint() {
            return entering;
        }

        entering.min(quorum::majority_value(self.outgoing().map(value_of).collect()))
    }

    /// Returns whether `agrees` holds for a majority of the voters. In joint consensus, it must hold for a
    /// majority of the outgoing voters too.
    pub fn is_quorum(&self, agrees: impl Fn(Incarnation) -> bool) -> bool {
        quorum::has_majority(self.voters().map(&agrees))
            && (!self.is_joint() || quorum::has_majority(self.outgoing().map(agrees)))
    }

    /// Returns the state of an election. `vote_of` says whether a voter has granted its vote, or returns `None` if the
    /// voter has not responded.
    pub fn tally(&self, vote_of: impl Fn(Incarnation) -> Option<bool>) -> VoteTally {
        if self.is_quorum(|incarnation| vote_of(incarnation) == Some(true)) {
            VoteTally::Won
        } else if self.is_quorum(|incarnation| vote_of(incarnation) != Some(false)) {
            VoteTally::Open
        } else {
            VoteTally::Lost
        }
    }
}

/// Lookups and valid transitions.
impl Configuration {
    /// Returns the disk id that this configuration records for a member or a leaving voter.
    pub fn disk_of(&self, id: NodeId) -> Option<DiskId> {
        self.member(id).map(|member| member.disk)
    }

    /// Returns the record of node `id`, if that node is a member or a leaving voter.
    pub fn member(&self, id: NodeId) -> Option<&Member> {
        self.members.get(&id).or_else(|| self.outgoing.get(&id))
    }

    /// Returns whether `incarnation` is in the configuration, in any role.
    pub fn contains_incarnation(&self, incarnation: Incarnation) -> bool {
        self.disk_of(incarnation.id).is_some_and(|disk| disk == incarnation.disk || disk == WILDCARD_DISK_ID)
    }

    /// Returns whether `incarnation` is an incoming or outgoing voter.
    pub fn has_vote(&self, incarnation: Incarnation) -> bool {
        let votes = |id| self.members.get(&id).is_some_and(|member| member.role == Role::Voter);
        self.contains_incarnation(incarnation)
            && (votes(incarnation.id) || self.outgoing.contains_key(&incarnation.id))
    }

    /// Returns the leadership that this configuration begins as the entry at `index`, if any.
    pub fn leadership_begun_at(&self, index: Index) -> Option<Leadership> {
        self.leaderships.as_ref()?.at(index).filter(|leadership| leadership.first == index)
    }

    /// Returns a copy without the outgoing voters, which is the configuration that ends joint consensus.
    pub fn without_outgoing_voters(&self) -> Self {
        Self { outgoing: BTreeMap::new(), ..self.clone() }
    }

    /// Checks that a leader may append this configuration after `before`, once `before` is committed.
    ///
    /// # Errors
    /// Returns a description of the rule that the change breaks.
    pub fn check_valid_successor_of(&self, before: &Self) -> Result<(), &'static str> {
        if before.is_joint() {
            if *self != before.without_outgoing_voters() {
                return Err("the outgoing voters must leave first, and nothing else change");
            }
            return Ok(());
        }

        self.check_may_follow(before)?;
        self.check_disk_ids_unchanged(before)?;
        self.check_voters_change_jointly(before)
    }

    /// Checks that this configuration belongs to the same cluster as `before`.
    fn check_may_follow(&self, before: &Self) -> Result<(), &'static str> {
        // A static configuration has no origin yet, so its successor may set any.
        let changes_origin = before.has_disk_ids() && self.origin != before.origin;
        if self.era != before.era || changes_origin {
            return Err("another cluster's configuration");
        }

        Ok(())
    }

    /// Checks that no member changes its disk id in one step. Late responses from the old incarnation would otherwise
    /// count for the new incarnation.
    fn check_disk_ids_unchanged(&self, before: &Self) -> Result<(), &'static str> {
        for (id, member) in &self.members {
            let Some(old_disk) = before.disk_of(*id) else { continue };
            if old_disk != member.disk && old_disk != WILDCARD_DISK_ID {
                return Err("a node must be removed before its disk id changes");
            }
        }
        Ok(())
    }

    /// Checks that this configuration either keeps the voters of `before`, or is a valid joint configuration that
    /// changes them.
    fn check_voters_change_jointly(&self, before: &Self) -> Result<(), &'static str> {
        let new_voters = self.voter_ids();
        let old_voters = before.voter_ids();

        if new_voters.is_empty() {
            return Err("the last voter cannot leave");
        }
        if new_voters == old_voters {
            return if self.is_joint() { Err("joint, but no voter changes") } else { Ok(()) };
        }

        if before.is_static() {
            return Err("the voters need their disk ids before they can change");
        }
        if self.outgoing != before.incoming_voters() {
            return Err("voters change only by joint consensus");
        }

        // A demoted voter may hold entries that never committed, and would later refuse its vote to every candidate
        // without them.
        if old_voters.iter().any(|id| !new_voters.contains(id) && self.members.contains_key(id)) {
            return Err("a voter is removed, not made a learner");
        }

        // A new voter must first have had the chance to catch up.
        if new_voters.iter().any(|id| !before.members.contains_key(id)) {
            return Err("a voter must have been a learner");
        }

        Ok(())
    }

    /// Returns the ids of the incoming voters.
    fn voter_ids(&self) -> BTreeSet<NodeId> {
        self.voters().map(|incarnation| incarnation.id).collect()
    }
}

#[cfg(test)]
mod tests;
