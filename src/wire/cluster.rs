//! The messages about a node's cluster: which cluster it belongs to, and the request to bootstrap one.
//!
//! To *bootstrap* a cluster is to write the first entry of its log. Members never do that on their
//! own. `raftmap init` asks each of them for its [`ClusterInfo`], checks that their logs are empty, and then
//! sends a [`ClusterInitRequest`].

use raftmap_storage::types::{DiskId, Position};
use serde::{Deserialize, Serialize};

use crate::codec::deserialize_at_most;
use crate::codec::fields::tagged_fields;
use crate::raft::Incarnation;
use crate::raft::membership::configuration::{Address, MEMBERS_MAX};

pub use crate::raft::membership::configuration::ClusterUuid;

/// Which cluster a node belongs to, or why it has none yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ClusterInfo {
    /// The node's id.
    pub node: u64,
    /// The random id of the node's data directory.
    pub disk: DiskId,
    /// The cluster id, which is drawn at random at each bootstrap and restore. `None` until the node knows that the id
    /// is committed.
    pub cluster_id: Option<ClusterUuid>,
    /// How far the node is on its way into a cluster.
    pub state: BootstrapState,
    /// Always `false`.
    pub advises_join: bool,
    /// Whether the node was started with `--learner`, and so does not ask to become a voter.
    pub is_learner: bool,
}

tagged_fields!(ClusterInfo {
    1 => node: u64,
    2 => disk: DiskId,
    3 => cluster_id: Option<ClusterUuid> = None,
    4 => state: BootstrapState,
    5 => is_learner: bool = false,
} unsent { advises_join: false });

/// How far a node is on its way into a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum BootstrapState {
    /// The log is empty, and the node has heard of no cluster. It waits for `init` or for a leader.
    AwaitsInit,
    /// No node reports this state.
    AwaitsPeers,
    /// The log is empty, and the node has heard of a cluster. It waits for that cluster's leader, and never bootstraps.
    AwaitsLeader,
    /// `init` has bootstrapped a cluster on this node. The cluster serves once all initial members vote.
    Initializing,
    /// The node has a log.
    HasLog,
}

/// One initial member of a cluster that `init` bootstraps.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InitialMember {
    /// The node's id, and the id of the data directory that `init` found empty.
    pub incarnation: Incarnation,
    /// The address at which `init` reached the node.
    pub address: Address,
}

/// Asks a node to bootstrap a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterInitRequest {
    /// All initial members, including the receiver. The request is valid only for the receiver's data directory that is
    /// named here.
    #[serde(deserialize_with = "deserialize_at_most::<MEMBERS_MAX, _, _>")]
    pub members: Vec<InitialMember>,
}

tagged_fields!(ClusterInitRequest {
    #[serde(deserialize_with = "deserialize_at_most::<MEMBERS_MAX, _, _>")]
    1 => members: Vec<InitialMember>,
});

/// Identifies a log entry that a node knew to be committed, so that another member can check whether its log has the
/// same entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommittedEntryFingerprint {
    /// The entry's index and term.
    pub position: Position,
    /// The checksum of the entry's payload. The position alone is not enough, because a term may have been used twice
    /// if a data directory was rolled back.
    pub checksum: u32,
}
