//! Reintroduces known bugs of other systems into this code, one at a time, and checks that a test suite fails with each.
//!
//! ```sh
//! cargo reintroduced                 # all of bugs.tsv, as a table
//! cargo reintroduced 15 20           # these alone
//! cargo reintroduced --markdown
//! cargo reintroduced --suite sim:random_worlds --seeds 500 15     # would another suite find it?
//! cargo reintroduced --check         # whether the bugs still fit the code, and compile
//! cargo reintroduced --edit          # where they do not: a copy of the code to change them in,
//! cargo reintroduced --save          # and switches.patch made of it
//! ```
//!
//! The suites are built once, from a patched copy of the tree, in their own target folder. Each must first pass without a bug,
//! and then runs with each bug that names it. The output of each run is kept beside the build. The exit code is 1 if a suite
//! fails without a bug, or passes with one.

#![allow(clippy::print_stdout, reason = "it prints a table")]

mod report;
mod run;
mod suites;
mod table;
mod tree;

use std::collections::BTreeMap;
use std::path::Path;
use std::process::ExitCode;

use run::SuiteOutcome;
use suites::{BuiltSuites, Suite};
use table::Bug;

#[derive(Clone, Copy)]
enum Task {
    Run,
    Check,
    Edit,
    Save,
}

struct Args {
    task: Task,
    numbers: Vec<u32>,
    markdown: bool,
    suite: Option<String>,
    seeds: Option<u64>,
}

fn parse_args(mut args: impl Iterator<Item = String>) -> Result<Args, String> {
    let mut asked = Args { task: Task::Run, numbers: Vec::new(), markdown: false, suite: None, seeds: None };
    while let Some(word) = args.next() {
        let mut value = || args.next().ok_or_else(|| format!("{word} needs a value"));
        match word.as_str() {
            "--check" => asked.task = Task::Check,
            "--edit" => asked.task = Task::Edit,
            "--save" => asked.task = Task::Save,
            "--markdown" => asked.markdown = true,
            "--suite" => asked.suite = Some(value()?),
            "--seeds" => asked.seeds = Some(parse_number(&value()?)?),
            _ => asked.numbers.push(parse_number(&word)?),
        }
    }
    Ok(asked)
}

fn parse_number<T: std::str::FromStr>(word: &str) -> Result<T, String> {
    word.parse().map_err(|_| {
        format!("{word:?} is no number of a bug, nor --markdown, --suite, --seeds, --check, --edit or --save")
    })
}

/// The rows of bugs.tsv that `args` selects, with the suite and the number of seeds overridden by `--suite` and `--seeds`.
fn selected_bugs(args: &Args) -> Result<Vec<Bug>, String> {
    let mut bugs = table::parse_bug_table()?;
    if let Some(unknown) = args.numbers.iter().find(|number| bugs.iter().all(|bug| bug.number != **number)) {
        return Err(format!("there is no bug {unknown} in bugs.tsv"));
    }
    bugs.retain(|bug| args.numbers.is_empty() || args.numbers.contains(&bug.number));
    for suite in bugs.iter_mut().filter_map(|bug| bug.suite.as_mut()) {
        if let Some(other) = &args.suite {
            *suite = Suite::parse(other, "-")?;
        }
        suite.seeds = args.seeds.or(suite.seeds);
    }
    Ok(bugs)
}

/// Runs the task. Returns `false` if a suite missed its bug.
fn run_task(root: &Path, args: &Args) -> Result<bool, String> {
    let target =
        std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| root.join("target"), |dir| root.join(dir));
    let own = target.join("reintroduced");
    match args.task {
        Task::Run => return run(&tree::create_patched_copy(root, &own)?, &own, args),
        Task::Check => suites::type_check_tree(&tree::create_patched_copy(root, &own)?, &target)?,
        Task::Edit => println!("{}", tree::create_editable_copy(root, &own)?),
        Task::Save => println!("{}", tree::save_edited_patch(root, &own)?),
    }
    Ok(true)
}

/// Builds the suites, and runs each without a bug and then with each of its bugs. Returns whether all bugs were detected.
fn run(tree: &Path, target: &Path, args: &Args) -> Result<bool, String> {
    let bugs = selected_bugs(args)?;
    let wanted: Vec<&Suite> = bugs.iter().filter_map(|bug| bug.suite.as_ref()).collect();
    let suites = BuiltSuites::build(tree, target, &wanted)?;
    for suite in suites::distinct_with_most_seeds(&wanted) {
        let verdict = run::run(&suites, &suite, None)?;
        println!("without a bug: {} {}", suite.describe(), verdict.describe());
        if verdict != SuiteOutcome::Passed {
            return Err(format!("{} must be green without a bug", suite.describe()));
        }
    }
    let mut verdicts = BTreeMap::new();
    for bug in &bugs {
        if let Some(suite) = &bug.suite {
            let verdict = run::run(&suites, suite, Some(bug.number))?;
            println!("bug {}: {}", bug.number, verdict.describe());
            verdicts.insert(bug.number, verdict);
        }
    }
    println!("\n{}", report::format_table(&bugs, &verdicts, args.markdown));
    Ok(verdicts.values().all(SuiteOutcome::detects_bug))
}

fn main() -> ExitCode {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let done = root
        .canonicalize()
        .map_err(|error| error.to_string())
        .and_then(|root| run_task(&root, &parse_args(std::env::args().skip(1))?));
    match done {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            println!("{error}");
            ExitCode::FAILURE
        }
    }
}
