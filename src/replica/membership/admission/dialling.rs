//! Tells the network which addresses to dial, and in which order.
//!
//! There are two kinds of address. A *member's address* is dialled to reach one particular node, and comes from the
//! configuration in the log or from `--peers`. A *seed address* is dialled to reach whichever node is there, and
//! comes from `--join` or `--peers`. Seed addresses let a node find its cluster before it has a configuration, or after the
//! members have moved.

use std::collections::BTreeMap;

use raftmap_storage::types::NodeId;

use super::PeerAdmission;
use crate::raft::Incarnation;
use crate::raft::membership::configuration::{Address, WILDCARD_DISK_ID};

/// Returns whether a peer could dial `address`. That rules out a wildcard IP address and port 0, but allows any DNS
/// name.
pub(in crate::replica::membership) fn can_be_dialled(address: &Address) -> bool {
    match address.socket() {
        Some(socket) => !socket.ip().is_unspecified() && socket.port() > 0,
        None => true,
    }
}

impl PeerAdmission {
    /// Returns the addresses of each member, in the order in which they are dialled. A node without a log has only the
    /// addresses on its command line.
    pub fn addresses_to_dial(&self) -> BTreeMap<NodeId, Vec<&Address>> {
        let configured = &self.local.peers;
        let configuration = &self.log.newest;
        if !self.log.has_log() {
            return configured.iter().map(|(id, address)| (*id, vec![address])).collect();
        }

        // A node that has moved to another address may run from a copy of its data directory. Its log then lists the
        // addresses of the original cluster, so its command line comes first.
        let has_moved = self.advertises_new_address();

        let mut members = BTreeMap::new();
        for (id, member) in configuration.members_and_leaving_voters() {
            let logged = member.address.as_ref();
            let ordered = if has_moved { [configured.get(id), logged] } else { [logged, configured.get(id)] };

            let mut addresses: Vec<&Address> = ordered.into_iter().flatten().collect();
            addresses.dedup();
            members.insert(*id, addresses);
        }
        members
    }

    /// Returns whether to dial all seed addresses even though a peer is connected. A node without a leader may find a
    /// leader at another address.
    pub fn dials_all_seed_addresses(&self) -> bool {
        !self.log.has_leader()
    }

    /// Returns the addresses to dial whichever node is there.
    pub fn seed_addresses(&self) -> &[Address] {
        &self.local.join
    }

    /// Returns the address that a peer advertises in its handshake. `peer` names a node id and one data directory.
    /// Returns `None` if the peer is not connected from that directory, or advertises no address that can be dialled.
    pub(in crate::replica::membership) fn advertised_address_of(
        &self,
        peer: Incarnation,
    ) -> Option<&Address> {
        let contact = self.connected_peer(peer.id)?;
        if peer.disk != contact.hello().disk && peer.disk != WILDCARD_DISK_ID {
            return None;
        }

        let address = &contact.hello().process.address;
        can_be_dialled(address).then_some(address)
    }

    /// Returns whether this node has moved: it advertises another address than the configuration lists for it.
    pub(in crate::replica::membership) fn advertises_new_address(&self) -> bool {
        let Some(member) = self.log.newest.member(self.local.hello.node) else { return false };
        let Some(listed) = &member.address else { return false };

        let advertised = &self.local.hello.process.address;
        listed != advertised && can_be_dialled(advertised)
    }
}
