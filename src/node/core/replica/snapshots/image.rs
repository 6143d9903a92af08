//! Takes the *image* for a snapshot that is due: a cheap clone of the map at its applied index.
//!
//! A map in memory is simply cloned, and its snapshot holds all pairs.
//!
//! A map that is larger than memory keeps its pairs in *tables*, sorted files on disk, and only its recent changes in a
//! *tree* in memory. Its snapshot moves those changes to disk in two steps:
//!
//! 1. *Freeze*, in this module: the tree stops taking writes, and a new, empty tree takes over.
//! 2. *Flush*, in the snapshot's background job: the frozen tree is written as a new table.
//!
//! Writes stall once the changes fill the memory, so a full tree must be frozen soon. `self.tables` holds the rules for
//! such a map, and [`Replica::view`] gives it the facts about this replica, such as whether the disk is full.

use std::sync::Arc;

use raftmap_storage::types::Index;

use super::next::SnapshotContent;
use crate::kv::SnapshotImage;
use crate::node::core::replica::{Replica, ReplicaEnvironment};
use crate::raft::Version;
use crate::raft::membership::configuration::Configuration;

impl Replica {
    /// Chooses the image for the next snapshot, and lets it wait for its job. There are four outcomes:
    ///
    /// - A new image has all changes in memory frozen, to be merged with the tables on a disk that is nearly full.
    /// - The image of a failed attempt is used again.
    /// - No image is chosen, because the tree must be frozen first but cannot be yet. A later call tries again.
    /// - A new image is taken, after the tree is frozen if the snapshot needs a new table.
    pub(super) fn take_snapshot(&mut self, effects: &mut impl ReplicaEnvironment) {
        if self.tables.is_merging_flush_due(&self.map, self.view()) {
            if !self.backlog.has_running_job() {
                self.withdraw_lent_map(effects);
                self.tables.begin_merging_flush(&mut self.map);
                self.take_image();
            }
            return;
        }

        let can_freeze = self.can_freeze_tree();

        // A failed attempt is normally repeated with its own image, because each new image leaves one more table. But
        // if the tree has filled up meanwhile, writes need it frozen, and that takes a new image.
        let prefers_new_image = can_freeze && self.is_full_tree_next_to_freeze();
        if self.snapshot.next.can_repeat() && !prefers_new_image {
            self.snapshot.next.repeat();
            return;
        }

        if self.snapshot_needs_new_table() {
            if !can_freeze {
                // Have the tables checked again for a merge that would end the wait.
                self.tables.on_flush_delayed();
                return;
            }
            self.freeze_tree_for_snapshot(effects);
        }

        self.take_image();
    }

    /// Lets an image of the map as it is now wait for its job.
    fn take_image(&mut self) {
        self.tables.on_snapshot_taken(&self.map);
        let (image, configuration) = self.image_with_configuration();
        let configuration = self.raft.with_leaderships(&configuration, self.map.applied_index());
        self.snapshot.next.begin(SnapshotContent { image, configuration });
    }

    /// Returns whether the tree can be frozen now. There are two obstacles:
    ///
    /// - A background job applies the *backlog*, committed entries that are not applied yet, to a clone of the tree.
    /// - The flush would have to wait for older tables to be merged, because they are too many or take too much space.
    fn can_freeze_tree(&self) -> bool {
        !self.backlog.has_running_job() && !self.tables.flush_awaits_merges(&self.map, self.view())
    }

    /// Returns whether the tree is full, and every tree that was frozen earlier has been written as a table.
    fn is_full_tree_next_to_freeze(&self) -> bool {
        self.map.frozen().is_none() && self.tables.is_tree_full(&self.map)
    }

    /// Returns whether a snapshot that is taken now writes a new table.
    fn snapshot_needs_new_table(&self) -> bool {
        // If nothing was applied since the latest snapshot, the new snapshot only replaces a damaged file.
        let has_new_entries = self.map.applied_index() > self.snapshot.latest_index();
        self.tables.snapshot_flushes(&self.map, self.view()) && has_new_entries
    }

    /// Freezes the tree, so that the next image includes it as a future table.
    fn freeze_tree_for_snapshot(&mut self, effects: &mut impl ReplicaEnvironment) {
        // A client in this process may have been *lent* a clone of the map to read from. Take the clone back before the
        // map changes.
        self.withdraw_lent_map(effects);

        // The *cluster version* says which formats and features may be used. A sole member delays raising it, so that
        // it can return to an older release. The first table rules that return out anyway. So end the delay here, which
        // allows the newer table format of version 5.
        if self.map.tables().is_empty() {
            self.raft.skip_upgrade_wait(Version::V5);
        }

        self.tables.freeze(&mut self.map);
    }

    /// Returns an image of the map, and the configuration at its applied index. A later configuration may still be
    /// truncated.
    pub(in crate::node::core::replica) fn image_with_configuration(
        &self,
    ) -> (SnapshotImage, Arc<Configuration>) {
        (self.map.snapshot_image(), self.configuration_at(self.map.applied().index))
    }

    /// Returns the configuration at `index`, or the newest one if the Raft core knows none for that index.
    pub(in crate::node::core::replica) fn configuration_at(&self, index: Index) -> Arc<Configuration> {
        self.raft.configuration_at(index).unwrap_or_else(|| self.raft.configuration()).clone()
    }
}
