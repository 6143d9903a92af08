//! Parses `bugs.tsv`, which has one bug per line.

use crate::suites::Suite;

const TABLE: &str = include_str!("../bugs.tsv");

/// One line of `bugs.tsv`.
#[derive(Clone, Debug)]
pub(crate) struct Bug {
    /// The bug's number in `RAFTMAP_BUG` and in `bug(…)`.
    pub(crate) number: u32,
    /// The suite that must fail with the bug. `None` if the bug cannot be reintroduced, or if no suite detects it yet.
    pub(crate) suite: Option<Suite>,
    /// How the suite works: `random` (worlds or steps drawn from seeds), `all cases` (every crash point in turn), `schedule` (a
    /// world with one scripted fault, checked against the invariants), `script` (a golden trace) or `unit`.
    pub(crate) kind: String,
    pub(crate) name: String,
    /// The system that shipped the bug.
    pub(crate) source: String,
    /// The location of the switch that enables the bug, or the reason why there is none.
    pub(crate) location: String,
}

pub(crate) fn parse_bug_table() -> Result<Vec<Bug>, String> {
    TABLE.lines().skip(1).map(parse_bug).collect()
}

fn parse_bug(line: &str) -> Result<Bug, String> {
    let fields: Vec<&str> = line.split('\t').collect();
    let [number, suite, seeds, kind, name, source, place] = fields[..] else {
        return Err(format!("bugs.tsv: {} fields instead of 7: {line}", fields.len()));
    };
    Ok(Bug {
        number: number.parse().map_err(|_| format!("bugs.tsv: {number:?} is no number"))?,
        suite: if suite == "-" { None } else { Some(Suite::parse(suite, seeds)?) },
        kind: kind.into(),
        name: name.into(),
        source: source.into(),
        location: place.into(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bug_numbers_are_consecutive() {
        let numbers: Vec<u32> =
            parse_bug_table().map(|bugs| bugs.iter().map(|bug| bug.number).collect()).unwrap_or_default();
        assert_eq!(numbers, (1..=numbers.len() as u32).collect::<Vec<u32>>());
        assert!(numbers.len() >= 137);
    }

    #[test]
    fn a_malformed_line_of_the_bug_table_is_refused() {
        assert!(parse_bug("1\tsim:random_worlds\t9").is_err());
        assert!(parse_bug("1\tsim:random_worlds\tmany\trandom\ta\tb\tc").is_err());
        assert!(parse_bug("1\tnowhere:x\t9\trandom\ta\tb\tc").is_err());
    }
}
