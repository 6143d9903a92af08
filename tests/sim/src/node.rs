//! A simulated node: a disk that survives crashes, and the process that runs on it. The code is the product's; only time, the
//! disk and the network are simulated.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use raftmap::clerk::machine::LentMap;
use raftmap::node::core::cluster_view::ClusterView;
use raftmap::node::core::effects::{HostMeasurements, MembershipEffects, ReplicaEffects};
use raftmap::node::core::log::evicted::SegmentJob;
use raftmap::node::core::membership::files::{StateFileError, StateFileWrite};
use raftmap::node::core::membership::{PeerAdmission, RequestToLeader};
use raftmap::node::core::replica::{BackgroundJob, ClientId, Replica, WallClockAnchor};
use raftmap::node::core::stop::StopReason;
use raftmap::node::io::inbox::{Inbox, InboxLimits};
use raftmap::node::io::snapshot::receive::SnapshotReceiver;
use raftmap::node::io::state_files::StateFiles;
use raftmap::node::io::ticker::Ticker;
use raftmap::node::start::open::{self, OpenedNode};
use raftmap::node::start::sizes::NodeSizeLimits;
use raftmap::raft::membership::configuration::{Address, Configuration, WILDCARD_DISK_ID};
use raftmap::raft::membership::request::JoinerWantedRole;
use raftmap::raft::{BatchNumber, Incarnation, Outbound, ReadStamp, SoftState};
use raftmap::storage::model::ModelFs;
use raftmap::storage::types::{Batch, ClusterId, DiskId, Index, NodeId, Term};
use raftmap::storage::{DataDirIdentity, RecoveredLog};
use raftmap::wire::client::Response;
use raftmap::wire::handshake::PeerNote;
use raftmap::{MAX_RAFT_STATE_MIN, NodeConfig, NodeOptions, StartError};

use crate::atlas::DiskDamage;
use crate::clocks::ClockJump;
use crate::directory_faults::DirectoryFaults;
use crate::disk_threads::DiskCallStarts;
use crate::failure_allowance::FailureAllowance;
use crate::operator::{FencingState, Volume};
use crate::peer_connections::PeerConnections;
use crate::progress::JobStreaks;
use crate::rng::SimRng;
use crate::setup::node_index_of;
use crate::shadow::{ModelLog, ShadowLog};
use crate::table_jobs::TableJobs;
use crate::writer::SimLogWriter;

pub const CLUSTER: ClusterId = ClusterId([7; 16]);

/// One simulated machine: its settings, its disk, its running process, and what the checks remember about it.
pub struct SimNode {
    pub config: NodeConfig,
    pub sizes: NodeSizeLimits,
    pub disk: ModelFs,
    /// The disk id; `None` before the first start.
    pub disk_id: Option<DiskId>,
    pub shadow: ShadowLog,
    pub process: Option<SimProcess>,
    /// The number of starts so far, which also identifies the running process.
    pub process_number: u64,
    pub inbox_bounds: InboxLimits,
    /// Draws a new log bound for each start, at most the bound in `config`.
    pub log_bound_rng: Option<SimRng>,
    /// Draws the table size limits for the first start, and again for some later starts.
    pub table_rng: Option<SimRng>,
    /// Whether its disk has a page cache, and its cold reads share jobs.
    pub has_page_cache: bool,
    /// The node's memory, if it has another than the world's.
    pub memory: Option<u64>,
    /// The factor by which its jobs on tables take longer.
    pub table_job_slowdown: u32,
    /// The value of `--scrub-period`.
    pub scrub_period: Option<Duration>,
    /// Whether this world injects bit flips into tables.
    pub may_have_damaged_tables: bool,
    /// Whether it has had no room for a leader's whole map.
    pub may_have_dropped_tables: bool,
    /// The speed of the node's clock, in thousandths of true time.
    pub clock_rate_per_mille: u64,
    /// The typical duration of a disk sync.
    pub sync_duration: Duration,
    /// The factor by which syncs are currently slowed down.
    pub disk_slowdown: u32,
    /// Whether the node crashes during its next segment maintenance, snapshot write, merge or sweep.
    pub crashes_in_next_job: bool,
    pub allowance: FailureAllowance,
    pub damage: DiskDamage,
    /// The cluster's highest term at each loss of acknowledged entries. A leader of that term may report a regression.
    pub data_loss_terms: Vec<Term>,
    /// The last durable index before the latest data loss; `None` once the log has reached that index again.
    pub last_index_before_loss: Option<Index>,
    /// When the log reached `last_index_before_loss` again.
    pub caught_up_at: Option<Duration>,
    /// While a disk fault lasts until the disk is healed: the number of calls that have failed.
    pub lasting_fault_count: Option<u64>,
    /// Whether the node is kept from starting while its directory is being replaced.
    pub is_held_down: bool,
    /// The highest protocol version, 1 or 2. The next two fields raise it to 3 and 4.
    pub max_protocol: u32,
    /// See [`Setup::protocol_3_from_start`](crate::setup::Setup::protocol_3_from_start).
    pub protocol_3_from_start: u64,
    /// See [`Setup::protocol_4_from_start`](crate::setup::Setup::protocol_4_from_start).
    pub protocol_4_from_start: u64,
    /// See [`Setup::protocol_5_from_start`](crate::setup::Setup::protocol_5_from_start).
    pub protocol_5_from_start: u64,
    /// Whether the node acts as release 0.3.0, which lacks protocol 4.
    pub is_release_0_3: bool,
    /// The role that the node requests when it joins.
    pub wanted_role: JoinerWantedRole,
    /// The addresses of `--join`.
    pub join: Vec<SocketAddr>,
    /// The value of `--advertise`.
    pub advertise: Option<SocketAddr>,
    /// The value of `--startup-wait`.
    pub startup_wait: Duration,
    /// The members that have confirmed a repair of this node. Its next process joins through them.
    pub repaired_by: Vec<SocketAddr>,
    /// Whether the node sends the hello of release 0.2.0, without the handshake extension.
    pub sends_0_2_hello: bool,
    /// In worlds with an operator: the ledger's record of the data directory.
    pub volume: Volume,
    /// An earlier copy of the data directory and its record, for a rollback or clone.
    pub volume_snapshot: Option<(ModelFs, Volume)>,
    /// Whether the node cannot start: it is fenced or removed, or its flags contradict its log.
    pub refuses_to_start: bool,
    /// The node's newest cluster configuration, kept while it is down.
    pub configuration: Option<Arc<Configuration>>,
    /// The index of the node to which the last request for the leader was sent.
    pub last_asked_leader: Option<usize>,
    /// Whether the machine is gone for good, or the node has learnt of its removal.
    pub is_retired: bool,
    /// Whether the disk has ever been full. A follower that cannot create files still accepts entries of earlier terms while its
    /// existing segments have room.
    pub was_full: bool,
    /// The end of the log when the node last awaited repair.
    pub last_index_awaiting_repair: Index,
    /// Whether the node was started with the id of a live member.
    pub has_duplicate_id: bool,
    /// Whether the directory was wiped at cluster version 1, where the node may then bootstrap again.
    pub was_emptied: bool,
    /// Whether a peer has refused the node for bootstrapping a second time. The node then gets a new directory.
    pub has_bootstrapped_again: bool,
    /// Whether a peer has refused the node for lack of a common protocol. An operator then upgrades the older one.
    pub lacks_common_protocol: bool,
    /// The faults of the data directory, in worlds with membership changes.
    pub directory_faults: DirectoryFaults,
    /// Whether the log bound grows with the map.
    pub log_follows_map: bool,
    pub no_lead: bool,
    /// Earlier copies of the data directory, for a rollback.
    pub directory_copies: Vec<ModelFs>,
    /// The number of further starts after which the node soon crashes.
    pub crash_loop_crashes_left: u64,
    /// The offset of the node's clock from elapsed time: the initial value, plus jumps.
    pub clock_offset: Duration,
    /// The latest jump of the node's clock, and the campaigns since.
    pub clock_jump: Option<ClockJump>,
}

/// See [`SimProcess::terms_led`].
pub type Confirmations = (BTreeMap<Incarnation, (Term, Duration)>, Vec<Arc<Configuration>>);

/// One run of the process.
pub struct SimProcess {
    pub started_at: Duration,
    /// When the clock froze; `None` while it runs.
    pub clock_frozen_since: Option<Duration>,
    /// The total duration of earlier clock freezes.
    pub clock_frozen_total: Duration,
    pub replica: Replica,
    pub writer: SimLogWriter,
    pub disk_call_starts: DiskCallStarts,
    pub inbox: Inbox,
    /// The tick schedule, on the node's clock.
    pub ticker: Ticker,
    /// Whether the replica's thread is blocked in an inline sync.
    pub waits_for_disk: bool,
    /// Whether a wake-up of the replica's thread is already in the event queue.
    pub is_wake_scheduled: bool,
    pub jobs: VecDeque<BackgroundJob>,
    /// The queue of the thread that reads evicted log entries.
    pub read_jobs: VecDeque<SegmentJob>,
    pub table_jobs: TableJobs,
    pub job_streaks: JobStreaks,
    pub arrivals: SnapshotReceiver<ModelFs>,
    /// The events that arrived while the process was paused.
    pub paused: Option<Vec<crate::world::Event>>,
    /// By member: the term and start time of the newest heartbeat round that it has answered.
    pub confirmed: BTreeMap<Incarnation, (Term, Duration)>,
    /// The recent configurations that may have been used to count a quorum, the newest last.
    pub configurations: Vec<Arc<Configuration>>,
    /// The start times of the most recent heartbeat rounds, by term and round.
    pub round_starts: BTreeMap<(Term, u64), Duration>,
    /// In worlds with tables: `confirmed` and `configurations` at the end of each term that this process led.
    pub terms_led: BTreeMap<Term, Confirmations>,
    /// The latest batch after which the disk was checked.
    pub last_checked_batch: u64,
    /// The latest term in which this process was leader.
    pub last_led_term: Term,
    /// The number of regressions (followers that lost acknowledged entries) that the replica has reported.
    pub regressions_reported: u64,
    pub regressions_by_peer: BTreeMap<(Term, NodeId), u64>,
    pub peer_connections: PeerConnections,
    /// The address probes in progress, each with the time at which it ends.
    pub probes: Vec<(Duration, Address)>,
    /// The state files beside the log.
    pub files: Arc<StateFiles<ModelFs>>,
    /// The values of `--peers` and `--join` with which the process started.
    pub peers_and_join: (BTreeMap<u64, SocketAddr>, Vec<SocketAddr>),
    /// Whether a leader has told the node that it was removed.
    pub is_dismissed: bool,
    /// In worlds with an operator: whether this process must or may be fenced.
    pub fencing: FencingState,
    /// The map that the replica lends to in-process readers.
    pub lent: Option<LentMap>,
    /// The index at which in-process readers read linearizably. Unlike `lent`, this field changes in the order of the replica's
    /// other effects.
    pub lent_linearizable_index: Option<Index>,
    /// The stamp that an in-process client would copy into a read.
    pub read_stamp: Option<ReadStamp>,
    /// The commit index up to which the invariants were checked.
    pub committed: Index,
    pub applied: Index,
}

/// The number of recent configurations by which a process may have counted a quorum. One change is in progress at a time.
const CONFIGURATIONS_KEPT: usize = 4;

impl SimProcess {
    /// Saves the heartbeat confirmations of the last term that this process led, once that term has ended.
    pub fn note_end_of_term(&mut self) {
        if self.last_led_term > Term(0) && self.replica.soft_state().term > self.last_led_term {
            let confirmations = || (self.confirmed.clone(), self.configurations.clone());
            self.terms_led.entry(self.last_led_term).or_insert_with(confirmations);
        }
    }

    /// Adds the newest configuration to `configurations`, if it has changed.
    pub fn note_configuration(&mut self) {
        let newest = self.replica.raft().configuration();
        if self.configurations.last().is_some_and(|last| Arc::ptr_eq(last, newest)) {
            return;
        }
        self.configurations.push(newest.clone());
        if self.configurations.len() > CONFIGURATIONS_KEPT {
            self.configurations.remove(0);
        }
    }
}

/// An effect of the replica other than a log write.
pub enum Effect {
    Send(Outbound),
    Reply(ClientId, Response),
    Start(BackgroundJob),
    SoftStateChanged(SoftState),
    Note(NodeId, PeerNote),
    Disconnect(NodeId),
    Reconnect,
    AskLeader(RequestToLeader),
    Probe(Address),
    DeleteQuarantine,
    Reclaim(raftmap::storage::SpaceReclaimStep),
    StaleDirectory(String),
    LendLinearizable(Option<Index>),
    Stamp(Option<ReadStamp>),
}

/// Collects the replica's effects, each kind in order.
#[derive(Default)]
pub struct EffectBuffer {
    pub batches: Vec<(BatchNumber, Batch)>,
    pub others: Vec<Effect>,
    /// The latest batch that the replica may sync inline.
    pub inline_sync_batch: Option<BatchNumber>,
    /// The state files of the node whose replica is running.
    pub files: Option<Arc<StateFiles<ModelFs>>>,
    /// The usable memory of the node whose replica is running.
    pub memory: Option<u64>,
    /// The lent map of the node whose replica is running.
    pub lent: Option<LentMap>,
}

impl ReplicaEffects for EffectBuffer {
    fn send(&mut self, outbound: Outbound) {
        self.others.push(Effect::Send(outbound));
    }

    fn submit_batch(&mut self, number: BatchNumber, batch: Batch) {
        self.batches.push((number, batch));
    }

    fn submit_batch_inline(&mut self, number: BatchNumber, batch: Batch) {
        self.inline_sync_batch = Some(number);
        self.submit_batch(number, batch);
    }

    fn reclaim_log_space(&mut self, step: raftmap::storage::SpaceReclaimStep) {
        self.others.push(Effect::Reclaim(step));
    }

    fn reply(&mut self, client: ClientId, response: Response) {
        self.others.push(Effect::Reply(client, response));
    }

    fn reply_all(&mut self, responses: Vec<(ClientId, Response)>) {
        responses.into_iter().for_each(|(client, response)| self.reply(client, response));
    }

    fn lend_map(&mut self, lent: Option<LentMap>) {
        self.others.push(Effect::LendLinearizable(
            lent.as_ref().and_then(crate::lent_maps::linearizable_read_index),
        ));
        self.lent = lent;
    }

    fn publish_read_stamp(&mut self, stamp: Option<ReadStamp>) {
        self.others.push(Effect::Stamp(stamp));
    }

    fn start_job(&mut self, job: BackgroundJob) {
        self.others.push(Effect::Start(job));
    }

    fn publish_soft_state(&mut self, state: SoftState) {
        self.others.push(Effect::SoftStateChanged(state));
    }

    fn record_stale_directory(&mut self, why: &str) {
        self.others.push(Effect::StaleDirectory(why.into()));
    }

    fn request_background_pause(&mut self) {}
    fn publish_configuration(&mut self, _configuration: &Arc<Configuration>) {}
    fn publish_cluster_view(&mut self, _view: ClusterView) {}
    fn store_clock_anchor(&mut self, _anchor: &WallClockAnchor) -> Result<bool, StopReason> {
        Ok(true)
    }
}

impl MembershipEffects for EffectBuffer {
    fn send_peer_control_message(&mut self, to: NodeId, note: PeerNote) {
        self.others.push(Effect::Note(to, note));
    }

    fn disconnect(&mut self, peer: NodeId, _why: &str) {
        self.others.push(Effect::Disconnect(peer));
    }

    fn reconnect_peers(&mut self) {
        self.others.push(Effect::Reconnect);
    }

    fn send_to_leader(&mut self, question: RequestToLeader) {
        self.others.push(Effect::AskLeader(question));
    }

    fn probe_address(&mut self, address: Address) {
        self.others.push(Effect::Probe(address));
    }

    fn store_state_file(&mut self, file: StateFileWrite) -> Result<(), StateFileError> {
        self.files.as_ref().map_or(Ok(()), |files| files.store(&file))
    }

    fn delete_quarantine(&mut self) {
        self.others.push(Effect::DeleteQuarantine);
    }

    fn publish_handshake_admission_state(&mut self, _admission: &Arc<PeerAdmission>) {}
}

impl HostMeasurements for EffectBuffer {
    fn free_bytes(&self) -> Option<u64> {
        self.files.as_ref()?.free_bytes()
    }

    fn usable_memory(&self) -> Option<u64> {
        self.memory
    }
}

impl SimNode {
    pub fn new(config: NodeConfig, sizes: NodeSizeLimits, disk: ModelFs, clock: u64, sync: Duration) -> Self {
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
            memory: None,
            table_job_slowdown: 1,
            scrub_period: None,
            may_have_damaged_tables: false,
            may_have_dropped_tables: false,
            clock_rate_per_mille: clock,
            sync_duration: sync,
            disk_slowdown: 1,
            crashes_in_next_job: false,
            allowance: FailureAllowance::default(),
            damage: DiskDamage::None,
            data_loss_terms: Vec::new(),
            last_index_before_loss: None,
            caught_up_at: None,
            lasting_fault_count: None,
            is_held_down: false,
            max_protocol: 1,
            protocol_3_from_start: u64::MAX,
            protocol_4_from_start: u64::MAX,
            protocol_5_from_start: u64::MAX,
            is_release_0_3: false,
            wanted_role: JoinerWantedRole::Vote { replacing: None },
            join: Vec::new(),
            advertise: None,
            startup_wait: Duration::ZERO,
            repaired_by: Vec::new(),
            sends_0_2_hello: false,
            volume: Volume::default(),
            volume_snapshot: None,
            refuses_to_start: false,
            configuration: None,
            last_asked_leader: None,
            is_retired: false,
            was_full: false,
            last_index_awaiting_repair: Index(0),
            has_duplicate_id: false,
            was_emptied: false,
            has_bootstrapped_again: false,
            lacks_common_protocol: false,
            directory_faults: DirectoryFaults::default(),
            log_follows_map: false,
            no_lead: false,
            directory_copies: Vec::new(),
            crash_loop_crashes_left: 0,
            clock_offset: Duration::ZERO,
            clock_jump: None,
        }
    }

    pub fn id(&self) -> NodeId {
        NodeId(self.config.id)
    }

    /// The node's index in the world. Two nodes may share an id, but never an index.
    pub fn index(&self) -> usize {
        node_index_of(self.config.listen)
    }

    /// The node id together with the current disk id.
    pub fn incarnation(&self) -> Incarnation {
        Incarnation { id: self.id(), disk: self.disk_id.unwrap_or(WILDCARD_DISK_ID) }
    }

    /// Whether a configuration's `incarnation` names this node. At cluster version 1, any disk matches.
    pub fn is_incarnation(&self, incarnation: Incarnation) -> bool {
        self.id() == incarnation.id
            && (incarnation.disk == WILDCARD_DISK_ID || self.disk_id == Some(incarnation.disk))
    }

    pub fn dir(&self) -> &Path {
        &self.config.dir
    }

    /// The true time that passes while this node's clock advances by `time`.
    pub fn to_true_duration(&self, time: Duration) -> Duration {
        time * 1_000 / self.clock_rate_per_mille as u32
    }

    /// The reading of the process's monotonic clock.
    pub fn monotonic_time(&self, now: Duration) -> Duration {
        let Some(process) = &self.process else { return self.clock_offset };
        let seen =
            process.clock_frozen_since.unwrap_or(now) - process.started_at - process.clock_frozen_total;
        self.clock_offset + seen * self.clock_rate_per_mille as u32 / 1_000
    }

    /// Recovers a copy of the disk, without its quota. The disk itself is unchanged.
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

    /// Adds the node's `--advertise` to `options`.
    pub fn with_advertise_flag(&self, options: NodeOptions) -> NodeOptions {
        self.advertise.into_iter().fold(options, |options, address| options.advertise(address.into()))
    }

    fn options(&self, config: NodeConfig) -> NodeOptions {
        let is_third = self.max_protocol == 2
            && self.process_number >= self.protocol_3_from_start
            && !self.sends_0_2_hello;
        let is_fourth = self.process_number >= self.protocol_4_from_start && !self.is_release_0_3;
        let is_fifth = is_fourth && self.process_number >= self.protocol_5_from_start;
        let options = self
            .with_advertise_flag(NodeOptions::of(config))
            .startup_wait(self.startup_wait)
            .max_protocol(if is_third {
                3 + u32::from(is_fourth) + u32::from(is_fifth)
            } else {
                self.max_protocol
            })
            .join(self.join.iter().chain(&self.repaired_by).map(|address| (*address).into()));
        let options = match self.wanted_role {
            JoinerWantedRole::Copy => options.without_vote(),
            JoinerWantedRole::Vote { replacing: Some(NodeId(id)) } => options.replacing(id),
            JoinerWantedRole::Vote { replacing: None } => options,
        };
        let options = self.scrub_period.into_iter().fold(options, NodeOptions::scrub_period);
        let options = if self.no_lead { options.no_lead() } else { options };
        if self.log_follows_map { options.let_log_follow_map() } else { options }
    }

    /// Opens the directory on `disk`, as a starting process does.
    pub fn open_on_disk(&self, disk: &ModelFs) -> Result<OpenedNode<ModelFs>, StartError> {
        open::open_node_with_sizes(disk, &self.options(self.config.clone()), CLUSTER, &self.sizes)
    }

    /// Opens the directory as a starting process does.
    pub fn open(&mut self, now: Duration) -> Result<(), String> {
        let mut config = self.config.clone();
        if let Some(rng) = &mut self.log_bound_rng {
            let lower = |bound: u64| (bound >> rng.pick(&[0, 2, 6])).max(MAX_RAFT_STATE_MIN);
            config.max_raft_state = config.max_raft_state.map(lower);
        }
        if let Some(rng) = &mut self.table_rng
            && (self.process_number == 0 || rng.below(4) == 0)
        {
            self.sizes.tables = crate::tables::draw_table_sizes(rng);
            self.scrub_period = Some(Duration::from_millis(rng.pick(&[500, 2_000, 8_000])));
        }
        self.sizes.tables.reads_per_job = if self.has_page_cache { 4 } else { 1 };
        if self.has_page_cache {
            self.disk.enable_page_cache();
        }
        let opened = open::open_node_with_sizes(&self.disk, &self.options(config), CLUSTER, &self.sizes);
        let opened = opened.map_err(|error| error_chain(&error))?;
        self.process_number += 1;
        self.repaired_by.clear();
        self.disk_id = Some(opened.wal.disk_id());
        self.process = Some(SimProcess {
            started_at: now,
            clock_frozen_since: None,
            clock_frozen_total: Duration::ZERO,
            committed: opened.replica.raft().snapshot_index(),
            last_checked_batch: 0,
            lent: None,
            lent_linearizable_index: None,
            read_stamp: None,
            applied: opened.replica.map().applied_index(),
            replica: opened.replica,
            writer: SimLogWriter::new(opened.wal),
            disk_call_starts: DiskCallStarts::default(),
            inbox: Inbox::new(self.inbox_bounds),
            ticker: Ticker::new(self.clock_offset),
            waits_for_disk: false,
            is_wake_scheduled: false,
            jobs: VecDeque::new(),
            read_jobs: VecDeque::new(),
            arrivals: SnapshotReceiver::new(self.disk.clone(), self.config.dir.clone(), CLUSTER)
                .with_tables_above(opened.tables.clone(), opened.table_sizes.map_bytes),
            table_jobs: TableJobs::new(opened.tables),
            job_streaks: JobStreaks::default(),
            paused: None,
            confirmed: BTreeMap::new(),
            configurations: Vec::new(),
            round_starts: BTreeMap::new(),
            terms_led: BTreeMap::new(),
            last_led_term: Term(0),
            peer_connections: PeerConnections::default(),
            probes: Vec::new(),
            files: Arc::new(opened.files),
            peers_and_join: (self.config.peers.clone(), self.join.clone()),
            is_dismissed: false,
            fencing: FencingState::default(),
            regressions_reported: 0,
            regressions_by_peer: BTreeMap::new(),
        });
        Ok(())
    }
}

fn error_chain(error: &dyn std::error::Error) -> String {
    let mut message = error.to_string();
    let mut source = error.source();
    while let Some(error) = source {
        message.push_str(": ");
        message.push_str(&error.to_string());
        source = error.source();
    }
    message
}

/// The open client connections, by the number that serves as their `ClientId`.
#[derive(Debug, Default)]
pub struct ClientConnections {
    next: u64,
    pub open: BTreeMap<u64, SimConnection>,
}

/// A client's connection to one process of a node.
#[derive(Clone, Copy, Debug)]
pub struct SimConnection {
    pub client: usize,
    pub server: raftmap::clerk::machine::ServerId,
    pub node: usize,
    pub process_number: u64,
}

impl ClientConnections {
    pub fn add(&mut self, connection: SimConnection) -> u64 {
        self.next += 1;
        self.open.insert(self.next, connection);
        self.next
    }
}
