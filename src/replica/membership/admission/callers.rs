//! Decides which callers a node admits while it is *empty*, which means that it has no log.
//!
//! A *caller* is a peer that has dialled this node. An empty node has no cluster id to compare, and the first process
//! to connect under a node id keeps the connection. A stray node, or a restore that only tests a backup, could
//! therefore shut a real member out, or fill this node with the wrong log. Two rules prevent that:
//!
//! 1. A caller's cluster must list this node's id as a member.
//! 2. Once this node has found a cluster by dialling its own configured addresses, it refuses callers of other
//!    clusters.
//!
//! For example, an empty node 3 is started with the address of cluster A. A restored test copy B also lists a node 3,
//! and calls it. Rule 1 admits B, but as soon as node 3 has reached A, rule 2 closes that connection.
//!
//! In the code, a `contact` is a peer's handshake. Its `dialled_address` is `None` if the peer is a caller.

use std::collections::BTreeMap;

use super::{HandshakeRefusal, HandshakeRefusalCause, PeerAdmission, SharedAdmission};
use crate::raft::membership::configuration::{ClusterUuid, MEMBERS_MAX};
use crate::replica::membership::peers::PeerHandshake;

/// The ticks after which a cluster that was not reached again is forgotten (20 s).
const DIALLED_CLUSTER_TTL_TICKS: u64 = 2_000;

/// The clusters that an empty node has recently reached by dialling, each with the tick of the latest dial.
pub(in crate::replica::membership) type DialledClusters = BTreeMap<ClusterUuid, u64>;

impl PeerAdmission {
    /// Applies rule 1: refuses a caller if this node is empty, and the caller's cluster does not list this node as a
    /// member.
    pub(super) fn check_listed_by_caller(&self, contact: &PeerHandshake) -> Result<(), HandshakeRefusal> {
        if self.log.has_log() {
            return Ok(());
        }

        // `receiver.disk` is this node's entry in the caller's configuration.
        let has_cluster = contact.hello().configured_id.is_some();
        let omits_this_node = contact.hello().receiver.disk.is_none();
        let is_stranger = has_cluster && omits_this_node;
        if !is_stranger {
            return Ok(());
        }

        Err(HandshakeRefusalCause::Uninvited.with_message(format!(
            "node {} is empty, and no member of the cluster of node {}: it joins that cluster only if it finds it at an address in \
             `NodeOptions::join`",
            self.local.hello.node, contact.id
        )))
    }

    /// Applies rule 2: refuses a caller if this node is empty, and has found only other clusters than the caller's at
    /// its own addresses.
    pub(super) fn check_cluster_was_dialled(&self, contact: &PeerHandshake) -> Result<(), HandshakeRefusal> {
        let has_found_cluster = !self.log.has_log() && !self.dialled_clusters.is_empty();
        let is_caller = contact.dialled_address.is_none();
        if has_found_cluster
            && is_caller
            && let Some(id) = contact.handshake.cluster_id()
            && !self.dialled_clusters.contains_key(&id)
        {
            return Err(HandshakeRefusalCause::OtherCluster.with_message(format!(
                "node {} is empty, and finds another cluster at its addresses than that of node {} (cluster {id})",
                self.local.hello.node, contact.id
            )));
        }

        Ok(())
    }

    /// Returns whether the network must report the peer that answers each dial, even if no connection results. An empty
    /// node needs this to find its cluster.
    pub fn must_identify_peers(&self) -> bool {
        !self.log.has_log()
    }
}

impl SharedAdmission {
    /// Records the cluster of a peer that this node has dialled and would admit. Does nothing once this node has a log.
    /// Returns whether the cluster is newly recorded.
    pub(in crate::replica::membership) fn record_dialled_cluster(
        &mut self,
        contact: &PeerHandshake,
        now: u64,
    ) -> bool {
        let Some(id) = contact.handshake.cluster_id() else { return false };
        if self.log.has_log() || self.dialled_clusters.len() >= MEMBERS_MAX {
            return false;
        }

        self.make_mut().dialled_clusters.insert(id, now).is_none()
    }

    /// Forgets each cluster that was not dialled recently and has no connected member.
    pub(in crate::replica::membership) fn expire_dialled_clusters(&mut self, now: u64) {
        let mut expired = Vec::new();
        for (id, dialled_at) in &self.dialled_clusters {
            let is_old = now >= dialled_at + DIALLED_CLUSTER_TTL_TICKS;
            if is_old && self.peers.connected().all(|peer| peer.handshake.cluster_id() != Some(*id)) {
                expired.push(*id);
            }
        }

        for id in expired {
            self.make_mut().dialled_clusters.remove(&id);
        }
    }
}
