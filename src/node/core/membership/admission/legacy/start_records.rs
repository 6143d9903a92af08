//! Uses what a node remembers of its peers' data directories to notice that a peer has lost writes.
//!
//! A node keeps a *start record* of each peer in the file `PEERS`. The record has two values from the peer's latest
//! *hello*, the first part of its handshake:
//!
//! - The *disk id*, the random id of the peer's data directory. It changes if the directory is wiped or exchanged.
//! - The *boot counter*, which rises with each start from one directory. It falls if an older copy is put back.
//!
//! For example, node 2 was last met on disk B with boot counter 7. If it returns on disk B with counter 5, it runs from
//! a stale copy, and the operator is warned.
//!
//! Release 0.1.0 kept no such records, so [`initial_start_records`] makes up for them after an upgrade.

use raftmap_storage::types::Index;

use crate::node::core::membership::files::{PeerStartRecord, PeerStartRecords};
use crate::raft::Raft;
use crate::raft::membership::configuration::LOST_MEMBER_PLACEHOLDER_DISK_ID;
use crate::wire::hello::{DiskIdPrefix, MemberHello};

/// Returns a warning for the operator if an admitted peer has come back without writes that it had acknowledged: on a
/// stale copy of its data directory, on an earlier directory, or on an empty one.
///
/// `last_start` is the peer's start record. `theirs` is its hello, and `ours` is this node's hello for it.
pub(in crate::node::core::membership) fn directory_change_warning(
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
    // also lists the members' disk ids, and gives another directory no vote.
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
/// itself for a late initial member, and start a new log. To prevent that, this node claims to have met every member,
/// under the disk id [`LOST_MEMBER_PLACEHOLDER_DISK_ID`], which no real directory has.
pub(in crate::node::core::membership) fn initial_start_records(
    remembered: PeerStartRecords,
    has_cluster_id: bool,
    raft: &Raft,
) -> PeerStartRecords {
    let configuration = raft.configuration();
    let status = raft.status();

    // A log is of release 0.1.0 if it has fixed members and has had a leader, but the node remembers no peer and has no
    // cluster id. Each node writes entry 1 itself, and any later entry comes from a leader.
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
