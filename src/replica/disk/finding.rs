//! Finds out whether a disk is low, and whether the node can free the space that it lacks.
//!
//! Only writing the map again frees space: a snapshot for a map in memory, and a merge of all tables otherwise. A
//! [`Survey`] holds the facts, and [`Survey::finding`] is the verdict. [`OwnDisk`](super::own::OwnDisk) turns a series of
//! findings into the disk's state.

use super::budget::{DiskBudget, LOG_CLAIM_RATIO, LOW_DISK_SUPERSEDED_DIVISOR};
use super::space::{DiskSpace, MapNeeds};

/// What the latest measurement and the node's own jobs say of its disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Finding {
    /// The disk is not low.
    Fits,
    /// The disk is low, until the node has freed space that its own files take.
    FitsSoon,
    /// The disk is low, and would stay so.
    Lacks,
    /// The log or a snapshot has run out of space, which needs no confirmation.
    Failed {
        /// Whether the node can take no more entries.
        is_full: bool,
    },
}

/// Whether the map's own jobs can free disk space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Relief {
    /// A job that frees space is running, or is about to begin.
    Coming,
    /// A snapshot would help, if one is under way or due.
    WithSnapshot,
    /// No job would help.
    Unlikely,
}

/// The facts by which a disk is judged.
#[derive(Clone, Copy, Debug, Default)]
pub struct Survey {
    pub space: DiskSpace,
    pub needs: MapNeeds,
    /// Whether a snapshot is being written, or is so new that the files which it replaces may still be on the disk.
    pub has_fresh_snapshot: bool,
    /// Whether the log or a snapshot has found no free space.
    pub has_failed_write: bool,
    /// Whether the node can take no more entries.
    pub is_log_full: bool,
}

impl Survey {
    /// Returns the verdict. `relief` may be costly, and is called only for a disk that is low or full.
    pub fn finding(&self, relief: impl Fn() -> Relief) -> Finding {
        let finding = self.examine_budget(&relief);
        if !self.is_log_full && !self.has_failed_write {
            return finding;
        }

        // After deletes, a merging flush may be about to replace the flush that has failed.
        let is_helped = !self.is_log_full && finding != Finding::Lacks && self.is_freeing_space(relief());
        if is_helped { Finding::FitsSoon } else { Finding::Failed { is_full: self.is_log_full } }
    }

    /// Returns whether a job that frees space is running, or is about to begin on a low disk.
    pub fn is_freeing_space(&self, relief: Relief) -> bool {
        match relief {
            Relief::Coming => true,
            Relief::WithSnapshot => self.has_fresh_snapshot || is_snapshot_due(self.space, self.needs),
            Relief::Unlikely => false,
        }
    }

    /// Finds out whether the budget is low, and whether the node's own jobs will change that.
    fn examine_budget(&self, relief: impl Fn() -> Relief) -> Finding {
        let Self { space, needs, .. } = *self;
        let Some(budget) = space.reserve(needs).filter(|budget| budget.is_low()) else {
            return Finding::Fits;
        };

        if budget.needed() < budget.capacity.saturating_add(space.leftover_bytes(needs.has_tables)) {
            return Finding::FitsSoon;
        }

        // At best, the jobs leave one copy of the map and an empty log.
        let mut at_best = DiskBudget {
            capacity: budget.capacity.saturating_add(space.files.log_bytes),
            tables: budget.full_merge,
            log: space.log_claim(needs, 0),
            full_merge: budget.full_merge,
            ..DiskBudget::default()
        };
        if needs.has_tables {
            at_best.capacity = at_best.capacity.saturating_add(space.snapshot_files_bytes);
            at_best.tables = needs.merged_packed;
        } else if let Some(size) = space.size {
            // The next snapshot lowers the log bound of a map that has grown.
            let log_bound = DiskBudget::new(size).log_bound_beside_snapshots(needs.live);
            at_best.log = at_best.log.min(LOG_CLAIM_RATIO * log_bound);
        }
        if !at_best.is_low() && self.is_freeing_space(relief()) { Finding::FitsSoon } else { Finding::Lacks }
    }
}

/// Returns whether a map in memory should take its snapshot early: its disk is low, and the snapshot fits and would
/// free enough of the log and of the last snapshot.
pub fn is_snapshot_due(space: DiskSpace, needs: MapNeeds) -> bool {
    if needs.has_tables {
        return false;
    }
    let Some(budget) = space.reserve(needs) else { return false };

    let gain = space.files.log_entry_bytes + needs.deleted;
    let fits = needs.live + needs.snapshot_overhead <= budget.free();
    budget.is_low() && fits && gain > needs.live / LOW_DISK_SUPERSEDED_DIVISOR
}
