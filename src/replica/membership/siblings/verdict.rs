//! Decides what a restored node does about one other restored cluster: serve, wait or stop.
//!
//! Of several [siblings](crate::replica::membership::siblings), only the one with the highest [rank](Rank) should go
//! on. [`judge`] applies that rule with two precautions:
//!
//! - A node stops only for a working sibling that dials it. No member dials a restore that merely tests a backup,
//!   so that restore is never drawn into the real cluster.
//! - A node gives up its data only if that is known to lose nothing.
//!
//! Where the two clusters cannot settle the matter safely, the node waits for the operator.
//!
//! # Relations
//!
//! Tells from a peer's handshake how its restored cluster is related to this node's restored cluster.
//!
//! A restore gives the new cluster a new id, and records the id of the original cluster, its *parent*. It also raises
//! the configuration's `era`, which thus counts the restores. Clusters with the same parent and era are siblings.
//!
//! ```text
//! era 0        A
//!             / \
//! era 1      B   C      B and C are siblings.
//!            |
//! era 2      D          D and C were restored separately too, but have different parents.
//! ```
//!
//! A cluster and its own parent, such as D and B, do not count here. They are left to `admission::fencing`.
//!
//! # Ranks
//!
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

use crate::raft::membership::configuration::ClusterUuid;
use crate::replica::membership::admission::PeerAdmission;
use crate::replica::membership::lineage::log_recency_key;
use crate::replica::membership::peers::PeerHandshake;
use crate::wire::restored::{RestoredClusterInfo, RestoredClusterStage};

/// What this node does about another restored cluster. The variants are ordered from the mildest to the most severe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Verdict {
    /// This node may serve.
    Serve,
    /// This node waits, because the other cluster is expected to stop.
    AwaitOtherCluster,
    /// This node waits, because an operator must decide.
    AwaitOperator,
    /// This node stops, and the other cluster goes on.
    Stop(Stop),
}

/// What becomes of the data of a node that stops. The variants are ordered like those of [`Verdict`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stop {
    /// The node keeps its data, because it was restored from a newer source than the other cluster.
    KeepNewerSource,
    /// The node keeps its data, because it has writes of its own.
    KeepWrites,
    /// The node sets its data aside, and joins the other cluster at its next start.
    GiveWay,
}

/// Whether the other cluster dials this node, which shows that its operator has listed this node's address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DialsUs {
    /// This node knows of no call.
    Never,
    /// The calls have stopped.
    Formerly,
    /// The latest call was within the last few seconds.
    Now,
}

/// Returns what this node, `ours`, does about the cluster `other`.
pub(super) fn judge(ours: RestoredNode, other: Relation, dials_us: DialsUs) -> Verdict {
    match other {
        Relation::Sibling(theirs) if theirs.rank() < ours.rank() => {
            judge_lower_sibling(ours, theirs, dials_us)
        }
        Relation::Sibling(theirs) => judge_higher_sibling(ours, theirs, dials_us),
        // Such clusters cannot be ranked, and clients that list the same addresses would reach both.
        Relation::OtherParent | Relation::NeverRestored if ours.has_writes() => Verdict::Serve,
        Relation::OtherParent | Relation::NeverRestored => Verdict::AwaitOperator,
    }
}

/// Returns what this node does about a sibling that it outranks.
fn judge_lower_sibling(ours: RestoredNode, theirs: RestoredNode, dials_us: DialsUs) -> Verdict {
    // A sibling that serves and never dials this node does not know that it is outranked, and will not stop.
    if theirs.may_have_acknowledged_writes() && dials_us == DialsUs::Never {
        return Verdict::AwaitOperator;
    }

    if ours.has_writes() { Verdict::Serve } else { Verdict::AwaitOtherCluster }
}

/// Returns what this node does about a sibling that outranks it.
fn judge_higher_sibling(ours: RestoredNode, theirs: RestoredNode, dials_us: DialsUs) -> Verdict {
    // A node that has no leader, or is a sole voter's learner, does not represent a working cluster. It may be left
    // over from an earlier restore that has lost its quorum too.
    if !theirs.info.represents_cluster {
        return if ours.has_writes() { Verdict::Serve } else { Verdict::AwaitOperator };
    }

    // This node may be a test of a backup, which must not be drawn into a cluster that does not list it.
    if dials_us != DialsUs::Now {
        return Verdict::AwaitOperator;
    }

    // The sibling goes on. This node gives way only if the sibling has all of its data.
    if ours.has_writes() {
        return Verdict::Stop(Stop::KeepWrites);
    }
    let (Some(our_source), Some(their_source)) = (ours.source_recency(), theirs.source_recency()) else {
        return Verdict::AwaitOperator;
    };
    if our_source > their_source {
        return Verdict::Stop(Stop::KeepNewerSource);
    }
    Verdict::Stop(Stop::GiveWay)
}

/// What another cluster is to this node's cluster.
#[derive(Clone, Copy, Debug)]
pub(super) enum Relation {
    /// The cluster is a sibling, and this node of it has described its restore.
    Sibling(RestoredNode),
    /// The cluster has another parent or era.
    OtherParent,
    /// The cluster was not restored, and is not the one that this cluster was restored from.
    NeverRestored,
}

impl Relation {
    /// Returns whether the cluster is a sibling that may have acknowledged writes.
    pub(super) fn is_sibling_that_may_have_acknowledged_writes(&self) -> bool {
        match self {
            Self::Sibling(node) => node.may_have_acknowledged_writes(),
            Self::OtherParent | Self::NeverRestored => false,
        }
    }
}

impl PeerAdmission {
    /// Returns whether this node is the only voter of a restored cluster.
    pub(in crate::replica::membership) fn is_restored_sole_voter(&self) -> bool {
        self.log.newest.era > 0 && self.is_only_voter()
    }

    /// Returns the peer's cluster id if the peer's cluster and this node's cluster were restored separately: both were
    /// restored, and neither from the other.
    pub(super) fn separately_restored_cluster_id(&self, contact: &PeerHandshake) -> Option<ClusterUuid> {
        let ours = &self.log.newest;
        let their_parent = contact.extension().parent_id;
        let their_id = contact.handshake.cluster_id()?;

        // The cluster name comes from the certificate authority. Unlike the cluster id, it survives a restore.
        let has_our_name = contact.hello().cluster == self.local.hello.cluster;
        let is_peer_restored = their_parent.is_some() || contact.hello().restored_info().is_some();
        let are_both_restored = ours.era > 0 && is_peer_restored;
        if !has_our_name || !are_both_restored {
            return None;
        }

        let is_our_cluster = ours.cluster_id() == Some(their_id);
        let is_our_parent = ours.restored_from_cluster_id() == Some(their_id);
        let is_our_child = their_parent == ours.cluster_id();
        if is_our_cluster || is_our_parent || is_our_child { None } else { Some(their_id) }
    }

    /// Returns the peer's cluster id if that cluster was never restored, and is not the original of this node's restore.
    pub(super) fn unrelated_cluster_id(&self, contact: &PeerHandshake) -> Option<ClusterUuid> {
        let ours = &self.log.newest;
        let is_peer_restored =
            contact.extension().parent_id.is_some() || contact.hello().restored_info().is_some();
        let is_related = |id| [ours.cluster_id(), ours.restored_from_cluster_id()].contains(&Some(id));
        contact.handshake.cluster_id().filter(|id| ours.era > 0 && !is_peer_restored && !is_related(*id))
    }

    /// Returns the relation to a peer whose cluster was restored separately, or is unrelated.
    pub(super) fn relation_to(&self, contact: &PeerHandshake) -> Relation {
        match contact.hello().restored_info() {
            Some(info) if self.has_same_parent(contact) => {
                Relation::Sibling(RestoredNode { id: contact.id, info })
            }
            None if self.unrelated_cluster_id(contact).is_some() => Relation::NeverRestored,
            Some(_) | None => Relation::OtherParent,
        }
    }

    /// Returns whether the peer's cluster is a sibling of this node's cluster.
    pub(in crate::replica::membership) fn has_same_parent(&self, contact: &PeerHandshake) -> bool {
        if self.separately_restored_cluster_id(contact).is_none() {
            return false;
        }

        let ours = &self.log.newest;
        let has_our_parent = contact.extension().parent_id == ours.restored_from_cluster_id();
        let has_our_era = contact.hello().restored_info().is_none_or(|info| info.era == ours.era);
        (has_our_parent || may_hide_parent(contact)) && has_our_era
    }
}

/// Returns whether the peer may have left its parent out of the handshake. A sole voter of release 0.8.0 does so
/// whenever it dials.
fn may_hide_parent(contact: &PeerHandshake) -> bool {
    let has_peer_dialled = contact.dialled_address.is_none();
    has_peer_dialled && contact.extension().parent_id.is_none()
}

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
    pub(in crate::replica::membership) fn restored_info(&self) -> Option<RestoredClusterInfo> {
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
            base: self.restore_lineage().map(|lineage| lineage.base),
            has_served: self.restore_lineage().is_none_or(|lineage| lineage.has_served),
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
