//! One process of `raftmap torture --shared`. It adds to two counters and takes a lock, and prints what it has seen. Meanwhile it
//! follows the [orders](Order) on its standard input, and closes the map when that ends.
//!
//! A forked child shares both pipes with its parent. It reads no orders, and lives until it is killed or the run's end of the
//! standard input is closed.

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

use super::checks::{Observation, SUM_KEY, counter_key, read_counter};
use crate::cli::exit::{CliCommandResult, CliExitCode, CliFailure, chain};

const LOCK_NAME: &str = "lock";
const LEASE_TTL: Duration = Duration::from_secs(1);
/// A lock is held for this many looks at it, so that takeovers fall within its holds.
const LOOKS_PER_HOLD: u32 = 10;
const LOOK_INTERVAL: Duration = Duration::from_millis(10);
/// A short log keeps the takeovers quick, and makes them meet snapshots.
const LOG_BYTES_MAX: u64 = 1 << 20;
/// The run's own pauses and a busy machine must not fail a call.
const LOCK_TIMEOUT: Duration = Duration::from_secs(120);
/// The characters of a problem that fit a line. A longer line might be interleaved with that of another process on the same pipe.
const PROBLEM_CHARS_MAX: usize = 400;

/// A line on a worker's standard input.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) enum Order {
    /// Fork a child that reports as `number`. If it `works`, it opens the map itself and does what any worker does.
    Fork { number: u64, works: bool },
    /// Close the map and exit.
    Close,
}

pub(super) fn options() -> OpenOptions {
    OpenOptions::new().max_raft_state(LOG_BYTES_MAX).lock_timeout(LOCK_TIMEOUT)
}

pub(in crate::cli::torture) async fn run(dir: &Path, worker: u64) -> CliCommandResult {
    let forker = Forker { dir: dir.into(), worker, own_descriptors: open_descriptors() };
    let map = open_map(dir).await?;

    // A detached thread: on shutdown the runtime would wait for a blocking read that may never return.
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

/// Works until a call fails.
async fn work(map: &Clerk, worker: u64) -> CliFailure {
    tokio::select! {
        Err(failure) = count(map, worker) => failure,
        Err(failure) = take_locks(map, worker) => failure,
    }
}

/// The thread of a worker that reads its orders. It forks while the other threads use the map.
struct Forker {
    dir: PathBuf,
    worker: u64,
    /// The descriptors that the worker had before it opened the map.
    own_descriptors: BTreeSet<PathBuf>,
}

impl Forker {
    /// Returns when the map is to be closed.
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

    fn run_child(&self, number: u64, works: bool) -> ! {
        let kept = self.kept_files();
        if !kept.is_empty() {
            report_problem(number, &format!("a forked child keeps {} of its parent's map", kept.join(", ")));
        }
        let _run_has_ended = report(number, Observation::Forked { pid: std::process::id() });

        // The parent's runtime has no threads here, and tokio's I/O driver would share a socket with the parent.
        if works {
            let dir = self.dir.clone();
            let open_and_work = move || {
                let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
                let map = runtime.block_on(open_map(&dir))?;
                Err::<(), _>(runtime.block_on(work(&map, number)))
            };
            let started = std::thread::Builder::new().spawn(move || {
                if let Err(failure) = open_and_work() {
                    report_problem(number, failure.message());
                }
            });
            if let Err(error) = started {
                report_problem(number, &format!("cannot start a thread: {error}"));
            }
        }

        // The child stays even after a failure, so that its process id is still its own when the run kills it.
        let stdin = io::stdin();
        while poll(&mut [PollFd::new(&stdin, PollFlags::HUP)], None).is_err() {}

        // An exit would run the parent's handlers.
        let _aborts_instead = kill_process(getpid(), Signal::KILL);
        std::process::abort()
    }

    /// What this process has of the map: every descriptor that was opened since the worker's start, and every mapped file of the
    /// directory. Only Linux tells the names and the mappings.
    fn kept_files(&self) -> Vec<String> {
        let name = |link: &PathBuf| std::fs::read_link(link).unwrap_or_else(|_| link.clone());
        let descriptors = open_descriptors();
        // The allocator of a new thread reads the kernel's settings, at which a fork may catch it.
        let new = descriptors.difference(&self.own_descriptors).map(name);
        let new = new.filter(|name| !name.starts_with("/sys") && !name.starts_with("/proc/sys"));

        let dir = self.dir.canonicalize().unwrap_or_else(|_| self.dir.clone());
        let maps = std::fs::read_to_string("/proc/self/maps").unwrap_or_default();
        let mapped = maps.lines().filter_map(|line| line.get(line.find('/')?..)).map(PathBuf::from);
        new.chain(mapped.filter(|file| file.starts_with(&dir)))
            .map(|name| name.display().to_string())
            .collect()
    }
}

/// The descriptors of this process, as their paths in `/dev/fd`.
fn open_descriptors() -> BTreeSet<PathBuf> {
    let listed = Vec::from_iter(
        std::fs::read_dir("/dev/fd").into_iter().flatten().flatten().map(|entry| entry.path()),
    );
    // The listing's own descriptor is closed by now.
    listed.into_iter().filter(|path| path.symlink_metadata().is_ok()).collect()
}

async fn count(map: &Clerk, worker: u64) -> Result<(), CliFailure> {
    let own_key = counter_key(worker);
    loop {
        let added = map.commit(Transaction::new().add(&own_key, 1).add(SUM_KEY, 1)).await?;
        let Transacted::Done { number: sum, .. } = added else {
            return Err(CliFailure::not_done(format!(
                "a transaction without conditions has ended as {added:?}"
            )));
        };
        let own = read_counter(map, &own_key).await?;
        let read = read_counter(map, SUM_KEY).await?;
        report(worker, Observation::Added { sum, own, read })?;
    }
}

async fn take_locks(map: &Clerk, worker: u64) -> Result<(), CliFailure> {
    let lease = map.lease(LEASE_TTL).await?;
    loop {
        let lock = lease.lock(LOCK_NAME).await?;
        let since = now();
        for _ in 0..LOOKS_PER_HOLD {
            let until = now();
            if !lock.is_held() {
                break;
            }
            report(worker, Observation::Held { token: lock.token(), since, until })?;
            tokio::time::sleep(LOOK_INTERVAL).await;
        }
        lock.release().await?;
    }
}

/// Microseconds of a clock that all processes share.
fn now() -> u64 {
    let time = clock_gettime(ClockId::Monotonic);
    time.tv_sec as u64 * 1_000_000 + time.tv_nsec as u64 / 1_000
}

/// Prints one line in one call, and takes no lock: a thread of the parent may have held that at the fork.
fn report(worker: u64, observation: Observation) -> Result<(), CliFailure> {
    let line = serde_json::to_string(&(worker, observation)).map_err(CliFailure::not_done)? + "\n";
    let stdout = io::stdout();
    rustix::io::retry_on_intr(|| rustix::io::write(&stdout, line.as_bytes()))
        .map_err(CliFailure::not_done)?;
    Ok(())
}

fn report_problem(worker: u64, problem: &str) {
    let _run_has_ended =
        report(worker, Observation::Problem(problem.chars().take(PROBLEM_CHARS_MAX).collect()));
}
