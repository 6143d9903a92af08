//! Admits or refuses a peer, by its handshake.
//!
//! The network checks each new connection. The node's main loop checks the connected peers again when its own state has
//! changed, for example once it has a log. The checks run in this order, and the first refusal counts:
//!
//! 1. The handshake must not prove that this node's own log is wrong (`fencing`).
//! 2. The peer must be the node that its certificate names, with this cluster's name.
//! 3. The peer must belong to the same cluster (see below).
//! 4. A node without a log admits only the cluster that it is meant to join (`callers`).
//! 5. This process must not be a duplicate of one to which the peer is already connected (`duplicates`).
//!
//! A `contact` is a peer's handshake together with its connection.
//!
//! # The same cluster
//!
//! Checks that a peer belongs to this node's cluster.
//!
//! A handshake carries the [cluster id](crate::replica::membership::cluster_id). Equal ids mean one cluster, and
//! different ids mean two. There are two special cases:
//!
//! - One side has no id yet. `without_id` then decides by weaker evidence.
//! - An upgrade has replaced the id, and one side still reports the earlier id. See
//!   [`PeerAdmission::is_id_replaced_by_upgrade`].
//!
//! # Refusals
//!
//! Describes a refused handshake.
//!
//! A refusal always closes the connection. But the handshake may also have shown that the mistake is on this side: that
//! this node runs on a wrong, stale or copied data directory. A refusal therefore carries a cause, by which
//! `Membership` decides whether this node goes on, pauses or stops.
//!
//! The strongest consequence is that this node is *fenced*: it stops, keeps its files, and refuses to start again.

use std::net::SocketAddr;
use std::sync::Arc;

use raftmap_storage::types::NodeId;

use super::{PeerAdmission, without_id};
use crate::raft::membership::configuration::{Address, ClusterUuid};
use crate::replica::membership::peers::{HandshakeRefusalCause, PeerHandshake};
use crate::wire::hello::{ClusterIdLocation, MemberHello};

/// Why a handshake is refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HandshakeRefusal {
    /// The consequence for this node.
    pub cause: HandshakeRefusalCause,
    /// The reason, for the logs of both sides.
    pub message: String,
}

impl HandshakeRefusalCause {
    /// Returns a refusal with this cause.
    pub(in crate::replica::membership) fn with_message(self, message: impl Into<String>) -> HandshakeRefusal {
        HandshakeRefusal { cause: self, message: message.into() }
    }
}

impl PeerAdmission {
    /// Combines a peer's handshake with the details of its connection.
    pub fn wrap_peer_handshake(
        &self,
        id: NodeId,
        socket: SocketAddr,
        dialled_address: Option<Address>,
        handshake: MemberHello,
    ) -> PeerHandshake {
        // Clients are redirected to this address, and may have no IPv6.
        let socket = raftmap_net::listen::unmapped(socket);
        PeerHandshake { id, socket, dialled_address, handshake: Arc::new(handshake) }
    }

    /// Checks whether the peer of a new connection is admitted.
    ///
    /// # Errors
    /// Returns the reason for the refusal, and its consequence for this node.
    pub fn check_new_connection(&self, contact: &PeerHandshake) -> Result<(), HandshakeRefusal> {
        self.recheck_peer(contact)?;

        // If the peer has dialled a node without a log, its cluster must also list that node as a member.
        if contact.dialled_address.is_some() { Ok(()) } else { self.check_listed_by_caller(contact) }
    }

    /// Checks whether a peer may stay connected. These checks apply whichever side has dialled.
    pub(in crate::replica::membership) fn recheck_peer(
        &self,
        contact: &PeerHandshake,
    ) -> Result<(), HandshakeRefusal> {
        let ours = self.hello_for(contact.id);
        let theirs = contact.hello();

        // A restored copy passes for an empty node, but must not be given another log.
        if self.log.restored_copy.is_some() && theirs.has_log {
            return Err(HandshakeRefusalCause::OtherCluster.with_message(format!(
                "node {own} was restored and waits for init, but node {peer} belongs to a cluster: if node {own} is a trial, \
                 stop it; to let it join that cluster, start it with a new data directory",
                own = ours.node,
                peer = contact.id
            )));
        }

        // Check 1. Only a peer that is who its certificate says, and that has the same certificate authority
        // (`cluster`), is trusted to prove this node wrong.
        if theirs.node == contact.id && theirs.cluster == ours.cluster {
            self.check_not_fenced_by(contact)?;
        }

        // Check 2.
        ours.check_compatible(theirs, contact.id)
            .map_err(|message| HandshakeRefusalCause::Incompatible.with_message(message))?;

        // Checks 3 to 5.
        self.check_same_cluster(contact, &ours)?;
        self.check_cluster_was_dialled(contact)?;
        self.check_not_duplicate_process(contact)
    }
}

/// The result of comparing this node's cluster id with a peer's.
#[derive(Clone, Copy, Debug)]
enum IdComparison {
    /// Both nodes belong to one cluster.
    Same,
    /// The nodes belong to two clusters, which have these ids.
    Different { our_id: ClusterUuid, their_id: ClusterUuid },
    /// One side has no id.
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
            IdComparison::Unknown => without_id::check_same_cluster(self, ours, contact.hello()),
        }
    }

    /// Returns whether the cluster ids show that the peer belongs to this node's cluster. Returns `None` if either side
    /// has no id.
    pub(in crate::replica::membership) fn is_same_cluster(&self, contact: &PeerHandshake) -> Option<bool> {
        match self.compare_cluster_ids(contact) {
            IdComparison::Same => Some(true),
            IdComparison::Different { .. } => Some(false),
            IdComparison::Unknown => None,
        }
    }

    /// Compares this node's committed cluster id with the id in the peer's handshake.
    fn compare_cluster_ids(&self, contact: &PeerHandshake) -> IdComparison {
        let (Some(our_id), Some((their_id, _))) = (self.log.cluster_id, contact.hello().cluster_id) else {
            return IdComparison::Unknown;
        };

        if our_id == their_id || self.is_id_replaced_by_upgrade(contact) {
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
    fn is_id_replaced_by_upgrade(&self, contact: &PeerHandshake) -> bool {
        use ClusterIdLocation::{Configuration, Entry, Replacement};

        let Some((_, ours)) = self.log.cluster_id_with_location() else { return false };
        let Some((_, theirs)) = contact.hello().cluster_id else { return false };
        match (ours, theirs) {
            // This node reports A. `receiver.disk` is the data directory that the peer's configuration lists for it.
            (Entry, Replacement) => contact.hello().receiver.disk == Some(self.local.hello.disk),
            // The peer reports A, and this node has the configuration with B.
            (Replacement, Entry) => self.log.newest.contains_incarnation(contact.incarnation()),
            (Entry | Configuration | Replacement, _) => false,
        }
    }

    /// Returns the refusal of a peer of another cluster.
    fn other_cluster_refusal(
        &self,
        contact: &PeerHandshake,
        our_id: ClusterUuid,
        their_id: ClusterUuid,
    ) -> HandshakeRefusal {
        let own = self.local.hello.node;
        HandshakeRefusalCause::OtherCluster.with_message(format!(
            "node {} (cluster {their_id}) has the log of another cluster than node {own} (cluster {our_id}), and nothing was \
             touched: one of the two was started on the wrong data directory, or with the wrong addresses",
            contact.id
        ))
    }
}
