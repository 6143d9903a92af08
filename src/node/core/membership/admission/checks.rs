//! Admits or refuses a peer, by its handshake.
//!
//! The network checks each new connection. The node's main loop checks the connected peers again when its own state has
//! changed, for example once it has a log. The checks run in this order, and the first refusal counts:
//!
//! 1. The handshake must not prove that this node's own log is wrong (`fencing`).
//! 2. The peer's settings must be compatible, and its release must be able to read this cluster's log.
//! 3. The peer must belong to the same cluster (`same_cluster`).
//! 4. A node without a log admits only the cluster that it is meant to join (`callers`).
//! 5. This process must not be a duplicate of one to which the peer is already connected (`duplicates`).
//!
//! A `contact` is a peer's handshake together with its connection. The handshake consists of the *hello*, which every
//! release sends, and the *extension*, which release 0.3.0 added.

use std::net::SocketAddr;
use std::sync::Arc;

use raftmap_storage::types::NodeId;

use super::{HandshakeRefusal, HandshakeRefusalCause, PeerAdmission};
use crate::node::core::membership::peers::PeerHandshake;
use crate::raft::membership::configuration::Address;
use crate::wire::handshake::Handshake;

impl PeerAdmission {
    /// Combines a peer's handshake with the details of its connection. Drops the extension if this node does not use
    /// extensions.
    pub fn wrap_peer_handshake(
        &self,
        id: NodeId,
        socket: SocketAddr,
        dialled_address: Option<Address>,
        mut handshake: Handshake,
    ) -> PeerHandshake {
        if !self.uses_handshake_extension() {
            handshake.extension = None;
        }
        // Clients are redirected to this address, and may have no IPv6.
        let socket = raftmap_net::listen::unmapped(socket);
        PeerHandshake { id, socket, dialled_address, handshake: Arc::new(handshake) }
    }

    /// Checks whether the peer of a new connection is admitted.
    ///
    /// # Errors
    /// Returns the reason for the refusal, and its consequence for this node.
    pub fn check_new_connection(&self, contact: &PeerHandshake) -> Result<(), HandshakeRefusal> {
        self.recheck_peer(contact)?;

        // If the peer has dialled a node without a log, its cluster must also list that node as a member.
        if contact.dialled_address.is_some() { Ok(()) } else { self.check_listed_by_caller(contact) }
    }

    /// Checks whether a peer may stay connected. These checks apply whichever side has dialled.
    pub(in crate::node::core::membership) fn recheck_peer(
        &self,
        contact: &PeerHandshake,
    ) -> Result<(), HandshakeRefusal> {
        let ours = self.hello_for(contact.id);
        let theirs = contact.hello();

        // Check 1. Only a peer that is who its certificate says, and that has the same certificate authority
        // (`cluster`), is trusted to prove this node wrong.
        if theirs.node == contact.id && theirs.cluster == ours.cluster {
            self.check_not_fenced_by(contact)?;
        }

        // Check 2.
        ours.check_compatible(theirs, contact.id)
            .map_err(|message| HandshakeRefusalCause::Incompatible.with_message(message))?;
        self.check_peer_can_read_log(contact)?;

        // Checks 3 to 5.
        self.check_same_cluster(contact, &ours)?;
        self.check_cluster_was_dialled(contact)?;
        self.check_not_duplicate_process(contact)
    }

    /// Refuses a peer whose release is too old for this cluster's log.
    fn check_peer_can_read_log(&self, contact: &PeerHandshake) -> Result<(), HandshakeRefusal> {
        // A quota, a limit on the map's size, came with the same release as the extension.
        let lacks_extension = contact.extension().is_none();
        if self.log.newest.quota.is_some() && lacks_extension {
            return Err(HandshakeRefusalCause::Incompatible.with_message(format!(
                "this cluster has a quota, which node {} is too old to read: upgrade it",
                contact.id
            )));
        }

        // The *cluster version* is the format of the log. Releases 0.2.0 and 0.3.0 claim to support any version that
        // they find in their logs, so look for other signs:
        // - A peer that can read version 3 (entries with several writes) sends an extension.
        // - A peer that can read version 4 (entries with several transactions) says so in its hello.
        let version = self.log.committed.cluster_version;
        let is_too_old = (version.has_multi_write_spans() && lacks_extension)
            || (version.has_transaction_spans() && !contact.hello().supports_version_4());
        if is_too_old {
            return Err(HandshakeRefusalCause::Incompatible.with_message(format!(
                "this cluster has cluster version {version}, for which node {} is too old: upgrade it",
                contact.id
            )));
        }

        Ok(())
    }
}
