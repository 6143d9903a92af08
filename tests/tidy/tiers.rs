//! No suite is lost between the tiers: one that `cargo test` leaves out is run by `.ci/run` or `.ci/full`.

type File = (String, String);

/// The examples of the docs, as the name of a suite.
const DOC: &str = "--doc";

/// The suites with `test = false` that no command of the two scripts names.
pub(crate) fn left_out(files: &[File]) -> Vec<String> {
    let scripts = files.iter().filter(|(path, _)| path == ".ci/run" || path == ".ci/full");
    let lines = scripts.flat_map(|(_, script)| script.lines());
    let run: Vec<&str> = lines.filter(|line| runs_tests(line)).flat_map(suites_named).collect();
    let manifests = files.iter().filter(|(path, _)| path.ends_with("Cargo.toml"));
    let suites = manifests.flat_map(|(_, manifest)| not_by_default(manifest));
    suites.filter(|name| !run.contains(name)).map(|name| format!("no tier runs the suite `{name}`")).collect()
}

/// A comment runs nothing, and neither does a line that only builds or lints.
fn runs_tests(line: &str) -> bool {
    line.trim_start().starts_with("tests ")
}

fn suites_named(line: &str) -> impl Iterator<Item = &str> {
    let named = line.split("--test ").skip(1).filter_map(|rest| rest.split_whitespace().next());
    named.chain(line.contains(" --doc").then_some(DOC))
}

fn not_by_default(manifest: &str) -> impl Iterator<Item = &str> {
    let tables = manifest.split("\n[").filter(|table| table.starts_with("[test]]"));
    let left_out = tables.filter(|table| table.lines().any(|line| line == "test = false"));
    let named = left_out.filter_map(|table| table.split_once("name = \"")?.1.split('"').next());
    named.chain(manifest.contains("\ndoctest = false").then_some(DOC))
}

#[test]
fn a_planted_suite_without_a_tier_is_found() {
    let manifest = "\n[[test]]\nname = \"a\"\n\n[[test]]\nname = \"b\"\ntest = false\n\n[[bin]]\nname = \"c\"\ntest = false\n";
    let check = |script: &str| {
        left_out(&[("Cargo.toml".into(), manifest.into()), (".ci/run".into(), script.into())]).len()
    };
    assert_eq!(check("    tests \"b\" cargo slow --test x --test b"), 0);
    assert_eq!(check("tests \"b\" cargo slow --test bb"), 1);
    assert_eq!(check("# tests cargo slow --test b\nstep \"build\" cargo slow --no-run --test b"), 1);
}
