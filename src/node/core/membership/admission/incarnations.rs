//! Which of two data directories with one node id is connected, as when the machine of a replaced member runs again.
//!
//! A node id has one connection. If the first process to arrive kept it, the order of the starts would decide whether a quorum
//! meets. So a node goes on dialling while it doubts a connection, and a better claim replaces a worse one:
//!
//! | this node's configuration names | the connection goes to                                                         |
//! |---------------------------------|--------------------------------------------------------------------------------|
//! | one of the two                  | that one; while this node is stranded, to the other if its configuration is later |
//! | neither                         | the one whose configuration is later                                           |
//!
//! A node is *stranded* once it has had no leader for longer than elections take. It may then have missed the replacement. Until
//! then its own configuration decides, because a copy of the cluster can have a later one too, and must not displace a member.

use raftmap_storage::types::{Index, NodeId, Position, Term};

use super::PeerAdmission;
use crate::node::core::membership::peers::PeerHandshake;

impl PeerAdmission {
    /// Whether the process that is connected as `id` may be keeping out the member. The network then dials as if none were connected.
    pub fn doubts_connection(&self, id: NodeId) -> bool {
        let Some(connected) = self.connected_peer(id) else { return false };
        let names_another = self.log.newest.disk_of(id).is_some() && !self.names(connected);
        names_another || self.is_stranded
    }

    /// Whether `newer` takes the place of `connected`, which has the same node id and another data directory.
    pub(super) fn prefers_incarnation(&self, newer: &PeerHandshake, connected: &PeerHandshake) -> bool {
        let of_newer = self.later_configuration_of(newer);
        let of_connected = self.later_configuration_of(connected);
        match (self.names(newer), self.names(connected)) {
            // At cluster version 1 a configuration has no disk ids, and names every directory.
            (true, true) => false,
            (true, false) => {
                // A leader ends the stranding before its entries have brought the configuration up to date.
                let may_be_behind = self.is_stranded || self.log.leader == Some(connected.id);
                !(may_be_behind && of_connected > of_newer)
            }
            (false, true) => self.is_stranded && of_newer > of_connected,
            (false, false) => of_newer > of_connected,
        }
    }

    fn names(&self, peer: &PeerHandshake) -> bool {
        self.log.newest.contains_incarnation(peer.incarnation())
    }

    /// Where the peer's committed configuration is in the log, if it is later than this node's, and the peer has this node as a member.
    fn later_configuration_of(&self, peer: &PeerHandshake) -> Option<(Term, Index)> {
        let extension = peer.extension()?;
        let own = self.incarnation();

        // A copy of the cluster that runs elsewhere has recorded the address of this node's copy.
        let address = extension.receiver.address.as_ref()?;
        let logged = self.log.newest.member(own.id).and_then(|member| member.address.as_ref());
        let is_here = *address == self.local.process.address || Some(address) == logged;
        if extension.receiver.disk != Some(own.disk) || !is_here {
            return None;
        }

        // A sole voter tells no position. Its configuration is still later than none.
        let theirs = extension.multi_voter_configuration.unwrap_or(Position::ZERO);
        let [ours, _] = self.log.configuration_positions;
        let is_later = !self.log.has_log() || (theirs.term, theirs.index) > (ours.term, ours.index);
        is_later.then_some((theirs.term, theirs.index))
    }
}
