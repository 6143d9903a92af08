//! Checks the catalogue of faults, `tests/FAULTS.md`.
//!
//! The catalogue has four sections of tables: known bugs, limits, untested cases and tested cases. Each row begins with the id of
//! its case, such as `P12`. The tests that a row names must exist, and the summary must have the right counts. A line that
//! looks like a part of a table and cannot be read is an error, so that no row escapes these checks.

use std::collections::BTreeSet;

/// The least number of cases that must be automated.
const AUTOMATED_MIN: usize = 158;

const AUTOMATED: &str = "automated";
/// One command runs the case and can fail, but needs root.
const AUTOMATED_FOR_ROOT: &str = "automated (root)";
const PARTLY: &str = "partly";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Section {
    Bugs,
    Limits,
    Untested,
    Tested,
}

impl Section {
    /// Returns the section with this title, or `None` if the catalogue has no such section.
    fn with_title(title: &str) -> Option<Self> {
        match title {
            "Known bugs" => Some(Self::Bugs),
            "Limits" => Some(Self::Limits),
            "Untested cases" => Some(Self::Untested),
            "Tested cases" => Some(Self::Tested),
            _ => None,
        }
    }

    /// Returns the first two lines of each table in this section.
    fn table_head(self) -> [&'static str; 2] {
        match self {
            Self::Bugs => ["| case | what happens |", "|---|---|"],
            Self::Limits => ["| case | the limit, and why no default prevents it |", "|---|---|"],
            Self::Untested => ["| case | what is not tested |", "|---|---|"],
            Self::Tested => ["| case | what must hold | tests | status |", "|---|---|---|---|"],
        }
    }
}

/// A row of the catalogue.
#[derive(Debug)]
struct Row<'a> {
    section: Section,
    /// The ids of the row's cases. Related cases may share a row, unless they are tested.
    cases: Vec<&'a str>,
    words: &'a str,
    /// Empty outside the tested cases, as is `status`.
    tests: Vec<&'a str>,
    status: &'a str,
}

/// Returns the errors in a catalogue. `text` gives the content of a file, if it exists.
pub(crate) fn find_catalogue_errors(catalogue: &str, text: impl Fn(&str) -> Option<String>) -> Vec<String> {
    let mut wrong = Vec::new();
    let rows = parse_rows(catalogue, &mut wrong);
    wrong.extend(find_wrong_counts(catalogue, &rows));

    let mut seen = BTreeSet::new();
    for row in &rows {
        for case in &row.cases {
            if !seen.insert(case) {
                wrong.push(format!("{case}: the id is used twice"));
            }
        }

        let case = row.cases.join(", ");
        if let Some(error) = find_wrong_status(row) {
            wrong.push(format!("{case}: {error}"));
        }

        if row.section == Section::Limits && !row.words.contains("](../docs/") {
            wrong.push(format!("{case}: no link to the page of the manual that states the limit"));
        }

        let in_words = row.words.split('`').skip(1).step_by(2).filter(|span| is_source_path(span));
        for test in row.tests.iter().copied().chain(in_words) {
            if !test_or_file_exists(test, &text) {
                wrong.push(format!("{case}: there is no {test}"));
            }
        }
    }
    wrong
}

/// Returns the rows of all tables, and adds an error to `wrong` for each line of a table that is malformed.
fn parse_rows<'a>(catalogue: &'a str, wrong: &mut Vec<String>) -> Vec<Row<'a>> {
    let mut rows = Vec::new();
    let mut section = None;
    let mut lines_of_table = 0;
    for (number, line) in (1..).zip(catalogue.lines()) {
        if let Some(title) = line.strip_prefix("## ") {
            section = Section::with_title(title);
        }

        // Markdown continues a table until a blank line, even if a line has no bar.
        let is_in_table = line.contains('|') || (lines_of_table > 0 && !line.is_empty());
        if !is_in_table {
            lines_of_table = 0;
            continue;
        }
        let position = lines_of_table;
        lines_of_table += 1;

        let Some(section) = section else {
            wrong.push(format!("line {number}: a table outside the four sections"));
            continue;
        };
        if let Some(expected) = section.table_head().get(position) {
            if line != *expected {
                wrong.push(format!("line {number}: the head of a table needs `{expected}` here"));
            }
            continue;
        }
        match parse_row(section, line) {
            Some(row) => rows.push(row),
            None => wrong.push(format!("line {number}: a malformed row")),
        }
    }
    rows
}

/// Returns `None` if `line` is no well-formed row of `section`.
fn parse_row(section: Section, line: &str) -> Option<Row<'_>> {
    let cells: Vec<&str> = line.strip_prefix('|')?.strip_suffix('|')?.split('|').map(str::trim).collect();
    if cells.contains(&"") {
        return None;
    }

    let row = match section {
        Section::Bugs | Section::Limits | Section::Untested => {
            let [cases, words] = cells[..] else { return None };
            Row { section, cases: cases.split(", ").collect(), words, tests: Vec::new(), status: "" }
        }
        Section::Tested => {
            let [case, words, tests, status] = cells[..] else { return None };
            let tests = tests.split(", ").map(|test| test.strip_prefix('`')?.strip_suffix('`'));
            Row { section, cases: vec![case], words, tests: tests.collect::<Option<_>>()?, status }
        }
    };
    row.cases.iter().all(|case| is_case_id(case)).then_some(row)
}

/// Returns whether `id` is a capital letter and a number.
fn is_case_id(id: &str) -> bool {
    let Some(number) = id.strip_prefix(|letter: char| letter.is_ascii_uppercase()) else { return false };
    !number.is_empty() && number.bytes().all(|digit| digit.is_ascii_digit())
}

/// Returns whether a code span names a source file of the repository, or a test in one.
fn is_source_path(span: &str) -> bool {
    let file = span.split_once("::").map_or(span, |(file, _)| file);
    file.contains('/') && [".rs", ".py", ".txt"].iter().any(|extension| file.ends_with(extension))
}

/// Returns an error if the summary miscounts the rows, and one if too few cases are automated.
fn find_wrong_counts(catalogue: &str, rows: &[Row<'_>]) -> Vec<String> {
    let count_in = |section| rows.iter().filter(|row| row.section == section).count();
    let count_with = |status| rows.iter().filter(|row| row.status == status).count();
    let for_root = count_with(AUTOMATED_FOR_ROOT);
    let automated = count_with(AUTOMATED) + for_root;
    let summary = format!(
        "The catalogue has {} known bugs, {} limits, {} untested cases and {} tested cases, {automated} of them automated, \
         {for_root} of these for root.",
        count_in(Section::Bugs),
        count_in(Section::Limits),
        count_in(Section::Untested),
        count_in(Section::Tested),
    );

    let mut wrong = Vec::new();
    if !catalogue.lines().any(|line| line == summary) {
        wrong.push(format!("the summary must be: {summary}"));
    }
    if automated < AUTOMATED_MIN {
        wrong.push(format!("{automated} cases are automated, {AUTOMATED_MIN} wanted"));
    }
    wrong
}

/// Returns an error if a tested case has an unknown status, or lacks what its status promises.
fn find_wrong_status(row: &Row<'_>) -> Option<String> {
    if row.section != Section::Tested {
        return None;
    }

    let has_test = row.tests.iter().any(|test| test.contains("::") || test.ends_with(".txt"));
    let has_root_script = row.tests.iter().any(|test| test.starts_with("tests/faults/src/"));
    match row.status {
        AUTOMATED if !has_test => Some("automated by no test".to_owned()),
        AUTOMATED_FOR_ROOT if !has_root_script => Some("no script of root's".to_owned()),
        PARTLY if !row.words.ends_with(')') => Some("no gap in parentheses".to_owned()),
        AUTOMATED | AUTOMATED_FOR_ROOT | PARTLY => None,
        unknown => Some(format!("`{unknown}` is no status of a tested case")),
    }
}

/// `file::test`, a test in that file; or a file.
fn test_or_file_exists(test: &str, text: impl Fn(&str) -> Option<String>) -> bool {
    let Some((file, name)) = test.split_once("::") else { return text(test).is_some() };
    text(file).is_some_and(|content| is_test(&content, name))
}

/// Whether the function of this name has a test's attribute above it, or is one that pytest runs.
fn is_test(content: &str, name: &str) -> bool {
    let is_defined = |keyword| content.contains(&format!("\n{keyword} {name}("));
    if name.starts_with("test_") && (is_defined("def") || is_defined("async def")) {
        return true;
    }

    let lines: Vec<&str> = content.lines().map(str::trim).collect();
    let wanted = [format!("fn {name}("), format!("async fn {name}(")];
    let found = lines.iter().position(|line| wanted.iter().any(|wanted| line.starts_with(wanted)));
    let above = found.map_or(&[][..], |at| &lines[..at]);
    let attributes = above.iter().rev().take_while(|line| line.starts_with("#[") || line.starts_with("//"));
    attributes.into_iter().any(|line| line.starts_with("#[test]") || line.starts_with("#[tokio::test"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SAMPLE_SOURCE: &str = "#[test]\nfn one() {}\n\n#[tokio::test(start_paused = true)]\n// Why.\nasync fn two() {}\n\nfn three() {}\n";

    fn sample_file_text(file: &str) -> Option<String> {
        (file == "a.rs").then(|| SAMPLE_SOURCE.to_owned())
    }

    #[test]
    fn the_fault_catalogue_check_tells_tests_from_other_functions() {
        for (test, there) in [
            ("a.rs::one", true),
            ("a.rs::two", true),
            ("a.rs::three", false),
            ("a.rs::four", false),
            ("b.rs::one", false),
            ("a.rs", true),
            ("b.rs", false),
        ] {
            assert_eq!(test_or_file_exists(test, sample_file_text), there, "{test}");
        }
    }

    /// Returns a catalogue without errors, which has just enough automated cases.
    fn sample_catalogue() -> String {
        let mut catalogue = format!(
            "The catalogue has 1 known bugs, 1 limits, 1 untested cases and {} tested cases, {AUTOMATED_MIN} of them automated, \
             0 of these for root.\n\n\
             ## Known bugs\n\n### Worst\n\n| case | what happens |\n|---|---|\n| B1, B300 | It fails in `wsgi.py`. |\n\n\
             ## Limits\n\n| case | the limit, and why no default prevents it |\n|---|---|\n| L1 | [It](../docs/a.md) is so. |\n\n\
             ## Untested cases\n\n| case | what is not tested |\n|---|---|\n| U1 | No test does it. |\n\n\
             ## Tested cases\n\n| case | what must hold | tests | status |\n|---|---|---|---|\n\
             | T1 | It holds (a gap) | `a.rs` | partly |\n",
            AUTOMATED_MIN + 1
        );
        for number in 1..=AUTOMATED_MIN {
            catalogue += &format!("| P{number} | Words | `a.rs::one`, `a.rs` | automated |\n");
        }
        catalogue
    }

    /// Replaces the first `good` in the sample with `bad`, and asserts that an error has the `words`.
    #[track_caller]
    fn assert_detected(good: &str, bad: &str, words: &str) {
        let wrong = find_catalogue_errors(&sample_catalogue().replacen(good, bad, 1), sample_file_text);
        assert!(wrong.iter().any(|error| error.contains(words)), "{bad}: {wrong:?}");
    }

    #[test]
    fn the_fault_catalogue_check_accepts_a_good_catalogue() {
        assert_eq!(find_catalogue_errors(&sample_catalogue(), sample_file_text), Vec::<String>::new());
    }

    #[test]
    fn the_fault_catalogue_check_detects_planted_missing_tests() {
        assert_detected("a.rs::one", "a.rs::three", "P1: there is no a.rs::three");
        assert_detected("`wsgi.py`", "`src/b.rs::one`", "B1, B300: there is no src/b.rs::one");
        assert_detected("does it", "runs `src/b.rs`", "U1: there is no src/b.rs");
    }

    #[test]
    fn the_fault_catalogue_check_detects_a_planted_limit_that_the_manual_lacks() {
        assert_detected("[It](../docs/a.md)", "It", "L1: no link to the page of the manual");
    }

    #[test]
    fn the_fault_catalogue_check_detects_planted_wrong_statuses() {
        assert_detected("| partly |", "| automated |", "T1: automated by no test");
        assert_detected("| partly |", "| automated (root) |", "T1: no script of root's");
        assert_detected(" (a gap)", "", "T1: no gap in parentheses");
        assert_detected("| partly |", "| open |", "T1: `open` is no status");
        assert_detected("| partly |", "| by hand |", "T1: `by hand` is no status");
    }

    #[test]
    fn the_fault_catalogue_check_detects_planted_duplicate_ids() {
        assert_detected("| P2 |", "| P1 |", "P1: the id is used twice");
        assert_detected("| U1 |", "| B300 |", "B300: the id is used twice");
        assert_detected("| B1,", "| T1,", "T1: the id is used twice");
    }

    #[test]
    fn the_fault_catalogue_check_detects_planted_wrong_counts() {
        for count in [" known bugs", " limits", " untested cases", " tested cases", " of them", " of these"] {
            assert_detected(count, &format!("7{count}"), "the summary must be");
        }
        assert_detected("| automated |", "| partly |", &format!("automated, {AUTOMATED_MIN} wanted"));
    }

    #[test]
    fn the_fault_catalogue_check_detects_planted_malformed_rows() {
        for (good, bad) in [
            ("| P1 |", "| p1 |"),
            ("| P1 |", "| P |"),
            ("| P1 |", "| P1a |"),
            ("| P1 |", "| P1, Q1 |"),
            ("| P1 |", "P1 |"),
            ("| partly |", "| partly"),
            ("| partly |", "| partly | more |"),
            ("| Words |", "|  |"),
            ("`a.rs` | partly", "none | partly"),
            ("`a.rs::one`, `a.rs`", "`a.rs::one`, b.rs"),
            ("does it. |", "does it. | none | open |"),
            ("does it. |", "does it. |\nA second line."),
        ] {
            assert_detected(good, bad, "a malformed row");
        }
    }

    #[test]
    fn the_fault_catalogue_check_detects_planted_misplaced_tables() {
        assert_detected("## Untested cases", "## Wishes", "outside the four sections");
        assert_detected("| what happens |", "| what must hold |", "the head of a table");
        assert_detected("| P2 |", "\n| P2 |", "the head of a table");
    }
}
