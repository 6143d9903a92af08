//! Injects a kill or an error at the n-th system call, for every n, in each phase of a member's work. strace attaches to the
//! one thread that runs the phase, because it counts calls by thread.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use raftmap::storage::{self, Finding};

use crate::error::{Result, Scenery, Stop};
use crate::process::{Ended, Members, Process, STORAGE};
use crate::tools;
use crate::work::Work;

/// The arguments of `sweep`.
#[derive(Debug, clap::Args)]
pub(crate) struct Asked {
    /// One part alone: start, recover, append, rotate, snapshot or vote
    #[arg(long)]
    part: Option<String>,
    /// Of the places n, only every so many-th
    #[arg(long, default_value_t = 1)]
    every: u64,
}

const PATIENCE: Duration = Duration::from_secs(30);
/// How long the last of the work may take to meet the fault.
const STOPPING: Duration = Duration::from_secs(1);
const CALL: Duration = Duration::from_secs(2);
/// The log begins in it.
const FIRST_SEGMENT: &str = "seg-0000000000000001.wal";
/// A sweep ends where the work is done before its n-th call; one that has not by here is no whole one.
const PLACES_MAX: u64 = 400;

const RENAME: &str = "rename,renameat,renameat2";
const UNLINK: &str = "unlink,unlinkat";
const CALLS: [&str; 5] = ["fdatasync", "fsync", "pwrite64", RENAME, UNLINK];
/// The system calls of appending to a log. Creating and removing files add those below.
const WRITES: &[&str] = &["fdatasync", "pwrite64"];
const MAKES: &[&str] = &["fdatasync", "fsync", "pwrite64", RENAME];
const ALL: &[&str] = &CALLS;
const KILL: &str = "signal=KILL";
const NO_SPACE: &str = "error=ENOSPC";
const FAULTS: [&str; 3] = [KILL, "error=EIO", NO_SPACE];

/// A phase of a member's work.
struct Part {
    name: &'static str,
    /// The thread that does it; `None`: from the first instruction on, all threads.
    thread: Option<&'static str>,
    members: u64,
    /// Writes that bring it about.
    writes: u64,
    /// They are enough for the log to go on in another segment, and to refer to a snapshot.
    rotates: bool,
    /// Begins with the directory that a kill left.
    used: bool,
    /// The calls that it must meet; it may meet others.
    meets: &'static [&'static str],
}

const PARTS: [Part; 6] = [
    Part { name: "start", meets: MAKES, ..ANY },
    Part { name: "recover", used: true, meets: MAKES, ..ANY },
    // SEAL, OPEN and SNAPSHOT are this thread's too: two in three writes are large, a dozen of those fill a
    // segment.
    Part { name: "append", thread: Some("raftmap-log"), writes: 45, rotates: true, meets: WRITES, ..ANY },
    Part { name: "rotate", thread: Some("raftmap-chores"), writes: 60, rotates: true, meets: ALL, ..ANY },
    Part { name: "snapshot", thread: Some("raftmap-jobs"), writes: 60, rotates: true, meets: MAKES, ..ANY },
    Part { name: "vote", thread: Some("raftmap-log"), members: 3, writes: 4, meets: WRITES, ..ANY },
];
const ANY: Part =
    Part { name: "", thread: None, members: 1, writes: 2, rotates: false, used: false, meets: &[] };

/// Points of one (part, call, fault), and how they ended.
#[derive(Clone, Copy, Debug, Default)]
struct Count {
    points: u64,
    killed: u64,
    stopped: u64,
    went_on: u64,
}

pub(crate) fn run(asked: &Asked) -> Result<()> {
    tools::need(&[("strace", "strace")])?;
    let runtime =
        tokio::runtime::Builder::new_multi_thread().enable_all().build().or_broken("starting a runtime")?;
    let parts = PARTS.iter().filter(|part| asked.part.as_deref().is_none_or(|name| name == part.name));
    let (mut all, mut missed) = (BTreeMap::<&str, u64>::new(), Vec::new());
    let every = asked.every.max(1);
    for part in parts {
        for call in CALLS {
            for fault in FAULTS.into_iter().filter(|fault| *fault != NO_SPACE || call == "pwrite64") {
                let count = runtime.block_on(sweep(part, call, fault, every))?;
                let Count { points, killed, stopped, went_on } = count;
                println!(
                    "{:<9} {call:<25} {fault:<12} {points:>3} points: {killed} killed, {stopped} stopped, {went_on} went on",
                    part.name
                );
                *all.entry(part.name).or_default() += points;
                if points == 0 && part.meets.contains(&call) {
                    missed.push(format!("{} {call} {fault}", part.name));
                }
            }
        }
    }
    println!("points by part: {all:?}");
    if every > 1 {
        println!("n = 1, {}, {}, ... only: --every 1 for all of them", 1 + every, 1 + 2 * every);
    }
    match (all.is_empty(), missed.is_empty()) {
        (true, _) => Err(Stop::Broken("there is no such part".into())),
        (false, false) => Err(Stop::Broken(format!("never met, so nothing is shown: {}", missed.join("; ")))),
        (false, true) => Ok(()),
    }
}

/// Every n, until the work is done without an injection.
async fn sweep(part: &Part, call: &str, fault: &str, every: u64) -> Result<Count> {
    let mut count = Count::default();
    for n in (1..).step_by(usize::try_from(every).unwrap_or(1)) {
        if n >= PLACES_MAX {
            let part = part.name;
            return Err(Stop::Broken(format!(
                "{part} {call} {fault}: the work still meets n={n}, and may meet more"
            )));
        }
        let place = tempfile::tempdir().or_broken("making a place")?;
        let inject = Inject { call, fault, n, trace: place.path().join("trace") };
        let point = point(part, &inject, place.path()).await;
        let again = format!("{} {call} {fault} n={n}", part.name);
        let ended = match point {
            Ok(ended) => ended,
            Err(stop) => {
                let kept = place.keep();
                return Err(prefixed(&format!("{again} ({} is kept)", kept.display()), stop));
            }
        };
        match ended {
            None => break,
            Some(Outcome::Killed) => count.killed += 1,
            Some(Outcome::Stopped) => count.stopped += 1,
            Some(Outcome::WentOn) => count.went_on += 1,
        }
        count.points += 1;
    }
    Ok(count)
}

fn prefixed(place: &str, stop: Stop) -> Stop {
    match stop {
        Stop::Red(what) => Stop::Red(format!("{place}: {what}")),
        Stop::Broken(what) => Stop::Broken(format!("{place}: {what}")),
        Stop::Skipped(what) => Stop::Skipped(what),
    }
}

struct Inject<'a> {
    call: &'a str,
    fault: &'a str,
    n: u64,
    trace: PathBuf,
}

impl Inject<'_> {
    fn arguments(&self) -> Vec<String> {
        let Self { call, fault, n, trace } = self;
        let trace = trace.display().to_string();
        vec![
            "-o".into(),
            trace,
            "-e".into(),
            format!("trace={call}"),
            "-e".into(),
            format!("inject={call}:{fault}:when={n}"),
        ]
    }

    /// An injected error shows in the trace. An injected kill shows as an exit that this script did not cause.
    fn fired(&self, ended: Option<Ended>) -> bool {
        match self.fault {
            KILL => ended.is_some(),
            _ => self.failed_call().is_some(),
        }
    }

    /// The trace's line of the call that got the error.
    fn failed_call(&self) -> Option<String> {
        let trace = fs::read_to_string(&self.trace).unwrap_or_default();
        trace.lines().find(|line| line.contains("INJECTED")).map(Into::into)
    }

    /// A lack of space may be waited for. A segment that was kept for reuse is a temporary file, which the next start removes if
    /// its unlink fails. Any other failure is final.
    fn is_harmless(&self, part: &Part) -> bool {
        let is_temporary = || self.failed_call().is_some_and(|line| line.contains("tmp-"));
        self.fault == NO_SPACE || self.call == UNLINK && part.name == "rotate" && is_temporary()
    }
}

/// The reaction of the member to the injection.
enum Outcome {
    Killed,
    Stopped,
    WentOn,
}

/// One place: the fault, the end or the going on, and everything acknowledged afterwards. `None`: it never
/// fired.
async fn point(part: &Part, inject: &Inject<'_>, dir: &Path) -> Result<Option<Outcome>> {
    let members = Members::below(dir, part.members)?;
    let mut work = Work::default();
    if part.used {
        use_and_kill(&members, &mut work).await?;
    }
    let ended = match part.thread {
        None => from_the_start(part, inject, &members, &mut work).await?,
        Some(thread) if part.members == 1 => in_thread(part, thread, inject, &members, &mut work).await?,
        Some(thread) => in_voter(part, thread, inject, &members, &mut work).await?,
    };
    if !inject.fired(ended) {
        return match ended {
            None if part.rotates => rotated(&members).map(|()| None),
            None => Ok(None),
            Some(ended) => Err(Stop::Red(format!("it ended with {ended:?}, and nothing had been injected"))),
        };
    }
    work.survives(&members).await?;
    match ended {
        Some(Ended::Killed) if inject.fault == KILL => Ok(Some(Outcome::Killed)),
        Some(Ended::Code(STORAGE)) if inject.fault != KILL => Ok(Some(Outcome::Stopped)),
        None if inject.is_harmless(part) => Ok(Some(Outcome::WentOn)),
        other => Err(Stop::Red(format!("it ended with {other:?} (`None`: it goes on)"))),
    }
}

/// Whether the work that was done without the fault had in it what the part is for.
fn rotated(members: &Members) -> Result<()> {
    for dir in members.dirs.values() {
        let mut went_on = false;
        let summary = storage::verify(storage::os::OsFs, dir, |finding| {
            if let Finding::Segment { path, part: storage::Part::Tail } = finding {
                went_on = !path.ends_with(FIRST_SEGMENT);
            }
        });
        let summary = summary.or_broken("verifying the directory after the work")?;
        if !went_on || summary.snapshot.is_none() {
            return Err(Stop::Broken("the log never went on in another segment behind a snapshot".into()));
        }
    }
    Ok(())
}

/// A directory with all kinds of files, as SIGKILL leaves it.
async fn use_and_kill(members: &Members, work: &mut Work) -> Result<()> {
    let mut process = members.start(1, &[])?;
    let clerk = members.clerk(CALL)?;
    let made = work.write_some(&clerk, 40, &mut process, PATIENCE).await;
    process.kill();
    made.then_some(()).ok_or(Stop::Broken("the directory to recover from could not be made".into()))
}

/// How the process ended; `None`: it serves. In between there is nothing.
async fn ends_or_serves(
    process: &mut Process,
    work: &mut Work,
    members: &Members,
    part: &Part,
    inject: &Inject<'_>,
) -> Result<Option<Ended>> {
    let clerk = members.clerk(CALL)?;
    if work.write_some(&clerk, part.writes, process, PATIENCE).await {
        let ended = process.wait(STOPPING);
        let must_stop = ended.is_none() && inject.failed_call().is_some() && !inject.is_harmless(part);
        return Ok(if must_stop { process.wait(PATIENCE) } else { ended });
    }
    match process.wait(Duration::from_secs(5)) {
        Some(ended) => Ok(Some(ended)),
        None => Err(Stop::Red(format!("it neither ended nor served for {PATIENCE:?}"))),
    }
}

async fn from_the_start(
    part: &Part,
    inject: &Inject<'_>,
    members: &Members,
    work: &mut Work,
) -> Result<Option<Ended>> {
    let mut prefix: Vec<String> = vec!["strace".into(), "-D".into(), "-f".into()];
    prefix.extend(inject.arguments());
    let mut process = members.start(1, &prefix)?;
    let ended = ends_or_serves(&mut process, work, members, part, inject).await;
    process.kill();
    wait_for_trace(inject);
    ended
}

async fn in_thread(
    part: &Part,
    thread: &str,
    inject: &Inject<'_>,
    members: &Members,
    work: &mut Work,
) -> Result<Option<Ended>> {
    let mut process = members.start(1, &[])?;
    let clerk = members.clerk(CALL)?;
    if !work.write_some(&clerk, 1, &mut process, PATIENCE).await {
        return Err(Stop::Broken("the member does not serve before anything was done to it".into()));
    }
    let mut tracer = attach(&process, thread, inject)?;
    let ended = ends_or_serves(&mut process, work, members, part, inject).await;
    process.kill();
    let _gone = tracer.wait();
    ended
}

/// Three members; the leader is killed, and the fault hits the log of one that now votes.
async fn in_voter(
    part: &Part,
    thread: &str,
    inject: &Inject<'_>,
    members: &Members,
    work: &mut Work,
) -> Result<Option<Ended>> {
    let mut processes = members.start_all()?;
    let clerk = members.clerk(CALL)?;
    let first = processes.values_mut().next().ok_or(Stop::Broken("no members".into()))?;
    if !work.write_some(&clerk, part.writes, first, PATIENCE).await {
        return Err(Stop::Broken("the members do not serve before anything was done to them".into()));
    }
    let leader = members.leader().await?;
    let voter = leader % members.addresses.len() as u64 + 1;
    let hit = processes.get(&voter).ok_or(Stop::Broken("no voter".into()))?;
    let mut tracer = attach(hit, thread, inject)?;
    drop(processes.remove(&leader));
    let hit = processes.get_mut(&voter).ok_or(Stop::Broken("no voter".into()))?;
    let ended = ends_or_serves(hit, work, members, part, inject).await;
    processes.clear();
    let _gone = tracer.wait();
    ended
}

fn attach(process: &Process, thread: &str, inject: &Inject<'_>) -> Result<Child> {
    let id = process.thread(thread).ok_or(Stop::Broken(format!("there is no thread {thread}")))?;
    let tracer = Command::new("strace")
        .args(inject.arguments())
        .args(["-p", &id.to_string()])
        .stderr(Stdio::null())
        .spawn()
        .or_broken("starting strace")?;
    let status = format!("/proc/{}/task/{id}/status", process.pid());
    let begin = Instant::now();
    while begin.elapsed() < PATIENCE {
        let text = fs::read_to_string(&status).unwrap_or_default();
        if text.lines().any(|line| line.starts_with("TracerPid:") && !line.ends_with("\t0")) {
            return Ok(tracer);
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    Err(Stop::Broken("strace does not attach".into()))
}

/// A detached tracer writes its last lines after its tracee has exited.
fn wait_for_trace(inject: &Inject<'_>) {
    let begin = Instant::now();
    while begin.elapsed() < Duration::from_secs(2) {
        let trace = fs::read_to_string(&inject.trace).unwrap_or_default();
        if trace.lines().any(|line| line.contains("+++")) {
            return;
        }
        std::thread::sleep(Duration::from_millis(10));
    }
}
