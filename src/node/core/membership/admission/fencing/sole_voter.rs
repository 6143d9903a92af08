//! Recognizes a node that is the only voter by its own log, but in fact belongs to a larger cluster.
//!
//! A sole voter needs no other vote, so it would accept writes beside that cluster. It is therefore *fenced*: it stops,
//! and keeps its files. The mistake comes about in two ways:
//!
//! - The node runs on a stale copy of its data directory, from the time before its cluster gained voters.
//! - The node has lost its data directory, and has begun a new log alone.
//!
//! A sole voter has no other voter's address to dial, so the handshake of any peer counts, whichever side has dialled.

use crate::node::core::membership::admission::{HandshakeRefusal, HandshakeRefusalCause, PeerAdmission};
use crate::node::core::membership::peers::PeerHandshake;
use crate::wire::hello::DiskIdPrefix;

impl PeerAdmission {
    /// Returns whether this node is the only voter in its newest configuration.
    pub(in crate::node::core::membership) fn is_only_voter(&self) -> bool {
        let configuration = &self.log.newest;
        let own = self.incarnation();

        // Check the disk id too. A new data directory starts from a snapshot, in which an earlier directory of the same
        // node id may be the only voter.
        configuration.has_vote(own)
            && configuration.voters().chain(configuration.outgoing()).all(|voter| voter.id == own.id)
    }
}

/// Fences this node if the peer shows that its data directory is a stale copy.
pub(super) fn check_not_stale(
    admission: &PeerAdmission,
    contact: &PeerHandshake,
) -> Result<(), HandshakeRefusal> {
    let is_stale = admission.is_only_voter() && has_cluster_grown(admission, contact);
    if !is_stale {
        return Ok(());
    }

    let own = admission.local.hello.node;
    let peer = contact.id;
    Err(HandshakeRefusalCause::Fenced.with_message(format!(
        "node {own} is the only voter by its own log, but node {peer} has a later configuration with other voters: the \
         data directory of node {own} is a stale copy; start it with its current one, or with a new one and `NodeOptions::join`"
    )))
}

/// Returns whether the peer is of this node's cluster, and has committed a later configuration with several voters that
/// lists this node.
fn has_cluster_grown(admission: &PeerAdmission, contact: &PeerHandshake) -> bool {
    let Some(extension) = contact.extension() else { return false };
    let Some(their_cluster) = contact.handshake.cluster_id() else { return false };
    let is_our_cluster = admission.log.tentative_cluster_id() == Some(their_cluster);

    // Compare the log positions of the two configurations. The peer reports a position only if it has several voters.
    let Some(theirs) = extension.multi_voter_configuration else { return false };
    let ours = admission.log.newest_position();
    let is_later = (theirs.term, theirs.index) > (ours.term, ours.index);

    // The peer's configuration must list this node at its present address. A copy of the cluster that has grown
    // elsewhere has recorded another address first, and must not fence the original.
    let lists_our_address = extension.receiver.address.as_ref() == Some(&admission.local.process.address);

    is_our_cluster && is_later && lists_our_address
}

/// Fences this node if it has begun a new log alone since it started, although the peer knows it as a member with
/// another data directory. The peer must belong to an unrelated cluster.
pub(super) fn check_not_member_elsewhere(
    admission: &PeerAdmission,
    contact: &PeerHandshake,
) -> Result<(), HandshakeRefusal> {
    // A disk id is the random id of a data directory. The peer reports the disk id by which it knows this node.
    let own_disk = DiskIdPrefix::of(admission.local.hello.disk);
    let knows_other_disk = contact.hello().receiver_disk().is_some_and(|disk| disk != own_disk);
    let is_member_elsewhere =
        admission.log.bootstrapped_alone && admission.is_only_voter() && knows_other_disk;
    if !is_member_elsewhere {
        return Ok(());
    }

    let own = admission.local.hello.node;
    let peer = contact.id;
    Err(HandshakeRefusalCause::Fenced.with_message(format!(
        "node {own} began a new log alone, but is a member of the cluster of node {peer}: its volume is lost or not \
         mounted; start it with that volume, or with a new data directory and `NodeOptions::join`"
    )))
}
