//! How logs are told apart where one side has no cluster id, or cannot tell it: by what the hello of versions 0.1.0 and 0.2.0
//! has room for. Released members rely on these checks.
//!
//! A hello has 19 bits of its log's origin, the hash of its first entry, and the data directory by which the sender knows the
//! receiver ([`Hello::knowing`]). Where one side does not know the other's directory, that one was replaced. Where neither
//! knows the other's, a directory of another cluster has come back.
//!
//! Version 0.1.0 remembered no directories. Beside a log of its making each initial member counts as met on the directory
//! [`GONE`] until it is met again, so that an emptied one does not take itself for one that comes late.

use raftmap_storage::types::Index;

use super::admission::{Admission, Cause, Refusal};
use super::files::{PeerStart, PeerStarts};
use crate::raft::membership::configuration::GONE;
use crate::raft::{Incarnation, Raft};
use crate::wire::hello::{DiskMark, Hello};

/// Whether both logs may be of one cluster.
pub(super) fn check(admission: &Admission, ours: &Hello, theirs: &Hello) -> Result<(), Refusal> {
    let (peer, log) = (theirs.node, &admission.log);
    let only_joins = |hello: &Hello| !hello.has_begun() && hello.protocol_min.has_dynamic_membership();
    match (ours.origin(), theirs.origin()) {
        (Some(one), Some(other)) if one == other => return Ok(()),
        (Some(_), Some(_)) => {
            return Err(Cause::OtherCluster.because(format!(
                "node {peer} has the log of another cluster, and nothing of it was touched: one of the two was started in the wrong \
                 directory, or with the wrong addresses"
            )));
        }
        (None, None) if ours.bootstrap != theirs.bootstrap && !only_joins(ours) && !only_joins(theirs) => {
            return Err(Cause::Incompatible.because(format!(
                "the clusters were started on different terms: ours {}; node {peer}'s {}",
                ours.terms, theirs.terms
            )));
        }
        // A member that comes later may be told other settings than those that the cluster began with.
        (None | Some(_), _) => {}
    }
    if theirs.has_begun() && theirs.origin().is_none() && log.settled.era > 0 {
        return Err(Cause::OtherCluster.because(format!(
            "this cluster was restored, and node {peer} has a log from before, or of another cluster; nothing of it was touched"
        )));
    }
    let before =
        admission.peers.get(peer).and_then(|peer| peer.last_start).filter(|before| before.disk != GONE);
    let has_begun_anew = has_begun_anew(before, ours, theirs);
    if has_begun_anew || began_elsewhere(admission, theirs) {
        // An initial member that was never here may have the other log, and only a cluster id tells it from one that is late.
        let stops = has_begun_anew && log.cluster_id.is_none();
        return Err(if stops { Cause::Indistinguishable } else { Cause::OtherCluster }.because(format!(
            "node {peer} on disk {} has a log that is not of this cluster: it was started with an empty directory and began \
             another one; stop it, then start it with its volume, or with a new directory and --join",
            DiskMark::of(theirs.disk)
        )));
    }
    two_histories(before, ours, theirs).map_or(Ok(()), |words| Err(Cause::OtherCluster.because(words)))
}

/// Whether an initial member has begun a second log in another directory, while no configuration names directories yet. By
/// protocol 2 a directory in place of another gets such a log in no other way.
fn has_begun_anew(before: Option<PeerStart>, ours: &Hello, theirs: &Hello) -> bool {
    let is_level_1 = |hello: &Hello| {
        hello.protocol_max.has_dynamic_membership() && hello.has_begun() && hello.origin().is_none()
    };
    let has_moved = before.is_some_and(|before| before.disk != theirs.disk);
    is_level_1(ours) && is_level_1(theirs) && theirs.knows().is_none() && has_moved
}

/// Whether another log began in a directory that this node's configuration does not name. After its start a node does not
/// know which configuration is committed, so the newest counts.
fn began_elsewhere(admission: &Admission, theirs: &Hello) -> bool {
    let newest = &admission.log.newest;
    let is_named = newest.names(Incarnation { id: theirs.node, disk: theirs.disk });
    newest.cluster_id().is_some_and(|id| theirs.has_begun() && !is_named && !theirs.is_of(id))
}

/// Why the two are no members of one cluster, if each knows the other by another directory.
fn two_histories(before: Option<PeerStart>, ours: &Hello, theirs: &Hello) -> Option<String> {
    let (before, knows) = (before?.disk, theirs.knows().filter(|disk| *disk != DiskMark::of(GONE))?);
    let (here, there) = (DiskMark::of(ours.disk), DiskMark::of(theirs.disk));
    // An empty log has no history, whomever its node has met.
    (ours.has_begun() && theirs.has_begun() && before != theirs.disk && knows != here).then(|| {
        format!(
            "node {} on disk {here} is known to node {} by disk {knows}, which is on disk {there} and known there by {}: two \
             histories; one of the two was started with another cluster's directory: give it its own, this one is unchanged",
            ours.node,
            theirs.node,
            DiskMark::of(before)
        )
    })
}

/// The warning for a peer that is not the incarnation that it was, where that puts data at risk.
pub(super) fn changed(before: PeerStart, ours: &Hello, theirs: &Hello) -> Option<String> {
    let known = DiskMark::of(before.disk);
    // By its configuration each side knows which directory of a member counts.
    if before.disk == GONE || before.disk != theirs.disk && ours.origin().is_some() {
        return None;
    }
    if before.disk == theirs.disk {
        return (theirs.boot < before.boot).then(|| {
            format!(
                "this member runs from an older copy of its directory: it has been started {} times there, and {} times before; \
                 what it acknowledged since is not in it",
                theirs.boot, before.boot
            )
        });
    }
    Some(if theirs.knows() == Some(DiskMark::of(ours.disk)) {
        format!(
            "this member went back from disk {known} to an earlier directory: what it acknowledged since is not in it"
        )
    } else {
        format!(
            "this member began anew with an empty directory, and was on disk {known} before: what it acknowledged is not in it, \
             and until it has caught up, one more loss may cost acknowledged writes; was its volume not mounted?"
        )
    })
}

/// The incarnations to start with. A level 1 log that has had a leader, remembers nobody and has no cluster id was made by
/// version 0.1.0.
pub(super) fn inherit(remembered: PeerStarts, has_cluster_id: bool, raft: &Raft) -> PeerStarts {
    let (configuration, status) = (raft.configuration(), raft.status());
    if !remembered.is_empty()
        || has_cluster_id
        || configuration.cluster_version.has_dynamic_membership()
        || status.last.index <= Index(1)
    {
        return remembered;
    }
    let others = configuration.members.keys().filter(|id| **id != status.id);
    others.map(|id| (*id, PeerStart { disk: GONE, boot: 0, memory: None })).collect()
}
