//! The `raftmap` command: it parses the command line, runs a subcommand, and sets the exit code.
//!
//! Each subcommand has a module with its arguments and one function that runs it. That function returns an exit code or
//! a [`CliFailure`], which [`main`] prints.
//!
//! - `commands` has the subcommands, except for `torture` and `demo`, which are in `torture`.
//! - `args` has the flags and parsers that several subcommands share.
//! - `terminal` has standard output, standard error, progress lines and signals.
//!
//! The doc comments on the types that derive clap's traits are the text of `--help`. A new subcommand also needs a
//! place in [`help::COMMAND_GROUPS`].

mod allocator;
mod args;
mod commands;
mod exit;
mod help;
mod invocation;
mod logging;
mod random;
mod terminal;
#[cfg(test)]
mod tests;
mod torture;

use std::ffi::OsString;
use std::time::Duration;

use clap::builder::{BoolishValueParser, Resettable};
use clap::error::ErrorKind;
use clap::{ArgAction, CommandFactory, FromArgMatches, Parser, Subcommand};

use self::args::private_keys;
use self::commands::{
    backup, bench, calls, cert, check, completions, export, import, init, lock, log, man, mapreduce, member,
    quota, restore, scan, serve, status, transact, watch,
};
use self::exit::{CliFailure, ProcessExitCode};
use self::terminal::output::OutputStyle;
use self::terminal::signals;
use self::terminal::stderr;
use self::torture::demo;

/// How long the runtime waits for remaining tasks after a command has finished.
const RUNTIME_SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(200);

/// The text at the end of `raftmap --help`.
const HELP_EXAMPLES: &str = "\
Examples:
  raftmap demo      three nodes, killed and restarted under load, then checked
  raftmap serve     a standalone node, which these commands find by default:
  raftmap put color green
  raftmap get color
  raftmap status

A program's private map, also while it runs if it shares the map:
  raftmap get color --dir data/map

A cluster of three (one serve for each id), and how to point commands at it:
  raftmap serve --id 1 --dir data/1 --listen 127.0.0.1:7001 \\
      --join 127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003
  raftmap init --peers 1=127.0.0.1:7001,2=127.0.0.1:7002,3=127.0.0.1:7003
  export RAFTMAP_SERVERS=127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003

Exit codes:
  0  done
  1  a negative result: key absent, version mismatch, corruption found, check failed
  2  invalid arguments or configuration
  3  unknown outcome: the write may have happened or may still happen
  4  definitely not done
  5  storage error, or the data directory is in use

If the cluster is restored while a command runs, a command that only reads exits with 4, and any other with 3. \
`watch` continues, and reports that it may have missed changes.
With --json, a command line that cannot be parsed is still reported as plain text.
You may read only part of the output, as in `raftmap scan user/ | head`, even under `set -o pipefail`.

Sizes: 4096, 64KiB, 512Mi, 1.5GiB, 2GB. Durations: 500ms, 1.5s, 1h30m, 7d.
A size needs a unit, if only B, below 16MiB for --memory, 1MiB for --disk-quota, 64KiB for `quota`, 1KiB for --split, \
64B for --limit-value, and 16B for --limit-key.
Logs go to standard error; RAFTMAP_LOG sets their level, for example `debug` or `warn,raftmap=debug`.";

/// A replicated map on Raft: every acknowledged write is on the disks of a quorum, and is applied exactly once.
#[derive(Debug, Parser)]
#[command(name = "raftmap", version, after_help = HELP_EXAMPLES, max_term_width = 110)]
#[command(subcommand_required = true, arg_required_else_help = true)]
struct Cli {
    /// Print the result as one JSON object, on the last line of standard output
    #[arg(long, global = true)]
    json: bool,
    #[command(subcommand)]
    command: CliSubcommand,
}

#[derive(Debug, Subcommand)]
enum CliSubcommand {
    /// Run a node
    Serve(Box<serve::ServeArgs>),
    /// Bootstrap a cluster on running nodes that are still empty
    Init(init::InitArgs),
    /// Store a value under a key
    Put(calls::PutArgs),
    /// Append to a key's value, creating the key if it is absent
    Append(calls::AppendArgs),
    /// Add to the integer stored under a key
    Add(calls::AddArgs),
    /// Print the value of a key, byte for byte
    Get(calls::GetArgs),
    /// Delete a key, or all keys with a prefix
    Delete(calls::DeleteArgs),
    /// Compare and swap: store a value if the key has the given version
    Cas(calls::CasArgs),
    /// Change several keys atomically, if conditions are met
    Transact(transact::TransactArgs),
    /// Set or renew a key's TTL
    Touch(calls::TouchTtlArgs),
    /// Run a command while holding a lock
    Lock(lock::LockArgs),
    /// Print the keys that begin with a prefix, with their values
    Scan(scan::ScanArgs),
    /// Watch the keys with a prefix, and print each change
    Watch(watch::WatchArgs),
    /// Print all pairs as JSON lines, for `import`
    Export(export::ExportArgs),
    /// Import pairs from a file: JSON lines, CSV, .env, a JSON object, or an etcd or Consul export
    Import(import::ImportArgs),
    /// Back up a running cluster to one file, or verify a backup
    Backup(backup::BackupArgs),
    /// Restore a cluster that has lost its quorum, from backups or data directories
    Restore(restore::RestoreArgs),
    /// Show the status of each node
    Status(status::StatusArgs),
    /// Show and change the cluster's membership
    #[command(subcommand)]
    Member(member::MemberSubcommand),
    /// Show or set the quota of the map
    Quota(quota::QuotaArgs),
    /// Verify or dump the write-ahead log of a stopped node
    #[command(subcommand)]
    Log(log::LogSubcommand),
    /// Create, rotate and revoke mTLS certificates
    #[command(subcommand)]
    Cert(cert::CertSubcommand),
    /// Benchmark a cluster's throughput and latency
    Bench(bench::BenchArgs),
    /// Run three nodes, kill them under load, and check that no write is lost or applied twice
    Demo(demo::DemoArgs),
    /// Inject every fault that needs no privileges into a cluster, and check for lost or duplicated writes and stale reads
    Torture(torture::TortureArgs),
    /// Map, group and reduce files in parallel, with programs in any language
    #[command(subcommand)]
    Mapreduce(mapreduce::MapReduceSubcommand),
    /// Check a recorded history for lost, duplicated, stale or reordered operations
    Check(check::CheckHistoryArgs),
    /// Print a shell completion script
    Completions(completions::ShellCompletionsArgs),
    /// Write the man pages
    Man(man::ManPagesArgs),
}

/// Builds the runtime for the command's network I/O, with one thread per two CPUs and at most eight.
///
/// Each node also has a runtime of its own and a log writer thread. With more threads, passing a request between them
/// would cost more than it gains.
fn build_runtime() -> std::io::Result<tokio::runtime::Runtime> {
    let threads =
        std::thread::available_parallelism().map_or(1, |processors| (processors.get() / 2).clamp(1, 8));
    tokio::runtime::Builder::new_multi_thread().worker_threads(threads).enable_all().build()
}

/// Parses the command line. Exits the process after printing the help or the version, or with code 2 if the arguments
/// are invalid.
fn parse_command_line() -> Cli {
    let error = match try_parse_command_line() {
        Ok(cli) => return cli,
        Err(error) => error,
    };

    // clap also returns `--help` and `--version` as errors, which it prints to stdout.
    if !error.use_stderr() {
        error.exit();
    }

    stderr::print_usage_error(&private_keys::usage_error_without_keys(&error));
    std::process::exit(error.exit_code())
}

fn try_parse_command_line() -> Result<Cli, clap::Error> {
    let matches = match_arguments(&invocation::command_line())?;
    private_keys::refuse_keys_as_paths(&matches)?;
    Cli::from_arg_matches(&matches)
}

/// Matches `arguments` against the definition of the command line. clap returns a help as an error.
fn match_arguments(arguments: &[OsString]) -> Result<clap::ArgMatches, clap::Error> {
    let command = || ignore_empty_env_variables(Cli::command());
    let matches = command().try_get_matches_from(arguments);

    // Grouping renders the list of subcommands, which only a run that prints a help should pay for.
    match matches.as_ref().map_err(clap::Error::kind) {
        Err(ErrorKind::DisplayHelp | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand) => {
            help::with_command_groups(command()).try_get_matches_from(arguments)
        }
        _ => matches,
    }
}

/// Makes `command` and its subcommands treat an empty environment variable as unset.
///
/// The variable of a switch (a flag without a value) also counts as unset if it says no, as in `false` or `0`.
/// Otherwise clap would regard the switch as present, and would require or exclude other flags because of it.
fn ignore_empty_env_variables(command: clap::Command) -> clap::Command {
    let command = command.mut_args(|arg| {
        let Some(value) = arg.get_env().and_then(std::env::var_os) else { return arg };
        // The help would show the value, which may be a key or a password that was put there by mistake.
        let arg = arg.hide_env_values(true);

        let is_switch = matches!(arg.get_action(), ArgAction::SetTrue);
        let says_no = ["false", "f", "no", "n", "off", "0"].iter().any(|no| value.eq_ignore_ascii_case(no));
        if value.is_empty() || (is_switch && says_no) {
            arg.env(Resettable::Reset)
        } else if is_switch {
            // Accept `1`, `yes` and `on` as well as `true`.
            arg.value_parser(BoolishValueParser::new())
        } else {
            arg
        }
    });

    command.mut_subcommands(ignore_empty_env_variables)
}

/// Restarts the process with other allocator settings, if `command` needs them.
///
/// Only the subcommands that hold a whole map in memory do. They start no other program that would inherit the settings.
fn tune_allocator(command: &CliSubcommand) {
    match command {
        CliSubcommand::Serve(args) => {
            // The node's memory is the smaller of `--memory` and the system's limit, as far as they are known.
            let memory = args.memory.into_iter().chain(raftmap::NodeOptions::system_memory()).min();
            allocator::reexec_with_allocator_settings(memory);
        }
        CliSubcommand::Backup(_) | CliSubcommand::Restore(_) | CliSubcommand::Export(_) => {
            allocator::reexec_with_allocator_settings(None);
        }
        _ => {}
    }
}

/// Runs the command with `arguments` inside another program. `launcher` is the command line that starts the command again.
#[allow(dead_code, reason = "the Python package compiles this folder too, and calls this")]
pub(crate) fn run_within(launcher: Vec<OsString>, arguments: Vec<OsString>) -> u8 {
    invocation::set(launcher, arguments);
    main()
}

/// Parses the command line, runs the command, and returns the exit code.
pub(crate) fn main() -> u8 {
    let cli = parse_command_line();
    tune_allocator(&cli.command);
    stderr::route_panics();
    logging::init_logging(&cli.command);

    let style = if cli.json { OutputStyle::Json } else { OutputStyle::Human };
    let writes_backup_to_stdout =
        matches!(&cli.command, CliSubcommand::Backup(args) if args.writes_backup_to_stdout());

    let outcome = match build_runtime() {
        Ok(runtime) => {
            let outcome = runtime.block_on(dispatch(cli.command, style));
            runtime.block_on(args::map::close_opened_map());
            runtime.shutdown_timeout(RUNTIME_SHUTDOWN_TIMEOUT);
            outcome
        }
        Err(error) => Err(CliFailure::not_done(format!("cannot start: {error}"))),
    };

    // A JSON error object must not end up in a backup on standard output.
    let exit = outcome.unwrap_or_else(|failure| {
        failure.print(if writes_backup_to_stdout { OutputStyle::Human } else { style }).into()
    });
    stderr::flush_stderr();
    exit.into()
}

/// Runs the subcommand, and returns the process's exit code.
async fn dispatch(command: CliSubcommand, style: OutputStyle) -> Result<ProcessExitCode, CliFailure> {
    signals::ignore_sigxfsz().map_err(|error| CliFailure::not_done(format!("cannot start: {error}")))?;

    let outcome = match command {
        CliSubcommand::Serve(args) => boxed(serve::run(*args)).await,
        CliSubcommand::Init(args) => boxed(init::run(args, style)).await,
        CliSubcommand::Put(args) => boxed(args.run(style)).await,
        CliSubcommand::Append(args) => boxed(args.run(style)).await,
        CliSubcommand::Add(args) => boxed(args.run(style)).await,
        CliSubcommand::Get(args) => boxed(args.run(style)).await,
        CliSubcommand::Delete(args) => boxed(args.run(style)).await,
        CliSubcommand::Cas(args) => boxed(args.run(style)).await,
        CliSubcommand::Transact(args) => boxed(args.run(style)).await,
        CliSubcommand::Touch(args) => boxed(args.run(style)).await,
        // `lock` passes on the exit status of the command that it runs.
        CliSubcommand::Lock(args) => return boxed(args.run()).await,
        CliSubcommand::Scan(args) => boxed(args.run(style)).await,
        CliSubcommand::Watch(args) => boxed(args.run(style)).await,
        CliSubcommand::Export(args) => boxed(export::run(args)).await,
        CliSubcommand::Import(args) => boxed(import::run(args, style)).await,
        CliSubcommand::Backup(args) => boxed(backup::run(args, style)).await,
        CliSubcommand::Restore(args) => boxed(restore::run(args, style)).await,
        CliSubcommand::Status(args) => boxed(status::run(args, style)).await,
        CliSubcommand::Member(command) => boxed(member::run(command, style)).await,
        CliSubcommand::Quota(args) => boxed(quota::run(args, style)).await,
        CliSubcommand::Log(command) => log::run(command, style),
        CliSubcommand::Cert(command) => boxed(cert::run(command, style)).await,
        CliSubcommand::Bench(args) => boxed(bench::run(args, style)).await,
        CliSubcommand::Demo(args) => boxed(demo::run(args, style)).await,
        CliSubcommand::Torture(args) => boxed(torture::run(args, style)).await,
        CliSubcommand::Mapreduce(command) => boxed(mapreduce::run(command, style)).await,
        CliSubcommand::Check(args) => check::run(&args, style),
        CliSubcommand::Completions(args) => completions::run(&args, Cli::command(), style),
        CliSubcommand::Man(args) => man::run(&args, help::with_command_groups(Cli::command()), style),
    };
    outcome.map(ProcessExitCode::from)
}

/// Hides the type of a subcommand's future. Its code and its destructor are then compiled once, and not into each caller.
fn boxed<'a, T>(future: impl Future<Output = T> + 'a) -> std::pin::Pin<Box<dyn Future<Output = T> + 'a>> {
    Box::pin(future)
}
