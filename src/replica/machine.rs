//! The replica: everything that one node decides, as a state machine without a clock, a thread or a socket.
//!
//! A [`Replica`] joins the Raft core, the map that the log is applied to, and the client requests that wait for either.
//! Its *driver* is the node's task in production, and the simulator in tests. The driver repeats two calls:
//!
//! 1. [`Replica::step`] takes one input: a tick of the clock, a peer's message, a client's request, or the result of a
//!    background job. The driver passes in the inputs that are waiting.
//! 2. [`Replica::advance`] does the work that those inputs have caused, in the order that Raft requires: it sends
//!    messages, persists entries, applies committed entries, and responds to clients.
//!
//! The replica reaches the outside only through its *effects*: the [`ReplicaEnvironment`] that most methods receive as
//! `effects`. Slow work, such as writing a snapshot, is handed out as a [`BackgroundJob`], whose result returns as an
//! input.
//!
//! The replica also manages the map's [tables](crate::replica::tables), enforces the
//! [quota](crate::replica::bounds::quota), and keeps [log time](crate::replica::machine::time). An *in-process
//! client* belongs to the program that embeds the node.
//!
//! This file holds the state. The methods are spread over the submodules by topic:
//!
//! | topic | modules |
//! |---|---|
//! | the driver's calls | `inputs`, `ready`, `idle` |
//! | client requests | `requests`, `writes`, `reads`, `turns`, `pending`, `apply` |
//! | disk and memory | `snapshots`, `tables`, `disks`, `process_share` |
//! | the expiry of keys and sessions | `time`, `removals`, `overdue` |
//! | a [private map](crate::replica::machine::private) | `private` |
//! | the jobs of release 0.9.0 | `old_jobs` |
//! | giving up leadership | `leaving`, `no_lead` |
//! | reports to operators | `status`, `members`, `stall`, `descriptors` |

mod apply;
mod damage;
pub(crate) mod descriptors;
mod disks;
mod idle;
mod inputs;
mod leaving;
mod members;
mod no_lead;
mod old_jobs;
mod overdue;
pub mod pending;
pub(crate) mod private;
mod process_share;
mod reads;
mod ready;
mod removals;
mod requests;
pub(crate) mod snapshots;
pub(crate) mod stall;
mod status;
mod tables;
pub(crate) mod time;
pub(crate) mod turns;
mod writes;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use raftmap_storage::types::{Index, NodeId, SnapshotId};
use raftmap_storage::{SealedSegment, WalCounters};

use self::apply::ApplyBacklog;
use self::descriptors::DescriptorWatch;
pub use self::idle::IDLE_SLEEP_TICKS_MAX;
use self::leaving::ShutdownTimers;
use self::members::MemberListRequests;
use self::no_lead::LeaderTransferSchedule;
use self::old_jobs::JobConversion;
use self::pending::PendingRequests;
pub use self::private::PrivateRun;
use self::private::RunKind;
use self::process_share::ProcessShareState;
use self::reads::cold_reads::ColdReads;
use self::reads::lending::Loan;
use self::reads::stamps::PublishedStamp;
use self::reads::watches::Watches;
pub use self::ready::ReplicaAdvanceOutcome;
use self::removals::RemovalPace;
use self::snapshots::SnapshotState;
use self::snapshots::compaction::CompactionState;
use self::snapshots::install::ReceivedSnapshots;
use self::stall::StallWatch;
use self::status::ReplicaCounters;
use self::time::Timekeeper;
use self::time::log_clock::LogClock;
use self::turns::TransactionTurnQueue;
use self::writes::eviction::Evictor;
use self::writes::rounds::Rounds;
use self::writes::spans::OpenSpan;
use self::writes::stages::WriteLatencies;
use crate::kv::{KeptStates, ReadSnapshotLimits, ReadSnapshots, StateMachine};
use crate::raft::{FollowerLogRegression, Leadership, Raft, RoleKind, SoftState};
use crate::replica::bounds::WriteBounds;
use crate::replica::disk::own::OwnDisk;
use crate::replica::disk::shortage::Shortage;
pub use crate::replica::effects::{
    BackgroundJob, ClientId, CompactCondition, LatencyKind, LogSyncReport, ReceivedSnapshot,
    ReplicaEnvironment, ReplicaInput, Requester,
};
use crate::replica::health::HealthNotes;
use crate::replica::log::evicted::EvictedLogReader;
use crate::replica::log::sync_times::LogSyncLatencies;
use crate::replica::log_bound::LogBound;
pub use crate::replica::log_bound::LogGrowthPolicy;
use crate::replica::membership::Membership;
use crate::replica::stop::StopReason;
pub use crate::replica::tables::apply::{AppliedEntryBatch, ApplyBatch, ApplyBatchError};
use crate::replica::tables::sizes::TableSizeLimits;
use crate::replica::tables::trial::Trials;
use crate::replica::tables::{Tables, TablesConfig};
use crate::replica::transfers::Transfers;
use crate::wire::client::Refusal;

/// The settings of a replica, apart from those of its Raft core.
#[derive(Clone, Debug)]
pub struct ReplicaConfig {
    /// The log bound: the size of the log, in bytes, near which a snapshot is taken. With `None`, the log of a map in
    /// memory has no bound.
    pub max_raft_state: Option<u64>,
    /// How far the log bound grows with the map.
    pub log_growth: LogGrowthPolicy,
    /// The size of the log on disk, in bytes of records of any kind, at which a snapshot is due. Elections and
    /// truncations write records too, so the log may grow without any new entry.
    pub log_bytes_max: u64,
    /// A map that has lost more than half of its size, and more than this many bytes, is compacted early.
    pub shrink_threshold_bytes: u64,
    /// The size of the log's smallest segment file, in bytes. `None` if the segments do not grow.
    pub first_segment_bytes: Option<u64>,
    /// The disk space that the log's files may take however short the log is.
    pub log_floor_bytes: u64,
    /// The configured addresses of the members, used to redirect clients.
    pub addresses: BTreeMap<NodeId, SocketAddr>,
    /// The maximum number of pending writes, and also of pending reads. Further requests get [`Refusal::Busy`].
    pub pending_max: usize,
    /// Once this many writes are pending, further writes wait for the next replication round. With fewer, the
    /// processors are idle anyway, so batching would gain nothing.
    pub writes_before_batching: usize,
    /// The bytes of recent changes that are kept for watches. Only a quarter is kept until the first watch request.
    pub history_bytes: usize,
    /// The bytes of recent entries that the Raft core keeps in memory, if no other map runs in this process.
    pub tail_bytes: usize,
    /// The bytes of uncommitted entries that the Raft core allows, if no other map runs in this process.
    pub uncommitted_bytes: u64,
    /// The limits on read snapshots, which are past states of the map that are held for clients.
    pub read_snapshots: ReadSnapshotLimits,
    /// The list of the read snapshots that clients in this process keep by themselves, if there are such clients.
    pub kept_states: Option<Arc<dyn KeptStates>>,
    /// The size limits for a map that moves to tables.
    pub tables: TableSizeLimits,
    /// Whether this node transfers leadership as soon as it can.
    pub no_lead: bool,
    /// The time in which the scrub, a background check for damage, reads all tables once. `None` disables the scrub.
    pub scrub_period: Option<Duration>,
    /// Whether a damaged map is replaced by the leader's copy. If not, the node stops when it needs the lost bytes.
    pub repair_enabled: bool,
}

/// The Raft core, the map and the pending requests of one member.
pub struct Replica {
    raft: Raft,
    /// The keys, values and client sessions, as of the last applied entry.
    map: StateMachine,
    /// The committed entries that are not applied yet.
    backlog: ApplyBacklog,
    /// Decides on the flushes, merges and repairs of the map's tables.
    tables: Tables,
    /// Keeps the entries that need a damaged block out of the log.
    trials: Trials,
    /// Tracks the snapshots that are being sent to other members.
    transfers: Transfers,
    /// The reads that background jobs serve from the disk.
    cold_reads: ColdReads,
    /// Knows which cluster this node belongs to, and which peers it admits.
    membership: Membership,
    /// Reads log entries back from the disk after the Raft core has dropped them from memory.
    evicted: EvictedLogReader,
    config: ReplicaConfig,
    /// The clock of log time, by which keys and sessions expire.
    expiry: LogClock,
    /// Ties that clock to those of the machines. `None` until [`Replica::keep_time`] is called.
    time: Option<Timekeeper>,
    /// The pace of the entries that remove expired keys.
    removals: RemovalPace,
    /// The eviction of caches' entries.
    evictor: Evictor,
    /// The conversion of the jobs of release 0.9.0.
    job_conversion: JobConversion,
    /// Whether a client has just been promised its session, whose entry has not gone to the disk yet.
    expects_first_write: bool,
    /// Whether this is a member or a private map, and what only that kind of node keeps.
    run: RunKind,
    /// When a node that should not lead next tries to transfer leadership.
    no_lead: LeaderTransferSchedule,
    /// The writes that wait for the next replication round.
    rounds: Rounds,
    /// The writes that are being collected into one log entry.
    open_span: OpenSpan,
    /// The requests that wait for the log.
    pending: PendingRequests,
    /// The transactions that have exclusive use of some keys, or wait for it.
    turns: TransactionTurnQueue,
    /// The recent changes, and the requests that wait for further changes.
    watches: Watches,
    /// The past states of the map that are held for clients.
    read_snapshots: ReadSnapshots,
    /// The leaderships that clients are told, which cover every applied entry.
    reported_leaderships: Arc<[Leadership]>,
    /// The clone of the map that the in-process client reads directly.
    loan: Loan,
    /// The stamp last given to the in-process client. A read that carries it spares the leader a round of heartbeats.
    read_stamp: PublishedStamp,
    /// The requests for the member list that wait for the voters to respond.
    member_requests: MemberListRequests,
    /// Decides whether a write may grow the map, by the quota and the other bounds.
    bounds: WriteBounds,
    /// The measurements of this node's disk, and its state.
    disk: OwnDisk,
    /// Which voters lack disk space.
    shortage: Shortage,
    /// Decides how long the log may grow.
    log_bound: LogBound,
    /// This map's share of the memory of the process.
    process: ProcessShareState,
    /// Detects that the process has run out of file descriptors.
    descriptors: DescriptorWatch,
    /// Detects that this node has stopped applying entries.
    stall_watch: StallWatch,
    /// What the other members cannot do.
    health_notes: HealthNotes,
    /// This node's latest snapshot, and the snapshot that is being written.
    snapshot: SnapshotState,
    /// The progress of a compaction that returns disk space early.
    compaction: CompactionState,
    /// The snapshots that have arrived from leaders, and are neither installed nor discarded.
    received_snapshots: ReceivedSnapshots,
    /// The log writer's latest figures.
    log_stats: LogDiskStats,
    /// The time that writes spend in each stage, for metrics.
    write_latencies: WriteLatencies,
    /// Counts of events, for metrics.
    counters: ReplicaCounters,
    /// The failure that forces this node to stop. The next `advance` returns it.
    fault: Option<StopReason>,
    /// The role, term and leader, as the Raft core last reported them in a `Ready`.
    soft_state: SoftState,
    /// The leader's address, for redirects.
    leader_address: Option<SocketAddr>,
    /// The last log index recovered at startup, lowered by truncations. Only a leader can tell which of the recovered
    /// entries are committed. Until they are applied, the map may lack acknowledged writes that are on this node's own
    /// disk.
    recovered_last_index: Index,
    /// `Some` once the node has been asked to stop.
    shutdown: Option<ShutdownTimers>,
    /// The number of write cancellations that this node has appended since its disk filled up.
    cancellations_on_full_disk: u32,
}

/// The figures that the log writer has last reported.
#[derive(Default)]
struct LogDiskStats {
    /// The durations of the log's syncs.
    syncs: LogSyncLatencies,
    counters: WalCounters,
    /// The size of the data directory's files, apart from tables.
    disk_bytes: u64,
    /// The bytes of log that a restart would read.
    log_bytes: u64,
}

impl LogDiskStats {
    /// Records the sizes that the log writer has reported.
    fn record_sizes(&mut self, durable: &LogSyncReport) {
        self.counters = durable.counters;
        self.disk_bytes = durable.disk_bytes;
        self.log_bytes = durable.log_bytes;
    }
}

/// How many requests and snapshots a replica currently holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HeldCounts {
    /// The client requests that wait for the log or for the disk.
    pub pending_requests: usize,
    /// The transactions that have or await exclusive use of their keys, plus the writes that they hold back.
    pub turns: usize,
    /// The snapshots that have arrived, and are neither installed nor discarded.
    pub received_snapshots: usize,
}

impl Replica {
    /// Creates a replica from the state recovered at startup. `raft` and `map` must be at the same snapshot.
    ///
    /// `sealed` lists the log's finished segment files, and `latest` is the newest snapshot on disk.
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
            trials: Trials::default(),
            transfers: Transfers::default(),
            cold_reads: ColdReads::default(),
            map,
            membership,
            watches,
            read_snapshots: ReadSnapshots::new(config.read_snapshots, config.kept_states.clone()),
            reported_leaderships: Arc::default(),
            loan: Loan::default(),
            read_stamp: PublishedStamp::default(),

            // These parts watch the members, the process and the disk.
            member_requests: MemberListRequests::default(),
            bounds: WriteBounds::new(config.tables),
            shortage: Shortage::default(),
            disk: OwnDisk::default(),
            log_bound: LogBound::new(config.max_raft_state, config.log_growth, config.log_bytes_max),
            process: ProcessShareState::new(),
            descriptors: DescriptorWatch::default(),
            stall_watch: StallWatch::default(),
            health_notes: HealthNotes::default(),
            evicted: EvictedLogReader::new(sealed),
            no_lead: LeaderTransferSchedule::default(),

            // No request has arrived yet, and no job has begun.
            rounds: Rounds::default(),
            open_span: OpenSpan::default(),
            pending: PendingRequests::new(config.pending_max),
            turns: TransactionTurnQueue::default(),
            config,
            expiry,
            time: None,
            removals: RemovalPace::default(),
            evictor: Evictor::default(),
            job_conversion: JobConversion::default(),
            expects_first_write: false,
            run: RunKind::Member,
            snapshot: SnapshotState::new(latest),
            compaction: CompactionState::default(),
            received_snapshots: ReceivedSnapshots::default(),
            log_stats: LogDiskStats::default(),
            write_latencies: WriteLatencies::default(),
            counters: ReplicaCounters::default(),
            fault: None,
            soft_state,
            leader_address: None,
            recovered_last_index,
            shutdown: None,
            cancellations_on_full_disk: 0,
        };

        replica.recompute_log_retention();
        replica.compaction.update_peak(&replica.map);
        replica
    }

    /// Returns the reason why this node must stop, if there is one.
    fn check_fault(&self) -> Result<(), StopReason> {
        match self.fault.as_ref().or(self.membership.stop_reason()) {
            Some(fault) => Err(fault.clone()),
            None => Ok(()),
        }
    }

    /// Returns whether this node leads, according to the last `Ready`.
    #[inline]
    fn is_leader(&self) -> bool {
        matches!(self.soft_state.role, RoleKind::Leader)
    }

    /// Returns whether an entry of the current term is applied. The map then has all writes of earlier leaders.
    #[inline]
    fn has_applied_current_term(&self) -> bool {
        self.soft_state.term == self.map.applied().term
    }

    /// Returns whether all entries that were recovered at startup are applied.
    #[inline]
    fn has_replayed_log(&self) -> bool {
        self.recovered_last_index <= self.map.applied_index()
    }

    /// Returns the refusal that redirects a client to the leader. A node that waits for an operator says what for.
    fn not_leader_refusal(&self) -> Refusal {
        match self.membership.describe_wait_for_operator(&self.raft) {
            Some(why) => Refusal::NotServing { leader: None, why },
            None => Refusal::NotLeader { leader: self.other_leader() },
        }
    }

    /// Returns a redirect to the leader. While this node waits for a repair or for disk space, the refusal says so.
    fn not_serving_refusal(&self) -> Refusal {
        match self.tables.wait_message(&self.map, self.view()) {
            Some(why) => Refusal::NotServing {
                leader: self.other_leader(),
                why: format!("node {}: {why}", self.membership.node_id()),
            },
            None => self.not_leader_refusal(),
        }
    }

    /// Returns the leader's id and address, if both are known and the leader is another node.
    fn other_leader(&self) -> Option<(NodeId, SocketAddr)> {
        if self.is_leader() {
            return None;
        }
        Some((self.soft_state.leader?, self.leader_address?))
    }

    /// Looks up the leader's address again, after the leader or the known addresses have changed.
    fn refresh_leader_address(&mut self) {
        self.leader_address =
            self.soft_state.leader.and_then(|id| self.known_members().redirect_socket_of(id));
    }

    /// Returns whether this node is the only member of its cluster.
    fn is_sole_member(&self) -> bool {
        // Compare the id, not just the count: a joining node replays configurations in which another node was alone.
        let members = self.raft.configuration().members_and_leaving_voters();
        members.map(|(id, _)| *id).eq([self.membership.node_id()])
    }

    /// Returns whether no other member votes, so that none can repair this node's tables.
    fn is_sole_voter(&self) -> bool {
        let configuration = self.raft.configuration();
        configuration
            .voters()
            .chain(configuration.outgoing())
            .all(|voter| voter.id == self.membership.node_id())
    }

    /// Returns whether the disk has no free space for more log, or for the snapshot that would shorten the log.
    fn is_disk_full(&self) -> bool {
        self.raft.is_disk_full() || self.snapshot.lacked_space()
    }

    /// Returns how many requests and snapshots this replica holds. Each of them is released eventually.
    pub fn held_counts(&self) -> HeldCounts {
        HeldCounts {
            pending_requests: self.pending.count() + self.rounds.queued_writes() + self.cold_reads.count(),
            turns: self.turns.entry_count(),
            received_snapshots: self.received_snapshots.count(),
        }
    }

    /// Returns how often a member reported a shorter log than it had acknowledged to this leader, and the latest case.
    pub fn follower_regressions(&self) -> (u64, Option<FollowerLogRegression>) {
        (self.counters.regressions, self.counters.latest_regression)
    }

    /// Returns the role, term and leader, as far as this node knows.
    pub fn soft_state(&self) -> SoftState {
        self.soft_state
    }

    /// Returns the map as this node has applied it.
    pub fn map(&self) -> &StateMachine {
        &self.map
    }

    /// Returns which cluster this node belongs to, and which peers it admits.
    pub fn membership(&self) -> &Membership {
        &self.membership
    }

    /// Returns the state of the map's tables.
    pub fn tables(&self) -> &Tables {
        &self.tables
    }

    /// Returns what this node knows of its disk.
    pub fn disk(&self) -> &OwnDisk {
        &self.disk
    }

    /// Returns the Raft core, for checks from outside.
    pub fn raft(&self) -> &Raft {
        &self.raft
    }
}
