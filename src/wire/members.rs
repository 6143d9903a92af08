//! The membership of a cluster and the health of its members, as one member reports them.
//!
//! [`Members`] and [`NodeInfo`] are the responses to the client requests of the same names. They are also part of the
//! public API.
//!
//! At cluster version 1 a member is just a node id. From version 2 on, it is a node
//! id together with one data directory, so a node whose directory was lost must be added again.

use raftmap_storage::types::DiskId;
use serde::{Deserialize, Serialize};

use super::tagged;
use crate::codec::deserialize_at_most;
use crate::codec::fields::tagged_fields;
use crate::codec::text::Text;
use crate::kv::Limits;
use crate::raft::membership::configuration::BAN_LIST_MAX;

pub use crate::raft::membership::configuration::{Address, CLUSTER_VERSION, Incarnation, MEMBERS_MAX};
pub use crate::raft::membership::request::{AdminError, AdminRequest, JoinRequest, JoinerWantedRole};

/// The members of a cluster, as one member reports them. Only the leader knows the health of the others.
///
/// Watch [`tolerates`](Self::tolerates): 0 means that the next failure stops the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Members {
    /// The node id of the reporting member.
    pub node: u64,
    /// The leader's node id, as far as the reporting member knows.
    pub leader: Option<u64>,
    /// The features that the cluster offers to clients. At level 1 the membership is fixed and writes wait, because
    /// the voters of an old log have not all answered yet. Otherwise the level is 2.
    #[doc(alias("cluster_version"))]
    pub level: u16,
    /// The restore epoch: how many times the cluster was restored from a copy.
    #[doc(alias("epoch"))]
    pub era: u32,
    /// The identity of the log's history: the cluster id, followed by the id of the cluster from which it was restored,
    /// if any. It is all zeros before cluster version 2. Logs with different origins are unrelated.
    pub origin: [u8; 32],
    /// The log index of the configuration that this report describes.
    pub index: u64,
    /// How many more voters may fail now while writes go on. `None` from a member that does not lead.
    ///
    /// The leader counts a voter only if it answers a heartbeat sent after the request, from its configured data directory, and
    /// holds everything that was committed by then. The leader waits up to 200 ms for that.
    pub tolerates: Option<u32>,
    /// The members, ordered by id.
    #[serde(deserialize_with = "deserialize_at_most::<MEMBERS_MAX, _, _>")]
    pub members: Vec<MemberStatus>,
    /// What the membership change in progress is waiting for, as text. `None` if no change is in progress.
    #[serde(deserialize_with = "deserialize_optional_text")]
    pub waits_for: Option<String>,
}

tagged_fields!(Members {
    1 => node: u64,
    2 => leader: Option<u64> = None,
    3 => level: u16,
    4 => era: u32 = 0,
    5 => origin: [u8; 32] = [0; 32],
    6 => index: u64,
    7 => tolerates: Option<u32> = None,
    #[serde(with = "tagged::per_member")]
    8 => members: Vec<MemberStatus>,
    #[serde(deserialize_with = "deserialize_optional_text")]
    9 => waits_for: Option<String> = None,
});

/// What one node knows besides its [`NodeStatus`](crate::cluster::NodeStatus) and the [`Members`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct NodeInfo {
    /// What the node is waiting for before it can take part as a member or apply entries, as in its log messages.
    #[serde(deserialize_with = "deserialize_optional_text")]
    pub waits_for: Option<String>,
    /// Why the node has set its data directory aside as corrupt or stale since it started, in order to be rebuilt from
    /// the leader. `None` if it has not.
    #[serde(deserialize_with = "deserialize_optional_text")]
    pub forgot: Option<String>,
    /// The ids of the nodes that an operator has removed. They cannot rejoin until an operator allows it.
    #[serde(deserialize_with = "deserialize_at_most::<BAN_LIST_MAX, _, _>")]
    pub removed: Vec<u64>,
    /// The fingerprints of the certificate keys that have been revoked.
    #[serde(deserialize_with = "deserialize_at_most::<BAN_LIST_MAX, _, _>")]
    pub revoked: Vec<[u8; 32]>,
    /// The cluster's limits. `None` until the node has a log.
    pub limits: Option<Limits>,
    /// The id of the node's own data directory, even if the configuration records another one for its node id.
    pub disk: DiskId,
}

tagged_fields!(NodeInfo {
    #[serde(deserialize_with = "deserialize_optional_text")]
    1 => waits_for: Option<String> = None,
    #[serde(deserialize_with = "deserialize_optional_text")]
    2 => forgot: Option<String> = None,
    #[serde(deserialize_with = "deserialize_at_most::<BAN_LIST_MAX, _, _>")]
    3 => removed: Vec<u64> = Vec::new(),
    #[serde(deserialize_with = "deserialize_at_most::<BAN_LIST_MAX, _, _>")]
    4 => revoked: Vec<[u8; 32]> = Vec::new(),
    5 => limits: Option<Limits> = None,
    6 => disk: DiskId,
});

/// The state of one member, as part of [`Members`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct MemberStatus {
    /// The member's node id.
    pub id: u64,
    /// The id of the member's data directory. `None` at cluster version 1, where any directory with this node id is accepted.
    pub disk: Option<DiskId>,
    /// The member's role.
    pub role: MemberRole,
    /// The member's address, if it is known.
    pub address: Option<Address>,
    /// The milliseconds since the leader last heard from this member, or 0 for the leader itself. `None` if the leader
    /// has not heard from the member in this term, or if the report is not the leader's.
    pub heard_ms: Option<u64>,
    /// The highest log index that is durable on this member, as far as the leader knows.
    pub matched: u64,
}

tagged_fields!(MemberStatus {
    1 => id: u64,
    2 => disk: Option<DiskId> = None,
    3 => role: MemberRole,
    4 => address: Option<Address> = None,
    5 => heard_ms: Option<u64> = None,
    6 => matched: u64 = 0,
});

/// A member's role in the cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub enum MemberRole {
    /// Counts towards election and commit quorums.
    #[default]
    Voter,
    /// Replicates the log, and has no vote.
    Learner,
    /// A learner that is promoted to voter once it has caught up. It keeps this role until the promotion is complete.
    Joining,
    /// A voter that loses its vote when the membership change in progress completes.
    Leaving,
}

impl Members {
    /// Returns whether the configuration names the members' data directories, and has the cluster id.
    pub(crate) fn has_disk_ids(&self) -> bool {
        self.level > 1
    }

    /// Returns the member with the node id `id`.
    pub fn get(&self, id: u64) -> Option<&MemberStatus> {
        self.members.iter().find(|member| member.id == id)
    }

    /// Returns the number of voters. During a membership change, only the members that vote both before and after the
    /// change count.
    pub fn voters(&self) -> usize {
        self.members.iter().filter(|member| member.role == MemberRole::Voter).count()
    }
}

/// Deserializes an optional string by borrowing it from the input and then copying it. Deserializing a `String`
/// directly would let a forged length cause a large allocation.
fn deserialize_optional_text<'de, D: serde::Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<String>, D::Error> {
    Ok(Option::<Text>::deserialize(deserializer)?.map(|text| text.0))
}
