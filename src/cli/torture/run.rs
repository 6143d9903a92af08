//! Drives a run: cycles of faults, healing and checks, then an offline verification of the data directories.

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
use super::bulk::{BulkWriters, TortureBulkWriters};
use super::catalogue::{FaultKind, FaultVariant, OperatorMistake};
use super::clients::{ClientCycleResult, TortureClient, TortureSharedState, torture_cycle_of_key};
use super::cluster::nodes::{NodeProcesses, PeerFlags};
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

/// How long the report waits for the killed nodes. A node that is blocked in disk I/O exits when that returns.
const KILL_TIMEOUT: Duration = Duration::from_secs(1);

/// A ledger with more operations is checked cycle by cycle, because each operation takes a few hundred bytes of memory.
const WHOLE_HISTORY_CHECK_OPERATIONS_MAX: u64 = 5_000_000;

/// The parameters of a run.
pub(crate) struct TortureParameters {
    /// Where the nodes' directories are.
    pub(crate) dir: PathBuf,
    /// How long faults are injected under load.
    pub(crate) load: Duration,
    /// If set, the only faults are kills at this interval, and time spent on checks counts towards `load`. Otherwise the
    /// requested fault kinds run, and checks do not reduce their number.
    pub(crate) kill_every: Option<Duration>,
    /// The ledger's path, if the whole ledger is to be checked at the end.
    pub(crate) ledger: Option<PathBuf>,
    /// With a large map: the size of each node's disk, unless it is the default.
    pub(crate) disk_quota: Option<u64>,
}

/// A run in progress.
pub(crate) struct TortureRun {
    parameters: TortureParameters,
    shared: Arc<TortureSharedState>,
    /// Taken when the run starts.
    ledger: Option<(HistoryLedger, HistoryLedgerThread)>,
    report: TortureReport,
    /// Receives the reason for an early stop.
    stop: watch::Receiver<Option<&'static str>>,
    begun: Instant,
    nodes: Option<NodeProcesses>,
    network: Option<FaultyNetwork>,
}

/// The state that carries over from cycle to cycle.
struct TortureWorkload {
    shared: Arc<TortureSharedState>,
    clients: Vec<TortureClient>,
    /// The clients for transactions, mirrors and locks.
    recipe_clerks: [Clerk; 2],
    auditor: AuditClient,
    /// With `--large`, between cycles.
    bulk: Option<TortureBulkWriters>,
    plan: FaultPlan,
}

impl TortureRun {
    /// Starts the run's clock. `report` holds the requested parameters.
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

    async fn run_phases(&mut self) -> Result<(), Problem> {
        let cannot = |error: &dyn std::error::Error| format!("cannot start: {}", chain(error));
        let seed = self.report.seed;
        let status_line = self.shared.status_line;
        let (ledger, ledger_thread) = self.ledger.take().unwrap_or_default();
        status_line.show(&format!("starting {} nodes", self.report.nodes));
        let nodes =
            NodeProcesses::new(&self.parameters.dir, self.report.nodes).map_err(|error| cannot(&error))?;
        let disk_quota = self.parameters.disk_quota.unwrap_or(LARGE_MAP_DISK_QUOTA).to_string();
        let nodes = self.nodes.insert(match self.report.is_large {
            true => nodes.with_extra_serve_args(&large_map_serve_args(&disk_quota)).with_memory_limits(seed),
            false => nodes.with_extra_serve_args(&TORTURE_SERVE_ARGS),
        });
        let network = match self.report.fault_kinds.contains(&FaultKind::Partition) {
            true => FaultyNetwork::with_relays(nodes, seed).await.map_err(|error| cannot(&error))?,
            false => FaultyNetwork::direct(),
        };
        let leader = bootstrap_cluster(nodes, &mut self.report, CLUSTER_SETTLE_TIMEOUT).await?;
        self.shared
            .print_event(&format!("node {leader} leads; seed {seed}, in {}", self.parameters.dir.display()));
        let plan = match self.parameters.kill_every {
            Some(every) => FaultPlan::periodic_kills(seed, nodes.ids(), every),
            None => FaultPlan::new(seed, nodes.ids(), &self.report.fault_kinds),
        };
        let shared = self.shared.clone();
        let addresses = network.addresses(nodes);
        self.network = Some(network);
        let mut workload =
            build_workload(&self.report, plan, shared, &addresses, ledger).map_err(|error| cannot(&error))?;
        if self.report.is_large {
            status_line.show("making the map outgrow the nodes' memory");
            let clerk =
                Clerk::connect(&addresses, &ConnectOptions::default()).map_err(|error| cannot(&error))?;
            let disk_quota = self.parameters.disk_quota.unwrap_or(LARGE_MAP_DISK_QUOTA);
            workload.bulk = Some(TortureBulkWriters::load(&clerk, seed, disk_quota, &self.shared).await?);
            self.report.stats.tables.sample_counters(nodes).await;
        }
        let ended = self.run_cycles(workload).await;
        status_line.show("checking");
        let written = join_ledger_writer_thread(ledger_thread).await;
        self.report.stats.audited = self.shared.audited.load(Ordering::Relaxed);
        self.verify_directories().await;
        self.recheck_ledger().await;
        ended.and(written)
    }

    /// Runs cycles until the time is up or a stop is requested.
    async fn run_cycles(&mut self, mut workload: TortureWorkload) -> Result<(), Problem> {
        let begun = Instant::now();
        let mut left = self.parameters.load;
        for cycle in 1.. {
            let (planned_faults, length) = workload.plan.draw_next_cycle(left);
            self.run_cycle(&mut workload, cycle, planned_faults, length, left).await?;
            left = match self.parameters.kill_every.is_some() || workload.plan.has_only_mistakes() {
                true => self.parameters.load.saturating_sub(begun.elapsed()),
                false => left.saturating_sub(length),
            };
            if let Some(why) = *self.stop.borrow() {
                return Err(format!("stopped by {why} after {} s", self.begun.elapsed().as_secs()));
            }
            if left.is_zero() {
                break;
            }
            workload.auditor.delete_old_cycles().await?;
        }
        let closing: Vec<_> =
            workload.clients.into_iter().map(|client| tokio::spawn(client.close())).collect();
        for closed in closing {
            closed.await.map_err(|error| format!("a client ended early: {error}"))?;
        }
        Ok(())
    }

    /// One cycle: faults under load, healing, and checks. A failure does not skip the other checks, because a majority may still
    /// be healthy and the clients' history is still worth checking.
    async fn run_cycle(
        &mut self,
        workload: &mut TortureWorkload,
        cycle: u64,
        planned_faults: Vec<PlannedFault>,
        length: Duration,
        left: Duration,
    ) -> Result<(), Problem> {
        let status_line = self.shared.status_line;
        let shared = self.shared.clone();
        let load = self.parameters.load;
        let working = workload.start_clients(cycle, CLUSTER_SETTLE_TIMEOUT);
        let bulk = workload.bulk.take().map(TortureBulkWriters::spawn_all);
        let begun = Instant::now();
        let ends = self.parameters.kill_every.is_some();
        let recipes = CoordinationWorkloads::new(
            &workload.recipe_clerks,
            cycle,
            shared.clone(),
            CLUSTER_SETTLE_TIMEOUT,
        );
        let recipes = (!ends).then(|| tokio::spawn(recipes.work(self.report.seed ^ cycle)));
        let stopping = async {
            tokio::time::sleep(length).await;
            // After kills, clients can stop on time. Other runs need writes during healing, or a node never notices a full disk.
            if ends {
                shared.stop_clients();
            }
            std::future::pending().await
        };
        let healed = tokio::select! {
            healed = self.inject_and_heal(cycle, workload.plan.next_mistakes(), planned_faults, length) => healed,
            never = shared.show_throughput(load.saturating_sub(left), load) => never,
            never = stopping => never,
        };
        shared.stop_clients();
        let since = Instant::now();
        status_line.show("healed; resolving unknown outcomes and checking");
        let stats = &mut self.report.stats;
        stats.load += begun.elapsed().min(length);
        let healed = stats.record_result(healed);
        let history = workload.join_clients(working).await?;
        let observations = self.check_observations(recipes).await;
        let built = self.report.stats.record_result(observations);
        let bulk = self.check_bulk_writers(bulk).await.map(|bulk| workload.bulk = bulk);
        let built = self.report.stats.record_result(bulk) && built;
        let acknowledged = self.count_cycle_operations(&history);
        let (settled, verdict) = self.audit_cycle(&mut workload.auditor, history, since).await?;
        self.shared
            .print_event(&format!("cycle {cycle}: {acknowledged} operations, {}", verdict_text(&verdict)));
        match healed && built && settled && verdict.is_clean() {
            true => Ok(()),
            false => Err(format!("cycle {cycle} failed its checks")),
        }
    }

    /// Plays the mistakes and then the faults, until they are done or a stop is requested, and heals all faults.
    async fn inject_and_heal(
        &mut self,
        cycle: u64,
        mistakes: Vec<(OperatorMistake, Vec<u64>)>,
        planned_faults: Vec<PlannedFault>,
        length: Duration,
    ) -> Result<(), Problem> {
        let peer_flags = self.report.peer_flags;
        let crowds_disks = self.report.is_large && self.report.fault_kinds.contains(&FaultKind::Disk);
        let disk_bytes = self.parameters.disk_quota.unwrap_or(LARGE_MAP_DISK_QUOTA);
        let crowding = Crowding::new(self.report.seed, cycle, disk_bytes);
        let (nodes, network, stats) = split_borrows(&mut self.nodes, &mut self.network, &mut self.report)?;
        for (mistake, order) in mistakes.into_iter().take_while(|_| self.stop.borrow().is_none()) {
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
        let struck = faults.run(planned_faults, length, &mut self.stop).await;
        struck.and(faults.heal().await)
    }

    async fn check_observations(
        &mut self,
        recipes: Option<JoinHandle<Result<WorkloadObservations, Problem>>>,
    ) -> Result<(), Problem> {
        let Some(recipes) = recipes else { return Ok(()) };
        let observations = recipes.await.map_err(|error| format!("a client ended early: {error}"))??;
        for (name, size) in observations.counts_by_name() {
            *self.report.stats.recipes.entry(name).or_default() += size;
        }
        observations.check()
    }

    async fn check_bulk_writers(
        &mut self,
        working: Option<BulkWriters>,
    ) -> Result<Option<TortureBulkWriters>, Problem> {
        let Some(working) = working else { return Ok(None) };
        let mut bulk = working.join_all().await?;
        bulk.audit(&mut self.report.stats.tables).await?;
        Ok(Some(bulk))
    }

    /// Counts a cycle's operations, and returns how many were acknowledged.
    fn count_cycle_operations(&mut self, history: &OperationHistory) -> u64 {
        let stats = &mut self.report.stats;
        let before = stats.acknowledged_operation_count();
        stats.count_operations(history);
        stats.unresolved = self.shared.unresolved.load(Ordering::Relaxed);
        let acknowledged = stats.acknowledged_operation_count() - before;
        stats.idle_cycles += u64::from(acknowledged < ACKED_OPERATIONS_PER_CYCLE_MIN);
        acknowledged
    }

    /// Checks the healed cluster and its resource bounds. Returns whether it settled, and the verdict on the clients' history.
    async fn audit_cycle(
        &mut self,
        auditor: &mut AuditClient,
        history: OperationHistory,
        since: Instant,
    ) -> Result<(bool, LinearizabilityVerdict), Problem> {
        let (nodes, _, stats) = split_borrows(&mut self.nodes, &mut self.network, &mut self.report)?;
        let settled = audit::wait_until_cluster_converges(nodes, CLUSTER_SETTLE_TIMEOUT, stats).await;
        let settled = stats.record_result(settled);
        if settled {
            stats.converged.push(since.elapsed());
        }
        let verdict = auditor.audit(history, stats).await?;
        stats.record_verdict(&verdict);
        audit::check_resource_bounds(nodes, auditor.map_bytes_upper_bound(), CLUSTER_SETTLE_TIMEOUT, stats)
            .await?;
        stats.write_batches = stats.write_batches.max(nodes.counter_sum("node_write_batches").await);
        stats.span_transactions =
            stats.span_transactions.max(nodes.counter_sum("node_span_transactions").await);
        stats.turn_commits = stats.turn_commits.max(nodes.counter_sum("node_turn_commits").await);
        if nodes.have_memory_limits() {
            let with_tables = stats.tables.sample_counters(nodes).await;
            stats.tables.mixed_cycles +=
                u64::from(settled && (1..nodes.running_count()).contains(&with_tables));
        }
        stats.cycles += 1;
        Ok((settled, verdict))
    }

    /// Rechecks the whole run from its ledger: consistency across cycles, and that no operation is missing.
    async fn recheck_ledger(&mut self) {
        let Some(path) = self.parameters.ledger.clone() else { return };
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
            let looked = tokio::task::spawn_blocking(move || raftmap::storage::verify(OsFs, &dir, |_| {}));
            match looked.await.map_err(|error| error.to_string()) {
                Ok(Ok(_)) => self.report.stats.verified += 1,
                Ok(Err(error)) => self.report.stats.add_problem(format!("node {id}: {}", chain(&error))),
                Err(error) => self.report.stats.add_problem(format!("node {id}: cannot verify: {error}")),
            }
        }
    }
}

/// Starts all nodes with the run's command line, and returns the leader's id.
async fn bootstrap_cluster(
    nodes: &mut NodeProcesses,
    report: &mut TortureReport,
    limit: Duration,
) -> Result<u64, Problem> {
    nodes.set_peer_flags(&nodes.ids(), report.peer_flags);
    for id in nodes.ids() {
        nodes.start(id).map_err(|error| format!("cannot start node {id}: {error}"))?;
    }
    if report.peer_flags == PeerFlags::Join
        && let Err(error) = nodes.init(limit).await
    {
        return Err(nodes
            .take_unexpected_exit()
            .map_or_else(|| format!("init: {}", chain(&error)), |ended| ended.message));
    }
    let leader = audit::wait_for_leader(nodes, limit).await?;
    audit::check_one_cluster_id(nodes, &[], &mut report.stats).await?;
    Ok(leader)
}

/// Reads the ledger from its file and checks it.
fn check_ledger_file(ledger: &Path, at_once: bool) -> Result<LinearizabilityVerdict, Problem> {
    let cannot = |error: &dyn std::fmt::Display| format!("the ledger {}: {error}", ledger.display());
    let file = BufReader::new(File::open(ledger).map_err(|error| cannot(&error))?);
    // Each key belongs to one cycle, so checking cycle by cycle omits only the comparison of log indexes across cycles.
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

/// Borrows the parts of a run that a cycle needs, separately.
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
    /// Starts all clients on the cycle's keys.
    fn start_clients(&mut self, cycle: u64, timeout: Duration) -> Vec<JoinHandle<ClientCycleResult>> {
        self.shared.begin_cycle();
        self.clients.drain(..).map(|client| tokio::spawn(client.work(cycle, timeout))).collect()
    }

    /// Joins the clients, which have been told to stop, and merges their histories.
    async fn join_clients(
        &mut self,
        working: Vec<JoinHandle<ClientCycleResult>>,
    ) -> Result<OperationHistory, Problem> {
        let mut history = OperationHistory::default();
        for work in working {
            let ClientCycleResult { client, history: done, written } =
                work.await.map_err(|error| format!("a client ended early: {error}"))?;
            self.clients.push(client);
            history.extend(done);
            written.map_err(audit::ledger_problem)?;
        }
        Ok(history)
    }
}

fn build_workload(
    report: &TortureReport,
    plan: FaultPlan,
    shared: Arc<TortureSharedState>,
    addresses: &[SocketAddr],
    ledger: HistoryLedger,
) -> Result<TortureWorkload, raftmap::ConnectError> {
    let seed = report.seed;
    let clerk = || Clerk::connect(addresses, &ConnectOptions::default());
    let count = u32::try_from(report.clients).unwrap_or(u32::MAX);
    // Only the concurrent writes of one `Clerk` travel as write batches, so the second half of the clients share one.
    let common = clerk()?;
    let client = |id| {
        let clerk = if id > count / 2 { common.clone() } else { clerk()? };
        Ok(TortureClient::new(id, seed, clerk, shared.clone(), ledger.clone()))
    };
    let clients = (1..=count).map(client).collect::<Result<_, raftmap::ConnectError>>()?;
    let auditor = AuditClient::new(count + 1, clerk()?, shared.clone(), ledger.clone());
    Ok(TortureWorkload { shared, clients, recipe_clerks: [clerk()?, clerk()?], auditor, bulk: None, plan })
}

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
