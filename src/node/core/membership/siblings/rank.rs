//! Orders the clusters that were restored from the same original, so that all agree on the one that goes on.
//!
//! A node of a restored cluster describes that cluster in each handshake, as a [`RestoredClusterInfo`]. Both sides
//! compute a [`Rank`] from each description, and the higher rank goes on. A node's rank only rises, so two clusters
//! never both stop in favour of the other.
//!
//! For example, nodes 1 and 2 are restored from one backup. Node 1 ranks higher, by its id. If node 2 has accepted a
//! write before they meet, node 2 ranks higher, by its stage.

use std::cmp::Reverse;

use raftmap_storage::types::NodeId;

use crate::node::core::membership::admission::PeerAdmission;
use crate::node::core::membership::lineage::log_recency_key;
use crate::wire::restored::{RestoredClusterInfo, RestoredClusterStage};

/// The standing of a restored cluster. Ranks are compared field by field, and the first difference decides.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rank {
    /// How far the cluster has come. In rising order: `Untouched`, `Joined` (a member is being added), `Written` (it
    /// has a write), and `Grown` (it has several voters).
    stage: RestoredClusterStage,
    /// How new the restored data was, as a log term and index. `None`, for unknown, ranks lowest.
    source_recency: Option<(u64, u64)>,
    /// Whether the node has ever been open to clients.
    has_served: bool,
    /// The lower node id breaks a tie.
    id: Reverse<NodeId>,
}

/// A node of a restored cluster, as it describes itself in a handshake.
#[derive(Clone, Copy, Debug)]
pub(super) struct RestoredNode {
    pub(super) id: NodeId,
    pub(super) info: RestoredClusterInfo,
}

impl RestoredNode {
    pub(super) fn rank(&self) -> Rank {
        Rank {
            stage: self.info.stage,
            source_recency: self.source_recency(),
            has_served: self.info.has_served,
            id: Reverse(self.id),
        }
    }

    /// Returns how new the restored data was, as a log term and index, or `None` if the node does not know.
    pub(super) fn source_recency(&self) -> Option<(u64, u64)> {
        self.info.base.map(log_recency_key)
    }

    /// Returns whether the node's log may have gained a write since the restore.
    pub(super) fn has_writes(&self) -> bool {
        self.info.stage >= RestoredClusterStage::Written
    }

    /// Returns whether the node's cluster may have acknowledged writes: the node has served, and its cluster works.
    pub(super) fn may_have_acknowledged_writes(&self) -> bool {
        self.info.has_served && self.info.represents_cluster
    }
}

impl PeerAdmission {
    /// Returns this node as its handshakes describe it, or `None` if its cluster was not restored.
    pub(super) fn as_restored_node(&self) -> Option<RestoredNode> {
        Some(RestoredNode { id: self.local.hello.node, info: self.restored_info()? })
    }

    /// Returns what this node reports about its restored cluster in a handshake, or `None` if the cluster was not
    /// restored.
    pub(in crate::node::core::membership) fn restored_info(&self) -> Option<RestoredClusterInfo> {
        // A configuration's `era` counts the restores.
        if self.log.committed.era == 0 {
            return None;
        }

        let stage = self.restored_stage();
        let is_learner_of_sole_voter = !self.is_only_voter() && stage != RestoredClusterStage::Grown;

        // `lineage` is this node's record of the restore. A node without that record may have served.
        Some(RestoredClusterInfo {
            era: self.log.newest.era,
            stage,
            base: self.lineage.map(|lineage| lineage.base),
            has_served: self.lineage.is_none_or(|lineage| lineage.has_served),
            represents_cluster: self.log.has_leader() && !is_learner_of_sole_voter,
        })
    }

    /// Returns how far this node's cluster has come since its restore.
    fn restored_stage(&self) -> RestoredClusterStage {
        let configuration = &self.log.newest;
        if configuration.is_joint() || configuration.voters().count() > 1 {
            return RestoredClusterStage::Grown;
        }

        // The cluster has one voter, and only that voter reports writes. Its learners report `Joined`.
        if !self.is_only_voter() {
            return RestoredClusterStage::Joined;
        }

        if self.may_have_writes_since_restore() {
            RestoredClusterStage::Written
        } else if configuration.members.len() == 1 {
            RestoredClusterStage::Untouched
        } else {
            RestoredClusterStage::Joined
        }
    }
}
