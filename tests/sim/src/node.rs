//! A simulated node: a machine whose disk survives crashes, and the process that runs on it.
//!
//! [`SimNode`] holds what outlives a crash: the command line, the disk, the faults that the machine suffers, and what
//! the checks remember about it. [`SimProcess`] holds what a crash destroys. The code in the process is the product's
//! own; only time, threads, the disk and the network are simulated.
//!
//! A node has an *index*, which is its place in the world, and an *id*, which is its name in the cluster. An
//! *incarnation* is that id together with the id of one data directory, so a node with a wiped disk is a new incarnation.

mod effects;
mod process;
mod start;

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use raftmap::NodeConfig;
use raftmap::raft::Incarnation;
use raftmap::raft::membership::configuration::{Configuration, WILDCARD_DISK_ID};
use raftmap::raft::membership::request::JoinerWantedRole;
use raftmap::server::io::inbox::InboxLimits;
use raftmap::server::start::sizes::NodeSizeLimits;
use raftmap::storage::model::ModelFs;
use raftmap::storage::types::{ClusterId, DiskId, Index, NodeId, Term};
use raftmap::storage::{DataDirIdentity, RecoveredLog};

pub use self::effects::{Effect, EffectBuffer};
pub use self::process::{Confirmations, SimProcess};
use crate::atlas::DiskDamage;
use crate::clocks::ClockJump;
use crate::directory_faults::DirectoryFaults;
use crate::failure_allowance::FailureAllowance;
use crate::operator::Volume;
use crate::rng::SimRng;
use crate::setup::node_index_of;
use crate::shadow::{ModelLog, ShadowLog};

/// The cluster id with which every simulated data directory is opened.
pub const CLUSTER: ClusterId = ClusterId([7; 16]);

/// One simulated machine: its settings, its disk, its running process, and what the checks remember about it.
pub struct SimNode {
    // The machine.
    pub disk: ModelFs,
    /// The id of the data directory; `None` before the first start.
    pub disk_id: Option<DiskId>,
    /// The running process; `None` while the node is down.
    pub process: Option<SimProcess>,
    /// The number of starts so far, which also identifies the running process.
    pub process_number: u64,
    /// The node's memory in bytes, if it differs from the setup's.
    pub memory: Option<u64>,
    /// Whether the disk has a page cache, and several reads that miss the cache share one job.
    pub has_page_cache: bool,
    /// Whether the node treats its tables as a private map does.
    pub keeps_resident_copy: bool,
    /// The typical duration of a disk sync.
    pub sync_duration: Duration,
    /// The factor by which the node's jobs on tables take longer.
    pub table_job_slowdown: u32,
    /// The speed of the node's clock, in thousandths of true time.
    pub clock_rate_per_mille: u64,
    /// The offset of the node's clock from elapsed time: the initial value, plus jumps.
    pub clock_offset: Duration,
    /// Selects the errors of the wall clock, if it is wrong.
    pub wrong_clock: Option<u64>,

    // The options with which the next process starts.
    pub config: NodeConfig,
    pub sizes: NodeSizeLimits,
    pub inbox_bounds: InboxLimits,
    /// Draws a new log bound for each start, at most the bound in `config`.
    pub log_bound_rng: Option<SimRng>,
    /// Draws the table size limits for the first start, and again for some later starts.
    pub table_rng: Option<SimRng>,
    /// The value of `--scrub-period`.
    pub scrub_period: Option<Duration>,
    /// Whether the log bound grows with the map.
    pub log_follows_map: bool,
    /// The value of `--no-lead`, with which the node hands leadership on.
    pub no_lead: bool,
    /// The role that the node requests when it joins.
    pub wanted_role: JoinerWantedRole,
    /// The addresses of `--join`.
    pub join: Vec<SocketAddr>,
    /// Whether the node founds a cluster by itself in a new directory, as `raftmap serve` does without `--id`.
    pub is_standalone: bool,
    /// The value of `--advertise`.
    pub advertise: Option<SocketAddr>,
    /// The members that have confirmed a repair of this node. Its next process joins through them.
    pub repaired_by: Vec<SocketAddr>,

    // The faults that the node suffers.
    /// The factor by which syncs are currently slowed down.
    pub disk_slowdown: u32,
    /// Whether the node crashes during its next segment maintenance, snapshot write, merge or sweep.
    pub crashes_in_next_job: bool,
    /// The number of further starts after which the node soon crashes.
    pub crash_loop_crashes_left: u64,
    /// While a disk fault lasts until the disk is healed: the number of calls that have failed.
    pub lasting_fault_count: Option<u64>,
    /// Whether a disk fault currently excuses a failure of the node.
    pub allowance: FailureAllowance,
    /// The damage that the world has done to the data directory.
    pub damage: DiskDamage,
    /// The faults of the data directory, in worlds with membership changes.
    pub directory_faults: DirectoryFaults,
    /// Earlier copies of the data directory, for a rollback.
    pub directory_copies: Vec<ModelFs>,
    /// In worlds with an operator: what the checks know about the data directory that is mounted.
    pub volume: Volume,
    /// An earlier copy of the data directory and its record, for a rollback or clone.
    pub volume_snapshot: Option<(ModelFs, Volume)>,
    /// The latest jump of the node's clock, and the campaigns since.
    pub clock_jump: Option<ClockJump>,
    /// Whether the node is kept from starting while its directory is being replaced.
    pub is_held_down: bool,

    // The node's place in the cluster.
    /// The node's newest cluster configuration, kept while it is down.
    pub configuration: Option<Arc<Configuration>>,
    /// The index of the node to which the last request for the leader was sent.
    pub last_asked_leader: Option<usize>,
    /// Whether the node cannot start: it is fenced or removed, or its flags contradict its log.
    pub refuses_to_start: bool,
    /// Whether the machine is gone for good, or the node has learnt of its removal.
    pub is_retired: bool,
    /// Whether the node was started with the id of a live member.
    pub has_duplicate_id: bool,

    // What the checks remember about the node.
    /// A model of the node's log, against which the disk is checked.
    pub shadow: ShadowLog,
    /// The cluster's highest term at each loss of acknowledged entries. A leader of that term may report a regression.
    pub data_loss_terms: Vec<Term>,
    /// The last durable index before the latest data loss; `None` once the log has reached that index again.
    pub last_index_before_loss: Option<Index>,
    /// When the log reached `last_index_before_loss` again.
    pub caught_up_at: Option<Duration>,
    /// The end of the log when the node last awaited repair.
    pub last_index_awaiting_repair: Index,
    /// Whether the disk has ever been full. A follower that cannot create files still accepts entries of earlier terms while its
    /// existing segments have room.
    pub was_full: bool,
    /// Whether this world injects bit flips into tables.
    pub may_have_damaged_tables: bool,
    /// Whether the node has ever refused a leader's whole map, and so may have dropped its own tables to free space.
    pub may_have_dropped_tables: bool,
}

impl SimNode {
    /// Creates a node that has never started and suffers no fault.
    pub fn new(
        config: NodeConfig,
        sizes: NodeSizeLimits,
        disk: ModelFs,
        clock_rate_per_mille: u64,
        sync_duration: Duration,
    ) -> Self {
        Self {
            config,
            sizes,
            disk,
            disk_id: None,
            shadow: ShadowLog::default(),
            process: None,
            process_number: 0,
            inbox_bounds: InboxLimits::default(),
            log_bound_rng: None,
            table_rng: None,
            has_page_cache: false,
            keeps_resident_copy: false,
            memory: None,
            table_job_slowdown: 1,
            scrub_period: None,
            may_have_damaged_tables: false,
            may_have_dropped_tables: false,
            clock_rate_per_mille,
            sync_duration,
            disk_slowdown: 1,
            crashes_in_next_job: false,
            allowance: FailureAllowance::default(),
            damage: DiskDamage::None,
            data_loss_terms: Vec::new(),
            last_index_before_loss: None,
            caught_up_at: None,
            lasting_fault_count: None,
            is_held_down: false,
            wanted_role: JoinerWantedRole::Vote { replacing: None },
            join: Vec::new(),
            is_standalone: false,
            advertise: None,
            repaired_by: Vec::new(),
            volume: Volume::default(),
            volume_snapshot: None,
            refuses_to_start: false,
            configuration: None,
            last_asked_leader: None,
            is_retired: false,
            was_full: false,
            last_index_awaiting_repair: Index(0),
            has_duplicate_id: false,
            directory_faults: DirectoryFaults::default(),
            log_follows_map: false,
            no_lead: false,
            directory_copies: Vec::new(),
            crash_loop_crashes_left: 0,
            clock_offset: Duration::ZERO,
            wrong_clock: None,
            clock_jump: None,
        }
    }

    pub fn id(&self) -> NodeId {
        NodeId(self.config.id)
    }

    /// Returns the node's index in the world. Two nodes may share an id, but never an index.
    pub fn index(&self) -> usize {
        node_index_of(self.config.listen)
    }

    /// Returns the node id together with the current disk id.
    pub fn incarnation(&self) -> Incarnation {
        Incarnation { id: self.id(), disk: self.disk_id.unwrap_or(WILDCARD_DISK_ID) }
    }

    /// Returns whether a configuration's `incarnation` names this node. At cluster version 1, any disk matches.
    pub fn is_incarnation(&self, incarnation: Incarnation) -> bool {
        self.id() == incarnation.id
            && (incarnation.disk == WILDCARD_DISK_ID || self.disk_id == Some(incarnation.disk))
    }

    /// Returns whether no earlier damage or replacement of the directory is still being dealt with.
    pub fn is_open_to_damage(&self) -> bool {
        matches!(self.damage, DiskDamage::None) && !self.is_held_down && !self.directory_faults.is_active()
    }

    pub fn dir(&self) -> &Path {
        &self.config.dir
    }

    /// Returns the true time that passes while this node's clock advances by `time`.
    pub fn to_true_duration(&self, time: Duration) -> Duration {
        time * 1_000 / self.clock_rate_per_mille as u32
    }

    /// Returns what the process's monotonic clock reads at the true time `now`.
    pub fn monotonic_time(&self, now: Duration) -> Duration {
        let Some(process) = &self.process else { return self.clock_offset };
        let ran_until = process.clock_frozen_since.unwrap_or(now);
        let ran_for = ran_until - process.started_at - process.clock_frozen_total;
        self.clock_offset + ran_for * self.clock_rate_per_mille as u32 / 1_000
    }

    /// Recovers the node's log from a copy of `disk` that has no quota. `disk` itself is unchanged.
    pub fn recover_copy(&self, disk: &ModelFs) -> Result<RecoveredLog, String> {
        let disk = disk.fork_after_process_kill();
        disk.set_quota(None);
        let identity = DataDirIdentity { cluster: CLUSTER, node: self.id() };
        let opened = raftmap::storage::open(disk, self.dir(), identity, self.sizes.log);
        opened.map(|(_, recovered)| recovered).map_err(|error| error.to_string())
    }

    /// Asserts that recovery could not have detected the damage that removed entries or a vote from `found`.
    ///
    /// # Panics
    /// When a later frame in the log proves that the lost state was synced.
    pub fn assert_loss_is_undetectable(&self, found: &ModelLog) {
        let (shadow, index) = (&self.shadow, found.last().next());
        assert!(
            shadow.may_lose_entry_undetected(index)
                && shadow.may_lose_hard_state_undetected(found.hard_state),
            "{}: entry {index} or a hard state newer than {:?} is damaged, and recovery misses that: {shadow:?}",
            self.id(),
            found.hard_state
        );
    }
}
