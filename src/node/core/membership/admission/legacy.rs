//! Tells the logs of different clusters apart when one side has no cluster id or cannot send it.
//!
//! These checks use only the *hello*, the part of the handshake that releases 0.1.0 and 0.2.0 also send. Earlier
//! releases rely on the checks. A hello offers two kinds of evidence:
//!
//! - A *fingerprint*, which is 19 bits of the cluster id, once the sender's committed configuration has an id.
//! - The *disk id*, the random id of a data directory, by which the sender knows the receiver
//!   ([`MemberHello::with_receiver_disk`]). If one node knows the other by a different disk id, the other's data
//!   directory was replaced. If both do, a data directory of another cluster has come back.
//!
//! Release 0.1.0 remembered no disk ids. A node with a log of that release therefore assumes that it has met each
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

/// Returns whether an initial member has bootstrapped a second log in another data directory, while no configuration
/// has disk ids yet. `before` is the peer's last recorded start.
///
/// Under protocol 2, a replacement directory can get a log without a cluster id in no other way.
fn has_second_log(before: Option<PeerStartRecord>, ours: &MemberHello, theirs: &MemberHello) -> bool {
    let is_level_1 = |hello: &MemberHello| {
        hello.protocol_max.has_dynamic_membership()
            && hello.has_log()
            && hello.cluster_id_fingerprint().is_none()
    };

    let has_moved = before.is_some_and(|before| before.disk != theirs.disk);
    is_level_1(ours) && is_level_1(theirs) && theirs.receiver_disk().is_none() && has_moved
}

/// Returns whether the peer has another cluster's log, in a data directory that this node's configuration does not
/// list. The newest configuration counts, because after a restart a node does not know which configuration is
/// committed.
fn peer_bootstrapped_separately(admission: &PeerAdmission, theirs: &MemberHello) -> bool {
    let newest = &admission.log.newest;
    let is_named = newest.contains_incarnation(Incarnation { id: theirs.node, disk: theirs.disk });
    newest.cluster_id().is_some_and(|id| theirs.has_log() && !is_named && !theirs.matches_cluster_id(id))
}

/// Returns the text of a refusal if each of the two nodes knows the other by a different disk id. Such nodes cannot be
/// members of one cluster.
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

/// Returns a warning if a peer's disk id or boot counter has changed since its start `before`, in a way that puts data
/// at risk.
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
    // has no cluster id.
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
