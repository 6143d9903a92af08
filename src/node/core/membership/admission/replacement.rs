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
//! A data directory is known by its random *disk id*, which a copy of the directory shares. A node id together with a
//! disk id is an *incarnation*.

use super::PeerAdmission;
use crate::node::core::membership::peers::PeerHandshake;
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
        if is_same_disk && is_same_process(existing, newer) {
            return ConnectionChoice::SameProcess;
        }

        // A node that is limited to the oldest protocol knows members by node id alone, and takes any newer process.
        if self.local.hello.protocol_max.has_static_membership() {
            return ConnectionChoice::TakeNewer;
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
         place; stop one of the two"
    ))
}

/// Returns whether two handshakes with the same disk id come from one process.
fn is_same_process(existing: &PeerHandshake, newer: &PeerHandshake) -> bool {
    match (existing.extension(), newer.extension()) {
        (Some(one), Some(other)) => one.process.id == other.process.id,
        // Releases before 0.3.0 send no extension, and thus no process id.
        (None, _) | (_, None) => existing.hello().is_from_same_process(newer.hello()),
    }
}
