//! A cluster that a test drives step by step: time, links, crashes, and each member's status.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raftmap::check::LinearizabilityCheckCounts;
use raftmap::kv::SessionId;
use raftmap::raft::{RaftStatus, RoleKind};
use raftmap::replica::machine::ReplicaInput;
use raftmap::server::io::inbox::InboxLimits;
use raftmap::server::start::sizes::NodeSizeLimits;
use raftmap::settings::{Limits, Timing};
use raftmap::storage::WalOptions;
use raftmap_sim::history;
use raftmap_sim::net::{LinkEnd, PartitionShape};
use raftmap_sim::rng::SimRng;
use raftmap_sim::script_observer::{ScriptObserver, Traffic};
use raftmap_sim::setup::{EnabledFaults, Load, NetworkConditions, Setup, WAKE_DELAY_MAX};
use raftmap_sim::world::World;

use super::commands::CommittedCommands;

pub(crate) const fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// The course's election timeout.
pub(crate) const ELECTION_TIMEOUT: Duration = millis(1_000);
/// How many times [`Lab::expect_one_leader`] polls for a leader, about half a second apart.
const LEADER_POLLS: u64 = 10;
/// The limit on a test's simulated time.
const TEST_MAX: Duration = Duration::from_secs(120);

/// A simulated cluster, and the commands that the test has submitted to it.
pub(crate) struct Lab {
    pub(crate) world: World,
    connected: Vec<bool>,
    pub(crate) rng: SimRng,
    /// The session of the test's commands, once it is open.
    pub(crate) session: Option<SessionId>,
    pub(crate) sequence: u64,
    pub(crate) requests: u64,
    /// For each request id, the sequence number of the request's command.
    pub(crate) sequence_by_request: BTreeMap<u64, u64>,
    /// The sequence numbers of the commands that append to [`KEY`](super::commands::KEY).
    pub(crate) tokens: BTreeSet<u64>,
    pub(crate) agreed: CommittedCommands,
}

/// The settings of a [`Lab`] that has not started yet.
pub(crate) struct LabBuilder {
    setup: Setup,
}

impl LabBuilder {
    /// A cluster of `nodes` members with production's timing and sizes, but small segments. The seed determines the latencies of
    /// the network and the disks.
    pub(crate) fn new(seed: u64, nodes: usize) -> Self {
        let mut rng = SimRng::new(seed, "lab");
        let mut setup = Setup::draw_with_static_members(seed);
        // One value must hold the tokens of the longest test: three commands every 10 ms for 14 seconds, at six bytes each.
        let limits = Limits { key_bytes: 64, value_bytes: 32 * 1_024, sessions: 1_024, ..Limits::default() };
        let payload_max = limits.proposal_bytes() as u32 + 1;
        let log = WalOptions { segment_bytes: 64 * 1_024, payload_max, spares: 2, batch_bytes: 4 << 20 };
        setup.nodes = nodes;
        setup.timing = Timing::default();
        setup.max_raft_state = None;
        setup.limits = limits;
        setup.inbox = InboxLimits::default();
        setup.sizes = NodeSizeLimits { log, ..NodeSizeLimits::new(None, payload_max) };
        setup.load =
            Load { clients: 0, pipeline: 0, abandon_per_mille: 0, deadline: millis(5_000), ..setup.load };
        setup.faults =
            EnabledFaults { kill: true, power_cut: true, torn_writes: true, ..EnabledFaults::none() };
        setup.net = NetworkConditions {
            delay: rng.duration_between(millis(1) / 20, millis(1)),
            jitter: millis(1) / 10,
            loss: 0,
            duplicated: 0,
            late: 0,
            broken: 0,
            uneven: false,
        };
        setup.clock_rates = vec![1_000; nodes];
        setup.clock_offsets = vec![Duration::ZERO; nodes];
        setup.sync_durations = (0..nodes).map(|_| rng.duration_between(millis(1) / 10, millis(3))).collect();
        setup.wake_delay_max = WAKE_DELAY_MAX;
        // The simulator must never end its fault phase by itself during a test.
        setup.fault_duration = TEST_MAX * 1_000;
        setup.planted_bug = None;
        Self { setup }
    }

    /// Bounds the log. No compacted entry stays in memory, so a member that missed one needs a snapshot.
    pub(crate) fn max_raft_state(mut self, bytes: u64) -> Self {
        self.setup.max_raft_state = Some(bytes);
        self.setup.sizes.tail_bytes = 0;
        self
    }

    /// Keeps as much of the log's tail in memory as production does, which `max_raft_state` has turned off.
    pub(crate) fn with_production_log_tail(mut self) -> Self {
        let Setup { max_raft_state, sizes, .. } = &mut self.setup;
        sizes.tail_bytes = NodeSizeLimits::new(*max_raft_state, sizes.log.payload_max).tail_bytes;
        self
    }

    /// Adds `clerks` simulated clients.
    pub(crate) fn with_clients(mut self, clerks: usize) -> Self {
        self.setup.load.clients = clerks;
        self.setup.load.window = 1_024;
        self
    }

    /// Uses the course's unreliable network: up to 26 ms of delay each way, and one message in ten lost. A client's message is
    /// lost together with its connection, because a live stream would retransmit it.
    pub(crate) fn unreliable(mut self) -> Self {
        self.setup.net = NetworkConditions {
            delay: Duration::ZERO,
            jitter: millis(26),
            loss: 100,
            broken: 100,
            ..self.setup.net
        };
        self
    }

    pub(crate) fn start(self) -> Lab {
        let Setup { seed, nodes, limits, .. } = self.setup;
        let mut world = World::new(self.setup);
        world.observer = Some(ScriptObserver::new(limits));
        world.clients.iter_mut().for_each(|client| client.stopped = true);
        let connected = vec![true; nodes];
        let rng = SimRng::new(seed, "script");
        Lab {
            world,
            connected,
            rng,
            session: None,
            sequence: 0,
            requests: 0,
            sequence_by_request: BTreeMap::new(),
            tokens: BTreeSet::new(),
            agreed: CommittedCommands::default(),
        }
    }
}

impl Lab {
    // ---- Time ----

    pub(crate) fn run_for(&mut self, time: Duration) {
        let until = self.world.now + time;
        while self.world.step_until(until) {}
        assert!(self.world.now < TEST_MAX, "the test takes longer than {TEST_MAX:?} of its own time");
    }

    /// Runs until `holds` is true, polling every 20 ms. Returns `false` if `time` passes first.
    pub(crate) fn becomes_true_within(
        &mut self,
        time: Duration,
        mut holds: impl FnMut(&mut Self) -> bool,
    ) -> bool {
        let until = self.world.now + time;
        while !holds(self) {
            if self.world.now >= until {
                return false;
            }
            self.run_for(millis(20));
        }
        true
    }

    // ---- Members ----

    pub(crate) fn member_count(&self) -> usize {
        self.connected.len()
    }

    pub(crate) fn member_indexes(&self) -> std::ops::Range<usize> {
        0..self.member_count()
    }

    /// The member `steps` after this one, wrapping around.
    pub(crate) fn member_after(&self, node_index: usize, steps: usize) -> usize {
        (node_index + steps) % self.member_count()
    }

    pub(crate) fn is_running(&self, node_index: usize) -> bool {
        self.world.nodes[node_index].process.is_some()
    }

    pub(crate) fn running_count(&self) -> usize {
        self.member_indexes().filter(|at| self.is_running(*at)).count()
    }

    pub(crate) fn stopped_members(&self) -> Vec<usize> {
        self.member_indexes().filter(|at| !self.is_running(*at)).collect()
    }

    pub(crate) fn status(&self, node_index: usize) -> Option<RaftStatus> {
        self.world.nodes[node_index].process.as_ref().map(|process| process.replica.raft().status())
    }

    /// Whether the member considers itself the leader.
    pub(crate) fn is_leader(&self, node_index: usize) -> bool {
        self.status(node_index).is_some_and(|status| status.role == RoleKind::Leader)
    }

    pub(crate) fn observer(&mut self) -> &mut ScriptObserver {
        self.world.observer.as_mut().expect("a lab has one")
    }

    pub(crate) fn traffic(&mut self) -> Traffic {
        self.observer().traffic
    }

    /// How often the simulator has hit the coverage mark `name`.
    pub(crate) fn mark_count(&self, name: &str) -> u64 {
        self.world.trace.marks.get(name).copied().unwrap_or(0)
    }

    // ---- Links ----

    pub(crate) fn is_connected(&self, node_index: usize) -> bool {
        self.connected[node_index]
    }

    pub(crate) fn connected_count(&self) -> usize {
        self.connected.iter().filter(|it| **it).count()
    }

    pub(crate) fn disconnect(&mut self, node_index: usize) {
        self.connected[node_index] = false;
        self.apply_connectivity();
    }

    pub(crate) fn connect(&mut self, node_index: usize) {
        self.connected[node_index] = true;
        self.apply_connectivity();
    }

    pub(crate) fn connect_all(&mut self) {
        self.connected.fill(true);
        self.apply_connectivity();
    }

    /// Cuts every link of the disconnected members, including those to clients.
    fn apply_connectivity(&mut self) {
        let mut cut = BTreeSet::new();
        let clients = 0..self.world.clients.len();
        for at in self.member_indexes().filter(|at| !self.connected[*at]) {
            let others = self.member_indexes().filter(|other| *other != at).map(LinkEnd::Node);
            for other in others.chain(clients.clone().map(LinkEnd::Client)) {
                cut.extend([(LinkEnd::Node(at), other), (other, LinkEnd::Node(at))]);
            }
        }
        self.set_cut_links(cut);
    }

    /// Cuts exactly these links. The simulator's check of the term allows for two more elections: members may lose their leader,
    /// and may find another.
    pub(crate) fn set_cut_links(&mut self, cut: BTreeSet<(LinkEnd, LinkEnd)>) {
        self.world.checker.election_budget += 2;
        self.world.links.set_cut_links(cut);
    }

    /// Members reach only those with the same flag. Clients reach all members.
    pub(crate) fn partition_by_flags(&mut self, part: &[bool]) {
        let pairs = self.member_indexes().flat_map(|from| self.member_indexes().map(move |to| (from, to)));
        let cut = pairs.filter(|(from, to)| part[*from] != part[*to]);
        let cut = cut.map(|(from, to)| (LinkEnd::Node(from), LinkEnd::Node(to))).collect();
        self.set_cut_links(cut);
    }

    /// Partitions the members in the given `shape`, often around the leader, and cuts some links between clerks and members.
    #[track_caller]
    pub(crate) fn partition_by_shape(&mut self, shape: PartitionShape) {
        let leader = self.world.leader().unwrap_or(0);
        let (nodes, clients) = (self.member_count(), self.world.clients.len());
        self.world.checker.election_budget += 2;
        self.world.links.heal_partitions();
        self.world.links.partition(shape, nodes, clients, leader, &mut self.rng);
        assert!(self.world.links.is_any_node_link_cut(), "{shape:?} cut nothing");
    }

    /// Switches to the course's reliable network: no message is lost or late from now on.
    pub(crate) fn make_network_reliable(&mut self) {
        let calm = NetworkConditions {
            delay: millis(1),
            jitter: millis(1),
            loss: 0,
            duplicated: 0,
            late: 0,
            broken: 0,
            uneven: false,
        };
        self.world.links.set_conditions(calm);
        self.observer().reply_delay_rng = None;
    }

    /// Delays two replies in three by 200 ms or more.
    pub(crate) fn reorder_replies(&mut self) {
        let rng = SimRng::new(self.world.setup.seed, "late replies");
        self.observer().reply_delay_rng = Some(rng);
    }

    // ---- Processes ----

    /// Crashes the member by a kill or a power cut, chosen at random.
    pub(crate) fn crash(&mut self, node_index: usize) {
        let crash = self.world.draw_crash();
        self.world.crash(node_index, crash);
    }

    /// Restarts the member, and reconnects it.
    pub(crate) fn restart(&mut self, node_index: usize) {
        self.world.start_node(node_index);
        self.connect(node_index);
    }

    pub(crate) fn crash_all(&mut self) {
        self.member_indexes().for_each(|at| self.crash(at));
    }

    pub(crate) fn restart_all(&mut self) {
        self.member_indexes().for_each(|at| self.restart(at));
    }

    /// Stops all members as SIGTERM would, which answers every waiting request, and ends their processes.
    pub(crate) fn stop_all(&mut self) {
        self.member_indexes().for_each(|at| self.world.push_input(at, ReplicaInput::Stop));
        self.run_for(millis(1));
        self.crash_all();
    }

    // ---- The members' status ----

    /// Waits for a leader among the connected members, and returns the one with the highest term. No term may have two leaders.
    #[track_caller]
    pub(crate) fn expect_one_leader(&mut self) -> usize {
        for _ in 0..LEADER_POLLS {
            let pause = self.rng.between(450, 550);
            self.run_for(millis(pause));
            let mut leaders: BTreeMap<_, usize> = BTreeMap::new();
            for at in self.member_indexes().filter(|at| self.connected[*at]) {
                let Some(status) = self.status(at).filter(|status| status.role == RoleKind::Leader) else {
                    continue;
                };
                let other = leaders.insert(status.term, at);
                assert!(other.is_none(), "{} has two leaders, {other:?} and {at}", status.term);
            }
            if let Some((_, at)) = leaders.last_key_value() {
                return *at;
            }
        }
        panic!("no leader in {LEADER_POLLS} looks");
    }

    #[track_caller]
    pub(crate) fn assert_no_leader(&self) {
        for at in self.member_indexes().filter(|at| self.connected[*at]) {
            let leads = self.status(at).is_some_and(|status| status.role == RoleKind::Leader);
            assert!(!leads, "{at} leads without a majority");
        }
    }

    /// The term of the connected members, which must agree.
    #[track_caller]
    pub(crate) fn expect_one_term(&self) -> u64 {
        let connected = self.member_indexes().filter(|at| self.connected[*at]);
        let terms: BTreeSet<u64> =
            connected.filter_map(|at| self.status(at)).map(|status| status.term.0).collect();
        assert_eq!(terms.len(), 1, "they are in terms {terms:?}");
        terms.into_iter().next().expect("one")
    }

    /// The largest Raft state of any running member: the bytes of its log after the snapshot, and of its hard state.
    pub(crate) fn raft_state_bytes(&self) -> u64 {
        self.member_indexes()
            .filter_map(|at| self.status(at))
            .map(|status| status.raft_state_bytes)
            .max()
            .expect("one runs")
    }

    /// Bytes of the largest snapshot on a disk.
    pub(crate) fn largest_snapshot_bytes(&self) -> u64 {
        let latest = |at: usize| {
            let disk = &self.world.nodes[at].disk;
            let files =
                disk.files().into_iter().filter(|path| path.extension().is_some_and(|it| it == "snap"));
            files.filter_map(|path| Some(disk.peek(&path)?.len() as u64)).max()
        };
        self.member_indexes().filter_map(latest).max().unwrap_or(0)
    }

    // ---- Final checks ----

    /// Restarts and reconnects all members, which must converge within five seconds. Then checks logs, disks, maps and the
    /// clients' history, and returns the number of checks.
    #[track_caller]
    pub(crate) fn converge_and_check(mut self) -> LinearizabilityCheckCounts {
        self.restart_all();
        self.make_network_reliable();
        let alike = self.becomes_true_within(millis(5_000), |lab| lab.have_members_converged());
        assert!(alike, "five seconds of peace, and they differ");
        self.check_commands();
        self.check_outcomes();
        self.world.check_final_state();
        let checks = history::checks_from_counts(|name| self.world.checked.get(name).copied().unwrap_or(0));
        // An inconclusive linearizability check does not count as passed.
        assert!(!checks.has_too_many_undecided(), "too many checks came to no end: {checks:?}");
        assert!(
            checks.total() > 0 || self.world.history.is_empty(),
            "clerks called, and nothing was checked"
        );
        checks
    }

    fn have_members_converged(&self) -> bool {
        let states: Option<Vec<RaftStatus>> = self.member_indexes().map(|at| self.status(at)).collect();
        let alike = |it: &RaftStatus, first: &RaftStatus| {
            (it.last, it.committed, it.applied) == (first.last, first.last.index, first.last.index)
        };
        let Some(states) = states else { return false };
        let quiet = self.world.clients.iter().all(|client| client.is_stopped_and_idle());
        quiet
            && states.iter().all(|it| alike(it, &states[0]))
            && states.iter().any(|it| it.role == RoleKind::Leader)
    }
}
