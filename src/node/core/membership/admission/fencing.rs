//! Recognizes the handshakes that *fence* this node: it exits, keeps its files, and does not start again while the file
//! `FENCED` exists.
//!
//! A node may bootstrap, or lead alone, because no peer responds. A later handshake can prove that decision wrong, and
//! the node must then stop before it accepts more writes. There are four cases:
//!
//! 1. *Restored successor*: this node's cluster was restored elsewhere, and the restored cluster answers at a voter's
//!    address. The node is fenced only once it has no leader.
//! 2. *Stale sole voter*: this node is the only voter by its own log, but its cluster has since gained voters. Its data
//!    directory is a stale copy.
//! 3. *Rival cluster*: this node bootstrapped without one of the initial members, and that member belongs to another
//!    cluster with writes.
//! 4. *Bootstrapped alone by mistake*: this node bootstrapped alone, but another cluster knows it as a member with
//!    another data directory.
//!
//! The list is short on purpose. Any other foreign peer is only refused, because otherwise a stray process could stop a
//! working cluster.
//!
//! A peer can claim any address in its handshake, so cases 1 and 3 require that this node has dialled the peer at a
//! voter's address. Cases 2 and 4 concern a sole voter, which has no address to dial.
//!
//! As an example of case 3, nodes 1 to 3 form a cluster, and nodes 1 and 2 restart without their volumes while node 3
//! is down. They find no log, and bootstrap a second cluster. Once they reach node 3 and see its writes, they are
//! fenced.
//!
//! # Terms
//!
//! - To *bootstrap* is to write the first entry of a new log. That entry names the *initial members*.
//! - The *cluster id* is drawn at random at each bootstrap and restore. A restored cluster remembers the id of the
//!   original, its *parent*.
//! - A *disk id* is the random id of a data directory.
//! - `log.newest` is this node's newest configuration, committed or not. `log.cluster_id` is set only once the id is
//!   known to be committed, whereas `tentative_cluster_id()` also returns an id that is not.
//! - A `contact` is the peer's handshake. It consists of a *hello* and, from release 0.3.0 on, an *extension*. Their
//!   `receiver` fields say what the peer knows about this node.

use raftmap_storage::types::NodeId;

use super::{HandshakeRefusal, HandshakeRefusalCause, PeerAdmission};
use crate::node::core::membership::peers::PeerHandshake;
use crate::raft::membership::configuration::LOST_MEMBER_PLACEHOLDER_DISK_ID;
use crate::wire::hello::DiskIdPrefix;

impl PeerAdmission {
    /// Refuses a handshake that fences this node, or that would fence it if it had no leader.
    pub(super) fn check_not_fenced_by(&self, contact: &PeerHandshake) -> Result<(), HandshakeRefusal> {
        let own = self.local.hello.node;
        let peer = contact.id;

        // Case 1: restored successor.
        if self.is_restored_successor(contact) {
            return Err(
                HandshakeRefusalCause::Successor.with_message(self.superseded_by_restore_message(peer))
            );
        }

        let why = if self.is_stale_sole_voter(contact) {
            // Case 2: stale sole voter.
            format!(
                "node {own} is the only voter by its own log, but node {peer} has a later configuration with other voters: the \
                 data directory of node {own} is a stale copy; start it with its current one, or with a new one and `NodeOptions::join`"
            )
        } else if !self.is_of_other_cluster(contact) || self.is_parent_cluster_of(contact) {
            // The remaining cases need a peer of an unrelated cluster. This peer may be of this node's cluster, or of a
            // cluster that was restored from it, so it fences nothing.
            return Ok(());
        } else if self.has_rival_cluster(contact) {
            // Case 3: rival cluster.
            format!(
                "node {own} bootstrapped a cluster without node {peer}, which has the log of another cluster, with writes: were \
                 volumes not mounted, or was `NodeConfig::peers` extended? Start node {own} with its own volume, or with a new \
                 data directory and `NodeOptions::join`"
            )
        } else if self.bootstrapped_alone_by_mistake(contact) {
            // Case 4: bootstrapped alone by mistake.
            format!(
                "node {own} began a new log alone, but is a member of the cluster of node {peer}: its volume is lost or not \
                 mounted; start it with that volume, or with a new data directory and `NodeOptions::join`"
            )
        } else {
            return Ok(());
        };
        Err(HandshakeRefusalCause::Fenced.with_message(why))
    }

    /// Explains that this node is fenced because `peer` belongs to a cluster that was restored from this node's
    /// cluster.
    fn superseded_by_restore_message(&self, peer: NodeId) -> String {
        let own = self.local.hello.node;
        format!(
            "the cluster of node {own} was restored, and node {peer} of the restored cluster answers at a voter's address; to join \
             that cluster, start node {own} with a new data directory and `NodeOptions::join`; if it is only a trial, stop it"
        )
    }

    /// Returns whether the peer's log is known to belong to another cluster.
    fn is_of_other_cluster(&self, contact: &PeerHandshake) -> bool {
        if let Some(is_same) = self.is_same_cluster(contact) {
            return !is_same;
        }

        // A cluster id is missing, so fall back on the few bits of the id that the peer's hello has, its fingerprint.
        let theirs = contact.hello();
        if !self.log.has_log() || theirs.cluster_id_fingerprint().is_none() {
            return false;
        }

        // A peer that knows this very data directory has been in one cluster with it, whatever its id.
        let own_ids = [self.log.cluster_id, self.log.newest.cluster_id()];
        let has_our_id = own_ids.into_iter().flatten().any(|id| theirs.matches_cluster_id(id));
        let knows_this_disk = theirs.receiver_disk() == Some(DiskIdPrefix::of(self.local.hello.disk));
        !has_our_id && !knows_this_disk
    }

    /// Returns whether the peer shows a rival cluster (case 3). Three things must hold:
    ///
    /// - The peer is an initial member that was missing at this cluster's bootstrap, and has not been met since.
    /// - The peer's own cluster has writes, and expects this node as a member.
    /// - This node has dialled the peer at a voter's address.
    fn has_rival_cluster(&self, contact: &PeerHandshake) -> bool {
        let configuration = &self.log.newest;
        let is_missing = match configuration.disk_of(contact.id) {
            None => false,
            // In the oldest log format (cluster version 1), a configuration has no real disk ids. Only this node's own
            // record of the peers that it has met can tell.
            Some(_) if configuration.cluster_version.has_static_membership() => !self.has_met(contact.id),
            // A later configuration lists each member's disk id, or a fixed placeholder if the member was never met.
            Some(disk) => disk == LOST_MEMBER_PLACEHOLDER_DISK_ID,
        };

        // The peer expects this node if its configuration has a disk id for this node, or its command line lists this
        // node.
        let expects_this_node = match contact.extension() {
            Some(extension) => {
                extension.has_writes
                    && (extension.receiver.disk.is_some() || extension.receiver.is_in_command_line)
            }
            // A release before 0.3.0 does not report its writes. It must suffice that the peer has met this node.
            None => contact.hello().receiver_disk().is_some(),
        };

        is_missing && expects_this_node && self.was_dialled_at_voter_address(contact)
    }

    /// Returns whether this node has ever met node `id` with a log that was confirmed to be of this cluster.
    fn has_met(&self, id: NodeId) -> bool {
        self.peers.get(id).is_some_and(|peer| peer.last_start.is_some() && !peer.needs_confirmation)
    }

    /// Returns whether the peer shows case 4: this run has bootstrapped the log alone, although the peer's cluster
    /// knows this node by another data directory.
    fn bootstrapped_alone_by_mistake(&self, contact: &PeerHandshake) -> bool {
        let own = DiskIdPrefix::of(self.local.hello.disk);
        self.log.bootstrapped_alone
            && self.is_only_voter()
            && contact.hello().receiver_disk().is_some_and(|disk| disk != own)
    }

    /// Returns whether the peer shows case 2: this node is the only voter by its own log, but the peer is of the same
    /// cluster and has a later configuration with more voters.
    ///
    /// That configuration must list this node at its present address. A copy of the cluster that has grown elsewhere
    /// has recorded another address first, and must not fence the original.
    fn is_stale_sole_voter(&self, contact: &PeerHandshake) -> bool {
        let (Some(extension), Some(id)) = (contact.extension(), contact.handshake.cluster_id()) else {
            return false;
        };

        // `multi_voter_configuration` is the log position of the peer's committed configuration, if that has several
        // voters. `receiver.address` is this node's address in the peer's configuration.
        let ours = self.log.newest_position();
        let is_later = extension
            .multi_voter_configuration
            .is_some_and(|at| (at.term, at.index) > (ours.term, ours.index));
        let is_here = extension.receiver.address.as_ref() == Some(&self.local.process.address);
        self.is_only_voter() && self.log.tentative_cluster_id() == Some(id) && is_later && is_here
    }

    /// Returns whether the peer shows case 1: its cluster was restored from this node's cluster, and it is at a voter's
    /// address.
    fn is_restored_successor(&self, contact: &PeerHandshake) -> bool {
        self.is_parent_cluster_of(contact) && self.was_dialled_at_voter_address(contact)
    }

    /// Returns whether the peer's cluster was restored from this node's cluster.
    fn is_parent_cluster_of(&self, contact: &PeerHandshake) -> bool {
        let Some(extension) = contact.extension() else { return false };
        extension.parent_id.is_some() && extension.parent_id == self.log.tentative_cluster_id()
    }

    /// Returns whether this node has reached the peer by dialling a voter's address.
    fn was_dialled_at_voter_address(&self, contact: &PeerHandshake) -> bool {
        let Some(dialled) = &contact.dialled_address else { return false };

        // The `--join` addresses do not count, because they may stay on the command line after their members are gone.
        // At cluster version 1, only `--peers` has addresses.
        let voters = self.log.newest.incoming_voters();
        voters.iter().any(|(id, voter)| voter.address.as_ref().or(self.local.peers.get(id)) == Some(dialled))
    }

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
