//! Known bugs of others, put into this code one at a time, and the suite that must go red with each.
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

use run::Verdict;
use suites::{Suite, Suites};
use table::Bug;

/// The action to take.
#[derive(Clone, Copy)]
enum Task {
    Run,
    Check,
    Edit,
    Save,
}

/// The parsed command line.
struct Asked {
    task: Task,
    numbers: Vec<u32>,
    markdown: bool,
    suite: Option<String>,
    seeds: Option<u64>,
}

fn asked(mut words: impl Iterator<Item = String>) -> Result<Asked, String> {
    let mut asked = Asked { task: Task::Run, numbers: Vec::new(), markdown: false, suite: None, seeds: None };
    while let Some(word) = words.next() {
        let mut value = || words.next().ok_or_else(|| format!("{word} needs a value"));
        match word.as_str() {
            "--check" => asked.task = Task::Check,
            "--edit" => asked.task = Task::Edit,
            "--save" => asked.task = Task::Save,
            "--markdown" => asked.markdown = true,
            "--suite" => asked.suite = Some(value()?),
            "--seeds" => asked.seeds = Some(number(&value()?)?),
            _ => asked.numbers.push(number(&word)?),
        }
    }
    Ok(asked)
}

fn number<T: std::str::FromStr>(word: &str) -> Result<T, String> {
    word.parse().map_err(|_| {
        format!("{word:?} is no number of a bug, nor --markdown, --suite, --seeds, --check, --edit or --save")
    })
}

/// The rows asked for; with another suite or budget where that is asked for.
fn chosen(asked: &Asked) -> Result<Vec<Bug>, String> {
    let mut bugs = table::bugs()?;
    if let Some(unknown) = asked.numbers.iter().find(|number| bugs.iter().all(|bug| bug.number != **number)) {
        return Err(format!("there is no bug {unknown} in bugs.tsv"));
    }
    bugs.retain(|bug| asked.numbers.is_empty() || asked.numbers.contains(&bug.number));
    for suite in bugs.iter_mut().filter_map(|bug| bug.suite.as_mut()) {
        if let Some(other) = &asked.suite {
            *suite = Suite::parse(other, "-")?;
        }
        suite.seeds = asked.seeds.or(suite.seeds);
    }
    Ok(bugs)
}

/// Does what was asked for; whether all of it went as the table says.
fn work(root: &Path, asked: &Asked) -> Result<bool, String> {
    let target =
        std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| root.join("target"), |dir| root.join(dir));
    let own = target.join("reintroduced");
    match asked.task {
        Task::Run => return run(&tree::make(root, &own)?, &own, asked),
        Task::Check => suites::check(&tree::make(root, &own)?, &target)?,
        Task::Edit => println!("{}", tree::edit(root, &own)?),
        Task::Save => println!("{}", tree::save(root, &own)?),
    }
    Ok(true)
}

/// Runs everything.
fn run(tree: &Path, target: &Path, asked: &Asked) -> Result<bool, String> {
    let bugs = chosen(asked)?;
    let wanted: Vec<&Suite> = bugs.iter().filter_map(|bug| bug.suite.as_ref()).collect();
    let suites = Suites::build(tree, target, &wanted)?;
    for suite in suites::largest(&wanted) {
        let verdict = run::run(&suites, &suite, None)?;
        println!("without a bug: {} {}", suite.words(), verdict.words());
        if verdict != Verdict::Green {
            return Err(format!("{} must be green without a bug", suite.words()));
        }
    }
    let mut verdicts = BTreeMap::new();
    for bug in &bugs {
        if let Some(suite) = &bug.suite {
            let verdict = run::run(&suites, suite, Some(bug.number))?;
            println!("bug {}: {}", bug.number, verdict.words());
            verdicts.insert(bug.number, verdict);
        }
    }
    println!("\n{}", report::table(&bugs, &verdicts, asked.markdown));
    Ok(verdicts.values().all(Verdict::is_red))
}

fn main() -> ExitCode {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let done = root
        .canonicalize()
        .map_err(|error| error.to_string())
        .and_then(|root| work(&root, &asked(std::env::args().skip(1))?));
    match done {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            println!("{error}");
            ExitCode::FAILURE
        }
    }
}
