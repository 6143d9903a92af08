//! A *worker*: one of the processes that share a map in `raftmap torture --shared`.
//!
//! If the host of a [shared map](raftmap::hosting::sharing) ends, another process *takes over*. A worker makes the same
//! calls in either role, and none of its calls may fail because of a takeover.
//!
//! The supervising process, here called *the run*, starts each worker with the hidden option `--worker`. The worker
//! opens the map and does four things concurrently. It adds 1 to its own counter and to a shared sum in one transaction,
//! it reads that sum and its twin, it takes and releases a lock, and it pushes and finishes jobs.
//! It prints what it sees on its standard output, for the run to check. A failed call
//! ends the worker, and so fails the run.
//!
//! Meanwhile a separate thread follows the run's [orders](Order) on the standard input. The worker closes the map when
//! it is ordered to, or when that input ends.
//!
//! One order is to fork. A forked child must inherit no file of the map, or it could keep another process from taking
//! over when its parent dies. The child shares both pipes with its parent. It reads no orders, and lives until it is
//! killed or the run closes the standard input.

use std::collections::BTreeSet;
use std::io::{self, BufRead};
use std::path::{Path, PathBuf};
use std::time::Duration;

use fork::Fork;
use raftmap::{Clerk, Node, OpenOptions, Transacted, Transaction};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::process::{Signal, getpid, kill_process};
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use super::checks::{Observation, SUM_KEY, TWIN_KEY, counter_key, read_counter};
use crate::cli::exit::{CliCommandResult, CliExitCode, CliFailure, chain};

/// The name of the lock for which all workers compete.
const LOCK_NAME: &str = "lock";
/// The TTL of a worker's lease, after which its lock is released unless the worker renews the lease.
const LEASE_TTL: Duration = Duration::from_secs(1);
/// How often a worker confirms that it holds the lock before releasing it. The hold is long enough that changes of the
/// map's host fall within it.
const CONFIRMATIONS_PER_HOLD: u32 = 10;
/// The pause between two confirmations that the lock is held.
const CONFIRMATION_INTERVAL: Duration = Duration::from_millis(10);
/// The reads that a worker makes without a pause.
const READS_PER_BURST: usize = 16;
/// The pause between two bursts of reads.
const BURST_INTERVAL: Duration = Duration::from_millis(1);
/// The log size at which the map takes a snapshot. A short log keeps a change of host quick, and makes such changes
/// coincide with snapshots.
const LOG_BYTES_MAX: u64 = 1 << 20;
/// How long an open or a call waits while the map has no host. It is long enough that neither a paused worker nor a
/// busy machine makes a call fail.
const LOCK_TIMEOUT: Duration = Duration::from_secs(120);
/// The most characters of a problem that are reported. A longer line might be interleaved with the output of another
/// process on the same pipe.
const PROBLEM_CHARS_MAX: usize = 400;

/// An order from the run, which arrives as a line of JSON on a worker's standard input.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) enum Order {
    /// Fork a child that reports as the worker `number`. If `works` is set, the child opens the map itself and does
    /// what any worker does. Otherwise it stays idle.
    Fork { number: u64, works: bool },
    /// Close the map and exit.
    Close,
}

/// The number of keys that `--large` adds. Their values take a little more than the size at which a map moves to tables.
pub(super) const BULK_KEY_COUNT: u64 = 1_280;
/// The length of each of those values.
const BULK_VALUE_BYTES: usize = 4 << 10;
/// The number of those keys in one read. A host loads its tables into memory after about thirty such reads.
const BULK_KEYS_PER_READ: u64 = 32;
/// The pause between two such reads.
const BULK_READ_INTERVAL: Duration = Duration::from_millis(20);

pub(super) fn bulk_key(number: u64) -> String {
    format!("bulk/{number}")
}

pub(super) fn bulk_value(number: u64) -> String {
    format!("{number:08}").repeat(BULK_VALUE_BYTES / 8)
}

/// Returns the options with which every process of the test opens the map. The caller adds `shared`.
pub(super) fn options() -> OpenOptions {
    OpenOptions::new().max_raft_state(LOG_BYTES_MAX).lock_timeout(LOCK_TIMEOUT)
}

/// Runs the worker with the number `worker` on the map in `dir`, until it is told to close the map or a call fails.
pub(in crate::cli::torture) async fn run(dir: &Path, worker: u64) -> CliCommandResult {
    // List the descriptors before opening the map, so that a forked child can tell which ones are new.
    let forker = Forker { dir: dir.into(), worker, own_descriptors: open_descriptors() };
    let map = open_map(dir).await?;

    // Read the orders on a detached thread. On shutdown, the runtime would wait for a blocking read that may never
    // return.
    let (closer, is_to_close) = oneshot::channel::<()>();
    let _detached = std::thread::Builder::new().name("raftmap-stdin".into()).spawn(move || {
        forker.follow_orders();
        drop(closer);
    })?;

    tokio::select! {
        failure = work(&map, worker) => return Err(failure),
        _ = is_to_close => {}
    }

    map.shutdown().await.map_err(|error| CliFailure::not_done(chain(&error)))?;
    Ok(CliExitCode::Done)
}

async fn open_map(dir: &Path) -> Result<Node, CliFailure> {
    Node::open_with(dir, options().shared()).await.map_err(|error| CliFailure::not_done(chain(&error)))
}

/// Counts, reads, and takes locks and jobs until a call fails, and returns that failure.
async fn work(map: &Clerk, worker: u64) -> CliFailure {
    tokio::select! {
        Err(failure) = raise_counters(map, worker) => failure,
        Err(failure) = read_twins(map, worker) => failure,
        Err(failure) = read_bulk(map, worker) => failure,
        Err(failure) = take_locks(map, worker) => failure,
        Err(failure) = super::jobs::push_and_finish(map, worker) => failure,
    }
}

/// Opens the map in a forked child, and works until a call fails. Never returns `Ok`.
fn open_and_work(dir: &Path, worker: u64) -> Result<(), CliFailure> {
    // The child needs a new runtime, because the threads of the parent's runtime do not exist here. The runtime has no
    // I/O driver, because tokio's driver would share a socket with the parent.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
    let map = runtime.block_on(open_map(dir))?;
    let failure = runtime.block_on(work(&map, worker));
    Err(failure)
}

/// The state of the thread that reads a worker's orders. This thread forks while the other threads use the map.
struct Forker {
    dir: PathBuf,
    /// The number of the worker.
    worker: u64,
    /// The file descriptors that the worker had before it opened the map. A forked child may keep only these.
    own_descriptors: BTreeSet<PathBuf>,
}

impl Forker {
    /// Forks whenever the run orders it. Returns when the map is to be closed: on any other line, or at the end of the
    /// input.
    fn follow_orders(&self) {
        for line in io::stdin().lock().lines().map_while(Result::ok) {
            let Ok(Order::Fork { number, works }) = serde_json::from_str(&line) else { return };
            match fork::fork() {
                Ok(Fork::Child) => self.run_child(number, works),
                Ok(Fork::Parent(_)) => {}
                Err(error) => report_problem(self.worker, &format!("cannot fork: {error}")),
            }
        }
    }

    /// Runs in a newly forked child, which reports as the worker `number`. Checks what the child has inherited, and
    /// opens the map if `works` is set.
    fn run_child(&self, number: u64, works: bool) -> ! {
        let inherited = self.inherited_files();
        if !inherited.is_empty() {
            report_problem(
                number,
                &format!("a forked child keeps {} of its parent's map", inherited.join(", ")),
            );
        }
        let _run_has_ended = report(number, Observation::Forked { pid: std::process::id() });

        if works {
            self.start_working(number);
        }

        // Wait until the run closes the standard input. The child stays alive even after a failure, so that no other
        // process has its id when the run kills it.
        let stdin = io::stdin();
        let mut watched = [PollFd::new(&stdin, PollFlags::HUP)];
        while watched[0].revents().is_empty() {
            let _tried_again = poll(&mut watched, None);
        }

        // End by SIGKILL, because a normal exit would run the parent's exit handlers.
        let _aborts_instead = kill_process(getpid(), Signal::KILL);
        std::process::abort()
    }

    /// Starts a thread in a forked child, which opens the map and works as the worker `number`. Failures are reported.
    fn start_working(&self, number: u64) {
        let dir = self.dir.clone();
        let started = std::thread::Builder::new().spawn(move || {
            if let Err(failure) = open_and_work(&dir, number) {
                report_problem(number, failure.message());
            }
        });

        if let Err(error) = started {
            report_problem(number, &format!("cannot start a thread: {error}"));
        }
    }

    /// Returns the names of the map's files that this process has inherited: every descriptor that was opened since the
    /// worker's start, and every memory-mapped file in the map's directory. Only Linux reveals the names and the
    /// mappings.
    fn inherited_files(&self) -> Vec<String> {
        let name = |link: &PathBuf| std::fs::read_link(link).unwrap_or_else(|_| link.clone());
        let descriptors = open_descriptors();
        // Find the descriptors that are new. Ignore files with kernel settings: the allocator of a new thread reads
        // them, and a fork may happen while such a file is open.
        let new = descriptors.difference(&self.own_descriptors).map(name);
        let new = new.filter(|name| !name.starts_with("/sys") && !name.starts_with("/proc/sys"));

        // Find the memory-mapped files. In each line of the kernel's list, the path runs from the first slash to the
        // end.
        let dir = self.dir.canonicalize().unwrap_or_else(|_| self.dir.clone());
        let maps = std::fs::read_to_string("/proc/self/maps").unwrap_or_default();
        let mapped = maps.lines().filter_map(|line| line.get(line.find('/')?..)).map(PathBuf::from);

        new.chain(mapped.filter(|file| file.starts_with(&dir)))
            .map(|name| name.display().to_string())
            .collect()
    }
}

/// Returns the open descriptors of this process, as their paths in `/dev/fd`.
fn open_descriptors() -> BTreeSet<PathBuf> {
    let listed = Vec::from_iter(
        std::fs::read_dir("/dev/fd").into_iter().flatten().flatten().map(|entry| entry.path()),
    );

    // The listing includes the descriptor of the directory itself, which is closed by now. Leave that entry out.
    listed.into_iter().filter(|path| path.symlink_metadata().is_ok()).collect()
}

/// Raises the worker's counter and the sum, reads both back, and reports the result. Repeats until a call fails.
async fn raise_counters(map: &Clerk, worker: u64) -> Result<(), CliFailure> {
    let own_key = counter_key(worker);
    loop {
        // The result of a transaction includes the number that its last `add` has left, here the sum.
        let added = map.commit(Transaction::new().add(&own_key, 1).add(TWIN_KEY, 1).add(SUM_KEY, 1)).await?;
        let at = now();
        let Transacted::Done { number: sum, .. } = added else {
            return Err(CliFailure::not_done(format!(
                "a transaction without conditions has ended as {added:?}"
            )));
        };

        let own = read_counter(map, &own_key).await?;
        let read = read_counter(map, SUM_KEY).await?;
        report(worker, Observation::Added { sum, at, own, read })?;
    }
}

/// Reads the sum and its twin in turn, which shows a transaction that is seen in part. Reports the last read of each
/// burst. Repeats until a call or that check fails.
async fn read_twins(map: &Clerk, worker: u64) -> Result<(), CliFailure> {
    let mut sum = 0;
    let mut reported_hits = 0;
    loop {
        let mut at = 0;
        for key in [SUM_KEY, TWIN_KEY].into_iter().cycle().take(READS_PER_BURST) {
            at = now();
            let found = read_counter(map, key).await?;
            if found < sum {
                return Err(CliFailure::not_done(format!(
                    "a read found {found} in {key}, after one had found {sum}"
                )));
            }
            sum = found;
        }

        let hits = map.view_reads();
        report(worker, Observation::Read { sum, at, view_reads: hits - reported_hits })?;
        reported_hits = hits;
        tokio::time::sleep(BURST_INTERVAL).await;
    }
}

/// Reads the keys that `--large` adds, in turn, until a call fails or a value is wrong. Returns if the map has none.
async fn read_bulk(map: &Clerk, worker: u64) -> Result<(), CliFailure> {
    if map.get(bulk_key(0)).await?.is_none() {
        return Ok(());
    }

    for read in worker.. {
        let numbers = (0..BULK_KEYS_PER_READ).map(|at| (read * BULK_KEYS_PER_READ + at) % BULK_KEY_COUNT);
        let (_, values) = map.get_many(numbers.clone().map(bulk_key)).await?;
        for (number, found) in numbers.zip(values) {
            if found.is_none_or(|found| found.value != bulk_value(number)) {
                return Err(CliFailure::not_done(format!("{} has lost its value", bulk_key(number))));
            }
        }
        tokio::time::sleep(BULK_READ_INTERVAL).await;
    }
    Ok(())
}

/// Takes the lock, reports for how long it was held, and releases it. Repeats until a call fails.
async fn take_locks(map: &Clerk, worker: u64) -> Result<(), CliFailure> {
    let lease = map.lease(LEASE_TTL).await?;
    loop {
        let lock = lease.lock(LOCK_NAME).await?;
        let since = now();
        for _ in 0..CONFIRMATIONS_PER_HOLD {
            // Read the clock before the check, so that the lock was certainly still held at that time.
            let until = now();
            if !lock.is_held() {
                break;
            }
            report(worker, Observation::Held { token: lock.token(), since, until })?;
            tokio::time::sleep(CONFIRMATION_INTERVAL).await;
        }

        lock.release().await?;
    }
}

/// Returns the time in microseconds on a monotonic clock that all processes share.
fn now() -> u64 {
    let time = clock_gettime(ClockId::Monotonic);
    time.tv_sec as u64 * 1_000_000 + time.tv_nsec as u64 / 1_000
}

/// Prints an observation as one line, with a single system call. This avoids the lock on the standard output, which a
/// thread of the parent may have held at the time of a fork.
fn report(worker: u64, observation: Observation) -> Result<(), CliFailure> {
    let line = serde_json::to_string(&(worker, observation)).map_err(CliFailure::not_done)? + "\n";
    let stdout = io::stdout();
    rustix::io::retry_on_intr(|| rustix::io::write(&stdout, line.as_bytes()))
        .map_err(CliFailure::not_done)?;
    Ok(())
}

/// Reports a problem, shortened to fit one line. An error is ignored, because it means that the run has ended.
fn report_problem(worker: u64, problem: &str) {
    let _run_has_ended =
        report(worker, Observation::Problem(problem.chars().take(PROBLEM_CHARS_MAX).collect()));
}
