//! The fault `disk` fills the disks of its victims, and frees them once every victim has noticed.
//!
//! A node notices a full disk within a second or two. So a short fault may last longer than planned, and it does not
//! count if a victim never notices.

use std::collections::BTreeSet;
use std::fs::File;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::{FaultInjector, FaultStep, remove_file_if_present};
use crate::cli::torture::catalogue::FaultVariant;
use crate::cli::torture::plan::PlannedFault;
use crate::cli::torture::settings::{DISK_FILLER_FILE_NAME, DISK_QUOTA, LARGE_MAP_DISK_QUOTA};
use crate::cli::torture::stats::Problem;

/// The number of times that healing asks the nodes whether they have noticed their full disks, before it frees the
/// disks anyway.
const FULL_DISK_QUERIES_MAX: usize = 20;

/// The interval between two queries whether the nodes have noticed their full disks.
pub(super) const FULL_DISK_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A disk fault that does not count yet, because not all of its victims have *noticed* their full disk. A node has
/// noticed once it reports that it is short of disk space, or once it has refused to start.
pub(super) struct UnnoticedDiskFault {
    pub(super) variant: FaultVariant,
    /// The victims that have yet to notice.
    pub(super) unaware_nodes: BTreeSet<u64>,
}

impl FaultInjector<'_> {
    /// Fills the disks of the fault's victims, and schedules the first attempt to free them for `end`.
    pub(super) fn begin_disk_full(
        &mut self,
        fault: &PlannedFault,
        leader: Option<u64>,
        end: Instant,
    ) -> Result<(), Problem> {
        let victims = fault.victims(leader);
        for id in &victims {
            self.fill_disk(*id)?;
        }

        self.disk_fault = if fault.variant.is_target_available(leader) {
            Some(UnnoticedDiskFault {
                variant: fault.variant,
                unaware_nodes: victims.iter().copied().collect(),
            })
        } else {
            None
        };

        // Make the log grow fast, so that it meets the full disk.
        self.shared.set_large_values(true);
        self.schedule(end, FaultStep::FreeDisks(victims));
        Ok(())
    }

    /// Fills a node's disk. The disk is simulated by a quota on the data directory, so a sparse *filler file* of at
    /// least the quota's size is enough.
    fn fill_disk(&mut self, id: u64) -> Result<(), Problem> {
        let path = self.nodes.directory(id).join(DISK_FILLER_FILE_NAME);
        // Only a run with `--large` has memory limits, and its nodes have larger disks.
        let quota = if self.nodes.have_memory_limits() { LARGE_MAP_DISK_QUOTA } else { DISK_QUOTA };
        let created = File::create(&path).and_then(|file| file.set_len(quota));
        created.map_err(|error| format!("cannot create {}: {error}", path.display()))?;

        self.full_disks.insert(id);
        Ok(())
    }

    /// Returns whether all victims of the disk fault have noticed their full disk, by reporting it or by refusing to
    /// start. Asks the nodes up to `queries_max` times.
    pub(super) async fn all_report_full_disk(&mut self, queries_max: usize) -> bool {
        for attempt in 0..queries_max {
            if self.disk_fault.is_none() {
                break;
            }

            if attempt > 0 {
                sleep(FULL_DISK_POLL_INTERVAL).await;
            }
            for id in self.nodes.short_of_disk_space().await {
                self.record_full_disk_noticed(id);
            }
        }
        self.disk_fault.is_none()
    }

    /// Records that `node` has noticed its full disk. The fault counts once all of its victims have noticed.
    pub(super) fn record_full_disk_noticed(&mut self, node: u64) {
        let Some(fault) = &mut self.disk_fault else { return };
        fault.unaware_nodes.remove(&node);

        if fault.unaware_nodes.is_empty() {
            let variant = fault.variant;
            self.disk_fault = None;
            self.count_fault(variant);
        }
    }

    /// Removes the filler files of `nodes`, after a bounded wait for these nodes to notice their full disks.
    pub(super) async fn free_disks(&mut self, nodes: Vec<u64>) -> Result<(), Problem> {
        let full: Vec<u64> = nodes.into_iter().filter(|id| self.full_disks.contains(id)).collect();
        if full.is_empty() {
            return Ok(());
        }

        // During healing the other faults are undone by now, so the nodes will notice unless no client writes. If they
        // do not notice, the fault does not count.
        if !self.all_report_full_disk(FULL_DISK_QUERIES_MAX).await {
            self.disk_fault = None;
        }

        self.shared.set_large_values(false);
        for id in full {
            remove_file_if_present(&self.nodes.directory(id).join(DISK_FILLER_FILE_NAME))?;
            self.full_disks.remove(&id);
        }
        Ok(())
    }
}
