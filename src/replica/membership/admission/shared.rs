//! Shares the *admission state*, from which handshakes are built and checked, with the network.
//!
//! The network answers handshakes without waiting for the replica, so it holds an immutable copy of that state.
//! [`SharedAdmission`] owns the original, and knows when the copy is out of date:
//!
//! 1. Any code reads the state through `Deref`, and changes it through the methods of [`SharedAdmission`].
//! 2. `Membership::refresh_from_raft` later calls [`SharedAdmission::update_suspension`] and
//!    [`SharedAdmission::publish`], which do nothing unless the state has changed.
//!
//! These two calls also cache two answers that every Raft message needs, and that take a pass over all peers to find.

use std::ops::Deref;
use std::sync::Arc;

use raftmap_storage::types::NodeId;

use super::{AdmissionLogSummary, PeerAdmission};
use crate::replica::effects::MembershipEffects;
use crate::replica::membership::peers::Peer;
use crate::wire::hello::MemberHello;

/// The current admission state, with the answers that are cached from it.
#[derive(Debug)]
pub(in crate::replica::membership) struct SharedAdmission {
    /// The state. The network shares this value, so the first change after `publish` makes a copy.
    state: Arc<PeerAdmission>,
    /// Whether `state` may have changed since the network got its copy.
    needs_publishing: bool,
    /// Whether this node is *suspended*: it takes no part in Raft, because another process runs from a copy of its data
    /// directory.
    is_suspended: bool,
    /// The connected peers whose data directories the cluster has replaced.
    replaced_peers: Vec<NodeId>,
}

impl SharedAdmission {
    /// Wraps a state that the network has not been given yet.
    pub(in crate::replica::membership) fn new(state: PeerAdmission) -> Self {
        Self {
            state: Arc::new(state),
            needs_publishing: true,
            is_suspended: false,
            replaced_peers: Vec::new(),
        }
    }

    /// Returns the current state in the form that can be shared.
    pub(in crate::replica::membership) fn as_arc(&self) -> &Arc<PeerAdmission> {
        &self.state
    }

    /// Returns the state for a change, and notes that the network needs a new copy.
    pub(super) fn make_mut(&mut self) -> &mut PeerAdmission {
        self.needs_publishing = true;
        Arc::make_mut(&mut self.state)
    }

    /// Sets whether this node has had no leader for longer than elections take.
    pub(in crate::replica::membership) fn set_is_stranded(&mut self, is_stranded: bool) {
        if self.is_stranded != is_stranded {
            self.make_mut().is_stranded = is_stranded;
        }
    }

    /// Sets the bytes of memory that this node may use.
    pub(in crate::replica::membership) fn set_memory(&mut self, memory: Option<u64>) {
        self.make_mut().memory = memory;
    }

    /// Replaces the facts about the log, if they have changed.
    #[inline]
    pub(in crate::replica::membership) fn set_log(&mut self, log: AdmissionLogSummary) {
        if !self.log.is_same_as(&log) {
            self.make_mut().log = log;
        }
    }

    /// Returns this node's hello for a change.
    pub(in crate::replica::membership) fn hello_mut(&mut self) -> &mut MemberHello {
        &mut Arc::make_mut(&mut self.make_mut().local).hello
    }

    /// Returns a peer's record for a change. Adds the record if the peer is unknown.
    pub(in crate::replica::membership) fn peer_mut(&mut self, id: NodeId) -> &mut Peer {
        let PeerAdmission { peers, log, .. } = self.make_mut();
        peers.get_or_insert(id, &log.newest)
    }

    /// Returns whether this node was suspended at the last `update_suspension`.
    #[inline]
    pub(in crate::replica::membership) fn is_suspended_cached(&self) -> bool {
        self.is_suspended
    }

    /// Returns whether `peer` was connected from a replaced data directory at the last `publish`.
    #[inline]
    pub(in crate::replica::membership) fn is_replaced_cached(&self, peer: NodeId) -> bool {
        self.replaced_peers.contains(&peer)
    }

    /// Recomputes whether this node is suspended. This is separate from `publish`, because a new suspension closes
    /// connections, and the network's copy should include that change.
    #[inline]
    pub(in crate::replica::membership) fn update_suspension(&mut self) {
        if self.needs_publishing {
            self.is_suspended = self.state.is_refused_duplicate();
        }
    }

    /// Gives the network a new copy, if the state has changed.
    pub(in crate::replica::membership) fn publish(&mut self, effects: &mut impl MembershipEffects) {
        if self.needs_publishing {
            self.needs_publishing = false;
            self.replaced_peers = self.state.peers_on_unlisted_disks().collect();
            effects.publish_handshake_admission_state(&self.state);
        }
    }
}

impl Deref for SharedAdmission {
    type Target = PeerAdmission;

    #[inline]
    fn deref(&self) -> &PeerAdmission {
        &self.state
    }
}
