//! Injects a kill or an error at the n-th system call, for every n, in each phase of a member's work. strace attaches to the
//! one thread that runs the phase, because it counts calls by thread.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use raftmap::storage::{self, VerifiedLogFile};
use support::RunningProcess;

use crate::cluster::MemberLayout;
use crate::error::{Result, ScriptError, SetupContext};
use crate::process::{describe_exit, is_killed, is_storage_exit, thread_id};
use crate::tools;
use crate::work::CheckedWorkload;

/// The arguments of `sweep`.
#[derive(Debug, clap::Args)]
pub(crate) struct SweepArgs {
    /// One part alone: start, recover, append, rotate, snapshot or vote
    #[arg(long)]
    part: Option<String>,
    /// Inject only at every N-th call: 1, 1+N, 1+2N, ...
    #[arg(long, default_value_t = 1)]
    every: u64,
}

const SCENARIO_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to wait for the member to exit after the last write, since background work may still reach the fault.
const STOP_WAIT: Duration = Duration::from_secs(1);
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// The file name of a new log's first segment.
const FIRST_SEGMENT: &str = "seg-0000000000000001.wal";
/// The limit on n. A sweep ends when the phase finishes before its n-th call, and is inconclusive if it reaches this limit first.
const INJECTION_POINTS_MAX: u64 = 400;

const RENAME: &str = "rename,renameat,renameat2";
const UNLINK: &str = "unlink,unlinkat";
const SYSCALLS: [&str; 5] = ["fdatasync", "fsync", "pwrite64", RENAME, UNLINK];
/// The system calls of appending to a log. Creating and removing files add those below.
const LOG_WRITE_SYSCALLS: &[&str] = &["fdatasync", "pwrite64"];
const FILE_CREATION_SYSCALLS: &[&str] = &["fdatasync", "fsync", "pwrite64", RENAME];
const ALL_SYSCALLS: &[&str] = &SYSCALLS;
const KILL: &str = "signal=KILL";
const NO_SPACE: &str = "error=ENOSPC";
const FAULTS: [&str; 3] = [KILL, "error=EIO", NO_SPACE];

/// A phase of a member's work.
struct Phase {
    name: &'static str,
    /// The thread that runs the phase. With `None`, all threads are traced from the start of the process.
    thread: Option<&'static str>,
    members: u64,
    /// The number of acknowledged writes that drive the phase.
    writes: u64,
    /// Whether these writes must make the log start a new segment and record a snapshot.
    rotates: bool,
    /// Whether the phase begins with the data directory of a killed member.
    starts_from_killed_directory: bool,
    /// The system calls that the phase must make. It may make others too.
    expected_syscalls: &'static [&'static str],
}

const PHASES: [Phase; 6] = [
    Phase { name: "start", expected_syscalls: FILE_CREATION_SYSCALLS, ..DEFAULT_PHASE },
    Phase {
        name: "recover",
        starts_from_killed_directory: true,
        expected_syscalls: FILE_CREATION_SYSCALLS,
        ..DEFAULT_PHASE
    },
    // The log's thread also writes the SEAL, OPEN and SNAPSHOT records. The phase reaches them, because two writes in three are
    // large, and a dozen large writes fill a segment.
    Phase {
        name: "append",
        thread: Some("raftmap-log"),
        writes: 45,
        rotates: true,
        expected_syscalls: LOG_WRITE_SYSCALLS,
        ..DEFAULT_PHASE
    },
    Phase {
        name: "rotate",
        thread: Some("raftmap-segment"),
        writes: 60,
        rotates: true,
        expected_syscalls: ALL_SYSCALLS,
        ..DEFAULT_PHASE
    },
    Phase {
        name: "snapshot",
        thread: Some("raftmap-snap"),
        writes: 60,
        rotates: true,
        expected_syscalls: FILE_CREATION_SYSCALLS,
        ..DEFAULT_PHASE
    },
    Phase {
        name: "vote",
        thread: Some("raftmap-log"),
        members: 3,
        writes: 4,
        expected_syscalls: LOG_WRITE_SYSCALLS,
        ..DEFAULT_PHASE
    },
];
const DEFAULT_PHASE: Phase = Phase {
    name: "",
    thread: None,
    members: 1,
    writes: 2,
    rotates: false,
    starts_from_killed_directory: false,
    expected_syscalls: &[],
};

/// The number of injections for one phase, system call and fault, and their outcomes.
#[derive(Clone, Copy, Debug, Default)]
struct SweepCounts {
    points: u64,
    killed: u64,
    stopped: u64,
    continued: u64,
}

pub(crate) fn run(args: &SweepArgs) -> Result<()> {
    tools::require_root_and_tools(&[("strace", "strace")])?;
    let runtime =
        tokio::runtime::Builder::new_multi_thread().enable_all().build().or_broken("starting a runtime")?;
    let parts = PHASES.iter().filter(|part| args.part.as_deref().is_none_or(|name| name == part.name));
    let (mut all, mut missed) = (BTreeMap::<&str, u64>::new(), Vec::new());
    let every = args.every.max(1);
    for part in parts {
        for call in SYSCALLS {
            for fault in FAULTS.into_iter().filter(|fault| *fault != NO_SPACE || call == "pwrite64") {
                let count = runtime.block_on(inject_at_every_call(part, call, fault, every))?;
                let SweepCounts { points, killed, stopped, continued: went_on } = count;
                println!(
                    "{:<9} {call:<25} {fault:<12} {points:>3} points: {killed} killed, {stopped} stopped, {went_on} went on",
                    part.name
                );
                *all.entry(part.name).or_default() += points;
                if points == 0 && part.expected_syscalls.contains(&call) {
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
        (true, _) => Err(ScriptError::SetupFailed("there is no such part".into())),
        (false, false) => {
            Err(ScriptError::SetupFailed(format!("never met, so nothing is shown: {}", missed.join("; "))))
        }
        (false, true) => Ok(()),
    }
}

/// Injects `fault` at the n-th `call` for rising n, in steps of `every`, until the phase finishes before its n-th call.
async fn inject_at_every_call(part: &Phase, call: &str, fault: &str, every: u64) -> Result<SweepCounts> {
    let mut count = SweepCounts::default();
    for n in (1..).step_by(usize::try_from(every).unwrap_or(1)) {
        if n >= INJECTION_POINTS_MAX {
            let part = part.name;
            return Err(ScriptError::SetupFailed(format!(
                "{part} {call} {fault}: the work still meets n={n}, and may meet more"
            )));
        }
        let scratch = tempfile::tempdir().or_broken("making a place")?;
        let inject = Injection { call, fault, n, trace: scratch.path().join("trace") };
        let point = check_injection(part, &inject, scratch.path()).await;
        let again = format!("{} {call} {fault} n={n}", part.name);
        let ended = match point {
            Ok(ended) => ended,
            Err(stop) => {
                let kept = scratch.keep();
                return Err(with_context(&format!("{again} ({} is kept)", kept.display()), stop));
            }
        };
        match ended {
            None => break,
            Some(InjectionOutcome::Killed) => count.killed += 1,
            Some(InjectionOutcome::Stopped) => count.stopped += 1,
            Some(InjectionOutcome::Continued) => count.continued += 1,
        }
        count.points += 1;
    }
    Ok(count)
}

fn with_context(place: &str, stop: ScriptError) -> ScriptError {
    match stop {
        ScriptError::CheckFailed(message) => ScriptError::CheckFailed(format!("{place}: {message}")),
        ScriptError::SetupFailed(message) => ScriptError::SetupFailed(format!("{place}: {message}")),
        ScriptError::Skipped(message) => ScriptError::Skipped(message),
    }
}

struct Injection<'a> {
    call: &'a str,
    fault: &'a str,
    n: u64,
    trace: PathBuf,
}

impl Injection<'_> {
    fn strace_args(&self) -> Vec<String> {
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
    fn has_fired(&self, ended: Option<ExitStatus>) -> bool {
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

    /// Whether the member may continue after this fault. After ENOSPC it may wait for space. A segment that was kept for reuse is
    /// a temporary file, which the next start removes if its unlink fails. Any other error must stop the member.
    fn is_harmless(&self, part: &Phase) -> bool {
        let is_temporary = || self.failed_call().is_some_and(|line| line.contains("tmp-"));
        self.fault == NO_SPACE || self.call == UNLINK && part.name == "rotate" && is_temporary()
    }
}

/// The reaction of the member to the injection.
enum InjectionOutcome {
    Killed,
    Stopped,
    Continued,
}

/// Runs the phase with one injection. Checks the member's reaction, and that every acknowledged write survives a restart. Returns
/// `None` if the injection never fired.
async fn check_injection(
    part: &Phase,
    inject: &Injection<'_>,
    dir: &Path,
) -> Result<Option<InjectionOutcome>> {
    let members = MemberLayout::on_loopback(dir, part.members)?;
    let mut work = CheckedWorkload::default();
    if part.starts_from_killed_directory {
        use_and_kill(&members, &mut work).await?;
    }
    let ended = match part.thread {
        None => inject_from_process_start(part, inject, &members, &mut work).await?,
        Some(thread) if part.members == 1 => {
            inject_in_thread(part, thread, inject, &members, &mut work).await?
        }
        Some(thread) => inject_in_voter(part, thread, inject, &members, &mut work).await?,
    };
    if !inject.has_fired(ended) {
        return match ended {
            None if part.rotates => check_log_rotated(&members).map(|()| None),
            None => Ok(None),
            Some(ended) => {
                Err(ScriptError::CheckFailed(format!("it ended with {ended}, and nothing had been injected")))
            }
        };
    }
    work.check_after_restart(&members).await?;
    match ended {
        Some(status) if is_killed(status) && inject.fault == KILL => Ok(Some(InjectionOutcome::Killed)),
        Some(status) if is_storage_exit(status) && inject.fault != KILL => {
            Ok(Some(InjectionOutcome::Stopped))
        }
        None if inject.is_harmless(part) => Ok(Some(InjectionOutcome::Continued)),
        other => Err(ScriptError::CheckFailed(format!("the fault led to {}", describe_exit(other)))),
    }
}

/// Checks that the run without a fault started a new segment and took a snapshot, so that the sweep has covered both.
fn check_log_rotated(members: &MemberLayout) -> Result<()> {
    for dir in members.dirs.values() {
        let mut went_on = false;
        let summary = storage::verify(storage::os::OsFs, dir, |finding| {
            if let VerifiedLogFile::Segment { path, part: storage::SegmentRole::Tail } = finding {
                went_on = !path.ends_with(FIRST_SEGMENT);
            }
        });
        let summary = summary.or_broken("verifying the directory after the work")?;
        if !went_on || summary.snapshot.is_none() {
            return Err(ScriptError::SetupFailed(
                "the log never went on in another segment behind a snapshot".into(),
            ));
        }
    }
    Ok(())
}

/// Writes until the data directory has every kind of file, and then kills the member with SIGKILL.
async fn use_and_kill(members: &MemberLayout, work: &mut CheckedWorkload) -> Result<()> {
    let mut process = members.start(1, &[])?;
    let clerk = members.clerk(CALL_TIMEOUT)?;
    let made = work.write_until_acked(&clerk, 40, &mut process, SCENARIO_TIMEOUT).await;
    process.kill();
    made.then_some(())
        .ok_or(ScriptError::SetupFailed("the directory to recover from could not be made".into()))
}

/// Runs the phase's writes, and returns the member's exit, or `None` if it still serves. A member that does neither is an error.
async fn wait_exit_or_service(
    process: &mut RunningProcess,
    work: &mut CheckedWorkload,
    members: &MemberLayout,
    part: &Phase,
    inject: &Injection<'_>,
) -> Result<Option<ExitStatus>> {
    let clerk = members.clerk(CALL_TIMEOUT)?;
    if work.write_until_acked(&clerk, part.writes, process, SCENARIO_TIMEOUT).await {
        let ended = process.wait_exit(STOP_WAIT);
        let must_stop = ended.is_none() && inject.failed_call().is_some() && !inject.is_harmless(part);
        return Ok(if must_stop { process.wait_exit(SCENARIO_TIMEOUT) } else { ended });
    }
    match process.wait_exit(Duration::from_secs(5)) {
        Some(ended) => Ok(Some(ended)),
        None => {
            Err(ScriptError::CheckFailed(format!("it neither ended nor served for {SCENARIO_TIMEOUT:?}")))
        }
    }
}

async fn inject_from_process_start(
    part: &Phase,
    inject: &Injection<'_>,
    members: &MemberLayout,
    work: &mut CheckedWorkload,
) -> Result<Option<ExitStatus>> {
    let mut prefix: Vec<String> = vec!["strace".into(), "-D".into(), "-f".into()];
    prefix.extend(inject.strace_args());
    let mut process = members.start(1, &prefix)?;
    let ended = wait_exit_or_service(&mut process, work, members, part, inject).await;
    process.kill();
    wait_for_trace(inject);
    ended
}

async fn inject_in_thread(
    part: &Phase,
    thread: &str,
    inject: &Injection<'_>,
    members: &MemberLayout,
    work: &mut CheckedWorkload,
) -> Result<Option<ExitStatus>> {
    let mut process = members.start(1, &[])?;
    let clerk = members.clerk(CALL_TIMEOUT)?;
    if !work.write_until_acked(&clerk, 1, &mut process, SCENARIO_TIMEOUT).await {
        return Err(ScriptError::SetupFailed(
            "the member does not serve before anything was done to it".into(),
        ));
    }
    let mut tracer = attach_strace(&process, thread, inject)?;
    let ended = wait_exit_or_service(&mut process, work, members, part, inject).await;
    process.kill();
    let _gone = tracer.wait();
    ended
}

/// Kills the leader of three members, and injects the fault into the log's thread of a follower during the election.
async fn inject_in_voter(
    part: &Phase,
    thread: &str,
    inject: &Injection<'_>,
    members: &MemberLayout,
    work: &mut CheckedWorkload,
) -> Result<Option<ExitStatus>> {
    let mut processes = members.start_all()?;
    let clerk = members.clerk(CALL_TIMEOUT)?;
    let first = processes.values_mut().next().ok_or(ScriptError::SetupFailed("no members".into()))?;
    if !work.write_until_acked(&clerk, part.writes, first, SCENARIO_TIMEOUT).await {
        return Err(ScriptError::SetupFailed(
            "the members do not serve before anything was done to them".into(),
        ));
    }
    let leader = members.leader().await?;
    let voter = leader % members.addresses.len() as u64 + 1;
    let hit = processes.get(&voter).ok_or(ScriptError::SetupFailed("no voter".into()))?;
    let mut tracer = attach_strace(hit, thread, inject)?;
    drop(processes.remove(&leader));
    let hit = processes.get_mut(&voter).ok_or(ScriptError::SetupFailed("no voter".into()))?;
    let ended = wait_exit_or_service(hit, work, members, part, inject).await;
    processes.clear();
    let _gone = tracer.wait();
    ended
}

fn attach_strace(process: &RunningProcess, thread: &str, inject: &Injection<'_>) -> Result<Child> {
    let id =
        thread_id(process, thread).ok_or(ScriptError::SetupFailed(format!("there is no thread {thread}")))?;
    let tracer = Command::new("strace")
        .args(inject.strace_args())
        .args(["-p", &id.to_string()])
        .stderr(Stdio::null())
        .spawn()
        .or_broken("starting strace")?;
    let status = format!("/proc/{}/task/{id}/status", process.pid());
    let begin = Instant::now();
    while begin.elapsed() < SCENARIO_TIMEOUT {
        let text = fs::read_to_string(&status).unwrap_or_default();
        if text.lines().any(|line| line.starts_with("TracerPid:") && !line.ends_with("\t0")) {
            return Ok(tracer);
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    Err(ScriptError::SetupFailed("strace does not attach".into()))
}

/// A detached tracer writes its last lines after its tracee has exited.
fn wait_for_trace(inject: &Injection<'_>) {
    let begin = Instant::now();
    while begin.elapsed() < Duration::from_secs(2) {
        let trace = fs::read_to_string(&inject.trace).unwrap_or_default();
        if trace.lines().any(|line| line.contains("+++")) {
            return;
        }
        std::thread::sleep(Duration::from_millis(10));
    }
}
