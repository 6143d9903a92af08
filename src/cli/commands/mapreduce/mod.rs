//! `raftmap mapreduce`: parallel map, group and reduce with programs in any language, which goes on whoever
//! dies.

mod node;
mod view;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use raftmap::mapreduce::{self, Error, Job, Program, Progress, Workers};
use raftmap::{Address, Clerk, ClusterUuid, ConnectOptions};

use self::node::OwnNode;
use self::view::View;
use crate::cli::args::commas::{Items, items};
use crate::cli::args::members::parse_server;
use crate::cli::args::{duration, size, standalone};
use crate::cli::exit::{Exit, Failure, Outcome, chain};
use crate::cli::terminal::output::Style;
use crate::cli::terminal::signals;

// Without line ends in between: clap knows how wide the terminal is.
const RUN_HELP: &str = "\
The map command gets a file on standard input, its name in RAFTMAP_FILE, and prints lines `key<TAB>value`. The reduce \
command runs once for each result: it reads such lines, sorted by key and then by value, and what it prints is \
OUT/mr-out-X. A line without a tab is a key with an empty value. A command that fails is tried three times in all. What \
commands print on standard error is shown of the last of these tries alone.

A text file over --split is cut at line ends: the command then gets part RAFTMAP_PART, counted from 1, of RAFTMAP_PARTS. \
Compressed files, UTF-16 and whatever else is not plain text are never cut.

Called again in the same words, a job goes on where it was, whatever had happened to it. As long as no task is done by a \
command, it may be another one.

Exit codes: 0 all results are there; 1 a command failed three times; 2 it cannot be asked for like this; 4 it was \
stopped, or a file cannot be read or written: call it again to go on; 5 another process works in OUT, or it is damaged.

Examples:
  raftmap mapreduce run --map 'tr -cs A-Za-z \"\\n\"' --reduce 'uniq -c' --out results books/*.txt
  raftmap mapreduce run --map ./map.py --reduce ./reduce.py --reducers 4 --out results logs/*";

/// A node on this machine that has just been started is found within this long.
const FIND_MAX: Duration = Duration::from_secs(1);
/// Whoever is asked to stop takes so long to give back what he has.
const LEAVE_MAX: Duration = Duration::from_secs(5);

/// Map, group and reduce files.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Run a job to its end, or go on with it
    Run(Run),
    /// Work on a job that somebody runs in a cluster, until it is done
    Work(Work),
    /// Show how a cluster's jobs do
    Status(Status),
}

/// How to reach a cluster. Without servers, `run` has a node of its own, and the others ask the one that
/// `raftmap serve` runs.
#[derive(Debug, clap::Args)]
struct Cluster {
    /// The nodes' addresses, separated by commas; some of them are enough
    #[arg(long, env = "RAFTMAP_SERVERS", value_name = "HOST:PORT,…", value_parser = items(parse_server))]
    servers: Vec<Items<Address>>,
    /// Directory with ca.pem, cert.pem and key.pem; needed outside of loopback
    #[arg(long, env = "RAFTMAP_IDENTITY", value_name = "DIR")]
    identity: Option<PathBuf>,
    /// Refuse servers that do not have this cluster id, which `raftmap status` shows
    #[arg(long, env = "RAFTMAP_CLUSTER_ID", value_name = "ID")]
    cluster_id: Option<ClusterUuid>,
}

/// What this machine gives.
#[derive(Debug, clap::Args)]
struct Hands {
    /// Tasks done at the same time; otherwise one for each processor
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=1_024))]
    workers: Option<u16>,
    /// What each of them may take to sort in; more than that goes through files
    #[arg(long, value_name = "SIZE", default_value = "64MiB", value_parser = parse_memory)]
    memory: u64,
}

/// Run a job to its end, or go on with it.
#[derive(Debug, clap::Args)]
#[command(after_help = RUN_HELP)]
pub(crate) struct Run {
    /// For `sh -c`; runs once for each file
    #[arg(long, value_name = "COMMAND")]
    map: String,
    /// For `sh -c`; runs once for each result
    #[arg(long, value_name = "COMMAND")]
    reduce: String,
    /// Results, each with its share of the keys
    #[arg(long, value_name = "N", default_value_t = 10)]
    reducers: u32,
    /// Folder for the results, new or empty
    #[arg(long, value_name = "DIR")]
    out: PathBuf,
    /// What others know the job by; otherwise the name of the folder
    #[arg(long, value_name = "NAME")]
    job: Option<String>,
    /// Larger files are cut at line ends, and the map command runs for each part
    #[arg(long, value_name = "SIZE", default_value = "64MiB", value_parser = size::parse)]
    split: u64,
    /// Work of which nothing is heard for so long is given to somebody else
    #[arg(long, alias = "patience", value_name = "DURATION", default_value = "10s", value_parser = duration::parse_positive)]
    task_timeout: Duration,
    #[command(flatten)]
    hands: Hands,
    /// Without servers, the job has a node of its own in OUT
    #[command(flatten)]
    cluster: Cluster,
    /// What to map
    #[arg(required = true, value_name = "FILE")]
    files: Vec<PathBuf>,
}

/// Work on a job that somebody runs in a cluster, until it is done.
#[derive(Debug, clap::Args)]
#[command(after_help = "The job's files and folders must have the same names on this machine.\n\
                        Example: raftmap mapreduce work --job results --servers 10.0.0.1:7001 --identity secrets/app")]
pub(crate) struct Work {
    /// Its name
    #[arg(long, value_name = "NAME")]
    job: String,
    /// Work only if the job has this map command; otherwise whoever can write the map chooses what runs here
    #[arg(long, value_name = "COMMAND", requires = "reduce")]
    map: Option<String>,
    /// Work only if the job has this reduce command
    #[arg(long, value_name = "COMMAND", requires = "map")]
    reduce: Option<String>,
    #[command(flatten)]
    hands: Hands,
    #[command(flatten)]
    cluster: Cluster,
}

/// Show how a cluster's jobs do.
#[derive(Debug, clap::Args)]
#[command(after_help = "Exit code 1 where there is no such job.")]
pub(crate) struct Status {
    /// One job, with who works on what; otherwise all of them
    #[arg(long, value_name = "NAME")]
    job: Option<String>,
    #[command(flatten)]
    cluster: Cluster,
}

/// Sorting needs some room.
fn parse_memory(text: &str) -> Result<u64, String> {
    match size::parse(text)? {
        memory @ 0x10_0000..=0xffff_ffff => Ok(memory),
        _ => Err(format!("`{text}`: 1MiB is the least, and less than 4GiB possible")),
    }
}

impl Cluster {
    fn connect(&self) -> Result<Clerk, Failure> {
        let options = ConnectOptions { identity: self.identity.clone() };
        let servers = match self.servers.as_slice() {
            [] => vec![standalone::find(FIND_MAX)?.into()],
            servers => servers.concat(),
        };
        Ok(super::calls::connect(&servers, &options, self.cluster_id)?.with_one_cluster())
    }
}

impl Hands {
    fn workers(&self, view: &View) -> Workers {
        let mut workers = Workers::default();
        workers.count = self.workers.map_or(workers.count, usize::from);
        workers.memory = self.memory as usize;
        workers.progress = Some(view.sender());
        workers
    }
}

/// Carries it out.
pub(crate) async fn run(command: Command, style: Style) -> Outcome {
    match command {
        Command::Run(args) => args.run(style).await,
        Command::Work(args) => {
            let clerk = args.cluster.connect()?;
            let view = View::new();
            let workers = args.hands.workers(&view);
            let program = match args.map.zip(args.reduce) {
                Some((map, reduce)) => Program::commands(map, reduce),
                None => mapreduce::commands_of(&clerk, &args.job).await.map_err(refused)?,
            };
            follow(&view, &workers, style, mapreduce::join(&clerk, &args.job, program, &workers)).await
        }
        Command::Status(args) => {
            let jobs =
                mapreduce::status(&args.cluster.connect()?, args.job.as_deref()).await.map_err(refused)?;
            style.print(|| view::table(&jobs), || view::objects(&jobs))?;
            Ok(Exit::Done)
        }
    }
}

impl Run {
    async fn run(self, style: Style) -> Outcome {
        let mut job = Job::new(self.files, self.out);
        job.name = self.job.unwrap_or(job.name);
        (job.reducers, job.split, job.patience) = (self.reducers, self.split, self.task_timeout);
        let (view, program) = (View::new(), Program::commands(self.map, self.reduce));
        let mut workers = self.hands.workers(&view);
        if !self.cluster.servers.is_empty() {
            let clerk = self.cluster.connect()?;
            return follow(&view, &workers, style, mapreduce::run(&clerk, &job, program, &workers)).await;
        }
        if self.cluster.cluster_id.is_some() {
            return Err(Failure::usage(
                "--cluster-id needs --servers: without them the job has a node of its own",
            ));
        }
        let node = OwnNode::start(&job).await?;
        workers.alone = true;
        let ended = tokio::select! {
            ended = follow(&view, &workers, style, mapreduce::run(node.clerk(), &job, program, &workers)) => ended,
            failure = node.failed() => Err(failure),
        };
        node.stop().await;
        ended
    }
}

/// Shows a job until it is over, or this command is asked to stop.
async fn follow(
    view: &View,
    workers: &Workers,
    style: Style,
    job: impl Future<Output = Result<Progress, Error>>,
) -> Outcome {
    let asked = signals::asked_to_stop().map_err(|error| Failure::not_done(chain(&error)))?;
    let (begun, mut job) = (Instant::now(), std::pin::pin!(job));
    let ended = tokio::select! {
        ended = &mut job => ended,
        never = view.follow() => match never {},
        signal = asked => {
            view.finish();
            signals::end_at_once();
            workers.stop();
            let _cut_off = tokio::time::timeout(LEAVE_MAX, job).await;
            return Err(Failure::not_done(format!("stopped by {signal}: called again in the same words, the job goes on")));
        }
    };
    view.finish();
    let progress = ended.map_err(refused)?;
    signals::end_at_once();
    style.print(|| view::end(&progress, begun.elapsed()), || view::end_json(&progress, begun.elapsed()))?;
    Ok(Exit::Done)
}

fn refused(error: Error) -> Failure {
    let words = chain(&error);
    match error {
        Error::Refused(_) => Failure::usage(words),
        Error::NoJob(_) | Error::Failed { .. } => Failure::new(Exit::No, words),
        Error::Damaged(_) => Failure::new(Exit::Storage, words),
        // Whatever came of the last write: the job goes on from there.
        Error::File { .. } | Error::Map(_) => Failure::not_done(words),
        _ => Failure::not_done(words),
    }
}
