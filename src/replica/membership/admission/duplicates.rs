//! Finds out that this process is a duplicate, and keeps it out of Raft.
//!
//! If an operator copies a data directory and starts the copy, two processes run with the same node id and the same
//! [disk id](crate::replica::membership::peers). Each would vote in the member's name, so one must stand back. Only a
//! random *process id* tells the two apart, and they learn of each other only through their peers.
//!
//! For example, node 1 runs, and its copy starts:
//!
//! 1. The copy dials node 2, whose handshake says that it is already connected to another process of node 1.
//! 2. The copy refuses node 2 (`SecondProcess`), and takes no part in Raft from then on.
//! 3. The copy refuses node 3 as well (`Suspended`). Otherwise the original could form a quorum with node 2, and the
//!    copy another quorum with node 3.
//!
//! A `contact` is a peer's handshake together with its connection. Its hello
//! has what the peer knows about this node in the field `receiver`.

use super::replacement::ConnectionChoice;
use super::{HandshakeRefusal, HandshakeRefusalCause, PeerAdmission};
use crate::raft::membership::configuration::Address;
use crate::replica::membership::peers::PeerHandshake;

impl PeerAdmission {
    /// Returns whether this process stands back, because a voter is connected to another process of its data directory.
    pub fn is_refused_duplicate(&self) -> bool {
        self.peers.iter().any(|(_, peer)| peer.is_refused_for(HandshakeRefusalCause::SecondProcess))
    }

    /// Refuses the peer if this process must stand back for another process of its data directory.
    pub(super) fn check_not_duplicate_process(
        &self,
        contact: &PeerHandshake,
    ) -> Result<(), HandshakeRefusal> {
        let id = self.local.hello.node;

        // Step 2 of the example: this peer reports the other process.
        if let Some(first) = self.other_process_reported_by(contact)
            && self.is_trusted_voter(contact)
            && self.is_likely_the_copy(contact)
        {
            return Err(HandshakeRefusalCause::SecondProcess.with_message(format!(
                "node {id} runs twice, from one data directory and its copy: node {} is connected to the process at {first}, which \
                 keeps its place; if both still run, stop this process, the copy: stopping the other can end both, since the copy \
                 is stale by then",
                contact.id
            )));
        }

        // Step 3: another peer has reported the other process. A peer that has moved may stay all the same, because it
        // runs from a copied or moved data directory too, and is not the original member.
        let is_refused_elsewhere = self.peers.iter().any(|(other, peer)| {
            other != contact.id && peer.is_refused_for(HandshakeRefusalCause::SecondProcess)
        });
        if is_refused_elsewhere && !self.has_peer_moved(contact) {
            return Err(HandshakeRefusalCause::Suspended
                .with_message(format!("another process of node {id} is connected to a voter")));
        }

        Ok(())
    }

    /// Returns the address of another process of this node's data directory, if the peer is connected to one.
    fn other_process_reported_by<'a>(&self, contact: &'a PeerHandshake) -> Option<&'a Address> {
        let (process, disk) = contact.hello().receiver.connected.as_ref()?;
        let is_duplicate = *disk == self.local.hello.disk && process.id != self.local.hello.process.id;
        is_duplicate.then_some(&process.address)
    }

    /// Returns whether the peer is a voter whose report counts.
    fn is_trusted_voter(&self, contact: &PeerHandshake) -> bool {
        // A second process of the peer is refused anyway. It may be a copy that is connected to a copy of this node.
        if let Some(existing) = self.connected_peer(contact.id)
            && matches!(self.choose_connection(existing, contact), ConnectionChoice::KeepExisting(_))
        {
            return false;
        }

        self.log.newest.has_vote(contact.incarnation())
    }

    /// Returns whether this process, rather than the other, is taken for the copy: it has only just started, or is not
    /// at the address that the peer's configuration lists for it.
    fn is_likely_the_copy(&self, contact: &PeerHandshake) -> bool {
        let listed = contact.hello().receiver.address.as_ref();
        let has_moved = listed.is_some_and(|listed| *listed != self.local.hello.process.address);
        has_moved || self.log.is_in_startup_check
    }

    /// Returns whether the peer advertises another address than this node's configuration lists for it.
    fn has_peer_moved(&self, contact: &PeerHandshake) -> bool {
        let listed = self.log.newest.member(contact.id).and_then(|member| member.address.as_ref());
        listed.is_some_and(|listed| *listed != contact.hello().process.address)
    }
}
