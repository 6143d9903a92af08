//! What all threads of a node share.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use raftmap_storage::types::{DiskId, NodeId};

use super::clients::Clients;
use super::fault::Fault;
use super::inbox::Inbox;
use crate::raft::roster::Roster;
use crate::wire::members::About;

/// See the module's description.
#[derive(Debug, Default)]
pub struct Shared {
    /// Whatever may happen to the replica.
    pub inbox: Inbox,
    /// Who is connected.
    pub clients: Clients,
    /// The members that are connected.
    pub members: Mutex<BTreeMap<NodeId, Connected>>,
    /// The node is to end as by a kill: nothing is flushed, nobody is told.
    pub crashed: AtomicBool,
    /// What keeps this node from its seat, and why it needs a new one.
    pub about: Mutex<About>,
    fault: Mutex<Option<Fault>>,
    rosters: Mutex<Option<Rosters>>,
}

/// A member by the hello of its connection.
#[derive(Clone, Copy, Debug)]
pub struct Connected {
    /// From which disk it speaks.
    pub disk: DiskId,
    /// The newest protocol that it speaks.
    pub speaks: u32,
    /// Where it is connected.
    pub address: SocketAddr,
}

/// The roster by this node's log.
#[derive(Clone, Debug)]
pub struct Rosters {
    /// The newest, committed or not.
    pub newest: Arc<Roster>,
    /// The newest that cannot be taken back.
    pub settled: Arc<Roster>,
}

impl Shared {
    /// The member that is connected under this id.
    pub fn connected(&self, member: NodeId) -> Option<Connected> {
        lock(&self.members).get(&member).copied()
    }

    /// Remembers why the node stops by itself. The first reason counts.
    pub fn set_fault(&self, fault: Fault) {
        lock(&self.fault).get_or_insert(fault);
    }

    /// Stops the node for this reason, once everyone who waits is answered.
    pub fn stop_for(&self, fault: Fault) {
        self.set_fault(fault);
        self.inbox.close();
    }

    /// The roster, once the log was read.
    pub fn rosters(&self) -> Option<Rosters> {
        lock(&self.rosters).clone()
    }

    /// How often its log was restored, once it has one.
    pub fn era(&self) -> Option<u32> {
        let rosters = self.rosters().filter(|rosters| !rosters.settled.members.is_empty());
        rosters.map(|rosters| rosters.settled.era)
    }

    /// The cluster id, once this node knows that it is committed.
    pub fn cluster_id(&self) -> Option<crate::raft::roster::ClusterUuid> {
        self.rosters()?.settled.cluster_id()
    }

    /// What the log says when it was read.
    pub fn set_rosters(&self, rosters: Rosters) {
        *lock(&self.rosters) = Some(rosters);
    }

    /// Another roster counts.
    pub fn set_newest(&self, newest: &Arc<Roster>) {
        lock(&self.rosters).iter_mut().for_each(|rosters| rosters.newest = newest.clone());
    }

    /// Another roster is committed.
    pub fn set_settled(&self, settled: &Arc<Roster>) {
        lock(&self.rosters).iter_mut().for_each(|rosters| rosters.settled = settled.clone());
    }

    /// Why the node stopped by itself, if it did.
    pub fn fault(&self) -> Option<Fault> {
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
