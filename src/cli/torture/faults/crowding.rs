//! *Crowding* simulates another program that shares the nodes' disks, takes their free space and gives it back. It
//! accompanies the `disk` fault in a run with `--large`, where the map is kept in tables.
//!
//! A completely full disk only stops the log. A disk with about as much free space as the size of the map tests more:
//! the node may merge its tables early, drop its tombstones, refuse writes or free space for a snapshot. Each of these
//! reactions has its own threshold, so crowding keeps changing the free space at random.
//!
//! A node's disk is simulated by a quota on its data directory, so a sparse file in that directory takes up disk space.

use std::fs::File;
use std::io;
use std::path::Path;
use std::time::Duration;

use raftmap::storage::random::SplitMix64;
use tokio::time::Instant;

use super::{FaultInjector, FaultStep, remove_file_if_present};
use crate::cli::random::random_stream;
use crate::cli::torture::audit::bounds::directory_bytes;
use crate::cli::torture::settings::bulk_bytes;
use crate::cli::torture::stats::Problem;
use crate::cli::torture::streams;

/// The name of the other program's file in each data directory.
const OTHER_FILE_NAME: &str = "other-program";
/// The time between two changes of the free space. It is long enough for every node to measure its disk and to merge.
const CHANGE_INTERVAL: Duration = Duration::from_secs(4);
/// The least free space that the other program leaves, in percent of the map's size.
const FREE_PERCENT_MIN: u64 = 70;
/// The most free space that the other program leaves while it has a file, in percent of the map's size.
const FREE_PERCENT_MAX: u64 = 200;

/// The state of the simulated other program during one cycle of faults.
#[derive(Clone, Debug)]
pub(crate) struct Crowding {
    random: SplitMix64,
    /// The size of each node's disk.
    disk_bytes: u64,
}

impl Crowding {
    /// Creates the other program for the given `cycle` of the run with this `seed`.
    pub(crate) fn new(seed: u64, cycle: u64, disk_bytes: u64) -> Self {
        Self { random: random_stream(seed ^ cycle, streams::CROWDING), disk_bytes }
    }

    /// Draws the bytes to leave free on one disk. One time in three returns `None`, which means that the program takes
    /// no space at all.
    fn draw_free_bytes(&mut self) -> Option<u64> {
        let percent = FREE_PERCENT_MIN + self.random.scaled_below(FREE_PERCENT_MAX - FREE_PERCENT_MIN);
        let takes_no_space = self.random.one_in(3);
        if takes_no_space { None } else { Some(bulk_bytes(self.disk_bytes) * percent / 100) }
    }

    /// Creates a file in the data directory `dir` that leaves `free` bytes of the disk, and returns the file's size.
    /// The size is 0 if no more than that is free already.
    fn take_space(&self, dir: &Path, free: u64) -> io::Result<u64> {
        let bytes = self.disk_bytes.saturating_sub(directory_bytes(dir)? + free);
        File::create(dir.join(OTHER_FILE_NAME))?.set_len(bytes)?;
        Ok(bytes)
    }
}

impl FaultInjector<'_> {
    /// Schedules the first change of the free space for now. Changes then repeat until the faults are healed.
    pub(crate) fn begin_crowding(&mut self, crowding: Crowding) {
        self.schedule(Instant::now(), FaultStep::Crowd(crowding));
    }

    /// Replaces the other program's file on every disk by a file of a newly drawn size, and schedules the next change.
    pub(super) fn crowd_disks(&mut self, mut crowding: Crowding) -> Result<(), Problem> {
        self.remove_other_files()?;

        for id in self.nodes.ids() {
            let Some(free) = crowding.draw_free_bytes() else { continue };

            // Skip a disk that is already full, and the new directory of a node that lost its data: a foreign file
            // would keep that directory from counting as empty.
            let is_new = self.rebuild.as_ref().is_some_and(|rebuild| rebuild.node == id);
            if is_new || self.full_disks.contains(&id) {
                continue;
            }

            let dir = self.nodes.directory(id);
            let taken = crowding
                .take_space(&dir, free)
                .map_err(|error| format!("cannot take space in {}: {error}", dir.display()))?;
            self.stats.tables.disks_crowded += u64::from(taken > 0);
        }

        self.schedule(Instant::now() + CHANGE_INTERVAL, FaultStep::Crowd(crowding));
        Ok(())
    }

    /// Removes the other program's file from every data directory that has one.
    pub(super) fn remove_other_files(&self) -> Result<(), Problem> {
        for id in self.nodes.ids() {
            remove_file_if_present(&self.nodes.directory(id).join(OTHER_FILE_NAME))?;
        }
        Ok(())
    }
}
