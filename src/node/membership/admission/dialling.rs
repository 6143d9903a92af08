//! The addresses that this node dials, and their order.

use std::collections::BTreeMap;

use raftmap_storage::types::NodeId;

use super::Admission;
use crate::raft::Incarnation;
use crate::raft::membership::configuration::{ANY_DISK, Address};

pub(in crate::node::membership) fn can_be_dialled(address: &Address) -> bool {
    address.socket().is_none_or(|socket| !socket.ip().is_unspecified() && socket.port() > 0)
}

impl Admission {
    /// The addresses of each member, in the order in which they are dialled. Without a log: those of the command line.
    pub fn addresses_to_dial(&self) -> BTreeMap<NodeId, Vec<&Address>> {
        let (told, configuration) = (&self.own.peers, &self.log.newest);
        if !self.log.has_begun() {
            return told.iter().map(|(id, address)| (*id, vec![address])).collect();
        }
        let of_member = |id: &NodeId, logged: Option<_>| {
            // A node that has moved may be a copy, whose log lists the addresses of the original cluster.
            let ordered = if self.has_moved() { [told.get(id), logged] } else { [logged, told.get(id)] };
            let mut addresses: Vec<&Address> = ordered.into_iter().flatten().collect();
            addresses.dedup();
            addresses
        };
        configuration.named().map(|(id, member)| (*id, of_member(id, member.address.as_ref()))).collect()
    }

    /// Whether to dial all `--join` addresses even though a peer is connected: that peer may be unable to lead, or a restored
    /// sibling may be at another.
    pub fn seeks_peers(&self) -> bool {
        !self.log.has_leader || self.is_restored_alone() || self.is_called
    }

    /// The addresses to dial whichever node is there.
    pub fn addresses_to_seek(&self) -> &[Address] {
        &self.sought
    }

    /// The address that a connected peer advertises, if that can be dialled.
    pub(in crate::node::membership) fn advertised(&self, peer: Incarnation) -> Option<&Address> {
        let contact = self
            .connected(peer.id)
            .filter(|contact| [contact.hello().disk, ANY_DISK].contains(&peer.disk))?;
        Some(&contact.extension()?.process.address).filter(|address| can_be_dialled(address))
    }

    /// Whether the configuration has another address for this node than the one that it advertises.
    pub(in crate::node::membership) fn has_moved(&self) -> bool {
        let (own, listed) = (&self.own.process.address, self.log.newest.member(self.own.hello.node));
        can_be_dialled(own)
            && listed.and_then(|member| member.address.as_ref()).is_some_and(|listed| listed != own)
    }
}
