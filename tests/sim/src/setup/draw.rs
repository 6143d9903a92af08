//! Draws the setup of a seed.
//!
//! The seed's [features](crate::features) choose the kind of world. An ordinary world is drawn in two layers: first a
//! cluster whose members never change, and then the protocols, the membership changes and the features on top. The
//! other kinds are drawn in `operator` and `room`.
//!
//! Tests and known bugs name seeds, so an old seed must keep its world. Never add, remove or reorder the draws from an
//! existing generator. Give a new parameter a generator with a new name instead.

use raftmap::node::io::inbox::InboxLimits;
use raftmap::node::start::sizes::NodeSizeLimits;
use raftmap::storage::WalOptions;
use raftmap::{Limits, Timing};

use super::{EnabledFaults, Load, NetworkConditions, Protocols, Setup, WAKE_DELAY_MAX, millis};
use crate::faults::enabled_fault_names;
use crate::features::{Feature, Features};
use crate::reduction::Reduction;
use crate::rng::SimRng;

impl Setup {
    /// Draws the world of a seed: its [features](crate::features) choose the kind, and its random generators all parameters.
    pub fn draw(seed: u64) -> Self {
        let features = Features::of(seed);
        if features.has(Feature::TightDisks) {
            Self::with_tight_disks(seed)
        } else if features.has(Feature::Operator) {
            Self::draw_operator_world(seed, features)
        } else {
            Self::draw_ordinary_world(seed, features)
        }
    }

    fn draw_operator_world(seed: u64, features: Features) -> Self {
        let setup = if features.has(Feature::Restores) {
            Self::with_restores(seed)
        } else if features.has(Feature::WrongAddresses) {
            Self::with_wrong_addresses(seed)
        } else {
            Self::with_operator(seed)
        };

        if features.has(Feature::DamagedTables) {
            setup.with_damaged_tables_for_operator()
        } else if features.has(Feature::Tables) {
            setup.with_tables_for_operator()
        } else {
            setup
        }
    }

    /// A world with random faults and no mistakes, in which every invariant is checked.
    fn draw_ordinary_world(seed: u64, features: Features) -> Self {
        let mut setup = Self::draw_with_static_members(seed).with_drawn_files();
        setup.protocols = Protocols::draw(&mut SimRng::new(seed, "protocols"), setup.nodes);
        if features.has(Feature::Tables) {
            setup.protocols = Protocols::AllV2;
        }
        (setup.protocol_3_from_start, setup.protocol_4_from_start) =
            (Self::draw_protocol_3_start(seed), Self::draw_protocol_4_start(seed));
        let mut rng = SimRng::new(seed, "manners");
        (setup.log_follows_map, setup.coalesces_ticks) = (rng.below(3) == 0, rng.below(4) > 0);
        setup.load.refreshes_members = true;
        let mut hellos = SimRng::new(seed, "hellos");
        setup.short_hello_bits = if hellos.below(4) == 0 { hellos.draw() } else { 0 };
        if setup.protocols.needs_handshake() {
            // At the end all nodes are upgraded, so none may stay broken.
            (setup.faults.broken_minority, setup.faults.total_damage) = (false, false);
        }
        if setup.protocols.allows_membership_changes() {
            let faults = &mut setup.faults;
            // The fault atlas assumes a fixed number of nodes, so here `directory_faults` damages disks instead.
            (faults.disk_damage, faults.directory_swap, faults.membership_changes) = (false, false, true);
            (setup.runs_recipes, setup.ends_with_restore) = (rng.below(2) == 0, rng.below(4) == 0);
            setup.runs_recipes |= features.has(Feature::Tables) && features.has(Feature::Version5);
            setup.sizes.history_bytes = rng.pick(&[1_000, 20_000, 1 << 20]);
            let (limits, mut limits_dice) =
                (&mut setup.sizes.read_snapshots, SimRng::new(seed, "read snapshots"));
            limits.count = limits_dice.pick(&[2, 4_096]);
            limits.lifetime = millis(limits_dice.pick(&[2_000, 300_000]));
            limits.bytes = limits_dice.pick(&[4_000, 1 << 20]);
            faults.learners_and_rejoins = rng.below(2) == 0;
            // The leader waits ten seconds for a lost disk to come back.
            setup.fault_duration =
                setup.fault_duration.max(millis(SimRng::new(seed, "members").between(6_000, 16_000)));
        }
        let mut quota = SimRng::new(seed, "quota");
        // Recipes need their writes to succeed, so their worlds have no quota.
        if quota.below(4) == 0 && !setup.runs_recipes {
            setup.memory = Some(6 * quota.pick(&[300, 1_000, 10_000]));
        }
        if features.has(Feature::NoLead) {
            setup = setup.with_no_lead_members();
        }
        if features.has(Feature::Tables) {
            return setup.with_tables();
        }
        if features.has(Feature::Packs) { setup.with_packs() } else { setup }
    }

    /// Starts some members with `--no-lead`, unless the world has a single node or clocks that jump.
    pub(crate) fn with_no_lead_members(mut self) -> Self {
        if self.nodes > 1 && !self.faults.clock_jump {
            (self.no_lead_bits, self.faults.graceful_stop) =
                (SimRng::new(self.seed, "no lead").draw() | 1, true);
        }
        self
    }

    /// Lets segments grow as in a private map, and compacts the log as soon as the map has halved, if the seed has those features.
    #[must_use]
    pub fn with_drawn_files(mut self) -> Self {
        if Feature::GrowingSegments.is_in(self.seed) {
            self.sizes.first_segment_bytes = Some(8_192);
        }
        if Feature::EarlyCompaction.is_in(self.seed) {
            self.sizes.shrink_threshold_bytes = 0;
        }
        self
    }

    /// A world on protocol 1, whose members never change.
    pub fn draw_with_static_members(seed: u64) -> Self {
        let mut rng = SimRng::new(seed, "setup");
        let nodes = rng.pick(&[1, 2, 3, 3, 3, 3, 3, 3, 4, 5, 5, 6, 7]);
        let heartbeat = rng.pick(&[10, 20, 50, 50, 100]);
        let election_min = heartbeat * rng.between(4, 8);
        let election_max = election_min + rng.between(10, 2 * election_min);
        let timing = Timing {
            heartbeat: millis(heartbeat),
            election_min: millis(election_min),
            election_max: millis(election_max),
        };
        // Total damage needs a record that every log has, with later records. That is rare if snapshots are frequent.
        let total = SimRng::new(seed, "total damage").below(32) == 0;
        let max_raft_state = match rng.below(8) {
            _ if total => None,
            0 => None,
            1 | 2 => Some(rng.between(1_000, 4_000)),
            _ => Some((1_000 << rng.below(12)).min(1 << 20)),
        };
        let segment_bytes = 16_384 << rng.below(7);
        let mut limits = Limits {
            key_bytes: 64,
            // The largest entry must fit a segment.
            value_bytes: if segment_bytes < 32_768 { 8_192 } else { 16_384 },
            sessions: rng.pick(&[16, 64, 1_024]),
            session_ttl_ms: rng.pick(&[3_000, 10_000, 3_600_000, 3_600_000]),
            window: 1_024,
        };
        let drift = rng.pick(&[0, 10, 200, 300]);
        let clocks = (0..nodes).map(|_| rng.between(1_000 - drift, 1_000 + drift)).collect();
        let syncs = (0..nodes).map(|_| rng.duration_between(millis(1) / 10, millis(10))).collect();
        let mut sizes = draw_sizes(&mut rng, max_raft_state, &limits, segment_bytes);
        sizes.writes_before_batching = SimRng::new(seed, "rounds").pick(&[
            1,
            3,
            sizes.writes_before_batching,
            sizes.writes_before_batching,
        ]);
        let mut load = Load::draw(&mut rng);
        load.is_open_loop = SimRng::new(seed, "open loop").below(8) == 0;
        if load.is_open_loop {
            load.pipeline = 1;
        }
        if load.filler_bytes_max > 1_000 {
            // A wiped disk must catch up within the recovery timeout.
            sizes.log.batch_bytes = sizes.log.batch_bytes.max(65_536);
        }
        let (mut faults, mut net) = (EnabledFaults::draw(&mut rng), NetworkConditions::draw(&mut rng));
        let mut deaths = SimRng::new(seed, "clients die");
        faults.client_crash = deaths.below(4) == 0;
        if faults.client_crash {
            // Barely enough sessions, so that a restarted client waits until its old session expires.
            limits.sessions = load.clients as u32 + deaths.below(3) as u32;
            limits.session_ttl_ms = limits.session_ttl_ms.min(10_000);
        }
        if limits.sessions <= 16 {
            // Late responses leave abandoned sessions, and a full session table must have room again within the recovery
            // timeout.
            limits.session_ttl_ms = limits.session_ttl_ms.min(10_000);
        }
        // A log that is seldom compacted rarely needs new disk space.
        faults.full_disk &= max_raft_state.is_some_and(|bound| bound <= 16_000);
        // No disk may have lost the record before total damage removes it from all.
        (faults.total_damage, faults.disk_damage, faults.directory_swap) =
            (total, faults.disk_damage && !total, faults.directory_swap && !total);
        net.duplicated = if nodes == 1 { 0 } else { net.duplicated };
        let mut links = SimRng::new(seed, "links");
        (net.uneven, net.broken) = (links.below(4) == 0, links.pick(&[0, 0, 0, 0, 0, 0, 5, 50]));
        let wakeup =
            SimRng::new(seed, "threads").pick(&[WAKE_DELAY_MAX, WAKE_DELAY_MAX, WAKE_DELAY_MAX, millis(5)]);
        let offsets = (0..nodes).map(|_| rng.duration_between(millis(1), millis(86_400_000))).collect();
        // A clock jump allows one campaign, and a leadership transfer would add another.
        faults.graceful_stop = nodes > 1 && !faults.clock_jump && SimRng::new(seed, "leaving").below(4) == 0;
        // The fault phase is long enough for each kind of fault to come up.
        let kinds = enabled_fault_names(&faults, nodes).len() as u32;
        let safety =
            millis(rng.between(2_500, 7_000)).max(faults.interval_max.unwrap_or_default() * kinds * 3 / 4);
        Self {
            seed,
            nodes,
            protocols: Protocols::AllV1,
            protocol_3_from_start: u64::MAX,
            protocol_4_from_start: u64::MAX,
            protocol_5_from_start: Self::draw_protocol_5_start(seed),
            log_follows_map: false,
            coalesces_ticks: false,
            runs_recipes: false,
            ends_with_restore: false,
            operator: None,
            short_hello_bits: 0,
            no_lead_bits: 0,
            pack_delay: None,
            memory: None,
            tables: None,
            tight_disks: None,
            timing,
            max_raft_state,
            varies_log_bound: SimRng::new(seed, "bounds").below(6) == 0,
            limits,
            sizes,
            inbox: draw_inbox_bounds(&mut SimRng::new(seed, "inbox"), &limits),
            load,
            faults,
            net,
            clock_rates: clocks,
            clock_offsets: offsets,
            sync_durations: syncs,
            read_slowdown: SimRng::new(seed, "slow reads").pick(&[1, 1, 10]),
            maintenance_slowdown: 1,
            wake_delay_max: wakeup,
            fault_duration: safety,
            planted_bug: None,
            hot_key: None,
            checks_invariants: true,
            checks_disks_often: SimRng::new(seed, "looks").below(16) == 0,
            reduction: Reduction::default(),
        }
    }

    /// Gives all nodes slow but healthy disks, like hard disks, SD cards or throttled volumes. Creating a segment then takes
    /// longer than filling one.
    pub fn on_slow_disks(mut self) -> Self {
        let mut rng = SimRng::new(self.seed, "slow disks");
        let most = (self.timing.election_min / 2).clamp(millis(16), millis(400));
        self.sync_durations.fill_with(|| rng.duration_between(millis(15), most));
        (self.read_slowdown, self.maintenance_slowdown) = (10, 10);
        // One read of the log fills one append, which here, as in production, is a good part of the uncommitted limit.
        self.sizes.append_bytes = self.sizes.append_bytes.max(self.sizes.uncommitted_bytes as usize / 4);
        self
    }

    /// Draws [`Setup::protocol_3_from_start`]. Most clusters begin at version 3, some reach it by restarts, and some stay at 2.
    pub fn draw_protocol_3_start(seed: u64) -> u64 {
        SimRng::new(seed, "third protocol").pick(&[0, 0, 0, 0, 0, 1, 1, u64::MAX])
    }

    /// Draws [`Setup::protocol_4_from_start`], which matters only in clusters that reach version 3.
    pub fn draw_protocol_4_start(seed: u64) -> u64 {
        SimRng::new(seed, "fourth protocol").pick(&[0, 0, 0, 0, 1, 2, u64::MAX, u64::MAX])
    }

    /// Draws [`Setup::protocol_5_from_start`].
    fn draw_protocol_5_start(seed: u64) -> u64 {
        let drawn = SimRng::new(seed, "fifth protocol").pick(&[0, 0, 0, 0, 1, 1, 2, u64::MAX]);
        if Feature::Version5.is_in(seed) { drawn } else { u64::MAX }
    }

    /// Adds clients that have many calls in flight and pack them, beside members and clients of earlier releases.
    pub(crate) fn with_packs(mut self) -> Self {
        let mut rng = SimRng::new(self.seed, "packs");
        self.pack_delay = Some(rng.duration_between(millis(1) / 10, millis(10)));
        (self.load.pipeline, self.load.is_open_loop) = (8, false);
        (self.load.clients, self.load.window) = (self.load.clients.max(2), self.load.window.max(16));
        self.limits.sessions = self.limits.sessions.max(self.load.clients as u32);
        self
    }
}

impl Protocols {
    fn draw(rng: &mut SimRng, nodes: usize) -> Self {
        match rng.below(8) {
            0 => Self::AllV1,
            1..=6 => Self::AllV2,
            // With two or more nodes, each protocol has at least one.
            _ => Self::Mixed(rng.below(1 << nodes) & !1 | 2),
        }
    }
}

/// Half of the worlds have production's size limits, except for smaller segments. The others have limits small enough to be
/// reached.
fn draw_sizes(
    rng: &mut SimRng,
    max_raft_state: Option<u64>,
    limits: &Limits,
    segment_bytes: u64,
) -> NodeSizeLimits {
    let payload_max = limits.proposal_bytes() as u32 + 1;
    let usual = NodeSizeLimits::new(max_raft_state, payload_max);
    let log = WalOptions {
        segment_bytes,
        payload_max,
        spares: rng.between(1, 3) as usize,
        batch_bytes: rng.pick(&[4_096, 65_536, 4 << 20]),
    };
    if rng.below(2) == 0 {
        return NodeSizeLimits { log, ..usual };
    }
    NodeSizeLimits {
        log,
        tail_bytes: rng.pick(&[0, 1_000, 100_000]),
        append_bytes: rng.pick(&[200, 2_000, 100_000]),
        append_entries: rng.between(1, 64) as usize,
        inflight_appends: rng.between(1, 16) as usize,
        inflight_bytes: rng.pick(&[20_000, 200_000]),
        uncommitted_bytes: rng.pick(&[20_000, 200_000]),
        pending_requests: rng.between(1, 64) as usize,
        ..usual
    }
}

/// One world in six has inboxes that are sometimes full. The largest input still fits an empty inbox.
fn draw_inbox_bounds(rng: &mut SimRng, limits: &Limits) -> InboxLimits {
    if rng.below(6) > 0 {
        return InboxLimits::default();
    }
    InboxLimits {
        peer_bytes: rng.pick(&[1, 2_000, 50_000]),
        urgent_bytes: rng.pick(&[300, 300, 4_000]),
        clients: rng.between(1, 8) as usize,
        client_bytes: limits.proposal_bytes() + 1_000,
    }
}
