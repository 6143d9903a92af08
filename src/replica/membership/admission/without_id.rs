//! Tells the logs of different clusters apart when their [cluster ids](crate::replica::membership::cluster_id) cannot
//! be compared.
//!
//! Admission normally compares the ids in two handshakes. It falls back on [`check_same_cluster`] if one side has no
//! id: its log is empty, or is a stored log of cluster version 1. The [hello](crate::wire::hello) then offers three
//! kinds of evidence, from the strongest to the weakest:
//!
//! 1. The *configured id*: the cluster id in the sender's committed configuration, once that has one.
//! 2. The hash of the log's first entry, the *bootstrap* entry. Clusters with the same initial members and settings
//!    have the same hash, so only a difference proves anything.
//! 3. The data directories with which the two nodes have met before. The sections below say how those are
//!    judged and remembered.
//!
//! No evidence is always available, so a peer is admitted unless something speaks against it.
//!
//! # Disk history
//!
//! Recognizes a peer of another cluster by its data directory, when the cluster ids cannot be compared.
//!
//! A node remembers the [disk id](crate::replica::membership::peers) with which each peer last connected. A hello
//! carries two disk ids: the sender's own (`disk`), and the one that the sender remembers for the receiver
//! (`known_disk`).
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
//! the log also has the cluster id and the members' disk ids.
//!
//! Throughout this file, "our" means this node's, and "their" means the peer's.
//!
//! # Start records
//!
//! Uses what a node remembers of its peers' data directories to notice that a peer has lost writes.
//!
//! A node keeps a *start record* of each peer in the file `PEERS`. The record has two values from the peer's latest
//! hello:
//!
//! - The disk id, which changes if the peer's data directory is wiped or exchanged.
//! - The *boot counter*, which rises with each start from one directory. It falls if an older copy is put back.
//!
//! For example, node 2 was last met on disk B with boot counter 7. If it returns on disk B with counter 5, it runs from
//! a stale copy, and the operator is warned.

use raftmap_storage::types::DiskId;

use super::{HandshakeRefusal, HandshakeRefusalCause, PeerAdmission};
use crate::raft::Incarnation;
use crate::raft::membership::configuration::{Configuration, LOST_MEMBER_PLACEHOLDER_DISK_ID};
use crate::replica::membership::files::PeerStartRecord;
use crate::wire::hello::{DiskIdPrefix, MemberHello};

/// Refuses a peer whose hello, `theirs`, shows that its log belongs to another cluster. `ours` is this node's hello for
/// that peer.
pub(super) fn check_same_cluster(
    admission: &PeerAdmission,
    ours: &MemberHello,
    theirs: &MemberHello,
) -> Result<(), HandshakeRefusal> {
    match (ours.configured_id, theirs.configured_id) {
        // Two configured ids settle the question.
        (Some(one), Some(other)) if one == other => return Ok(()),
        (Some(_), Some(_)) => return Err(other_id_refusal(theirs)),
        (None, None) => check_same_bootstrap(ours, theirs)?,
        // A member that joins later may be started with other settings than the cluster was bootstrapped with.
        (Some(_), None) | (None, Some(_)) => {}
    }

    check_not_from_before_restore(admission, theirs)?;
    check_disks(admission, ours, theirs)
}

/// Returns the refusal of a peer whose configured id differs from this node's.
fn other_id_refusal(theirs: &MemberHello) -> HandshakeRefusal {
    let peer = theirs.node;
    HandshakeRefusalCause::OtherCluster.with_message(format!(
        "node {peer} has the log of another cluster, and nothing of it was touched: one of the two was started in the wrong \
         directory, or with the wrong addresses"
    ))
}

/// Refuses a peer whose log begins with another entry than this node's log.
fn check_same_bootstrap(ours: &MemberHello, theirs: &MemberHello) -> Result<(), HandshakeRefusal> {
    if ours.bootstrap == theirs.bootstrap || !ours.has_log || !theirs.has_log {
        return Ok(());
    }

    let peer = theirs.node;
    Err(HandshakeRefusalCause::Incompatible.with_message(format!(
        "the nodes were started with different bootstrap settings: ours {}; node {peer}'s {}",
        ours.settings_text, theirs.settings_text
    )))
}

/// Refuses a peer whose log has no cluster id, if this cluster was restored from a backup. Every log of a restored
/// cluster has an id.
fn check_not_from_before_restore(
    admission: &PeerAdmission,
    theirs: &MemberHello,
) -> Result<(), HandshakeRefusal> {
    // A configuration's `era` counts how often the cluster was restored.
    let is_restored = admission.log.committed.era > 0;
    let has_log_without_id = theirs.has_log && theirs.configured_id.is_none();
    if is_restored && has_log_without_id {
        let peer = theirs.node;
        return Err(HandshakeRefusalCause::OtherCluster.with_message(format!(
            "this cluster was restored, and node {peer} has a log from before, or of another cluster; nothing of it was touched"
        )));
    }

    Ok(())
}

/// Refuses a peer whose disk id shows that its log belongs to another cluster. `theirs` is the peer's hello, and `ours`
/// is this node's hello for that peer.
fn check_disks(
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
    theirs.receiver.known_disk.is_none() && has_version_1_log(ours) && has_version_1_log(theirs)
}

/// Returns whether the sender of `hello` has a log that is still at version 1. A log sends a configured id as soon as it has
/// settled on a later version.
fn has_version_1_log(hello: &MemberHello) -> bool {
    hello.has_log && hello.configured_id.is_none()
}

/// Returns whether the peer has a log without the cluster id of `configuration`, in a data directory that
/// `configuration` does not list.
fn has_unlisted_foreign_log(configuration: &Configuration, theirs: &MemberHello) -> bool {
    let Some(cluster_id) = configuration.cluster_id() else { return false };

    let is_listed = configuration.contains_incarnation(Incarnation { id: theirs.node, disk: theirs.disk });
    theirs.has_log && !is_listed && theirs.configured_id != Some(cluster_id)
}

/// Explains that the peer was wiped and has started a second cluster.
fn second_cluster_message(theirs: &MemberHello) -> String {
    let peer = theirs.node;
    format!(
        "node {peer} on disk {} has a log that is not of this cluster: it was removed before the cluster had an \
         id, or was started with an empty directory and bootstrapped another cluster; stop it, then start it with its volume, or \
         with a new directory and `NodeOptions::join`",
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
    if !ours.has_log || !theirs.has_log {
        return Ok(());
    }

    // The peer passes unless it remembers this node on a real disk other than the present one.
    let Some(our_earlier_disk) = theirs.receiver.known_disk else { return Ok(()) };
    if our_earlier_disk == ours.disk || our_earlier_disk == LOST_MEMBER_PLACEHOLDER_DISK_ID {
        return Ok(());
    }

    // The message gives both directions: our disk and the one that the peer remembers for us, and then their disk and
    // the one that we remember for them.
    let us = ours.node;
    let peer = theirs.node;
    let our_disk = DiskIdPrefix::of(ours.disk);
    let our_earlier_disk = DiskIdPrefix::of(our_earlier_disk);
    let their_disk = DiskIdPrefix::of(theirs.disk);
    let their_earlier_disk = DiskIdPrefix::of(their_earlier_disk);
    Err(HandshakeRefusalCause::OtherCluster.with_message(format!(
        "node {us} on disk {our_disk} is known to node {peer} by disk {our_earlier_disk}, and that node on disk \
         {their_disk} is known to the first by disk {their_earlier_disk}: two histories; \
         one of the two was started with another cluster's directory: give it its own, this one is unchanged"
    )))
}

/// Returns a warning for the operator if an admitted peer has come back without writes that it had acknowledged: on a
/// stale copy of its data directory, on an earlier directory, or on an empty one.
///
/// `last_start` is the peer's start record. `theirs` is its hello, and `ours` is this node's hello for it.
pub(in crate::replica::membership) fn directory_change_warning(
    last_start: PeerStartRecord,
    ours: &MemberHello,
    theirs: &MemberHello,
) -> Option<String> {
    // A placeholder record says nothing about the peer's earlier directory.
    if last_start.disk == LOST_MEMBER_PLACEHOLDER_DISK_ID {
        return None;
    }

    // On the same disk id, a lower boot counter reveals a stale copy.
    if last_start.disk == theirs.disk {
        return (theirs.boot < last_start.boot).then(|| {
            format!(
                "this member runs from a stale copy of its data directory: its boot counter is {}, and was {} before; the writes \
                 that it acknowledged since the copy are missing",
                theirs.boot, last_start.boot
            )
        });
    }

    // The disk id has changed. That does no harm once the configuration has a cluster id, because such a configuration
    // also lists the members' disk ids, and gives another directory no vote. A node without a log has no configuration
    // yet, and will get the peer's.
    let holder_of_configuration = if ours.has_log { ours } else { theirs };
    if holder_of_configuration.configured_id.is_some() {
        return None;
    }

    // A directory that still knows this node has been in the cluster before.
    let earlier_disk = DiskIdPrefix::of(last_start.disk);
    Some(if theirs.receiver.known_disk == Some(ours.disk) {
        format!(
            "this member went back from disk {earlier_disk} to an earlier data directory: the writes that it \
             acknowledged since are missing"
        )
    } else {
        format!(
            "this member restarted with an empty data directory, and was on disk {earlier_disk} before: the writes that it \
             acknowledged are missing, and until it has caught up, one more loss may cost acknowledged writes; was \
             its volume not mounted?"
        )
    })
}
