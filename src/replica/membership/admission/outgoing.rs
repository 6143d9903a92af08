//! Builds the handshake that this node sends to a peer.
//!
//! A handshake has two parts, the *hello* and the *extension*.
//!
//! Both parts describe this node and its log. They also tell the receiver what this node knows about it, above all its
//! [disk id](crate::replica::membership::peers). For example, node 1 tells node 2: "my configuration lists you with
//! disk B, and another process is connected in your name". Node 2 can then tell that it was replaced or copied.

use std::net::SocketAddr;

use raftmap_storage::types::{DiskId, NodeId};

use super::PeerAdmission;
use crate::raft::membership::configuration::WILDCARD_DISK_ID;
use crate::wire::handshake::{Handshake, HandshakeExtension, HandshakeReceiverInfo};
use crate::wire::hello::MemberHello;

impl PeerAdmission {
    /// Builds the handshake for `peer`, whose connection comes from `socket`.
    pub fn handshake_for(&self, peer: NodeId, socket: SocketAddr) -> Handshake {
        Handshake { hello: self.hello_for(peer), extension: self.extension_for(peer, socket) }
    }

    /// Builds the hello for `peer`.
    pub fn hello_for(&self, peer: NodeId) -> MemberHello {
        let hello = self.local.hello.clone().with_log_state(&self.log.newest, &self.log.committed);
        hello.with_receiver_disk(self.known_disk_of(peer))
    }

    /// Returns the disk id by which this node knows `peer`: that in the configuration, or else that with which the peer
    /// last connected.
    fn known_disk_of(&self, peer: NodeId) -> Option<DiskId> {
        match self.log.newest.disk_of(peer) {
            Some(disk) if disk != WILDCARD_DISK_ID => Some(disk),
            Some(_) | None => Some(self.peers.get(peer)?.last_start?.disk),
        }
    }

    /// Builds the extension for the process of `peer` at `socket`.
    fn extension_for(&self, peer: NodeId, socket: SocketAddr) -> HandshakeExtension {
        let log = &self.log;
        let has_several_voters = log.committed.voters().count() > 1;

        HandshakeExtension {
            process: self.local.process.clone(),
            cluster_id: log.cluster_id_with_location(),
            parent_id: log.newest.restored_from_cluster_id(),
            has_writes: log.has_log(),
            awaits_leader: log.awaits_leader,
            multi_voter_configuration: has_several_voters.then_some(log.committed_position()),
            receiver: self.receiver_info(peer, socket),
            memory: self.memory,
        }
    }

    /// Returns what this node knows about the node id `peer`, for a handshake with the process at `socket`.
    fn receiver_info(&self, peer: NodeId, socket: SocketAddr) -> HandshakeReceiverInfo {
        // If another process is connected under that node id, the receiver may be its copy and needs to know.
        let mut connected = None;
        if let Some(existing) = self.connected_peer(peer)
            && existing.socket != raftmap_net::listen::unmapped(socket)
        {
            connected = Some((existing.extension().process.clone(), existing.hello().disk));
        }

        let member = self.log.newest.member(peer);
        HandshakeReceiverInfo {
            is_in_command_line: self.local.peers.contains_key(&peer),
            disk: member.map(|member| member.disk),
            address: member.and_then(|member| member.address.clone()),
            connected,
        }
    }
}
