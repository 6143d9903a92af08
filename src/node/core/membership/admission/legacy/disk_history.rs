//! Recognizes a peer of another cluster by its data directory, when the random *cluster ids* cannot be compared.
//!
//! Each data directory has a random *disk id*. A node remembers the disk id with which each peer last connected. Its
//! *hello*, the first part of its handshake, has its own disk id and the disk id by which it knows the receiver.
//!
//! Suppose that node 1 on disk A has met node 2 on disk B, and node 2 returns with a log on disk C:
//!
//! | node 2 knows node 1 | explanation                                           | outcome  |
//! |---------------------|-------------------------------------------------------|----------|
//! | by disk A           | node 2's directory was merely replaced                | admitted |
//! | not at all          | node 2 was wiped, and has started a second cluster    | refused  |
//! | by disk D           | disks A and C were never in one cluster               | refused  |
//!
//! That memory is all there is in the oldest log format, *version 1*. In later formats, the configuration also has the
//! cluster id and the members' disk ids, and a hello has a few bits of that id, its *fingerprint*.

use raftmap_storage::types::DiskId;

use crate::node::core::membership::admission::{HandshakeRefusal, HandshakeRefusalCause, PeerAdmission};
use crate::raft::Incarnation;
use crate::raft::membership::configuration::{Configuration, LOST_MEMBER_PLACEHOLDER_DISK_ID};
use crate::wire::hello::{DiskIdPrefix, MemberHello};

/// Refuses a peer whose disk id shows that its log belongs to another cluster. `theirs` is the peer's hello, and `ours`
/// is this node's hello for that peer.
pub(super) fn check_disks(
    admission: &PeerAdmission,
    ours: &MemberHello,
    theirs: &MemberHello,
) -> Result<(), HandshakeRefusal> {
    let earlier_disk = earlier_disk_of(admission, theirs);

    // The second row of the table, at version 1.
    if earlier_disk.is_some() && has_second_version_1_log(ours, theirs) {
        // Without a cluster id, refusing this peer is not enough. The peer may have started its cluster together with a
        // node that this node has never met, and that node would be admitted as a late member. So this node stops.
        let cause = match admission.log.cluster_id {
            None => HandshakeRefusalCause::Indistinguishable,
            Some(_) => HandshakeRefusalCause::OtherCluster,
        };
        return Err(cause.with_message(second_cluster_message(theirs)));
    }

    // The second row in later formats. The newest configuration counts, because after a restart a node does not know
    // which configuration is committed.
    if has_unlisted_foreign_log(&admission.log.newest, theirs) {
        return Err(HandshakeRefusalCause::OtherCluster.with_message(second_cluster_message(theirs)));
    }

    // The third row.
    match earlier_disk {
        Some(disk) => check_peer_knows_our_disk(ours, theirs, disk),
        None => Ok(()),
    }
}

/// Returns the disk id with which the peer last connected, if the peer has come back with another disk id.
fn earlier_disk_of(admission: &PeerAdmission, theirs: &MemberHello) -> Option<DiskId> {
    let disk = admission.peers.get(theirs.node)?.last_start?.disk;

    // The placeholder stands for a peer whose disk id was never learnt.
    let has_changed = disk != theirs.disk && disk != LOST_MEMBER_PLACEHOLDER_DISK_ID;
    has_changed.then_some(disk)
}

/// Returns whether both logs are at version 1, and the peer has never met this node. The peer then cannot have received
/// its log from this cluster.
fn has_second_version_1_log(ours: &MemberHello, theirs: &MemberHello) -> bool {
    theirs.receiver_disk().is_none() && has_version_1_log(ours) && has_version_1_log(theirs)
}

/// Returns whether the sender of `hello` supports later formats, but has a log that is still at version 1.
fn has_version_1_log(hello: &MemberHello) -> bool {
    let supports_later_formats = hello.protocol_max.has_dynamic_membership();
    supports_later_formats && hello.has_log() && hello.cluster_id_fingerprint().is_none()
}

/// Returns whether the peer has a log without the cluster id of `configuration`, in a data directory that
/// `configuration` does not list.
fn has_unlisted_foreign_log(configuration: &Configuration, theirs: &MemberHello) -> bool {
    let Some(cluster_id) = configuration.cluster_id() else { return false };

    let is_listed = configuration.contains_incarnation(Incarnation { id: theirs.node, disk: theirs.disk });
    theirs.has_log() && !is_listed && !theirs.matches_cluster_id(cluster_id)
}

/// Explains that the peer was wiped and has started a second cluster.
fn second_cluster_message(theirs: &MemberHello) -> String {
    let peer = theirs.node;
    format!(
        "node {peer} on disk {} has a log that is not of this cluster: it was started with an empty directory and \
         bootstrapped another cluster; stop it, then start it with its volume, or with a new directory and `NodeOptions::join`",
        DiskIdPrefix::of(theirs.disk)
    )
}

/// Refuses a peer that has come back with another disk id than `their_earlier_disk`, if it knows this node by another
/// disk id too.
fn check_peer_knows_our_disk(
    ours: &MemberHello,
    theirs: &MemberHello,
    their_earlier_disk: DiskId,
) -> Result<(), HandshakeRefusal> {
    // A node without a log belongs to no cluster, whichever peers it has met.
    if !ours.has_log() || !theirs.has_log() {
        return Ok(());
    }

    let Some(our_earlier_disk) = theirs.receiver_disk() else { return Ok(()) };
    let our_disk = DiskIdPrefix::of(ours.disk);
    if our_earlier_disk == our_disk || our_earlier_disk == DiskIdPrefix::of(LOST_MEMBER_PLACEHOLDER_DISK_ID) {
        return Ok(());
    }

    let their_disk = DiskIdPrefix::of(theirs.disk);
    Err(HandshakeRefusalCause::OtherCluster.with_message(format!(
        "node {} on disk {our_disk} is known to node {} by disk {our_earlier_disk}, and that node on disk \
         {their_disk} is known to the first by disk {}: two histories; one of the two was started with another \
         cluster's directory: give it its own, this one is unchanged",
        ours.node,
        theirs.node,
        DiskIdPrefix::of(their_earlier_disk)
    )))
}
