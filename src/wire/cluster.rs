//! Which cluster a node belongs to, and the request by which `raftmap init` bootstraps one.

use raftmap_storage::types::{DiskId, Position};
use serde::{Deserialize, Serialize};

use crate::codec::deserialize_at_most;
use crate::raft::Incarnation;
use crate::raft::membership::configuration::{Address, MEMBERS_MAX};

pub use crate::raft::membership::configuration::ClusterUuid;

/// Which cluster a node belongs to, or why it has none yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ClusterInfo {
    /// The node's id.
    pub node: u64,
    /// The id of its data directory.
    pub disk: DiskId,
    /// The cluster id, once the node knows that it is committed.
    pub cluster_id: Option<ClusterUuid>,
    /// How far the node is on its way into a cluster.
    pub state: BootstrapState,
    /// The node has members on other hosts, and its command line would bootstrap a second cluster if the data
    /// directories were lost. `--join` rules that out.
    pub advises_join: bool,
    /// The node was started with `--learner`, and asks for no vote.
    pub is_learner: bool,
}

/// How far a node is on its way into a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum BootstrapState {
    /// The log is empty, the node was started with `--join`, and it has heard of no cluster.
    AwaitsInit,
    /// The log is empty, and the node was started without `--join`: it bootstraps a cluster with its peers.
    AwaitsPeers,
    /// The log is empty, and the node has heard of a cluster: it never bootstraps one.
    AwaitsLeader,
    /// `init` has bootstrapped a cluster on this node. The cluster serves once all initial members vote.
    Initializing,
    /// The node has a log.
    HasLog,
}

/// One initial member of a cluster that `init` bootstraps.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InitialMember {
    /// The node, and the data directory that `init` found empty.
    pub incarnation: Incarnation,
    /// Where `init` reached it.
    pub address: Address,
}

/// Asks a node to bootstrap a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterInitRequest {
    /// All initial members, the receiver among them: the request counts for that one data directory.
    #[serde(deserialize_with = "deserialize_at_most::<MEMBERS_MAX, _, _>")]
    pub members: Vec<InitialMember>,
}

/// Identifies an entry that a node knew to be committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommittedEntryFingerprint {
    /// The entry's index and term.
    pub position: Position,
    /// Its checksum: a term may have been used twice where a data directory was rolled back.
    pub checksum: u32,
}
