//! Holds every measurement of this node's disk, decides when the next is due, and judges the disk's [`DiskState`].
//!
//! A [sweep](crate::replica::tables) takes the measurements. A file system may show the space of a deleted file late,
//! so a disk is believed to be short only after it has had time to *settle*.
//!
//! For example, another program fills the disk. The next poll, within a second, finds it low. No snapshot or merge
//! fits, so two more sweeps confirm the measurement, and a quarter of a second later the member is short.

use std::time::Duration;

use raftmap_storage::table::DiskUsage;

use super::DiskState;
use super::budget::DiskBudget;
use super::finding::Finding;
use super::space::{DiskSpace, NodeFiles, is_ample};

/// The time between two measurements.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The same on a low disk, for which writes are waiting.
const LOW_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The time between two polls that let a short disk settle, which costs btrfs a commit.
const SETTLING_INTERVAL: Duration = Duration::from_secs(3);
/// The time that a disk usually gets to settle.
const SETTLING_PAUSE: Duration = Duration::from_millis(1);
/// The pauses before the measurements that confirm a shortage. xfs needs the second on a busy machine.
const CONFIRMING_PAUSES: [Duration; 2] = [SETTLING_PAUSE, Duration::from_millis(250)];

/// A disk that has been low for this long is reported to the other members, and after twice as long its leader hands
/// over. Members with equal disks, which merge at the same time, thus know of each other by then.
const LONG_LOW: Duration = Duration::from_secs(1);

/// How a sweep measures the disk.
#[derive(Clone, Copy, Debug)]
pub struct MeasurementPlan {
    /// Whether the disk is low or worse.
    pub is_low: bool,
    /// How long the sweep lets the disk settle, if at all.
    pub patience: Option<Duration>,
}

/// What has become of a [quick reading](OwnDisk::on_quick_reading) of the disk.
#[derive(Clone, Copy, Debug)]
pub struct QuickVerdict {
    /// Whether the budget now rests on the reading.
    pub is_adopted: bool,
    /// Whether the disk is far from low, or cannot be read. No sweep need then measure it.
    pub is_ample: bool,
}

/// What a node knows of its disk.
#[derive(Debug, Default)]
pub struct OwnDisk {
    /// The measurement that the budget rests on. `None` if the disk has never answered.
    usage: Option<DiskUsage>,
    /// The size of the log's files when `usage` was measured.
    log_file_bytes: u64,
    /// The size of the log's files when the latest sweep began.
    log_file_bytes_at_sweep: u64,
    /// When a refused write last had the free space read.
    read_for_refusal_at: Option<Duration>,
    /// The free bytes in the very latest measurement, which may be newer than `usage`.
    free_bytes: Option<u64>,
    /// The largest size that the disk has shown in this run. A ZFS dataset seems to shrink as others fill its pool.
    size: Option<u64>,
    /// Whether the latest measurement has found no free inode, while the disk was short.
    lacks_inodes: bool,
    measured_at: Duration,
    settled_at: Duration,
    /// The number of measurements that have confirmed the finding [`Finding::Lacks`]. `None` without that finding.
    confirmations: Option<usize>,
    /// Whether the running sweep began under that finding, and so can confirm it.
    is_confirming: bool,
    state: DiskState,
    /// When the disk became low, or the time of the latest finding if it is not.
    low_since: Duration,
    /// For how long the disk had been low at the latest finding.
    low_for: Duration,
}

impl OwnDisk {
    pub fn state(&self) -> DiskState {
        self.state
    }

    /// Returns the state, but overlooks a disk that is low only for a moment.
    pub fn lasting_state(&self) -> DiskState {
        let is_brief = self.state == DiskState::Low && self.low_for < 2 * LONG_LOW;
        if is_brief { DiskState::Sufficient } else { self.state }
    }

    /// Returns whether the other members are told that this disk is low. That needs no confirmation, because a leader
    /// holds writes back for a while before it refuses them.
    pub fn is_reported_low(&self) -> bool {
        self.lacks_space() || self.low_for >= LONG_LOW
    }

    /// Returns the size of the disk in bytes, if known.
    #[inline]
    pub fn size(&self) -> Option<u64> {
        self.size
    }

    /// Returns the free bytes at the latest measurement, if known.
    pub fn free_bytes(&self) -> Option<u64> {
        self.free_bytes
    }

    /// Returns whether the disk is short, and has no free inode.
    pub fn lacks_inodes(&self) -> bool {
        self.lacks_inodes && self.state >= DiskState::Short
    }

    /// Returns the free space plus the files of the tables, if known.
    #[inline]
    pub fn table_capacity(&self) -> Option<u64> {
        self.usage.map(|usage| usage.free.saturating_add(usage.tables))
    }

    /// Returns what the disk has for the map beside `files`.
    #[inline]
    pub fn space(&self, files: NodeFiles) -> DiskSpace {
        let log_growth = files.log_bytes.saturating_sub(self.log_file_bytes);
        DiskSpace {
            capacity: self.table_capacity().map(|measured| measured.saturating_sub(log_growth)),
            size: self.size,
            snapshot_files_bytes: self.usage.map_or(0, |usage| usage.snapshots),
            files,
        }
    }

    /// Returns whether the disk is low, and the node has nothing left to free.
    pub fn lacks_space(&self) -> bool {
        self.confirmations.is_some() || self.state >= DiskState::Short
    }

    /// Returns whether a finding waits for a measurement that confirms it.
    pub fn awaits_confirmation(&self) -> bool {
        self.confirmations.is_some_and(|count| count < CONFIRMING_PAUSES.len())
    }

    /// Returns whether the latest measurement is too old. A disk without a limit is measured only once it has failed.
    pub fn is_poll_due(&self, now: Duration) -> bool {
        let interval = match self.state {
            DiskState::Sufficient if self.free_bytes.is_none_or(|free| free == u64::MAX) => return false,
            DiskState::Low => LOW_POLL_INTERVAL,
            DiskState::Sufficient | DiskState::Short | DiskState::Full => POLL_INTERVAL,
        };
        now >= self.measured_at + interval
    }

    /// Notes that a sweep begins beside log files of `log_file_bytes`. `frees_space` tells whether the sweep closes tables
    /// whose space may soon be needed.
    pub fn begin_measurement(&mut self, frees_space: bool, log_file_bytes: u64) -> MeasurementPlan {
        self.log_file_bytes_at_sweep = log_file_bytes;
        self.is_confirming = self.awaits_confirmation();
        MeasurementPlan { is_low: self.state != DiskState::Sufficient, patience: self.patience(frees_space) }
    }

    /// Returns how long the sweep that begins now lets the disk settle, if at all.
    fn patience(&mut self, frees_space: bool) -> Option<Duration> {
        if let Some(pause) = self.confirmations.and_then(|count| CONFIRMING_PAUSES.get(count)) {
            return Some(*pause);
        }

        // The operator may have deleted files.
        let is_settling_due = self.lacks_space() && self.measured_at >= self.settled_at + SETTLING_INTERVAL;
        if is_settling_due {
            self.settled_at = self.measured_at;
        }
        (frees_space || is_settling_due).then_some(SETTLING_PAUSE)
    }

    /// Records what a sweep has measured. `has_unlisted_tables` says that the tables of a replaced map are still on the
    /// disk, which makes the measurement too low for the budget.
    pub fn end_measurement(
        &mut self,
        now: Duration,
        usage: Option<DiskUsage>,
        files: NodeFiles,
        has_unlisted_tables: bool,
    ) {
        self.on_polled(now);
        if std::mem::take(&mut self.is_confirming) {
            self.confirmations = self.confirmations.map(|count| count + 1);
        }

        self.note(usage);
        if let Some(usage) = usage
            && !has_unlisted_tables
        {
            // The log may have grown since the sweep read the free space.
            if files.log_bytes > self.log_file_bytes_at_sweep {
                sometimes!("the log grew during a measurement of the disk");
            }
            self.adopt(usage, files.log_bytes.min(self.log_file_bytes_at_sweep));
        }
    }

    /// Records what the node has found at its start, if the disk has answered.
    pub fn on_started(&mut self, usage: Option<DiskUsage>, files: NodeFiles) {
        self.note(usage);
        if let Some(usage) = usage {
            self.adopt(DiskUsage { snapshots: files.snapshot_bytes, ..usage }, files.log_bytes);
        }
    }

    /// Records the size and the free space that a node without peers has read itself. `table_bytes` is the size of all
    /// table files, and `map_bytes` that of the unpacked tables and the changes in memory.
    ///
    /// Such a reading misses the node's temporary files, and so is too low if anything. It replaces the last
    /// measurement only where that does no harm.
    pub fn on_quick_reading(
        &mut self,
        read: Option<DiskUsage>,
        files: NodeFiles,
        table_bytes: u64,
        map_bytes: u64,
    ) -> QuickVerdict {
        self.note(read);
        let Some(read) = read else { return QuickVerdict { is_adopted: false, is_ample: true } };

        let capacity = read.free.saturating_add(table_bytes);
        let has_grown = self.table_capacity().is_none_or(|known| capacity > known);
        let is_ample = is_ample(capacity, map_bytes);
        let is_adopted = has_grown || is_ample;
        if is_adopted {
            self.adopt(
                DiskUsage { tables: table_bytes, snapshots: files.snapshot_bytes, ..read },
                files.log_bytes,
            );
        }
        QuickVerdict { is_adopted, is_ample }
    }

    /// Notes that a write was refused at `now`, and returns whether the free space should be read for it. Writes that
    /// arrive together share one reading, since it may be slow.
    pub fn begin_reading_for_refusal(&mut self, now: Duration) -> bool {
        self.read_for_refusal_at.replace(now) != Some(now)
    }

    /// Begins the pause before the next poll.
    pub fn on_polled(&mut self, now: Duration) {
        self.measured_at = now;
    }

    /// Records the size and the free space of a measurement. With `None` the disk has not answered.
    fn note(&mut self, usage: Option<DiskUsage>) {
        if let Some(usage) = usage {
            self.free_bytes = Some(usage.free);
            self.size = self.size.max(Some(usage.size));

            // Some file systems never report a free inode, so that counts only once a write has failed.
            let lacks_inodes = usage.is_out_of_inodes && self.state >= DiskState::Short;
            if lacks_inodes && !self.lacks_inodes {
                tracing::warn!(
                    "this node's disk has no free inodes, as `df -i` shows, and takes no new file: delete other programs' files"
                );
            }
            self.lacks_inodes = lacks_inodes;
        }
    }

    /// Bases the budget on `usage`, beside log files of `log_file_bytes`.
    fn adopt(&mut self, usage: DiskUsage, log_file_bytes: u64) {
        self.usage = Some(usage);
        self.log_file_bytes = log_file_bytes;
    }

    /// Updates the state to a new finding. The log line about a new shortage takes its figures from `budget`.
    pub fn judge(&mut self, now: Duration, finding: Finding, budget: impl FnOnce() -> Option<DiskBudget>) {
        let was_short = self.state >= DiskState::Short;
        self.update_state(now, finding);

        let is_short = self.state >= DiskState::Short;
        if is_short && !was_short {
            sometimes!("a member became short of disk space");
            let budget = budget().unwrap_or_default();
            // A write may have met the full disk before any measurement has.
            let lacking = budget.needed().checked_sub(budget.capacity).filter(|bytes| *bytes > 0);
            tracing::warn!(
                free = lacking.and(self.free_bytes),
                lacking,
                "this node is short of disk space for another copy of the map and its log: free some space"
            );
        } else if was_short && !is_short {
            tracing::info!("this node is no longer short of disk space");
        }
    }

    fn update_state(&mut self, now: Duration, finding: Finding) {
        if finding != Finding::Lacks {
            self.confirmations = None;
            self.is_confirming = false;
        } else if self.confirmations.is_none() {
            // A member that has just failed to write stays short.
            let confirmed = if self.state >= DiskState::Short { CONFIRMING_PAUSES.len() } else { 0 };
            self.confirmations = Some(confirmed);
        }

        let was_low = self.state == DiskState::Low;
        self.state = match finding {
            Finding::Fits => DiskState::Sufficient,
            Finding::FitsSoon => DiskState::Low,
            Finding::Lacks if self.awaits_confirmation() => DiskState::Low,
            Finding::Lacks | Finding::Failed { is_full: false } => DiskState::Short,
            Finding::Failed { is_full: true } => DiskState::Full,
        };
        if !was_low || self.state != DiskState::Low {
            self.low_since = now;
        }
        self.low_for = now.saturating_sub(self.low_since);
    }
}
