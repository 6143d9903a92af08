//! Tells the logs of different clusters apart when their random *cluster ids* cannot be compared.
//!
//! Admission normally compares the ids in two handshakes. It falls back on [`check_same_cluster`] if one side has no id
//! yet, or runs release 0.1.0 or 0.2.0, which cannot send an id. Only the *hello* is then left, the part of the
//! handshake that every release sends. A hello offers this evidence:
//!
//! - The hash of the log's first entry, the *bootstrap* entry. Clusters with the same initial members and settings have
//!   the same hash, so only a difference proves anything.
//! - A *fingerprint*, which is 19 bits of the cluster id, once the sender's committed configuration has an id.
//! - The sender's *disk id*, the random id of its data directory, and the disk id by which the sender knows the
//!   receiver ([`MemberHello::receiver_disk`]).
//!
//! Each node also keeps a *start record* of each peer in the file `PEERS`: the disk id and the boot counter with which
//! the peer last connected.
//!
//! For example, node 1 on disk A has met node 2 on disk B. If node 2 returns on disk C and knows node 1 by A, its
//! directory was merely replaced. If it knows node 1 by D, the two directories were never in one cluster, and node 2 is
//! refused.
//!
//! # Versions
//!
//! At *cluster version* 1, the format of release 0.1.0, a configuration has neither a cluster id nor disk ids. Version
//! 2 adds both, and needs nodes that support *protocol* 2.
//!
//! Release 0.1.0 kept no start records. A node with a log of that release therefore assumes that it has met each
//! initial member before, with the disk id [`LOST_MEMBER_PLACEHOLDER_DISK_ID`]. This keeps a wiped member from
//! mistaking itself for a late initial member.

use raftmap_storage::types::Index;

use super::{HandshakeRefusal, HandshakeRefusalCause, PeerAdmission};
use crate::node::core::membership::files::{PeerStartRecord, PeerStartRecords};
use crate::raft::membership::configuration::LOST_MEMBER_PLACEHOLDER_DISK_ID;
use crate::raft::{Incarnation, Raft};
use crate::wire::hello::{DiskIdPrefix, MemberHello};

/// Refuses a peer whose hello, `theirs`, shows that its log belongs to another cluster. `ours` is this node's hello for
/// that peer.
pub(in crate::node::core::membership) fn check_same_cluster(
    admission: &PeerAdmission,
    ours: &MemberHello,
    theirs: &MemberHello,
) -> Result<(), HandshakeRefusal> {
    let peer = theirs.node;
    let log = &admission.log;

    // Two fingerprints settle the question. Without any, both nodes must agree on the log's first entry.
    match (ours.cluster_id_fingerprint(), theirs.cluster_id_fingerprint()) {
        (Some(one), Some(other)) if one == other => return Ok(()),
        (Some(_), Some(_)) => {
            return Err(HandshakeRefusalCause::OtherCluster.with_message(format!(
                "node {peer} has the log of another cluster, and nothing of it was touched: one of the two was started in the wrong \
                 directory, or with the wrong addresses"
            )));
        }
        (None, None) if ours.bootstrap != theirs.bootstrap && !only_joins(ours) && !only_joins(theirs) => {
            return Err(HandshakeRefusalCause::Incompatible.with_message(format!(
                "the nodes were started with different bootstrap settings: ours {}; node {peer}'s {}",
                ours.readable_settings(),
                theirs.readable_settings()
            )));
        }
        // A member that joins later may be started with other settings than the cluster was bootstrapped with.
        (None | Some(_), _) => {}
    }

    // Every log of a restored cluster has a cluster id, so a log without an id is foreign. `era` counts the restores.
    let is_restored = log.committed.era > 0;
    if is_restored && theirs.has_log() && theirs.cluster_id_fingerprint().is_none() {
        return Err(HandshakeRefusalCause::OtherCluster.with_message(format!(
            "this cluster was restored, and node {peer} has a log from before, or of another cluster; nothing of it was touched"
        )));
    }

    // The remaining checks compare the peer's disk id with the disk id in its start record.
    let before = admission
        .peers
        .get(peer)
        .and_then(|peer| peer.last_start)
        .filter(|before| before.disk != LOST_MEMBER_PLACEHOLDER_DISK_ID);
    let has_begun_anew = has_second_log(before, ours, theirs);
    if has_begun_anew || peer_bootstrapped_separately(admission, theirs) {
        // An initial member that has never connected may have the other log too. Without a cluster id, this node could
        // not tell that member from a late member of its own cluster.
        let cause = if has_begun_anew && log.cluster_id.is_none() {
            HandshakeRefusalCause::Indistinguishable
        } else {
            HandshakeRefusalCause::OtherCluster
        };
        return Err(cause.with_message(format!(
            "node {peer} on disk {} has a log that is not of this cluster: it was started with an empty directory and \
             bootstrapped another cluster; stop it, then start it with its volume, or with a new directory and `NodeOptions::join`",
            DiskIdPrefix::of(theirs.disk)
        )));
    }

    match conflicting_histories_message(before, ours, theirs) {
        Some(message) => Err(HandshakeRefusalCause::OtherCluster.with_message(message)),
        None => Ok(()),
    }
}

/// Returns whether the sender of `hello` has no log and will never bootstrap one. Such a node announces that by
/// refusing protocol 1.
fn only_joins(hello: &MemberHello) -> bool {
    !hello.has_log() && hello.protocol_min.has_dynamic_membership()
}

/// Returns whether the peer was wiped and has bootstrapped a second log, while both logs are still at cluster
/// version 1. `before` is the peer's start record.
///
/// The sign is a new data directory that has a log without a cluster id, and that has never met this node. A node that
/// supports protocol 2 can get such a log in no other way.
fn has_second_log(before: Option<PeerStartRecord>, ours: &MemberHello, theirs: &MemberHello) -> bool {
    let has_other_disk = before.is_some_and(|before| before.disk != theirs.disk);
    let has_forgotten_this_node = theirs.receiver_disk().is_none();
    has_other_disk && has_forgotten_this_node && has_version_1_log(ours) && has_version_1_log(theirs)
}

/// Returns whether the sender of `hello` supports protocol 2, but has a log that is still at cluster version 1.
fn has_version_1_log(hello: &MemberHello) -> bool {
    hello.protocol_max.has_dynamic_membership() && hello.has_log() && hello.cluster_id_fingerprint().is_none()
}

/// Returns whether the peer has another cluster's log, in a data directory that this node's configuration does not
/// list. The newest configuration counts, because after a restart a node does not know which configuration is
/// committed.
fn peer_bootstrapped_separately(admission: &PeerAdmission, theirs: &MemberHello) -> bool {
    let newest = &admission.log.newest;
    let Some(cluster_id) = newest.cluster_id() else { return false };

    let is_listed = newest.contains_incarnation(Incarnation { id: theirs.node, disk: theirs.disk });
    theirs.has_log() && !is_listed && !theirs.matches_cluster_id(cluster_id)
}

/// Returns the text of a refusal if each of the two nodes knows the other by a different disk id. Such nodes cannot be
/// members of one cluster.
fn conflicting_histories_message(
    before: Option<PeerStartRecord>,
    ours: &MemberHello,
    theirs: &MemberHello,
) -> Option<String> {
    // An empty log has no history, whichever peers its node has met.
    if !ours.has_log() || !theirs.has_log() {
        return None;
    }

    // This node must know the peer by another disk id.
    let their_earlier_disk = before?.disk;
    if their_earlier_disk == theirs.disk {
        return None;
    }

    // The peer must know this node by another disk id too.
    let knows = theirs.receiver_disk()?;
    let here = DiskIdPrefix::of(ours.disk);
    if knows == here || knows == DiskIdPrefix::of(LOST_MEMBER_PLACEHOLDER_DISK_ID) {
        return None;
    }

    let there = DiskIdPrefix::of(theirs.disk);
    Some(format!(
        "node {} on disk {here} is known to node {} by disk {knows}, and that node on disk {there} is known to the first by \
         disk {}: two histories; one of the two was started with another cluster's directory: give it its own, this one is \
         unchanged",
        ours.node,
        theirs.node,
        DiskIdPrefix::of(their_earlier_disk)
    ))
}

/// Returns a warning if a peer's disk id or boot counter has changed since its start `before`, in a way that puts data
/// at risk.
pub(in crate::node::core::membership) fn directory_change_warning(
    before: PeerStartRecord,
    ours: &MemberHello,
    theirs: &MemberHello,
) -> Option<String> {
    if before.disk == LOST_MEMBER_PLACEHOLDER_DISK_ID {
        return None;
    }

    if before.disk == theirs.disk {
        return (theirs.boot < before.boot).then(|| {
            format!(
                "this member runs from a stale copy of its data directory: its boot counter is {}, and was {} before; the writes \
                 that it acknowledged since the copy are missing",
                theirs.boot, before.boot
            )
        });
    }

    // A configuration with a cluster id records disk ids, so a changed data directory has no vote and does no harm.
    if ours.cluster_id_fingerprint().is_some() {
        return None;
    }

    // A directory that still knows this node has been in the cluster before.
    let known = DiskIdPrefix::of(before.disk);
    Some(if theirs.receiver_disk() == Some(DiskIdPrefix::of(ours.disk)) {
        format!(
            "this member went back from disk {known} to an earlier data directory: the writes that it acknowledged since are missing"
        )
    } else {
        format!(
            "this member restarted with an empty data directory, and was on disk {known} before: the writes that it acknowledged \
             are missing, and until it has caught up, one more loss may cost acknowledged writes; was its volume not mounted?"
        )
    })
}

/// Returns the peers' start records with which this node begins: the records that `PEERS` has `remembered`, or
/// placeholders if the log was written by release 0.1.0.
pub(in crate::node::core::membership) fn initial_start_records(
    remembered: PeerStartRecords,
    has_cluster_id: bool,
    raft: &Raft,
) -> PeerStartRecords {
    let configuration = raft.configuration();
    let status = raft.status();

    // A log is of release 0.1.0 if it is at cluster version 1 and has had a leader, but the node remembers no peer and
    // has no cluster id. Entry 1 is the bootstrap entry, so any later entry comes from a leader.
    let is_of_first_release = remembered.is_empty()
        && !has_cluster_id
        && !configuration.cluster_version.has_dynamic_membership()
        && status.last.index > Index(1);
    if !is_of_first_release {
        return remembered;
    }

    let placeholder =
        PeerStartRecord { disk: LOST_MEMBER_PLACEHOLDER_DISK_ID, boot: 0, memory: None, disk_space: None };
    let others = configuration.members.keys().filter(|id| **id != status.id);
    others.map(|id| (*id, placeholder)).collect()
}
