//! `raftmap torture --shared`: a fault test for processes that share one local map, without a cluster.
//!
//! If the host of a [shared map](raftmap::hosting::sharing) ends, a guest *takes over*. No call may fail and no write
//! may be lost or applied twice on the way.
//!
//! The processes under test are the *workers* (`worker`), which add to counters, take a lock, and print what they see.
//! This process supervises them, and sends them *orders* to fork or to close the map. It runs *cycles* until the time
//! is up:
//!
//! 1. While there is no host yet, it runs `raftmap` commands on the directory (`commands`).
//! 2. It starts the workers.
//! 3. It injects each [`Fault`] several times, and replaces the workers that end. Commands keep running meanwhile.
//! 4. It kills all workers, opens the map itself, and compares the counters with what the workers have reported
//!    (`checks`).
//!
//! Right after some hosts end, the test also tries an *unshared open*, an ordinary open that wants the map for itself.
//! That open must be refused while guests remain.
//!
//! A worker is identified in three ways. Its *number* is unique in the run, and names its counter and its reports. Its
//! *pid* is for signals. Its *position*, usually called `at`, is its index in `SharingRun::workers`, and changes when
//! an earlier worker is removed.

mod checks;
mod commands;
mod jobs;
pub(super) mod worker;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::MutexGuard;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use raftmap::storage::os::lock_holder;
use raftmap::storage::random::SplitMix64;
use raftmap::{Keys, Node};
use rustix::process::{Pid, Signal, test_kill_process};
use serde_json::json;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::task::JoinSet;

use self::checks::{
    COMMAND_COUNTER_KEY, Checks, Event, SUM_KEY, SharedChecks, WORKER_PREFIX, counter_key, read_counter,
};
use self::commands::{BALLAST_KEY_COUNT, BALLAST_VALUE_BYTES, Commands, Hosting};
use self::worker::Order;
use super::cluster::directory::TortureRunDirectory;
use crate::cli::exit::{CliCommandResult, CliExitCode, CliFailure, chain};
use crate::cli::random::random_stream;
use crate::cli::terminal::output::{self, OutputStyle};
use crate::cli::terminal::signals;

/// How often a cycle injects each fault.
const ROUNDS_PER_CYCLE: usize = 8;
/// The timeout of every wait for another process, such as the wait for the workers to write again after a fault.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(60);
/// The pause between two checks of a condition that the run waits for.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The pause between two commands of one kind.
const COMMAND_INTERVAL: Duration = Duration::from_millis(50);
/// The longest calm before a fault, in milliseconds.
const CALM_MS_MAX: u64 = 150;
/// The longest time for which a worker is paused, in milliseconds.
const PAUSE_MS_MAX: u64 = 400;

/// Something that the run does to the workers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Fault {
    KillHost,
    /// The host closes the map in an orderly way, and exits.
    CloseHost,
    /// The host is killed, and so is its successor as soon as that has locked the directory. The second kill thus
    /// interrupts the takeover.
    KillTwoHosts,
    /// A random worker is killed.
    KillAny,
    /// A random worker is paused with SIGSTOP for a short time.
    PauseAny,
    /// The host forks an *idle* child, which does not use the map. Then the host is killed.
    KillForkedHost,
    /// A random worker forks a child that opens the map and becomes a worker too.
    ForkWorker,
}

impl Fault {
    /// All faults, in the order in which each round injects them.
    const ALL: [Self; 7] = [
        Self::CloseHost,
        Self::KillForkedHost,
        Self::ForkWorker,
        Self::KillHost,
        Self::PauseAny,
        Self::KillTwoHosts,
        Self::KillAny,
    ];

    /// Returns the label of this fault's count in the report.
    fn name(self) -> &'static str {
        match self {
            Self::KillHost => "hosts killed",
            Self::CloseHost => "hosts closed",
            Self::KillTwoHosts => "hosts killed with their successor",
            Self::KillAny => "other kills",
            Self::PauseAny => "pauses",
            Self::KillForkedHost => "hosts killed after a fork",
            Self::ForkWorker => "workers forked",
        }
    }
}

/// A worker process, or a child that a worker has forked.
struct Worker {
    /// The number under which the process reports. No number is used twice in a run.
    number: u64,
    pid: u32,
    /// The handle of a process that the run has started. `None` for a forked child, which is not a child of this
    /// process and cannot be waited for.
    process: Option<Child>,
}

/// The state of a run.
struct SharingRun {
    /// The directory of the map.
    dir: PathBuf,
    /// The number of workers to keep running, not counting forked children.
    processes: usize,
    /// The number of keys that make the map large.
    bulk_keys: u64,
    /// The source of the victims and the times of faults.
    random: SplitMix64,
    /// The live processes that use the map. At most one of them is a forked child.
    workers: Vec<Worker>,
    /// The forked children of this cycle that do not use the map.
    idle_children: Vec<Worker>,
    /// The process ids of the forked children that were killed in this cycle, and may still be ending.
    killed_children: Vec<u32>,
    /// The standard input of each worker that this cycle has started, by worker number. The pipe stays open after the
    /// worker has ended, because the worker's forked children exit when it closes.
    orders: BTreeMap<u64, ChildStdin>,
    /// The tasks that read the workers' output and pass it to `checks`.
    readers: JoinSet<()>,
    /// The number of the first worker of this cycle.
    first_worker: u64,
    /// The number that the next worker or forked child gets.
    next_worker: u64,
    /// What the workers and the commands have reported, and the problems found so far.
    checks: SharedChecks,
    /// How often each fault was injected.
    faults: BTreeMap<Fault, u64>,
    /// How often an unshared open was tried and correctly refused.
    unshared_opens_refused: u64,
    /// The number of completed cycles.
    cycles: u64,
}

/// The options of `raftmap torture --shared`.
pub(super) struct SharingParameters {
    /// The number of workers.
    pub(super) processes: usize,
    /// The time after which no further round of faults begins.
    pub(super) length: Duration,
    pub(super) seed: u64,
    /// Whether to keep the map's directory even if the run passes.
    pub(super) keep: bool,
    /// Whether the map is large enough to use tables.
    pub(super) is_large: bool,
}

/// Runs the test in `directory` and prints its report. The map is kept if the run does not pass.
pub(super) async fn run(
    parameters: SharingParameters,
    directory: TortureRunDirectory,
    style: OutputStyle,
) -> CliCommandResult {
    let SharingParameters { processes, length, seed, keep, is_large } = parameters;
    output::print_note(&format!("raftmap: seed {seed}: {processes} processes share a map"));

    let mut run = SharingRun::new(directory.path().join("map"), processes, seed);
    run.bulk_keys = if is_large { worker::BULK_KEY_COUNT } else { 0 };

    // Run until the time is up or a stop signal arrives. The task ends with the signal.
    let stop = tokio::spawn(signals::stop_signal_future().map_err(CliFailure::not_done)?);
    let end = Instant::now() + length;
    let is_over = || Instant::now() >= end || stop.is_finished();
    if let Err(problem) = run.run_cycles(&is_over).await {
        run.checks().add_problem(problem);
    }
    run.checks().end_run();

    // After a problem, processes may still be running. The forked children end when their standard input closes.
    run.orders.clear();
    for process in run.workers.iter_mut().filter_map(|worker| worker.process.as_mut()) {
        let _ended_already = process.kill().await;
    }

    let has_passed = run.checks().problem_count == 0;
    let kept = directory.keep_or_delete(has_passed && !keep);
    run.print_report(seed, kept.as_deref(), style)?;
    Ok(if has_passed { CliExitCode::Done } else { CliExitCode::No })
}

impl SharingRun {
    /// Prepares a run in which `processes` workers share the map in `dir`. Starts no process.
    fn new(dir: PathBuf, processes: usize, seed: u64) -> Self {
        Self {
            dir,
            processes,
            bulk_keys: 0,
            random: random_stream(seed, 0),
            workers: Vec::new(),
            idle_children: Vec::new(),
            killed_children: Vec::new(),
            orders: BTreeMap::new(),
            readers: JoinSet::new(),
            first_worker: 0,
            next_worker: 0,
            checks: SharedChecks::default(),
            faults: BTreeMap::new(),
            unshared_opens_refused: 0,
            cycles: 0,
        }
    }

    fn checks(&self) -> MutexGuard<'_, Checks> {
        self.checks.lock()
    }

    /// Creates the map, and runs cycles until `is_over` returns true or a problem is found.
    async fn run_cycles(&mut self, is_over: &impl Fn() -> bool) -> Result<(), String> {
        self.create_map().await.map_err(|error| format!("cannot create the map: {}", chain(&error)))?;

        loop {
            self.run_cycle(is_over).await?;
            if is_over() || self.checks().problem_count > 0 {
                return Ok(());
            }
        }
    }

    /// Creates the map with the shared sum and with filler ("ballast") keys that make exports long, and closes the map
    /// again.
    async fn create_map(&self) -> raftmap::Result<()> {
        let map = Node::open_with(&self.dir, worker::options().shared()).await?;
        for number in 0..BALLAST_KEY_COUNT {
            map.put(format!("ballast/{number}"), vec![b'b'; BALLAST_VALUE_BYTES]).await?;
        }
        map.load((0..self.bulk_keys).map(|number| (worker::bulk_key(number), worker::bulk_value(number))))
            .await?;
        map.put(SUM_KEY, "0").await?;
        Ok(map.shutdown().await?)
    }

    /// Runs one cycle. However short the run is, a cycle has every fault and every kind of command at least once.
    async fn run_cycle(&mut self, is_over: &impl Fn() -> bool) -> Result<(), String> {
        self.first_worker = self.next_worker;
        let commands = Commands { dir: self.dir.as_path().into(), checks: self.checks.clone() };

        // Without a host, the commands open the map themselves. An export must then let the workers in, even while
        // nobody reads its output.
        commands.run_short_commands(Hosting::Never).await?;
        let export = commands.begin_export().await?;
        self.start_missing_workers()?;
        self.wait_until_all_write().await?;
        self.checks().count(Event::StartBesideExport);
        commands.finish_export(export).await?;

        // With more than two workers, a guest is always left to take over. With two, `KillTwoHosts` kills both.
        let hosting = if self.processes > 2 { Hosting::Always } else { Hosting::Sometimes };

        // A command that is under way when the faults end is allowed to finish, so that its result is known.
        let have_faults_ended = AtomicBool::new(false);
        let faults = async {
            self.inject_faults(is_over).await?;
            have_faults_ended.store(true, Ordering::Relaxed);
            Ok(())
        };
        let short_commands = repeat_until(&have_faults_ended, || commands.run_short_commands(hosting));
        let exports = repeat_until(&have_faults_ended, || commands.run_slow_export());
        tokio::try_join!(faults, short_commands, exports)?;

        self.kill_all().await?;
        self.cycles += 1;
        self.check_map().await.map_err(|error| format!("cannot check the map: {}", chain(&error)))
    }

    /// Injects the faults of one cycle in rounds, and ends early after a round if `is_over` returns true. All workers
    /// are running afterwards.
    async fn inject_faults(&mut self, is_over: &impl Fn() -> bool) -> Result<(), String> {
        for _ in 0..ROUNDS_PER_CYCLE {
            for fault in Fault::ALL {
                self.start_missing_workers()?;
                self.wait_until_all_write().await?;
                tokio::time::sleep(Duration::from_millis(self.random.below(CALM_MS_MAX))).await;

                self.inject(fault).await?;
                *self.faults.entry(fault).or_default() += 1;

                // Half of the time, let the guests recover first. Otherwise the next new worker races them for the
                // directory.
                if self.random.below(2) == 0 {
                    self.wait_until_all_write().await?;
                }
            }

            if is_over() {
                break;
            }
        }

        self.start_missing_workers()
    }

    /// Starts workers until `self.processes` of them are running. Forked workers do not count towards that number.
    fn start_missing_workers(&mut self) -> Result<(), String> {
        let failed = |error| format!("cannot start a worker: {error}");
        while self.workers.iter().filter(|worker| !worker.is_forked()).count() < self.processes {
            let number = self.take_worker_number();
            let mut command = Command::from(crate::cli::invocation::own_command().map_err(failed)?);
            command.args(["torture", "--shared", "--worker", &number.to_string(), "--dir"]).arg(&self.dir);
            // The worker gets its own process group, so that Ctrl-C reaches only this process.
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true).process_group(0);
            let mut process = command.spawn().map_err(failed)?;

            let (Some(pid), Some(orders), Some(lines)) =
                (process.id(), process.stdin.take(), process.stdout.take())
            else {
                return Err("a worker has no pipes".into());
            };
            self.orders.insert(number, orders);
            self.readers.spawn(read_observations(lines, self.checks.clone()));
            self.workers.push(Worker { number, pid, process: Some(process) });
        }
        Ok(())
    }

    /// Allocates the number for a new worker or forked child, whose counter starts at 0.
    fn take_worker_number(&mut self) -> u64 {
        let number = self.next_worker;
        self.next_worker += 1;
        self.checks().counters.insert(number, 0);
        number
    }

    /// Waits until every worker has completed a write that began after this call. That takes two more writes of each
    /// worker, because the first may already be in flight.
    async fn wait_until_all_write(&mut self) -> Result<(), String> {
        let began = Instant::now();
        let before = self.checks().counters.clone();

        for at in 0..self.workers.len() {
            let number = self.workers[at].number;
            // Every worker has an entry in `counters`, from the time that it gets its number.
            let wanted = before.get(&number).map(|counter| counter + 2);
            while self.checks().counters.get(&number).copied() < wanted {
                self.workers[at].check_is_running()?;
                if self.checks().problem_count > 0 {
                    return Err("the run has stopped at its first problem".into());
                }
                if began.elapsed() > PROGRESS_TIMEOUT {
                    return Err(format!("worker {number} has not written for {PROGRESS_TIMEOUT:?}"));
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    /// Injects one fault.
    async fn inject(&mut self, fault: Fault) -> Result<(), String> {
        // The position of a random worker. Only some faults use it.
        let any = self.random.below(self.workers.len() as u64) as usize;
        match fault {
            Fault::KillHost => {
                self.kill(self.wait_for_host().await?).await?;
                self.try_unshared_open().await
            }
            Fault::CloseHost => {
                let host = self.wait_for_host_with_orders().await?;
                self.close(host).await?;
                self.try_unshared_open().await
            }
            Fault::KillTwoHosts => {
                self.kill(self.wait_for_host().await?).await?;
                self.kill(self.wait_for_host().await?).await
            }
            Fault::KillAny => self.kill(any).await,
            Fault::KillForkedHost => self.orphan_idle_child().await,
            Fault::ForkWorker => self.add_forked_worker().await,
            Fault::PauseAny => self.pause(any).await,
        }
    }

    /// Pauses the worker at the position `at` for a random time.
    async fn pause(&mut self, at: usize) -> Result<(), String> {
        let pid = self.workers[at].pid;
        let failed = |error: std::io::Error| format!("cannot pause a worker: {error}");

        signals::send_signal(pid, Signal::STOP).map_err(failed)?;
        tokio::time::sleep(Duration::from_millis(self.random.below(PAUSE_MS_MAX))).await;
        signals::send_signal(pid, Signal::CONT).map_err(failed)?;
        Ok(())
    }

    /// Waits until a worker holds the lock on the directory, and returns the position of that host in `self.workers`.
    async fn wait_for_host(&self) -> Result<usize, String> {
        let began = Instant::now();
        while began.elapsed() < PROGRESS_TIMEOUT {
            let pid = lock_holder(&self.dir);
            if let Some(at) = self.workers.iter().position(|worker| Some(worker.pid) == pid) {
                return Ok(at);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }

        Err(format!("no worker has taken over within {PROGRESS_TIMEOUT:?}"))
    }

    /// Works like [`Self::wait_for_host`], but returns a host that takes orders. A forked child takes no orders, so it
    /// is killed if it is the host.
    async fn wait_for_host_with_orders(&mut self) -> Result<usize, String> {
        loop {
            let at = self.wait_for_host().await?;
            if !self.workers[at].is_forked() {
                return Ok(at);
            }
            self.kill(at).await?;
        }
    }

    /// Makes the host fork an idle child, and kills the host. The child must not keep the guests from taking over.
    async fn orphan_idle_child(&mut self) -> Result<(), String> {
        let host = self.wait_for_host_with_orders().await?;
        let child = self.fork(host, false).await?;

        self.kill(host).await?;
        self.wait_until_all_write().await?;
        if has_ended(child.pid) {
            return Err(format!("the idle child {} has ended by itself", child.number));
        }
        self.checks().count(Event::ChildOutlivedHost);

        // The child stays until the end of the cycle, so that it could also get in the way of later hosts.
        self.idle_children.push(child);
        Ok(())
    }

    /// Makes a random worker fork a child that opens the map, and is a worker from then on. An earlier forked worker is
    /// killed first.
    async fn add_forked_worker(&mut self) -> Result<(), String> {
        if let Some(earlier) = self.workers.iter().position(Worker::is_forked) {
            self.kill(earlier).await?;
        }

        let parent = self.random.below(self.workers.len() as u64) as usize;
        let child = self.fork(parent, true).await?;
        self.workers.push(child);

        self.wait_until_all_write().await?;
        self.checks().count(Event::ChildWorked);
        Ok(())
    }

    /// Orders the worker at the position `parent` to fork. The child opens the map if `works` is set, and stays idle
    /// otherwise.
    ///
    /// Returns the child once it has checked that it inherited no file of the map.
    async fn fork(&mut self, parent: usize, works: bool) -> Result<Worker, String> {
        let number = self.take_worker_number();
        self.order(self.workers[parent].number, Order::Fork { number, works }).await?;

        let began = Instant::now();
        while began.elapsed() < PROGRESS_TIMEOUT {
            let reported = self.checks().forked_pids.remove(&number);
            if let Some(pid) = reported {
                return Ok(Worker { number, pid, process: None });
            }
            self.workers[parent].check_is_running()?;
            tokio::time::sleep(POLL_INTERVAL).await;
        }

        Err(format!("the forked child {number} has not reported within {PROGRESS_TIMEOUT:?}"))
    }

    /// Sends `order` to the standard input of the worker with the number `worker`.
    async fn order(&mut self, worker: u64, order: Order) -> Result<(), String> {
        let line = serde_json::to_string(&order).map_err(|error| error.to_string())? + "\n";
        let orders = self.orders.get_mut(&worker).ok_or("a forked child takes no orders")?;
        orders
            .write_all(line.as_bytes())
            .await
            .map_err(|error| format!("worker {worker} takes no orders: {error}"))
    }

    /// Removes the worker at the position `at` and kills it. Fails if the worker has already ended by itself.
    async fn kill(&mut self, at: usize) -> Result<(), String> {
        let mut worker = self.workers.remove(at);
        worker.check_is_running()?;

        let killed = match &mut worker.process {
            Some(process) => process.kill().await,
            None => {
                self.killed_children.push(worker.pid);
                signals::send_signal(worker.pid, Signal::KILL).map(drop)
            }
        };
        killed.map_err(|error| format!("cannot kill a worker: {error}"))
    }

    /// Kills all workers and forked children. Returns once none of them has a file open, and all their output has been
    /// read.
    async fn kill_all(&mut self) -> Result<(), String> {
        self.workers.append(&mut self.idle_children);
        while !self.workers.is_empty() {
            self.kill(0).await?;
        }
        self.orders.clear();

        let all_ended = async {
            while self.readers.join_next().await.is_some() {}
            for pid in std::mem::take(&mut self.killed_children) {
                while !has_ended(pid) {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
            }
        };
        let ended = tokio::time::timeout(PROGRESS_TIMEOUT, all_ended).await;
        ended.map_err(|_| format!("a killed process has not ended within {PROGRESS_TIMEOUT:?}"))
    }

    /// Removes the worker at the position `at`, orders it to close the map, and waits until it has exited successfully.
    async fn close(&mut self, at: usize) -> Result<(), String> {
        let Worker { number, process, .. } = self.workers.remove(at);
        self.order(number, Order::Close).await?;

        let Some(mut process) = process else { return Ok(()) };
        match tokio::time::timeout(PROGRESS_TIMEOUT, process.wait()).await {
            Ok(Ok(status)) if status.success() => Ok(()),
            ended => Err(format!("worker {number} has not closed the map: {ended:?}")),
        }
    }

    /// Checks that an unshared open is refused between two hosts. Such an open would clear the locks that the remaining
    /// guests hold.
    async fn try_unshared_open(&mut self) -> Result<(), String> {
        if Node::open_with(&self.dir, worker::options().lock_timeout(Duration::ZERO)).await.is_ok() {
            return Err("an unshared open got in between two hosts".into());
        }
        self.unshared_opens_refused += 1;
        Ok(())
    }

    /// Opens the map after all workers were killed, checks its counters and locks, and removes the workers' counters.
    async fn check_map(&mut self) -> raftmap::Result<()> {
        let map = Node::open_with(&self.dir, worker::options().shared()).await?;

        let mut stored = BTreeMap::new();
        for worker in self.first_worker..self.next_worker {
            stored.insert(worker, read_counter(&map, &counter_key(worker)).await?);
        }
        let sum = read_counter(&map, SUM_KEY).await?;
        self.checks().end_cycle(&stored, sum);

        let command_counter = read_counter(&map, COMMAND_COUNTER_KEY).await?;
        self.checks().check_command_counter(command_counter);

        if let Err(failure) = jobs::finish_all(&map).await {
            self.checks().add_problem(failure.message().into());
        }
        let finished = read_counter(&map, jobs::FINISHED_KEY).await?;
        self.checks().job_count += finished as u64;
        map.delete(jobs::FINISHED_KEY).await?;

        // A held lock is a key too. Once the workers' counters are gone, only the ballast, the sum, its twin and the
        // commands' counter may be left.
        map.delete_all(Keys::prefix(WORKER_PREFIX)).await?;
        if map.len().await? != BALLAST_KEY_COUNT + self.bulk_keys + 3 {
            self.checks().add_problem("a lock was still held after all processes were killed".into());
        }
        Ok(map.shutdown().await?)
    }

    /// Prints the counts, the problems and the verdict. `kept` is the run's directory, if that was kept.
    fn print_report(&self, seed: u64, kept: Option<&Path>, style: OutputStyle) -> std::io::Result<()> {
        let checks = self.checks();
        let events = Event::ALL.map(|event| (event.name(), checks.count_of(event)));
        let counts = self.faults.iter().map(|(fault, count)| (fault.name(), *count)).chain(events).chain([
            ("unshared opens refused", self.unshared_opens_refused),
            ("acknowledged writes", checks.write_count),
            ("reads from a view", checks.view_read_count),
            ("holds of the lock", checks.hold_count),
            ("finished jobs", checks.job_count),
            ("cycles", self.cycles),
        ]);

        let text = || {
            let verdict: String = match checks.problem_count {
                0 => "PASSED: every write and job took effect once, no read missed one, the lock never had two holders, and no fork kept a file".into(),
                count => format!(
                    "FAILED with {count} problems; the same faults again: raftmap torture --shared --seed {seed}"
                ),
            };

            let mut lines =
                Vec::from_iter(counts.clone().map(|(name, count)| format!("{count:>10}  {name}")));
            lines.extend(checks.problems.iter().cloned());
            if let Some(dir) = kept {
                lines.push(format!("the map is kept in {}", dir.display()));
            }
            lines.push(verdict);
            lines.join("\n")
        };

        let object = || {
            let counts =
                BTreeMap::from_iter(counts.clone().map(|(name, count)| (name.replace(' ', "_"), count)));
            let kept = kept.map(Path::to_string_lossy);
            json!({ "passed": checks.problem_count == 0, "seed": seed, "counts": counts, "problems": checks.problems, "kept": kept })
        };

        style.print(text, object)
    }
}

impl Worker {
    /// Returns whether this is a forked child, and not a process that the run has started.
    fn is_forked(&self) -> bool {
        self.process.is_none()
    }

    /// Fails if the worker has exited by itself. A forked child always passes, because it reports its failures instead
    /// of exiting.
    fn check_is_running(&mut self) -> Result<(), String> {
        let Some(process) = &mut self.process else { return Ok(()) };
        match process.try_wait() {
            Ok(Some(status)) => Err(format!("worker {} has ended by itself: {status}", self.number)),
            Ok(None) | Err(_) => Ok(()),
        }
    }
}

/// Returns whether a process that is not a child of this process has ended, with all its threads. A zombie counts as
/// ended, because in a container there may be no process that reaps it.
fn has_ended(pid: u32) -> bool {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let is_zombie = status.contains("State:\tZ") && status.contains("Threads:\t1\n");
    if is_zombie {
        return true;
    }

    // The null signal fails if there is no such process.
    let Some(pid) = Pid::from_raw(pid.cast_signed()) else { return true };
    test_kill_process(pid).is_err()
}

/// Runs `command` at least once, and then repeatedly until `is_done` is set. Stops at the first error.
async fn repeat_until<F>(is_done: &AtomicBool, command: impl Fn() -> F) -> Result<(), String>
where
    F: Future<Output = Result<(), String>>,
{
    command().await?;
    while !is_done.load(Ordering::Relaxed) {
        tokio::time::sleep(COMMAND_INTERVAL).await;
        command().await?;
    }
    Ok(())
}

/// Passes the output lines of a worker and of its forked children to `checks`, until the last of these processes has
/// ended.
async fn read_observations(output: ChildStdout, checks: SharedChecks) {
    let mut lines = BufReader::new(output).lines();
    while let Ok(Some(line)) = lines.next_line().await {
        match serde_json::from_str(&line) {
            Ok((worker, observation)) => checks.lock().observe(worker, observation),
            Err(_) => checks.lock().add_problem(format!("a worker has printed {line:?}")),
        }
    }
}
