//! Builds the handshake that this node sends to a peer.
//!
//! The handshake is a [`MemberHello`]. It describes this node and its log. It also tells the receiver what this node knows about it, above all its
//! [disk id](crate::replica::membership::peers). For example, node 1 tells node 2: "my configuration lists you with
//! disk B, and another process is connected in your name". Node 2 can then tell that it was replaced or copied.

use std::net::SocketAddr;

use raftmap_storage::types::{DiskId, NodeId};

use super::PeerAdmission;
use crate::raft::membership::configuration::WILDCARD_DISK_ID;
use crate::wire::hello::{MemberHello, ReceiverInfo};

impl PeerAdmission {
    /// Builds the hello for the process of `peer` whose connection comes from `socket`.
    pub fn handshake_for(&self, peer: NodeId, socket: SocketAddr) -> MemberHello {
        let mut hello = self.hello_for(peer);

        // If another process is connected under that node id, the receiver may be its copy and needs to know.
        if let Some(existing) = self.connected_peer(peer)
            && existing.socket != raftmap_net::listen::unmapped(socket)
        {
            hello.receiver.connected = Some((existing.hello().process.clone(), existing.hello().disk));
        }
        hello
    }

    /// Builds the hello for `peer`, without what depends on the peer's process.
    pub fn hello_for(&self, peer: NodeId) -> MemberHello {
        let log = &self.log;
        let has_several_voters = log.committed.voters().count() > 1;
        let member = log.newest.member(peer);

        MemberHello {
            memory: self.memory,
            has_log: log.has_log(),
            cluster_id: log.cluster_id_with_location(),
            configured_id: log.committed.cluster_id(),
            parent_id: log.newest.restored_from_cluster_id(),
            multi_voter_configuration: has_several_voters.then_some(log.committed_position()),
            receiver: ReceiverInfo {
                disk: member.map(|member| member.disk),
                known_disk: self.known_disk_of(peer).filter(|disk| *disk != WILDCARD_DISK_ID),
                address: member.and_then(|member| member.address.clone()),
                connected: None,
            },
            has_leader: log.has_leader(),
            ..self.local.hello.clone()
        }
    }

    /// Returns the disk id by which this node knows `peer`: that in the configuration, or else that with which the peer
    /// last connected.
    fn known_disk_of(&self, peer: NodeId) -> Option<DiskId> {
        match self.log.newest.disk_of(peer) {
            Some(disk) if disk != WILDCARD_DISK_ID => Some(disk),
            Some(_) | None => Some(self.peers.get(peer)?.last_start?.disk),
        }
    }
}
