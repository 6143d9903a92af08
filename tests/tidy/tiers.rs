//! No suite is lost between the tiers: one that `cargo test` leaves out is run by `.ci/run` or `.ci/full`.

type File = (String, String);

/// The examples of the docs, as the name of a suite.
const DOC_TESTS: &str = "--doc";

/// Packages of tools whose libraries are tested from outside: no tier runs unit tests of theirs.
const WITHOUT_UNIT_TESTS: &[&str] = &["tests/sim/src/", "tests/fuzz/src/", "tests/support/src/"];

/// The tests that `cargo test` leaves out and no command of the two scripts names.
pub(crate) fn find_suites_without_tier(files: &[File]) -> Vec<String> {
    let scripts = files.iter().filter(|(path, _)| path == ".ci/run" || path == ".ci/full");
    let lines = scripts.flat_map(|(_, script)| script.lines());
    let run: Vec<&str> = lines.filter(|line| runs_tests(line)).flat_map(suites_named).collect();
    let manifests = files.iter().filter(|(path, _)| path.ends_with("Cargo.toml"));
    let suites = manifests.flat_map(|(_, manifest)| suites_outside_cargo_test(manifest));
    let tools =
        files.iter().filter(|(path, _)| WITHOUT_UNIT_TESTS.iter().any(|place| path.starts_with(place)));
    let units = tools.filter(|(_, code)| code.contains("#[test]")).map(|(path, _)| path.as_str());
    let lost = suites.filter(|name| !run.contains(name)).chain(units);
    lost.map(|name| format!("no tier runs the tests of `{name}`")).collect()
}

/// The scripts `.ci/NAME` and `tests/**/run` that no step of the two tiers runs.
pub(crate) fn find_scripts_without_tier(files: &[File]) -> Vec<String> {
    let tiers = files.iter().filter(|(path, _)| path == ".ci/run" || path == ".ci/full");
    let lines = Vec::from_iter(tiers.flat_map(|(_, script)| script.lines()).map(str::trim_start));
    let is_run = |path: &str| {
        let runs = |line: &&str| line.starts_with("step ") && !line.contains("shellcheck");
        let tool = path.strip_prefix("tests/external/").and_then(|rest| rest.strip_suffix("/run"));
        lines.iter().copied().filter(runs).any(|line| line.split(' ').any(|word| word == path))
            || tool.is_some_and(|tool| lines.contains(&format!("{tool}() {{ with_tools {tool}; }}").as_str()))
    };
    let is_script = |path: &str| {
        let is_part = path
            .strip_prefix(".ci/")
            .is_some_and(|name| !["run", "full", "steps", "toolchains"].contains(&name));
        is_part || path.starts_with("tests/") && path.ends_with("/run")
    };
    let lost = files.iter().map(|(path, _)| path).filter(|path| is_script(path) && !is_run(path));
    lost.map(|path| format!("no tier runs `{path}`")).collect()
}

/// A comment runs nothing, and neither does a line that only builds or lints.
fn runs_tests(line: &str) -> bool {
    line.trim_start().starts_with("tests ")
}

fn suites_named(line: &str) -> impl Iterator<Item = &str> {
    let rests = ["--test ", "--example "].into_iter().flat_map(|option| line.split(option).skip(1));
    let named = rests.filter_map(|rest| rest.split_whitespace().next());
    named.chain(line.contains(" --doc").then_some(DOC_TESTS))
}

fn suites_outside_cargo_test(manifest: &str) -> impl Iterator<Item = &str> {
    let has =
        |table: &str, kind, setting| table.starts_with(kind) && table.lines().any(|line| line == setting);
    // The examples with tests are the programs of the tools, which are no default members of the workspace.
    let left_out = manifest.split("\n[").filter(move |table| {
        has(table, "[test]]", "test = false") || has(table, "[example]]", "test = true")
    });
    let named = left_out.filter_map(|table| table.split_once("name = \"")?.1.split('"').next());
    named.chain(manifest.contains("\ndoctest = false").then_some(DOC_TESTS))
}

#[test]
fn a_planted_suite_without_a_tier_is_found() {
    let manifest = "\n[[test]]\nname = \"a\"\n\n[[test]]\nname = \"b\"\ntest = false\n\n[[bin]]\nname = \"c\"\ntest = false\n";
    let check = |script: &str| {
        find_suites_without_tier(&[("Cargo.toml".into(), manifest.into()), (".ci/run".into(), script.into())])
            .len()
    };
    assert_eq!(check("    tests \"b\" cargo slow --test x --test b"), 0);
    assert_eq!(check("tests \"b\" cargo slow --test bb"), 1);
    assert_eq!(check("# tests cargo slow --test b\nstep \"build\" cargo slow --no-run --test b"), 1);
}

#[test]
fn planted_tests_of_tools_and_docs_without_a_tier_are_found() {
    let check = |path: &str, text: &str| find_suites_without_tier(&[(path.into(), text.into())]).len();
    assert_eq!(check("tests/sim/src/a.rs", "#[test]"), 1);
    assert_eq!(check("Cargo.toml", "\n[[example]]\nname = \"a\"\ntest = true\n"), 1);
    assert_eq!(check("Cargo.toml", "\n[lib]\ndoctest = false\n"), 1);
}

#[test]
fn a_planted_script_without_a_tier_is_found() {
    let check = |script: &str| {
        let files = [(".ci/full", script), (".ci/miri", ""), ("tests/external/deploy/run", "")];
        find_scripts_without_tier(&files.map(|(path, text)| (path.into(), text.into()))).len()
    };
    assert_eq!(check("step \"Miri\" .ci/miri\ndeploy() { with_tools deploy; }"), 0);
    assert_eq!(check("step \"shellcheck\" shellcheck .ci/miri\n# step tests/external/deploy/run"), 2);
}
