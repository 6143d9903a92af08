//! Project rules that the compiler does not enforce: allowed imports, banned constructs, and the length of files.
//! docs/internals/absences.md gives the reasons. The rules' tables are in `rules.rs`, and the violations planted to test them
//! in `planted.rs`.

#![allow(clippy::expect_used, clippy::panic, reason = "a test that cannot go on ends there")]

mod absent;
mod clocks;
mod cycles;
mod faults;
mod figures;
mod guest;
mod messages;
mod pages;
mod platforms;
#[allow(unreachable_pub, dead_code, reason = "the crate `support` exports it")]
#[path = "../support/src/prerequisites.rs"]
mod prerequisites;
mod rules;
mod scan;
mod tiers;
mod versions;

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::sync::OnceLock;

use rules::Source;

fn repository_root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).expect("this package is tests/tidy")
}

/// Every text file of the repository, with its path from the root; and every picture, as if it were empty.
fn repository_files() -> Vec<(String, String)> {
    let root = repository_root();
    let mut found = Vec::new();
    collect_files(root, root, &mut found);
    found.sort();
    found
}

fn collect_files(root: &Path, folder: &Path, found: &mut Vec<(String, String)>) {
    for entry in fs::read_dir(folder).expect("a folder of the repository") {
        let path = entry.expect("an entry of it").path();
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        // Only where such folders belong: one inside the sources is read.
        let outside = folder == root || folder == root.join("fuzz");
        let made = ["target", "corpus", "artifacts", "data", "secrets"].contains(&&*name);
        if name == ".git" || name.ends_with(".jsonl") || outside && made {
            continue;
        }
        if path.is_dir() {
            collect_files(root, &path, found);
        } else if let Some(content) =
            fs::read_to_string(&path).ok().or(name.ends_with(".png").then(String::new))
        {
            let inside = path.strip_prefix(root).expect("below the root");
            found.push((inside.to_string_lossy().into_owned(), content));
        }
    }
}

/// Every Rust file, read once for all tests.
fn sources() -> &'static [Source] {
    static SOURCES: OnceLock<Vec<Source>> = OnceLock::new();
    SOURCES.get_or_init(read_sources)
}

fn read_sources() -> Vec<Source> {
    let files = repository_files();
    let rust = files.iter().filter(|(path, _)| path.ends_with(".rs"));
    let sources: Vec<_> = rust.map(|(path, content)| Source::new(path, content)).collect();
    // A rule over no file holds always.
    for path in
        ["src/raft/mod.rs", "src/kv/mod.rs", "storage/src/os/map.rs", "net/src/tls.rs", "tests/tidy/main.rs"]
    {
        assert!(sources.iter().any(|source| source.path == path), "{path} was not found");
    }
    sources
}

#[track_caller]
fn assert_rule_holds(rule: impl Fn(&Source) -> Vec<String>) {
    assert_no_violations(sources().iter().flat_map(rule).collect());
}

#[track_caller]
fn assert_no_violations(violations: Vec<String>) {
    assert!(violations.is_empty(), "\n{}", violations.join("\n"));
}

#[test]
fn imports_follow_the_allowed_dependencies() {
    assert_rule_holds(rules::find_forbidden_imports);
}

#[test]
fn core_and_map_have_no_clock_file_thread_or_randomness() {
    let manifests = repository_files().into_iter().filter(|(path, _)| path.ends_with("Cargo.toml"));
    let packages: Vec<String> =
        manifests.flat_map(|(_, content)| rules::dependency_names(&content)).collect();
    assert!(packages.iter().any(|package| package == "tokio"), "{packages:?}");
    assert_rule_holds(|source| rules::find_impurities(source, &packages));
    assert_rule_holds(rules::find_missing_clippy_deny);
}

#[test]
fn bincode_and_quic_stay_behind_their_fences() {
    assert_rule_holds(rules::find_restricted_package_uses);
    let manifests = repository_files().into_iter().filter(|(path, _)| path.ends_with("Cargo.toml"));
    assert_no_violations(
        manifests.flat_map(|(path, content)| rules::find_renamed_dependencies(&path, &content)).collect(),
    );
}

#[test]
fn temporary_files_are_persisted_in_one_file_only() {
    assert_rule_holds(rules::find_temp_file_persists);
}

#[test]
fn library_messages_name_no_cli_flag_and_the_cli_maps_each_option_to_a_flag() {
    assert_rule_holds(messages::find_cli_flags_in_library);
    assert_rule_holds(messages::find_quorum_terms_in_private_map);
    let wording = sources().iter().find(|source| source.path == messages::WORDING_FILE).expect("it is there");
    assert_rule_holds(|source| messages::find_options_without_flag(source, wording));
}

#[test]
fn every_public_error_shows_its_message_when_main_returns_it() {
    assert_rule_holds(messages::find_errors_that_debug_without_message);
}

#[test]
fn the_library_makes_descriptors_threads_and_runtimes_in_one_place() {
    assert_rule_holds(guest::find_unguarded_descriptors_and_threads);
}

#[test]
fn the_library_parks_no_thread_of_the_program() {
    assert_rule_holds(guest::find_parked_callers);
}

#[test]
fn no_code_enables_tls_early_data() {
    assert_rule_holds(absent::find_early_data);
}

#[test]
fn no_code_writes_through_a_memory_mapping() {
    assert_rule_holds(absent::find_writable_mmaps);
}

#[test]
fn no_code_reads_the_calendar_date_outside_the_allowed_files() {
    assert_rule_holds(absent::find_wall_clock_uses);
}

#[test]
fn only_the_timed_suite_reads_a_clock() {
    assert_rule_holds(clocks::find_clocks_in_suites);
}

#[test]
fn tests_that_only_linux_has_are_reported_as_skipped_elsewhere() {
    let found: Vec<String> = sources().iter().flat_map(platforms::find_linux_only_tests).collect();
    assert!(found.iter().any(|tests| tests == "tests/offline.rs"), "{found:?}");
    if !cfg!(target_os = "linux") {
        for tests in found {
            prerequisites::report_skipped(&tests, "Linux");
        }
    }
}

/// `.ci/full oldest` builds with the version of the manifest.
#[test]
fn the_manual_names_the_oldest_rust_of_the_manifest() {
    let named = format!("Rust {} ", env!("CARGO_PKG_RUST_VERSION"));
    for page in ["README.md", "docs/learn/install.md", "docs/use/python.md"] {
        let text = fs::read_to_string(repository_root().join(page)).expect(page);
        assert!(text.contains(&named), "{page} does not say `{named}`");
    }
}

/// A change to the product changes the world of a seed. Only a mark shows that the seed still meets its fault.
#[test]
fn no_regression_seed_runs_without_its_mark() {
    let path = "tests/sim/suite/regression_tests.rs";
    let seeds = sources().iter().find(|source| source.path == path).expect("it is there");
    assert_eq!(seeds.line_of_tokens(&["World"]), None, "{path}: use `assert_reaches` on this line");
}

/// The lock file lists a package's dev-dependencies with the others.
#[test]
fn a_unit_test_builds_no_package_that_depends_on_its_library() {
    let mut packages = include_str!("../../Cargo.lock").split("[[package]]");
    let mut own_dependencies = |name: &str| {
        let package = packages.find(|package| package.contains(&format!("name = \"{name}\""))).expect(name);
        Vec::from_iter(
            package.lines().filter_map(|line| line.strip_prefix(" \"raftmap")?.strip_suffix("\",")),
        )
    };
    assert_eq!(own_dependencies("raftmap"), ["-net", "-process", "-storage"]);
    assert_eq!(own_dependencies("raftmap-net"), ["-process"]);
}

/// `cargo clippy --no-default-features` shows that the library builds without it.
#[test]
fn a_program_does_not_build_the_checker() {
    let library = include_str!("../../src/lib.rs");
    assert!(library.contains("#[cfg(feature = \"checker\")]\n#[doc(hidden)]\npub mod check;"));

    let features = include_str!("../../Cargo.toml").split("[features]").nth(1).expect("the features");
    let lines = features.lines().take_while(|line| !line.starts_with('['));
    let enabling = |name: &str| {
        Vec::from_iter(
            lines.clone().filter(|line| line.contains(name)).filter_map(|line| line.split(' ').next()),
        )
    };
    assert_eq!(enabling("\"checker\""), ["cli"]);
}

#[test]
fn no_file_path_is_built_from_network_input() {
    assert_rule_holds(absent::find_file_paths_in_transport);
}

#[test]
fn nothing_from_the_network_is_decompressed() {
    let lock = repository_files()
        .into_iter()
        .find(|(path, _)| path == "Cargo.lock")
        .expect("the packages that are built")
        .1;
    assert!(lock.contains("name = \"bytes\""), "the packages that are built");
    assert_no_violations(absent::find_decompression_dependencies(&lock));
    assert_rule_holds(absent::find_gzip_uses);
}

#[test]
fn no_code_is_unsafe_unfinished_or_an_ignored_test() {
    assert_rule_holds(rules::find_forbidden_keywords);
}

#[test]
fn text_files_are_within_the_line_limit_and_have_no_leftover_markers() {
    assert_no_violations(
        repository_files()
            .iter()
            .flat_map(|(path, content)| rules::find_text_violations(path, content))
            .collect(),
    );
}

/// `tests/reintroduced` puts known bugs into a copy of the sources. Who changes a line that one of them needs
/// hears of it here.
#[test]
fn the_patch_of_reintroduced_bugs_applies_to_the_code() {
    if prerequisites::skips_without("git") {
        return;
    }

    let root = repository_root();
    let mut git = std::process::Command::new("git");
    git.current_dir(root).args(["apply", "--check", "-C1", "tests/reintroduced/switches.patch"]);
    let output = git.output().expect("git");
    let words = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{words}\n`cargo reintroduced --edit` helps to put that right");
}

/// `cargo reintroduced` notices a renamed test too, but only in `.ci/full`.
#[test]
fn the_table_of_reintroduced_bugs_names_only_existing_tests() {
    let tokens = sources().iter().flat_map(|source| &source.tokens);
    let names: BTreeSet<&str> = tokens.filter(|token| !token.literal).map(|token| &*token.text).collect();
    let exists = |part: &&str| names.range(*part..).next().is_some_and(|name| name.starts_with(part));
    let rows = include_str!("../reintroduced/bugs.tsv").lines();
    let filters = rows.filter_map(|row| Some(row.split('\t').nth(1)?.split_once(':')?.1));
    let unknown = filters.flat_map(|filter| filter.split("::")).filter(|name| !exists(name));
    assert_no_violations(
        unknown.map(|name| format!("bugs.tsv: no test's name begins with `{name}`")).collect(),
    );
}

#[test]
fn the_fault_catalogue_names_only_existing_tests() {
    let files = repository_files();
    let text =
        |wanted: &str| files.iter().find(|(path, _)| path == wanted).map(|(_, content)| content.clone());
    let catalogue = text("tests/FAULTS.md").expect("the catalogue");
    assert_no_violations(faults::find_catalogue_errors(&catalogue, text));
}

#[test]
fn paths_and_identifiers_named_in_the_docs_exist() {
    let files = repository_files();
    let page = |wanted: &str| &files.iter().find(|(path, _)| path == wanted).expect("a page").1;
    assert_no_violations(pages::find_broken_links(&files));
    assert_no_violations(pages::find_unknown_names(&files));
    assert_no_violations(pages::find_undocumented_folders(&files, page("ARCHITECTURE.md")));
    assert_no_violations(pages::find_undocumented_suites(&files, page("tests/README.md")));
    assert_no_violations(pages::find_untested_examples(&files));
    assert_no_violations(pages::find_stale_quotes(&files, page("docs/reference/messages.md")));
}

#[test]
fn the_figures_of_the_readme_and_the_manual_are_the_measured_ones() {
    let benchmarks = include_str!("../../docs/learn/benchmarks.md");
    assert_no_violations(figures::find_stale_figures(include_str!("../../README.md"), benchmarks));
    assert_no_violations(figures::find_stale_rows(benchmarks, include_str!("../../benches/README.md")));
}

#[test]
fn every_suite_runs_in_a_ci_tier() {
    assert_no_violations(tiers::find_suites_without_tier(&repository_files()));
    assert_no_violations(tiers::find_scripts_without_tier(&repository_files()));
}

/// A released version keeps its number for good, so the manifest has the one that the changelog is still adding to.
#[test]
fn the_package_version_matches_the_unreleased_changelog_entry_and_the_readme() {
    let version = env!("CARGO_PKG_VERSION");
    let mut headings =
        include_str!("../../CHANGELOG.md").lines().filter_map(|line| line.strip_prefix("## ["));
    assert_eq!(headings.next().and_then(|heading| Some(heading.split_once(']')?.0)), Some(version));
    assert!(headings.all(|heading| !heading.starts_with(version)), "{version} was released already");
    assert!(include_str!("../../README.md").contains(&format!("version {version}")), "README names another");
}
