//! Tells the logs of different clusters apart when one side has no cluster id or cannot send it, using only the fields in the
//! hello of versions 0.1.0 and 0.2.0. Released versions rely on these checks.
//!
//! A hello has 19 bits of its log's origin (the hash of its first entry), and the disk id by which the sender knows the receiver
//! ([`MemberHello::with_receiver_disk`]). If one side does not know the other's disk id, the other's data directory was replaced. If neither knows
//! the other's, a data directory of another cluster has come back.
//!
//! Version 0.1.0 remembered no disk ids. With a log of that version, each initial member counts as last seen with the disk id
//! [`LOST_MEMBER_PLACEHOLDER_DISK_ID`] until it is met again, so that a wiped member does not mistake itself for a late initial member.

use raftmap_storage::types::Index;

use super::{HandshakeRefusal, HandshakeRefusalCause, PeerAdmission};
use crate::node::core::membership::files::{PeerStartRecord, PeerStartRecords};
use crate::raft::membership::configuration::LOST_MEMBER_PLACEHOLDER_DISK_ID;
use crate::raft::{Incarnation, Raft};
use crate::wire::hello::{DiskIdPrefix, MemberHello};

/// Whether both logs may be of one cluster.
pub(in crate::node::core::membership) fn check_same_cluster(
    admission: &PeerAdmission,
    ours: &MemberHello,
    theirs: &MemberHello,
) -> Result<(), HandshakeRefusal> {
    let peer = theirs.node;
    let log = &admission.log;
    let only_joins = |hello: &MemberHello| !hello.has_log() && hello.protocol_min.has_dynamic_membership();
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
    if theirs.has_log() && theirs.cluster_id_fingerprint().is_none() && log.committed.era > 0 {
        return Err(HandshakeRefusalCause::OtherCluster.with_message(format!(
            "this cluster was restored, and node {peer} has a log from before, or of another cluster; nothing of it was touched"
        )));
    }
    let before = admission
        .peers
        .get(peer)
        .and_then(|peer| peer.last_start)
        .filter(|before| before.disk != LOST_MEMBER_PLACEHOLDER_DISK_ID);
    let has_begun_anew = has_second_log(before, ours, theirs);
    if has_begun_anew || peer_bootstrapped_separately(admission, theirs) {
        // An initial member that never connected may have the other log, and only a cluster id tells it from a late member.
        let stops = has_begun_anew && log.cluster_id.is_none();
        return Err(if stops { HandshakeRefusalCause::Indistinguishable } else { HandshakeRefusalCause::OtherCluster }.with_message(format!(
            "node {peer} on disk {} has a log that is not of this cluster: it was started with an empty directory and \
             bootstrapped another cluster; stop it, then start it with its volume, or with a new directory and `NodeOptions::join`",
            DiskIdPrefix::of(theirs.disk)
        )));
    }
    conflicting_histories_message(before, ours, theirs)
        .map_or(Ok(()), |message| Err(HandshakeRefusalCause::OtherCluster.with_message(message)))
}

/// Whether an initial member has bootstrapped a second log in another data directory, while no configuration has disk ids yet.
/// Under protocol 2 a replacement directory cannot get such a log in any other way.
fn has_second_log(before: Option<PeerStartRecord>, ours: &MemberHello, theirs: &MemberHello) -> bool {
    let is_level_1 = |hello: &MemberHello| {
        hello.protocol_max.has_dynamic_membership()
            && hello.has_log()
            && hello.cluster_id_fingerprint().is_none()
    };
    let has_moved = before.is_some_and(|before| before.disk != theirs.disk);
    is_level_1(ours) && is_level_1(theirs) && theirs.receiver_disk().is_none() && has_moved
}

/// Whether another log was bootstrapped in a data directory that this node's configuration does not name. After a restart a node
/// does not know which configuration is committed, so the newest counts.
fn peer_bootstrapped_separately(admission: &PeerAdmission, theirs: &MemberHello) -> bool {
    let newest = &admission.log.newest;
    let is_named = newest.contains_incarnation(Incarnation { id: theirs.node, disk: theirs.disk });
    newest.cluster_id().is_some_and(|id| theirs.has_log() && !is_named && !theirs.matches_cluster_id(id))
}

/// The refusal's text, if each node knows the other by another disk id: they cannot be members of one cluster.
fn conflicting_histories_message(
    before: Option<PeerStartRecord>,
    ours: &MemberHello,
    theirs: &MemberHello,
) -> Option<String> {
    let before = before?.disk;
    let knows =
        theirs.receiver_disk().filter(|disk| *disk != DiskIdPrefix::of(LOST_MEMBER_PLACEHOLDER_DISK_ID))?;
    let here = DiskIdPrefix::of(ours.disk);
    let there = DiskIdPrefix::of(theirs.disk);
    // An empty log has no history, whichever peers its node has met.
    (ours.has_log() && theirs.has_log() && before != theirs.disk && knows != here).then(|| {
        format!(
            "node {} on disk {here} is known to node {} by disk {knows}, and that node on disk {there} is known to the first by \
             disk {}: two histories; one of the two was started with another cluster's directory: give it its own, this one is \
             unchanged",
            ours.node,
            theirs.node,
            DiskIdPrefix::of(before)
        )
    })
}

/// The warning for a peer whose disk id or boot counter has changed in a way that puts data at risk.
pub(in crate::node::core::membership) fn directory_change_warning(
    before: PeerStartRecord,
    ours: &MemberHello,
    theirs: &MemberHello,
) -> Option<String> {
    let known = DiskIdPrefix::of(before.disk);
    // The configuration tells each side which data directory of a member is valid.
    if before.disk == LOST_MEMBER_PLACEHOLDER_DISK_ID
        || before.disk != theirs.disk && ours.cluster_id_fingerprint().is_some()
    {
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

/// The peer incarnations to start with. A log at cluster version 1 that has had a leader, remembers no peer and has no cluster id
/// was written by version 0.1.0.
pub(in crate::node::core::membership) fn initial_start_records(
    remembered: PeerStartRecords,
    has_cluster_id: bool,
    raft: &Raft,
) -> PeerStartRecords {
    let configuration = raft.configuration();
    let status = raft.status();
    if !remembered.is_empty()
        || has_cluster_id
        || configuration.cluster_version.has_dynamic_membership()
        || status.last.index <= Index(1)
    {
        return remembered;
    }
    let others = configuration.members.keys().filter(|id| **id != status.id);
    others
        .map(|id| {
            (
                *id,
                PeerStartRecord {
                    disk: LOST_MEMBER_PLACEHOLDER_DISK_ID,
                    boot: 0,
                    memory: None,
                    disk_space: None,
                },
            )
        })
        .collect()
}
