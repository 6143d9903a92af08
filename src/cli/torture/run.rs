//! Drives one run of `raftmap torture` or `raftmap demo`, from starting the nodes to the finished report.
//!
//! [`TortureRun::run`] takes these steps:
//!
//! 1. It starts the node processes, bootstraps a cluster and connects the clients. With `--large` it also loads the
//!    *bulk*, filler data that makes the map outgrow the nodes' memory.
//! 2. It runs *cycles* until the time is up. In a cycle the clients work while faults are injected. Then the cluster is
//!    *healed* (all faults are undone), the clients stop, and the cluster and the clients' history are checked. A cycle
//!    that fails a check ends the run.
//! 3. It kills the nodes and verifies their data directories offline.
//! 4. It checks the *ledger*, the file with the history of all cycles, as `raftmap check` would.
//!
//! Four groups of clients take part. They reach the cluster through a `Clerk`, the client type of raftmap.
//!
//! - The *plain clients* (`clients`) read and write single keys. The record of their calls and responses is the
//!   *history*, which must be linearizable.
//! - The *recipes* (`workloads`) use transactions, watches and locks, as an application would.
//! - The *bulk writers* (`bulk`) keep changing the bulk, so that the nodes keep writing tables.
//! - The *auditor* (`audit`) reads every key of the history once more after a cycle.
//!
//! The *length* of a run or a cycle usually covers only the time in which faults are injected. For example, a run of
//! 120 s may have cycles of 35, 25, 30 and 30 s, and takes longer than 120 s because healing and checks come on top.
//!
//! `raftmap demo` differs in that its only faults are *periodic kills*, one node at a time at a fixed interval.

use std::fs::File;
use std::io::BufReader;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use raftmap::check::{LinearizabilityVerdict, OperationHistory};
use raftmap::lines;
use raftmap::storage::os::OsFs;
use raftmap::{Clerk, ConnectOptions};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::audit::{self, AuditClient, KEPT_CYCLES};
use super::bulk::{BulkWriterTasks, TortureBulkWriters};
use super::catalogue::{FaultKind, FaultVariant, OperatorMistake};
use super::clients::{ClientCycleResult, TortureClient, TortureSharedState, torture_cycle_of_key};
use super::cluster::nodes::NodeProcesses;
use super::faults::{Crowding, FaultInjector};
use super::invariants::WorkloadObservations;
use super::ledger::{HistoryLedger, HistoryLedgerThread};
use super::network::FaultyNetwork;
use super::operator::OperatorMistakeRunner;
use super::plan::{FaultPlan, PlannedFault};
use super::report::{ACKED_OPERATIONS_PER_CYCLE_MIN, TortureReport};
use super::settings::{
    CLUSTER_SETTLE_TIMEOUT, LARGE_MAP_DISK_QUOTA, TORTURE_SERVE_ARGS, large_map_serve_args,
};
use super::stats::{Problem, TortureStats};
use super::workloads::CoordinationWorkloads;
use crate::cli::exit::chain;

/// How long the report waits for the killed nodes to exit. A node that is blocked in disk I/O exits only when the I/O
/// returns.
const KILL_TIMEOUT: Duration = Duration::from_secs(1);

/// The most operations for which the ledger is checked as a whole. A longer ledger is checked cycle by cycle, because
/// each operation takes a few hundred bytes of memory.
const WHOLE_HISTORY_CHECK_OPERATIONS_MAX: u64 = 5_000_000;

/// The task that runs the recipes of one cycle, and returns what they have observed.
type RecipeTask = JoinHandle<Result<WorkloadObservations, Problem>>;

/// The parameters of a run that do not appear in its report.
pub(crate) struct TortureParameters {
    /// The directory that holds the nodes' data directories and log files.
    pub(crate) dir: PathBuf,
    /// The length of the run: the total time for which faults are injected while the clients work.
    pub(crate) run_length: Duration,
    /// The interval between kills, if periodic kills are the only faults. The checks then count towards the length of
    /// the run. With `None`, the requested kinds of faults are injected, and the checks take extra time.
    pub(crate) kill_every: Option<Duration>,
    /// The ledger's path, if the whole ledger is to be checked at the end.
    pub(crate) ledger_path: Option<PathBuf>,
    /// The size of each node's disk in bytes, for a run with `--large`. `None` selects the default size.
    pub(crate) disk_quota: Option<u64>,
}

impl TortureParameters {
    /// Returns the size of each node's disk in a run with `--large`.
    fn large_disk_bytes(&self) -> u64 {
        self.disk_quota.unwrap_or(LARGE_MAP_DISK_QUOTA)
    }
}

/// A run in progress.
pub(crate) struct TortureRun {
    parameters: TortureParameters,
    /// The clock, flags and counters that the run shares with its clients.
    shared: Arc<TortureSharedState>,
    /// The ledger's handle and its writer thread. `None` once the run has started and has given the handle to its
    /// clients.
    ledger: Option<(HistoryLedger, HistoryLedgerThread)>,
    /// The requested parameters, and the results so far.
    report: TortureReport,
    /// Receives the name of a signal that asks the run to end early.
    stop: watch::Receiver<Option<&'static str>>,
    /// The time at which the run was created.
    begun: Instant,
    /// The node processes, or `None` before they are set up.
    nodes: Option<NodeProcesses>,
    /// The network between the nodes, or `None` until the cluster is bootstrapped.
    network: Option<FaultyNetwork>,
}

/// The clients and the fault plan, which carry over from one cycle to the next.
struct TortureWorkload {
    shared: Arc<TortureSharedState>,
    /// The plain clients. The list is empty during a cycle, when each client has moved into its own task.
    clients: Vec<TortureClient>,
    /// The connections that the recipes use for transactions, mirrors and locks.
    recipe_clerks: [Clerk; 2],
    /// The client that reads all keys after each cycle.
    auditor: AuditClient,
    /// The bulk writers of a run with `--large`. `None` during a cycle, when they have moved into their tasks.
    bulk: Option<TortureBulkWriters>,
    /// The source of each cycle's faults and length.
    plan: FaultPlan,
}

/// The result of the checks on the healed cluster after a cycle.
struct CycleAudit {
    /// Whether the cluster has reached one leader and equal replicas in time.
    is_settled: bool,
    /// The verdict of the linearizability checkers on the cycle's history.
    verdict: LinearizabilityVerdict,
}

impl TortureRun {
    /// Creates a run and starts its clock. `report` holds the requested parameters, and no results yet.
    pub(crate) fn new(
        report: TortureReport,
        parameters: TortureParameters,
        ledger: (HistoryLedger, HistoryLedgerThread),
        stop: watch::Receiver<Option<&'static str>>,
    ) -> Self {
        let shared = TortureSharedState::new();
        let begun = Instant::now();
        Self { parameters, shared, ledger: Some(ledger), report, stop, begun, nodes: None, network: None }
    }

    /// Executes the run. An error ends it and is recorded in the report.
    pub(crate) async fn run(&mut self) {
        match self.run_phases().await {
            Ok(()) => self.report.complete = true,
            Err(problem) => self.report.stats.add_problem(problem),
        }
    }

    /// Kills all nodes and returns the report, even if the run was cancelled.
    pub(crate) async fn kill_nodes_and_report(mut self) -> TortureReport {
        self.shared.status_line.clear();
        if let Some(nodes) = &mut self.nodes {
            let _killed_on_drop = tokio::time::timeout(KILL_TIMEOUT, nodes.kill_all()).await;
        }

        self.report.ran = self.begun.elapsed();
        if let Some(network) = &self.network {
            self.report.datagrams = network.counts();
        }
        self.report
    }

    /// Sets up the cluster and the clients, runs all cycles, and makes the final checks.
    async fn run_phases(&mut self) -> Result<(), Problem> {
        let (ledger, ledger_thread) = self.ledger.take().unwrap_or_default();
        self.start_cluster().await?;
        let workload = self.prepare_workload(ledger).await?;
        let cycles_result = self.run_cycles(workload).await;

        // The final checks run even after a failed cycle. The ledger's thread can end now, because the clients have
        // been dropped.
        self.shared.status_line.show("checking");
        let ledger_result = join_ledger_writer_thread(ledger_thread).await;
        self.report.stats.audited = self.shared.audited.load(Ordering::Relaxed);
        self.verify_directories().await;
        self.recheck_ledger().await;
        cycles_result.and(ledger_result)
    }

    /// Sets up the nodes and the network between them, and bootstraps the cluster.
    async fn start_cluster(&mut self) -> Result<(), Problem> {
        let seed = self.report.seed;
        self.shared.status_line.show(&format!("starting {} nodes", self.report.nodes));

        let nodes = NodeProcesses::new(&self.parameters.dir, self.report.nodes)
            .map_err(|error| cannot_start(&error))?;
        let nodes = if self.report.is_large {
            let disk_quota = self.parameters.large_disk_bytes().to_string();
            nodes.with_extra_serve_args(&large_map_serve_args(&disk_quota)).with_memory_limits(seed)
        } else {
            nodes.with_extra_serve_args(&TORTURE_SERVE_ARGS)
        };
        let nodes = self.nodes.insert(nodes);

        // Only network faults need relays between the nodes.
        let network = if self.report.fault_kinds.contains(&FaultKind::Partition) {
            FaultyNetwork::with_relays(nodes, seed).await.map_err(|error| cannot_start(&error))?
        } else {
            FaultyNetwork::direct()
        };

        let leader = bootstrap_cluster(nodes, &mut self.report, CLUSTER_SETTLE_TIMEOUT).await?;
        self.shared
            .print_event(&format!("node {leader} leads; seed {seed}, in {}", self.parameters.dir.display()));
        self.network = Some(network);
        Ok(())
    }

    /// Creates the fault plan, connects the clients to the running cluster, and loads the bulk if the run has one.
    async fn prepare_workload(&mut self, ledger: HistoryLedger) -> Result<TortureWorkload, Problem> {
        let (Some(nodes), Some(network)) = (&self.nodes, &self.network) else {
            return Err("the nodes are not running".into());
        };

        let seed = self.report.seed;
        let plan = match self.parameters.kill_every {
            Some(every) => FaultPlan::periodic_kills(seed, nodes.ids(), every),
            None => FaultPlan::new(seed, nodes.ids(), &self.report.fault_kinds),
        };

        let addresses = network.addresses(nodes);
        let mut workload = build_workload(&self.report, plan, self.shared.clone(), &addresses, ledger)
            .map_err(|error| cannot_start(&error))?;

        if self.report.is_large {
            self.shared.status_line.show("making the map outgrow the nodes' memory");
            let clerk = Clerk::connect(&addresses, &ConnectOptions::default())
                .map_err(|error| cannot_start(&error))?;
            let disk_quota = self.parameters.large_disk_bytes();
            workload.bulk = Some(TortureBulkWriters::load(&clerk, seed, disk_quota, &self.shared).await?);
            self.report.stats.tables.sample_counters(nodes).await;
        }
        Ok(workload)
    }

    /// Runs cycles until the time is up, a cycle fails, or a stop is requested.
    async fn run_cycles(&mut self, mut workload: TortureWorkload) -> Result<(), Problem> {
        let begun = Instant::now();
        let mut left = self.parameters.run_length;
        for cycle in 1.. {
            let (planned_faults, length) = workload.plan.draw_next_cycle(left);
            self.run_cycle(&mut workload, cycle, planned_faults, length, left).await?;

            // Usually only the cycle's length is deducted. The demo must end on time, and a cycle with only operator
            // mistakes has a length of 0, so these two go by the clock instead.
            left = if self.parameters.kill_every.is_some() || workload.plan.has_only_mistakes() {
                self.parameters.run_length.saturating_sub(begun.elapsed())
            } else {
                left.saturating_sub(length)
            };

            if let Some(why) = *self.stop.borrow() {
                return Err(format!("stopped by {why} after {} s", self.begun.elapsed().as_secs()));
            }
            if left.is_zero() {
                break;
            }
            workload.auditor.delete_old_cycles().await?;
        }

        // Close the clients' sessions concurrently.
        let closing: Vec<_> =
            workload.clients.into_iter().map(|client| tokio::spawn(client.close())).collect();
        for closed in closing {
            closed.await.map_err(|error| format!("a client ended early: {error}"))?;
        }
        Ok(())
    }

    /// Runs the cycle with the number `cycle`: injects faults under load for `length`, heals them, and checks the
    /// result. `left` is the time that remained of the run before this cycle.
    ///
    /// A failed check does not skip the other checks, because a majority may still be healthy and the clients' history
    /// is still worth checking.
    async fn run_cycle(
        &mut self,
        workload: &mut TortureWorkload,
        cycle: u64,
        planned_faults: Vec<PlannedFault>,
        length: Duration,
        left: Duration,
    ) -> Result<(), Problem> {
        // Start the clients.
        let client_tasks = workload.start_clients(cycle, CLUSTER_SETTLE_TIMEOUT);
        let bulk_tasks = workload.bulk.take().map(TortureBulkWriters::spawn_all);
        let begun = Instant::now();
        let recipe_task = self.spawn_recipes(&workload.recipe_clerks, cycle);

        // Inject and heal the faults.
        let mistakes = workload.plan.next_mistakes();
        let healed = self.inject_with_progress(cycle, mistakes, planned_faults, length, left).await;

        // Stop the clients, and check what they have seen.
        self.shared.stop_clients();
        let healed_at = Instant::now();
        self.shared.status_line.show("healed; resolving unknown outcomes and checking");
        self.report.stats.load += begun.elapsed().min(length);
        let is_healed = self.report.stats.record_result(healed);
        let history = workload.join_clients(client_tasks).await?;

        let recipes_result = self.check_observations(recipe_task).await;
        let recipes_passed = self.report.stats.record_result(recipes_result);
        let bulk_result = self.check_bulk_writers(bulk_tasks, workload).await;
        let bulk_passed = self.report.stats.record_result(bulk_result);

        // Check the cluster and the history.
        let acknowledged = self.count_cycle_operations(&history);
        let CycleAudit { is_settled, verdict } =
            self.audit_cycle(&mut workload.auditor, history, healed_at).await?;
        self.shared
            .print_event(&format!("cycle {cycle}: {acknowledged} operations, {}", verdict_text(&verdict)));

        if is_healed && recipes_passed && bulk_passed && is_settled && verdict.is_clean() {
            Ok(())
        } else {
            Err(format!("cycle {cycle} failed its checks"))
        }
    }

    /// Starts the task of the recipes for `cycle`. Returns `None` in a run with periodic kills, which has no recipes.
    fn spawn_recipes(&self, clerks: &[Clerk; 2], cycle: u64) -> Option<RecipeTask> {
        if self.parameters.kill_every.is_some() {
            return None;
        }

        let recipes = CoordinationWorkloads::new(clerks, cycle, self.shared.clone(), CLUSTER_SETTLE_TIMEOUT);
        Some(tokio::spawn(recipes.work(self.report.seed ^ cycle)))
    }

    /// Runs [`Self::inject_and_heal`], and shows the run's progress meanwhile. `left` is the time that remained of the
    /// run before this cycle.
    async fn inject_with_progress(
        &mut self,
        cycle: u64,
        mistakes: Vec<(OperatorMistake, Vec<u64>)>,
        planned_faults: Vec<PlannedFault>,
        length: Duration,
        left: Duration,
    ) -> Result<(), Problem> {
        let shared = self.shared.clone();
        let run_length = self.parameters.run_length;
        let has_periodic_kills = self.parameters.kill_every.is_some();

        // With periodic kills the clients can stop on time. Other runs need writes during healing, or a node would
        // never notice a full disk.
        let stop_clients_on_time = async {
            tokio::time::sleep(length).await;
            if has_periodic_kills {
                shared.stop_clients();
            }
            std::future::pending().await
        };

        // Only the first future completes. The other two run alongside it.
        tokio::select! {
            healed = self.inject_and_heal(cycle, mistakes, planned_faults, length) => healed,
            never = shared.show_throughput(run_length.saturating_sub(left), run_length) => never,
            never = stop_clients_on_time => never,
        }
    }

    /// Injects the faults of one cycle, and heals them, even if a stop is requested before they are done.
    ///
    /// The operator `mistakes` come first, one at a time. Each is a script that mishandles the nodes, with a list of
    /// all node ids from whose front it takes its victims. The `planned_faults` follow, and take `length` together.
    async fn inject_and_heal(
        &mut self,
        cycle: u64,
        mistakes: Vec<(OperatorMistake, Vec<u64>)>,
        planned_faults: Vec<PlannedFault>,
        length: Duration,
    ) -> Result<(), Problem> {
        let peer_flags = self.report.peer_flags;

        // With `--large`, the `disk` fault includes *crowding*: a simulated program keeps changing the disks' free
        // space.
        let crowds_disks = self.report.is_large && self.report.fault_kinds.contains(&FaultKind::Disk);
        let disk_bytes = self.parameters.large_disk_bytes();
        let crowding = Crowding::new(self.report.seed, cycle, disk_bytes);

        let (nodes, network, stats) = split_borrows(&mut self.nodes, &mut self.network, &mut self.report)?;

        for (mistake, order) in mistakes {
            if self.stop.borrow().is_some() {
                break;
            }

            // A machine may have been replaced since the command lines were written.
            for id in nodes.ids() {
                network.set_addresses_of(nodes, id);
            }
            let played =
                OperatorMistakeRunner::new(nodes, &self.shared, stats, peer_flags, CLUSTER_SETTLE_TIMEOUT)
                    .inject_and_revert(mistake, &order)
                    .await;
            played.map_err(|problem| format!("{}: {problem}", FaultVariant::Operator(mistake)))?;
        }

        let mut faults = FaultInjector::new(nodes, network, &self.shared, stats);
        if crowds_disks {
            faults.begin_crowding(crowding);
        }

        // Heal even after an error, so that the checks that follow find a running cluster.
        let injected = faults.run(planned_faults, length, &mut self.stop).await;
        injected.and(faults.heal().await)
    }

    /// Waits for the task of the recipes, if the run has one, and checks what the recipes have observed.
    async fn check_observations(&mut self, recipes: Option<RecipeTask>) -> Result<(), Problem> {
        let Some(recipes) = recipes else { return Ok(()) };
        let observations = recipes.await.map_err(|error| format!("a client ended early: {error}"))??;

        for (name, size) in observations.counts_by_name() {
            *self.report.stats.recipes.entry(name).or_default() += size;
        }
        observations.check()
    }

    /// Waits for the bulk writers, if the run has any, and checks all of their keys. Then hands the writers back to
    /// `workload` for the next cycle.
    async fn check_bulk_writers(
        &mut self,
        tasks: Option<BulkWriterTasks>,
        workload: &mut TortureWorkload,
    ) -> Result<(), Problem> {
        let Some(tasks) = tasks else { return Ok(()) };
        let mut bulk = tasks.join_all().await?;
        bulk.audit(&mut self.report.stats.tables).await?;
        workload.bulk = Some(bulk);
        Ok(())
    }

    /// Adds a cycle's operations to the statistics, and returns how many of them were acknowledged.
    fn count_cycle_operations(&mut self, history: &OperationHistory) -> u64 {
        let stats = &mut self.report.stats;
        let before = stats.acknowledged_operation_count();
        stats.count_operations(history);
        stats.unresolved = self.shared.unresolved.load(Ordering::Relaxed);

        let acknowledged = stats.acknowledged_operation_count() - before;
        stats.idle_cycles += u64::from(acknowledged < ACKED_OPERATIONS_PER_CYCLE_MIN);
        acknowledged
    }

    /// Checks the healed cluster, the cycle's history and the nodes' resource bounds. `healed_at` is the time at which
    /// healing ended.
    async fn audit_cycle(
        &mut self,
        auditor: &mut AuditClient,
        history: OperationHistory,
        healed_at: Instant,
    ) -> Result<CycleAudit, Problem> {
        let (nodes, _, stats) = split_borrows(&mut self.nodes, &mut self.network, &mut self.report)?;

        let settled = audit::wait_until_cluster_converges(nodes, CLUSTER_SETTLE_TIMEOUT, stats).await;
        let is_settled = stats.record_result(settled);
        if is_settled {
            stats.converged.push(healed_at.elapsed());
        }

        let verdict = auditor.audit(history, stats).await?;
        stats.record_verdict(&verdict);
        audit::check_resource_bounds(nodes, auditor.map_bytes_upper_bound(), CLUSTER_SETTLE_TIMEOUT, stats)
            .await?;

        // Record how much the nodes have used their optimized write paths. A restart resets a node's counters, so keep
        // the highest sum.
        stats.write_batches = stats.write_batches.max(nodes.counter_sum("node_write_batches").await);
        stats.span_transactions =
            stats.span_transactions.max(nodes.counter_sum("node_span_transactions").await);
        stats.turn_commits = stats.turn_commits.max(nodes.counter_sum("node_turn_commits").await);

        // With `--large`, count the cycles in which a replica in memory has proved equal to a replica in tables.
        if nodes.have_memory_limits() {
            let with_tables = stats.tables.sample_counters(nodes).await;
            let only_some_have_tables = (1..nodes.running_count()).contains(&with_tables);
            if is_settled && only_some_have_tables {
                stats.tables.mixed_cycles += 1;
            }
        }

        stats.cycles += 1;
        Ok(CycleAudit { is_settled, verdict })
    }

    /// Checks the whole run again from the ledger file. This finds inconsistencies across cycles, and operations that
    /// are missing from the file.
    async fn recheck_ledger(&mut self) {
        let Some(path) = self.parameters.ledger_path.clone() else { return };
        let stats = &mut self.report.stats;
        let at_once = stats.operations() <= WHOLE_HISTORY_CHECK_OPERATIONS_MAX;

        match tokio::task::spawn_blocking(move || check_ledger_file(&path, at_once)).await {
            Ok(Ok(verdict)) => stats.record_ledger_verdict(&verdict),
            Ok(Err(problem)) => stats.add_problem(problem),
            Err(error) => stats.add_problem(format!("the check of the ledger ended early: {error}")),
        }
    }

    /// Kills all nodes and verifies their data directories offline.
    async fn verify_directories(&mut self) {
        let Some(nodes) = &mut self.nodes else { return };
        nodes.kill_all().await;

        for id in nodes.ids() {
            let dir = nodes.directory(id);
            let verifying = tokio::task::spawn_blocking(move || raftmap::storage::verify(OsFs, &dir, |_| {}));
            match verifying.await.map_err(|error| error.to_string()) {
                Ok(Ok(_)) => self.report.stats.verified += 1,
                Ok(Err(error)) => self.report.stats.add_problem(format!("node {id}: {}", chain(&error))),
                Err(error) => self.report.stats.add_problem(format!("node {id}: cannot verify: {error}")),
            }
        }
    }
}

/// Describes an error that keeps the run from starting.
fn cannot_start(error: &dyn std::error::Error) -> Problem {
    format!("cannot start: {}", chain(error))
}

/// Starts all nodes with `report.peer_flags`, bootstraps the cluster, and returns the id of the first leader.
/// `limit` is the timeout of each wait.
async fn bootstrap_cluster(
    nodes: &mut NodeProcesses,
    report: &mut TortureReport,
    limit: Duration,
) -> Result<u64, Problem> {
    nodes.set_peer_flags(&nodes.ids(), report.peer_flags);
    for id in nodes.ids() {
        nodes.start(id).map_err(|error| format!("cannot start node {id}: {error}"))?;
    }

    // If `init` fails because a node has exited, the exit is the better explanation.
    if let Err(error) = nodes.init(limit).await {
        return Err(match nodes.take_unexpected_exit() {
            Some(exit) => exit.message,
            None => format!("init: {}", chain(&error)),
        });
    }

    let leader = audit::wait_for_leader(nodes, limit).await?;
    audit::check_one_cluster_id(nodes, &[], &mut report.stats).await?;
    Ok(leader)
}

/// Reads the ledger file and checks it for linearizability: as one history if `at_once` is set, or else cycle by cycle.
fn check_ledger_file(ledger: &Path, at_once: bool) -> Result<LinearizabilityVerdict, Problem> {
    let cannot = |error: &dyn std::fmt::Display| format!("the ledger {}: {error}", ledger.display());
    let file = BufReader::new(File::open(ledger).map_err(|error| cannot(&error))?);

    // The ledger is split into parts, and each part is checked as one history. Each key belongs to one cycle, so a part
    // per cycle omits only the comparison of log indexes across cycles.
    let part = |key: &[u8]| if at_once { 0 } else { torture_cycle_of_key(key) };
    let mut verdict = LinearizabilityVerdict::default();
    lines::read_partitioned_history(file, part, KEPT_CYCLES, |history| {
        verdict += raftmap::check::run_linearizability_checkers(&history)
    })
    .map_err(|error| cannot(&error))?;
    Ok(verdict)
}

fn verdict_text(verdict: &LinearizabilityVerdict) -> &'static str {
    if verdict.is_clean() { "nothing is wrong" } else { "SOMETHING IS WRONG" }
}

/// Borrows the nodes, the network and the statistics of a run separately, so that the run's other fields stay usable.
/// Fails if the nodes or the network are not set up yet.
fn split_borrows<'a>(
    nodes: &'a mut Option<NodeProcesses>,
    network: &'a mut Option<FaultyNetwork>,
    report: &'a mut TortureReport,
) -> Result<(&'a mut NodeProcesses, &'a mut FaultyNetwork, &'a mut TortureStats), Problem> {
    match (nodes, network) {
        (Some(nodes), Some(network)) => Ok((nodes, network, &mut report.stats)),
        _ => Err("the nodes are not running".into()),
    }
}

impl TortureWorkload {
    /// Starts a task for each plain client, which works on the keys of `cycle`. `timeout` limits how long a stopped
    /// client tries to learn the outcome of its last write.
    fn start_clients(&mut self, cycle: u64, timeout: Duration) -> Vec<JoinHandle<ClientCycleResult>> {
        self.shared.begin_cycle();
        self.clients.drain(..).map(|client| tokio::spawn(client.work(cycle, timeout))).collect()
    }

    /// Waits for the plain clients, which must have been told to stop, and returns their merged history.
    async fn join_clients(
        &mut self,
        tasks: Vec<JoinHandle<ClientCycleResult>>,
    ) -> Result<OperationHistory, Problem> {
        let mut history = OperationHistory::default();
        for task in tasks {
            let ClientCycleResult { client, history: client_history, ledger_result } =
                task.await.map_err(|error| format!("a client ended early: {error}"))?;
            self.clients.push(client);
            history.extend(client_history);
            ledger_result.map_err(audit::ledger_problem)?;
        }
        Ok(history)
    }
}

/// Connects the plain clients, the auditor and the recipes to the nodes at `addresses`.
fn build_workload(
    report: &TortureReport,
    plan: FaultPlan,
    shared: Arc<TortureSharedState>,
    addresses: &[SocketAddr],
    ledger: HistoryLedger,
) -> Result<TortureWorkload, raftmap::errors::ConnectError> {
    let seed = report.seed;
    let clerk = || Clerk::connect(addresses, &ConnectOptions::default());
    let count = u32::try_from(report.clients).unwrap_or(u32::MAX);

    // Only the concurrent writes of one `Clerk` travel as write batches, so the second half of the clients share one.
    let common = clerk()?;
    let client = |id| {
        let clerk = if id > count / 2 { common.clone() } else { clerk()? };
        Ok(TortureClient::new(id, seed, clerk, shared.clone(), ledger.clone()))
    };
    let clients = (1..=count).map(client).collect::<Result<_, raftmap::errors::ConnectError>>()?;

    let auditor = AuditClient::new(count + 1, clerk()?, shared.clone(), ledger.clone());
    Ok(TortureWorkload { shared, clients, recipe_clerks: [clerk()?, clerk()?], auditor, bulk: None, plan })
}

/// Waits until the ledger's thread has written and synced all lines. Every handle of the ledger must have been dropped.
async fn join_ledger_writer_thread(thread: HistoryLedgerThread) -> Result<(), Problem> {
    let finished = tokio::task::spawn_blocking(|| thread.finish()).await;
    finished
        .map_err(|error| error.to_string())?
        .map_err(|error| format!("the ledger cannot be written: {error}"))
}

#[cfg(test)]
mod tests {
    use raftmap::check::{Call, KeyId, Operation, Outcome, Reply, ValueFingerprint};

    use super::*;
    use crate::cli::torture::clients::cycle_key_prefix;

    /// A ledger in which each cycle puts, reads, and later removes its key; in one of them the read misses
    /// the put.
    fn ledger(dir: &Path, cycles: u64, stale: u64) -> PathBuf {
        let line = |cycle: u64, invoked_ns: u64, call, reply| {
            let outcome = Outcome::Done { returned_ns: invoked_ns + 5, index: invoked_ns, reply };
            let operation = Operation { client: 1, number: 1, key: KeyId(0), call, invoked_ns, outcome };
            lines::operation_to_json_line(
                &operation,
                format!("{}x", cycle_key_prefix(cycle)).as_bytes(),
                Some(b"v"),
            ) + "\n"
        };
        let mut text = String::new();
        let value = ValueFingerprint::of(b"v");
        for cycle in 1..=cycles {
            let version = 100 * cycle;
            let found = Reply::Found { version, value };
            text += &line(cycle, version, Call::Put(value), Reply::Stored { version });
            text += &line(cycle, version + 10, Call::Get, if cycle == stale { Reply::Absent } else { found });
            if cycle > 2 {
                text += &line(cycle - 2, version + 20, Call::Delete, Reply::Deleted { existed: true });
            }
        }
        let path = dir.join("ledger");
        std::fs::write(&path, text).expect("a ledger");
        path
    }

    #[test]
    fn a_stale_read_is_found_whether_the_ledger_is_checked_whole_or_by_cycle() {
        let dir = tempfile::tempdir().expect("temporary directory");
        for at_once in [true, false] {
            let fine = check_ledger_file(&ledger(dir.path(), 9, 0), at_once).expect("a ledger");
            assert!(fine.is_clean_and_conclusive() && (fine.operations, fine.keys) == (25, 9), "{fine}");
            for stale in [1, 5, 9] {
                let wrong = check_ledger_file(&ledger(dir.path(), 9, stale), at_once).expect("a ledger");
                assert!(!wrong.is_clean() && wrong.operations == 25, "{stale}: {wrong}");
            }
        }
    }
}
