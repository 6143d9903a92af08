//! A simulated node: a disk that survives crashes, and the process that runs on it. The code is the product's; only time, the
//! disk and the network are simulated.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use raftmap::clerk::machine::LentMap;
use raftmap::node::host::{Effects, MembershipEffects, Observation};
use raftmap::node::io::inbox::{Bounds, Inbox};
use raftmap::node::io::state_files::StateFiles;
use raftmap::node::io::ticker::Ticker;
use raftmap::node::log::evicted::ReadJob;
use raftmap::node::membership::files::{NotStored, StateFile};
use raftmap::node::membership::{Admission, Question};
use raftmap::node::monitor::ClusterView;
use raftmap::node::replica::{Anchor, ClientId, Job, Replica};
use raftmap::node::snapshot::receive::Arrivals;
use raftmap::node::start::open::{self, Opened, Sizes};
use raftmap::node::stop::StopReason;
use raftmap::raft::membership::configuration::{ANY_DISK, Address, Configuration};
use raftmap::raft::membership::request::WantedRole;
use raftmap::raft::{BatchNumber, Incarnation, Outbound, SoftState};
use raftmap::storage::model::ModelFs;
use raftmap::storage::types::{Batch, ClusterId, DiskId, Index, NodeId, Term};
use raftmap::storage::{Identity, Recovered};
use raftmap::wire::client::Response;
use raftmap::wire::handshake::Note;
use raftmap::{MAX_RAFT_STATE_MIN, NodeConfig, NodeOptions, StartError};

use crate::atlas::Harm;
use crate::clocks::Leap;
use crate::dice::Dice;
use crate::disk_threads::Calls;
use crate::excuse::Excuse;
use crate::meetings::Meetings;
use crate::mishaps::Mishaps;
use crate::operator::{Run, Volume};
use crate::setup::place;
use crate::shadow::{Log, Shadow};
use crate::table_jobs::TableJobs;
use crate::writer::Writer;

pub const CLUSTER: ClusterId = ClusterId([7; 16]);

/// See the module's description.
pub struct Node {
    pub config: NodeConfig,
    pub sizes: Sizes,
    pub disk: ModelFs,
    /// The id of its disk; `None` before its first start.
    pub disk_id: Option<DiskId>,
    pub shadow: Shadow,
    pub life: Option<Life>,
    /// The number of starts so far, which also identifies the running process.
    pub lives: u64,
    /// The bounds of its replica's inbox.
    pub inbox: Bounds,
    /// Draws a new log bound for each start, at most that of `config`.
    pub rebound: Option<Dice>,
    /// Draws the bounds of its tables for its first start, and again for some later ones.
    pub table_dice: Option<Dice>,
    /// Its `--scrub-period`.
    pub scrub_period: Option<Duration>,
    /// The world damages tables.
    pub may_rot: bool,
    /// Thousandths of true time.
    pub clock: u64,
    /// Usual time of a sync.
    pub sync: Duration,
    /// Syncs take this many times as long at the moment.
    pub slowness: u32,
    /// It dies as soon as it has a chore or a snapshot in hand.
    pub doomed: bool,
    pub excuse: Excuse,
    pub harm: Harm,
    /// The latest term at each loss of acknowledged entries. A leader of that term may report a regression.
    pub losses: Vec<Term>,
    /// How far its log went before the latest of them, until it does so again.
    pub short_of: Option<Index>,
    /// When it did.
    pub refilled: Option<Duration>,
    /// A call on its disk fails until it is healed, and has failed so often.
    pub failing: Option<u64>,
    /// Its directory is being replaced, so it does not start.
    pub locked_out: bool,
    /// The newest protocol that it speaks.
    pub speaks: u32,
    /// See [`Setup::third_from`](crate::setup::Setup::third_from).
    pub third_from: u64,
    /// See [`Setup::fourth_from`](crate::setup::Setup::fourth_from).
    pub fourth_from: u64,
    /// It never speaks the fourth protocol.
    pub is_of_0_3: bool,
    /// The role that it requests when it joins.
    pub wanted_role: WantedRole,
    /// Where it asks to be let in, if it never founds a cluster.
    pub join: Vec<SocketAddr>,
    /// Its `--advertise`.
    pub advertise: Option<SocketAddr>,
    /// Its `--startup-wait`.
    pub startup_wait: Duration,
    /// Members that have confirmed a repair: its next run joins them.
    pub repaired_by: Vec<SocketAddr>,
    /// It sends the hello of version 0.2.0, without the extension.
    pub says_short_hello: bool,
    /// The operator world's record of its data directory.
    pub volume: Volume,
    /// A copy of that directory from some time ago.
    pub snapshot: Option<(ModelFs, Volume)>,
    /// It is fenced or out, or its command line contradicts its log.
    pub refuses_to_start: bool,
    /// The newest configuration that it had.
    pub configuration: Option<Arc<Configuration>>,
    /// The node to which it last sent a join request.
    pub leader: Option<usize>,
    /// Its machine is gone for good, or it has learnt of its removal.
    pub is_out: bool,
    /// Its disk was full once. A follower that cannot create files still accepts older entries while its existing segments have
    /// room.
    pub was_full: bool,
    /// It was started under a living member's id.
    pub is_double: bool,
    /// Its directory was emptied at level 1, where it may bootstrap again.
    pub was_emptied: bool,
    /// A peer has refused it for that, and advises a new directory.
    pub has_begun_anew: bool,
    /// The faults of its directory, in worlds with membership changes.
    pub mishaps: Mishaps,
    /// Its log's bound grows with the map.
    pub log_follows_map: bool,
    pub no_lead: bool,
    /// Copies of its directory, as they were once.
    pub backups: Vec<ModelFs>,
    /// It crashes soon after each of this many starts.
    pub relapses: u64,
    /// The offset of its clock from elapsed time: the initial value, plus jumps.
    pub ahead: Duration,
    /// How it campaigns after a leap of its clock.
    pub leap: Option<Leap>,
}

/// See [`Life::terms_led`].
pub type Confirmations = (BTreeMap<Incarnation, (Term, Duration)>, Vec<Arc<Configuration>>);

/// One run of the process.
pub struct Life {
    pub born: Duration,
    /// Its clock stands still since then.
    pub still_since: Option<Duration>,
    /// How long it has stood still before.
    pub missed: Duration,
    pub replica: Replica,
    pub writer: Writer,
    pub calls: Calls,
    pub inbox: Inbox,
    /// By its clock.
    pub ticker: Ticker,
    /// The replica's thread syncs a batch itself.
    pub waits_for_disk: bool,
    /// The replica's thread was woken and has not run yet.
    pub woken: bool,
    pub jobs: VecDeque<Job>,
    /// For the thread that reads older entries.
    pub read_jobs: VecDeque<ReadJob>,
    pub table_jobs: TableJobs,
    pub arrivals: Arrivals<ModelFs>,
    /// The events that arrived while the process was paused.
    pub paused: Option<Vec<crate::world::Event>>,
    /// When the newest round began that each member has answered, and in which term.
    pub confirmed: BTreeMap<Incarnation, (Term, Duration)>,
    /// The configurations by which it has counted lately, the newest one last.
    pub configurations: Vec<Arc<Configuration>>,
    /// When each round of confirmations began that it asked for, the newest of them.
    pub rounds: BTreeMap<(Term, u64), Duration>,
    /// With tables: `confirmed` and `configurations` at the end of each term that it led.
    pub terms_led: BTreeMap<Term, Confirmations>,
    /// The latest batch after which the disk was checked.
    pub looked: u64,
    /// The latest term that it led.
    pub led: Term,
    /// Regressions named so far, and of each member in each term.
    pub named: u64,
    pub named_of: BTreeMap<(Term, NodeId), u64>,
    pub meetings: Meetings,
    /// Its probes that are under way, and when each ends.
    pub probes: Vec<(Duration, Address)>,
    /// The small files beside its log.
    pub files: Arc<StateFiles<ModelFs>>,
    /// Its `--peers` and its `--join`.
    pub line: (BTreeMap<u64, SocketAddr>, Vec<SocketAddr>),
    /// A leader has reported its removal.
    pub is_dismissed: bool,
    /// The operator world's expectations of this process.
    pub run: Run,
    /// The map that it lends to in-process readers.
    pub lent: Option<LentMap>,
    /// The index at which they read linearizably. Unlike `lent`, it changes in the order of the replica's other effects.
    pub lends_newest: Option<Index>,
    /// Checked up to here.
    pub committed: Index,
    pub applied: Index,
}

/// The recent configurations by which a process may have counted a quorum. One change is in progress at a time.
const CONFIGURATIONS_KEPT: usize = 4;

impl Life {
    /// Keeps what confirmed its latest term as a leader, if that has ended.
    pub fn note_end_of_term(&mut self) {
        if self.led > Term(0) && self.replica.soft_state().term > self.led {
            let confirmations = || (self.confirmed.clone(), self.configurations.clone());
            self.terms_led.entry(self.led).or_insert_with(confirmations);
        }
    }

    /// Keeps the newest configuration, if it is another one.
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
    Start(Job),
    Changed(SoftState),
    Note(NodeId, Note),
    Disconnect(NodeId),
    Reconnect,
    AskLeader(Question),
    Probe(Address),
    DeleteQuarantine,
    Reclaim(raftmap::storage::Reclaim),
    Forgot(String),
    LendNewest(Option<Index>),
}

/// Collects the replica's effects, each kind in order.
#[derive(Default)]
pub struct Tray {
    pub batches: Vec<(BatchNumber, Batch)>,
    pub others: Vec<Effect>,
    /// The latest batch that may be waited for.
    pub at_once: Option<BatchNumber>,
    /// The files of the node whose turn it is.
    pub files: Option<Arc<StateFiles<ModelFs>>>,
    /// The memory of that node.
    pub memory: Option<u64>,
    /// Its lent map.
    pub lent: Option<LentMap>,
}

impl Effects for Tray {
    fn send(&mut self, outbound: Outbound) {
        self.others.push(Effect::Send(outbound));
    }

    fn submit(&mut self, number: BatchNumber, batch: Batch) {
        self.batches.push((number, batch));
    }

    fn submit_at_once(&mut self, number: BatchNumber, batch: Batch) {
        self.at_once = Some(number);
        self.submit(number, batch);
    }

    fn reclaim(&mut self, step: raftmap::storage::Reclaim) {
        self.others.push(Effect::Reclaim(step));
    }

    fn reply(&mut self, client: ClientId, response: Response) {
        self.others.push(Effect::Reply(client, response));
    }

    fn lend(&mut self, lent: Option<LentMap>) {
        self.others.push(Effect::LendNewest(lent.as_ref().and_then(crate::loans::newest)));
        self.lent = lent;
    }

    fn start(&mut self, job: Job) {
        self.others.push(Effect::Start(job));
    }

    fn changed(&mut self, state: SoftState) {
        self.others.push(Effect::Changed(state));
    }

    fn forgot(&mut self, why: &str) {
        self.others.push(Effect::Forgot(why.into()));
    }

    fn pause_snapshot(&mut self) {}
    fn configuration(&mut self, _configuration: &Arc<Configuration>) {}
    fn view(&mut self, _view: ClusterView) {}
    fn store_anchor(&mut self, _anchor: Anchor) -> Result<bool, StopReason> {
        Ok(true)
    }
}

impl MembershipEffects for Tray {
    fn note(&mut self, to: NodeId, note: Note) {
        self.others.push(Effect::Note(to, note));
    }

    fn disconnect(&mut self, peer: NodeId, _why: &str) {
        self.others.push(Effect::Disconnect(peer));
    }

    fn reconnect(&mut self) {
        self.others.push(Effect::Reconnect);
    }

    fn ask_leader(&mut self, question: Question) {
        self.others.push(Effect::AskLeader(question));
    }

    fn probe(&mut self, address: Address) {
        self.others.push(Effect::Probe(address));
    }

    fn store(&mut self, file: StateFile) -> Result<(), NotStored> {
        self.files.as_ref().map_or(Ok(()), |files| files.store(&file))
    }

    fn delete_quarantine(&mut self) {
        self.others.push(Effect::DeleteQuarantine);
    }

    fn admission(&mut self, _admission: &Arc<Admission>) {}
}

impl Observation for Tray {
    fn free_bytes(&self) -> Option<u64> {
        self.files.as_ref()?.free_bytes()
    }

    fn memory(&self) -> Option<u64> {
        self.memory
    }
}

impl Node {
    pub fn new(config: NodeConfig, sizes: Sizes, disk: ModelFs, clock: u64, sync: Duration) -> Self {
        Self {
            config,
            sizes,
            disk,
            disk_id: None,
            shadow: Shadow::default(),
            life: None,
            lives: 0,
            inbox: Bounds::default(),
            rebound: None,
            table_dice: None,
            scrub_period: None,
            may_rot: false,
            clock,
            sync,
            slowness: 1,
            doomed: false,
            excuse: Excuse::default(),
            harm: Harm::None,
            losses: Vec::new(),
            short_of: None,
            refilled: None,
            failing: None,
            locked_out: false,
            speaks: 1,
            third_from: u64::MAX,
            fourth_from: u64::MAX,
            is_of_0_3: false,
            wanted_role: WantedRole::Vote { replacing: None },
            join: Vec::new(),
            advertise: None,
            startup_wait: Duration::ZERO,
            repaired_by: Vec::new(),
            says_short_hello: false,
            volume: Volume::default(),
            snapshot: None,
            refuses_to_start: false,
            configuration: None,
            leader: None,
            is_out: false,
            was_full: false,
            is_double: false,
            was_emptied: false,
            has_begun_anew: false,
            mishaps: Mishaps::default(),
            log_follows_map: false,
            no_lead: false,
            backups: Vec::new(),
            relapses: 0,
            ahead: Duration::ZERO,
            leap: None,
        }
    }

    pub fn id(&self) -> NodeId {
        NodeId(self.config.id)
    }

    /// Where it is among the world's nodes: ids may come twice, places do not.
    pub fn place(&self) -> usize {
        place(self.config.listen)
    }

    /// This node on its disk.
    pub fn incarnation(&self) -> Incarnation {
        Incarnation { id: self.id(), disk: self.disk_id.unwrap_or(ANY_DISK) }
    }

    /// Whether this node has that seat: in configurations of the first level any disk will do.
    pub fn has_seat(&self, incarnation: Incarnation) -> bool {
        self.id() == incarnation.id
            && (incarnation.disk == ANY_DISK || self.disk_id == Some(incarnation.disk))
    }

    pub fn dir(&self) -> &Path {
        &self.config.dir
    }

    /// The true time that passes while this node's clock advances by `time`.
    pub fn truly(&self, time: Duration) -> Duration {
        time * 1_000 / self.clock as u32
    }

    /// The reading of the process's monotonic clock.
    pub fn clock(&self, now: Duration) -> Duration {
        let Some(life) = &self.life else { return self.ahead };
        let seen = life.still_since.unwrap_or(now) - life.born - life.missed;
        self.ahead + seen * self.clock as u32 / 1_000
    }

    /// Recovers a copy of the disk, without its quota. The disk itself is unchanged.
    pub fn look(&self, disk: &ModelFs) -> Result<Recovered, String> {
        let disk = disk.kill();
        disk.set_quota(None);
        let identity = Identity { cluster: CLUSTER, node: self.id() };
        let opened = raftmap::storage::open(disk, self.dir(), identity, self.sizes.log);
        opened.map(|(_, recovered)| recovered).map_err(|error| error.to_string())
    }

    /// Damage has removed entries or a vote from `found`, and recovery has not detected that.
    ///
    /// # Panics
    /// When something there bears witness to it.
    pub fn could_not_know(&self, found: &Log) {
        let (shadow, index) = (&self.shadow, found.last().next());
        assert!(
            shadow.may_miss(index) && shadow.may_forget(found.hard_state),
            "{}: entry {index} or a hard state newer than {:?} is damaged, and recovery misses that: {shadow:?}",
            self.id(),
            found.hard_state
        );
    }

    /// These options, with its `--advertise`.
    pub fn advertising(&self, options: NodeOptions) -> NodeOptions {
        self.advertise.into_iter().fold(options, |options, address| options.advertise(address.into()))
    }

    fn options(&self, config: NodeConfig) -> NodeOptions {
        let is_third = self.speaks == 2 && self.lives >= self.third_from && !self.says_short_hello;
        let is_fourth = self.lives >= self.fourth_from && !self.is_of_0_3;
        let options = self
            .advertising(NodeOptions::of(config))
            .startup_wait(self.startup_wait)
            .max_protocol(if is_third { 3 + u32::from(is_fourth) } else { self.speaks })
            .join(self.join.iter().chain(&self.repaired_by).map(|address| (*address).into()));
        let options = match self.wanted_role {
            WantedRole::Copy => options.without_vote(),
            WantedRole::Vote { replacing: Some(NodeId(id)) } => options.replacing(id),
            WantedRole::Vote { replacing: None } => options,
        };
        let options = self.scrub_period.into_iter().fold(options, NodeOptions::scrub_period);
        let options = if self.no_lead { options.no_lead() } else { options };
        if self.log_follows_map { options.let_log_follow_map() } else { options }
    }

    /// Opens the directory on `disk`, as a starting process does.
    pub fn open_on(&self, disk: &ModelFs) -> Result<Opened<ModelFs>, StartError> {
        open::open_sized(disk, &self.options(self.config.clone()), CLUSTER, &self.sizes)
    }

    /// Opens the directory as a starting process does.
    pub fn open(&mut self, now: Duration) -> Result<(), String> {
        let mut config = self.config.clone();
        if let Some(dice) = &mut self.rebound {
            let lower = |bound: u64| (bound >> dice.pick(&[0, 2, 6])).max(MAX_RAFT_STATE_MIN);
            config.max_raft_state = config.max_raft_state.map(lower);
        }
        if let Some(dice) = &mut self.table_dice
            && (self.lives == 0 || dice.below(4) == 0)
        {
            self.sizes.tables = crate::tables::draw_sizes(dice);
            self.scrub_period = Some(Duration::from_millis(dice.pick(&[500, 2_000, 8_000])));
        }
        let opened = open::open_sized(&self.disk, &self.options(config), CLUSTER, &self.sizes);
        let opened = opened.map_err(|error| raftmap_error(&error))?;
        self.lives += 1;
        self.repaired_by.clear();
        self.disk_id = Some(opened.wal.disk_id());
        self.life = Some(Life {
            born: now,
            still_since: None,
            missed: Duration::ZERO,
            committed: opened.replica.raft().snapshot_index(),
            looked: 0,
            lent: None,
            lends_newest: None,
            applied: opened.replica.map().applied_index(),
            replica: opened.replica,
            writer: Writer::new(opened.wal),
            calls: Calls::default(),
            inbox: Inbox::new(self.inbox),
            ticker: Ticker::new(self.ahead),
            waits_for_disk: false,
            woken: false,
            jobs: VecDeque::new(),
            read_jobs: VecDeque::new(),
            arrivals: Arrivals::new(self.disk.clone(), self.config.dir.clone(), CLUSTER)
                .with_tables(opened.tables.clone(), opened.table_sizes.map_bytes),
            table_jobs: TableJobs::new(opened.tables),
            paused: None,
            confirmed: BTreeMap::new(),
            configurations: Vec::new(),
            rounds: BTreeMap::new(),
            terms_led: BTreeMap::new(),
            led: Term(0),
            meetings: Meetings::default(),
            probes: Vec::new(),
            files: Arc::new(opened.files),
            line: (self.config.peers.clone(), self.join.clone()),
            is_dismissed: false,
            run: Run::default(),
            named: 0,
            named_of: BTreeMap::new(),
        });
        Ok(())
    }
}

fn raftmap_error(error: &dyn std::error::Error) -> String {
    let mut words = error.to_string();
    let mut source = error.source();
    while let Some(error) = source {
        words.push_str(": ");
        words.push_str(&error.to_string());
        source = error.source();
    }
    words
}

/// The open client connections, by the number that a node gives its clients.
#[derive(Debug, Default)]
pub struct Connections {
    next: u64,
    pub open: BTreeMap<u64, Connection>,
}

/// A client's connection to one process of a node.
#[derive(Clone, Copy, Debug)]
pub struct Connection {
    pub client: usize,
    pub server: raftmap::clerk::machine::ServerId,
    pub node: usize,
    pub life: u64,
}

impl Connections {
    pub fn add(&mut self, connection: Connection) -> u64 {
        self.next += 1;
        self.open.insert(self.next, connection);
        self.next
    }
}
