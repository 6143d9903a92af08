//! Builds the handshake that this node sends, and decides which peers it admits.
//!
//! Two nodes exchange handshakes before any Raft message. Raft trusts every peer, so this is where a node keeps out
//! peers of other clusters, and finds out that it was itself started on a wrong or copied data directory.
//!
//! A [`PeerAdmission`] is a plain value with everything that these decisions need. The node's main loop keeps the value
//! up to date and gives the network a copy, so that the network answers handshakes without waiting. The main loop then
//! checks each handshake again against its current state.
//!
//! This file holds the state. The submodules follow a connection through its life:
//!
//! 1. `dialling` says which addresses to dial.
//! 2. `outgoing` builds this node's handshake.
//! 3. `checks` admits or refuses the peer's handshake, and lists the submodules that have the single checks.
//! 4. `replacement` decides which connection stays if two connections have the same node id.
//!
//! Two random ids matter throughout: the [cluster id](crate::replica::membership::cluster_id) and the
//! [disk id](crate::replica::membership::peers).

mod callers;
mod checks;
pub(super) mod dialling;
mod duplicates;
mod fencing;
mod log_summary;
mod outgoing;
mod replacement;
mod shared;
pub(super) mod without_id;

use std::collections::BTreeMap;
use std::sync::Arc;

use raftmap_storage::types::NodeId;

use self::callers::DialledClusters;
pub use self::checks::HandshakeRefusal;
pub(super) use self::log_summary::AdmissionLogSummary;
pub(super) use self::shared::SharedAdmission;
use super::peers::{HandshakeRefusalCause, PeerHandshake, PeerTable};
use crate::raft::Incarnation;
use crate::raft::membership::configuration::{Address, ClusterUuid};
use crate::wire::hello::MemberHello;

/// The parts of a node's handshake that come from its settings and its process, and not from its log.
#[derive(Clone, Debug)]
pub struct LocalHandshake {
    /// The hello with the node's ids, process and settings. `outgoing` adds the fields that depend on the log or on the
    /// receiver.
    pub hello: MemberHello,
    /// The members that the command line lists, including this node.
    pub peers: BTreeMap<NodeId, Address>,
    /// The addresses of `--join`, and those of the other nodes in `--peers`.
    pub join: Vec<Address>,
}

/// The state from which handshakes are built and checked. Only `SharedAdmission` changes it.
#[derive(Clone, Debug)]
pub struct PeerAdmission {
    /// This node's identity and command line.
    pub(super) local: Arc<LocalHandshake>,
    /// The current facts about the log.
    pub(super) log: AdmissionLogSummary,
    /// What this node knows about each peer.
    pub(super) peers: PeerTable,
    /// The bytes of memory that this node may use, if it knows of a limit.
    memory: Option<u64>,
    /// The clusters that this node has found at its addresses while its log was empty.
    dialled_clusters: DialledClusters,
    /// Whether this node has had no leader for longer than elections take, so that its configuration may be out of
    /// date.
    is_stranded: bool,
}

impl PeerAdmission {
    /// Creates the admission state of a starting node.
    pub(super) fn new(local: LocalHandshake, log: AdmissionLogSummary, peers: PeerTable) -> Self {
        Self {
            local: Arc::new(local),
            log,
            peers,
            memory: None,
            dialled_clusters: DialledClusters::new(),
            is_stranded: false,
        }
    }

    /// Returns this node's id and disk id.
    pub fn incarnation(&self) -> Incarnation {
        Incarnation { id: self.local.hello.node, disk: self.local.hello.disk }
    }

    /// Returns the cluster id, or `None` until this node knows that the id is committed.
    pub fn cluster_id(&self) -> Option<ClusterUuid> {
        self.log.cluster_id
    }

    /// Returns how often the cluster was restored, or `None` if the log is empty. Users know this number as the
    /// *restore epoch*, and a configuration calls it `era`.
    pub fn restore_epoch(&self) -> Option<u32> {
        self.log.has_log().then_some(self.log.committed.era)
    }

    /// Returns the cluster id and the restore epoch of this node's restored copy, if it holds one. No other process is told them.
    pub fn restored_copy(&self) -> Option<(ClusterUuid, u32)> {
        self.log.restored_copy
    }

    /// Returns the id of the cluster from which this node's cluster was restored, if any.
    pub fn restored_from_cluster_id(&self) -> Option<ClusterUuid> {
        self.log.committed.restored_from_cluster_id()
    }

    /// Returns whether an operator has removed node `id`, and has not allowed it back since.
    pub fn is_removed(&self, id: NodeId) -> bool {
        // `closed` holds the node ids that may not join again.
        self.log.newest.closed.contains(&id)
    }

    /// Returns the bytes of memory that this node may use, if it knows of a limit.
    pub(super) fn memory(&self) -> Option<u64> {
        self.memory
    }

    /// Returns whether this node has found a cluster at its addresses while its log was empty.
    pub(super) fn has_dialled_cluster(&self) -> bool {
        !self.dialled_clusters.is_empty()
    }

    /// Returns the handshake of `peer`, or `None` if the peer is not connected.
    pub(super) fn connected_peer(&self, peer: NodeId) -> Option<&PeerHandshake> {
        self.peers.get(peer)?.handshake_if_connected()
    }

    /// Returns the connected peers that have a log, but in another data directory than the configuration lists for
    /// their node id.
    pub(super) fn peers_on_unlisted_disks(&self) -> impl Iterator<Item = NodeId> {
        let newest = &self.log.newest;
        let is_replaced = |peer: &&PeerHandshake| {
            peer.hello().has_log
                && newest.member(peer.id).is_some()
                && !newest.contains_incarnation(peer.incarnation())
        };
        self.peers.connected().filter(is_replaced).map(|peer| peer.id)
    }
}
