//! Whether a damaged or rolled-back data directory may be quarantined, so that the leader rebuilds this node.

use raftmap_storage::types::DiskId;

use super::admission::dialling::can_be_dialled;
use crate::raft::membership::configuration::{Address, ClusterUuid};

/// A member's data directory, address and cluster.
#[derive(Clone, Copy, Debug)]
pub struct MemberRecord<'a> {
    /// The id of the data directory, if it is known.
    pub disk: Option<DiskId>,
    /// The member's address, if it is known.
    pub address: Option<&'a Address>,
    /// On the node's side, the cluster id of the files already in `damaged/`. On the leader's side, the leader's cluster id.
    pub cluster_id: Option<ClusterUuid>,
}

/// Compares the node's local state with the leader's entry for that member.
///
/// # Errors
/// Why the files must stay as they are.
pub fn check_may_quarantine(found: MemberRecord<'_>, listed: MemberRecord<'_>) -> Result<(), String> {
    if found.disk.is_some() && found.disk != listed.disk {
        return Err(
            "this directory is another cluster's, or was replaced; nothing was touched: keep it, and start this node with its own, \
             or with a new one"
                .into(),
        );
    }
    // A repair would take the member's vote from the original, which may only be down.
    let addresses = found.address.filter(|address| can_be_dialled(address)).zip(listed.address);
    if let Some((here, there)) = addresses.filter(|(here, there)| here != there) {
        return Err(format!(
            "this directory may be a copy: the member is at {there}, and this node at {here}; nothing was touched: to replace that \
             member, keep this directory and start this node with a new one"
        ));
    }
    match found.cluster_id.zip(listed.cluster_id) {
        Some((earlier, now)) if earlier != now => Err(format!(
            "`damaged` holds the files of cluster {earlier}, which a repair would replace; nothing was touched: move them elsewhere"
        )),
        Some(_) | None => Ok(()),
    }
}
