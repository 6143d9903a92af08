//! One world: nodes, clients, the network between them, and the event queue. Only queued events run, so equal seeds give equal
//! worlds.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use bytes::Bytes;
use raftmap::clerk::machine::ServerClusterInfo;
use raftmap::clerk::machine::ServerId;
use raftmap::storage::marks::drain_coverage_marks as take_marks;
use raftmap::storage::model::{FaultEffect, FsOperation, ModelFs, ScheduledFsFault};
use raftmap::storage::types::{DiskId, NodeId};
use raftmap::wire::client::Response;

use crate::checker::InvariantChecker;
use crate::client::Client;
use crate::damage::DirectorySwap;
use crate::faults;
use crate::features::Features;
use crate::final_checks::CatchUpProgress;
use crate::final_checks::RECOVERY_TIMEOUT;
use crate::history::RecordedCall;
use crate::members::AdminRequests;
use crate::model::Model;
use crate::nemesis::{FaultSchedule, InjectedFault};
use crate::net::{LinkEnd, Links};
use crate::node::{ClientConnections, EffectBuffer, SimNode};
use crate::operator::{ClusterLedger, OperatorStep};
use crate::peer_connections::Dial;
use crate::queue::EventQueue;
use crate::recipes::Recipe;
use crate::rng::SimRng;
use crate::script_observer::ScriptObserver;
use crate::setup::{PlantedBug, Setup};
use crate::shrink;
use crate::trace::{MarkCounts, Trace};
use crate::transfer::SimTransfer;
use crate::unanswered::UnansweredRequests;

/// A world with fewer answered calls is vacuous.
const ANSWERED_CALLS_MIN: u64 = 50;
/// A world with more events per simulated second has hung. The busiest worlds have a tenth as many.
const EVENTS_PER_SECOND_MAX: u64 = 200_000;

/// An event in the world's queue.
#[derive(Debug)]
pub enum Event {
    /// An event inside a node, by node index and process number. The event is dropped if that process has ended.
    Node(usize, u64, NodeEvent),
    /// A message between members, with the sender's disk id at the time of sending. The receiver's current process gets it.
    Peer {
        from: usize,
        process_number: u64,
        disk: DiskId,
        to: usize,
        bytes: Bytes,
    },
    /// A dial is answered or times out.
    DialFinished {
        from: usize,
        process_number: u64,
        dial: Dial,
        is_answered: bool,
    },
    /// A `PeerNote` arrives on the connection with this number.
    Note {
        to: usize,
        from: NodeId,
        number: u64,
    },
    Operator(OperatorStep),
    /// An administrator sends or retries a request.
    AdminRequest(u64),
    Request {
        connection: u64,
        bytes: Bytes,
    },
    /// A client's pack of requests is due to be sent.
    Pack {
        client: usize,
        connection: u64,
    },
    Response {
        connection: u64,
        response: Box<Response>,
        /// The node's cluster information when it sent the response.
        info: ServerClusterInfo,
    },
    Connected {
        client: usize,
        process_number: u64,
        server: ServerId,
        node: usize,
        ok: bool,
    },
    Disconnect {
        connection: u64,
    },
    SnapshotChunk(u64),
    IssueCall(usize),
    /// A client issues the next call of a recipe, unless it has restarted since.
    Recipe(usize, u64, Recipe),
    ClientTick(usize),
    Start(usize),
    Resume(usize, u64),
    Fault,
    /// A node in a crash loop crashes again, unless it has restarted since.
    CrashLoopCrash(usize, u64),
    /// A frozen clock resumes, unless its node has restarted since.
    UnfreezeClock(usize, u64),
    /// The nth attempt to replace a directory.
    SwapDirectory(usize, DirectorySwap, u32),
    /// A partition ends.
    HealLinks,
    /// One direction of a degraded link returns to normal.
    RestoreLink(usize, usize),
    HealDisk(usize),
    EndFailureAllowance(usize),
    EndFaults,
    StopClients,
    PollConvergence,
    /// Checks that no node serves. Holds the number of answered calls at the previous check.
    CheckAllHalted(Option<u64>),
}

impl Event {
    /// The numbers that identify the event in the trace. A message's bytes were hashed when it was sent.
    fn trace_numbers(&self) -> [u64; 3] {
        let pair = |kind: u64, a: usize, b: usize| [kind, a as u64, b as u64];
        match self {
            Self::Node(at, process_number, inner) => [inner.trace_number(), *at as u64, *process_number],
            Self::Peer { from, to, .. } => pair(20, *from, *to),
            Self::DialFinished { from, process_number, .. } => [43, *from as u64, *process_number],
            Self::Note { to, number, .. } => [46, *to as u64, *number],
            Self::Operator(_) => [47, 0, 0],
            Self::AdminRequest(number) => [44, *number, 0],
            Self::Request { connection, .. } => [21, *connection, 0],
            Self::Pack { connection, .. } => [60, *connection, 0],
            Self::Response { connection, response, .. } => [22, *connection, response.id],
            Self::Connected { client, node, ok, .. } => pair(23 + u64::from(*ok), *client, *node),
            Self::Disconnect { connection } => [25, *connection, 0],
            Self::SnapshotChunk(number) => [26, *number, 0],
            Self::Recipe(client, _, recipe) => pair(45, *client, recipe.trace_number()),
            Self::IssueCall(client) => pair(27, *client, 0),
            Self::ClientTick(client) => pair(28, *client, 0),
            Self::Start(at) => pair(29, *at, 0),
            Self::Resume(at, process_number) => [30, *at as u64, *process_number],
            Self::Fault => [31, 0, 0],
            Self::HealLinks => [32, 0, 0],
            Self::HealDisk(at) => pair(33, *at, 0),
            Self::EndFaults => [34, 0, 0],
            Self::StopClients => [35, 0, 0],
            Self::PollConvergence => [36, 0, 0],
            Self::EndFailureAllowance(at) => pair(39, *at, 0),
            Self::RestoreLink(from, to) => pair(40, *from, *to),
            Self::CheckAllHalted(before) => [41, before.unwrap_or(0), 0],
            Self::CrashLoopCrash(at, process_number) => [37, *at as u64, *process_number],
            Self::UnfreezeClock(at, process_number) => [42, *at as u64, *process_number],
            Self::SwapDirectory(at, what, tries) => {
                [38, *at as u64, (*what as u64) << 32 | u64::from(*tries)]
            }
        }
    }
}

impl NodeEvent {
    fn trace_number(self) -> u64 {
        match self {
            Self::Tick => 1,
            Self::Wake => 2,
            Self::Sync => 3,
            Self::SegmentMaintenance => 4,
            Self::Alarm => 5,
            Self::Job => 6,
            Self::ReadJob => 7,
            Self::PollPeers => 8,
            Self::TableJob(number) => 9 | number << 8,
        }
    }
}

/// An event inside a node's process.
#[derive(Clone, Copy, Debug)]
pub enum NodeEvent {
    Tick,
    Wake,
    Sync,
    SegmentMaintenance,
    Alarm,
    Job,
    ReadJob,
    /// The node closes idle peer connections, and dials the members that are due.
    PollPeers,
    /// The table job with this number runs, or reports its result.
    TableJob(u64),
}

/// One run of the simulation: all of its state, and its checkers.
pub struct World {
    pub setup: Setup,
    pub now: Duration,
    queue: EventQueue<Event>,
    events_handled: u64,
    pub nodes: Vec<SimNode>,
    /// Empty between replica steps, and kept to reuse its allocations.
    pub effect_buffer: EffectBuffer,
    pub clients: Vec<Client>,
    pub connections: ClientConnections,
    pub unanswered: UnansweredRequests,
    /// The number of connections between members so far.
    pub connections_made: u64,
    pub ledger: ClusterLedger,
    pub admin_requests: AdminRequests,
    pub links: Links,
    pub transfers: BTreeMap<u64, SimTransfer>,
    pub transfers_begun: u64,
    pub checker: InvariantChecker,
    /// The reference model of the map, in worlds whose clients run recipes.
    pub model: Option<Model>,
    pub trace: Trace,
    /// `Some` if a test script drives the world.
    pub observer: Option<ScriptObserver>,
    pub history: Vec<RecordedCall>,
    /// The latest version of each key that clients have seen.
    pub versions: BTreeMap<String, u64>,
    /// The number of calls that ended with a response.
    pub answered_calls: u64,
    pub checked: BTreeMap<&'static str, u64>,
    /// By client: the start time of its most recently answered call.
    pub last_answered_call_start: Vec<Duration>,
    pub scheduling_rng: SimRng,
    /// Draws the effects of crashes, and the seeds of copied disks.
    pub disk_rng: SimRng,
    /// Draws the durations of disk operations.
    pub latency_rng: SimRng,
    /// Draws the delays and failures of table jobs, and the damage to tables.
    pub table_rng: SimRng,
    pub damaged_tables: Vec<crate::table_damage::CorruptedTableFile>,
    /// Whether the quota may ever have followed disk space instead of memory, as it does once all voters can use tables.
    pub has_quota_by_disk: bool,
    /// The generator of the fault that is being injected. Each scheduled fault gets a new one.
    pub fault_rng: SimRng,
    /// Draws the later consequences of faults: restarts, crash loops, repairs.
    pub follow_up_rng: SimRng,
    pub fault_schedule: FaultSchedule,
    pub faults_ended_at: Option<Duration>,
    pub catch_up: CatchUpProgress,
    /// The minority of nodes that stays broken after the faults end.
    pub broken_nodes: BTreeSet<usize>,
    /// The start time of the latest write that was acknowledged to a client.
    pub last_write: Duration,
    /// A count of the events that may cause an election: faults, their ends, and crashes.
    pub election_budget: u64,
    pub is_finished: bool,
    /// Whether all nodes were healed once, in preparation for total damage.
    pub has_healed_before_total_damage: bool,
    /// Whether the world ended in total damage or without a quorum of its disks, which leaves no final state to check.
    pub halted: bool,
}

/// The result of a world that passed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WorldReport {
    pub features: Features,
    pub hash: u64,
    /// The number of events that were recorded in the trace.
    pub events: u64,
    /// The number of events that were taken from the queue.
    pub events_handled: u64,
    pub time: Duration,
    pub answered_calls: u64,
    pub marks: MarkCounts,
    /// The number of operations that each checker examined.
    pub checked: BTreeMap<&'static str, u64>,
    /// How often each enabled kind of fault took effect.
    pub faults: BTreeMap<String, u64>,
}

impl WorldReport {
    /// Whether the world is not vacuous: enough calls were answered, and every enabled kind of fault took effect.
    pub fn is_meaningful(&self) -> bool {
        !self.is_idle() && self.faults.values().all(|count| *count > 0)
    }

    /// Whether too few calls were answered.
    pub fn is_idle(&self) -> bool {
        self.answered_calls < ANSWERED_CALLS_MIN
    }
}

/// The result of a world that failed.
#[derive(Clone, Debug)]
pub struct WorldFailure {
    pub features: Features,
    /// The panic message.
    pub message: String,
    /// The latest events, the nodes and the setup, as text.
    pub diagnostics: String,
    pub at: Duration,
    /// The faults that were injected before the failure.
    pub injected: Vec<InjectedFault>,
}

impl WorldFailure {
    /// The message and the world's features, on one line.
    pub fn summary(&self) -> String {
        format!("{} (features: {})", self.message.replace('\n', " "), self.features)
    }
}

impl World {
    /// Runs the world of `setup` to its end.
    ///
    /// # Panics
    /// When a check fails. The setup, the latest events and the reason are printed.
    pub fn run(setup: Setup) -> WorldReport {
        Self::new(setup).run_to_end()
    }

    /// Like [`World::run`], but returns a failure instead of panicking.
    ///
    /// # Errors
    /// When a check fails.
    pub fn try_run(setup: Setup) -> Result<WorldReport, WorldFailure> {
        Self::new(setup).try_run_to_end()
    }

    /// Runs the remaining events, and then the final checks.
    ///
    /// # Panics
    /// As [`World::run`].
    pub fn run_to_end(mut self) -> WorldReport {
        self.try_run_to_end().unwrap_or_else(|failure| {
            eprintln!("{}", failure.diagnostics);
            panic!("{}", failure.message)
        })
    }

    /// Like [`World::run_to_end`], but returns a failure instead of panicking.
    ///
    /// # Errors
    /// When a check fails.
    pub fn try_run_to_end(&mut self) -> Result<WorldReport, WorldFailure> {
        let lived = catch_unwind(AssertUnwindSafe(|| {
            if let Some(plan) = self.setup.tight_disks.clone() {
                self.run_on_tight_disks(plan);
            }
            self.run_event_loop();
            match self.setup.checks_invariants {
                true if self.halted => self.check_linearizability(),
                true => self.check_final_state(),
                false if self.has_operator() => self.check_each_cluster_linearizable(),
                false => {}
            }
        }));
        lived.map(|()| self.report()).map_err(|payload| WorldFailure {
            features: self.setup.features(),
            message: panic_message(&*payload),
            diagnostics: self.diagnostics(),
            at: self.now,
            injected: self.fault_schedule.injected.clone(),
        })
    }

    pub fn run_event_loop(&mut self) {
        // The limit counts events instead of wall time, so that a hang is reproducible.
        let most = (self.setup.fault_duration * 3 + RECOVERY_TIMEOUT)
            .as_secs()
            .saturating_mul(EVENTS_PER_SECOND_MAX);
        while !self.is_finished {
            self.handle_next_event();
            assert!(self.events_handled <= most, "hung: {most} events and no end");
        }
    }

    /// Handles the next event and returns `true`, if one is due by `until`. Otherwise advances the time to `until`.
    pub fn step_until(&mut self, until: Duration) -> bool {
        let due = self.queue.next_due().is_some_and(|due| due <= until);
        if due {
            self.handle_next_event()
        } else {
            self.now = until
        }
        due
    }

    fn handle_next_event(&mut self) {
        if let Some((at, event)) = self.queue.pop() {
            self.now = at;
            self.events_handled += 1;
            self.trace.hash_event(at, event.trace_numbers());
            self.handle_event(event);
            take_marks(|name| self.trace.sometimes(name));
        }
    }

    fn report(&self) -> WorldReport {
        WorldReport {
            features: self.setup.features(),
            hash: self.trace.hash(),
            events: self.trace.events,
            events_handled: self.events_handled,
            time: self.now,
            answered_calls: self.answered_calls,
            marks: self.trace.marks.clone(),
            checked: self.checked.clone(),
            faults: self.faults_by_kind(),
        }
    }

    /// Every enabled kind of fault, and how often it took effect.
    fn faults_by_kind(&self) -> BTreeMap<String, u64> {
        let setup = &self.setup;
        let kinds = faults::enabled_fault_names(&setup.faults, setup.nodes).into_iter();
        let drawn = kinds.filter(|kind| {
            setup.faults.interval_max.is_some() && !setup.reduction.disabled_kinds.contains(kind)
        });
        let manners = faults::enabled_unscheduled_faults(&setup.faults, setup.nodes)
            .filter(|_| setup.faults.interval_max.is_some());
        let mut faults: BTreeMap<String, u64> =
            drawn.chain(manners.map(str::to_owned)).map(|kind| (kind, 0)).collect();
        for struck in self.fault_schedule.injected.iter().filter(|struck| struck.took_effect) {
            *faults.entry(struck.kind.clone()).or_default() += 1;
        }
        for (kind, marks) in faults::DELAYED_FAULT_MARKS {
            if let Some(count) = faults.get_mut(kind) {
                *count = marks.iter().filter_map(|mark| self.trace.marks.get(mark)).sum();
            }
        }
        let net = &setup.net;
        let links = [
            ("loss", net.loss, self.links.lost),
            ("doubled", net.duplicated, self.links.duplicated),
            ("late", net.late, self.links.late),
            ("broken", net.broken, self.links.broken),
        ];
        faults.extend(
            links
                .into_iter()
                .filter(|(_, parts, _)| *parts > 0)
                .map(|(kind, _, count)| (kind.to_owned(), count)),
        );
        faults
    }

    pub fn new(setup: Setup) -> Self {
        let seed = setup.seed;
        let nodes = (0..setup.nodes).map(|at| {
            let disk = ModelFs::new(SimRng::new(seed, &format!("disk {at}")).draw());
            let mut node = SimNode::new(
                setup.node_config(at),
                setup.sizes,
                disk,
                setup.clock_rates[at],
                setup.sync_durations[at],
            );
            node.inbox_bounds = setup.inbox;
            node.log_follows_map = setup.log_follows_map;
            node.no_lead = setup.no_lead_bits >> at & 1 == 1;
            (node.max_protocol, node.protocol_3_from_start) =
                (setup.protocols.max_protocol_of(at), setup.protocol_3_from_start);
            node.is_release_0_3 = setup.protocol_4_from_start == u64::MAX && at == 0;
            node.protocol_4_from_start =
                if setup.protocol_4_from_start == u64::MAX { 0 } else { setup.protocol_4_from_start };
            node.protocol_5_from_start = setup.protocol_5_from_start;
            node.sends_0_2_hello = setup.short_hello_bits >> at & 1 == 1;
            node.log_bound_rng = setup.varies_log_bound.then(|| SimRng::new(seed, &format!("bounds {at}")));
            node.has_page_cache = setup.has_page_cache();
            (node.table_rng, node.may_have_damaged_tables) = (setup.table_rng(at), setup.damages_tables());
            if let Some(plan) = &setup.tight_disks {
                plan.equip(&mut node);
            }
            node.clock_offset = setup.clock_offsets.get(at).copied().unwrap_or_default();
            if setup.planted_bug == Some(PlantedBug::LyingDisks) {
                let effect = FaultEffect::SyncLied(seed);
                node.disk.schedule_fault(ScheduledFsFault {
                    on: Some(FsOperation::SyncData),
                    after: 40,
                    effect,
                    lasting: true,
                });
            }
            node
        });
        let client = |at| Client::new(&setup, SimRng::new(seed, &format!("client {at}")));
        let mut world = Self {
            nodes: nodes.collect(),
            effect_buffer: EffectBuffer::default(),
            clients: (0..setup.load.clients).map(client).collect(),
            connections: ClientConnections::default(),
            unanswered: UnansweredRequests::default(),
            connections_made: 0,
            ledger: ClusterLedger::default(),
            admin_requests: AdminRequests::default(),
            links: Links::new(setup.net.clone(), SimRng::new(seed, "net"), SimRng::new(seed, "each link")),
            transfers: BTreeMap::new(),
            transfers_begun: 0,
            checker: InvariantChecker::default(),
            model: setup.runs_recipes.then(|| Model::new(setup.limits)),
            trace: Trace::default(),
            observer: None,
            history: Vec::new(),
            versions: BTreeMap::new(),
            answered_calls: 0,
            checked: BTreeMap::new(),
            last_answered_call_start: vec![Duration::ZERO; setup.load.clients],
            scheduling_rng: SimRng::new(seed, "schedule"),
            disk_rng: SimRng::new(seed, "disks"),
            latency_rng: SimRng::new(seed, "disk times"),
            table_rng: SimRng::new(seed, "table jobs"),
            damaged_tables: Vec::new(),
            has_quota_by_disk: false,
            fault_rng: SimRng::new(seed, "nemesis"),
            follow_up_rng: SimRng::new(seed, "aftermath"),
            fault_schedule: FaultSchedule::new(seed),
            faults_ended_at: None,
            catch_up: CatchUpProgress::default(),
            broken_nodes: BTreeSet::new(),
            last_write: Duration::ZERO,
            election_budget: 0,
            is_finished: false,
            has_healed_before_total_damage: false,
            halted: false,
            now: Duration::ZERO,
            queue: EventQueue::new(),
            events_handled: 0,
            setup,
        };
        // Discards the marks that an earlier world left on this thread.
        take_marks(|_| {});
        world.schedule_initial_events();
        world
    }

    fn schedule_initial_events(&mut self) {
        match self.has_operator() {
            true => self.deploy_cluster(),
            false => (0..self.nodes.len()).for_each(|at| self.schedule_at(Duration::ZERO, Event::Start(at))),
        }
        for client in 0..self.clients.len() {
            (0..self.setup.load.pipeline)
                .for_each(|_| self.schedule_at(Duration::ZERO, Event::IssueCall(client)));
            self.start_recipes(client);
        }
        if self.setup.faults.interval_max.is_some() {
            self.schedule_next_fault();
        }
        self.schedule_at(self.setup.fault_duration, Event::EndFaults);
    }

    pub fn schedule_at(&mut self, time: Duration, event: Event) {
        self.queue.push(time, event);
    }

    pub fn schedule_after(&mut self, time: Duration, event: Event) {
        self.schedule_at(self.now + time, event);
    }

    /// Unwraps the result of a check, and panics with its message if it failed.
    #[track_caller]
    pub fn expect_check<T>(&self, checked: Result<T, String>) -> T {
        checked.unwrap_or_else(|error| panic!("{error}"))
    }

    fn handle_event(&mut self, event: Event) {
        match event {
            Event::Node(at, process_number, inner) => {
                let event = Event::Node(at, process_number, inner);
                if self.nodes[at].process_number == process_number && self.nodes[at].process.is_some() {
                    self.run_or_defer_if_paused(at, event, |world| world.handle_node_event(at, inner));
                }
            }
            Event::Peer { from, process_number, .. }
                if process_number < self.nodes[from].directory_faults.first_valid_process => {}
            Event::Peer { from, process_number, disk, to, bytes } => {
                let event = Event::Peer { from, process_number, disk, to, bytes: bytes.clone() };
                self.run_or_defer_if_paused(to, event, |world| {
                    world.deliver_peer_message(from, process_number, disk, to, &bytes)
                });
            }
            Event::DialFinished { from, process_number, .. }
                if self.nodes[from].process_number != process_number => {}
            Event::DialFinished { from, process_number, dial, is_answered } => {
                let event = Event::DialFinished { from, process_number, dial: dial.clone(), is_answered };
                self.run_or_defer_if_paused(from, event, |world| {
                    world.on_dial_finished(from, dial, is_answered)
                });
            }
            Event::Note { to, from, number } => {
                self.run_or_defer_if_paused(to, Event::Note { to, from, number }, |world| {
                    world.deliver_note(to, from, number)
                });
            }
            Event::Operator(step) => self.operator_step(step),
            Event::AdminRequest(number) => self.retry_admin_request(number),
            Event::Request { connection, bytes } => {
                let Some(found) = self.connections.open.get(&connection).copied() else { return };
                if self.nodes[found.node].process_number == found.process_number {
                    let event = Event::Request { connection, bytes: bytes.clone() };
                    self.run_or_defer_if_paused(found.node, event, |world| {
                        world.deliver_client_frame(connection, found.node, &bytes)
                    });
                }
            }
            Event::Pack { client, connection } => self.send_pack(client, connection),
            Event::Response { connection, response, info } => {
                self.record_response_delivery(connection, &response);
                self.on_client_response(connection, *response, info);
            }
            Event::Connected { client, process_number, server, node, ok } => {
                self.on_client_connect_result(client, process_number, server, node, ok);
            }
            Event::Disconnect { connection } => self.on_client_disconnect(connection),
            Event::SnapshotChunk(number) => self.advance_snapshot_transfer(number),
            Event::Recipe(client, process_number, recipe) => {
                self.issue_recipe_call(client, process_number, recipe)
            }
            Event::IssueCall(client) => self.issue_random_call(client),
            Event::ClientTick(client) => self.client_tick(client),
            Event::Start(at) => self.start_node(at),
            Event::Resume(at, process_number) => self.resume_node(at, process_number),
            Event::Fault => self.inject_next_fault(),
            Event::CrashLoopCrash(at, process_number) => self.on_crash_loop_crash(at, process_number),
            Event::UnfreezeClock(at, process_number) => self.unfreeze_clock(at, process_number),
            Event::SwapDirectory(at, what, tries) => self.try_directory_swap(at, what, tries),
            Event::HealLinks => self.links.heal_partitions(),
            Event::RestoreLink(from, to) => self.links.restore_link(LinkEnd::Node(from), LinkEnd::Node(to)),
            Event::HealDisk(at) => self.heal_disk(at),
            Event::EndFailureAllowance(at) => self.maybe_end_failure_allowance(at),
            Event::EndFaults if self.needs_longer_fault_phase() => {
                self.schedule_after(Duration::from_secs(1), Event::EndFaults)
            }
            Event::EndFaults => self.end_faults(),
            Event::StopClients => self.clients.iter_mut().for_each(|client| client.stopped = true),
            Event::PollConvergence => self.poll_convergence(),
            Event::CheckAllHalted(before) => self.check_all_nodes_halted(before),
        }
    }

    /// Faults continue for up to three times as long, until each enabled kind has taken effect and clients have been served.
    /// Otherwise the world would prove nothing.
    fn needs_longer_fault_phase(&self) -> bool {
        let Setup { fault_duration: safety, reduction, .. } = &self.setup;
        let waits = |(kind, count): (&String, &u64)| {
            *count == 0 && !faults::FINAL_PHASE_FAULTS.contains(&kind.as_str())
        };
        reduction.until_ms.is_none()
            && self.now < *safety * 3
            && (self.answered_calls < ANSWERED_CALLS_MIN && !self.has_operator()
                || self.faults_by_kind().iter().any(waits))
    }

    /// Runs `act`, or defers the event while the process is paused. A node that is down drops the event.
    fn run_or_defer_if_paused(&mut self, node_index: usize, event: Event, act: impl FnOnce(&mut Self)) {
        match self.nodes[node_index].process.as_mut().map(|process| process.paused.as_mut()) {
            None => {}
            Some(Some(paused)) => paused.push(event),
            Some(None) => act(self),
        }
    }

    fn resume_node(&mut self, node_index: usize, number: u64) {
        if self.nodes[node_index].process_number != number || self.broken_nodes.contains(&node_index) {
            return;
        }
        let Some(process) = &mut self.nodes[node_index].process else { return };
        self.election_budget += 1;
        let mut missed = process.paused.take().unwrap_or_default();
        // A socket's buffer may have overflowed during the pause.
        if self.follow_up_rng.below(2) == 0 {
            missed.retain(|event| !matches!(event, Event::Peer { .. }));
        }
        self.trace.record_event(self.now, node_index, "goes on", missed.len() as u64, 0);
        missed.into_iter().for_each(|event| self.schedule_at(self.now, event));
    }
}

impl World {
    /// The latest events, the state of each node, and the setup, as text.
    fn diagnostics(&self) -> String {
        let mut story = self.trace.recent_events_text();
        for node in &self.nodes {
            let process = node.process.as_ref();
            let status = process.map(|process| (process.replica.raft().status(), process.replica.status()));
            let configuration = process.map(|process| process.replica.raft().configuration());
            story.push_str(&format!("{:?}, {configuration:?}\n{status:#?}\n", node.incarnation()));
            if self.has_operator() {
                story.push_str(&format!(
                    "machine {}: {:?} {:?} {:?}\n",
                    node.index(),
                    node.config.peers,
                    node.join,
                    node.volume
                ));
            }
        }
        let Self { setup, now, .. } = self;
        story += &format!("members: {}\n", self.admin_requests.log.join(", "));
        story += &format!("{setup:#?}\nat {now:?}, the world of seed {}\n", setup.seed);
        story += &format!("features: {}\n", setup.features());
        story
            + &shrink::replay_command_if_reproducible(setup)
                .map_or_else(String::new, |command| command + "\n")
    }
}

/// A world that a test drives prints its diagnostics on a panic. [`World::try_run`] returns them instead.
impl Drop for World {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.diagnostics());
        }
    }
}

fn panic_message(payload: &(dyn Any + Send)) -> String {
    let text = payload.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| payload.downcast_ref::<&str>().copied()).unwrap_or("a panic without a message").to_owned()
}
