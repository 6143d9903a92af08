//! The command line: what can be asked for, and how a command ends.
//!
//! Each command has a file with its arguments and one function that carries it out. It returns how it ended
//! as an [`Exit`], or a [`Failure`] with words. Only this file prints failures and sets the exit code.

mod args;
mod commands;
mod exit;
mod random;
mod terminal;
#[cfg(test)]
mod tests;
mod torture;

use std::process::ExitCode;
use std::time::Duration;

use clap::builder::Resettable;
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

use self::commands::backup;
use self::commands::bench;
use self::commands::calls;
use self::commands::cert;
use self::commands::check;
use self::commands::completions;
use self::commands::export;
use self::commands::import;
use self::commands::init;
use self::commands::lock;
use self::commands::log;
use self::commands::mapreduce;
use self::commands::member;
use self::commands::quota;
use self::commands::restore;
use self::commands::serve;
use self::commands::status;
use self::commands::transact;
use self::commands::watch;
use self::exit::{Code, Failure};
use self::terminal::output::Style;
use self::terminal::signals;
use self::terminal::stderr;
use self::torture::demo;

/// After a command has ended its tasks get this long to notice.
const LINGER: Duration = Duration::from_millis(200);

const EXAMPLES: &str = "\
Examples:
  raftmap demo      three nodes, killed and restarted under load, then checked
  raftmap serve     a node alone, which these find by themselves:
  raftmap put color green
  raftmap get color
  raftmap status

A cluster of three (one serve for each id), and commands that ask it:
  raftmap serve --id 1 --dir data/1 --listen 127.0.0.1:7001 \\
      --join 127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003
  raftmap init --peers 1=127.0.0.1:7001,2=127.0.0.1:7002,3=127.0.0.1:7003
  export RAFTMAP_SERVERS=127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003

Exit codes:
  0  done
  1  a negative result: key absent, other version, damage found, check failed
  2  usage: arguments or configuration
  3  unknown outcome: the write may have happened or may still happen
  4  definitely not done
  5  the storage refuses, or is in use

Sizes: 4096, 64KiB, 512Mi, 1.5GiB, 2GB. Durations: 500ms, 1.5s, 1h30m, 7d.
Logs go to standard error; RAFTMAP_LOG sets their level, for example `debug` or `warn,raftmap=debug`.";

/// A replicated map: what it has acknowledged is on the disks of a majority, and counts exactly once.
#[derive(Debug, Parser)]
#[command(name = "raftmap", version, after_help = EXAMPLES, max_term_width = 110)]
#[command(subcommand_required = true, arg_required_else_help = true)]
struct Cli {
    /// Print one JSON object on one line, last on standard output
    #[arg(long, global = true)]
    json: bool,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a node
    Serve(serve::Args),
    /// Bootstrap a cluster on nodes that were started with --join
    Init(init::Args),
    /// Store a value under a key
    Put(calls::Put),
    /// Append a value to what a key holds, creating it
    Append(calls::Append),
    /// Add to the number that a key holds
    Add(calls::Add),
    /// Print the value of a key, byte for byte
    Get(calls::Get),
    /// Remove a key, or all that begin with a prefix
    Delete(calls::Delete),
    /// Store a value if the key has this version
    Cas(calls::Cas),
    /// Change several keys at once, if conditions are met
    Transact(transact::Args),
    /// Let a key live for another while
    Touch(calls::Touch),
    /// Run a command while a lock is held
    Lock(lock::Args),
    /// Print the keys that begin with a prefix, with their values
    Scan(calls::Scan),
    /// Print each change of the keys that begin with a prefix
    Watch(watch::Args),
    /// Print all pairs as JSON lines, for `import`
    Export(export::Args),
    /// Put the pairs of a file: JSON lines, CSV, .env, a JSON object, or an export of etcd or Consul
    Import(import::Args),
    /// Copy the map of a running cluster into one file
    Backup(backup::Args),
    /// Begin a cluster anew from what is left of one that has lost its majority
    Restore(restore::Args),
    /// Show the status of each node
    Status(status::Args),
    /// Show and change who belongs to the cluster
    #[command(subcommand)]
    Member(member::Command),
    /// Show or set the quota of the map
    Quota(quota::Args),
    /// Check or print the log of a stopped node
    #[command(subcommand)]
    Log(log::Command),
    /// Make certificates
    #[command(subcommand)]
    Cert(cert::Command),
    /// Measure a cluster under load
    Bench(bench::Args),
    /// Run three nodes, kill them under load, and check that nothing is lost or counted twice
    Demo(demo::Args),
    /// Run a cluster under every fault that needs no privileges, and check that nothing is lost, doubled or
    /// stale
    Torture(torture::Args),
    /// Map, group and reduce files in parallel, with programs in any language
    #[command(subcommand)]
    Mapreduce(mapreduce::Command),
    /// Check a recorded history: nothing lost, doubled, stale, or out of order
    Check(check::Args),
    /// Print what a shell needs to complete this command's words
    Completions(completions::Args),
}

/// Half the processors serve the network: each node has a replica's and a log writer's thread besides, and
/// threads that pass one request from hand to hand cost more than they carry. At least one, at most eight.
fn runtime() -> std::io::Result<tokio::runtime::Runtime> {
    let threads =
        std::thread::available_parallelism().map_or(1, |processors| (processors.get() / 2).clamp(1, 8));
    tokio::runtime::Builder::new_multi_thread().worker_threads(threads).enable_all().build()
}

/// What was asked for. clap prints its own errors and ends with code 2.
fn parse() -> Cli {
    let matches = without_empty_variables(Cli::command()).get_matches();
    Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit())
}

/// An empty variable of the environment counts as none.
fn without_empty_variables(command: clap::Command) -> clap::Command {
    let command = command.mut_args(|arg| {
        let value = arg.get_env().and_then(std::env::var_os);
        if value.is_some_and(|value| value.is_empty()) { arg.env(Resettable::Reset) } else { arg }
    });
    command.mut_subcommands(without_empty_variables)
}

/// Parses the command line, carries the command out, and gives the exit code.
pub(crate) fn main() -> ExitCode {
    let cli = parse();
    stderr::take_panics();
    start_log(&cli.command);
    let style = if cli.json { Style::Json } else { Style::Human };
    let outcome = match runtime() {
        Ok(runtime) => {
            let outcome = runtime.block_on(dispatch(cli.command, style));
            runtime.shutdown_timeout(LINGER);
            outcome
        }
        Err(error) => Err(Failure::not_done(format!("cannot start: {error}"))),
    };
    let exit = outcome.unwrap_or_else(|failure| failure.print(style).into());
    stderr::flush();
    exit.into()
}

async fn dispatch(command: Command, style: Style) -> Result<Code, Failure> {
    signals::fail_large_writes().map_err(|error| Failure::not_done(format!("cannot start: {error}")))?;
    let ended = match command {
        Command::Serve(args) => serve::run(args).await,
        Command::Init(args) => init::run(args, style).await,
        Command::Put(args) => args.run(style).await,
        Command::Append(args) => args.run(style).await,
        Command::Add(args) => args.run(style).await,
        Command::Get(args) => args.run(style).await,
        Command::Delete(args) => args.run(style).await,
        Command::Cas(args) => args.run(style).await,
        Command::Transact(args) => args.run(style).await,
        Command::Touch(args) => args.run(style).await,
        Command::Lock(args) => return args.run().await,
        Command::Scan(args) => args.run(style).await,
        Command::Watch(args) => args.run(style).await,
        Command::Export(args) => export::run(args).await,
        Command::Import(args) => import::run(args, style).await,
        Command::Backup(args) => backup::run(args, style).await,
        Command::Restore(args) => restore::run(args, style).await,
        Command::Status(args) => status::run(args, style).await,
        Command::Member(command) => member::run(command, style).await,
        Command::Quota(args) => quota::run(args, style).await,
        Command::Log(command) => log::run(command, style),
        Command::Cert(command) => cert::run(command, style).await,
        Command::Bench(args) => bench::run(args, style).await,
        Command::Demo(args) => demo::run(args, style).await,
        Command::Torture(args) => torture::run(args, style).await,
        Command::Mapreduce(command) => mapreduce::run(command, style).await,
        Command::Check(args) => check::run(&args, style),
        Command::Completions(args) => completions::run(&args, Cli::command(), style),
    };
    ended.map(Code::from)
}

/// Reads `RAFTMAP_LOG`. A word by itself would pass for the name of a module, and turn off all others.
fn log_targets(asked: &str) -> Result<Targets, String> {
    let directive = |text: &str| {
        let (module, level) =
            text.rsplit_once('=').map_or((None, text), |(module, level)| (Some(module), level));
        let level = match level.trim().to_lowercase().as_str() {
            "warning" => "warn".into(),
            "err" | "fatal" | "critical" => "error".into(),
            "notice" => "info".into(),
            level => level.to_owned(),
        };
        match module {
            Some(module) => Ok(format!("{}={level}", module.trim())),
            None if level.parse::<LevelFilter>().is_ok() => Ok(level),
            None if ["raftmap", "quinn", "rustls"].iter().any(|name| level.starts_with(name)) => Ok(level),
            None => Err(format!("`{}` is no level", text.trim())),
        }
    };
    let directives = asked.split(',').filter(|text| !text.trim().is_empty()).map(directive);
    directives.collect::<Result<Vec<_>, _>>()?.join(",").parse().map_err(|error| format!("{error}"))
}

/// A node tells what it does; a command only what went wrong.
fn start_log(command: &Command) {
    let usual = Targets::new().with_default(match command {
        Command::Serve(_) => LevelFilter::INFO,
        // Its nodes start on empty directories, and start and stop one after another: each would warn of that.
        Command::Bench(args) if args.embedded => LevelFilter::ERROR,
        _ => LevelFilter::WARN,
    });
    let asked = std::env::var("RAFTMAP_LOG").ok().filter(|asked| !asked.trim().is_empty());
    let targets = asked.as_deref().map_or_else(|| Ok(usual.clone()), log_targets);
    let failed = targets.as_ref().err().cloned();
    let layer = tracing_subscriber::fmt::layer().with_writer(|| stderr::Lines).with_ansi(false);
    tracing_subscriber::registry().with(layer).with(targets.unwrap_or(usual)).init();
    if let Some(error) = failed {
        tracing::warn!(%error, asked, "RAFTMAP_LOG is ignored: name a level, as in `debug` or `warn,raftmap=debug`");
    }
}
