//! Takes a snapshot that is due, has a background job write it, and handles the job's result.
//!
//! The snapshot begins as an *image*, a cheap clone of the map that waits in `self.snapshot.next`. Then:
//!
//! 1. [`Replica::write_snapshot_if_durable`] starts the job, once the image's entries are durable on this node.
//! 2. [`Replica::throttle_snapshot_writing`] slows the job down while nothing waits for it.
//! 3. [`Replica::on_snapshot_written`] *publishes* the snapshot: it tells the Raft core, which trims the entries that
//!    the snapshot covers from the log. After a failure, it schedules another attempt instead.
//!
//! A *compaction* here always means a request, such as an operator's, to trim the log ahead of the
//! [log bound](crate::replica::log_bound), at whose hard limit the Raft core refuses new entries. It may be the only
//! reason for a snapshot.
//!
//! # Taking the image
//!
//! A map in memory is simply cloned, and its snapshot holds all pairs.
//!
//! The snapshot of a map with [tables](crate::replica::tables) moves the changes in its tree to disk in two steps:
//!
//! 1. *Freeze*, in this module: the tree stops taking writes, and a new, empty tree takes over.
//! 2. *Flush*, in the snapshot's background job: the frozen tree is written as a new table.
//!
//! Writes stall once the changes fill the memory, so a full tree must be frozen soon. `self.tables` holds the rules for
//! such a map, and [`Replica::view`] gives it the facts about this replica, such as whether the disk is full.

use raftmap_storage::snapshot::SnapshotError;
use raftmap_storage::types::{Index, SnapshotId};

use super::configuration_for_image;
use super::next::SnapshotContent;
use crate::replica::disk::DiskState;
use crate::replica::machine::{BackgroundJob, Replica, ReplicaEnvironment};
use crate::replica::stop::chain;
use crate::wire::client::Refusal;

impl Replica {
    /// Starts the job that writes the waiting image, once all of its entries are durable on this node.
    #[inline]
    pub(super) fn write_snapshot_if_durable(&mut self, effects: &mut impl ReplicaEnvironment) {
        let Some(index) = self.snapshot.next.waiting_index() else { return };
        if index > self.raft.durable_index() {
            return;
        }

        if let Some(SnapshotContent { image, configuration }) = self.snapshot.next.start_job() {
            let image = image.flushed_as(self.tables.flush_kind(&self.map, self.view()));
            effects.start_job(BackgroundJob::WriteSnapshot { image, configuration });
        }
    }

    /// Slows the snapshot that is being written in favour of client writes, as long as the log is below its bound and
    /// neither a member nor a low disk waits for the snapshot.
    pub(in crate::replica::machine) fn throttle_snapshot_writing(
        &self,
        effects: &mut impl ReplicaEnvironment,
    ) {
        // Applying entries would soon have to wait for a slowed flush, and guests for a host that hands over.
        if !self.snapshot.next.has_running_job() || self.map.has_tables() || self.run.is_handing_over() {
            return;
        }

        let is_awaited = self.transfers.has_waiting() || self.raft.sends_snapshot();
        if is_awaited || self.disk.state() != DiskState::Sufficient {
            return;
        }

        let Some(bound) = self.log_bound() else { return };
        if self.raft.raft_state_bytes() < bound {
            effects.request_background_pause();
        }
    }

    /// Handles the result of the job that wrote a snapshot.
    pub(in crate::replica::machine) fn on_snapshot_written(
        &mut self,
        result: Result<SnapshotId, SnapshotError>,
        effects: &mut impl ReplicaEnvironment,
    ) {
        self.snapshot.next.on_job_ended();

        // The disk counts as full only if the node cannot do without the snapshot that did not fit.
        let no_space = matches!(result, Err(SnapshotError::NoSpace { .. }));
        let counts_as_full = no_space && self.is_snapshot_essential();
        self.snapshot.set_lacked_space(counts_as_full);

        match result {
            Ok(snapshot) => self.adopt_written_snapshot(snapshot),
            Err(error) => {
                tracing::warn!(error = chain(&error), "no snapshot could be written; trying again");
                self.snapshot.pause_before_retry();
                self.tables.on_snapshot_failed();
                // The next attempt must not wait for a write.
                self.run.allow_work();
                self.compaction.abort(if no_space { Refusal::NoSpace } else { Refusal::Busy }, effects);
            }
        }
    }

    /// Returns whether the node itself needs the snapshot whose job has just ended. If only a compaction does, a
    /// failure ends that compaction, and the node carries on.
    fn is_snapshot_essential(&self) -> bool {
        let was_disk_full = self.snapshot.lacked_space();
        // A map with tables freezes its recent changes for a snapshot. They take up memory until a snapshot has written
        // them to disk.
        let has_frozen_pairs = self.map.frozen().is_some();
        let is_for_compaction = self.compaction.awaited_snapshot_index().is_some();
        was_disk_full || has_frozen_pairs || !is_for_compaction
    }

    /// Makes a snapshot that was just written the latest, and lets the Raft core trim the log.
    fn adopt_written_snapshot(&mut self, snapshot: SnapshotId) {
        self.snapshot.next.on_written();

        // The latest snapshot's file may have been found damaged. If nothing was applied since, the job has only
        // written that file again, and the log has nothing new to trim.
        let damaged = self.snapshot.take_damaged_latest();
        if damaged.is_some_and(|damaged| damaged.position == snapshot.position) {
            self.snapshot.set_latest(snapshot);
            return;
        }

        // A newer snapshot may have arrived from the leader meanwhile.
        if snapshot.position.index <= self.snapshot.latest_index() {
            sometimes!("a snapshot was overtaken by a newer one");
            return;
        }

        self.snapshot.set_latest(snapshot);
        // The previous snapshot and a part of the log will be deleted, so a write that lacks space is worth a retry.
        self.snapshot.expect_freed_space();
        self.tables.on_snapshot_written();
        self.recompute_log_retention();

        // An unbounded log is not trimmed. Its snapshots only let other members catch up.
        if self.log_bound().is_some() {
            self.raft.snapshot_published(snapshot);
        }
    }

    /// Trims an unbounded log for a compaction, if the latest snapshot covers the index `through` and its entries are
    /// durable.
    pub(super) fn compact_unbounded_log(&mut self, through: Index) {
        let Some(latest) = self.snapshot.latest() else { return };
        let index = latest.position.index;
        if self.log_bound().is_none() && through <= index && index <= self.raft.durable_index() {
            self.raft.snapshot_published(latest);
        }
    }

    /// Chooses the image for the next snapshot, and lets it wait for its job. There are four outcomes:
    ///
    /// - A new image has all changes in memory frozen, to be merged with the tables on a disk that is nearly full.
    /// - The image of a failed attempt is used again.
    /// - No image is chosen, because the tree must be frozen first but cannot be yet. A later call tries again.
    /// - A new image is taken, after the tree is frozen if the snapshot needs a new table.
    pub(super) fn take_snapshot(&mut self, effects: &mut impl ReplicaEnvironment) {
        if self.tables.is_merging_flush_due(&self.map, self.view()) {
            if !self.backlog.has_running_job() {
                self.loan.withdraw(effects);
                self.tables.begin_merging_flush(&mut self.map);
                self.take_image();
            }
            return;
        }

        let can_freeze = self.can_freeze_tree();

        // A failed attempt is normally repeated with its own image, because each new image leaves one more table. But
        // if the tree has filled up meanwhile, writes need it frozen, and that takes a new image.
        let prefers_new_image =
            can_freeze && self.map.frozen().is_none() && self.tables.is_tree_full(&self.map);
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
            // Take back the clone that is lent to the in-process client before the map changes.
            self.loan.withdraw(effects);
            self.tables.freeze(&mut self.map);
        }

        self.take_image();
    }

    /// Lets an image of the map as it is now wait for its job.
    fn take_image(&mut self) {
        self.tables.on_snapshot_taken(&self.map);
        let image = self.map.snapshot_image();
        let configuration = configuration_for_image(&self.raft, self.map.applied_index());
        self.snapshot.next.begin(SnapshotContent { image, configuration });
    }

    /// Returns whether the tree can be frozen now. There are two obstacles:
    ///
    /// - A background job applies the *backlog*, committed entries that are not applied yet, to a clone of the tree.
    /// - The flush would have to wait for older tables to be merged, because they are too many or take too much space.
    fn can_freeze_tree(&self) -> bool {
        !self.backlog.has_running_job() && !self.tables.flush_awaits_merges(&self.map, self.view())
    }

    /// Returns whether a snapshot that is taken now writes a new table.
    fn snapshot_needs_new_table(&self) -> bool {
        // If nothing was applied since the latest snapshot, the new snapshot only replaces a damaged file.
        let has_new_entries = self.map.applied_index() > self.snapshot.latest_index();
        self.tables.snapshot_flushes(&self.map, self.view()) && has_new_entries
    }
}
