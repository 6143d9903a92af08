//! Giving disk space back on request. A purge deletes only whole segments, and never the active one. So the owner first has the
//! log rotate, then records a snapshot of all entries before the new segment, and then waits for the purge.

use super::{NoSpaceState, Wal};
use crate::fs::Fs;

/// A step of giving disk space back: see [`Wal::begin_space_reclaim`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum SpaceReclaimStep {
    /// Continues the log in a new segment of the smallest size, unless the active one is that small and has no entry.
    Rotate,
    /// Deletes the segments and snapshots that the current snapshot has made obsolete, the segments that are kept for reuse, and
    /// the spares that a growing log does not need yet.
    Purge,
}

/// How a step of [`Wal::begin_space_reclaim`] has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum SpaceReclaimOutcome {
    /// It is done.
    Done,
    /// The disk lacks the space for it.
    NoSpace,
    /// Another resource is short, such as file descriptors.
    PutOff,
}

/// How far the requested step has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SpaceReclaimState {
    /// Spares above the smallest size are to be given up, as soon as no maintenance job or write uses them.
    Clearing,
    /// The next write seals the active segment, once there is a spare.
    Sealing,
    Rotated,
    Purging,
}

impl<F: Fs> Wal<F> {
    /// Begins a step, in place of any earlier one. Syncs and maintenance jobs carry it out, and
    /// [`Wal::take_space_reclaim_outcome`] reports its end.
    pub fn begin_space_reclaim(&mut self, step: SpaceReclaimStep) {
        self.retry_maintenance();
        if let Some(growth) = &mut self.growth {
            growth.since = self.counters.bytes;
        }
        let is_fresh = self.active.header.capacity <= self.capacity_min()
            && self.live.back().is_some_and(|active| active.before == self.written.last.index);
        self.reclaiming = Some(match step {
            SpaceReclaimStep::Rotate if is_fresh => SpaceReclaimState::Rotated,
            SpaceReclaimStep::Rotate => SpaceReclaimState::Clearing,
            SpaceReclaimStep::Purge => SpaceReclaimState::Purging,
        });
    }

    /// `Some`, once, when the step has ended. It does not wait for a shortage to pass.
    pub fn take_space_reclaim_outcome(&mut self) -> Option<SpaceReclaimOutcome> {
        let outcome = match self.reclaiming? {
            SpaceReclaimState::Rotated => SpaceReclaimOutcome::Done,
            SpaceReclaimState::Purging if !self.has_files_to_delete() => SpaceReclaimOutcome::Done,
            _ if self.unfinished.is_some() => SpaceReclaimOutcome::NoSpace,
            _ if self.is_maintenance_deferred => SpaceReclaimOutcome::PutOff,
            SpaceReclaimState::Purging if self.purge_waits => SpaceReclaimOutcome::NoSpace,
            SpaceReclaimState::Sealing if self.spares.is_empty() && self.no_space == NoSpaceState::Wait => {
                SpaceReclaimOutcome::NoSpace
            }
            SpaceReclaimState::Clearing | SpaceReclaimState::Sealing | SpaceReclaimState::Purging => {
                return None;
            }
        };
        self.reclaiming = None;
        Some(outcome)
    }

    /// Whether there are files to delete, now or once the active segment's OPEN is durable.
    fn has_files_to_delete(&self) -> bool {
        let has_spares =
            self.running_maintenance_job.is_some() || !self.spares.is_empty() || !self.stale.is_empty();
        self.running_maintenance_job == Some(super::maintenance::WalMaintenanceKind::Deleting)
            || self.oldest_segment_to_keep(self.active.header.id.at(self.active.offset)).is_some()
            || self.pool.bytes() > 0
            || has_spares && !self.wants_spare()
    }

    /// Whether the next spare is for a requested rotation.
    pub(super) fn is_reclaim_rotation_requested(&self) -> bool {
        self.reclaiming == Some(SpaceReclaimState::Sealing)
    }

    /// Whether a requested rotation waits only for a write.
    pub(super) fn is_reclaim_rotation_ready(&self) -> bool {
        self.is_reclaim_rotation_requested() && !self.spares.is_empty()
    }

    /// Gives up the files that the step has no use for. Call it while no maintenance job runs.
    pub(super) fn release_unneeded_files(&mut self) {
        // An unfinished write may have sealed the active segment, and so named the next one.
        if self.unfinished.is_some() {
            return;
        }
        let gives_up_spares = match self.reclaiming {
            Some(SpaceReclaimState::Clearing) => {
                self.reclaiming = Some(SpaceReclaimState::Sealing);
                self.spares.iter().any(|spare| spare.header.capacity > self.capacity_min())
                    && self.growth.is_some()
            }
            Some(SpaceReclaimState::Purging) => {
                self.release_kept_segments();
                !self.wants_spare()
            }
            Some(SpaceReclaimState::Sealing | SpaceReclaimState::Rotated) | None => false,
        };
        if gives_up_spares {
            self.stale.extend(self.spares.drain(..).map(|spare| (spare.header.id, spare.header.capacity)));
        }
    }
}
