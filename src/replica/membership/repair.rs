//! Decides whether a node may give up a damaged or rolled-back data directory, so that the leader rebuilds the node.
//!
//! A repair *quarantines* the directory's files: it moves them to the folder `damaged`. The node then joins with an
//! empty log, and takes over the vote of the member with its node id. That is safe only if the directory really belongs
//! to that member, or did until another took its place and fell silent. Before a repair, the startup code therefore fetches the leader's member list and calls
//! [`check_may_quarantine`].

use raftmap_storage::types::{DiskId, Index};

use super::admission::dialling::can_be_dialled;
use crate::raft::Leadership;
use crate::raft::membership::configuration::{Address, ClusterUuid};
use crate::raft::membership::request::RUNNING_MEMBER_SILENCE_MS_MAX;

/// The files of a corrupt or stale log that were *quarantined*: moved to the folder `damaged`.
#[derive(Clone, Copy, Debug)]
pub struct QuarantinedFiles {
    /// The cluster id in the quarantined files, if it can still be read.
    pub cluster_id: Option<ClusterUuid>,
    /// The cluster that was founded on the same data, if the files are a restored copy that `init` has set aside.
    pub duplicate_of: Option<ClusterUuid>,
    /// The last index that the files show to be committed, and the leadership that wrote it.
    pub committed: Option<(Index, Leadership)>,
}

/// A member's data directory, address and cluster, as either the node itself or the leader knows them.
#[derive(Clone, Copy, Debug)]
pub struct MemberRecord<'a> {
    /// The id of the data directory, if it is known.
    pub disk: Option<DiskId>,
    /// The member's address, if it is known.
    pub address: Option<&'a Address>,
    /// The cluster id, if it is known.
    pub cluster_id: Option<ClusterUuid>,
    /// The milliseconds since the leader has heard from the member, if it has.
    pub heard_ms: Option<u64>,
}

/// Checks that a repair is safe, by comparing what the node has `found` locally with what the leader has `listed` for
/// that member. `quarantined` is the cluster id of the files that are in `damaged/` already.
///
/// # Errors
/// Returns the reason why the files must stay as they are.
pub fn check_may_quarantine(
    found: MemberRecord<'_>,
    listed: MemberRecord<'_>,
    quarantined: Option<ClusterUuid>,
) -> Result<(), String> {
    let is_other_disk = found.disk.is_some() && found.disk != listed.disk;
    let is_same_cluster = found.cluster_id.is_some() && found.cluster_id == listed.cluster_id;
    let is_listed_running = listed.heard_ms.is_some_and(|ms| ms <= RUNNING_MEMBER_SILENCE_MS_MAX);
    if is_other_disk && (!is_same_cluster || is_listed_running) {
        return Err(
            "this directory is another cluster's, or was replaced; nothing was touched: keep it, and start this node with its own, \
             or with a new one"
                .into(),
        );
    }

    // A directory at another address may be a copy. Its repair would take the vote from the original, which may only be
    // down.
    if let (Some(here), Some(there)) = (found.address, listed.address)
        && !is_other_disk
        && can_be_dialled(here)
        && here != there
    {
        return Err(format!(
            "this directory may be a copy: the member is at {there}, and this node at {here}; nothing was touched: to replace that \
             member, keep this directory and start this node with a new one"
        ));
    }

    // A repair replaces the files in `damaged`, which may be the last copy of another cluster's data.
    if let (Some(earlier), Some(current)) = (quarantined, listed.cluster_id)
        && earlier != current
    {
        return Err(format!(
            "`damaged` holds the files of cluster {earlier}, which a repair would replace; nothing was touched: move them elsewhere"
        ));
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replaced_directory_is_given_up_only_in_its_own_cluster_and_if_its_successor_is_silent() {
        let record = |disk: Option<u8>, cluster, heard_ms| MemberRecord {
            disk: disk.map(|byte| DiskId([byte; 16])),
            address: None,
            cluster_id: Some(ClusterUuid::from_bytes([cluster; 16])),
            heard_ms,
        };
        let may = |listed| check_may_quarantine(record(Some(1), 7, None), listed, None).is_ok();
        assert!(may(record(Some(2), 7, Some(10_000))) && may(record(None, 7, None)));
        assert!(!may(record(Some(2), 7, Some(50))) && !may(record(Some(2), 8, Some(10_000))));
    }
}
