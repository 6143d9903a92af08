//! `raftmap check`: checks whether a recorded history is linearizable.
//!
//! A *history* lists the operations of all clients, each with its result and the times at which it began and ended.
//! `raftmap demo` and `raftmap torture` record such files, and run the same checkers (the library's `check` module).
//! This subcommand lets a user check a file afterwards, or one that another program has recorded.

use std::path::PathBuf;

use raftmap::check::{self, LinearizabilityVerdict};
use raftmap::lines;
use serde_json::{Map, Value, json};

use crate::cli::args::files;
use crate::cli::exit::{CliCommandResult, CliExitCode, CliFailure};
use crate::cli::terminal::output::OutputStyle;

const CHECK_HELP: &str = "\
FILE has one operation per line, as `raftmap demo` and `raftmap torture` write it with --history. \
The history must start with an empty map, and all its times must come from one monotonic clock.

Exit codes: 0 the history is consistent, 1 it is not, or more than one check in a thousand ran out of budget, 2 invalid file.

Each line is a JSON object with these fields, whose times are nanoseconds:
  `client`: the client's number
  `operation`: `put`, `append`, `compare`, `delete` or `get`
  `key`: the key
  `value`: the value to write; for `compare`, `{\"version\": v, \"value\": …}` with the expected version; otherwise `null`
  `invoked_ns`: a time before the operation was sent
  `returned_ns`: when its outcome was known; `null` if unknown
  `result`: see below; `null` exactly when `returned_ns` is
  `index`: the log index of the write, or of the state that was read; `null` if not reported

A result is one of these:
  `{\"version\": v}`: the value was stored
  `{\"mismatch\": v}`: `compare` found version `v`; 0 means absent
  `{\"existed\": true}` or `false`: the result of `delete`
  `{\"version\": v, \"value\": …}`: the result of `get`; 0 and `null` for an absent key
  `\"refused\"`: the operation had no effect

Bytes that are not UTF-8 appear as `key_base64` or `value_base64`. An operation may have one line before it is sent and another \
with its outcome, with the same `client`, `operation`, `key`, `value` and `invoked_ns`.

The command checks the order in which unique values appear and the log indexes, and searches each key for an order that real \
time allows. A search that exceeds its budget counts as unknown. A file may have up to 20 million operations.

Examples:
  raftmap check history.jsonl
  raftmap check - --json < history.jsonl";

#[derive(Debug, clap::Args)]
#[command(after_help = CHECK_HELP)]
pub(crate) struct CheckHistoryArgs {
    /// The history; `-` is standard input
    file: PathBuf,
}

/// Reads and checks the history, and prints the verdict.
pub(crate) fn run(args: &CheckHistoryArgs, style: OutputStyle) -> CliCommandResult {
    let input = files::open_text_file(&args.file)
        .map_err(|error| CliFailure::usage(format!("cannot open {}: {error}", args.file.display())))?;
    let history = lines::read_history(input).map_err(|error| {
        CliFailure::usage(format!("{} is not a valid history: {error}", args.file.display()))
    })?;

    // An empty history would pass every check, and is more likely a mistake.
    if history.is_empty() {
        return Err(CliFailure::usage(format!("{} holds no operation", args.file.display())));
    }

    let verdict = check::run_linearizability_checkers(&history);
    style.print(|| verdict.to_string(), || verdict_json(&verdict))?;
    Ok(if verdict.is_clean_and_conclusive() { CliExitCode::Done } else { CliExitCode::No })
}

/// Returns the verdict as JSON. Its field `found` has an object for each checker, which counts that checker's
/// violations by kind.
fn verdict_json(verdict: &LinearizabilityVerdict) -> Value {
    let mut found = Map::new();
    for (name, findings) in verdict.violations_by_checker() {
        let kinds: Map<String, Value> = findings
            .counts_by_kind_name()
            .map(|(kind, count)| (kind.replace(' ', "_"), count.into()))
            .collect();
        found.insert(name.into(), kinds.into());
    }

    json!({
        "passed": verdict.is_clean_and_conclusive(),
        "operations": verdict.operations,
        "keys": verdict.keys,
        "checks": verdict.checks.total(),
        "unknown": verdict.checks.undecided_count(),
        "found": found,
        "examples": verdict.violation_descriptions().collect::<Vec<_>>(),
    })
}
