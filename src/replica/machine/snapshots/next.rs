//! Tracks the snapshot that this node is about to write.
//!
//! A snapshot begins as an *image*, a cheap clone of the map. The image waits until its entries are durable in this
//! node's log, and is then handed to a background job:
//!
//! ```text
//! Idle --begin, repeat--> Waiting --start_job--> Writing --on_job_ended--> Idle
//! ```
//!
//! The image of a map with [tables](crate::replica::tables) may include a frozen tree, which the job writes as a new
//! table. Such an image is kept until its snapshot is written, so that a failed attempt can be repeated.

use std::mem;
use std::sync::Arc;

use raftmap_storage::table::Table;
use raftmap_storage::types::Index;

use crate::kv::SnapshotImage;
use crate::raft::membership::configuration::Configuration;

/// What a snapshot will hold: an image of the map, and the cluster's configuration at the image's index.
#[derive(Clone, Debug)]
pub(super) struct SnapshotContent {
    pub(super) image: SnapshotImage,
    pub(super) configuration: Arc<Configuration>,
}

#[derive(Debug, Default)]
enum Stage {
    /// No snapshot is in progress.
    #[default]
    Idle,
    /// An image is taken, and waits for its entries to become durable on this node.
    Waiting(Box<SnapshotContent>),
    /// A job is writing the snapshot.
    Writing,
}

/// The progress of this node's next snapshot.
#[derive(Debug, Default)]
pub(super) struct NextSnapshot {
    stage: Stage,
    /// The content for which a tree was frozen, until its snapshot is written. A failed attempt is repeated with this
    /// content, because each new image would leave another table that cannot be merged yet.
    kept_for_retry: Option<SnapshotContent>,
}

impl NextSnapshot {
    /// Returns whether no image is waiting or being written.
    pub(super) fn is_idle(&self) -> bool {
        matches!(self.stage, Stage::Idle)
    }

    pub(super) fn has_running_job(&self) -> bool {
        matches!(self.stage, Stage::Writing)
    }

    /// Returns the index through which the log must be durable for the waiting image, or `None` if no image waits.
    #[inline]
    pub(super) fn waiting_index(&self) -> Option<Index> {
        match &self.stage {
            Stage::Waiting(content) => Some(content.image.applied().index),
            Stage::Idle | Stage::Writing => None,
        }
    }

    /// Returns whether an image is kept with which a failed attempt can be repeated.
    pub(super) fn can_repeat(&self) -> bool {
        self.kept_for_retry.is_some()
    }

    /// Begins a snapshot with new `content`. No other snapshot may be in progress.
    pub(super) fn begin(&mut self, content: SnapshotContent) {
        let has_frozen_tree = content.image.own_frozen_tree().is_some();
        self.kept_for_retry = if has_frozen_tree { Some(content.clone()) } else { None };
        self.stage = Stage::Waiting(Box::new(content));
    }

    /// Begins a snapshot with the content of the failed attempt. No other snapshot may be in progress.
    pub(super) fn repeat(&mut self) {
        if let Some(content) = &self.kept_for_retry {
            self.stage = Stage::Waiting(Box::new(content.clone()));
        }
    }

    /// Returns the waiting content, for which the caller must start a job. Returns `None` if no image waits.
    pub(super) fn start_job(&mut self) -> Option<SnapshotContent> {
        match mem::replace(&mut self.stage, Stage::Writing) {
            Stage::Waiting(content) => Some(*content),
            unchanged @ (Stage::Idle | Stage::Writing) => {
                self.stage = unchanged;
                None
            }
        }
    }

    /// Records that the job has ended, with or without success.
    pub(super) fn on_job_ended(&mut self) {
        if self.has_running_job() {
            self.stage = Stage::Idle;
        }
    }

    /// Drops the content that was kept for a retry, because its snapshot is written.
    pub(super) fn on_written(&mut self) {
        self.kept_for_retry = None;
    }

    /// Drops all images, because a leader's snapshot has replaced the map. A running job goes on.
    pub(super) fn discard_images(&mut self) {
        if !self.has_running_job() {
            self.stage = Stage::Idle;
        }
        self.kept_for_retry = None;
    }

    /// Releases the pairs that the kept image holds in memory, once its frozen tree has been written as a table.
    pub(super) fn release_frozen_pairs(&mut self) {
        if let Some(content) = &mut self.kept_for_retry {
            content.image.release_pairs();
        }
    }

    /// Replaces the inputs of a merge by `merged` in all images. An image that waits for disk space must not keep the
    /// old files open.
    pub(super) fn replace_tables(&mut self, merged: &Table) {
        for image in self.images_mut() {
            sometimes!("a merge replaced the tables of a snapshot that was waiting");
            image.replace_tables(merged);
        }
    }

    /// Closes the tables of all images.
    pub(super) fn release_table_files(&mut self) {
        for image in self.images_mut() {
            image.release_table_files();
        }
    }

    /// Returns the kept image and the waiting image, as far as they exist.
    fn images_mut(&mut self) -> impl Iterator<Item = &mut SnapshotImage> {
        let waiting: Option<&mut SnapshotContent> = match &mut self.stage {
            Stage::Waiting(content) => Some(content.as_mut()),
            Stage::Idle | Stage::Writing => None,
        };
        self.kept_for_retry.iter_mut().chain(waiting).map(|content| &mut content.image)
    }
}
