//! The addresses that this node dials, and their order.

use std::collections::BTreeMap;

use raftmap_storage::types::NodeId;

use super::PeerAdmission;
use crate::raft::Incarnation;
use crate::raft::membership::configuration::{Address, WILDCARD_DISK_ID};

pub(in crate::node::core::membership) fn can_be_dialled(address: &Address) -> bool {
    address.socket().is_none_or(|socket| !socket.ip().is_unspecified() && socket.port() > 0)
}

impl PeerAdmission {
    /// The addresses of each member, in the order in which they are dialled. Without a log: those of the command line.
    pub fn addresses_to_dial(&self) -> BTreeMap<NodeId, Vec<&Address>> {
        let configured = &self.local.peers;
        let configuration = &self.log.newest;
        if !self.log.has_log() {
            return configured.iter().map(|(id, address)| (*id, vec![address])).collect();
        }
        let of_member = |id: &NodeId, logged: Option<_>| {
            // A node that has moved may be a copy, whose log lists the addresses of the original cluster.
            let ordered = if self.advertises_new_address() {
                [configured.get(id), logged]
            } else {
                [logged, configured.get(id)]
            };
            let mut addresses: Vec<&Address> = ordered.into_iter().flatten().collect();
            addresses.dedup();
            addresses
        };
        configuration
            .members_and_leaving_voters()
            .map(|(id, member)| (*id, of_member(id, member.address.as_ref())))
            .collect()
    }

    /// Whether to dial all `--join` addresses even though a peer is connected: that peer may be unable to lead, or a restored
    /// sibling may be at another.
    pub fn dials_all_seed_addresses(&self) -> bool {
        !self.log.has_leader() || self.is_restored_sole_voter() || self.has_restored_caller
    }

    /// The addresses to dial whichever node is there.
    pub fn seed_addresses(&self) -> &[Address] {
        &self.seed_addresses
    }

    /// The address that a connected peer advertises, if that can be dialled.
    pub(in crate::node::core::membership) fn advertised_address_of(
        &self,
        peer: Incarnation,
    ) -> Option<&Address> {
        let contact = self
            .connected_peer(peer.id)
            .filter(|contact| [contact.hello().disk, WILDCARD_DISK_ID].contains(&peer.disk))?;
        Some(&contact.extension()?.process.address).filter(|address| can_be_dialled(address))
    }

    /// Whether the configuration has another address for this node than the one that it advertises.
    pub(in crate::node::core::membership) fn advertises_new_address(&self) -> bool {
        let own = &self.local.process.address;
        let listed = self.log.newest.member(self.local.hello.node);
        can_be_dialled(own)
            && listed.and_then(|member| member.address.as_ref()).is_some_and(|listed| listed != own)
    }
}
