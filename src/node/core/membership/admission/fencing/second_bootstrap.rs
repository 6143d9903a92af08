//! Recognizes that this node has bootstrapped a cluster which already existed.
//!
//! To *bootstrap* is to write the first entry of a new log, which names the initial members. Nodes without a log may do
//! so while some initial members are absent. An absent member may later turn up with the real log, and this node is
//! then *fenced*: it stops, and keeps its files.
//!
//! For example, nodes 1 to 3 form a cluster, and nodes 1 and 2 restart without their volumes while node 3 is down. They
//! find no log, and bootstrap a second cluster. Once they reach node 3 and see its writes, they are fenced.

use raftmap_storage::types::NodeId;

use crate::node::core::membership::admission::{HandshakeRefusal, HandshakeRefusalCause, PeerAdmission};
use crate::node::core::membership::peers::PeerHandshake;
use crate::raft::membership::configuration::LOST_MEMBER_PLACEHOLDER_DISK_ID;

/// Fences this node if the peer is an initial member that was absent from the bootstrap, and has the real log. The peer
/// must belong to an unrelated cluster.
pub(super) fn check(admission: &PeerAdmission, contact: &PeerHandshake) -> Result<(), HandshakeRefusal> {
    let is_second_bootstrap = is_absent_since_bootstrap(admission, contact.id)
        && has_writes_and_expects_us(contact)
        && admission.was_dialled_at_voter_address(contact);
    if !is_second_bootstrap {
        return Ok(());
    }

    let own = admission.local.hello.node;
    let peer = contact.id;
    Err(HandshakeRefusalCause::Fenced.with_message(format!(
        "node {own} bootstrapped a cluster without node {peer}, which has the log of another cluster, with writes: were \
         volumes not mounted, or was `NodeConfig::peers` extended? Start node {own} with its own volume, or with a new \
         data directory and `NodeOptions::join`"
    )))
}

/// Returns whether node `id` is an initial member that was absent from the bootstrap, and has not been met since.
fn is_absent_since_bootstrap(admission: &PeerAdmission, id: NodeId) -> bool {
    let configuration = &admission.log.newest;
    let Some(disk) = configuration.disk_of(id) else { return false };

    // A configuration has the id of each member's data directory, or a placeholder if the member was never met. The
    // oldest log format has no such ids, so there only this node's own record of its peers can tell.
    if configuration.cluster_version.has_static_membership() {
        !has_met(admission, id)
    } else {
        disk == LOST_MEMBER_PLACEHOLDER_DISK_ID
    }
}

/// Returns whether this node has ever met node `id` with a log that was confirmed to be of this cluster.
fn has_met(admission: &PeerAdmission, id: NodeId) -> bool {
    let Some(peer) = admission.peers.get(id) else { return false };
    peer.last_start.is_some() && !peer.needs_confirmation
}

/// Returns whether the peer's cluster has writes, and expects this node as a member.
fn has_writes_and_expects_us(contact: &PeerHandshake) -> bool {
    let Some(extension) = contact.extension() else { return legacy_peer_has_met_us(contact) };

    // `receiver` is what the peer knows about this node.
    let is_in_configuration = extension.receiver.disk.is_some();
    extension.has_writes && (is_in_configuration || extension.receiver.is_in_command_line)
}

/// Returns whether a peer of a release before 0.3.0 knows a data directory of this node. Such a peer does not report
/// its writes, so this weaker evidence must suffice.
fn legacy_peer_has_met_us(contact: &PeerHandshake) -> bool {
    contact.hello().receiver_disk().is_some()
}
