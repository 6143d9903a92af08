//! Checks that a peer belongs to this node's cluster.
//!
//! Each cluster draws a random *cluster id* when it is created or restored from a backup, and a handshake carries that
//! id. Equal ids mean one cluster, and different ids mean two. There are two special cases:
//!
//! - One side has no id yet, or is too old to send it. `legacy` then decides by weaker evidence.
//! - An upgrade has replaced the id, and one side still reports the earlier id. See
//!   [`PeerAdmission::is_id_replaced_by_upgrade`].
//!
//! A `contact` is a peer's handshake together with its connection. The id is in the handshake's *extension*, which
//! releases before 0.3.0 lack. They send only the first part, the *hello*.

use super::{HandshakeRefusal, HandshakeRefusalCause, PeerAdmission, legacy};
use crate::node::core::membership::peers::PeerHandshake;
use crate::raft::membership::configuration::ClusterUuid;
use crate::wire::handshake::{ClusterIdLocation, HandshakeExtension};
use crate::wire::hello::MemberHello;

/// The result of comparing this node's cluster id with a peer's.
#[derive(Clone, Copy, Debug)]
enum IdComparison {
    /// Both nodes belong to one cluster.
    Same,
    /// The nodes belong to two clusters, which have these ids.
    Different { our_id: ClusterUuid, their_id: ClusterUuid },
    /// One side has no id, or does not send it.
    Unknown,
}

impl PeerAdmission {
    /// Refuses a peer of another cluster. `ours` is this node's hello for that peer.
    pub(super) fn check_same_cluster(
        &self,
        contact: &PeerHandshake,
        ours: &MemberHello,
    ) -> Result<(), HandshakeRefusal> {
        match self.compare_cluster_ids(contact) {
            IdComparison::Same => Ok(()),
            IdComparison::Different { our_id, their_id } => {
                Err(self.other_cluster_refusal(contact, our_id, their_id))
            }
            IdComparison::Unknown => legacy::check_same_cluster(self, ours, contact.hello()),
        }
    }

    /// Returns whether the cluster ids show that the peer belongs to this node's cluster. Returns `None` if either side
    /// has no id, or does not send it.
    pub(in crate::node::core::membership) fn is_same_cluster(&self, contact: &PeerHandshake) -> Option<bool> {
        match self.compare_cluster_ids(contact) {
            IdComparison::Same => Some(true),
            IdComparison::Different { .. } => Some(false),
            IdComparison::Unknown => None,
        }
    }

    /// Compares this node's committed cluster id with the id in the peer's handshake.
    fn compare_cluster_ids(&self, contact: &PeerHandshake) -> IdComparison {
        let Some(extension) = contact.extension() else { return IdComparison::Unknown };
        let (Some(our_id), Some((their_id, _))) = (self.log.cluster_id, extension.cluster_id) else {
            return IdComparison::Unknown;
        };

        if our_id == their_id || self.is_id_replaced_by_upgrade(contact, extension) {
            IdComparison::Same
        } else {
            IdComparison::Different { our_id, their_id }
        }
    }

    /// Returns whether two different ids are the earlier and the later id of one cluster. That comes about as follows:
    ///
    /// 1. In the oldest log format, the cluster stores id A in an ordinary log entry (`Entry`).
    /// 2. A leader of release 0.2.0 upgrades the format. It does not understand that entry, and so writes a new id B
    ///    into the configuration (`Replacement`).
    /// 3. A member that lags still reports A, while the others report B.
    ///
    /// The two sides are one cluster if the configuration with B lists the data directory that reports A.
    fn is_id_replaced_by_upgrade(&self, contact: &PeerHandshake, extension: &HandshakeExtension) -> bool {
        use ClusterIdLocation::{Configuration, Entry, Replacement};

        let Some((_, ours)) = self.log.cluster_id_with_location() else { return false };
        let Some((_, theirs)) = extension.cluster_id else { return false };
        match (ours, theirs) {
            // This node reports A. `receiver.disk` is the data directory that the peer's configuration lists for it.
            (Entry, Replacement) => extension.receiver.disk == Some(self.local.hello.disk),
            // The peer reports A, and this node has the configuration with B.
            (Replacement, Entry) => self.log.newest.contains_incarnation(contact.incarnation()),
            (Entry | Configuration | Replacement, _) => false,
        }
    }

    /// Returns the refusal of a peer of another cluster. The advice differs if both clusters were restored from the
    /// same original, their *parent*.
    fn other_cluster_refusal(
        &self,
        contact: &PeerHandshake,
        our_id: ClusterUuid,
        their_id: ClusterUuid,
    ) -> HandshakeRefusal {
        let own = self.local.hello.node;
        let message = if self.has_same_parent(contact) {
            format!(
                "node {} (cluster {their_id}) and node {} (cluster {our_id}) were restored separately, and have different logs: \
                 unless one is a trial, only one of the two clusters may go on",
                contact.id, own
            )
        } else {
            format!(
                "node {} (cluster {their_id}) has the log of another cluster than node {} (cluster {our_id}), and nothing was \
                 touched: one of the two was started on the wrong data directory, or with the wrong addresses",
                contact.id, own
            )
        };
        HandshakeRefusalCause::OtherCluster.with_message(message)
    }
}
