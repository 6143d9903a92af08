//! The memory limits and disk capacities of this node and of its peers.
//!
//! Every voter holds the whole map, so the default [quota](crate::replica::bounds::quota) follows from the smallest
//! voter. Peers report their memory limits in their handshakes. They report their disks in *table reports*, which
//! describe their [tables](crate::replica::tables). The file `PEERS` keeps both figures, so that a voter still counts
//! while it is down.

use raftmap_storage::types::NodeId;

use super::Membership;
use crate::replica::effects::MembershipEffects;
use crate::replica::sizes::MEMBER_MEMORY_MIN;

impl Membership {
    /// Returns the peers to which this node has a connection.
    pub fn connected_peers(&self) -> impl Iterator<Item = NodeId> {
        self.admission.peers.connected().map(|peer| peer.id)
    }

    /// Returns whether this node has a connection to `peer`.
    pub fn is_connected_peer(&self, peer: NodeId) -> bool {
        self.admission.peers.connected().any(|connected| connected.id == peer)
    }

    /// Returns the size of a peer's disk in bytes, according to the peer's last report.
    pub fn peer_disk_size(&self, peer: NodeId) -> Option<u64> {
        self.admission.peers.get(peer)?.last_start?.disk_space
    }

    /// Returns the last reported memory limit and the id of each voter that has a limit. A voter that is down is
    /// included, because the map must fit when that voter returns.
    pub fn voter_memory_limits(&self) -> impl Iterator<Item = (u64, NodeId)> {
        let admission = &self.admission;

        // `PEERS` may hold a limit from release 0.3.0 that is too small for a member to run in. Ignore such
        // limits, unless this node itself runs below the minimum.
        let lowest_plausible =
            if admission.memory().is_some_and(|own| own < MEMBER_MEMORY_MIN) { 0 } else { MEMBER_MEMORY_MIN };

        admission.log.newest.voters().filter_map(move |voter| {
            let memory = self.memory_limit_of(voter.id)?;
            (memory >= lowest_plausible).then_some((memory, voter.id))
        })
    }

    /// Returns the last reported memory limit of this node or of a peer, in bytes.
    pub fn memory_limit_of(&self, node: NodeId) -> Option<u64> {
        if node == self.node_id() {
            self.own_memory_limit()
        } else {
            self.admission.peers.get(node)?.memory_limit()
        }
    }

    /// Returns the bytes of memory that this node may use, as of the last check.
    pub fn own_memory_limit(&self) -> Option<u64> {
        self.admission.memory()
    }

    /// Records this node's memory limit, and tells the connected peers if the limit has changed.
    pub(super) fn set_own_memory_limit(&mut self, memory: Option<u64>, effects: &mut impl MembershipEffects) {
        if self.admission.memory() != memory {
            self.admission.set_memory(memory);
            for peer in self.admission.peers.connected() {
                self.resend_handshake(peer, effects);
            }
        }
    }
}
