//! The tables of a map that is larger than memory. [`Tables`] decides what becomes of them, without a clock or a disk: it is given
//! the map, a [`ReplicaView`] and the results of jobs, and returns [`TableJob`]s.
//!
//! | module    | decides                                                          |
//! |-----------|------------------------------------------------------------------|
//! | `flushes` | when the tree is frozen, and which snapshot is recorded          |
//! | `merges`  | which tables are merged, and when                                |
//! | `sweeps`  | when replaced tables are unlinked and closed                     |
//! | `plan`    | whether a merge of all tables is due, and what it frees          |
//! | `budget`  | what the disk has space for                                      |
//! | `space`   | when the disk is measured, and what waits for its space          |
//! | `memory`  | what a map may take of its process                               |
//! | `runs`    | what the run of a private map begins, and what it finishes       |
//! | `scrub`   | which bytes are read next in search of damage                    |
//! | `intake`  | how room is made for a leader's snapshot                         |
//! | `repair`  | what follows from damage                                         |
//! | `status`  | what operators and other members are told                        |
//!
//! [`jobs`] has the work that waits for the disk, and `threads` runs it.

pub mod budget;
pub mod damage;
mod flushes;
pub mod intake;
pub mod jobs;
pub mod memory;
mod merges;
mod plan;
pub mod reads;
mod repair;
mod runs;
mod scrub;
pub mod sizes;
mod space;
mod status;
mod sweeps;
#[cfg(test)]
pub(in crate::node) mod tests;

use std::time::Duration;

use raftmap_storage::table::Table;

use self::flushes::Snapshots;
use self::intake::Intake;
use self::jobs::TableJob;
use self::memory::ProcessShare;
use self::merges::Merges;
use self::repair::Repair;
use self::runs::Run;
use self::scrub::Scrub;
pub use self::scrub::{ScrubFinding, ScrubProgress};
use self::sizes::TableSizeLimits;
use self::space::Measurements;
use self::status::Counters;
pub use self::sweeps::SWEEP_DELAY_TICKS;
use self::sweeps::Sweeps;
use crate::kv::StateMachine;

/// The settings of a node's tables.
#[derive(Clone, Copy, Debug)]
pub struct TablesConfig {
    /// The bounds, which may follow the node's memory from here on.
    pub sizes: TableSizeLimits,
    /// The configured bound of the log. `None`: no snapshot is taken, so a map never moves to tables.
    pub max_raft_state: Option<u64>,
    /// The time in which the scrub reads all tables. `None`: there is no scrub.
    pub scrub_period: Option<Duration>,
    /// Whether a damaged map is replaced by a leader's.
    pub repair_enabled: bool,
}

/// What the rules for tables know of the rest of the replica, at the moment of a call.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReplicaView {
    /// This node leads.
    pub is_leader: bool,
    /// The cluster has no other member, not even a learner.
    pub is_sole_member: bool,
    /// Another member votes, and so has a copy of the map.
    pub has_other_voter: bool,
    /// This node's highest protocol allows tables. That is enough for a sole member.
    pub protocol_allows_tables: bool,
    /// The cluster version allows tables, for good.
    pub cluster_allows_tables: bool,
    /// A snapshot is being written, or waits for that.
    pub is_writing_snapshot: bool,
    /// A member is being sent a stream from these tables, or has received one and is still behind.
    pub is_streaming: bool,
    /// The same for a file with all pairs, after which only the log can follow.
    pub is_sending_file: bool,
    /// A quorum without this node has committed entries beyond its log, and so has all that its tables hold.
    pub is_outrun: bool,
    /// The disk lacks room for more log, or for a snapshot.
    pub is_disk_full: bool,
    /// The bytes of the log's and the snapshot's files.
    pub log_file_bytes: u64,
}

/// What a replica knows of its tables, besides the map's layers.
#[derive(Debug)]
pub struct Tables {
    config: TablesConfig,
    /// The configured sizes, within what the process and the disk allow.
    sizes: TableSizeLimits,
    process_share: ProcessShare,
    /// The memory that the sizes were last derived from.
    memory: Option<u64>,
    /// Whether the directory has had tables since the start.
    has_files: bool,
    snapshots: Snapshots,
    merges: Merges,
    sweeps: Sweeps,
    disk: Measurements,
    intake: Intake,
    run: Run,
    scrub: Scrub,
    repair: Repair,
    counters: Counters,
}

impl Tables {
    /// `map` is at the recorded snapshot.
    pub fn new(config: TablesConfig, map: &StateMachine) -> Self {
        let mut tables = Self {
            config,
            sizes: config.sizes,
            process_share: ProcessShare::WHOLE,
            memory: None,
            has_files: map.has_tables(),
            snapshots: Snapshots::new(map),
            merges: Merges::default(),
            sweeps: Sweeps::default(),
            disk: Measurements::default(),
            intake: Intake::default(),
            run: Run::default(),
            scrub: Scrub::default(),
            repair: Repair::default(),
            counters: Counters::default(),
        };
        if map.tables().iter().any(Table::lacks_file) {
            sometimes!("a member started without the tables that it had dropped");
            tables.on_tables_dropped(map);
            tables.sweeps.request();
        }
        tables
    }

    /// The current bounds.
    pub fn sizes(&self) -> &TableSizeLimits {
        &self.sizes
    }

    fn update_sizes(&mut self) {
        let sizes = self.config.sizes.within_process(self.process_share);
        // A read-only map writes nothing to its disk.
        self.sizes = match self.disk.capacity {
            Some(capacity) if sizes.merges_enabled => sizes.within_disk(capacity),
            _ => sizes,
        };
    }

    /// Follows the node's memory limit.
    pub fn set_memory_limit(&mut self, memory: Option<u64>) {
        let before = self.config.sizes;
        if !before.follows_memory || memory.is_none() || memory == self.memory {
            return;
        }
        self.memory = memory;
        self.config.sizes =
            TableSizeLimits { readers: before.readers, ..TableSizeLimits::for_memory(memory) };
        self.update_sizes();
        // A sweep resizes the block cache.
        if self.has_files && self.config.sizes != before {
            self.sweeps.request();
        }
    }

    /// Lets one tick pass, and returns the scrub's step if one is due.
    pub fn tick(&mut self, now: Duration, map: &StateMachine, view: ReplicaView) -> Option<TableJob> {
        self.count_merge_wait(now, map, view);
        self.merges.tick();
        self.sweeps.tick(now);
        let step = self.next_scrub_job(now, map);
        self.watch_disk(map, view);
        step
    }

    /// Whether a failed merge counts ticks, so that the node may not sleep.
    pub fn has_retry_pending(&self) -> bool {
        self.merges.has_retry_pending()
    }

    /// The ticks until a sweep or a step of the scrub may be due. `None`: none is, before the next input.
    pub fn ticks_until_due(&self, map: &StateMachine) -> Option<u32> {
        self.sweeps.ticks_until_due().into_iter().chain(self.ticks_until_scrub_step(map)).min()
    }

    /// Whether [`due_jobs`](Self::due_jobs) can return any. For a map in memory it seldom can.
    #[inline]
    pub fn needs_maintenance(&self) -> bool {
        self.has_files || self.sweeps.is_requested()
    }

    /// The sweep and the merges to start now.
    pub fn due_jobs(&mut self, map: &StateMachine, view: ReplicaView) -> Vec<TableJob> {
        let mut jobs = Vec::from_iter(self.next_sweep());
        jobs.extend(self.next_merges(map, view));
        jobs
    }
}

/// The bytes of these tables' files.
pub fn file_bytes(tables: &[Table]) -> u64 {
    tables.iter().map(Table::file_bytes).sum()
}

/// The bytes that these tables' files would have without compression. A merge may pack worse than its inputs, so its room is reckoned by this.
fn unpacked_bytes(tables: &[Table]) -> u64 {
    tables.iter().map(Table::unpacked_bytes).sum()
}

/// The bytes of these tables' records, without compression.
fn record_bytes(tables: &[Table]) -> u64 {
    tables.iter().map(Table::record_bytes).sum()
}

/// The memory of the tree and the frozen tree.
fn tree_bytes(map: &StateMachine) -> u64 {
    map.active_tree_memory_bytes() + map.frozen().map_or(0, |frozen| frozen.memory_bytes())
}
