//! The suites judge outcomes, never time: they read no clock and wait only through `tests/support`.

use super::rules::Source;

const CLOCK_NAMES: &[&str] = &["Instant", "elapsed", "sleep", "sleep_until", "timeout_at"];
const CLOCK_PATHS: &[&str] = &["tokio::time::timeout", "tokio::time::interval"];
/// Default election timeouts and deadlines, and ports that another process may take. The releases' programs must name these.
const PUBLIC_HELPERS: &[&str] = &["raftmap::local_cluster", "raftmap::free_addresses"];
const RELEASES_PROGRAMS: &str = "tests/released/face/";

const EXEMPT: &[&str] = &[
    "tests/support/",
    "tests/timed/",
    // Its tables name what they forbid.
    "tests/tidy/",
    // Programs, not suites.
    "tests/faults/",
    "tests/reintroduced/",
    "tests/sim/src/",
    // Compiled against the releases, which have no support crate.
    "tests/released/client/",
];

pub(crate) fn find_clocks_in_suites(source: &Source) -> Vec<String> {
    if !source.path.starts_with("tests/") || EXEMPT.iter().any(|place| source.path.starts_with(place)) {
        return Vec::new();
    }
    let words =
        source.tokens.iter().filter(|token| !token.literal && CLOCK_NAMES.contains(&token.text.as_str()));
    let helpers = if source.path.starts_with(RELEASES_PROGRAMS) { &[] } else { PUBLIC_HELPERS };
    let paths = source
        .paths
        .iter()
        .filter(|path| CLOCK_PATHS.iter().chain(helpers).any(|banned| path.is_below(banned)));
    let found = words.map(|token| (token.line, &token.text)).chain(paths.map(|path| (path.line, &path.name)));
    let advice = "use tests/support, or move the test to tests/timed";
    found.map(|(line, what)| format!("{}:{line}: `{what}`: {advice}", source.path)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::tests::{assert_flagged, assert_not_flagged};

    #[test]
    fn the_clock_rule_detects_planted_clock_reads() {
        for code in [
            "use std::time::Instant;",
            "fn f() { thread::sleep(SECOND) }",
            "begun.elapsed()",
            "use tokio::time::timeout;",
        ] {
            assert_flagged(find_clocks_in_suites, "tests/slow/members.rs", code);
            assert_not_flagged(find_clocks_in_suites, "tests/timed/members.rs", code);
        }
        assert_flagged(find_clocks_in_suites, "tests/cluster/init.rs", "use raftmap::local_cluster;");
        assert_not_flagged(
            find_clocks_in_suites,
            "tests/slow/members.rs",
            "fn f(timeout: &str) { run(\"sleep 1\") } // Instant",
        );
    }
}
