//! Decides which callers a node admits while it is *empty*, which means that it has no log.
//!
//! A *caller* is a peer that has dialled this node. An empty node has no cluster id to compare, and the first process
//! to connect under a node id keeps the connection. A trial restore or a stray node could therefore shut a real member
//! out, or fill this node with the wrong log. Two rules prevent that:
//!
//! 1. A caller's cluster must list this node's id as a member.
//! 2. Once this node has found a cluster by dialling its own configured addresses, it refuses callers of other
//!    clusters.

use std::collections::BTreeMap;

use super::{HandshakeRefusal, HandshakeRefusalCause, PeerAdmission};
use crate::node::core::effects::MembershipEffects;
use crate::node::core::membership::Membership;
use crate::node::core::membership::peers::PeerHandshake;
use crate::raft::membership::configuration::{ClusterUuid, MEMBERS_MAX};

/// The ticks after which a cluster that was not reached again is forgotten (20 s).
const DIALLED_CLUSTER_TTL_TICKS: u64 = 2_000;

/// The clusters that an empty node has recently reached by dialling, each with the tick of the latest dial.
pub(in crate::node::core::membership) type DialledClusters = BTreeMap<ClusterUuid, u64>;

impl PeerAdmission {
    /// Refuses a caller if this node is empty, and the caller's cluster does not list this node as a member.
    pub(super) fn check_listed_by_caller(&self, contact: &PeerHandshake) -> Result<(), HandshakeRefusal> {
        let is_unlisted = contact.extension().is_some_and(|extension| extension.receiver.disk.is_none());
        if self.log.has_log() || contact.hello().cluster_id_fingerprint().is_none() || !is_unlisted {
            return Ok(());
        }

        Err(HandshakeRefusalCause::Uninvited.with_message(format!(
            "node {} is empty, and no member of the cluster of node {}: it joins that cluster only if it finds it at an address in \
             `NodeOptions::join`",
            self.local.hello.node, contact.id
        )))
    }

    /// Refuses a caller if this node is empty, and has found only other clusters than the caller's at its own
    /// addresses.
    pub(super) fn check_cluster_was_dialled(&self, contact: &PeerHandshake) -> Result<(), HandshakeRefusal> {
        let is_decided =
            !self.log.has_log() && !self.dialled_clusters.is_empty() && contact.dialled_address.is_none();
        match contact.handshake.cluster_id().filter(|id| is_decided && !self.dialled_clusters.contains_key(id)) {
            Some(id) => Err(HandshakeRefusalCause::OtherCluster.with_message(format!(
                "node {} is empty, and finds another cluster at its addresses than that of node {} (cluster {id})",
                self.local.hello.node, contact.id
            ))),
            None => Ok(()),
        }
    }

    /// Returns whether the network must report the peer that answers each dial, even if no connection results. An empty
    /// node needs this to find its cluster, and a restored node to find other restored clusters.
    pub fn must_identify_peers(&self) -> bool {
        !self.log.has_log() || self.is_restored_sole_voter() || self.has_restored_caller
    }
}

impl Membership {
    /// Records the cluster of a peer that this node has dialled and would admit. Does nothing once this node has a log.
    pub(in crate::node::core::membership) fn record_dialled_cluster(
        &mut self,
        contact: &PeerHandshake,
        host: &mut impl MembershipEffects,
    ) {
        let has_room = !self.admission.log.has_log() && self.admission.dialled_clusters.len() < MEMBERS_MAX;
        let Some(id) = contact.handshake.cluster_id() else { return };
        if !has_room {
            return;
        }

        // A newly found cluster may displace callers that were admitted earlier.
        let now = self.now_tick;
        if self.admission_mut().dialled_clusters.insert(id, now).is_none() {
            self.recheck_connections(host);
        }
    }

    /// Forgets each cluster that was not dialled recently and has no connected member.
    pub(in crate::node::core::membership) fn expire_dialled_clusters(&mut self) {
        let is_gone = |id: &ClusterUuid, at: u64| {
            let is_of_it = |peer: &PeerHandshake| peer.handshake.cluster_id() == Some(*id);
            self.now_tick >= at + DIALLED_CLUSTER_TTL_TICKS && !self.admission.peers.connected().any(is_of_it)
        };
        let gone: Vec<ClusterUuid> = self
            .admission
            .dialled_clusters
            .iter()
            .filter(|(id, at)| is_gone(id, **at))
            .map(|(id, _)| *id)
            .collect();

        for id in gone.iter() {
            _ = self.admission_mut().dialled_clusters.remove(id);
        }
    }
}
