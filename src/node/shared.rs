//! What all threads of a node share.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use raftmap_storage::types::{DiskId, NodeId};

use super::io::clients::Clients;
use super::io::inbox::{Bounds, Inbox};
use super::membership::Admission;
use super::stop::StopReason;
use crate::raft::Version;
use crate::raft::membership::configuration::ClusterUuid;
use crate::wire::members::NodeInfo;

/// See the module's description.
#[derive(Debug, Default)]
pub struct Shared {
    /// Whatever may happen to the replica.
    pub inbox: Inbox,
    /// Who is connected.
    pub clients: Clients,
    /// Who is behind each connection: the network's threads need that before the replica has heard of it.
    pub members: Mutex<BTreeMap<NodeId, Connected>>,
    /// The node is to end as by a kill: nothing is flushed, nobody is told.
    pub crashed: AtomicBool,
    /// Why this start quarantined the log.
    pub node_info: Mutex<NodeInfo>,
    fault: Mutex<Option<StopReason>>,
    admission: Mutex<Option<Arc<Admission>>>,
}

/// A member by the hello of its connection.
#[derive(Clone, Copy, Debug)]
pub struct Connected {
    /// From which disk it speaks.
    pub disk: DiskId,
    /// The newest protocol that it speaks.
    pub max_protocol: Version,
}

impl Shared {
    /// With an inbox of these bounds.
    pub fn new(bounds: Bounds) -> Self {
        Self { inbox: Inbox::new(bounds), ..Self::default() }
    }

    /// The member that is connected under this id.
    pub fn connected(&self, member: NodeId) -> Option<Connected> {
        lock(&self.members).get(&member).copied()
    }

    /// Remembers why the node stops by itself. The first reason counts.
    pub fn set_fault(&self, fault: StopReason) {
        lock(&self.fault).get_or_insert(fault);
    }

    /// Stops the node for this reason, once everyone who waits is answered.
    pub fn stop_for(&self, fault: StopReason) {
        self.set_fault(fault);
        self.inbox.close();
    }

    /// The replica's latest admission. A running node has one.
    pub fn admission(&self) -> Option<Arc<Admission>> {
        lock(&self.admission).clone()
    }

    /// Handshakes are answered from this admission from now on.
    pub fn set_admission(&self, admission: &Arc<Admission>) {
        *lock(&self.admission) = Some(admission.clone());
    }

    /// How often its log was restored, once it has one.
    pub fn era(&self) -> Option<u32> {
        lock(&self.admission).as_ref()?.era()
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

/// Ends the node's threads when its own ends, however it ends: a panic must not leave a leader that cannot
/// hear.
pub struct CloseOnDrop(pub Arc<Shared>);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        self.0.inbox.close();
    }
}

/// Locks, also after a panic elsewhere: what a node's mutexes guard is whole at every step, and the panic
/// ends the node.
pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
