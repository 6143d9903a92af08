//! What all threads of a node share.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use raftmap_storage::types::{DiskId, NodeId};

use crate::clerk::NodeFailure;
use crate::clerk::connection::shelf::LentMapCell;
use crate::node::core::membership::PeerAdmission;
use crate::node::core::stop::StopReason;
use crate::node::io::clients::ConnectedClients;
use crate::node::io::inbox::{Inbox, InboxLimits};
use crate::node::monitor::timings::LatencyHistograms;
use crate::raft::Version;
use crate::raft::membership::configuration::ClusterUuid;
use crate::wire::members::NodeInfo;
use crate::wire::software::LoadedAuthorities;

/// The state that the replica, the network and the background threads share.
#[derive(Debug, Default)]
pub struct SharedNodeState {
    /// The replica's inputs.
    pub inbox: Inbox,
    /// The directory of a temporary map, which goes with the last thread and handle.
    pub temporary_dir: std::sync::OnceLock<tempfile::TempDir>,
    /// The connected clients.
    pub clients: ConnectedClients,
    /// The connected peers. The network's threads need them before the replica has processed the handshake.
    pub connected_peers: Mutex<BTreeMap<NodeId, ConnectedPeer>>,
    /// The node must end as if killed: nothing is flushed, and no peer or client is notified.
    pub crashed: AtomicBool,
    /// A graceful stop has begun.
    pub is_stopping: AtomicBool,
    /// Why this start quarantined the log.
    pub node_info: Mutex<NodeInfo>,
    /// The CAs of the identity in use.
    pub authorities: Mutex<LoadedAuthorities>,
    /// The latencies that the replica has recorded.
    pub latency_histograms: LatencyHistograms,
    /// The map, while it is lent to the in-process client.
    pub(crate) shelf: Arc<LentMapCell>,
    /// Why the node stops by itself, for the errors of the in-process client. Set before a call is refused for it.
    pub(crate) failure: NodeFailure,
    fault: Mutex<Option<StopReason>>,
    admission: Mutex<Option<Arc<PeerAdmission>>>,
}

/// A connected member, as its hello describes it.
#[derive(Clone, Copy, Debug)]
pub struct ConnectedPeer {
    /// Its disk id.
    pub disk: DiskId,
    /// The newest protocol version that it supports.
    pub max_protocol: Version,
}

impl SharedNodeState {
    /// With an inbox of these bounds.
    pub fn new(bounds: InboxLimits) -> Self {
        Self { inbox: Inbox::new(bounds), ..Self::default() }
    }

    /// The latencies so far. A read of the lent map has waited for nothing.
    #[cfg(feature = "metrics")]
    pub(crate) fn latencies(
        &self,
        timed: crate::node::core::effects::LatencyKind,
    ) -> crate::node::monitor::timings::Histogram {
        let is_read = matches!(timed, crate::node::core::effects::LatencyKind::Read);
        self.latency_histograms.histogram_for(timed).with_zero_latencies(if is_read {
            self.shelf.reads_served()
        } else {
            0
        })
    }

    /// The member that is connected under this id.
    pub fn connected_peer(&self, member: NodeId) -> Option<ConnectedPeer> {
        lock(&self.connected_peers).get(&member).copied()
    }

    /// Remembers why the node stops by itself. The first reason counts.
    pub fn set_fault(&self, fault: StopReason) {
        self.failure.set(&fault);
        lock(&self.fault).get_or_insert(fault);
    }

    /// Stops the node for this reason, after responding to all pending requests.
    pub fn stop_with_fault(&self, fault: StopReason) {
        self.set_fault(fault);
        self.close();
    }

    /// Takes no more requests, and serves no more reads from the lent map.
    pub fn close(&self) {
        self.shelf.end_all_loans();
        self.inbox.close();
    }

    /// The replica's latest admission. A running node has one.
    pub fn admission(&self) -> Option<Arc<PeerAdmission>> {
        lock(&self.admission).clone()
    }

    /// Handshakes are answered from this admission from now on.
    pub fn set_admission(&self, admission: &Arc<PeerAdmission>) {
        *lock(&self.admission) = Some(admission.clone());
    }

    /// The restore epoch: how often the cluster was restored. `None` while the log is empty.
    pub fn restore_epoch(&self) -> Option<u32> {
        lock(&self.admission).as_ref()?.restore_epoch()
    }

    /// The cluster id, once this node knows that it is committed.
    pub fn cluster_id(&self) -> Option<ClusterUuid> {
        lock(&self.admission).as_ref()?.cluster_id()
    }

    /// Why the node stopped by itself, if it did.
    pub fn fault(&self) -> Option<StopReason> {
        lock(&self.fault).clone()
    }
}

/// Stops the node when the owning thread ends, for any reason: a panic must not leave a leader that receives nothing.
pub struct NodeGuard(pub Arc<SharedNodeState>);

impl Drop for NodeGuard {
    fn drop(&mut self) {
        self.0.close();
    }
}

/// Locks, ignoring poisoning: the data under a node's mutexes is consistent at every step, and the panic stops the node.
pub(in crate::node) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
