//! The membership of a cluster and the health of its members, as one member reports them.

use raftmap_storage::types::DiskId;
use serde::{Deserialize, Serialize};

use crate::codec::deserialize_at_most;
use crate::kv::Limits;
use crate::raft::membership::configuration::BAN_LIST_MAX;

pub use crate::raft::membership::configuration::{Address, Incarnation, MEMBERS_MAX};
pub use crate::raft::membership::request::{AdminError, AdminRequest, JoinRequest, JoinerWantedRole};

/// The members of a cluster, as one member reports them. Only the leader knows the health of the others.
///
/// Watch [`tolerates`](Self::tolerates): 0 means that the next failure stops the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Members {
    /// The member that reports this.
    pub node: u64,
    /// The leader, as far as that member knows.
    pub leader: Option<u64>,
    /// What the cluster offers to clients. At 1 the membership is fixed and there are no transactions: upgrade the members first.
    /// It is 2 at cluster version 2 and later; the counter `raft_cluster_version` tells those apart.
    #[doc(alias("cluster_version"))]
    pub level: u16,
    /// The restore epoch: how many times the cluster was restored from a copy.
    #[doc(alias("epoch"))]
    pub era: u32,
    /// The history id, drawn at random on reaching cluster version 2; zeros before. Logs with different origins are unrelated.
    pub origin: [u8; 32],
    /// The log index of this configuration.
    pub index: u64,
    /// How many more voters may fail now while writes go on. `None` from a member that does not lead.
    ///
    /// The leader counts a voter only if it answers a heartbeat sent after the request, from its configured data directory, and
    /// holds everything that was committed by then. The leader waits up to 200 ms for that.
    pub tolerates: Option<u32>,
    /// The members, ordered by id.
    #[serde(deserialize_with = "deserialize_at_most::<MEMBERS_MAX, _, _>")]
    pub members: Vec<MemberStatus>,
    /// What the membership change in progress is waiting for, as text; `None`: no change is in progress.
    #[serde(deserialize_with = "deserialize_optional_text")]
    pub waits_for: Option<String>,
}

/// What one node knows besides its [`NodeStatus`](crate::NodeStatus) and the [`Members`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct NodeInfo {
    /// What the node is waiting for before it can take part as a member or apply entries, as in its log messages.
    #[serde(deserialize_with = "deserialize_optional_text")]
    pub waits_for: Option<String>,
    /// Why this run quarantined its data directory, to be rebuilt from the leader.
    #[serde(deserialize_with = "deserialize_optional_text")]
    pub forgot: Option<String>,
    /// Nodes that an operator removed. They cannot rejoin until an operator allows it.
    #[serde(deserialize_with = "deserialize_at_most::<BAN_LIST_MAX, _, _>")]
    pub removed: Vec<u64>,
    /// Fingerprints of the revoked keys.
    #[serde(deserialize_with = "deserialize_at_most::<BAN_LIST_MAX, _, _>")]
    pub revoked: Vec<[u8; 32]>,
    /// The cluster's limits, once it has a log.
    pub limits: Option<Limits>,
    /// The id of the node's own data directory, even if the configuration records another one for its node id.
    pub disk: DiskId,
}

/// One member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct MemberStatus {
    /// Its id.
    pub id: u64,
    /// The id of the member's data directory. `None` at cluster version 1, where any directory with this node id is accepted.
    pub disk: Option<DiskId>,
    /// Its role.
    pub role: MemberRole,
    /// Its address.
    pub address: Option<Address>,
    /// Milliseconds since the leader heard it; 0 for the leader itself. `None`: never in this term, or not reported by the
    /// leader.
    pub heard_ms: Option<u64>,
    /// The highest log index that is durable on this member, as far as the leader knows.
    pub matched: u64,
}

/// A member's role in the cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub enum MemberRole {
    /// Counts towards election and commit quorums.
    #[default]
    Voter,
    /// Replicates the log, and has no vote.
    Learner,
    /// Is promoted to voter once it has caught up. It keeps this role until that change is complete.
    Joining,
    /// Votes until the membership change in progress completes.
    Leaving,
}

impl Members {
    pub(crate) fn cluster_version(&self) -> crate::raft::Version {
        crate::raft::Version(self.level.into())
    }

    /// The member with this id.
    pub fn get(&self, id: u64) -> Option<&MemberStatus> {
        self.members.iter().find(|member| member.id == id)
    }

    /// The number of voters. During a membership change, that counts only those who vote both before and after it.
    pub fn voters(&self) -> usize {
        self.members.iter().filter(|member| member.role == MemberRole::Voter).count()
    }
}

/// Borrows the string, then copies it, so that a forged length cannot cause an allocation.
fn deserialize_optional_text<'de, D: serde::Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<String>, D::Error> {
    Ok(<Option<&'de str>>::deserialize(deserializer)?.map(str::to_owned))
}
