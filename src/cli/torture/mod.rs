//! `raftmap torture`: a fault injection test that users can run on their own machines.
//!
//! The command starts a cluster of real `raftmap serve` processes and runs clients against it. The time is divided into
//! *cycles* of 20 to 50 seconds, and each cycle has three steps:
//!
//! 1. While the clients work, nodes are killed, paused, partitioned, run out of disk space or lose their data. `plan`
//!    derives these faults from a seed, and `faults` and `operator` inject them.
//! 2. The cluster is *healed*: every fault is undone, and every node runs again.
//! 3. `audit` checks that the replicas are equal and within their resource bounds, and that the clients' *history*, the
//!    record of their calls and responses, is linearizable.
//!
//! The history also goes to a file, the *ledger*, which `raftmap check` can check again later. The option `--history`
//! names that file.
//!
//! This file parses the command line, handles stop signals and prints the report. `run` drives the cycles. Two other
//! tests live in this folder: `demo` is a short run with only kills, and `sharing` (`--shared`) tests processes that
//! share one map instead of a cluster.

mod audit;
mod bulk;
pub(crate) mod catalogue;
mod clients;
pub(super) mod cluster;
pub(super) mod demo;
mod faults;
mod invariants;
mod large;
pub(crate) mod ledger;
mod network;
mod operator;
mod plan;
pub(crate) mod report;
pub(crate) mod run;
mod settings;
mod sharing;
pub(crate) mod stats;
mod streams;
mod totals;
mod ttls;
mod workloads;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::sync::watch;

use self::catalogue::FaultKind;
use self::cluster::directory::TortureRunDirectory;
use self::cluster::nodes::PeerFlags;
use self::ledger::HistoryLedger;
use self::report::TortureReport;
use self::run::{TortureParameters, TortureRun};
use self::totals::TortureTotals;
use super::exit::{CliCommandResult, CliExitCode, CliFailure, chain};
use super::random::random_seed;
use super::terminal::output::{self, OutputStyle};
use super::terminal::signals;
use clap::ValueEnum;
use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};

/// The fault kinds that every run without `--faults` injects.
const DEFAULT_FAULT_KINDS: [FaultKind; 4] =
    [FaultKind::Kill, FaultKind::Stop, FaultKind::Partition, FaultKind::Disk];
/// The run length from which the default faults include operator mistakes. A single mistake may take longer than a
/// shorter run.
const RUN_LENGTH_FOR_OPERATOR_FAULTS: Duration = Duration::from_secs(60);
/// The default file name of the ledger, in the run's directory.
const TORTURE_HISTORY_FILE_NAME: &str = "history.jsonl";

const TORTURE_HELP: &str = "\
Runs cycles of 20 to 50 s. Each injects faults chosen by the seed, heals them, and checks: one leader, equal replicas,
every call resolved, memory and disk within bounds, and a linearizable history in which every acknowledged write took
effect exactly once. Needs no privileges: built-in UDP relays cut links (also one way) and delay, drop, duplicate and
reorder datagrams, and `serve --disk-quota` makes disks full. With `wipe` and `replace`, one member at a time loses its
data directory or its machine permanently, and is rebuilt from the others.

With `operator`, each cycle starts with an operator mistake: unmounted volumes, a repeated `init`, clones running elsewhere,
and others. This adds to the run time. With `operator` alone, each cycle plays all ten mistakes, which takes over a minute.
An even seed starts the nodes with --join, an odd one with --peers. The run calls `init` itself.

With --large, the nodes get little and unequal memory, and the map outgrows it: most nodes keep it in tables on disk.
`damage` then flips bytes in a table of one member at a time, which must find and repair that by itself.

With --shared, processes on one private map add to counters and take a lock. Their host is killed or closes several times a
second, others are killed, paused or forked, and commands use the map with --dir. No write may be lost or applied twice, the lock
never has two holders, no call or command fails, and no forked child keeps a file of the map.

Every operation of a cluster is recorded in the ledger (--history); a write is synced there before it is sent. `raftmap check FILE`
rechecks a ledger. By default it is next to the nodes' directories, and deleted with them if a run without --dir passes.

--tally sums up several runs: each updates the file when it ends, also after an interrupt, and uses the seed after the
highest so far.

Exit codes: 0 all checks passed and every fault kind took effect (in a run of about ten minutes or more, every variant);
1 otherwise, and the data is kept. SIGINT heals, checks and reports; a second SIGINT exits at once.

Examples:
  raftmap torture
  raftmap torture --nodes 5 --minutes 30 --clients 16 --history history.jsonl --json
  raftmap torture --faults kill,partition --seed 7
  raftmap torture --faults kill,wipe,replace --minutes 10
  raftmap torture --large --faults kill,stop,partition,disk,wipe,replace,operator,damage
  raftmap torture --faults operator --minutes 1
  raftmap torture --shared --minutes 10
  for run in 1 2 3; do raftmap torture --minutes 30 --tally tally.json; done";

/// Run a cluster under every fault that needs no privileges, and check for lost or duplicated writes and stale reads.
#[derive(Debug, clap::Args)]
#[command(after_help = TORTURE_HELP)]
pub(crate) struct TortureArgs {
    /// Number of nodes: 3 or 5
    #[arg(long, default_value_t = 3, value_parser = parse_node_count)]
    nodes: u64,
    /// Duration in minutes; fractions are allowed
    #[arg(long, value_name = "N", default_value = "2", value_parser = parse_minutes)]
    minutes: Duration,
    /// Number of clients, each with one operation in flight
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u64).range(1..=64))]
    clients: u64,
    /// Faults to inject. Default: kill, stop, partition and disk, plus operator in a run of a minute or more, and damage with --large
    #[arg(long, value_parser = fault_kind_parser(), value_delimiter = ',')]
    faults: Vec<Option<FaultKind>>,
    /// Make the map outgrow the nodes' memory; with --shared, make it large enough to use tables
    #[arg(long)]
    large: bool,
    /// Test processes that share one private map instead of a cluster; --clients is their number
    #[arg(long, conflicts_with_all = ["nodes", "faults", "disk_quota", "history", "tally"])]
    shared: bool,
    /// Run as this process of --shared, on the map in --dir
    #[arg(long, hide = true, requires_all = ["shared", "dir"])]
    worker: Option<u64>,
    /// With --large: the size of each node's disk, from 56MiB, where the map is near its quota, to 256MiB, the default
    #[arg(long, value_name = "SIZE", requires = "large", value_parser = parse_disk_quota)]
    disk_quota: Option<u64>,
    /// Write the ledger to this new file, outside the nodes' directories. Default: next to them, and kept only if they are
    #[arg(long, value_name = "FILE")]
    history: Option<PathBuf>,
    /// Add this run's results to the totals in this file, which is created if missing
    #[arg(long, value_name = "FILE")]
    tally: Option<PathBuf>,
    /// Seed for faults and client operations. Default: the next seed of --tally, or else a random one, which is printed
    #[arg(long)]
    seed: Option<u64>,
    /// Empty directory for the nodes' data and logs, always kept. Default: a temporary one, kept only if a check fails
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Keep the data even if the run passes
    #[arg(long)]
    keep: bool,
}

/// Parses `--disk-quota` into bytes, and checks that the size is within the supported range.
fn parse_disk_quota(text: &str) -> Result<u64, String> {
    let least = settings::LARGE_MAP_DISK_QUOTA_MIN;
    let most = settings::LARGE_MAP_DISK_QUOTA;
    let bytes = crate::cli::args::size::parse_byte_size(text)?;

    if !(least..=most).contains(&bytes) {
        return Err(format!("`{text}` is not from {}MiB to {}MiB", least >> 20, most >> 20));
    }
    Ok(bytes)
}

fn parse_node_count(text: &str) -> Result<u64, String> {
    match text {
        "3" => Ok(3),
        "5" => Ok(5),
        _ => Err(format!("`{text}` is neither 3 nor 5")),
    }
}

/// The allowed values of `--minutes`: from just long enough for one fault of each kind, up to a week.
const RUN_MINUTES_RANGE: std::ops::RangeInclusive<f64> = 0.2..=10_080.0;

fn parse_minutes(text: &str) -> Result<Duration, String> {
    let least = RUN_MINUTES_RANGE.start();
    let most = RUN_MINUTES_RANGE.end();

    match text.parse::<f64>() {
        Ok(minutes) if RUN_MINUTES_RANGE.contains(&minutes) => Ok(Duration::from_secs_f64(minutes * 60.0)),
        Ok(_) | Err(_) => Err(format!("`{text}` is not a number from {least} to {most}")),
    }
}

/// Returns the parser for one item of `--faults`. An empty item, as after a trailing comma, is parsed as `None`.
fn fault_kind_parser() -> impl TypedValueParser<Value = Option<FaultKind>> {
    let values = FaultKind::ALL
        .iter()
        .filter_map(ValueEnum::to_possible_value)
        .chain([PossibleValue::new("").hide(true)]);
    PossibleValuesParser::new(values).map(|name| FaultKind::from_str(&name, false).ok())
}

impl TortureArgs {
    /// Returns the fault kinds that `--faults` names, or the default kinds if the option is absent.
    fn fault_kinds(&self) -> Result<BTreeSet<FaultKind>, CliFailure> {
        if self.faults.is_empty() {
            return Ok(self.default_fault_kinds());
        }

        // A trailing comma is allowed, but no other empty item.
        let named = self.faults.strip_suffix(&[None]).unwrap_or(&self.faults);
        if named.is_empty() || named.contains(&None) {
            return Err(CliFailure::usage("--faults has an empty item"));
        }

        let fault_kinds: BTreeSet<FaultKind> = named.iter().flatten().copied().collect();
        if fault_kinds.len() != named.len() {
            return Err(CliFailure::usage("--faults names a kind twice: name each once"));
        }
        Ok(fault_kinds)
    }

    /// Returns the fault kinds for a run without `--faults`.
    fn default_fault_kinds(&self) -> BTreeSet<FaultKind> {
        let mut kinds = BTreeSet::from(DEFAULT_FAULT_KINDS);
        if self.minutes >= RUN_LENGTH_FOR_OPERATOR_FAULTS {
            kinds.insert(FaultKind::Operator);
        }
        if self.large {
            kinds.insert(FaultKind::Damage);
        }
        kinds
    }

    /// Returns the path for the ledger: the new file that `--history` names, or else a file in the run's directory.
    fn history_path(&self, directory: &TortureRunDirectory) -> Result<PathBuf, CliFailure> {
        let Some(path) = &self.history else { return Ok(directory.path().join(TORTURE_HISTORY_FILE_NAME)) };

        if path.exists() {
            let message = format!(
                "--history {} exists: name a new file, a ledger is never overwritten",
                path.display()
            );
            return Err(CliFailure::usage(message));
        }
        Ok(path.clone())
    }

    /// Returns the run's seed: the value of `--seed`, else the next seed of the `--tally` file, else a random seed.
    fn seed(&self) -> Result<u64, CliFailure> {
        let Some(path) = &self.tally else { return Ok(self.seed.unwrap_or_else(random_seed)) };

        let totals = TortureTotals::load(path).map_err(CliFailure::usage)?;

        // Detect an unwritable tally file now rather than after the run.
        totals.save(path).map_err(CliFailure::usage)?;

        Ok(self.seed.or(totals.next_seed()).unwrap_or_else(random_seed))
    }
}

/// Runs `raftmap torture` and prints its report. The nodes' data is kept if the run does not pass.
pub(crate) async fn run(args: TortureArgs, style: OutputStyle) -> CliCommandResult {
    if args.shared {
        return run_shared(args, style).await;
    }

    let fault_kinds = args.fault_kinds()?;
    let directory = TortureRunDirectory::new(args.dir.as_deref(), "raftmap-torture-")?;
    let history = args.history_path(&directory)?;
    let seed = args.seed()?;

    // The seed also selects how the nodes list their peers, so that consecutive seeds test both ways.
    let peer_flags = if seed.is_multiple_of(2) { PeerFlags::Join } else { PeerFlags::Peers };
    let is_large = args.large || fault_kinds.contains(&FaultKind::Damage);
    // The report starts out with only the parameters of the run.
    let report = TortureReport {
        seed,
        nodes: args.nodes,
        clients: args.clients,
        fault_kinds,
        is_large,
        peer_flags,
        ..TortureReport::default()
    };

    let mut report =
        run_torture_until_done(report, args.minutes, args.disk_quota, directory.path(), &history).await?;

    if let Some(path) = &args.tally {
        match TortureTotals::add_run_to_file(path, &report) {
            Ok(totals) => report.totals = Some(totals),
            Err(message) => report.stats.add_problem(message),
        }
    }

    // The default ledger is inside the run's directory, and is deleted with that directory.
    report.kept = directory.keep_or_delete(report.passed() && !args.keep);
    let is_ledger_kept = args.history.is_some() || report.kept.is_some();
    report.history = is_ledger_kept.then_some(history);

    signals::exit_on_stop_signal();
    style.print(|| report.to_string(), || report.json())?;
    Ok(if report.passed() { CliExitCode::Done } else { CliExitCode::No })
}

/// Runs `raftmap torture --shared`, or one of the worker processes that this command starts.
async fn run_shared(args: TortureArgs, style: OutputStyle) -> CliCommandResult {
    if let (Some(worker), Some(dir)) = (args.worker, args.dir.as_deref()) {
        return sharing::worker::run(dir, worker).await;
    }

    if args.clients < 2 {
        return Err(CliFailure::usage("--shared needs at least 2 --clients"));
    }

    let directory = TortureRunDirectory::new(args.dir.as_deref(), "raftmap-torture-")?;
    let parameters = sharing::SharingParameters {
        processes: args.clients as usize,
        length: args.minutes,
        seed: args.seed()?,
        keep: args.keep,
        is_large: args.large,
    };
    sharing::run(parameters, directory, style).await
}

/// Runs cycles of faults for a total time of `run_length`, and returns `report` with the results filled in. The nodes
/// keep their data in `dir`, and the ledger is created at `history`. `disk_quota` is the value of `--disk-quota`.
///
/// The first stop signal makes the run heal, check and end early. A second signal skips the remaining checks.
async fn run_torture_until_done(
    mut report: TortureReport,
    run_length: Duration,
    disk_quota: Option<u64>,
    dir: &Path,
    history: &Path,
) -> Result<TortureReport, CliFailure> {
    let ledger = match HistoryLedger::create(history) {
        Ok(ledger) => ledger,
        Err(error) => {
            report.stats.add_problem(format!("cannot create the ledger {}: {error}", history.display()));
            return Ok(report);
        }
    };

    let dir = dir.to_owned();
    let ledger_path = Some(history.to_owned());
    let parameters = TortureParameters { dir, run_length, kill_every: None, ledger_path, disk_quota };

    let (stop, stopped) = watch::channel(None);
    let signal = signals::stop_signal_future().map_err(|error| CliFailure::not_done(chain(&error)))?;
    let mut torture = TortureRun::new(report, parameters, ledger, stopped);

    // The first signal asks the run to heal, check and end. This future completes only on a second signal.
    let second_signal = async {
        let name = signal.await;
        let again = signals::stop_signal_future();
        output::print_note(&format!(
            "raftmap: {name}: healing, checking and reporting; a second signal exits at once"
        ));
        stop.send_replace(Some(name));
        match again {
            Ok(again) => again.await,
            Err(_) => std::future::pending().await,
        }
    };

    let cut_off = tokio::select! {
        () = torture.run() => None,
        name = second_signal => Some(format!("stopped by a second {name}: the remaining checks were skipped")),
    };

    let mut report = torture.kill_nodes_and_report().await;
    if let Some(message) = cut_off {
        report.stats.add_problem(message);
    }
    Ok(report)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_minutes_flag_accepts_fractions_and_refuses_values_out_of_range() {
        assert_eq!(parse_minutes("0.25"), Ok(Duration::from_secs(15)));
        assert_eq!(parse_minutes("30"), Ok(Duration::from_secs(1_800)));
        for text in ["0", "-1", "NaN", "inf", "x", "", "10081"] {
            let message = parse_minutes(text).expect_err(text);
            assert!(message.contains("from 0.2 to 10080"), "{message}");
        }
    }
}
