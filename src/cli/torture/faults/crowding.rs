//! Another program on the disks of a large map, which takes their free space and gives it back.
//!
//! A full disk only stops the log. A disk with about as much free space as the map has makes a node merge early, drop its
//! tombstones, refuse writes or make room for a snapshot, and each of those has a threshold of its own.

use std::fs::{self, File};
use std::io;
use std::time::Duration;

use raftmap::storage::random::SplitMix64;
use tokio::time::Instant;

use super::{FaultInjector, FaultStep};
use crate::cli::random::random_stream;
use crate::cli::torture::audit::bounds::directory_bytes;
use crate::cli::torture::settings::bulk_bytes;
use crate::cli::torture::stats::Problem;

const OTHER_FILE_NAME: &str = "other-program";
/// Long enough for every node to measure its disk and to merge.
const CHANGE_INTERVAL: Duration = Duration::from_secs(4);
/// The least and the most free space that the program leaves, in hundredths of the map.
const FREE_PERCENT_MIN: u64 = 70;
const FREE_PERCENT_MAX: u64 = 200;

/// The other program.
#[derive(Clone, Debug)]
pub(crate) struct Crowding {
    random: SplitMix64,
    /// The size of each node's disk.
    disk_bytes: u64,
}

impl Crowding {
    pub(crate) fn new(seed: u64, cycle: u64, disk_bytes: u64) -> Self {
        Self { random: random_stream(seed ^ cycle, u64::MAX - 17), disk_bytes }
    }

    /// The free space to leave on one disk. `None`, one time in three: all of it.
    fn draw_free_bytes(&mut self) -> Option<u64> {
        let percent = FREE_PERCENT_MIN + self.random.scaled_below(FREE_PERCENT_MAX - FREE_PERCENT_MIN);
        (!self.random.one_in(3)).then(|| bulk_bytes(self.disk_bytes) * percent / 100)
    }
}

impl FaultInjector<'_> {
    /// Lets the other program change its files now, and again and again until the faults are healed.
    pub(crate) fn begin_crowding(&mut self, crowding: Crowding) {
        self.schedule(Instant::now(), FaultStep::Crowd(crowding));
    }

    pub(super) fn crowd_disks(&mut self, mut crowding: Crowding) -> Result<(), Problem> {
        self.remove_other_files()?;
        for id in self.nodes.ids() {
            // A foreign file would keep a new directory from counting as empty.
            let is_new = self.rebuild.as_ref().is_some_and(|rebuild| rebuild.node == id);
            let Some(free) = crowding.draw_free_bytes() else { continue };
            if is_new || self.full.contains(&id) {
                continue;
            }

            let dir = self.nodes.directory(id);
            let take = || {
                let bytes = crowding.disk_bytes.saturating_sub(directory_bytes(&dir)? + free);
                File::create(dir.join(OTHER_FILE_NAME))?.set_len(bytes).map(|()| bytes)
            };
            let taken = take().map_err(|error| format!("cannot take space in {}: {error}", dir.display()))?;
            self.stats.tables.disks_crowded += u64::from(taken > 0);
        }
        self.schedule(Instant::now() + CHANGE_INTERVAL, FaultStep::Crowd(crowding));
        Ok(())
    }

    pub(super) fn remove_other_files(&self) -> Result<(), Problem> {
        for id in self.nodes.ids() {
            let path = self.nodes.directory(id).join(OTHER_FILE_NAME);
            match fs::remove_file(&path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    return Err(format!("cannot remove {}: {error}", path.display()));
                }
                Ok(()) | Err(_) => {}
            }
        }
        Ok(())
    }
}
