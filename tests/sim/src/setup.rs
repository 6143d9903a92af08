//! The parameters that a seed draws before its world begins: size, timing, limits, and the enabled faults. Small limits and few
//! faults at a time make rare paths common.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use raftmap::node::io::inbox::Bounds;
use raftmap::node::start::open::Sizes;
use raftmap::storage::Options;
use raftmap::{Limits, NodeConfig, Timing};

use crate::dice::Dice;
use crate::faults::names;
use crate::less::Less;
use crate::operator::Operator;
use crate::tables::JobFaults;

const fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// The fixed parameters of a world.
#[derive(Clone, Debug)]
pub struct Setup {
    pub seed: u64,
    pub nodes: usize,
    pub speaks: Speaks,
    /// The start from which a node of protocol 2 speaks protocol 3; 0 is the first.
    pub third_from: u64,
    /// The same for a node of the third protocol, and the fourth. If never, only the first node is of 0.3.0, and holds the cluster
    /// version down for the others.
    pub fourth_from: u64,
    pub timing: Timing,
    pub max_raft_state: Option<u64>,
    /// Whether members have bounds of their own, none above this one, and others after each start.
    pub rebound: bool,
    /// Whether the log's bound grows with the map.
    pub log_follows_map: bool,
    /// Whether idle nodes let ticks come together and followers wait for small batches, as the node's task does.
    pub dozes: bool,
    /// Whether clients also follow, transact, lock and read nearby.
    pub recipes: bool,
    /// Whether they also contend for one key.
    pub hot_key: Option<crate::hot_key::Calm>,
    /// Whether all machines are lost at the end, and the cluster is restored from what is left.
    pub restores: bool,
    /// The operator who makes mistakes, if there is one.
    pub operator: Option<Operator>,
    /// A bit for each node that sends the hello of version 0.2.0, without its extension.
    pub short_hellos: u64,
    /// Bits of the places whose nodes do not keep leadership.
    pub no_lead: u64,
    /// How long a connection gathers requests into a pack, and a client writes into a batch. Every other client is of an earlier
    /// release, and does neither.
    pub packs: Option<Duration>,
    /// The memory of every node while there are faults. The quota follows from it, unless an operator sets a smaller one.
    pub memory: Option<u64>,
    /// `Some` if maps outgrow memory. Each member then draws its own bounds for its tables.
    pub tables: Option<JobFaults>,
    pub limits: Limits,
    pub sizes: Sizes,
    /// The bounds of a replica's inbox.
    pub inbox: Bounds,
    pub load: Load,
    pub faults: Faults,
    pub net: Net,
    /// Each node's clock runs this many thousandths as fast as true time.
    pub clocks: Vec<u64>,
    /// The initial reading of each node's clock; 0 if it is missing.
    pub offsets: Vec<Duration>,
    /// Each node's usual time of a sync.
    pub syncs: Vec<Duration>,
    /// A read takes this many times as long as a sync.
    pub reads: u32,
    /// So does making a segment, for which a disk may be given little time: a log fills its last one
    /// meanwhile.
    pub chores: u32,
    /// The longest scheduling delay of a replica's thread. Inputs that arrive meanwhile are handled together.
    pub wakeup: Duration,
    /// How long faults are injected.
    pub safety: Duration,
    /// A deliberate bug, to test that the checks detect it.
    pub sabotage: Option<Sabotage>,
    /// Whether anything is checked: without, one sees what checks cost.
    pub watched: bool,
    /// Whether disks are checked often regardless of their size. Each check reads a whole disk.
    pub looks_often: bool,
    /// The parts of this setup that are removed.
    pub less: Less,
}

/// Which protocol each node speaks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Speaks {
    /// All the first one: members never change.
    First,
    /// All the second one.
    Second,
    /// Some this, some that, by their bits: members do not change either.
    Mixed(u64),
}

impl Speaks {
    fn draw(dice: &mut Dice, nodes: usize) -> Self {
        match dice.below(8) {
            0 => Self::First,
            1..=6 => Self::Second,
            // One of each at least, where there are two.
            _ => Self::Mixed(dice.below(1 << nodes) & !1 | 2),
        }
    }

    /// The newest protocol of the node with this index.
    pub fn of(self, at: usize) -> u32 {
        match self {
            Self::First => 1,
            Self::Second => 2,
            Self::Mixed(bits) => 1 + (bits >> at & 1) as u32,
        }
    }

    /// Whether members may come and go.
    pub fn may_change(self) -> bool {
        self == Self::Second
    }

    /// Whether nodes exchange handshakes before any message.
    pub fn need_to_meet(self) -> bool {
        self != Self::First
    }
}

/// The usual [`Setup::wakeup`].
pub const WAKEUP: Duration = Duration::from_micros(200);

/// The clients' workload.
#[derive(Clone, Debug)]
pub struct Load {
    pub clients: usize,
    /// Calls of one client at a time.
    pub pipeline: usize,
    /// Clients call on a timer, regardless of earlier calls. Otherwise each call waits for the end of another.
    pub open: bool,
    /// Writes of one client with a number and no answer.
    pub window: u64,
    pub keys: u64,
    /// Bytes of filler in a put, at most.
    pub filler: u64,
    /// Thousandths of calls that read.
    pub reads: u64,
    /// Every other client pauses this many times as long: it comes back to a server that all the others have
    /// left.
    pub lazy: u32,
    /// Pause between two calls, at most.
    pub think: Duration,
    pub deadline: Duration,
    /// Thousandths of calls with unknown outcome that are given up instead of asked again.
    pub forget: u64,
    /// Clients refresh the member list, and forget servers that have left.
    pub keeps_up: bool,
}

/// Which faults there are.
#[derive(Clone, Debug)]
pub struct Faults {
    /// Time between two, at most; `None`: no faults.
    pub every: Option<Duration>,
    pub kill: bool,
    pub power: bool,
    pub torn: bool,
    /// Thousandths of recoveries that are crashed.
    pub in_recovery: u64,
    pub pause: bool,
    pub partition: bool,
    pub slow_disk: bool,
    pub bad_calls: bool,
    pub full_disk: bool,
    pub bad_link: bool,
    pub crash_loop: bool,
    /// Clocks leap.
    pub leap: bool,
    /// Disks flip bits, skip syncs and misdirect writes, as far as the fault atlas permits.
    pub harm: bool,
    /// Directories are rolled back, emptied, copied.
    pub directory: bool,
    /// Clients crash, and abandon their sessions.
    pub clients: bool,
    /// At the end a minority stays as broken as it can be.
    pub crippled: bool,
    /// The end is the damage of every copy of a record.
    pub total: bool,
    /// Nodes are asked to stop, and a leader hands over first.
    pub leave: bool,
    /// Members come and go.
    pub members: bool,
    /// Some that come are learners, and some were removed before and are allowed back.
    pub guests: bool,
    /// The operator makes mistakes.
    pub slips: bool,
}

/// How links are when nothing is cut.
#[derive(Clone, Debug)]
pub struct Net {
    pub delay: Duration,
    /// On top of it, at most: reorders.
    pub jitter: Duration,
    /// Thousandths.
    pub loss: u64,
    /// Thousandths.
    pub doubled: u64,
    /// Thousandths that are late by up to two seconds.
    pub late: u64,
    /// Thousandths of client requests and responses that are lost with their connection.
    pub broken: u64,
    /// Each direction of each link has a delay, a loss and a doubling of its own, around these.
    pub uneven: bool,
}

/// A way to break the world, for tests that want to see it go red.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sabotage {
    /// The log writer reports batches as durable when they are submitted.
    EarlyDurable,
    /// The same, where it leads and no vote is in the batch: only what is committed without a durable quorum
    /// shows it.
    EarlyLeader,
    /// Disks report syncs that they skipped. The disk check detects that.
    LyingDisks,
    /// Clients take stale answers for reads.
    StaleReads,
    /// Disks are damaged and rolled back beyond the bounds of the fault atlas.
    NoAtlas,
}

impl Sabotage {
    pub const ALL: [Self; 5] =
        [Self::EarlyDurable, Self::EarlyLeader, Self::LyingDisks, Self::StaleReads, Self::NoAtlas];
}

impl Setup {
    /// Everything by the seed. One seed of four has an operator, one of eight has packs, one of eight tables, and one of 64 wrong addresses.
    pub fn draw(seed: u64) -> Self {
        // The lower seeds are those in which the known bugs are found.
        match seed % 64 {
            _ if seed <= 1_600 => {}
            60 => return Self::with_restores(seed).with_operators_tables(),
            12 | 28 | 44 => return Self::with_restores(seed),
            20 | 52 => return Self::with_operator(seed).with_operators_tables(),
            _ => {}
        }
        if seed.is_multiple_of(4) {
            return Self::with_operator(seed);
        }
        if seed % 64 == 30 {
            return Self::with_wrong_addresses(seed);
        }
        let mut setup = Self::fixed(seed).with_drawn_files();
        setup.speaks = Speaks::draw(&mut Dice::new(seed, "protocols"), setup.nodes);
        if Self::draws_tables(seed) {
            setup.speaks = Speaks::Second;
        }
        (setup.third_from, setup.fourth_from) = (Self::draw_third_from(seed), Self::draw_fourth_from(seed));
        let mut dice = Dice::new(seed, "manners");
        (setup.log_follows_map, setup.dozes) = (dice.below(3) == 0, dice.below(4) > 0);
        setup.load.keeps_up = true;
        let mut hellos = Dice::new(seed, "hellos");
        setup.short_hellos = if hellos.below(4) == 0 { hellos.number() } else { 0 };
        if setup.speaks.need_to_meet() {
            // At the end all nodes are upgraded, so none may stay broken.
            (setup.faults.crippled, setup.faults.total) = (false, false);
        }
        if setup.speaks.may_change() {
            let faults = &mut setup.faults;
            // The fault atlas assumes a fixed number of nodes, so here `directory_faults` damages disks instead.
            (faults.harm, faults.directory, faults.members) = (false, false, true);
            (setup.recipes, setup.restores) = (dice.below(2) == 0, dice.below(4) == 0);
            setup.sizes.history_bytes = dice.pick(&[1_000, 20_000, 1 << 20]);
            let (limits, mut limits_dice) =
                (&mut setup.sizes.read_snapshots, Dice::new(seed, "read snapshots"));
            limits.count = limits_dice.pick(&[2, 4_096]);
            limits.lifetime = millis(limits_dice.pick(&[2_000, 300_000]));
            limits.bytes = limits_dice.pick(&[4_000, 1 << 20]);
            faults.guests = dice.below(2) == 0;
            // A lost disk is given ten seconds to come back.
            setup.safety = setup.safety.max(millis(Dice::new(seed, "members").between(6_000, 16_000)));
        }
        let mut quota = Dice::new(seed, "quota");
        // Recipes count on their writes.
        if quota.below(4) == 0 && !setup.recipes {
            setup.memory = Some(6 * quota.pick(&[300, 1_000, 10_000]));
        }
        if seed % 16 == 1 && setup.nodes > 1 && !setup.faults.leap {
            (setup.no_lead, setup.faults.leave) = (Dice::new(seed, "no lead").number() | 1, true);
        }
        if Self::draws_tables(seed) {
            return setup.with_tables();
        }
        if seed % 8 == 1 { setup.with_packs() } else { setup }
    }

    /// In two seeds of seven, segments grow as those of a private map, or a map that halves is compacted at once, or both.
    #[must_use]
    pub fn with_drawn_files(mut self) -> Self {
        let (grows, compacts) = match self.seed % 7 {
            4 => (true, true),
            6 => Dice::new(self.seed, "files").pick(&[(true, false), (false, true)]),
            _ => return self,
        };
        self.sizes.first_segment_bytes = grows.then_some(8_192);
        if compacts {
            self.sizes.shrunk_bytes = 0;
        }
        self
    }

    /// A world on protocol 1, whose members never change.
    pub fn fixed(seed: u64) -> Self {
        let mut dice = Dice::new(seed, "setup");
        let nodes = dice.pick(&[1, 2, 3, 3, 3, 3, 3, 3, 4, 5, 5, 6, 7]);
        let heartbeat = dice.pick(&[10, 20, 50, 50, 100]);
        let election_min = heartbeat * dice.between(4, 8);
        let election_max = election_min + dice.between(10, 2 * election_min);
        let timing = Timing {
            heartbeat: millis(heartbeat),
            election_min: millis(election_min),
            election_max: millis(election_max),
        };
        // Total damage needs a record that every log has, with later records. That is rare if snapshots are frequent.
        let total = Dice::new(seed, "total damage").below(32) == 0;
        let max_raft_state = match dice.below(8) {
            _ if total => None,
            0 => None,
            1 | 2 => Some(dice.between(1_000, 4_000)),
            _ => Some((1_000 << dice.below(12)).min(1 << 20)),
        };
        let segment_bytes = 16_384 << dice.below(7);
        let mut limits = Limits {
            key_bytes: 64,
            // The largest entry must fit a segment.
            value_bytes: if segment_bytes < 32_768 { 8_192 } else { 16_384 },
            sessions: dice.pick(&[16, 64, 1_024]),
            session_ttl_ms: dice.pick(&[3_000, 10_000, 3_600_000, 3_600_000]),
            window: 1_024,
        };
        let drift = dice.pick(&[0, 10, 200, 300]);
        let clocks = (0..nodes).map(|_| dice.between(1_000 - drift, 1_000 + drift)).collect();
        let syncs = (0..nodes).map(|_| dice.time(millis(1) / 10, millis(10))).collect();
        let mut sizes = draw_sizes(&mut dice, max_raft_state, &limits, segment_bytes);
        sizes.round_writes = Dice::new(seed, "rounds").pick(&[1, 3, sizes.round_writes, sizes.round_writes]);
        let mut load = Load::draw(&mut dice);
        load.open = Dice::new(seed, "open loop").below(8) == 0;
        if load.open {
            load.pipeline = 1;
        }
        if load.filler > 1_000 {
            // A wiped disk must catch up within the recovery timeout.
            sizes.log.batch_bytes = sizes.log.batch_bytes.max(65_536);
        }
        let (mut faults, mut net) = (Faults::draw(&mut dice), Net::draw(&mut dice));
        let mut deaths = Dice::new(seed, "clients die");
        faults.clients = deaths.below(4) == 0;
        if faults.clients {
            // Barely enough sessions, so that a restarted client waits until its old session expires.
            limits.sessions = load.clients as u32 + deaths.below(3) as u32;
            limits.session_ttl_ms = limits.session_ttl_ms.min(10_000);
        }
        if limits.sessions <= 16 {
            // Late responses leave abandoned sessions, and a full session table must have room again within the recovery
            // timeout.
            limits.session_ttl_ms = limits.session_ttl_ms.min(10_000);
        }
        // A log that is seldom compacted hardly asks for space.
        faults.full_disk &= max_raft_state.is_some_and(|bound| bound <= 16_000);
        // No disk may have lost the record before total damage removes it from all.
        (faults.total, faults.harm, faults.directory) =
            (total, faults.harm && !total, faults.directory && !total);
        net.doubled = if nodes == 1 { 0 } else { net.doubled };
        let mut links = Dice::new(seed, "links");
        (net.uneven, net.broken) = (links.below(4) == 0, links.pick(&[0, 0, 0, 0, 0, 0, 5, 50]));
        let wakeup = Dice::new(seed, "threads").pick(&[WAKEUP, WAKEUP, WAKEUP, millis(5)]);
        let offsets = (0..nodes).map(|_| dice.time(millis(1), millis(86_400_000))).collect();
        // A clock jump allows one campaign, and a leadership transfer would add another.
        faults.leave = nodes > 1 && !faults.leap && Dice::new(seed, "leaving").below(4) == 0;
        // Long enough for each kind to have its turn.
        let kinds = names(&faults, nodes).len() as u32;
        let safety = millis(dice.between(2_500, 7_000)).max(faults.every.unwrap_or_default() * kinds * 3 / 4);
        Self {
            seed,
            nodes,
            speaks: Speaks::First,
            third_from: u64::MAX,
            fourth_from: u64::MAX,
            log_follows_map: false,
            dozes: false,
            recipes: false,
            restores: false,
            operator: None,
            short_hellos: 0,
            no_lead: 0,
            packs: None,
            memory: None,
            tables: None,
            timing,
            max_raft_state,
            rebound: Dice::new(seed, "bounds").below(6) == 0,
            limits,
            sizes,
            inbox: draw_inbox(&mut Dice::new(seed, "inbox"), &limits),
            load,
            faults,
            net,
            clocks,
            offsets,
            syncs,
            reads: Dice::new(seed, "slow reads").pick(&[1, 1, 10]),
            chores: 1,
            wakeup,
            safety,
            sabotage: None,
            hot_key: None,
            watched: true,
            looks_often: Dice::new(seed, "looks").below(16) == 0,
            less: Less::default(),
        }
    }

    /// The same on hard disks, cards or volumes with a budget: slow, and healthy. Making a segment takes
    /// longer than filling one.
    pub fn on_slow_disks(mut self) -> Self {
        let mut dice = Dice::new(self.seed, "slow disks");
        let most = (self.timing.election_min / 2).clamp(millis(16), millis(400));
        self.syncs.fill_with(|| dice.time(millis(15), most));
        (self.reads, self.chores) = (10, 10);
        // One read of the log fills one append, which here, as in production, is a good part of the uncommitted limit.
        self.sizes.append_bytes = self.sizes.append_bytes.max(self.sizes.uncommitted_bytes as usize / 4);
        self
    }

    /// Most clusters begin at version 3, some are upgraded to it by their restarts, and some stay at 2.
    pub fn draw_third_from(seed: u64) -> u64 {
        Dice::new(seed, "third protocol").pick(&[0, 0, 0, 0, 0, 1, 1, u64::MAX])
    }

    /// The same for version 4, among the clusters that reach 3.
    pub fn draw_fourth_from(seed: u64) -> u64 {
        Dice::new(seed, "fourth protocol").pick(&[0, 0, 0, 0, 1, 2, u64::MAX, u64::MAX])
    }

    /// The same with clients that have many calls in flight and pack them, beside members and clients of earlier releases.
    pub(crate) fn with_packs(mut self) -> Self {
        let mut dice = Dice::new(self.seed, "packs");
        self.packs = Some(dice.time(millis(1) / 10, millis(10)));
        (self.load.pipeline, self.load.open) = (8, false);
        (self.load.clients, self.load.window) = (self.load.clients.max(2), self.load.window.max(16));
        self.limits.sessions = self.limits.sessions.max(self.load.clients as u32);
        self
    }

    /// Whether servers tell clients their timing. In most of the seeds in which the known bugs are found they do not, as in 0.3.0.
    pub fn tells_timing(&self) -> bool {
        self.packs.is_some() || self.seed > 1_600
    }

    /// The generator of the table bounds for the node with this index.
    pub fn table_dice(&self, at: usize) -> Option<Dice> {
        self.tables.map(|_| Dice::new(self.seed, &format!("tables {at}")))
    }

    /// The configuration of the node with this index.
    pub fn node(&self, at: usize) -> NodeConfig {
        let peers: BTreeMap<u64, SocketAddr> =
            (0..self.nodes).map(|at| (at as u64 + 1, address(at))).collect();
        NodeConfig {
            id: at as u64 + 1,
            dir: PathBuf::from("/disk"),
            listen: address(at),
            peers,
            max_raft_state: self.max_raft_state,
            identity: None,
            limits: self.limits,
            timing: self.timing,
        }
    }
}

/// Half of the worlds have production's sizes, but for its large segments; the others such that every limit
/// is met.
fn draw_sizes(dice: &mut Dice, max_raft_state: Option<u64>, limits: &Limits, segment_bytes: u64) -> Sizes {
    let payload_max = limits.proposal_bytes() as u32 + 1;
    let usual = Sizes::new(max_raft_state, payload_max);
    let log = Options {
        segment_bytes,
        payload_max,
        spares: dice.between(1, 3) as usize,
        batch_bytes: dice.pick(&[4_096, 65_536, 4 << 20]),
    };
    if dice.below(2) == 0 {
        return Sizes { log, ..usual };
    }
    Sizes {
        log,
        tail_bytes: dice.pick(&[0, 1_000, 100_000]),
        append_bytes: dice.pick(&[200, 2_000, 100_000]),
        append_entries: dice.between(1, 64) as usize,
        inflight_appends: dice.between(1, 16) as usize,
        inflight_bytes: dice.pick(&[20_000, 200_000]),
        uncommitted_bytes: dice.pick(&[20_000, 200_000]),
        waiting: dice.between(1, 64) as usize,
        ..usual
    }
}

/// One world in six has inboxes that are sometimes full. The largest input still fits an empty inbox.
fn draw_inbox(dice: &mut Dice, limits: &Limits) -> Bounds {
    if dice.below(6) > 0 {
        return Bounds::default();
    }
    Bounds {
        peer_bytes: dice.pick(&[1, 2_000, 50_000]),
        urgent_bytes: dice.pick(&[300, 300, 4_000]),
        clients: dice.between(1, 8) as usize,
        client_bytes: limits.proposal_bytes() + 1_000,
    }
}

/// The address of the node with this index.
pub fn address(at: usize) -> SocketAddr {
    ([127, 0, 0, 1], 7_001 + at as u16).into()
}

/// The index of the node at this address.
pub fn place(address: SocketAddr) -> usize {
    usize::from(address.port()) - 7_001
}

impl Load {
    fn draw(dice: &mut Dice) -> Self {
        Self {
            clients: dice.between(1, 5) as usize,
            pipeline: dice.pick(&[1, 1, 2, 8]),
            open: false,
            window: dice.pick(&[1, 2, 16, 1_024]),
            keys: dice.between(1, 5),
            filler: dice.pick(&[0, 0, 100, 4_000]),
            reads: dice.pick(&[100, 300, 500]),
            lazy: dice.pick(&[1, 20]),
            think: dice.time(millis(5), millis(80)),
            deadline: millis(dice.between(200, 5_000)),
            forget: dice.pick(&[0, 0, 200]),
            keeps_up: false,
        }
    }
}

impl Faults {
    fn draw(dice: &mut Dice) -> Self {
        let often = dice.pick(&[300, 500, 1_000, 2_000]);
        let mut coin = || dice.below(2) == 0;
        Self {
            every: Some(millis(often)),
            kill: coin(),
            power: coin(),
            torn: coin(),
            in_recovery: if coin() { 400 } else { 0 },
            pause: coin(),
            partition: coin(),
            slow_disk: coin(),
            bad_calls: coin(),
            full_disk: coin(),
            bad_link: coin(),
            crash_loop: coin() && coin(),
            leap: coin(),
            harm: coin(),
            directory: coin(),
            clients: false,
            crippled: coin(),
            total: false,
            leave: false,
            members: false,
            guests: false,
            slips: false,
        }
    }

    /// No faults at all.
    pub fn none() -> Self {
        Self {
            every: None,
            kill: false,
            power: false,
            torn: false,
            in_recovery: 0,
            pause: false,
            partition: false,
            slow_disk: false,
            bad_calls: false,
            full_disk: false,
            bad_link: false,
            crash_loop: false,
            leap: false,
            harm: false,
            directory: false,
            clients: false,
            crippled: false,
            total: false,
            leave: false,
            members: false,
            guests: false,
            slips: false,
        }
    }
}

impl Net {
    fn draw(dice: &mut Dice) -> Self {
        Self {
            delay: dice.time(millis(1) / 20, millis(5)),
            jitter: dice.time(millis(1) / 20, millis(20)),
            loss: dice.pick(&[0, 0, 5, 50, 150]),
            doubled: dice.pick(&[0, 0, 10, 100]),
            late: dice.pick(&[0, 0, 0, 20]),
            broken: 0,
            uneven: false,
        }
    }
}
