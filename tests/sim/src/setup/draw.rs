//! Draws the setup of a seed.
//!
//! The seed's [features](crate::features) choose the kind of world. An ordinary world is drawn in two layers: first a
//! cluster whose members never change, and then the membership changes and the features on top. The
//! other kinds are drawn in `operator` and `room`.
//!
//! Tests and known bugs name seeds, so an old seed must keep its world. Never add, remove or reorder the draws from an
//! existing generator. Give a new parameter a generator with a new name instead.

use raftmap::server::io::inbox::InboxLimits;
use raftmap::server::start::sizes::NodeSizeLimits;
use raftmap::settings::{Limits, Timing};
use raftmap::storage::WalOptions;

use super::{EnabledFaults, Load, NetworkConditions, Setup, WAKE_DELAY_MAX, millis};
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

    /// Draws a world with an operator who makes mistakes.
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

    /// Draws a world with random faults and no operator, in which every invariant is checked.
    fn draw_ordinary_world(seed: u64, features: Features) -> Self {
        let mut setup = Self::draw_with_static_members(seed).with_drawn_files();

        let mut rng = SimRng::new(seed, "manners");
        setup.log_follows_map = rng.below(3) == 0;
        setup.coalesces_ticks = rng.below(4) > 0;
        setup.load.refreshes_members = true;
        if draws_changing_members(seed) || features.has(Feature::Tables) {
            setup.draw_changing_members(&mut rng, features);
        }

        // Recipes need their writes to succeed, so their worlds have no quota.
        let mut quota_rng = SimRng::new(seed, "quota");
        if quota_rng.below(4) == 0 && !setup.runs_recipes {
            setup.memory = Some(6 * quota_rng.pick(&[300, 1_000, 10_000]));
        }

        if features.has(Feature::NoLead) {
            setup = setup.with_no_lead_members();
        }
        if features.has(Feature::Tables) {
            setup = setup.with_tables();
        } else if features.has(Feature::Packs) {
            setup = setup.with_packs();
        }
        if features.has(Feature::OldLogs) { setup.on_old_logs() } else { setup }
    }

    /// Enables membership changes, and draws what else only such worlds do.
    fn draw_changing_members(&mut self, rng: &mut SimRng, features: Features) {
        // The fault atlas assumes a fixed number of nodes, so here `directory_faults` damages disks instead.
        self.faults.membership_changes = true;
        self.faults.disk_damage = false;
        self.faults.directory_swap = false;

        // In the end every machine must be a member, so none may stay broken.
        self.faults.broken_minority = false;
        self.faults.total_damage = false;

        self.runs_recipes = rng.below(2) == 0;
        self.runs_recipes |= features.has(Feature::Tables) && features.has(Feature::TtlsInTables);
        self.ends_with_restore = rng.below(4) == 0;
        self.sizes.history_bytes = rng.pick(&[1_000, 20_000, 1 << 20]);
        self.faults.learners_and_rejoins = rng.below(2) == 0;

        let mut snapshot_rng = SimRng::new(self.seed, "read snapshots");
        let limits = &mut self.sizes.read_snapshots;
        limits.count = snapshot_rng.pick(&[2, 4_096]);
        limits.lifetime = millis(snapshot_rng.pick(&[2_000, 300_000]));
        limits.bytes = snapshot_rng.pick(&[4_000, 1 << 20]);

        // Replacing a member takes long, because the leader first waits for the lost disk to come back.
        let duration = millis(SimRng::new(self.seed, "members").between(6_000, 16_000));
        self.fault_duration = self.fault_duration.max(duration);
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

    /// Draws a world whose members change only if a lost disk is replaced. Every other kind of world begins as such a world.
    pub fn draw_with_static_members(seed: u64) -> Self {
        let mut rng = SimRng::new(seed, "setup");
        let nodes = rng.pick(&[1, 2, 3, 3, 3, 3, 3, 3, 4, 5, 5, 6, 7]);
        let timing = draw_timing(&mut rng);

        // Total damage needs a record that every log has, with later records. That is rare if snapshots are frequent.
        let has_total_damage = SimRng::new(seed, "total damage").below(32) == 0;
        let max_raft_state = match rng.below(8) {
            _ if has_total_damage => None,
            0 => None,
            1 | 2 => Some(rng.between(1_000, 4_000)),
            _ => Some((1_000 << rng.below(12)).min(1 << 20)),
        };
        let segment_bytes: u64 = 16_384 << rng.below(7);
        let mut limits = draw_limits(&mut rng, segment_bytes);

        // The machines.
        let drift = rng.pick(&[0, 10, 200, 300]);
        let clock_rates = (0..nodes).map(|_| rng.between(1_000 - drift, 1_000 + drift)).collect();
        let sync_durations = (0..nodes).map(|_| rng.duration_between(millis(1) / 10, millis(10))).collect();
        let wake_delay_max =
            SimRng::new(seed, "threads").pick(&[WAKE_DELAY_MAX, WAKE_DELAY_MAX, WAKE_DELAY_MAX, millis(5)]);

        let mut sizes = draw_sizes(&mut rng, max_raft_state, &limits, segment_bytes);
        let usual_writes = sizes.writes_before_batching;
        sizes.writes_before_batching = SimRng::new(seed, "rounds").pick(&[1, 3, usual_writes, usual_writes]);

        // The clients.
        let mut load = Load::draw(&mut rng);
        load.is_open_loop = SimRng::new(seed, "open loop").below(8) == 0;
        if load.is_open_loop {
            load.pipeline = 1;
        }
        if load.filler_bytes_max > 1_000 {
            // A wiped disk must catch up within the recovery timeout.
            sizes.log.batch_bytes = sizes.log.batch_bytes.max(65_536);
        }

        let mut faults = EnabledFaults::draw(&mut rng);
        draw_client_crashes(seed, load.clients, &mut faults, &mut limits);

        // A log that is seldom compacted rarely needs new disk space.
        faults.full_disk &= max_raft_state.is_some_and(|bound| bound <= 16_000);

        // No disk may have lost the record before total damage removes it from all.
        faults.total_damage = has_total_damage;
        faults.disk_damage &= !has_total_damage;
        faults.directory_swap &= !has_total_damage;

        // A clock jump allows one campaign, and a leadership transfer would add another.
        faults.graceful_stop = nodes > 1 && !faults.clock_jump && SimRng::new(seed, "leaving").below(4) == 0;

        let net = draw_network(&mut rng, seed, nodes);
        let clock_offsets = (0..nodes).map(|_| rng.duration_between(millis(1), millis(86_400_000))).collect();

        // The fault phase is long enough for each kind of fault to come up.
        let kinds = enabled_fault_names(&faults, nodes).len() as u32;
        let time_for_all_kinds = faults.interval_max.unwrap_or_default() * kinds * 3 / 4;
        let fault_duration = millis(rng.between(2_500, 7_000)).max(time_for_all_kinds);

        Self {
            seed,
            nodes,
            old_logs: None,
            log_follows_map: false,
            coalesces_ticks: false,
            runs_recipes: false,
            ends_with_restore: false,
            operator: None,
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
            clock_rates,
            clock_offsets,
            sync_durations,
            read_slowdown: SimRng::new(seed, "slow reads").pick(&[1, 1, 10]),
            maintenance_slowdown: 1,
            wake_delay_max,
            fault_duration,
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

    /// Adds clients that have many calls in flight and pack them.
    pub(crate) fn with_packs(mut self) -> Self {
        let mut rng = SimRng::new(self.seed, "packs");
        self.pack_delay = Some(rng.duration_between(millis(1) / 10, millis(10)));
        (self.load.pipeline, self.load.is_open_loop) = (8, false);
        (self.load.clients, self.load.window) = (self.load.clients.max(2), self.load.window.max(16));
        self.limits.sessions = self.limits.sessions.max(self.load.clients as u32);
        self
    }
}

/// Draws whether an ordinary world has membership changes, as three in four do.
fn draws_changing_members(seed: u64) -> bool {
    matches!(SimRng::new(seed, "protocols").below(8), 1..=6)
}

/// Draws the heartbeat interval, and election timeouts that begin at four to eight heartbeats.
fn draw_timing(rng: &mut SimRng) -> Timing {
    let heartbeat = rng.pick(&[10, 20, 50, 50, 100]);
    let election_min = heartbeat * rng.between(4, 8);
    let election_max = election_min + rng.between(10, 2 * election_min);
    Timing {
        heartbeat: millis(heartbeat),
        election_min: millis(election_min),
        election_max: millis(election_max),
    }
}

/// Draws the limits that clients see.
fn draw_limits(rng: &mut SimRng, segment_bytes: u64) -> Limits {
    Limits {
        key_bytes: 64,
        // The largest entry must fit a segment.
        value_bytes: if segment_bytes < 32_768 { 8_192 } else { 16_384 },
        sessions: rng.pick(&[16, 64, 1_024]),
        session_ttl_ms: rng.pick(&[3_000, 10_000, 3_600_000, 3_600_000]),
        window: 1_024,
    }
}

/// Draws whether clients crash, and fits the limits of sessions to the sessions that clients abandon.
fn draw_client_crashes(seed: u64, clients: usize, faults: &mut EnabledFaults, limits: &mut Limits) {
    let mut rng = SimRng::new(seed, "clients die");
    faults.client_crash = rng.below(4) == 0;
    if faults.client_crash {
        // Barely enough sessions, so that a restarted client waits until its old session expires.
        limits.sessions = clients as u32 + rng.below(3) as u32;
        limits.session_ttl_ms = limits.session_ttl_ms.min(10_000);
    }

    // Late responses leave abandoned sessions too. A full session table must have a free place again within the
    // recovery timeout.
    if limits.sessions <= 16 {
        limits.session_ttl_ms = limits.session_ttl_ms.min(10_000);
    }
}

/// Draws the conditions of the network.
fn draw_network(rng: &mut SimRng, seed: u64, nodes: usize) -> NetworkConditions {
    let mut net = NetworkConditions::draw(rng);

    // Only messages between nodes are duplicated, so with a single node this fault could never take effect.
    if nodes == 1 {
        net.duplicated = 0;
    }

    let mut link_rng = SimRng::new(seed, "links");
    net.uneven = link_rng.below(4) == 0;
    net.broken = link_rng.pick(&[0, 0, 0, 0, 0, 0, 5, 50]);
    net
}

/// Draws a node's internal limits. Half of the worlds have production's limits, except for those of the log's files.
/// The others have limits small enough to be reached.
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

/// Draws the limits of a replica's inbox. One world in six has inboxes that are sometimes full. The largest input still
/// fits an empty inbox.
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
