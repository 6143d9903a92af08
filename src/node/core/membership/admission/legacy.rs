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
//! The *cluster version* is the format of the log, and a node's *protocol* range says which formats the node accepts.
//! Only two formats matter here:
//!
//! | version | a configuration holds        | `has_dynamic_membership()` |
//! |---------|------------------------------|----------------------------|
//! | 1       | node ids                     | false                      |
//! | 2 or up | also disk ids and cluster id | true                       |
//!
//! Software release 0.1.0 knows only version 1. On `protocol_max`, the test thus means "the node supports version 2".
//! On `protocol_min`, it means "the node refuses version 1".

use raftmap_storage::types::Index;

use super::{HandshakeRefusal, HandshakeRefusalCause, PeerAdmission};
use crate::node::core::membership::files::{PeerStartRecord, PeerStartRecords};
use crate::raft::membership::configuration::LOST_MEMBER_PLACEHOLDER_DISK_ID;
use crate::raft::{Incarnation, Raft};
use crate::wire::hello::{DiskIdPrefix, MemberHello};

/// Refuses a peer whose hello, `theirs`, shows that its log belongs to another cluster. `ours` is this node's hello for
/// that peer.
///
/// No single piece of evidence is always available, so five tests run in turn. A peer that fails none is admitted.
pub(in crate::node::core::membership) fn check_same_cluster(
    admission: &PeerAdmission,
    ours: &MemberHello,
    theirs: &MemberHello,
) -> Result<(), HandshakeRefusal> {
    let peer = theirs.node;
    let log = &admission.log;

    // Test 1: two fingerprints settle the question. If neither node has one, both must agree on the log's first entry.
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

    // Test 2: every log of a restored cluster has a cluster id, so a log without an id is foreign. A configuration's
    // `era` counts how often the cluster was restored.
    let is_restored = log.committed.era > 0;
    if is_restored && theirs.has_log() && theirs.cluster_id_fingerprint().is_none() {
        return Err(HandshakeRefusalCause::OtherCluster.with_message(format!(
            "this cluster was restored, and node {peer} has a log from before, or of another cluster; nothing of it was touched"
        )));
    }

    // Find the start record that tests 3 and 5 need. A placeholder record names no real disk, and is ignored (see
    // `initial_start_records`).
    let last_start = admission
        .peers
        .get(peer)
        .and_then(|peer| peer.last_start)
        .filter(|start| start.disk != LOST_MEMBER_PLACEHOLDER_DISK_ID);

    // Tests 3 and 4: the peer has bootstrapped a log of its own. Test 3 detects that at cluster version 1, and test 4
    // at later versions.
    let has_begun_anew = has_second_log(last_start, ours, theirs);
    if has_begun_anew || peer_bootstrapped_separately(admission, theirs) {
        // Refusing the peer is usually enough. But suppose that this node has no cluster id, and that the peer has
        // bootstrapped together with node 3, which this node has never met. Node 3 would look like a late member of
        // this node's own cluster, and be admitted. So this node stops instead (`Indistinguishable`).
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

    // Test 5: each node remembers the other with a different data directory.
    match conflicting_histories_message(last_start, ours, theirs) {
        Some(message) => Err(HandshakeRefusalCause::OtherCluster.with_message(message)),
        None => Ok(()),
    }
}

/// Returns whether the sender of `hello` has no log and will never bootstrap one. Every new log begins at version 1, so
/// such a node announces itself by refusing that version.
fn only_joins(hello: &MemberHello) -> bool {
    !hello.has_log() && hello.protocol_min.has_dynamic_membership()
}

/// Returns whether the peer was wiped and has bootstrapped a second log, while both logs are still at cluster
/// version 1. `last_start` is the peer's start record.
///
/// For example, this node has met node 2 on disk B. Node 2 returns on disk C, has a log without a cluster id, and does
/// not know this node. A node that supports protocol 2 can get such a log only by bootstrapping it.
fn has_second_log(last_start: Option<PeerStartRecord>, ours: &MemberHello, theirs: &MemberHello) -> bool {
    let has_other_disk = last_start.is_some_and(|start| start.disk != theirs.disk);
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
    last_start: Option<PeerStartRecord>,
    ours: &MemberHello,
    theirs: &MemberHello,
) -> Option<String> {
    // An empty log has no history, whichever peers its node has met.
    if !ours.has_log() || !theirs.has_log() {
        return None;
    }

    // This node must know the peer by another disk id.
    let their_earlier_disk = last_start?.disk;
    if their_earlier_disk == theirs.disk {
        return None;
    }

    // The peer must know this node by another disk id too.
    let our_earlier_disk = theirs.receiver_disk()?;
    let our_disk = DiskIdPrefix::of(ours.disk);
    if our_earlier_disk == our_disk || our_earlier_disk == DiskIdPrefix::of(LOST_MEMBER_PLACEHOLDER_DISK_ID) {
        return None;
    }

    let their_disk = DiskIdPrefix::of(theirs.disk);
    Some(format!(
        "node {} on disk {our_disk} is known to node {} by disk {our_earlier_disk}, and that node on disk \
         {their_disk} is known to the first by disk {}: two histories; one of the two was started with another \
         cluster's directory: give it its own, this one is unchanged",
        ours.node,
        theirs.node,
        DiskIdPrefix::of(their_earlier_disk)
    ))
}

/// Returns a warning for the operator if an admitted peer has come back without writes that it had acknowledged: on a
/// stale copy of its data directory, on an earlier directory, or on an empty one.
///
/// `last_start` is the peer's start record. Its boot counter, `boot`, rises with each start from one directory.
pub(in crate::node::core::membership) fn directory_change_warning(
    last_start: PeerStartRecord,
    ours: &MemberHello,
    theirs: &MemberHello,
) -> Option<String> {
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

    // A configuration with a cluster id records disk ids, so a changed data directory has no vote and does no harm.
    if ours.cluster_id_fingerprint().is_some() {
        return None;
    }

    // A directory that still knows this node has been in the cluster before.
    let earlier_disk = DiskIdPrefix::of(last_start.disk);
    Some(if theirs.receiver_disk() == Some(DiskIdPrefix::of(ours.disk)) {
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

/// Returns the peers' start records with which this node begins: the records that `PEERS` has `remembered`, or
/// placeholders if the log was written by release 0.1.0.
///
/// That release kept no start records. After an upgrade, a wiped member would find that no peer remembers it, take
/// itself for a late initial member, and bootstrap. To prevent that, this node claims to have met every member, under
/// the disk id [`LOST_MEMBER_PLACEHOLDER_DISK_ID`], which no real directory has.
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
