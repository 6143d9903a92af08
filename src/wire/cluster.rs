//! The messages about a node's cluster: which cluster it belongs to, and the request to bootstrap one.
//!
//! To *bootstrap* a cluster is to write the first entry of its log. Members never do that on their
//! own. `raftmap init` asks each of them for its [`ClusterInfo`], checks that their logs are empty, and then
//! sends a [`ClusterInitRequest`]. A node that was restored reports a [`RestoredCopy`], and gets a [`RestoredCopyRequest`].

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
    /// What the node was restored from, if its state is [`BootstrapState::Restored`].
    #[doc(hidden)]
    pub restored: Option<Box<RestoredCopy>>,
}

#[cfg(test)]
impl ClusterInfo {
    /// A node without a cluster id, on a disk whose id repeats the byte `disk`.
    pub(crate) fn sample(node: u64, disk: u8, state: BootstrapState) -> Self {
        let disk = DiskId([disk; 16]);
        Self { node, disk, cluster_id: None, state, advises_join: false, is_learner: false, restored: None }
    }
}

tagged_fields!(ClusterInfo {
    1 => node: u64,
    2 => disk: DiskId,
    3 => cluster_id: Option<ClusterUuid> = None,
    4 => state: BootstrapState,
    5 => is_learner: bool = false,
    6 => restored: Option<Box<RestoredCopy>> = None,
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
    /// The node has a restored map, and serves nothing yet. Unless it is a single node, it waits for `init`.
    Restored,
}

/// What a restored data directory was made from. The file `RAFTMAP-RESTORED` stores this encoding too.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoredCopy {
    /// The id that the cluster has if it is founded on this copy.
    pub cluster_id: ClusterUuid,
    /// The id of the cluster to which the *sources*, the restored backups or directories, belonged, if they showed one.
    pub source_cluster_id: Option<ClusterUuid>,
    /// The position of the last entry that was restored.
    pub source_end: Position,
    /// Whether damage is known to have cost nothing.
    pub is_complete: bool,
    /// The addresses of the members that the sources list.
    #[serde(deserialize_with = "deserialize_at_most::<MEMBERS_MAX, _, _>")]
    pub source_addresses: Vec<Address>,
}

/// Tells a node what becomes of its restored copy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestoredCopyRequest {
    /// The cluster is founded on this copy, with these initial members.
    Found(#[serde(with = "super::tagged")] ClusterInitRequest),
    /// The cluster is founded on another copy. The node sets its files aside, and joins as an empty node.
    SetAside {
        /// The data directory for which the request is valid.
        disk: DiskId,
        /// The id of the other copy's cluster, if that copy is known to have the same data.
        duplicate_of: Option<ClusterUuid>,
    },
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
