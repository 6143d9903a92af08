//! The handshakes that fence this node: it exits, keeps its files, and does not start again while `FENCED` is there.
//!
//! A node bootstraps, or leads alone, because no peer responds. These handshakes prove that decision wrong. The list is short on
//! purpose: any other foreign peer is only refused, or a stray process could stop a working cluster.
//!
//! The address in a handshake is only a claim. So a peer stands in a voter's place only if this node has dialled it there. The two
//! cases that need no dial concern a sole voter, which has no address to dial.

use raftmap_storage::types::NodeId;

use super::{HandshakeRefusal, HandshakeRefusalCause, PeerAdmission};
use crate::node::core::membership::peers::PeerHandshake;
use crate::raft::membership::configuration::LOST_MEMBER_PLACEHOLDER_DISK_ID;
use crate::wire::hello::DiskIdPrefix;

impl PeerAdmission {
    /// Refuses a handshake that fences this node, or would if it had no leader.
    pub(super) fn check_not_fenced_by(&self, contact: &PeerHandshake) -> Result<(), HandshakeRefusal> {
        let own = self.local.hello.node;
        let peer = contact.id;
        if self.is_restored_successor(contact) {
            return Err(
                HandshakeRefusalCause::Successor.with_message(self.superseded_by_restore_message(peer))
            );
        }
        let why = if self.is_stale_sole_voter(contact) {
            format!(
                "node {own} is the only voter by its own log, but node {peer} has a later configuration with other voters: the \
                 data directory of node {own} is a stale copy; start it with its current one, or with a new one and `NodeOptions::join`"
            )
        } else if !self.is_of_other_cluster(contact) || self.is_parent_cluster_of(contact) {
            return Ok(());
        } else if self.has_rival_cluster(contact) {
            format!(
                "node {own} bootstrapped a cluster without node {peer}, which has the log of another cluster, with writes: were \
                 volumes not mounted, or was `NodeConfig::peers` extended? Start node {own} with its own volume, or with a new \
                 data directory and `NodeOptions::join`"
            )
        } else if self.bootstrapped_alone_by_mistake(contact) {
            format!(
                "node {own} began a new log alone, but is a member of the cluster of node {peer}: its volume is lost or not \
                 mounted; start it with that volume, or with a new data directory and `NodeOptions::join`"
            )
        } else {
            return Ok(());
        };
        Err(HandshakeRefusalCause::Fenced.with_message(why))
    }

    /// Why this node is fenced for a member of the cluster that was restored from its own.
    fn superseded_by_restore_message(&self, peer: NodeId) -> String {
        let own = self.local.hello.node;
        format!(
            "the cluster of node {own} was restored, and node {peer} of the restored cluster answers at a voter's address; to join \
             that cluster, start node {own} with a new data directory and `NodeOptions::join`; if it is only a trial, stop it"
        )
    }

    /// Whether the peer's log is known to be another cluster's.
    fn is_of_other_cluster(&self, contact: &PeerHandshake) -> bool {
        // If a cluster id is missing: the peer's configuration names data directories, and not this one.
        let by_hello = || {
            let theirs = contact.hello();
            let own = DiskIdPrefix::of(self.local.hello.disk);
            let is_ours = [self.log.cluster_id, self.log.newest.cluster_id()]
                .into_iter()
                .flatten()
                .any(|id| theirs.matches_cluster_id(id));
            self.log.has_log()
                && theirs.cluster_id_fingerprint().is_some()
                && !is_ours
                && theirs.receiver_disk() != Some(own)
        };
        self.is_same_cluster(contact).map_or_else(by_hello, |is_same| !is_same)
    }

    /// Whether the peer is an initial member that this cluster was bootstrapped without and has not met since, and the peer's own
    /// cluster has writes and expects this node.
    fn has_rival_cluster(&self, contact: &PeerHandshake) -> bool {
        let configuration = &self.log.newest;
        let was_met = || {
            self.peers.get(contact.id).is_some_and(|peer| peer.last_start.is_some() && !peer.is_unconfirmed)
        };
        let is_missing = match configuration.disk_of(contact.id) {
            Some(_) if configuration.cluster_version.has_static_membership() => !was_met(),
            disk => disk == Some(LOST_MEMBER_PLACEHOLDER_DISK_ID),
        };
        let expects_this_node = match contact.extension() {
            Some(extension) => {
                extension.has_writes
                    && (extension.receiver.disk.is_some() || extension.receiver.is_in_command_line)
            }
            None => contact.hello().receiver_disk().is_some(),
        };
        let is_missing = is_missing && self.was_dialled_at_voter_address(contact);
        is_missing && expects_this_node
    }

    /// Whether this run began the log alone, and the peer's cluster knows this node by another data directory.
    fn bootstrapped_alone_by_mistake(&self, contact: &PeerHandshake) -> bool {
        let own = DiskIdPrefix::of(self.local.hello.disk);
        self.log.bootstrapped_alone
            && self.is_only_voter()
            && contact.hello().receiver_disk().is_some_and(|disk| disk != own)
    }

    /// Whether this node is the only voter, and a peer of its cluster has a later configuration with more voters and with this
    /// node at its present address. A copy that has grown elsewhere has recorded another address first.
    fn is_stale_sole_voter(&self, contact: &PeerHandshake) -> bool {
        let (Some(extension), Some(id)) = (contact.extension(), contact.handshake.cluster_id()) else {
            return false;
        };
        let ours = self.log.configuration_positions[0];
        let is_later = extension
            .multi_voter_configuration
            .is_some_and(|at| (at.term, at.index) > (ours.term, ours.index));
        let is_here = extension.receiver.address.as_ref() == Some(&self.local.process.address);
        self.is_only_voter() && self.log.tentative_cluster_id() == Some(id) && is_later && is_here
    }

    /// Whether the peer's cluster was restored from this one, and the peer is at a voter's address.
    fn is_restored_successor(&self, contact: &PeerHandshake) -> bool {
        self.is_parent_cluster_of(contact) && self.was_dialled_at_voter_address(contact)
    }

    fn is_parent_cluster_of(&self, contact: &PeerHandshake) -> bool {
        contact
            .extension()
            .and_then(|extension| extension.parent_id)
            .is_some_and(|id| Some(id) == self.log.tentative_cluster_id())
    }

    /// Whether this node has reached the peer by dialling a voter's address.
    fn was_dialled_at_voter_address(&self, contact: &PeerHandshake) -> bool {
        let Some(dialled) = &contact.dialled_address else { return false };
        // The `--join` addresses do not count: they outlast their members. At cluster version 1 only `--peers` has addresses.
        let voters = self.log.newest.incoming_voters();
        voters.iter().any(|(id, voter)| voter.address.as_ref().or(self.local.peers.get(id)) == Some(dialled))
    }

    pub(in crate::node::core::membership) fn is_only_voter(&self) -> bool {
        let configuration = &self.log.newest;
        let own = self.incarnation();
        // A new data directory starts from a snapshot, in which an earlier incarnation of its node id may be the only voter.
        configuration.has_vote(own)
            && configuration.voters().chain(configuration.outgoing()).all(|voter| voter.id == own.id)
    }
}
