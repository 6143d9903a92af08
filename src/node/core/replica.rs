//! One member's replica: the Raft core, the map and the pending requests, without a clock, a thread or a socket.
//! [`Replica::step`] takes inputs; [`Replica::advance`] carries out their effects through a [`ReplicaHost`], in the order that safety
//! requires. The node's task drives it over real disks and networks, the simulator over simulated ones.

mod apply;
pub(in crate::node) mod descriptors;
mod earlier_runs;
mod expiry;
mod idle;
mod inputs;
mod leaving;
mod members;
mod no_lead;
pub mod pending;
mod private_time;
mod process_share;
mod reads;
mod ready;
mod requests;
mod snapshots;
pub(in crate::node) mod stall;
mod status;
mod tables;
mod turns;
pub(in crate::node) mod wall_clock;
mod writes;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use raftmap_storage::types::{HardState, Index, NodeId, SnapshotId, Term};
use raftmap_storage::{SealedSegment, WalCounters};

use self::apply::ApplyBacklog;
pub use self::apply::batch::{AppliedEntryBatch, ApplyBatch, ApplyBatchError};
use self::descriptors::DescriptorWatch;
use self::earlier_runs::StartupCleanup;
use self::expiry::LogClock;
pub use self::idle::IDLE_SLEEP_TICKS_MAX;
use self::leaving::ShutdownTimers;
use self::members::MemberListRequests;
use self::no_lead::LeaderTransferSchedule;
use self::pending::PendingRequests;
use self::private_time::PrivateMapClocks;
use self::process_share::ProcessShareState;
use self::reads::cold_reads::ColdReads;
use self::reads::lending::LentMapState;
use self::reads::watches::Watches;
pub use self::ready::ReplicaAdvanceOutcome;
use self::snapshots::SnapshotState;
use self::snapshots::compaction::CompactionState;
pub use self::snapshots::log_growth::LogGrowthPolicy;
use self::stall::StallWatch;
use self::status::ReplicaCounters;
use self::turns::TransactionTurnQueue;
pub use self::wall_clock::{BootId, ClockReading, WallClockAnchor, WallClockMapping};
use self::writes::bounds::BoundsState;
use self::writes::quota::VoterLimits;
pub use self::writes::quota::automatic_quota;
use self::writes::rounds::Rounds;
use self::writes::spans::OpenSpan;
use self::writes::stages::WriteLatencies;
use crate::kv::{ReadSnapshotLimits, ReadSnapshots, StateMachine};
pub use crate::node::core::effects::{
    BackgroundJob, ClientId, CompactCondition, LatencyKind, LogSyncReport, ReceivedSnapshot, ReplicaHost,
    ReplicaInput, Requester,
};
use crate::node::core::log::evicted::EvictedLogReader;
use crate::node::core::log::sync_times::LogSyncLatencies;
use crate::node::core::membership::Membership;
use crate::node::core::stop::StopReason;
use crate::node::core::tables::sizes::TableSizeLimits;
use crate::node::core::tables::{Tables, TablesConfig};
use crate::node::core::transfers::Transfers;
use crate::raft::{FollowerLogRegression, Raft, ReadStamp, RoleKind, SoftState};
use crate::wire::client::Refusal;

/// A replica's own settings.
#[derive(Clone, Debug)]
pub struct ReplicaConfig {
    /// The bound of Raft state in bytes; `None` never snapshots.
    pub max_raft_state: Option<u64>,
    /// How far that bound grows with the map.
    pub log_growth: LogGrowthPolicy,
    /// Bytes of frames on disk, of any kind, at which a snapshot is due: elections and truncations write
    /// frames too, and a log may grow by them alone.
    pub log_bytes_max: u64,
    /// Bytes by which the map must shrink, and by half, before that alone starts a compaction.
    pub shrink_threshold_bytes: u64,
    /// The size of the smallest segment, if the log's segments grow.
    pub first_segment_bytes: Option<u64>,
    /// Where members are reached, for hints to clients.
    pub addresses: BTreeMap<NodeId, SocketAddr>,
    /// Maximum of pending writes, and of pending reads. Overflow gets [`Refusal::Busy`].
    pub pending_max: usize,
    /// Pending writes from which on further ones wait for the next replication round. Fewer leave the processors idle anyway.
    pub writes_before_batching: usize,
    /// Bytes of recent changes that are kept for watches. A quarter of that until the first watch request.
    pub history_bytes: usize,
    /// The Raft core's bound of its tail in memory, while the map has its process to itself.
    pub tail_bytes: usize,
    /// The same for its uncommitted entries.
    pub uncommitted_bytes: u64,
    /// The bounds of the read snapshots that are held for clients.
    pub read_snapshots: ReadSnapshotLimits,
    /// The bounds of a map that outgrows memory.
    pub tables: TableSizeLimits,
    /// Whether this node transfers leadership as soon as it can.
    pub no_lead: bool,
    /// The time in which the scrub reads all tables; `None`: there is no scrub.
    pub scrub_period: Option<Duration>,
    /// Whether a damaged map is replaced by a leader's. If not, the node stops when it needs the lost bytes.
    pub repair_enabled: bool,
}

/// The Raft core, the map and the pending requests of one member.
pub struct Replica {
    raft: Raft,
    map: StateMachine,
    backlog: ApplyBacklog,
    tables: Tables,
    transfers: Transfers,
    cold_reads: ColdReads,
    membership: Membership,
    evicted: EvictedLogReader,
    config: ReplicaConfig,
    expiry: LogClock,
    /// `Some` in a private map.
    private_time: Option<PrivateMapClocks>,
    /// `Some` while a private map removes what earlier runs have left.
    cleanup: Option<StartupCleanup>,
    no_lead: LeaderTransferSchedule,
    rounds: Rounds,
    open_span: OpenSpan,
    pending: PendingRequests,
    turns: TransactionTurnQueue,
    watches: Watches,
    read_snapshots: ReadSnapshots,
    /// `Some` while the map is lent.
    map_loan: Option<LentMapState>,
    /// The stamp that the in-process client has.
    read_stamp: Option<ReadStamp>,
    member_requests: MemberListRequests,
    voter_limits: VoterLimits,
    bounds: BoundsState,
    process: ProcessShareState,
    descriptors: DescriptorWatch,
    stall_watch: StallWatch,
    snapshot: SnapshotState,
    compaction: CompactionState,
    /// Snapshots that arrived since the last `advance`, or while there is no leader. The core installs at most one.
    received_snapshots: Vec<ReceivedSnapshot>,
    disk: LogDiskStats,
    write_latencies: WriteLatencies,
    counters: ReplicaCounters,
    fault: Option<StopReason>,
    soft_state: SoftState,
    /// The leader's address, for redirects.
    leader_address: Option<SocketAddr>,
    /// The last log index recovered at startup, lowered by truncations. Only a leader can tell which of these entries are
    /// committed: until they are applied, the map lacks acknowledged writes that are on this node's own disk.
    recovered_last_index: Index,
    /// The latest term in which this node has proposed the cluster id.
    cluster_id_proposed_term: Term,
    /// The node is asked to stop.
    shutdown: Option<ShutdownTimers>,
    /// The cancellations that this node has appended since its disk filled up.
    cancellations_on_full_disk: u32,
    /// Members that lost acknowledged entries: how many since the start, and the latest.
    regressions: (u64, Option<FollowerLogRegression>),
}

/// What the log writer has last reported.
#[derive(Default)]
struct LogDiskStats {
    syncs: LogSyncLatencies,
    counters: WalCounters,
    disk_bytes: u64,
    log_bytes: u64,
    free_bytes: u64,
}

/// How many requests and snapshots a replica currently holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HeldCounts {
    /// Requests of clients that wait for the log.
    pub pending_requests: usize,
    /// Turns, and the writes that they hold back.
    pub turns: usize,
    /// Snapshots that arrived and were neither installed nor discarded.
    pub received_snapshots: usize,
}

impl Replica {
    /// A replica that resumes from `raft` and `map`, which are at the same snapshot.
    pub fn new(
        raft: Raft,
        map: StateMachine,
        membership: Membership,
        sealed: Vec<Arc<SealedSegment>>,
        latest: Option<SnapshotId>,
        config: ReplicaConfig,
    ) -> Self {
        let expiry = LogClock::new(map.log_time());
        let soft_state = raft.soft_state();
        let recovered_last_index = raft.status().last.index;
        let watches = Watches::new(config.history_bytes, map.applied().index.0);
        let tables = TablesConfig {
            sizes: config.tables,
            max_raft_state: config.max_raft_state,
            scrub_period: config.scrub_period,
            repair_enabled: config.repair_enabled,
        };
        let mut replica = Self {
            raft,
            backlog: ApplyBacklog::default(),
            tables: Tables::new(tables, &map),
            transfers: Transfers::default(),
            cold_reads: ColdReads::default(),
            map,
            membership,
            watches,
            read_snapshots: ReadSnapshots::new(config.read_snapshots),
            map_loan: None,
            read_stamp: None,
            member_requests: MemberListRequests::default(),
            voter_limits: VoterLimits::new(config.tables),
            bounds: BoundsState::default(),
            process: ProcessShareState::new(),
            descriptors: DescriptorWatch::default(),
            stall_watch: StallWatch::default(),
            evicted: EvictedLogReader::new(sealed),
            no_lead: LeaderTransferSchedule::default(),
            rounds: Rounds::default(),
            open_span: OpenSpan::default(),
            pending: PendingRequests::new(config.pending_max),
            turns: TransactionTurnQueue::default(),
            config,
            expiry,
            private_time: None,
            cleanup: None,
            snapshot: SnapshotState::new(latest),
            compaction: CompactionState::default(),
            received_snapshots: Vec::new(),
            disk: LogDiskStats { free_bytes: u64::MAX, ..LogDiskStats::default() },
            write_latencies: WriteLatencies::default(),
            counters: ReplicaCounters::default(),
            fault: None,
            soft_state,
            leader_address: None,
            recovered_last_index,
            cluster_id_proposed_term: Term(0),
            shutdown: None,
            cancellations_on_full_disk: 0,
            regressions: (0, None),
        };
        replica.update_log_bound();
        replica.update_peak_map_size();
        replica
    }

    fn check_fault(&self) -> Result<(), StopReason> {
        self.fault.as_ref().or(self.membership.stop_reason()).map_or(Ok(()), |fault| Err(fault.clone()))
    }

    fn not_leader_refusal(&self) -> Refusal {
        Refusal::NotLeader { leader: self.other_leader() }
    }

    /// The same with the reason, while this node waits for a repair or for room.
    fn not_serving_refusal(&self) -> Refusal {
        match self.tables_wait_message() {
            Some(why) => Refusal::NotServing {
                leader: self.other_leader(),
                why: format!("node {}: {why}", self.membership.node_id()),
            },
            None => self.not_leader_refusal(),
        }
    }

    fn other_leader(&self) -> Option<(NodeId, SocketAddr)> {
        if self.soft_state.role == RoleKind::Leader {
            return None;
        }
        self.soft_state.leader.zip(self.leader_address)
    }

    fn is_sole_member(&self) -> bool {
        // A joiner replays configurations in which another node was alone.
        let members = self.raft.configuration().members_and_leaving_voters();
        members.map(|(id, _)| *id).eq([self.membership.node_id()])
    }

    /// Whether the disk lacks room for more log, or for the snapshot that would allow compaction.
    fn is_disk_full(&self) -> bool {
        self.raft.is_disk_full() || self.snapshot.lacked_space()
    }

    /// How many requests and snapshots this replica holds. None is held forever.
    pub fn held_counts(&self) -> HeldCounts {
        HeldCounts {
            pending_requests: self.pending.count() + self.rounds.queued_writes() + self.cold_reads.count(),
            turns: self.turns.entry_count(),
            received_snapshots: self.received_snapshots.len(),
        }
    }

    /// How often a member reported less than it had acknowledged to this leader, and the latest case.
    pub fn follower_regressions(&self) -> (u64, Option<FollowerLogRegression>) {
        self.regressions
    }

    /// Role, term and leader, as far as this node knows.
    pub fn soft_state(&self) -> SoftState {
        self.soft_state
    }

    /// The map as this node has applied it.
    pub fn map(&self) -> &StateMachine {
        &self.map
    }

    /// Which cluster this node belongs to, and which peers it admits.
    pub fn membership(&self) -> &Membership {
        &self.membership
    }

    /// The state of the map's tables.
    pub fn tables(&self) -> &Tables {
        &self.tables
    }

    /// The Raft core, for external checks.
    pub fn raft(&self) -> &Raft {
        &self.raft
    }
}

/// The hard state of a node that has just written the bootstrap entry.
pub const BOOTSTRAP_HARD_STATE: HardState = HardState { term: Term(1), vote: None };
