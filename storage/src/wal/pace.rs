//! The state that the log's writer shares with a running maintenance job.
//!
//! A maintenance job creates or deletes segment files on another thread, but on the same disk as the log. Normally it
//! syncs in small steps, so that it does not delay the log's own syncs. When the writer is blocked until it gets a
//! *spare* (a preallocated empty segment), the job hurries instead. In turn, the job counts its steps, which shows a
//! blocked writer that the disk still works.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// The bytes of zeros between two syncs of a new spare. The log's own sync never waits behind more than this.
const SYNC_INTERVAL_BYTES: usize = 1 << 20;
/// The bytes of zeros between two syncs while the writer waits for the spare. This is the default limit of one log
/// write, so that a file is created as fast as the log fills it.
const URGENT_SYNC_INTERVAL_BYTES: usize = 4 << 20;

/// The signals between the writer and its maintenance jobs.
#[derive(Debug, Default)]
pub(crate) struct WalMaintenanceProgress {
    /// Whether the writer is blocked until it gets a spare.
    awaited: AtomicBool,
    /// The number of steps that all jobs of this log have completed.
    steps: AtomicU64,
}

impl WalMaintenanceProgress {
    /// Returns whether the writer is blocked until it gets a spare.
    pub(crate) fn is_awaited(&self) -> bool {
        self.awaited.load(Ordering::Relaxed)
    }

    pub(super) fn set_awaited(&self, awaited: bool) {
        self.awaited.store(awaited, Ordering::Relaxed);
    }

    /// Returns how many bytes a job may write before its next sync.
    pub(crate) fn sync_interval_bytes(&self) -> usize {
        if self.is_awaited() { URGENT_SYNC_INTERVAL_BYTES } else { SYNC_INTERVAL_BYTES }
    }

    /// Records that a job has completed a step, such as a sync or an unlink.
    pub(crate) fn record_step(&self) {
        self.steps.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn steps(&self) -> u64 {
        self.steps.load(Ordering::Relaxed)
    }
}
