//! Manages the tables of a map.
//!
//! A map moves to tables when it outgrows its memory. A [private map](crate::replica::machine::private) moves at 4 MiB
//! already if its disk allows, so that it opens at once. It keeps a [resident copy](crate::replica::tables::residence)
//! in memory if that fits.
//!
//! A map with tables is a log-structured merge tree. Its latest changes are in memory, in the *tree* (a memtable), and
//! everything older is in *tables*, immutable sorted files. A table is named by the range of log indexes whose changes
//! it holds. [`Tables`] decides when tables are written, merged and deleted. It has no clock and no disk: the replica
//! passes in the map and a [`ReplicaView`], starts the returned [`TableJob`]s in the background, and reports their
//! results.
//!
//! # The life of a table
//!
//! Suppose that a map has one table, for the indexes 1 to 1000, and that the entries 1001 to 1500 overwrite most of its
//! pairs.
//!
//! 1. **Freeze.** At index 1500 the tree is full, so [`Tables::is_flush_due`] asks for a snapshot. [`Tables::freeze`]
//!    sets the tree aside, and later writes go to a new tree.
//! 2. **Flush.** The snapshot's job writes the frozen tree as the table 1001 to 1500, and then a short snapshot file
//!    without pairs. [`Tables::on_flushed`] puts the table in the place of the frozen tree.
//! 3. **Record.** The replica notes the snapshot in the write-ahead log. Once [`Tables::on_durable`] reports that note
//!    as synced, the snapshot is *recorded*: a restart would begin from it. Only then may the new table be merged.
//! 4. **Merge.** Most records of the old table are *superseded* by newer ones, so [`Tables::due_jobs`] returns a *full
//!    merge*, a merge of all tables. The job writes the table 1 to 1500, and [`Tables::on_merged`] puts that table in
//!    the place of the two inputs.
//! 5. **Sweep.** The inputs are *retired*: the map has no use for them, but a reader may still hold them. A job called
//!    a *sweep* unlinks their files, closes the files that no reader holds, and measures the disk. [`Tables::on_swept`]
//!    receives the measurement.
//!
//! If merges fall behind, or a merge must free disk space first, [`Tables::flush_awaits_merges`] delays step 1. The
//! tree then grows until [`Tables::apply_awaits_freeze`] pauses the applying of entries, which slows the writers.
//!
//! # Modules
//!
//! Each of these modules adds its methods to [`Tables`], or computes values for them:
//!
//! | module    | decides                                                          |
//! |-----------|------------------------------------------------------------------|
//! | `flushes` | when the tree is frozen, and which snapshot is recorded          |
//! | `merges`  | which tables are merged, and when                                |
//! | `sweeps`  | when replaced tables are unlinked and closed                     |
//! | `plan`    | whether a full merge is due, and what it frees                   |
//! | `space`   | what the map needs of the disk, and what waits for free space    |
//! | `cramped` | how a map gets out of a disk that has no space for a merge       |
//! | `sizes`   | how the node's memory is divided                                 |
//! | `memory`  | how several maps divide the memory of one process                |
//! | `runs`    | which work a short-lived program finishes                        |
//! | `residence` | how a private map opens at once, and when it is copied to memory |
//! | `scrub`   | which bytes are read next in search of damage                    |
//! | `intake`  | how space is freed for a leader's snapshot                       |
//! | `repair`  | what a node does about a damaged table                           |
//! | `status`  | what operators and other members are told                        |
//!
//! [`jobs`], [`reads`] and `apply` have the work that waits for the disk, and [`damage`] describes the damage that this
//! work may find. [`trial`] keeps the writes that need a damaged block out of the log.

pub(super) mod apply;
mod cramped;
pub mod damage;
mod flushes;
pub mod intake;
pub mod jobs;
pub mod memory;
mod merges;
mod plan;
pub mod reads;
pub(crate) mod repair;
mod residence;
mod runs;
pub(crate) mod scrub;
pub mod sizes;
mod space;
mod status;
mod sweeps;
#[cfg(test)]
pub(crate) mod tests;
mod tiers;
pub mod trial;

use std::time::Duration;

use raftmap_storage::table::Table;

pub use self::cramped::ChangeOutlook;
use self::flushes::Snapshots;
use self::intake::Intake;
use self::jobs::TableJob;
use self::memory::ProcessShare;
use self::merges::Merges;
use self::repair::Repair;
pub use self::residence::QuickOpenLimits;
use self::residence::{GrowthMark, Residence};
use self::scrub::Scrub;
pub use self::scrub::{ScrubFinding, ScrubProgress};
use self::sizes::TableSizeLimits;
pub use self::space::unpacked_map_bytes;
use self::status::Counters;
pub use self::sweeps::SWEEP_DELAY_TICKS;
use self::sweeps::Sweeps;
use crate::kv::StateMachine;
use crate::replica::disk::own::MeasurementPlan;
use crate::replica::disk::space::DiskSpace;
use raftmap_storage::types::Index;

/// The settings of a node's tables.
#[derive(Clone, Copy, Debug)]
pub struct TablesConfig {
    /// The size limits. If they follow the node's memory, [`Tables::set_memory_limit`] replaces them.
    pub sizes: TableSizeLimits,
    /// The configured log size in bytes at which a snapshot is due. With `None`, a map in memory takes no regular
    /// snapshots, and so never moves to tables.
    pub max_raft_state: Option<u64>,
    /// The time in which the scrub, a background check for damage, reads all tables once. `None` turns the scrub off.
    pub scrub_period: Option<Duration>,
    /// Whether a leader may replace this node's map if a table is damaged.
    pub repair_enabled: bool,
}

/// The facts about the rest of the replica that [`Tables`] needs, at the moment of a call.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReplicaView {
    /// This node leads.
    pub is_leader: bool,
    /// The cluster has no other member, not even a learner.
    pub is_sole_member: bool,
    /// Another member votes, and so has a copy of the map.
    pub has_other_voter: bool,
    /// A snapshot is being written, or has been taken and waits to be written.
    pub is_writing_snapshot: bool,
    /// Another member is receiving a stream of records from this node's tables, or is still behind after such a stream.
    pub is_streaming: bool,
    /// Another member is receiving a snapshot file with all pairs, or still needs the log that follows such a file.
    pub is_sending_file: bool,
    /// A quorum without this node has committed entries beyond this node's log. That quorum therefore has everything
    /// that this node's tables hold.
    pub is_outrun: bool,
    /// All entries that were recovered at startup are applied.
    pub has_replayed_log: bool,
    /// The disk has no space for more log, or for a snapshot.
    pub is_disk_full: bool,
    /// A private map has not been written to since it was opened, and so begins no merge and no measurement.
    pub is_deferring_work: bool,
    /// What the disk has for the map.
    pub disk: DiskSpace,
}

/// The state from which a replica decides what happens to its tables. The tables themselves belong to the map.
#[derive(Debug)]
pub struct Tables {
    config: TablesConfig,
    /// The size limits in effect: the configured limits, lowered to what the process and the disk allow.
    sizes: TableSizeLimits,
    /// The part of the process's memory and file descriptors that this map may use.
    process_share: ProcessShare,
    /// The memory limit in bytes from which the configured sizes were last derived.
    memory: Option<u64>,
    /// The measured capacity of the disk for tables, if it is known.
    disk_capacity: Option<u64>,
    /// Whether the data directory has had any table since the node started.
    has_files: bool,
    snapshots: Snapshots,
    merges: Merges,
    sweeps: Sweeps,
    intake: Intake,
    /// The index up to which earlier runs of a private map have written the tables. 0 for a member.
    inherited_through: Index,
    residence: Residence,
    growth: GrowthMark,
    scrub: Scrub,
    repair: Repair,
    counters: Counters,
}

impl Tables {
    /// Creates the state for a starting node. `map` must be at the snapshot from which the node starts.
    pub fn new(config: TablesConfig, map: &StateMachine) -> Self {
        let mut tables = Self {
            config,
            sizes: config.sizes,
            process_share: ProcessShare::WHOLE,
            memory: None,
            disk_capacity: None,
            has_files: map.has_tables(),
            snapshots: Snapshots::new(map),
            merges: Merges::default(),
            sweeps: Sweeps::default(),
            intake: Intake::default(),
            inherited_through: Index(0),
            residence: Residence::default(),
            growth: GrowthMark::default(),
            scrub: Scrub::default(),
            repair: Repair::default(),
            counters: Counters::default(),
        };

        // An earlier run has deleted the tables to make space for the leader's map, and this run still awaits that map.
        if map.tables().iter().any(Table::lacks_file) {
            sometimes!("a member started without the tables that it had dropped");
            tables.on_tables_dropped(map);
            tables.sweeps.request();
        }

        tables
    }

    /// Returns the size limits in effect.
    pub fn sizes(&self) -> &TableSizeLimits {
        &self.sizes
    }

    /// Recomputes the size limits in effect, after the configured limits, the process share or the disk has changed.
    fn update_sizes(&mut self) {
        let sizes = self.config.sizes.within_process(self.process_share);

        // A read-only map writes nothing, so the disk does not limit its sizes.
        self.sizes = match self.disk_capacity {
            Some(capacity) if !sizes.is_read_only => sizes.within_disk(capacity),
            _ => sizes,
        };
    }

    /// Derives new size limits from the node's `memory` in bytes, unless the limits are fixed or the memory is unknown.
    pub fn set_memory_limit(&mut self, memory: Option<u64>) {
        let before = self.config.sizes;
        if !before.follows_memory || memory.is_none() || memory == self.memory {
            return;
        }

        self.memory = memory;
        self.config.sizes = TableSizeLimits {
            readers: before.readers,
            quick_open: before.quick_open,
            ..TableSizeLimits::for_memory(memory)
        };
        self.update_sizes();

        // A sweep resizes the block cache.
        if self.has_files && self.config.sizes != before {
            self.sweeps.request();
        }
    }

    /// Advances the timers by one tick. Returns the next job of the scrub, if that job is due.
    pub fn tick(&mut self, now: Duration, map: &StateMachine, view: ReplicaView) -> Option<TableJob> {
        self.count_merge_wait(now, map, view);
        self.growth.tick(now, map);
        self.merges.tick();
        self.sweeps.tick(now);
        self.next_scrub_job(now, map)
    }

    /// Returns whether a failed merge waits for its retry. The pause is counted in ticks, so the node must keep
    /// ticking.
    pub fn has_retry_pending(&self) -> bool {
        self.merges.has_retry_pending()
    }

    /// Returns the ticks until a sweep or a step of the scrub may be due, or `None` if only an input can make either
    /// due.
    pub fn ticks_until_due(&self, map: &StateMachine) -> Option<u32> {
        let timers = [self.sweeps.ticks_until_due(), self.ticks_until_scrub_step(map)];
        timers.into_iter().flatten().min()
    }

    /// Returns whether [`due_jobs`](Self::due_jobs) may return any job. This cheap check is almost always false for a
    /// map in memory.
    #[inline]
    pub fn needs_maintenance(&self) -> bool {
        self.has_files || self.sweeps.is_requested()
    }

    /// Returns the sweep and the merges that are due, and counts them as running. The caller must start them.
    ///
    /// A sweep also measures the disk, as `plan_measurement` says. Its argument tells whether the sweep closes tables
    /// whose space may soon be needed.
    pub fn due_jobs(
        &mut self,
        map: &StateMachine,
        view: ReplicaView,
        plan_measurement: impl FnOnce(bool) -> MeasurementPlan,
    ) -> Vec<TableJob> {
        let mut jobs = Vec::from_iter(self.next_sweep(map, plan_measurement));
        jobs.extend(self.next_merges(map, view));
        jobs
    }
}

/// Returns whether `table` is one of the tables of `map`.
fn is_in_map(map: &StateMachine, table: &Table) -> bool {
    map.tables().iter().any(|own| own.is(table))
}

/// Returns the total size of the files of `tables`.
pub fn file_bytes(tables: &[Table]) -> u64 {
    tables.iter().map(Table::file_bytes).sum()
}

/// Returns the size that the files of `tables` would have without compression. The output of a merge may compress worse
/// than its inputs, so disk space for a merge is reserved by this size.
fn unpacked_bytes(tables: &[Table]) -> u64 {
    tables.iter().map(Table::unpacked_bytes).sum()
}

/// Returns the uncompressed size of the records in `tables`, without the tables' indexes.
fn record_bytes(tables: &[Table]) -> u64 {
    tables.iter().map(Table::record_bytes).sum()
}

/// Returns the memory that the active tree and the frozen tree take together.
fn tree_bytes(map: &StateMachine) -> u64 {
    map.active_tree_memory_bytes() + map.frozen().map_or(0, |frozen| frozen.memory_bytes())
}
