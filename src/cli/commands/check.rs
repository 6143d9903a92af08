//! `raftmap check`: checks a recorded history for consistency, with the checkers that `demo` and `torture` use.

use std::path::PathBuf;

use raftmap::check::{self, LinearizabilityVerdict};
use raftmap::lines;
use serde_json::{Map, Value, json};

use crate::cli::args::files;
use crate::cli::exit::{CliCommandResult, CliExitCode, CliFailure};
use crate::cli::terminal::output::OutputStyle;

const CHECK_HELP: &str = "\
FILE has one operation per line, as `raftmap demo` and `raftmap torture` write it with --history; docs/torture.md describes the \
format. The history must start with an empty map, and all its times must come from one monotonic clock.

Exit codes: 0 the history is consistent, 1 it is not, or more than one check in a thousand ran out of budget, 2 invalid file.

Examples:
  raftmap check history.jsonl
  raftmap check - --json < history.jsonl";

#[derive(Debug, clap::Args)]
#[command(after_help = CHECK_HELP)]
pub(crate) struct CheckHistoryArgs {
    /// The history; `-` is standard input
    file: PathBuf,
}

pub(crate) fn run(args: &CheckHistoryArgs, style: OutputStyle) -> CliCommandResult {
    let input = files::open_text_file(&args.file)
        .map_err(|error| CliFailure::usage(format!("cannot open {}: {error}", args.file.display())))?;
    let history = lines::read_history(input).map_err(|error| {
        CliFailure::usage(format!("{} is not a valid history: {error}", args.file.display()))
    })?;
    if history.is_empty() {
        return Err(CliFailure::usage(format!("{} holds no operation", args.file.display())));
    }
    let verdict = check::run_linearizability_checkers(&history);
    style.print(|| verdict.to_string(), || verdict_json(&verdict))?;
    Ok(if verdict.is_clean_and_conclusive() { CliExitCode::Done } else { CliExitCode::No })
}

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
