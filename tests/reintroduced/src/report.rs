//! The table: a line for each bug, with its suite and the outcome.

use std::collections::BTreeMap;
use std::fmt::Write;

use crate::run::SuiteOutcome;
use crate::table::Bug;

/// Formats the results for all `bugs`, as text or as Markdown.
pub(crate) fn format_table(bugs: &[Bug], verdicts: &BTreeMap<u32, SuiteOutcome>, markdown: bool) -> String {
    let mut out = String::new();
    if markdown {
        out.push_str("| # | bug | shipped by | suite | kind | found by |\n|--:|---|---|---|---|---|\n");
    }
    for bug in bugs {
        let suite = bug.suite.as_ref().map_or("-".into(), |suite| suite.describe());
        let found = verdicts.get(&bug.number).map_or_else(|| bug.location.clone(), SuiteOutcome::describe);
        let Bug { number, name, source, kind, .. } = bug;
        let _infallible = match markdown {
            true => writeln!(
                out,
                "| {number} | {name} | {source} | {suite} | {kind} | {} |",
                found.replace('|', "\\|")
            ),
            false => writeln!(out, "{number:>3}  {name}\n     {suite}; {kind}\n     {found}"),
        };
    }
    let red = verdicts.values().filter(|verdict| verdict.detects_bug()).count();
    let kinds = format_counts_by_kind(bugs, verdicts);
    let _infallible = writeln!(out, "\n{red} of {} caught: {kinds}", bugs.len());
    out
}

/// Formats the number of bugs that each kind of suite detected.
fn format_counts_by_kind(bugs: &[Bug], verdicts: &BTreeMap<u32, SuiteOutcome>) -> String {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for bug in bugs.iter().filter(|bug| verdicts.get(&bug.number).is_some_and(SuiteOutcome::detects_bug)) {
        *counts.entry(&bug.kind).or_default() += 1;
    }
    let args: Vec<String> = counts.iter().map(|(kind, count)| format!("{count} by {kind}")).collect();
    args.join(", ")
}
