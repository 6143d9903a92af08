//! The engine knows one version of its data. What tells old data from new stays in `src/migrate`, and in the decoder of each format.

use super::rules::{Source, is_within};

const PRODUCT_DIRS: &[&str] = &["src", "python/src"];

/// Names that tell versions apart, each with the decoder that may use it beside `src/migrate`.
const VERSION_NAMES: &[(&[&str], &str)] = &[
    (&["earlier_format"], ""),
    (&["read_earlier_format"], ""),
    (&["TableFormat"], ""),
    (&["without_keeping_pairs"], "src/kv/snapshot"),
    (&["has_ttls_in_tables"], "src/kv/snapshot"),
    (&["cluster_version"], "src/raft/membership/configuration/bytes.rs"),
    (&["Version", "::"], ""),
];

fn find_version_checks(source: &Source) -> Vec<String> {
    let is_product = PRODUCT_DIRS.iter().any(|dir| is_within(&source.path, dir));
    if !is_product || is_within(&source.path, "src/migrate") {
        return Vec::new();
    }

    let forbidden = VERSION_NAMES.iter().filter(|(_, decoder)| !is_within(&source.path, decoder));
    let found = forbidden.filter_map(|(words, _)| Some((source.line_of_tokens(words)?, words.concat())));
    found.map(|(line, name)| source.violation_at(line, &format!("`{name}` belongs in src/migrate"))).collect()
}

#[test]
fn only_the_migration_tells_versions_of_data_apart() {
    crate::assert_rule_holds(find_version_checks);
}

#[test]
fn the_version_rule_detects_planted_checks() {
    let count = |path: &str, code: &str| find_version_checks(&Source::new(path, code)).len();
    for check in [
        "it.cluster_version < 7",
        "it >= Version::V5",
        "it.format() == TableFormat::First",
        "wal.earlier_format()",
    ] {
        let code = format!("fn f() {{ {check} }}");
        assert_eq!((count("src/replica/a.rs", &code), count("src/migrate/a.rs", &code)), (1, 0), "{check}");
    }
}
