//! Decides which connection stays when a second connection arrives with the node id of a connected peer.
//!
//! A node keeps one connection per node id. The second connection comes from one of these:
//!
//! | origin                                | example                      | outcome                             |
//! |---------------------------------------|------------------------------|-------------------------------------|
//! | the same process                      | both sides dialled at once   | the network keeps either connection |
//! | a new process at the same address     | the peer has restarted       | the newer connection stays          |
//! | a process elsewhere, same directory   | a copy was started           | the existing connection stays       |
//! | a process with another data directory | the peer's disk was replaced | the configuration decides           |
//!
//! A data directory is known by its [disk id](crate::replica::membership::peers), which a copy of the directory shares.
//!
//! # Two incarnations
//!
//! Decides which of two processes with the same node id gets the connection, if they run from different data
//! directories.
//!
//! Each data directory makes a separate [incarnation](crate::replica::membership::peers) of a node. Two incarnations
//! run at once if, for example, the machine of a replaced member is started again. A node id has only one connection.
//! If the first process to arrive always kept it, the order of the starts would decide whether a quorum can form. A
//! node therefore keeps dialling while it doubts a connection, and gives the connection to the incarnation with the
//! better claim:
//!
//! | this node's configuration lists | the connection goes to                                               |
//! |---------------------------------|----------------------------------------------------------------------|
//! | one of the two incarnations     | the listed one; if stranded, the other if its configuration is later |
//! | neither incarnation             | the one with the later configuration                                 |
//!
//! A node is *stranded* once it has had no leader for longer than elections take. It may then have missed the
//! replacement. Until then its own configuration decides, because a copy of the cluster can have a later configuration
//! too, and must not displace a member.
//!
//! For example, node 3 moves from directory A to directory B while node 1 is down, and the old process keeps running.
//! Node 1 returns with a configuration that lists A, and A connects first. A is no member any more, so node 1 may find
//! no leader. Once it is stranded, it gives the connection to B, which reports a later configuration.

use raftmap_storage::types::{Index, NodeId, Position, Term};

use super::PeerAdmission;
use crate::replica::membership::peers::PeerHandshake;
use crate::wire::hello::DiskIdPrefix;

/// The decision between an existing and a newer connection with the same node id.
#[derive(Debug)]
pub(super) enum ConnectionChoice {
    /// Both connections come from one process, so either will do.
    SameProcess,
    /// The newer connection comes from another process, and replaces the existing connection.
    TakeNewer,
    /// The newer connection comes from another process, and is refused with this message.
    KeepExisting(String),
}

impl PeerAdmission {
    /// Decides between two connections with the same node id, in the form that the network expects. Returns `true` if
    /// `newer` replaces `existing`, and `false` if both come from the same process.
    ///
    /// # Errors
    /// Returns the reason why `newer` is refused.
    pub fn replaces_connection(
        &self,
        existing: &PeerHandshake,
        newer: &PeerHandshake,
    ) -> Result<bool, String> {
        match self.choose_connection(existing, newer) {
            ConnectionChoice::SameProcess => Ok(false),
            ConnectionChoice::TakeNewer => Ok(true),
            ConnectionChoice::KeepExisting(message) => Err(message),
        }
    }

    /// Decides between two connections with the same node id.
    pub(super) fn choose_connection(
        &self,
        existing: &PeerHandshake,
        newer: &PeerHandshake,
    ) -> ConnectionChoice {
        let is_same_disk = existing.incarnation() == newer.incarnation();
        if is_same_disk && existing.hello().process.id == newer.hello().process.id {
            return ConnectionChoice::SameProcess;
        }

        if is_same_disk {
            choose_between_processes(existing, newer)
        } else {
            self.choose_between_disks(existing, newer)
        }
    }

    /// Decides between processes of two data directories, chiefly by which directory the configuration lists.
    fn choose_between_disks(&self, existing: &PeerHandshake, newer: &PeerHandshake) -> ConnectionChoice {
        if self.prefers_incarnation(newer, existing) {
            return ConnectionChoice::TakeNewer;
        }

        let peer = existing.id;
        let at = existing.socket;
        let disk = DiskIdPrefix::of(existing.hello().disk);
        ConnectionChoice::KeepExisting(format!(
            "node {peer} is already connected with another disk id, {disk}, from {at}: if that machine still runs, stop one \
             of the two"
        ))
    }
}

/// Decides between two processes with the same disk id.
fn choose_between_processes(existing: &PeerHandshake, newer: &PeerHandshake) -> ConnectionChoice {
    // Two processes cannot share a socket address, so an earlier process at the same address is gone.
    if existing.socket == newer.socket {
        return ConnectionChoice::TakeNewer;
    }

    let peer = existing.id;
    let at = existing.socket;
    ConnectionChoice::KeepExisting(format!(
        "node {peer} runs twice, from one data directory and its copy: the process that is connected from {at} keeps its \
         place; if both still run, stop the copy, which calls from {}: stopping the other can end both, since the copy is stale \
         by then",
        newer.socket
    ))
}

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
        // Each position is `None` unless that process knows a later configuration than this node.
        let newer_position = self.later_configuration_of(newer);
        let connected_position = self.later_configuration_of(connected);

        match (self.lists_incarnation_of(newer), self.lists_incarnation_of(connected)) {
            // Both are listed only if the configuration is too old to have disk ids (cluster version 1), and so matches
            // every directory. The first process stays.
            (true, true) => false,
            (true, false) => {
                // Only the newcomer is listed. It wins, unless this node's configuration may be out of date and the
                // connected process knows a later one. That is also possible if the connected process leads: this node
                // is then no longer stranded, but may not have received the leader's entries yet.
                let may_be_behind = self.is_stranded || self.log.leader == Some(connected.id);
                let connected_knows_better = may_be_behind && connected_position > newer_position;
                !connected_knows_better
            }
            // Only the connected process is listed. It stays, unless this node is stranded and the newcomer knows
            // better.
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
        // The field `receiver` describes this node, as the peer's configuration lists it.
        let hello = peer.hello();
        let own = self.incarnation();

        // The peer must list this node at its own address. A copy of the cluster that runs elsewhere lists the address
        // of this node's copy.
        let address = hello.receiver.address.as_ref()?;
        let logged = self.log.newest.member(own.id).and_then(|member| member.address.as_ref());
        let is_here = *address == self.local.hello.process.address || Some(address) == logged;
        if hello.receiver.disk != Some(own.disk) || !is_here {
            return None;
        }

        // A cluster with a single voter reports no position. Its configuration still counts as later than an empty log.
        let theirs = hello.multi_voter_configuration.unwrap_or(Position::ZERO);
        let ours = self.log.newest_position();
        let is_later = !self.log.has_log() || (theirs.term, theirs.index) > (ours.term, ours.index);
        is_later.then_some((theirs.term, theirs.index))
    }
}
