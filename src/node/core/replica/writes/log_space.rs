//! Disk space for a write that exceeds the files of a growing log. Those files are small, so this is common. The write may wait
//! for the next file only if the disk has the space for that: otherwise it would wait until space is freed.

use crate::node::core::replica::{Replica, ReplicaHost};
use crate::wire::client::Refusal;

impl Replica {
    /// Lets the Raft core accept an entry with this payload if the disk has room for it.
    pub(super) fn reserve_entry_space(
        &mut self,
        payload_len: usize,
        host: &impl ReplicaHost,
    ) -> Result<(), Refusal> {
        let Some(least) = self.config.first_segment_bytes else { return Ok(()) };
        if self.raft.has_disk_space_for(payload_len) {
            return Ok(());
        }
        let Some(free) = host.free_bytes() else { return Ok(()) };
        // The other half is for the unused ends of segments, and for other programs.
        let capacity_bytes = free.saturating_sub(least) / 2;
        if capacity_bytes < raftmap_storage::types::frame_len(payload_len as u64) {
            sometimes!("a write was refused because no segment would fit");
            return Err(self.full_disk_refusal());
        }
        self.raft.set_preallocated_bytes(Some(capacity_bytes), false);
        Ok(())
    }
}
