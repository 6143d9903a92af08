//! Tells from a peer's handshake how its restored cluster is related to this node's restored cluster.
//!
//! A restore gives the new cluster a new id, and records the id of the original cluster, its *parent*. It also raises
//! the configuration's `era`, which thus counts the restores. Clusters with the same parent and era are *siblings*.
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

use super::rank::RestoredNode;
use crate::node::core::membership::admission::PeerAdmission;
use crate::node::core::membership::peers::PeerHandshake;
use crate::raft::membership::configuration::ClusterUuid;

/// What a separately restored cluster is to this node's cluster.
#[derive(Clone, Copy, Debug)]
pub(super) enum Relation {
    /// The cluster is a sibling, and this node of it has described its restore.
    Sibling(RestoredNode),
    /// The cluster is a sibling that runs release 0.3.0, whose handshake does not describe the restore.
    LegacySibling,
    /// The cluster has another parent or era.
    OtherParent,
}

impl Relation {
    /// Returns whether the cluster is a sibling that may have acknowledged writes.
    pub(super) fn is_sibling_that_may_have_acknowledged_writes(&self) -> bool {
        match self {
            Self::Sibling(node) => node.may_have_acknowledged_writes(),
            Self::LegacySibling => true,
            Self::OtherParent => false,
        }
    }
}

impl PeerAdmission {
    /// Returns whether this node is the only voter of a restored cluster.
    pub(in crate::node::core::membership) fn is_restored_sole_voter(&self) -> bool {
        self.log.newest.era > 0 && self.is_only_voter()
    }

    /// Returns the peer's cluster id if the peer's cluster and this node's cluster were restored separately: both were
    /// restored, and neither from the other.
    pub(super) fn separately_restored_cluster_id(&self, contact: &PeerHandshake) -> Option<ClusterUuid> {
        let ours = &self.log.newest;
        let their_parent = contact.extension()?.parent_id;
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

    /// Returns the relation to a peer whose cluster was restored separately.
    pub(super) fn relation_to(&self, contact: &PeerHandshake) -> Relation {
        if !self.has_same_parent(contact) {
            return Relation::OtherParent;
        }

        match contact.hello().restored_info() {
            Some(info) => Relation::Sibling(RestoredNode { id: contact.id, info }),
            None => Relation::LegacySibling,
        }
    }

    /// Returns whether the peer's cluster is a sibling of this node's cluster.
    pub(in crate::node::core::membership) fn has_same_parent(&self, contact: &PeerHandshake) -> bool {
        if self.separately_restored_cluster_id(contact).is_none() {
            return false;
        }

        let ours = &self.log.newest;
        let has_our_parent = named_parent(contact) == ours.restored_from_cluster_id();
        let has_our_era = contact.hello().restored_info().is_none_or(|info| info.era == ours.era);
        (has_our_parent || may_hide_parent(contact)) && has_our_era
    }
}

/// Returns the parent that the peer names in its handshake, if any.
fn named_parent(contact: &PeerHandshake) -> Option<ClusterUuid> {
    contact.extension()?.parent_id
}

/// Returns whether the peer may have left its parent out of the handshake. A sole voter does so whenever it dials,
/// because a member of the parent that runs release 0.3.0 would stop for good on seeing that id.
fn may_hide_parent(contact: &PeerHandshake) -> bool {
    let has_peer_dialled = contact.dialled_address.is_none();
    has_peer_dialled && named_parent(contact).is_none()
}
