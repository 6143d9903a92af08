//! Which callers an empty node admits. It has no cluster id to compare, and the first process to connect under a node id keeps that
//! place. So a trial restore or a stray node could shut a member out, or fill this node with its own log.
//!
//! What the node finds by dialling its own addresses counts first. A caller is believed only if it has this node's id as a member,
//! and only while no dial has found another cluster.

use std::collections::BTreeMap;

use super::{HandshakeRefusal, HandshakeRefusalCause, PeerAdmission};
use crate::node::core::effects::MembershipEffects;
use crate::node::core::membership::Membership;
use crate::node::core::membership::peers::PeerHandshake;
use crate::raft::membership::configuration::{ClusterUuid, MEMBERS_MAX};

/// Ticks after which a cluster that was not dialled again may be gone.
const DIALLED_CLUSTER_TTL_TICKS: u64 = 2_000;

/// The clusters that an empty node has dialled lately, and at which tick.
pub(in crate::node::core::membership) type DialledClusters = BTreeMap<ClusterUuid, u64>;

impl PeerAdmission {
    /// Refuses a call to this node, if that is empty, from a cluster that does not have it as a member.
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

    /// Refuses a peer of this node, if that is empty, whose cluster is not the one at this node's own addresses.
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

    /// Whether this node must learn who answers each dial, also where it makes no connection of it.
    pub fn must_identify_peers(&self) -> bool {
        !self.log.has_log() || self.is_restored_sole_voter() || self.has_restored_caller
    }
}

impl Membership {
    /// This node has dialled a peer that it would admit.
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
        let now = self.now_tick;
        if self.admission_mut().dialled_clusters.insert(id, now).is_none() {
            self.recheck_connections(host);
        }
    }

    /// Forgets the clusters that were neither dialled lately nor are connected.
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
