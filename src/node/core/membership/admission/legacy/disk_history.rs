//! Recognizes a peer of another cluster by its data directory, when the random *cluster ids* cannot be compared.
//!
//! Each data directory has a random *disk id*, and a node remembers the disk id with which each peer last connected. A
//! *hello*, the first part of a handshake, carries two disk ids: the sender's own (`disk`), and the one that the sender
//! remembers for the receiver (`receiver_disk`).
//!
//! Suppose that this node, on disk A, has met a peer on disk B. The peer returns on disk C, and has a log. Its hello
//! shows where that log came from:
//!
//! - *Replaced directory*: the peer remembers this node on disk A. It got its log from this cluster, and is admitted.
//! - *Second cluster*: the peer does not remember this node. It was wiped and has started a new cluster, and is
//!   refused.
//! - *Two histories*: the peer remembers this node on a disk D. Disks A and B formed one cluster, and disks D and C
//!   another. The peer is refused.
//!
//! In the oldest log format, *version 1*, these memories are the only evidence. In later formats, the configuration in
//! the log also has the cluster id and the members' disk ids, and a hello has a few bits of the cluster id, its
//! *fingerprint*.
//!
//! Throughout this file, "our" means this node's, and "their" means the peer's.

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

    // A second cluster, at version 1: the peer has a log on a new disk, and has never met this node.
    if earlier_disk.is_some() && is_stranger_at_version_1(ours, theirs) {
        // Without a cluster id, refusing the peer is not enough. The peer may have started its cluster together with a
        // third node, which this node has never met. This node remembers no disk id for the third node, and would admit
        // it as a member that starts late. The cause `Indistinguishable` prevents that: it makes this node stop.
        let cause = match admission.log.cluster_id {
            None => HandshakeRefusalCause::Indistinguishable,
            Some(_) => HandshakeRefusalCause::OtherCluster,
        };
        return Err(cause.with_message(second_cluster_message(theirs)));
    }

    // A second cluster, in later formats. The newest configuration counts, because after a restart a node does not know
    // which configuration is committed.
    if has_unlisted_foreign_log(&admission.log.newest, theirs) {
        return Err(HandshakeRefusalCause::OtherCluster.with_message(second_cluster_message(theirs)));
    }

    // A peer on a new disk has either a replaced directory or another history.
    match earlier_disk {
        Some(disk) => check_same_history(ours, theirs, disk),
        None => Ok(()),
    }
}

/// Returns the disk id with which the peer last connected, if the peer has come back with another disk id.
fn earlier_disk_of(admission: &PeerAdmission, theirs: &MemberHello) -> Option<DiskId> {
    let disk = admission.peers.get(theirs.node)?.last_start?.disk;

    // The placeholder stands for a member that was lost before its disk id was recorded, so it shows no change.
    let has_changed = disk != theirs.disk && disk != LOST_MEMBER_PLACEHOLDER_DISK_ID;
    has_changed.then_some(disk)
}

/// Returns whether both logs are at version 1, and the peer has never met this node. The peer then cannot have received
/// its log from this cluster.
fn is_stranger_at_version_1(ours: &MemberHello, theirs: &MemberHello) -> bool {
    theirs.receiver_disk().is_none() && has_version_1_log(ours) && has_version_1_log(theirs)
}

/// Returns whether the sender of `hello` supports later formats, but has a log that is still at version 1.
///
/// A hello does not name the log's version. But a sender that supports *dynamic membership*, which came with version 2,
/// sends a fingerprint as soon as its log has settled on a later format. A log without a fingerprint is therefore taken
/// for version 1.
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

/// Refuses the peer in the case of two histories: each of the two nodes remembers the other on another disk than the
/// present one. The caller has found that the peer is no longer on `their_earlier_disk`. This function checks the other
/// direction.
fn check_same_history(
    ours: &MemberHello,
    theirs: &MemberHello,
    their_earlier_disk: DiskId,
) -> Result<(), HandshakeRefusal> {
    // A node without a log belongs to no cluster, whichever peers it has met.
    if !ours.has_log() || !theirs.has_log() {
        return Ok(());
    }

    // The peer passes unless it remembers this node on a real disk other than the present one. A hello carries only a
    // prefix of that disk id.
    let Some(our_earlier_disk) = theirs.receiver_disk() else { return Ok(()) };
    let our_disk = DiskIdPrefix::of(ours.disk);
    if our_earlier_disk == our_disk || our_earlier_disk == DiskIdPrefix::of(LOST_MEMBER_PLACEHOLDER_DISK_ID) {
        return Ok(());
    }

    // The message gives both directions: our disk and the one that the peer remembers for us, and then their disk and
    // the one that we remember for them.
    let us = ours.node;
    let peer = theirs.node;
    let their_disk = DiskIdPrefix::of(theirs.disk);
    let their_earlier_disk = DiskIdPrefix::of(their_earlier_disk);
    Err(HandshakeRefusalCause::OtherCluster.with_message(format!(
        "node {us} on disk {our_disk} is known to node {peer} by disk {our_earlier_disk}, and that node on disk \
         {their_disk} is known to the first by disk {their_earlier_disk}: two histories; \
         one of the two was started with another cluster's directory: give it its own, this one is unchanged"
    )))
}
