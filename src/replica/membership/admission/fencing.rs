//! Recognizes the handshakes that *fence* this node: it exits, keeps its files, and does not start again while the file
//! `FENCED` exists.
//!
//! A node may start a new cluster, or lead alone, because no peer responds. A later handshake can prove that decision
//! wrong, and the node must then stop before it accepts more writes. There are two such proofs:
//!
//! - A successor: this node's cluster has been replaced by a cluster that was restored from it.
//! - A sole voter: this node leads alone, but is in fact one member of a larger cluster.
//!
//! The list is short on purpose. Any other foreign peer is only refused, because otherwise a stray process could stop a
//! working cluster. A [restored copy](crate::replica::membership::restored) that serves without `init` has one more rule.
//!
//! # A successor
//!
//! Recognizes a *successor*: a cluster that was restored from this node's cluster, and has taken its place.
//!
//! For example, nodes 1 to 3 lose their quorum, and an operator restores a backup on the machine of node 1. Later the
//! old node 3 comes back, dials the address of node 1, and finds the restored cluster there. Node 3 must stop, or the
//! old cluster could regain a quorum and accept writes beside the new one.
//!
//! A restore may also be a mere test of a backup, which must not stop a working cluster. A
//! [restored copy](crate::replica::membership::restored) is no successor until it is founded, and two more conditions apply:
//!
//! - The restored cluster must answer at the address of one of this cluster's voters. This module checks that.
//! - This node must have no leader. The code that handles [`HandshakeRefusalCause::Successor`] checks that, and until
//!   then only refuses the peer.
//!
//! # A sole voter
//!
//! Recognizes a node that is the only voter by its own log, but in fact belongs to a larger cluster.
//!
//! A sole voter needs no other vote, so it would accept writes beside that cluster. It is therefore *fenced*: it stops,
//! and keeps its files. The mistake comes about in two ways:
//!
//! - The node runs on a stale copy of its data directory, from the time before its cluster gained voters.
//! - The node has lost its data directory, and has begun a new log alone: it is standalone, or `init` listed only it.
//!
//! A sole voter has no other voter's address to dial, so the handshake of any peer counts, whichever side has dialled.

use super::{HandshakeRefusal, HandshakeRefusalCause, PeerAdmission};
use crate::replica::membership::peers::PeerHandshake;
use crate::wire::hello::MemberHello;

impl PeerAdmission {
    /// Refuses a peer whose handshake, `contact`, proves that this node must stop. The caller acts on the refusal's
    /// cause.
    pub(super) fn check_not_fenced_by(&self, contact: &PeerHandshake) -> Result<(), HandshakeRefusal> {
        check_no_successor(self, contact)?;
        check_not_stale(self, contact)?;

        // Only a cluster that shares no history with this node can show that this node's log should never have begun.
        let is_unrelated = self.is_of_other_cluster(contact) && !is_restored_from_us(self, contact);
        if is_unrelated {
            check_not_member_elsewhere(self, contact)?;
        }
        Ok(())
    }

    /// Returns whether the peer's log is known to belong to another cluster.
    fn is_of_other_cluster(&self, contact: &PeerHandshake) -> bool {
        match self.is_same_cluster(contact) {
            Some(is_same) => !is_same,
            None => self.hello_shows_other_cluster(contact.hello()),
        }
    }

    /// Returns whether the peer's configuration shows another cluster. This is the fallback for when either side knows of
    /// no committed cluster id.
    fn hello_shows_other_cluster(&self, theirs: &MemberHello) -> bool {
        if !self.log.has_log() || theirs.configured_id.is_none() {
            return false;
        }

        // The peer may know this cluster by its committed id, or by the id in the newest configuration.
        let own_ids = [self.log.cluster_id, self.log.newest.cluster_id()];
        let has_our_id = own_ids.into_iter().flatten().any(|id| theirs.configured_id == Some(id));

        // A peer that knows this very data directory has been in one cluster with it, whatever its id.
        let knows_this_disk = theirs.receiver.known_disk == Some(self.local.hello.disk);
        !has_our_id && !knows_this_disk
    }

    /// Returns whether this node has reached the peer by dialling a voter's address. A peer can claim any address in
    /// its handshake, so only this shows that the peer has taken a voter's place.
    fn was_dialled_at_voter_address(&self, contact: &PeerHandshake) -> bool {
        let Some(dialled) = &contact.dialled_address else { return false };

        // The `--join` addresses do not count, because they may stay on the command line after their members are gone.
        // The oldest log format records no addresses, so `--peers` stands in for them.
        let voters = self.log.newest.incoming_voters();
        voters.iter().any(|(id, voter)| voter.address.as_ref().or(self.local.peers.get(id)) == Some(dialled))
    }
}

/// Refuses the peer if it belongs to a successor of this node's cluster.
fn check_no_successor(admission: &PeerAdmission, contact: &PeerHandshake) -> Result<(), HandshakeRefusal> {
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
fn is_restored_from_us(admission: &PeerAdmission, contact: &PeerHandshake) -> bool {
    // A restored cluster reports the id of its original as `parent_id`. This node's own id counts even if it is not
    // known to be committed.
    let Some(original) = contact.hello().parent_id else { return false };
    admission.log.tentative_cluster_id() == Some(original)
}

impl PeerAdmission {
    /// Returns whether this node is the only voter in its newest configuration.
    pub(in crate::replica::membership) fn is_only_voter(&self) -> bool {
        let configuration = &self.log.newest;
        let own = self.incarnation();

        // Check the disk id too. A new data directory starts from a snapshot, in which an earlier directory of the same
        // node id may be the only voter.
        configuration.has_vote(own)
            && configuration.voters().chain(configuration.outgoing()).all(|voter| voter.id == own.id)
    }
}

/// Fences this node if the peer shows that its data directory is a stale copy.
fn check_not_stale(admission: &PeerAdmission, contact: &PeerHandshake) -> Result<(), HandshakeRefusal> {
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
    let hello = contact.hello();
    let Some(their_cluster) = contact.handshake.cluster_id() else { return false };
    let is_our_cluster = admission.log.tentative_cluster_id() == Some(their_cluster);

    // Compare the log positions of the two configurations. The peer reports a position only if it has several voters.
    let Some(theirs) = hello.multi_voter_configuration else { return false };
    let ours = admission.log.newest_position();
    let is_later = (theirs.term, theirs.index) > (ours.term, ours.index);

    // The peer's configuration must list this node at its present address. A copy of the cluster that has grown
    // elsewhere has recorded another address first, and must not fence the original.
    let lists_our_address = hello.receiver.address.as_ref() == Some(&admission.local.hello.process.address);

    is_our_cluster && is_later && lists_our_address
}

/// Fences this node if it has begun a new log alone since it started, although the peer knows it as a member with
/// another data directory. The peer must belong to an unrelated cluster.
fn check_not_member_elsewhere(
    admission: &PeerAdmission,
    contact: &PeerHandshake,
) -> Result<(), HandshakeRefusal> {
    // A disk id is the random id of a data directory. The peer reports the disk id by which it knows this node.
    let own_disk = admission.local.hello.disk;
    let knows_other_disk = contact.hello().receiver.known_disk.is_some_and(|disk| disk != own_disk);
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
