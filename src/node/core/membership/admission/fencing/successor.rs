//! Recognizes a *successor*: a cluster that was restored from this node's cluster, and has taken its place.
//!
//! For example, nodes 1 to 3 lose their quorum, and an operator restores a backup on the machine of node 1. Later the
//! old node 3 comes back, dials the address of node 1, and finds the restored cluster there. Node 3 must stop, or the
//! old cluster could regain a quorum and accept writes beside the new one.
//!
//! A restore may also be a mere test of a backup, which must not stop a working cluster. Two conditions guard against
//! that:
//!
//! - The restored cluster must answer at the address of one of this cluster's voters. This module checks that.
//! - This node must have no leader. The code that handles [`HandshakeRefusalCause::Successor`] checks that, and until
//!   then only refuses the peer.

use crate::node::core::membership::admission::{HandshakeRefusal, HandshakeRefusalCause, PeerAdmission};
use crate::node::core::membership::peers::PeerHandshake;

/// Refuses the peer if it belongs to a successor of this node's cluster.
pub(super) fn check(admission: &PeerAdmission, contact: &PeerHandshake) -> Result<(), HandshakeRefusal> {
    let is_successor =
        is_restored_from_us(admission, contact) && admission.was_dialled_at_voter_address(contact);
    if !is_successor {
        return Ok(());
    }

    let own = admission.local.hello.node;
    let peer = contact.id;
    Err(HandshakeRefusalCause::Successor.with_message(format!(
        "the cluster of node {own} was restored, and node {peer} of the restored cluster answers at a voter's address; to join \
         that cluster, start node {own} with a new data directory and `NodeOptions::join`; if it is only a trial, stop it"
    )))
}

/// Returns whether the peer's cluster was restored from this node's cluster.
pub(super) fn is_restored_from_us(admission: &PeerAdmission, contact: &PeerHandshake) -> bool {
    // A restored cluster reports the id of its original as `parent_id`. This node's own id counts even if it is not
    // known to be committed.
    let Some(extension) = contact.extension() else { return false };
    let Some(original) = extension.parent_id else { return false };
    admission.log.tentative_cluster_id() == Some(original)
}
