//! Checks the free disk space for an entry that does not fit into the log's existing files.
//!
//! The Raft core accepts only as many bytes as the log has preallocated. A *growing* log starts with small segment
//! files, so a large write often exceeds them. That write may wait for the next file, but only if the disk has space
//! for the file. Otherwise it would wait until someone frees space, so it is refused.

use crate::node::core::replica::{Replica, ReplicaEnvironment};
use crate::wire::client::Refusal;

impl Replica {
    /// Lets the Raft core accept an entry of `payload_len` bytes if the disk has space for it, and refuses the entry
    /// otherwise. Does nothing if the log does not grow, or the free space is unknown.
    pub(super) fn reserve_entry_space(
        &mut self,
        payload_len: usize,
        effects: &impl ReplicaEnvironment,
    ) -> Result<(), Refusal> {
        let Some(first_segment_bytes) = self.config.first_segment_bytes else { return Ok(()) };
        if self.raft.has_disk_space_for(payload_len) {
            return Ok(());
        }

        let Some(free) = effects.free_bytes() else { return Ok(()) };

        // Use only half of the free space. The rest is for the unused ends of segments, and for other programs.
        let capacity_bytes = free.saturating_sub(first_segment_bytes) / 2;
        if capacity_bytes < raftmap_storage::types::frame_len(payload_len as u64) {
            sometimes!("a write was refused because no segment would fit");
            return Err(self.full_disk_refusal());
        }

        self.raft.set_preallocated_bytes(Some(capacity_bytes), false);
        Ok(())
    }
}
