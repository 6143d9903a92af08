//! The memory and the disk space of this node and of its peers, from which the default quota follows.

use raftmap_storage::types::NodeId;

use super::Membership;
use super::peers::PeerHandshake;
use crate::config::MEMBER_MEMORY_MIN;
use crate::node::core::effects::MembershipEffects;
use crate::raft::Incarnation;

impl Membership {
    /// The connected peers that take reports of tables.
    pub fn peers_accepting_table_reports(&self) -> impl Iterator<Item = NodeId> {
        let takes_them =
            |peer: &&PeerHandshake| peer.extension().is_some() && peer.hello().protocol_max.allows_tables();
        let own = self.admission.local.hello.protocol_max;
        self.admission
            .peers
            .connected()
            .filter(takes_them)
            .filter(move |_| own.allows_tables())
            .map(|peer| peer.id)
    }

    /// Whether `peer` is one of those.
    pub fn accepts_table_reports(&self, peer: NodeId) -> bool {
        self.peers_accepting_table_reports().any(|connected| connected == peer)
    }

    /// Whether this node has a connection to `peer`.
    pub fn is_connected_peer(&self, peer: NodeId) -> bool {
        self.admission.peers.connected().any(|connected| connected.id == peer)
    }

    /// The bytes that a peer's disk has for tables, as it has last reported them.
    pub fn peer_table_capacity(&self, peer: NodeId) -> Option<u64> {
        self.admission.peers.get(peer)?.last_start?.disk_space
    }

    /// The smallest memory of a voter, and that voter.
    pub fn smallest_voter_memory(&self) -> Option<(u64, NodeId)> {
        self.voter_memory_limits().min()
    }

    /// The memory of each voter that has a limit, as it has last reported it. One that is down must fit when it returns.
    pub fn voter_memory_limits(&self) -> impl Iterator<Item = (u64, NodeId)> {
        let admission = &self.admission;
        // Release 0.3.0 reports any number that it is given, also one in which no member runs, unless this one does.
        let least =
            if admission.memory.is_some_and(|own| own < MEMBER_MEMORY_MIN) { 0 } else { MEMBER_MEMORY_MIN };
        let of = move |voter: Incarnation| self.memory_limit_of(voter.id).filter(|memory| *memory >= least);
        admission.log.newest.voters().filter_map(move |voter| Some((of(voter)?, voter.id)))
    }

    /// The memory limit of this node or of a peer, as it has last reported it.
    pub fn memory_limit_of(&self, node: NodeId) -> Option<u64> {
        if node == self.node_id() {
            self.own_memory_limit()
        } else {
            self.admission.peers.get(node)?.memory_limit()
        }
    }

    /// The memory that this node may use, as it was last looked up.
    pub fn own_memory_limit(&self) -> Option<u64> {
        self.admission.memory
    }

    pub(super) fn set_own_memory_limit(&mut self, memory: Option<u64>, host: &mut impl MembershipEffects) {
        if self.admission.memory != memory {
            self.admission_mut().memory = memory;
            for peer in self.admission.peers.connected() {
                self.resend_handshake(peer, host);
            }
        }
    }
}
