//! Shrinks the log's files on request, to give disk space back to the system.
//!
//! The log is stored in files called *segments*, and is appended to in the *active* segment. A *purge* deletes only
//! whole segments that a snapshot covers, and never the active segment, which may be large. To shrink the log as far as
//! possible, its owner therefore takes three steps:
//!
//! 1. It requests [`SpaceReclaimStep::Rotate`], so that the log continues in a new, small segment.
//! 2. It records a snapshot of all entries before that segment.
//! 3. It requests [`SpaceReclaimStep::Purge`], and waits until the older files are gone.
//!
//! This module only tracks the request, in the field `reclaiming`. The log's ordinary syncs and maintenance jobs do the
//! work.
//!
//! # Files besides the log's content
//!
//! - A *spare* (in `spares`) is a preallocated empty segment, in which the log can continue.
//! - A *stale* spare (in `stale_spares`) is one that the log has given up. Its file waits to be replaced or unlinked.
//! - A *kept* segment (in `pool`) is a purged one whose file waits to be reused as a spare.
//!
//! Only a *growing* log, whose segments start small and double in size ([`super::growth`]), has spares of several
//! sizes, or spares that it does not need yet.
//!
//! # States
//!
//! | from | to | where | event |
//! |---|---|---|---|
//! | any | `Clearing` | `begin_space_reclaim` | `Rotate` is requested |
//! | any | `Rotated` | `begin_space_reclaim` | `Rotate` is requested, but would gain nothing |
//! | `Clearing` | `Sealing` | `release_unneeded_files` | the spares become stale if any is too large |
//! | `Sealing` | `Rotated` | `rotate`, in `write.rs` | a write has ended (*sealed*) the active segment |
//! | any | `Purging` | `begin_space_reclaim` | `Purge` is requested |
//! | any | none | `take_space_reclaim_outcome` | the step is complete, or has met a shortage |

use super::maintenance::WalMaintenanceKind;
use super::{NoSpaceState, StaleSpare, Wal};
use crate::fs::Fs;

/// A step of giving disk space back, see [`Wal::begin_space_reclaim`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum SpaceReclaimStep {
    /// Continues the log in a new segment of the smallest size, unless the active segment is that small and has no
    /// entry.
    Rotate,
    /// Deletes the segments and snapshots that the current snapshot has made obsolete, the segments that are kept for reuse, and
    /// the spares that a growing log does not need yet.
    Purge,
}

/// How a step of [`Wal::begin_space_reclaim`] has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum SpaceReclaimOutcome {
    /// The step is complete.
    Done,
    /// The disk lacks the space for the step.
    NoSpace,
    /// The step was abandoned because another resource is short, such as file descriptors.
    PutOff,
}

/// The progress of a requested step. A rotation passes through `Clearing`, `Sealing` and `Rotated`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SpaceReclaimState {
    /// Spares above the smallest size will be given up as soon as no maintenance job or write uses them.
    Clearing,
    /// The next write seals the active segment, once there is a spare.
    Sealing,
    /// The rotation is complete, but has not been reported yet.
    Rotated,
    /// Maintenance jobs are deleting the files that the log does not need.
    Purging,
}

impl<F: Fs> Wal<F> {
    /// Begins a step of giving disk space back, and abandons any earlier step. Later syncs and maintenance jobs carry
    /// the step out, and [`Wal::take_space_reclaim_outcome`] reports its end.
    pub fn begin_space_reclaim(&mut self, step: SpaceReclaimStep) {
        self.retry_maintenance();

        // A growing log predicts its need for a spare from the bytes written after the count `since`. Start that count
        // again, so that past writes do not make the log keep its spares.
        if let Some(growth) = &mut self.growth {
            growth.since = self.counters.bytes;
        }

        // A rotation gains nothing if the active segment is already small and has no entry. `live` lists the segments
        // in use, and ends with the active one. That segment has no entry if the log's last index at its start
        // (`before`) is still the last index written.
        let is_small = self.active.header.capacity <= self.capacity_min();
        let is_empty = self.live.back().is_some_and(|active| active.before == self.written.last.index);
        self.reclaiming = Some(match step {
            SpaceReclaimStep::Rotate if is_small && is_empty => SpaceReclaimState::Rotated,
            SpaceReclaimStep::Rotate => SpaceReclaimState::Clearing,
            SpaceReclaimStep::Purge => SpaceReclaimState::Purging,
        });
    }

    /// Returns the outcome of the requested step, once, when the step has ended. Otherwise returns `None`. A shortage
    /// of space or of another resource ends the step at once.
    pub fn take_space_reclaim_outcome(&mut self) -> Option<SpaceReclaimOutcome> {
        // The order of the arms matters: a step that is complete reports `Done`, even if there is a shortage too.
        let outcome = match self.reclaiming? {
            SpaceReclaimState::Rotated => SpaceReclaimOutcome::Done,
            SpaceReclaimState::Purging if !self.has_files_to_delete() => SpaceReclaimOutcome::Done,
            // A write has found the disk full, and waits to be resumed.
            _ if self.unfinished.is_some() => SpaceReclaimOutcome::NoSpace,
            // A maintenance job has met a shortage of another resource.
            _ if self.is_maintenance_deferred => SpaceReclaimOutcome::PutOff,
            // The file system needs free space even to unlink a file.
            SpaceReclaimState::Purging if self.unlink_lacked_space => SpaceReclaimOutcome::NoSpace,
            // The disk lacks the space for the spare that the rotation needs.
            SpaceReclaimState::Sealing if self.spares.is_empty() && self.no_space == NoSpaceState::Wait => {
                SpaceReclaimOutcome::NoSpace
            }
            // The step is still in progress.
            SpaceReclaimState::Clearing | SpaceReclaimState::Sealing | SpaceReclaimState::Purging => {
                return None;
            }
        };

        self.reclaiming = None;
        Some(outcome)
    }

    /// Returns whether a purge has files to delete, now or once everything written so far is synced.
    fn has_files_to_delete(&self) -> bool {
        if self.running_maintenance_job == Some(WalMaintenanceKind::Deleting) {
            return true;
        }

        // Look for obsolete segments and snapshots, and for purged segments that the pool keeps for reuse.
        let log_end = self.active.header.id.at(self.active.offset);
        if self.oldest_segment_to_keep(log_end).is_some() || self.pool.bytes() > 0 {
            return true;
        }

        // Look for spares that the log does not need yet. A job that is running at this point is creating a spare.
        let has_spares = self.running_maintenance_job.is_some()
            || !self.spares.is_empty()
            || !self.stale_spares.is_empty();
        has_spares && !self.wants_spare()
    }

    /// Returns whether a requested rotation is waiting to seal the active segment. The next spare is then for that
    /// rotation.
    pub(super) fn is_reclaim_rotation_requested(&self) -> bool {
        self.reclaiming == Some(SpaceReclaimState::Sealing)
    }

    /// Returns whether a requested rotation has its spare, and waits only for a write.
    pub(super) fn is_reclaim_rotation_ready(&self) -> bool {
        self.is_reclaim_rotation_requested() && !self.spares.is_empty()
    }

    /// Gives up the files that the requested step does not need, so that maintenance jobs unlink or replace them. Call
    /// this only while no maintenance job runs.
    pub(super) fn release_unneeded_files(&mut self) {
        // An unfinished write may end with a SEAL frame that names the first spare, so that spare must stay.
        if self.unfinished.is_some() {
            return;
        }

        // A rotation gives up the spares if any is too large, and a purge if the log does not need them yet.
        let gives_up_spares = match self.reclaiming {
            Some(SpaceReclaimState::Clearing) => {
                // A rotation passes here once. From now on, its next write may seal the active segment.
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
            for spare in self.spares.drain(..) {
                self.stale_spares.push(StaleSpare { id: spare.header.id, bytes: spare.header.capacity });
            }
        }
    }
}
