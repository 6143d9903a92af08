//! `raftmap demo`: a short demonstration that a cluster loses no write when its nodes are killed.
//!
//! The demo is a run of `raftmap torture` whose only fault is a kill at a fixed interval. [`TortureRun`] starts the
//! nodes, drives the clients and makes the checks. This file supplies the command line and a time limit, and `report`
//! presents the result in a shorter form than `torture` does.

mod report;

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::sync::watch;

use self::report::DemoSummary;
use super::catalogue::FaultKind;
use super::cluster::directory::TortureRunDirectory;
use super::ledger::{HistoryLedger, HistoryLedgerThread};
use super::report::TortureReport;
use super::run::{TortureParameters, TortureRun};
use crate::cli::args::duration;
use crate::cli::exit::{CliCommandResult, CliExitCode, CliFailure, chain};
use crate::cli::random::random_seed;
use crate::cli::terminal::output::OutputStyle;
use crate::cli::terminal::signals;

/// The time by which a demo may exceed `--seconds` before it is cut off. This is a little less than the 3 minutes that
/// the help promises.
const DEMO_OVERTIME_MAX: Duration = Duration::from_secs(175);

const DEMO_SUBCOMMAND_HELP: &str = "\
Clients append unique tokens to shared keys, and put, compare, delete and get others. At each interval one node gets
SIGKILL (the leader at least every other time) and is restarted; only one is down at a time. The checks: every
acknowledged write took effect exactly once, in an order that respects real time; no value appears that was never sent;
every read saw all writes acknowledged before it began, and no less than an earlier read; all replicas are equal and
their logs intact. A longer run is checked every 20 to 50 s. `torture` does the same with more kinds of faults.

Ends within --seconds + 3 min. Exit codes: 0 all checks passed and a leader was killed; 1 otherwise, and the data is kept.

Examples:
  raftmap demo
  raftmap demo --seconds 60 --clients 16 --kill-every 1s --json";

/// Run three nodes, kill them under load, and check that no write is lost or applied twice.
#[derive(Debug, clap::Args)]
#[command(after_help = DEMO_SUBCOMMAND_HELP)]
pub(crate) struct DemoArgs {
    /// Number of nodes
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=9))]
    nodes: u64,
    /// How long the load runs
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u64).range(1..=3_600))]
    seconds: u64,
    /// Number of clients, each with one operation in flight
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u16).range(1..=256))]
    clients: u16,
    /// Interval between kills; a kill waits until the previously killed node has caught up
    #[arg(long, value_name = "DURATION", default_value = "2s", value_parser = duration::parse_positive_duration)]
    kill_every: Duration,
    /// Empty directory for the nodes' data and logs, always kept. Default: a temporary one, kept only if a check fails
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Seed for kills and client operations. Default: a random one, which is printed
    #[arg(long)]
    seed: Option<u64>,
    /// Write every operation as a line of JSON into this file, for `raftmap check` or another tool
    #[arg(long, value_name = "FILE")]
    history: Option<PathBuf>,
}

impl DemoArgs {
    /// Checks that the run is long enough for at least one kill.
    fn validate(&self) -> Result<(), CliFailure> {
        let run_length = Duration::from_secs(self.seconds);
        if self.kill_every >= run_length {
            return Err(CliFailure::usage(format!(
                "--kill-every {:?} leaves no time for a kill within --seconds {}: choose a shorter interval",
                self.kill_every, self.seconds
            )));
        }
        Ok(())
    }
}

/// Runs the demo and prints its report. The nodes' data is kept if the run does not pass.
pub(crate) async fn run(args: DemoArgs, style: OutputStyle) -> CliCommandResult {
    args.validate()?;
    let stop_signal = signals::stop_signal_future().map_err(|error| CliFailure::not_done(chain(&error)))?;
    let directory = TortureRunDirectory::new(args.dir.as_deref(), "raftmap-demo-")?;
    let ledger = open_history_ledger(args.history.as_deref())?;

    // The report starts out with only the parameters of the run.
    let report = TortureReport {
        seed: args.seed.unwrap_or_else(random_seed),
        nodes: args.nodes,
        clients: args.clients.into(),
        fault_kinds: [FaultKind::Kill].into(),
        ..TortureReport::default()
    };
    let run_length = Duration::from_secs(args.seconds);
    let dir = directory.path().to_owned();
    let kill_every = Some(args.kill_every);
    let parameters = TortureParameters { dir, run_length, kill_every, ledger_path: None, disk_quota: None };

    // The demo has no graceful stop: a signal ends it at once, without checks.
    let (_never, stop) = watch::channel(None);
    let mut torture = TortureRun::new(report, parameters, ledger, stop);
    let limit = run_length + DEMO_OVERTIME_MAX;
    let cut_off = tokio::select! {
        done = tokio::time::timeout(limit, torture.run()) => done.is_err().then(|| format!("cut off after {limit:?}")),
        signal = stop_signal => Some(format!("stopped by {signal}")),
    };

    let mut summary = DemoSummary(torture.kill_nodes_and_report().await);
    if let Some(message) = cut_off {
        summary.0.stats.add_problem(message);
    }
    summary.0.kept = directory.keep_or_delete(summary.passed());

    signals::exit_on_stop_signal();
    style.print(|| summary.to_string(), || summary.json())?;
    Ok(if summary.passed() { CliExitCode::Done } else { CliExitCode::No })
}

/// Opens the ledger, the file in which the clients record every operation. `path` must name a new file, or an existing
/// device or pipe. Without a path, the returned ledger discards all lines.
fn open_history_ledger(path: Option<&Path>) -> Result<(HistoryLedger, HistoryLedgerThread), CliFailure> {
    let Some(path) = path else { return Ok(Default::default()) };
    if path.is_file() {
        let message =
            format!("--history {} exists: name a new file, a history is never overwritten", path.display());
        return Err(CliFailure::usage(message));
    }

    let made: io::Result<_> = File::create(path).and_then(HistoryLedger::in_file);
    made.map_err(|error| {
        CliFailure::usage(format!("cannot write the history to {}: {error}", path.display()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn args(seconds: u64, kill_every: Duration) -> DemoArgs {
        DemoArgs { nodes: 3, seconds, clients: 8, kill_every, dir: None, seed: None, history: None }
    }

    #[test]
    fn an_existing_history_file_is_refused_and_left_unchanged() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), "kept").unwrap();
        assert!(open_history_ledger(Some(file.path())).is_err());
        assert_eq!(std::fs::read(file.path()).unwrap(), b"kept");
    }

    #[test]
    fn a_kill_interval_as_long_as_the_demo_is_refused_with_both_durations() {
        assert!(args(4, Duration::from_secs(2)).validate().is_ok());
        let failure = args(2, Duration::from_secs(2)).validate().expect_err("no kill");
        let message = format!("{failure:?}");
        assert!(message.contains("--kill-every 2s") && message.contains("--seconds 2"), "{message}");
    }
}
