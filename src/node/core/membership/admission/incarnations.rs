//! Decides which of two processes with the same node id gets the connection, if they run from different data
//! directories.
//!
//! Each data directory makes a separate *incarnation* of a node. Two incarnations run at once if, for example, the
//! machine of a replaced member is started again. A node id has only one connection. If the first process to arrive
//! always kept it, the order of the starts would decide whether a quorum can form. A node therefore keeps dialling
//! while it doubts a connection, and gives the connection to the incarnation with the better claim:
//!
//! | this node's configuration lists | the connection goes to                                               |
//! |---------------------------------|----------------------------------------------------------------------|
//! | one of the two incarnations     | the listed one; if stranded, the other if its configuration is later |
//! | neither incarnation             | the one with the later configuration                                 |
//!
//! A node is *stranded* once it has had no leader for longer than elections take. It may then have missed the
//! replacement. Until then its own configuration decides, because a copy of the cluster can have a later configuration
//! too, and must not displace a member.

use raftmap_storage::types::{Index, NodeId, Position, Term};

use super::PeerAdmission;
use crate::node::core::membership::peers::PeerHandshake;

impl PeerAdmission {
    /// Returns whether the process that is connected as `id` may be keeping out the real member. The network then dials
    /// as if no process were connected.
    pub fn doubts_connection(&self, id: NodeId) -> bool {
        let Some(connected) = self.connected_peer(id) else { return false };
        let lists_another = self.log.newest.disk_of(id).is_some() && !self.lists_incarnation_of(connected);
        lists_another || self.is_stranded
    }

    /// Returns whether `newer` takes the place of `connected`, which has the same node id and another data directory.
    pub(super) fn prefers_incarnation(&self, newer: &PeerHandshake, connected: &PeerHandshake) -> bool {
        let newer_position = self.later_configuration_of(newer);
        let connected_position = self.later_configuration_of(connected);

        match (self.lists_incarnation_of(newer), self.lists_incarnation_of(connected)) {
            // At cluster version 1, a configuration has no disk ids and so matches every directory. The first process
            // stays.
            (true, true) => false,
            (true, false) => {
                // Finding a leader ends the stranding before the leader's entries have brought the configuration up to
                // date.
                let may_be_behind = self.is_stranded || self.log.leader == Some(connected.id);
                let connected_knows_better = may_be_behind && connected_position > newer_position;
                !connected_knows_better
            }
            (false, true) => self.is_stranded && newer_position > connected_position,
            (false, false) => newer_position > connected_position,
        }
    }

    /// Returns whether this node's newest configuration lists the peer's incarnation.
    fn lists_incarnation_of(&self, peer: &PeerHandshake) -> bool {
        self.log.newest.contains_incarnation(peer.incarnation())
    }

    /// Returns the term and the index of the peer's committed configuration, if that configuration is later than this
    /// node's and lists this node as a member. `None` compares below any such position.
    fn later_configuration_of(&self, peer: &PeerHandshake) -> Option<(Term, Index)> {
        let extension = peer.extension()?;
        let own = self.incarnation();

        // The peer must list this node at its own address. A copy of the cluster that runs elsewhere lists the address
        // of this node's copy.
        let address = extension.receiver.address.as_ref()?;
        let logged = self.log.newest.member(own.id).and_then(|member| member.address.as_ref());
        let is_here = *address == self.local.process.address || Some(address) == logged;
        if extension.receiver.disk != Some(own.disk) || !is_here {
            return None;
        }

        // A cluster with a single voter reports no position. Its configuration still counts as later than an empty log.
        let theirs = extension.multi_voter_configuration.unwrap_or(Position::ZERO);
        let [ours, _] = self.log.configuration_positions;
        let is_later = !self.log.has_log() || (theirs.term, theirs.index) > (ours.term, ours.index);
        is_later.then_some((theirs.term, theirs.index))
    }
}
