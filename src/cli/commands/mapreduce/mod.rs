//! `raftmap mapreduce`: maps, groups and reduces files in parallel, with programs in any language.
//!
//! A *job* consists of input files, a map command, a reduce command and an output directory. It is divided into
//! *tasks*, which *workers* claim and run. The state of the tasks is kept in a replicated map, so the job survives the
//! crash of any process. The library's `mapreduce` module implements all that, and this module is its command line:
//!
//! - `run` creates or resumes a job, and works on it. Without `--servers`, it keeps the job's state in a node of its
//!   own (`node`).
//! - `work` adds this machine's workers to a job in a cluster.
//! - `status` prints the progress of jobs (`view`).

mod node;
mod view;

use std::ops::Range;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use raftmap::cluster::ClusterUuid;
use raftmap::mapreduce::{self, Error, Job, Program, Progress, Workers};
use raftmap::{Address, Clerk, ConnectOptions};
use tokio::sync::watch;

use self::node::EmbeddedJobNode;
use crate::cli::args::commas::{CommaList, comma_list_parser};
use crate::cli::args::members::parse_server_address;
use crate::cli::args::{duration, size, standalone};
use crate::cli::commands::calls::exit_after_effect;
use crate::cli::exit::{CliCommandResult, CliExitCode, CliFailure, chain};
use crate::cli::terminal::output::OutputStyle;
use crate::cli::terminal::progress::StatusLine;
use crate::cli::terminal::signals;

// No line breaks within paragraphs: clap wraps to the terminal's width.
const MAPREDUCE_RUN_HELP: &str = "\
The map command gets a file on standard input and its name in RAFTMAP_FILE, and prints lines `key<TAB>value`. The reduce command \
runs once per output file: it reads such lines, sorted by key and then by value, and its output becomes OUT/mr-out-X. A line \
without a tab is a key with an empty value. A failing command gets three attempts in all. Only the standard error of the last \
attempt is shown. A command also fails if a command before one of its `|` fails, unless the next one had stopped reading, as \
`head` does, or it is a `grep` that matched nothing. \
To allow a failure before a `|`, write `{ diff a b || true; } | cut -c3-`.

A text file larger than --split is split at line ends: the command then gets part RAFTMAP_PART (from 1) of RAFTMAP_PARTS. \
Compressed files, UTF-16 and anything else that is not plain text are never split.

A job that exists is refused. To continue it after a failure or an interruption, add --resume to the same command line. Its finished \
tasks keep their results, whatever has changed in your scripts, their modules or the environment. If such a change affects those \
results, remove OUT and start over. With --resume, the map or reduce command may be replaced as long as it has not completed a task.

Exit codes: 0 all output files are written; 1 a command failed three times, or a file changed during the job; 2 invalid \
arguments, or OUT is not empty, or the job is done and a file has changed since; 4 the job was stopped, or a \
file cannot be read or written: --resume continues it; 5 another process is using OUT, or OUT is damaged.

A file with a NUL byte in its first 64 KiB is one task. Keys and values are bytes. A key goes to output file (fnv1a32(key) & \
0x7fffffff) % reducers; these rules come from the labs of MIT's course 6.5840. A command is finished when it has exited and its \
standard output is closed, so its background processes must not keep that open.

Retries prefer other workers, since a program may be missing on only one machine. If `run` gets SIGKILL, its commands keep \
running until they next read or print. On Ctrl-C it releases its tasks. All workers exit when the job is done. \
If the job is already done, `run --resume` says so, provided that its input and its output are unchanged.

Without servers, `work` and `status` use this machine's `raftmap serve` node, and `run` starts its own node in \
OUT/.raftmap/node, which stays to record completion. If that process crashes, the job waits until you resume it.

To reuse the name of a finished job in a cluster, run `raftmap delete mapreduce/job/NAME`.

Examples:
  raftmap mapreduce run --map 'tr -cs A-Za-z \"\\n\"' --reduce 'uniq -c' --out results books/*.txt
  raftmap mapreduce run --map ./map.py --reduce ./reduce.py --reducers 4 --out results logs/*";

/// How long to wait for a standalone node, this machine's `raftmap serve`, in case it was only just started.
const STANDALONE_WAIT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the workers get to release their tasks after a stop signal.
const WORKER_STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// The valid values of `--memory`: at least 1 MiB, and less than 4 GiB.
const SORT_MEMORY_BYTES: Range<u64> = (1 << 20)..(4 << 30);

#[derive(Debug, clap::Subcommand)]
pub(crate) enum MapReduceSubcommand {
    /// Run a job to completion, or resume it
    Run(MapReduceRunArgs),
    /// Join a job that is running in a cluster as a worker, until the job is done
    Work(MapReduceWorkArgs),
    /// Show the progress of a cluster's jobs
    Status(MapReduceStatusArgs),
}

/// How to reach a cluster. Without servers, `run` starts its own node, and the other subcommands use the standalone node.
#[derive(Debug, clap::Args)]
struct MapReduceClusterArgs {
    /// Node addresses, separated by commas; a subset is enough
    #[arg(long, env = "RAFTMAP_SERVERS", value_name = "HOST:PORT,…", value_parser = comma_list_parser(parse_server_address))]
    servers: Vec<CommaList<Address>>,
    /// The directory of `cert new-cluster`, or one with ca.pem, cert.pem and key.pem; required except on loopback
    #[arg(long, env = "RAFTMAP_IDENTITY", value_name = "DIR")]
    identity: Option<PathBuf>,
    /// Refuse servers that do not have this cluster id, which `raftmap status` shows
    #[arg(long, env = "RAFTMAP_CLUSTER_ID", value_name = "ID")]
    cluster_id: Option<ClusterUuid>,
}

/// The resources that this machine contributes.
#[derive(Debug, clap::Args)]
struct WorkerResourceArgs {
    /// Number of concurrent tasks. Default: one per CPU
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=1_024))]
    workers: Option<u16>,
    /// Sort memory per worker; larger data spills to files
    #[arg(long, value_name = "SIZE", default_value = "64MiB", value_parser = parse_memory_size)]
    memory: u64,
}

#[derive(Debug, clap::Args)]
#[command(after_help = MAPREDUCE_RUN_HELP)]
pub(crate) struct MapReduceRunArgs {
    /// Map command, run with `sh -ec` once per input file
    #[arg(long, value_name = "COMMAND")]
    map: String,
    /// Reduce command, run with `sh -ec` once per output file
    #[arg(long, value_name = "COMMAND")]
    reduce: String,
    /// Number of output files, each with a partition of the keys
    #[arg(long, value_name = "N", default_value_t = 10)]
    reducers: u32,
    /// Output directory, new or empty
    #[arg(long, value_name = "DIR")]
    out: PathBuf,
    /// Continue the job if it exists, and keep the results of its finished tasks
    #[arg(long)]
    resume: bool,
    /// The job's name, for `work` and `status`. Default: the name of the output directory
    #[arg(long, value_name = "NAME")]
    job: Option<String>,
    /// Split larger files at line ends, and run the map command once per part. Default: no file is split
    #[arg(long, value_name = "SIZE", value_parser = size::parse_size_with_unit::<1_024>)]
    split: Option<u64>,
    /// Reassign a task if its worker is silent for this long
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = duration::parse_positive_duration)]
    task_timeout: Duration,
    #[command(flatten)]
    resources: WorkerResourceArgs,
    /// Without servers, the job has a node of its own in OUT
    #[command(flatten)]
    cluster: MapReduceClusterArgs,
    /// The input files
    #[arg(required = true, value_name = "FILE")]
    files: Vec<PathBuf>,
}

#[derive(Debug, clap::Args)]
#[command(
    after_help = "The job's files and folders must have the same paths on this machine. Start the worker in the \
                        directory in which `run` was started.\n\n\
                        A worker runs only the commands on its own command line, so other clients of the cluster \
                        cannot make it run code. They can still stop a job, or corrupt its record of progress.\n\n\
                        Example: raftmap mapreduce work --job results --map ./map.py --reduce ./reduce.py --servers 10.0.0.1:7001 --identity secrets/app"
)]
pub(crate) struct MapReduceWorkArgs {
    /// The job's name
    #[arg(long, value_name = "NAME")]
    job: String,
    /// The job's map command. A worker runs no command but those that it is given
    #[arg(long, value_name = "COMMAND")]
    map: String,
    /// The job's reduce command
    #[arg(long, value_name = "COMMAND")]
    reduce: String,
    #[command(flatten)]
    resources: WorkerResourceArgs,
    #[command(flatten)]
    cluster: MapReduceClusterArgs,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "Exit code 1 if there is no such job.")]
pub(crate) struct MapReduceStatusArgs {
    /// Show only this job, with the worker of each task. Default: all jobs
    #[arg(long, value_name = "NAME")]
    job: Option<String>,
    #[command(flatten)]
    cluster: MapReduceClusterArgs,
}

/// Parses the value of `--memory`.
fn parse_memory_size(text: &str) -> Result<u64, String> {
    let memory = size::parse_byte_size(text)?;
    if !SORT_MEMORY_BYTES.contains(&memory) {
        return Err(format!("`{text}`: must be at least 1MiB and less than 4GiB"));
    }
    Ok(memory)
}

impl MapReduceClusterArgs {
    /// Connects to `--servers`, or else to the standalone node. The client's calls fail if the servers later belong to
    /// another cluster.
    fn connect(&self) -> Result<Clerk, CliFailure> {
        let options = ConnectOptions { identity: self.identity.clone() };
        let servers = match self.servers.as_slice() {
            [] => vec![standalone::wait_for_standalone_node(STANDALONE_WAIT_TIMEOUT)?.into()],
            servers => servers.concat(),
        };
        Ok(crate::cli::args::cluster::connect(&servers, &options, self.cluster_id)?.with_one_cluster())
    }
}

impl WorkerResourceArgs {
    /// Returns the settings of this process's workers, and a channel on which they report the job's progress.
    fn workers(&self) -> (Workers, watch::Receiver<Progress>) {
        let (sender, updates) = watch::channel(Progress::default());
        let mut workers = Workers::default();
        workers.count = self.workers.map_or(workers.count, usize::from);
        workers.memory = self.memory as usize;
        workers.progress = Some(sender);
        (workers, updates)
    }
}

/// Runs a `mapreduce` subcommand.
pub(crate) async fn run(command: MapReduceSubcommand, style: OutputStyle) -> CliCommandResult {
    match command {
        MapReduceSubcommand::Run(args) => args.run(style).await,
        MapReduceSubcommand::Work(args) => {
            let clerk = args.cluster.connect()?;
            let (workers, updates) = args.resources.workers();
            let program = Program::commands(args.map, args.reduce);
            let work = mapreduce::join(&clerk, &args.job, program, &workers);
            run_with_progress(updates, &workers, style, work).await
        }
        MapReduceSubcommand::Status(args) => {
            let jobs =
                mapreduce::status(&args.cluster.connect()?, args.job.as_deref()).await.map_err(to_failure)?;
            style.print(|| view::jobs_table(&jobs), || view::jobs_json(&jobs))?;
            Ok(CliExitCode::Done)
        }
    }
}

impl MapReduceRunArgs {
    /// Creates or resumes the job, and works on it until it is done.
    async fn run(self, style: OutputStyle) -> CliCommandResult {
        let mut job = Job::new(self.files, self.out);
        job.name = self.job.unwrap_or(job.name);
        job.reducers = self.reducers;
        job.resume = self.resume;
        job.split = self.split.unwrap_or(job.split);
        job.patience = self.task_timeout;
        let program = Program::commands(self.map, self.reduce);
        let (mut workers, updates) = self.resources.workers();

        if !self.cluster.servers.is_empty() {
            let clerk = self.cluster.connect()?;
            let work = mapreduce::run(&clerk, &job, program, &workers);
            return run_with_progress(updates, &workers, style, work).await;
        }

        if self.cluster.cluster_id.is_some() {
            return Err(CliFailure::usage(
                "--cluster-id needs --servers: without them the job has a node of its own",
            ));
        }

        // Without a cluster, the job's state lives in a node in this process, and no other workers take part.
        let node = EmbeddedJobNode::start(&job).await?;
        workers.alone = true;
        let ended = tokio::select! {
            ended = run_with_progress(updates, &workers, style, mapreduce::run(node.clerk(), &job, program, &workers)) => ended,
            failure = node.wait_for_failure() => Err(failure),
        };
        node.stop().await;
        ended
    }
}

/// Runs `job` and shows its progress, until the job finishes or a stop signal arrives. Prints the summary of a finished
/// job.
async fn run_with_progress(
    updates: watch::Receiver<Progress>,
    workers: &Workers,
    style: OutputStyle,
    job: impl Future<Output = Result<Progress, Error>>,
) -> CliCommandResult {
    let stop_signal = signals::stop_signal_future().map_err(|error| CliFailure::not_done(chain(&error)))?;
    let begun = Instant::now();
    let status_line = StatusLine::new();

    let mut job = std::pin::pin!(job);
    let ended = tokio::select! {
        ended = &mut job => ended,
        never = view::show_progress(updates, status_line) => match never {},
        signal = stop_signal => {
            status_line.clear();

            // Give the workers time to release their tasks. A second signal exits at once.
            signals::exit_on_stop_signal();
            workers.stop();
            let _cut_off = tokio::time::timeout(WORKER_STOP_TIMEOUT, job).await;
            return Err(CliFailure::not_done(format!("stopped by {signal}: `run --resume` continues the job")));
        }
    };
    status_line.clear();

    let progress = ended.map_err(to_failure)?;

    // Printing may block on the reader of stdout, so a signal must be able to end the process.
    signals::exit_on_stop_signal();
    let printed = style.print(
        || view::summary_text(&progress, begun.elapsed()),
        || view::summary_json(&progress, begun.elapsed()),
    );
    exit_after_effect(printed, CliExitCode::Done)
}

/// Gives a job's error its exit code, as `MAPREDUCE_RUN_HELP` lists them.
fn to_failure(error: Error) -> CliFailure {
    let message = chain(&error);
    match error {
        Error::Refused(_) => CliFailure::usage(message),
        Error::NoJob(_) | Error::Failed { .. } => CliFailure::new(CliExitCode::No, message),
        Error::Damaged(_) => CliFailure::new(CliExitCode::Storage, message),
        // Even if the last write's outcome is unknown, the job can be resumed.
        Error::File { .. } | Error::Map(_) => CliFailure::not_done(message),
        _ => CliFailure::not_done(message),
    }
}
