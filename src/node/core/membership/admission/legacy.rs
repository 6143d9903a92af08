//! Tells the logs of different clusters apart when their random *cluster ids* cannot be compared.
//!
//! Admission normally compares the ids in two handshakes. It falls back on [`check_same_cluster`] if one side has no id
//! yet, or runs release 0.1.0 or 0.2.0, which cannot send an id. Only the *hello* is then left, the part of the
//! handshake that every release sends. A hello offers three kinds of evidence, from the strongest to the weakest:
//!
//! 1. A *fingerprint*, which is 19 bits of the cluster id, once the sender's committed configuration has an id.
//! 2. The hash of the log's first entry, the *bootstrap* entry. Clusters with the same initial members and settings
//!    have the same hash, so only a difference proves anything.
//! 3. The data directories with which the two nodes have met before. `disk_history` judges those, and `start_records`
//!    explains how they are remembered.
//!
//! No evidence is always available, so a peer is admitted unless something speaks against it.

mod disk_history;
mod start_records;

pub(in crate::node::core::membership) use self::start_records::{
    directory_change_warning, initial_start_records,
};
use super::{HandshakeRefusal, HandshakeRefusalCause, PeerAdmission};
use crate::wire::hello::MemberHello;

/// Refuses a peer whose hello, `theirs`, shows that its log belongs to another cluster. `ours` is this node's hello for
/// that peer.
pub(super) fn check_same_cluster(
    admission: &PeerAdmission,
    ours: &MemberHello,
    theirs: &MemberHello,
) -> Result<(), HandshakeRefusal> {
    match (ours.cluster_id_fingerprint(), theirs.cluster_id_fingerprint()) {
        // Two fingerprints settle the question.
        (Some(one), Some(other)) if one == other => return Ok(()),
        (Some(_), Some(_)) => return Err(other_fingerprint_refusal(theirs)),
        (None, None) => check_same_bootstrap(ours, theirs)?,
        // A member that joins later may be started with other settings than the cluster was bootstrapped with.
        (Some(_), None) | (None, Some(_)) => {}
    }

    check_not_from_before_restore(admission, theirs)?;
    disk_history::check_disks(admission, ours, theirs)
}

/// Returns the refusal of a peer whose fingerprint differs from this node's.
fn other_fingerprint_refusal(theirs: &MemberHello) -> HandshakeRefusal {
    let peer = theirs.node;
    HandshakeRefusalCause::OtherCluster.with_message(format!(
        "node {peer} has the log of another cluster, and nothing of it was touched: one of the two was started in the wrong \
         directory, or with the wrong addresses"
    ))
}

/// Refuses a peer whose log begins, or would begin, with another entry than this node's log.
fn check_same_bootstrap(ours: &MemberHello, theirs: &MemberHello) -> Result<(), HandshakeRefusal> {
    if ours.bootstrap == theirs.bootstrap || only_joins(ours) || only_joins(theirs) {
        return Ok(());
    }

    let peer = theirs.node;
    Err(HandshakeRefusalCause::Incompatible.with_message(format!(
        "the nodes were started with different bootstrap settings: ours {}; node {peer}'s {}",
        ours.readable_settings(),
        theirs.readable_settings()
    )))
}

/// Returns whether the sender of `hello` has no log and will never write a first entry.
fn only_joins(hello: &MemberHello) -> bool {
    // Every new log begins with protocol 1, the only protocol without dynamic membership. A node says that it will not
    // begin a log by refusing that protocol.
    let refuses_protocol_1 = hello.protocol_min.has_dynamic_membership();
    !hello.has_log() && refuses_protocol_1
}

/// Refuses a peer whose log has no cluster id, if this cluster was restored from a backup. Every log of a restored
/// cluster has an id.
fn check_not_from_before_restore(
    admission: &PeerAdmission,
    theirs: &MemberHello,
) -> Result<(), HandshakeRefusal> {
    // A configuration's `era` counts how often the cluster was restored.
    let is_restored = admission.log.committed.era > 0;
    let has_log_without_id = theirs.has_log() && theirs.cluster_id_fingerprint().is_none();
    if is_restored && has_log_without_id {
        let peer = theirs.node;
        return Err(HandshakeRefusalCause::OtherCluster.with_message(format!(
            "this cluster was restored, and node {peer} has a log from before, or of another cluster; nothing of it was touched"
        )));
    }

    Ok(())
}
