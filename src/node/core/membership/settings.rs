//! The inputs from which a starting node builds its [`Membership`](super::Membership), the state that decides which
//! cluster the node belongs to.
//!
//! [`MembershipSettings`] come from the node's options, and [`RecoveredMembership`] from its data directory. The
//! startup code fills in both, so that `Membership` itself needs no I/O and no randomness.
//!
//! A node *bootstraps* by writing the first entry of a new cluster's log. A *restored* cluster was made from a backup.
//! Names in capitals, such as `CLUSTER`, are small state files beside the log. A *tick* is 10 ms.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use raftmap_storage::types::NodeId;

use super::admission::LocalHandshake;
use super::files::{ClusterRecord, PeerStartRecords};
use super::lineage::RestoreLineage;
use crate::raft::entry::BootstrapEntry;
use crate::raft::membership::configuration::ClusterUuid;
use crate::raft::membership::request::JoinerWantedRole;
use crate::wire::cluster::CommittedEntryFingerprint;

/// The membership settings that a node starts with.
#[derive(Clone, Debug)]
pub struct MembershipSettings {
    /// The parts of this node's handshake that come from its settings.
    pub local: LocalHandshake,
    /// The address of this node's socket, or `None` if the node has no network.
    pub listen: Option<SocketAddr>,
    /// The ids in the list of members that the node was started with. Empty if it has no such list.
    pub listed: BTreeSet<NodeId>,
    /// The data directory's path, for messages.
    pub dir: String,
    /// The role that this node requests when it joins: voter or learner.
    pub wanted_role: JoinerWantedRole,
    /// The first log entry, if the node bootstraps from its command line.
    pub bootstrap: BootstrapEntry,
    /// The unit of the wait for missing initial members. Outside tests, the longest election timeout.
    pub wait_unit_ticks: u32,
    /// A random cluster id, in case this node is the one to propose it.
    pub random_cluster_id: ClusterUuid,
    /// The ticks for which the only voter of a restored cluster waits for answers from its peers' addresses before it
    /// serves.
    pub startup_wait_ticks: u32,
}

/// The state that a node finds in its data directory at startup, besides the log.
#[derive(Clone, Debug, Default)]
pub struct RecoveredMembership {
    /// The content of `CLUSTER`, which exists once the node has heard of a cluster.
    pub cluster_record: Option<ClusterRecord>,
    /// The committed entry that the file `COMMIT` names, if the log has that entry.
    pub commit_mark: Option<CommittedEntryFingerprint>,
    /// The content of `PEERS`: the data directory that each peer used when it was last met.
    pub last_starts: PeerStartRecords,
    /// The files that were set aside so that the leader could rebuild this node, if any.
    pub quarantine: Option<QuarantinedFiles>,
    /// Whether the entries that are not applied yet hold a client's command.
    pub has_writes: bool,
    /// Whether this start has bootstrapped the log, with no other voter.
    pub bootstrapped_alone: bool,
    /// How new the backup was from which this log was restored, and whether the log has had a write since. This is the
    /// file `LINEAGE`, brought up to date with the log. Only a member of a restored cluster has that file.
    pub lineage: Option<RestoreLineage>,
}

/// The files of a corrupt or stale log that were *quarantined*: moved to the folder `damaged`.
#[derive(Clone, Copy, Debug)]
pub struct QuarantinedFiles {
    /// The cluster id in the quarantined files, if it can still be read.
    pub cluster_id: Option<ClusterUuid>,
    /// The quarantined `LINEAGE`, if the files belong to a restored cluster.
    pub lineage: Option<RestoreLineage>,
}
