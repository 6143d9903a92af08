//! `raftmap torture --shared`: processes that share one private map are killed, closed and paused, while an unshared open keeps
//! trying to get in between them. Each cycle ends with the kill of all, and a check of what the map holds.

mod checks;
pub(super) mod worker;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use raftmap::storage::os::lock_holder;
use raftmap::storage::random::SplitMix64;
use raftmap::{Keys, Node};
use rustix::process::Signal;
use serde_json::json;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, ChildStdout, Command};
use tokio::task::JoinHandle;

use self::checks::{Checks, SUM_KEY, counter_key, read_counter};
use super::cluster::directory::TortureRunDirectory;
use crate::cli::exit::{CliCommandResult, CliExitCode, CliFailure, chain};
use crate::cli::random::random_stream;
use crate::cli::terminal::output::{self, OutputStyle};
use crate::cli::terminal::signals;

/// How often a cycle injects each kind of fault.
const ROUNDS_PER_CYCLE: usize = 8;
/// How long the workers may take to write again after a fault.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The longest time between two faults, and the longest pause of a process, in milliseconds.
const CALM_MS_MAX: u64 = 150;
const PAUSE_MS_MAX: u64 = 400;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Fault {
    KillHost,
    CloseHost,
    /// The second kill meets the takeover.
    KillTwoHosts,
    KillAny,
    PauseAny,
}

impl Fault {
    const ALL: [Self; 5] =
        [Self::KillHost, Self::CloseHost, Self::KillTwoHosts, Self::KillAny, Self::PauseAny];

    fn name(self) -> &'static str {
        match self {
            Self::KillHost => "hosts killed",
            Self::CloseHost => "hosts closed",
            Self::KillTwoHosts => "hosts killed with their successor",
            Self::KillAny => "other kills",
            Self::PauseAny => "pauses",
        }
    }
}

struct Worker {
    number: u64,
    child: Child,
    reader: JoinHandle<()>,
}

struct SharingRun {
    dir: PathBuf,
    processes: usize,
    random: SplitMix64,
    workers: Vec<Worker>,
    /// The workers of this cycle have the numbers from `first_worker` to before `next_worker`.
    first_worker: u64,
    next_worker: u64,
    checks: Arc<Mutex<Checks>>,
    faults: BTreeMap<Fault, u64>,
    unshared_opens_refused: u64,
    cycles: u64,
}

/// What `raftmap torture --shared` was asked for.
pub(super) struct SharingParameters {
    pub(super) processes: usize,
    pub(super) length: Duration,
    pub(super) seed: u64,
    pub(super) keep: bool,
}

pub(super) async fn run(
    parameters: SharingParameters,
    directory: TortureRunDirectory,
    style: OutputStyle,
) -> CliCommandResult {
    let SharingParameters { processes, length, seed, keep } = parameters;
    output::print_note(&format!("raftmap: seed {seed}: {processes} processes share a map"));
    let mut run = SharingRun {
        dir: directory.path().join("map"),
        processes,
        random: random_stream(seed, 0),
        workers: Vec::new(),
        first_worker: 0,
        next_worker: 0,
        checks: Arc::default(),
        faults: BTreeMap::new(),
        unshared_opens_refused: 0,
        cycles: 0,
    };
    let stop = tokio::spawn(signals::stop_signal_future().map_err(CliFailure::not_done)?);
    let end = Instant::now() + length;
    let is_over = || Instant::now() >= end || stop.is_finished();
    while !is_over() && run.checks().problem_count == 0 {
        if let Err(problem) = run.run_cycle(&is_over).await {
            run.checks().add_problem(problem);
        }
    }
    for worker in &mut run.workers {
        let _ended_already = worker.child.kill().await;
    }
    let has_passed = run.checks().problem_count == 0;
    let kept = directory.keep_or_delete(has_passed && !keep);
    run.print_report(seed, kept.as_deref(), style)?;
    Ok(if has_passed { CliExitCode::Done } else { CliExitCode::No })
}

impl SharingRun {
    fn checks(&self) -> MutexGuard<'_, Checks> {
        self.checks.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A cycle has at least one fault of each kind.
    async fn run_cycle(&mut self, is_over: &impl Fn() -> bool) -> Result<(), String> {
        self.first_worker = self.next_worker;
        for _ in 0..ROUNDS_PER_CYCLE {
            for fault in Fault::ALL {
                self.start_missing_workers()?;
                self.wait_until_all_write().await?;
                tokio::time::sleep(Duration::from_millis(self.random.below(CALM_MS_MAX))).await;
                self.inject(fault).await?;
                *self.faults.entry(fault).or_default() += 1;
                if self.random.below(2) == 0 {
                    // Otherwise a new process races the guests for the directory.
                    self.wait_until_all_write().await?;
                }
            }
            if is_over() {
                break;
            }
        }
        while !self.workers.is_empty() {
            self.kill(0).await?;
        }
        self.cycles += 1;
        self.check_map().await.map_err(|error| format!("cannot check the map: {}", chain(&error)))
    }

    fn start_missing_workers(&mut self) -> Result<(), String> {
        let failed = |error| format!("cannot start a worker: {error}");
        while self.workers.len() < self.processes {
            let number = self.next_worker;
            self.next_worker += 1;
            let mut command = Command::new(std::env::current_exe().map_err(failed)?);
            command.args(["torture", "--shared", "--worker", &number.to_string(), "--dir"]).arg(&self.dir);
            // In its own process group, so that Ctrl-C reaches only this process.
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true).process_group(0);
            let mut child = command.spawn().map_err(failed)?;
            let lines = child.stdout.take().ok_or("a worker has no standard output")?;
            self.checks().counters.insert(number, 0);
            let reader = tokio::spawn(read_observations(number, lines, self.checks.clone()));
            self.workers.push(Worker { number, child, reader });
        }
        Ok(())
    }

    /// Waits until each worker has had two more writes acknowledged, of which the second began after this call.
    async fn wait_until_all_write(&mut self) -> Result<(), String> {
        let began = Instant::now();
        let before = self.checks().counters.clone();
        for at in 0..self.workers.len() {
            let number = self.workers[at].number;
            let wanted = before.get(&number).map(|counter| counter + 2);
            while self.checks().counters.get(&number).copied() < wanted {
                if let Ok(Some(status)) = self.workers[at].child.try_wait() {
                    return Err(format!("worker {number} has ended by itself: {status}"));
                }
                if began.elapsed() > PROGRESS_TIMEOUT {
                    return Err(format!("worker {number} has not written for {PROGRESS_TIMEOUT:?}"));
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    async fn inject(&mut self, fault: Fault) -> Result<(), String> {
        let any = self.random.below(self.workers.len() as u64) as usize;
        match fault {
            Fault::KillHost => {
                self.kill(self.wait_for_host().await?).await?;
                self.try_unshared_open().await
            }
            Fault::CloseHost => {
                self.close(self.wait_for_host().await?).await?;
                self.try_unshared_open().await
            }
            Fault::KillTwoHosts => {
                self.kill(self.wait_for_host().await?).await?;
                self.kill(self.wait_for_host().await?).await
            }
            Fault::KillAny => self.kill(any).await,
            Fault::PauseAny => {
                let pid = self.workers[any].child.id().ok_or("a worker has ended by itself")?;
                let signal = |signal| {
                    signals::send_signal(pid, signal)
                        .map_err(|error| format!("cannot pause a worker: {error}"))
                };
                signal(Signal::STOP)?;
                tokio::time::sleep(Duration::from_millis(self.random.below(PAUSE_MS_MAX))).await;
                signal(Signal::CONT).map(drop)
            }
        }
    }

    /// The position of the worker that has locked the directory.
    async fn wait_for_host(&self) -> Result<usize, String> {
        let began = Instant::now();
        while began.elapsed() < PROGRESS_TIMEOUT {
            let pid = lock_holder(&self.dir);
            if let Some(at) = self.workers.iter().position(|worker| pid.is_some() && worker.child.id() == pid)
            {
                return Ok(at);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Err(format!("no worker has taken over within {PROGRESS_TIMEOUT:?}"))
    }

    async fn kill(&mut self, at: usize) -> Result<(), String> {
        let mut worker = self.workers.remove(at);
        if let Ok(Some(status)) = worker.child.try_wait() {
            return Err(format!("worker {} has ended by itself: {status}", worker.number));
        }
        worker.child.kill().await.map_err(|error| format!("cannot kill a worker: {error}"))?;
        worker.reader.await.map_err(|error| error.to_string())
    }

    async fn close(&mut self, at: usize) -> Result<(), String> {
        let Worker { number, mut child, reader } = self.workers.remove(at);
        // The wait closes its standard input.
        match tokio::time::timeout(PROGRESS_TIMEOUT, child.wait()).await {
            Ok(Ok(status)) if status.success() => reader.await.map_err(|error| error.to_string()),
            ended => Err(format!("worker {number} has not closed the map: {ended:?}")),
        }
    }

    /// Such an open would clear the locks of the guests that are left.
    async fn try_unshared_open(&mut self) -> Result<(), String> {
        if Node::open_with(&self.dir, worker::options().lock_timeout(Duration::ZERO)).await.is_ok() {
            return Err("an unshared open got in between two hosts".into());
        }
        self.unshared_opens_refused += 1;
        Ok(())
    }

    /// Opens the map after all its processes were killed, and removes the counters of this cycle.
    async fn check_map(&mut self) -> raftmap::Result<()> {
        let map = Node::open_with(&self.dir, worker::options().shared()).await?;
        let mut stored = BTreeMap::new();
        for worker in self.first_worker..self.next_worker {
            stored.insert(worker, read_counter(&map, &counter_key(worker)).await?);
        }
        let sum = read_counter(&map, SUM_KEY).await?;
        self.checks().end_cycle(&stored, sum);
        map.delete_all(Keys::prefix("worker/")).await?;
        if map.len().await? != 1 {
            self.checks().add_problem("a lock was still held after all processes were killed".into());
        }
        Ok(map.shutdown().await?)
    }

    fn print_report(&self, seed: u64, kept: Option<&Path>, style: OutputStyle) -> std::io::Result<()> {
        let checks = self.checks();
        let counts = self.faults.iter().map(|(fault, count)| (fault.name(), *count)).chain([
            ("unshared opens refused", self.unshared_opens_refused),
            ("acknowledged writes", checks.write_count),
            ("holds of the lock", checks.hold_count),
            ("cycles", self.cycles),
        ]);
        let text = || {
            let verdict = match checks.problem_count {
                0 => "PASSED: every write took effect once, and the lock never had two holders".into(),
                count => format!(
                    "FAILED with {count} problems; the same faults again: raftmap torture --shared --seed {seed}"
                ),
            };
            let counts = counts.clone().map(|(name, count)| format!("{count:>10}  {name}"));
            let kept = kept.map(|dir| format!("the map is kept in {}", dir.display()));
            Vec::from_iter(counts.chain(checks.problems.iter().cloned()).chain(kept).chain([verdict]))
                .join("\n")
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

async fn read_observations(worker: u64, output: ChildStdout, checks: Arc<Mutex<Checks>>) {
    let mut lines = BufReader::new(output).lines();
    while let Ok(Some(line)) = lines.next_line().await {
        // A kill may cut the last line short.
        if let Ok(observation) = serde_json::from_str(&line) {
            checks.lock().unwrap_or_else(PoisonError::into_inner).observe(worker, observation);
        }
    }
}
