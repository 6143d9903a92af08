//! Who the members of a cluster are and how they do, as one of them knows it.

use raftmap_storage::types::DiskId;
use serde::{Deserialize, Serialize};

use crate::codec::at_most;
use crate::kv::Limits;
use crate::raft::membership::configuration::BARRED_MAX;

pub use crate::raft::membership::configuration::{Address, Incarnation, MEMBERS_MAX};
pub use crate::raft::membership::request::{AdminError, AdminRequest, Joiner, WantedRole};

/// The members of a cluster, as one of them knows them. Only the leader knows how the others do.
///
/// Watch [`tolerates`](Self::tolerates): 0 means that the next failure stops the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Members {
    /// The member that says so.
    pub node: u64,
    /// Who leads, as far as that one knows.
    pub leader: Option<u64>,
    /// The protocol that every member understands. At 1 members cannot change: upgrade them first.
    #[doc(alias("cluster_version"))]
    pub level: u16,
    /// Counts the times that the cluster was restored from a copy.
    #[doc(alias("epoch"))]
    pub era: u32,
    /// Drawn at random when members could first change: logs with different ones have nothing in common. Zeros at
    /// level 1.
    pub origin: [u8; 32],
    /// The place in the log that made them the members.
    pub index: u64,
    /// How many more voters may fail now while writes go on. `None` from a member that does not lead.
    ///
    /// The leader counts a voter only if it answers a heartbeat sent after the request, from its configured disk,
    /// and holds everything that was committed by then. It waits up to 200 ms for that.
    pub tolerates: Option<u32>,
    /// Each of them, by rising ids.
    #[serde(deserialize_with = "at_most::<MEMBERS_MAX, _, _>")]
    pub members: Vec<MemberStatus>,
    /// What a change under way waits for, in words; `None`: there is none under way.
    #[serde(deserialize_with = "words")]
    pub waits_for: Option<String>,
}

/// What one node knows besides its [`NodeStatus`](crate::NodeStatus) and the [`Members`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct NodeInfo {
    /// What keeps it from its seat, in the words of its log.
    #[serde(deserialize_with = "words")]
    pub waits_for: Option<String>,
    /// Why this start set its directory aside, to be filled anew.
    #[serde(deserialize_with = "words")]
    pub forgot: Option<String>,
    /// Nodes that were removed by hand, and may not join before they are allowed to.
    #[serde(deserialize_with = "at_most::<BARRED_MAX, _, _>")]
    pub removed: Vec<u64>,
    /// Fingerprints of the keys that it refuses.
    #[serde(deserialize_with = "at_most::<BARRED_MAX, _, _>")]
    pub revoked: Vec<[u8; 32]>,
    /// The cluster's limits, once it has a log.
    pub limits: Option<Limits>,
    /// The disk that it runs on, whichever the seat of its id belongs to.
    pub disk: DiskId,
}

/// One member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct MemberStatus {
    /// Its id.
    pub id: u64,
    /// The disk to which its seat belongs. `None` at level 1, where any disk of this id has it.
    pub disk: Option<DiskId>,
    /// What it is there for.
    pub role: MemberRole,
    /// Where it is reached.
    pub address: Option<Address>,
    /// Milliseconds since the leader heard it; 0 for the leader itself. `None`: never since it leads, or who
    /// says so does not lead.
    pub heard_ms: Option<u64>,
    /// It has everything up to this place in the log on its disk, as far as the leader knows.
    pub matched: u64,
}

/// What a member is there for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub enum MemberRole {
    /// Its vote and its copies count.
    #[default]
    Voter,
    /// Holds a copy and has no vote.
    Learner,
    /// Gets a vote once it holds enough.
    Joining,
    /// Has a vote until the change that is under way is through.
    Leaving,
}

impl Members {
    pub(crate) fn version(&self) -> crate::raft::Version {
        crate::raft::Version(self.level.into())
    }

    /// The member with this id.
    pub fn get(&self, id: u64) -> Option<&MemberStatus> {
        self.members.iter().find(|member| member.id == id)
    }

    /// How many of them have a vote from now on.
    pub fn voters(&self) -> usize {
        self.members.iter().filter(|member| member.role == MemberRole::Voter).count()
    }
}

/// Borrowed, then copied once: no memory is given for a length that is only claimed.
fn words<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Option<String>, D::Error> {
    Ok(<Option<&'de str>>::deserialize(deserializer)?.map(str::to_owned))
}
