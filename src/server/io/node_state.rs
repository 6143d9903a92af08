//! The state that all threads of a node share.
//!
//! The replica's own state belongs to one task. Whatever another thread needs is here instead: the inbox through which
//! it reaches the replica, the connected clients and peers, what the replica has published, and whether and why the
//! node is stopping.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use raftmap_storage::types::{DiskId, NodeId};
use tokio::sync::watch;

use crate::clerk::connection::inline::CallerThreadReplica;
use crate::clerk::connection::shelf::LentMapCell;
use crate::raft::membership::configuration::ClusterUuid;
use crate::replica::membership::PeerAdmission;
use crate::replica::stop::StopReason;
use crate::server::io::clients::ConnectedClients;
use crate::server::io::inbox::{Inbox, InboxLimits};
use crate::server::io::signals::FaultCell;
use crate::server::io::timings::LatencyHistograms;
use crate::server::io::views::Views;
use crate::wire::client::{Leadership, ServerHistory, ServerTiming, ServerWelcome};
use crate::wire::members::NodeInfo;
use crate::wire::software::LoadedAuthorities;

/// The state that the replica, the network and the background threads share.
#[derive(Debug, Default)]
pub struct SharedNodeState {
    /// The replica's inputs.
    pub inbox: Inbox,
    /// The directory of a temporary map. It is deleted when the last thread or handle drops this state.
    pub temporary_dir: std::sync::OnceLock<tempfile::TempDir>,
    /// The connected clients.
    pub clients: ConnectedClients,
    /// The connected peers. The network's threads need them before the replica has processed the handshake.
    pub connected_peers: Mutex<BTreeMap<NodeId, ConnectedPeer>>,
    /// Whether the node must end as if it were killed: nothing is flushed, and no peer or client is notified.
    pub crashed: AtomicBool,
    /// Whether a blocking caller is running the replica on its own thread, to propose its own write.
    pub(crate) is_run_by_caller: AtomicBool,
    /// Whether the replica has waited for five seconds in a write that it makes on its own thread. It answers no
    /// request meanwhile, so the log thread sets this for the monitors.
    pub(crate) is_inline_write_hanging: watch::Sender<bool>,
    /// The replica of a private map, for the threads that may run it in place of its task.
    pub(crate) inline_replica: std::sync::OnceLock<std::sync::Weak<dyn CallerThreadReplica>>,
    /// Whether a graceful stop has begun.
    pub is_stopping: AtomicBool,
    /// The part of the node's description that its start has found: why the old log was set aside, if it was.
    pub node_info: Mutex<NodeInfo>,
    /// The certificate authorities of the identity in use.
    pub authorities: Mutex<LoadedAuthorities>,
    /// The latencies that the replica has recorded.
    pub latency_histograms: LatencyHistograms,
    /// Holds the [lent map](crate::kv::LentMap), which the client in this process reads.
    pub(crate) shelf: Arc<LentMapCell>,
    /// The views from which the guests of a shared map read. They are set before the replica starts, or never.
    pub(crate) views: std::sync::OnceLock<Arc<Views>>,
    /// Why the node has stopped by itself, if it has.
    pub(crate) fault: FaultCell,
    /// The rules for accepting peers that the replica has last published.
    admission: Mutex<Option<Arc<PeerAdmission>>>,
    /// The leaderships of the committed entries, as the replica has last published them.
    leaderships: Mutex<Arc<[Leadership]>>,
    /// Rises after each change of `admission` or `leaderships`.
    welcome_revision: AtomicU64,
}

/// A connected member, as its hello describes it.
#[derive(Clone, Copy, Debug)]
pub struct ConnectedPeer {
    /// The id of the member's data directory.
    pub disk: DiskId,
}

impl SharedNodeState {
    /// Creates the state of a node whose inbox has these limits.
    pub fn new(limits: InboxLimits) -> Self {
        Self { inbox: Inbox::new(limits), ..Self::default() }
    }

    /// Returns a copy of the histogram for one kind of latency. Reads of the lent map bypass the replica, and count
    /// with a latency of zero.
    #[cfg(feature = "metrics")]
    pub(crate) fn latencies(
        &self,
        kind: crate::replica::effects::LatencyKind,
    ) -> crate::server::io::timings::Histogram {
        let is_read = matches!(kind, crate::replica::effects::LatencyKind::Read);
        let lent_map_reads = if is_read { self.shelf.reads_served() } else { 0 };
        self.latency_histograms.histogram_for(kind).with_zero_latencies(lent_map_reads)
    }

    /// Returns the member that is connected under this node id, if any.
    pub fn connected_peer(&self, member: NodeId) -> Option<ConnectedPeer> {
        lock(&self.connected_peers).get(&member).copied()
    }

    /// Records why the node stops by itself. Only the first reason is kept.
    pub fn set_fault(&self, fault: StopReason) {
        self.fault.set(fault);
    }

    /// Stops the node for this reason. The replica still responds to all pending requests.
    pub fn stop_with_fault(&self, fault: StopReason) {
        self.set_fault(fault);
        self.close();
    }

    /// Closes the inbox, which ends the replica's task, and stops reads from the lent map and the views.
    pub fn close(&self) {
        self.shelf.end_all_loans();
        if let Some(views) = self.views.get() {
            views.close();
        }
        self.inbox.close();
    }

    /// Returns the latest rules for accepting peers. Returns `None` only before the replica has published any.
    pub fn admission(&self) -> Option<Arc<PeerAdmission>> {
        lock(&self.admission).clone()
    }

    /// Publishes the rules by which the network answers handshakes.
    pub fn set_admission(&self, admission: &Arc<PeerAdmission>) {
        *lock(&self.admission) = Some(admission.clone());
        self.welcome_revision.fetch_add(1, Ordering::Release);
    }

    /// Publishes the leaderships of the committed entries.
    pub fn set_leaderships(&self, leaderships: &Arc<[Leadership]>) {
        *lock(&self.leaderships) = leaderships.clone();
        self.welcome_revision.fetch_add(1, Ordering::Release);
    }

    /// Returns a number that rises whenever the result of [`welcome`](Self::welcome) may have changed.
    #[inline]
    pub fn welcome_revision(&self) -> u64 {
        self.welcome_revision.load(Ordering::Acquire)
    }

    /// Returns what this node, which has the id `node`, now tells a client about itself.
    pub fn welcome(&self, node: NodeId, timing: ServerTiming) -> ServerWelcome {
        let admission = self.admission();
        let admission = admission.as_deref();
        let history = ServerHistory {
            restored_from: admission.and_then(PeerAdmission::restored_from_cluster_id),
            leaderships: lock(&self.leaderships).clone(),
        };

        let era = admission.and_then(PeerAdmission::restore_epoch).unwrap_or(0);
        ServerWelcome { node, era, cluster: admission.and_then(PeerAdmission::cluster_id), timing, history }
    }

    /// Returns the restore epoch, which rises each time the cluster is restored from a backup. Returns `None` while the
    /// log is empty.
    pub fn restore_epoch(&self) -> Option<u32> {
        lock(&self.admission).as_ref()?.restore_epoch()
    }

    /// Returns the cluster id, or `None` until this node knows that the id is committed.
    pub fn cluster_id(&self) -> Option<ClusterUuid> {
        lock(&self.admission).as_ref()?.cluster_id()
    }

    /// Returns why the node has stopped by itself, or `None` if it has not.
    pub fn fault(&self) -> Option<StopReason> {
        self.fault.get()
    }
}

/// Stops the node when dropped. Each essential thread owns one, so that its panic cannot leave a half-working node that
/// still leads.
pub struct NodeGuard(pub Arc<SharedNodeState>);

impl Drop for NodeGuard {
    fn drop(&mut self) {
        self.0.close();
    }
}

/// Locks `mutex`, ignoring poisoning. The data under a node's mutexes is consistent at every step, and a panic stops
/// the node anyway.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
