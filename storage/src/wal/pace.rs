//! State shared between the log's writer and a running maintenance job: whether the writer is blocked on the job, and its progress.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// Bytes of zeros between two syncs of a new spare. The log's own sync, on the same disk, never waits for more than this.
const SYNC_INTERVAL_BYTES: usize = 1 << 20;
/// Bytes between two syncs while the writer waits for the spare: the size of one log write, so that a file is created as fast as
/// the log fills it.
const URGENT_SYNC_INTERVAL_BYTES: usize = 4 << 20;

#[derive(Debug, Default)]
pub(crate) struct WalMaintenanceProgress {
    awaited: AtomicBool,
    steps: AtomicU64,
}

impl WalMaintenanceProgress {
    /// Whether the writer is blocked until the maintenance job finishes.
    pub(crate) fn is_awaited(&self) -> bool {
        self.awaited.load(Ordering::Relaxed)
    }

    pub(super) fn set_awaited(&self, awaited: bool) {
        self.awaited.store(awaited, Ordering::Relaxed);
    }

    /// Bytes that may be written before the next sync.
    pub(crate) fn sync_interval_bytes(&self) -> usize {
        if self.is_awaited() { URGENT_SYNC_INTERVAL_BYTES } else { SYNC_INTERVAL_BYTES }
    }

    /// Records one step of progress.
    pub(crate) fn record_step(&self) {
        self.steps.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn steps(&self) -> u64 {
        self.steps.load(Ordering::Relaxed)
    }
}
