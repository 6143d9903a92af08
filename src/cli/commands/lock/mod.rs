//! `raftmap lock`: runs a command while it holds a lock in the map.
//!
//! The lock belongs to a *lease*, which the library renews in the background. If the renewals fail for the lease's TTL,
//! the cluster releases the lock to the next client. This module must therefore end the command before that can happen:
//!
//! 1. Open a lease, and wait for the lock.
//! 2. Start the command, as a [`ChildProcessTree`] that includes all its descendants, and forward signals to it.
//! 3. Wait until all these processes have exited. If the lock is lost or about to expire first, send them SIGTERM, and
//!    SIGKILL after a grace period.
//! 4. Release the lock, and exit with the command's status.
//!
//! For example, with a TTL of 10 s the *grace period* is 1 s. If the renewals fail, the processes get SIGTERM when the
//! lock is valid for only 1 s more, and SIGKILL when that second is over.
//!
//! The *command* is always the user's program after `--`. A *stop signal* is SIGTERM, SIGINT or SIGQUIT.

mod job;

use std::ffi::OsString;
use std::io;
use std::ops::RangeInclusive;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::time::Duration;

use raftmap::{Lease, Lock};

use self::job::ChildProcessTree;
use crate::cli::args::duration;
use crate::cli::args::map::{MapArgs, MapUse};
use crate::cli::exit::{CliExitCode, CliFailure, ProcessExitCode};
use crate::cli::terminal::output;
use crate::cli::terminal::signals::{self, ForwardedSignalListener, Signal};

/// The longest grace period between SIGTERM and SIGKILL, and also the timeout for releasing the lock.
const KILL_GRACE_PERIOD: Duration = Duration::from_secs(5);
/// How long a wait may last before it is reported on stderr: the wait for the lock, or for the processes that the
/// command left behind.
const LOCK_WAIT_NOTICE_DELAY: Duration = Duration::from_secs(1);
/// The valid values of `--ttl`, in milliseconds: from a second to a day.
const LEASE_TTL_MS: RangeInclusive<u128> = 1_000..=86_400_000;
/// The TTL divided by this number is the grace period, up to [`KILL_GRACE_PERIOD`].
const TTL_TO_GRACE_RATIO: u32 = 10;

const LOCK_HELP: &str = "\
The command gets a fencing token in RAFTMAP_TOKEN, higher than that of every earlier holder. A lease alone gives no mutual \
exclusion, so any resource that the command writes to should reject tokens lower than the highest it has seen.

The command keeps the terminal, pipes and job control, and signals are forwarded. The lock is held until the command and all its \
descendants have exited. If no server is reachable for 90% of --ttl, they get SIGKILL, and SIGTERM 10% of --ttl earlier (5 s at \
most). If `raftmap lock` itself is killed, they are killed too.

Exit codes: the command's own; 1 with --try or --wait, another client holds the lock; 3 the lock was lost while the command ran; \
4 the lock could not be requested.

Descendants are watched only on Linux, and killing them with `raftmap lock` needs /bin/sh. Ctrl-Z suspends them and the lease \
renewals; if the lock has expired by `fg`, they are killed. On macOS, SIGHUP is forwarded even under nohup.

Examples:
  raftmap lock jobs/report -- ./report.sh
  raftmap lock --wait 10m jobs/report -- ./report.sh
  raftmap lock --try --at-least 1m cron/backup -- raftmap backup --out map.backup";

#[derive(Debug, clap::Args)]
#[command(after_help = LOCK_HELP)]
pub(crate) struct LockArgs {
    /// The lock's name
    name: OsString,
    /// Do not wait if another client holds the lock
    #[arg(long = "try")]
    at_once: bool,
    /// Maximum time to wait for the lock. Default: no limit
    #[arg(long, value_name = "DURATION", value_parser = duration::parse_positive_duration, conflicts_with = "at_once")]
    wait: Option<Duration>,
    /// TTL of the lease: how long the lock stays held after this machine dies
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = parse_ttl)]
    ttl: Duration,
    /// Keep running and hold the lock at least this long, even if the command exits sooner: cron on another machine may start late
    #[arg(long, value_name = "DURATION", value_parser = duration::parse_positive_duration)]
    at_least: Option<Duration>,
    /// What to run, with its arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<OsString>,
    #[command(flatten)]
    cluster: MapArgs,
}

/// Parses the value of `--ttl`.
fn parse_ttl(text: &str) -> Result<Duration, String> {
    let ttl = duration::parse_positive_duration(text)?;
    if !LEASE_TTL_MS.contains(&ttl.as_millis()) {
        return Err("must be from 1s to 24h".into());
    }
    Ok(ttl)
}

impl LockArgs {
    /// Acquires the lock, runs the command, and releases the lock.
    pub(crate) async fn run(self) -> Result<ProcessExitCode, CliFailure> {
        let name = self.name.as_bytes();
        if name.is_empty() {
            return Err(CliFailure::usage("the lock's name is empty"));
        }

        let mut forwarded = ForwardedSignalListener::new()
            .map_err(|error| CliFailure::not_done(format!("cannot start: {error}")))?;

        let Some(lock) = self.acquire(&mut forwarded).await? else {
            output::print_note(&format!(
                "raftmap: another client holds `{}`",
                output::escape_for_terminal(name)
            ));
            return Ok(CliExitCode::No.into());
        };

        // If the release fails or takes too long, the lock expires with its lease.
        let ended = self.run_while_held(&lock, &mut forwarded).await;
        let _expires_otherwise =
            tokio::time::timeout(KILL_GRACE_PERIOD.min(lock.valid_for()), lock.release()).await;

        let program =
            output::escape_for_terminal(self.command.first().map_or(&[][..], |program| program.as_bytes()));
        match ended {
            Ok(Some(status)) => Ok(status.into()),
            Ok(None) => Err(CliFailure::new(
                CliExitCode::Unknown,
                "the lock was lost while the command ran, and it was ended",
            )),
            Err(error) => Err(CliFailure::not_done(format!("`{program}` cannot be run: {error}"))),
        }
    }

    /// Acquires the lock. Returns `None` if another client holds it for longer than `--try` or `--wait` allow, and
    /// fails if a stop signal arrives first.
    async fn acquire(&self, forwarded: &mut ForwardedSignalListener) -> Result<Option<Lock>, CliFailure> {
        let stopped = |signal: Signal| {
            CliFailure::not_done(format!(
                "{} came before the lock was acquired",
                signals::signal_name(signal)
            ))
        };

        let clerk = self.cluster.open(MapUse::Lock).await?;
        let began = std::time::Instant::now();
        let limit = if self.at_once { Duration::ZERO } else { self.wait.unwrap_or(Duration::MAX) };
        let lease = tokio::select! {
            lease = clerk.lease_within(self.ttl, limit) => lease?,
            signal = forwarded.next_stop() => return Err(stopped(signal)),
        };

        // An outage counts towards the wait, but the first call does not.
        let left = limit.saturating_sub(began.elapsed().saturating_sub(self.cluster.timeout));

        // Return the lock as soon as it is acquired. The other two branches give up waiting.
        let given_up = tokio::select! {
            lock = self.wait_for_lock(&lease) => return Ok(lock?),
            () = tokio::time::sleep(left), if self.wait.is_some() => Ok(None),
            signal = forwarded.next_stop() => Err(stopped(signal)),
        };

        // Leave the lock's queue, so that the clients behind this one need not wait for the lease to expire.
        let _expires_otherwise = tokio::time::timeout(KILL_GRACE_PERIOD, lease.release_all()).await;
        given_up
    }

    /// Waits for the lock without a time limit. With `--try` it does not wait, and returns `None` if another client
    /// holds the lock.
    async fn wait_for_lock(&self, lease: &Lease) -> raftmap::Result<Option<Lock>> {
        let name = self.name.as_bytes();
        if self.at_once {
            return lease.try_lock(name).await;
        }

        let lock = lease.lock(name);
        tokio::pin!(lock);
        if let Ok(lock) = tokio::time::timeout(LOCK_WAIT_NOTICE_DELAY, &mut lock).await {
            return lock.map(Some);
        }

        output::print_note(&format!("raftmap: waiting for the lock `{}`", output::escape_for_terminal(name)));
        lock.await.map(Some)
    }

    /// Runs the command, and returns once all its processes have exited. Returns the command's exit status, or `None`
    /// if the command was ended because the lock was lost.
    async fn run_while_held(
        &self,
        lock: &Lock,
        forwarded: &mut ForwardedSignalListener,
    ) -> io::Result<Option<ExitStatus>> {
        // `--at-least` counts from here, although the timer is awaited only after the command has ended.
        let minimum_hold = tokio::time::sleep(self.at_least.unwrap_or_default());

        // Catch SIGTSTP before the command starts. Uncaught, it would stop this process alone, and the command would
        // outlive the lease.
        let suspends = ForwardedSignalListener::of(signals::SUSPEND_SIGNALS.into_iter())?;
        let mut processes = ChildProcessTree::start(&self.command, lock.token())?;

        // Give up one grace period before the lock can expire, so that even SIGKILL arrives while the lock is held.
        let grace = KILL_GRACE_PERIOD.min(self.ttl / TTL_TO_GRACE_RATIO);
        let ended = tokio::select! {
            ended = supervise_locked_command(&mut processes, lock, forwarded, suspends) => Some(ended?),
            () = wait_until_expiry_within(lock, grace) => None,
        };
        let Some(CommandExit { status, was_stopped }) = ended else {
            terminate(&mut processes, grace).await?;
            return Ok(None);
        };

        // Keep the lock for the rest of `--at-least`, unless the user asks to stop or has done so.
        tokio::select! {
            () = minimum_hold, if !was_stopped => {}
            _ = forwarded.next_stop(), if !was_stopped => {}
            else => {}
        }
        Ok(Some(status))
    }
}

/// Ends all processes of the command: by SIGTERM, and by SIGKILL if any is left after the `grace` period.
async fn terminate(processes: &mut ChildProcessTree, grace: Duration) -> io::Result<()> {
    processes.signal_all(Signal::TERM);
    if tokio::time::timeout(grace, processes.wait_for_all()).await.is_err() {
        output::print_note("raftmap: the lock is lost, and the command has not ended at SIGTERM: killing it");
        processes.kill().await?;
    }
    Ok(())
}

/// How the command ended while the lock was still held.
struct CommandExit {
    status: ExitStatus,
    /// Whether a forwarded signal asked the command to stop, or killed it.
    was_stopped: bool,
}

/// Forwards signals until the command and all its descendants have exited.
///
/// `forwarded` receives the signals to forward, and `suspends` those of job control, such as Ctrl-Z. While the command
/// runs, it alone gets the signals from `relay`. Once it has exited, they go to all the processes that it left behind.
async fn supervise_locked_command(
    processes: &mut ChildProcessTree,
    lock: &Lock,
    forwarded: &mut ForwardedSignalListener,
    mut suspends: ForwardedSignalListener,
) -> io::Result<CommandExit> {
    // The signal by which the user asked to stop, and the latest signal of any kind.
    let mut stop_signal = None::<Signal>;
    let mut last_signal = None::<Signal>;
    let mut command_has_ended = false;
    let mut has_reported_leftovers = false;

    loop {
        // Wait first for the command itself, and once that has ended, for its descendants. Both waits return the
        // command's status.
        let waiting =
            async { if command_has_ended { processes.wait_for_all().await } else { processes.wait().await } };
        tokio::select! {
            status = waiting => {
                let status = status?;
                if command_has_ended {
                    return Ok(CommandExit { status, was_stopped: stop_signal.is_some() });
                }
                command_has_ended = true;

                // Any forwarded signal that has killed the command counts as a request to stop.
                if stop_signal.is_none() {
                    stop_signal = last_signal.filter(|signal| status.signal() == Some(signal.as_raw()));
                }

                // A shell that a signal has killed leaves its children running, so pass the signal on to them.
                if let Some(signal) = stop_signal {
                    processes.signal_all(signal);
                }
            }
            signal = forwarded.next() => {
                last_signal = Some(signal);
                if signals::STOP_SIGNALS.contains(&signal) {
                    stop_signal = Some(signal);
                }

                // The terminal sends a keyboard signal to the whole process group, so the command has it already.
                if command_has_ended {
                    processes.signal_all(signal);
                } else if !signals::came_from_keyboard(signal) {
                    processes.signal_command(signal);
                }
            }
            _ = suspends.next() => {
                processes.suspend_tree_and_self().await;

                // This process has been resumed. If the lock expired meanwhile, the command must not run again: kill
                // it, and let the caller notice the loss.
                if lock.valid_for().is_zero() {
                    processes.signal_all(Signal::KILL);
                    return std::future::pending().await;
                }
                processes.signal_all(Signal::CONT);
            }
            () = tokio::time::sleep(LOCK_WAIT_NOTICE_DELAY), if command_has_ended && !has_reported_leftovers => {
                has_reported_leftovers = true;
                report_leftovers(processes);
            }
        }
    }
}

/// Tells the user which processes the command has left behind, since they keep the lock held.
fn report_leftovers(processes: &ChildProcessTree) {
    let left: Vec<String> = processes.running_pids().iter().map(u32::to_string).collect();
    let left = left.join(", ");
    output::print_note(&format!(
        "raftmap: the command has ended; the lock is held until its processes {left} have exited"
    ));
}

/// Waits until the lock is lost, or until it will expire within `time` unless a late renewal arrives. `Lock::valid_for`
/// already leaves a margin for clock drift.
async fn wait_until_expiry_within(lock: &Lock, time: Duration) {
    // Each renewal extends the lock, so check again after every wait.
    while let Some(left) = lock.valid_for().checked_sub(time) {
        if tokio::time::timeout(left, lock.lost()).await.is_ok() {
            return;
        }
    }
}
