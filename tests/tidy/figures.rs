//! The README's figures are rounded ratios of docs/learn/benchmarks.md, whose rows are those of benches/README.md.

/// A figure of the README, and the row that it comes from.
struct Figure {
    /// The words after the number in the README.
    claim: &'static str,
    /// The row's first cell.
    row: &'static str,
    /// The other system, as the row names it.
    beside: &'static str,
}

const FIGURES: &[Figure] = &[
    Figure { claim: " times as many durable writes", row: "puts from 256 clients", beside: "etcd" },
    Figure { claim: " of etcd's time", row: "time of one put", beside: "etcd" },
];

/// The figures that the README lacks, or that differ from their ratio at the README's precision.
pub(crate) fn find_stale_figures(readme: &str, benchmarks: &str) -> Vec<String> {
    let mut wrong = Vec::new();
    for figure in FIGURES {
        let claim = figure.claim;
        let Some(stated) = stated_number(readme, figure) else {
            wrong.push(format!("README.md does not say `N{claim}`"));
            continue;
        };
        let Some(ratio) = measured_ratio(benchmarks, figure) else {
            wrong.push(format!(
                "docs/learn/benchmarks.md has no row `{}` beside {}",
                figure.row, figure.beside
            ));
            continue;
        };
        let decimals = stated.split_once('.').map_or(0, |(_, fraction)| fraction.len());
        if stated != format!("{ratio:.decimals$}") {
            wrong.push(format!("README.md says `{stated}{claim}`, and docs/learn/benchmarks.md {ratio}"));
        }
    }
    wrong
}

/// The README sets each figure in bold, from its number on.
fn stated_number<'a>(readme: &'a str, figure: &Figure) -> Option<&'a str> {
    let (before, _) = readme.split_once(figure.claim)?;
    before.rsplit("**").next()
}

/// The ratio begins the last cell that has a range.
fn measured_ratio(benchmarks: &str, figure: &Figure) -> Option<f64> {
    let start = format!("| {} |", figure.row);
    let row = benchmarks.lines().find(|line| line.starts_with(&start) && line.contains(figure.beside))?;
    let cell = row.rsplit('|').find(|cell| cell.contains(" to "))?;
    cell.split_whitespace().next()?.parse().ok()
}

/// The rows that the manual quotes and the full tables lack.
pub(crate) fn find_stale_rows(benchmarks: &str, tables: &str) -> Vec<String> {
    let rows = benchmarks.lines().filter(|line| line.starts_with('|'));
    let stale = rows.filter(|row| !tables.lines().any(|line| line == *row));
    stale.map(|row| format!("benches/README.md lacks this row of docs/learn/benchmarks.md: {row}")).collect()
}
