//! The suites judge outcomes, never time: they read no clock and wait only through `tests/support`.

use super::rules::Source;

/// A clock, a sleep, a timeout, and a cluster with the default election timeouts and deadlines.
const WORDS: &[&str] = &["Instant", "elapsed", "sleep", "sleep_until", "timeout_at", "local_cluster"];
const PATHS: &[&str] = &["tokio::time::timeout", "tokio::time::interval", "raftmap::free_addresses"];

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

pub(crate) fn in_suites(source: &Source) -> Vec<String> {
    if !source.path.starts_with("tests/") || EXEMPT.iter().any(|place| source.path.starts_with(place)) {
        return Vec::new();
    }
    let words = source.tokens.iter().filter(|token| !token.literal && WORDS.contains(&token.text.as_str()));
    let paths = source.paths.iter().filter(|path| PATHS.iter().any(|banned| path.is_below(banned)));
    let found = words.map(|token| (token.line, &token.text)).chain(paths.map(|path| (path.line, &path.name)));
    let advice = "use tests/support, or move the test to tests/timed";
    found.map(|(line, what)| format!("{}:{line}: `{what}`: {advice}", source.path)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::tests::{green, red};

    #[test]
    fn planted_clocks_are_found() {
        for code in [
            "use std::time::Instant;",
            "fn f() { thread::sleep(SECOND) }",
            "begun.elapsed()",
            "use tokio::time::timeout;",
        ] {
            red(in_suites, "tests/slow/members.rs", code);
            green(in_suites, "tests/timed/members.rs", code);
        }
        green(in_suites, "tests/slow/members.rs", "fn f(timeout: &str) { run(\"sleep 1\") } // Instant");
    }
}
