//! Building and running suites. A suite is a test binary of this workspace, a test filter, and a number of seeds.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde_json::Value;

/// A test binary.
struct Binary {
    /// The binary's name in bugs.tsv.
    name: &'static str,
    package: &'static str,
    /// The test target, or `None` for the library's unit tests.
    test: Option<&'static str>,
}

const fn binary(name: &'static str, package: &'static str, test: Option<&'static str>) -> Binary {
    Binary { name, package, test }
}

const BINARIES: &[Binary] = &[
    binary("lib", "raftmap", None),
    binary("sim", "raftmap-tests", Some("sim")),
    binary("cluster", "raftmap-tests", Some("cluster")),
    binary("embedding", "raftmap-tests", Some("embedding")),
    binary("cli", "raftmap-tests", Some("cli")),
    binary("slow", "raftmap-tests", Some("slow")),
    binary("storage", "raftmap-storage", None),
    binary("crash", "raftmap-storage", Some("crash")),
    binary("wire", "raftmap-tests", Some("wire")),
];

/// The build profile, with which simulations run several times as fast and keep their debug assertions.
const PROFILE: [(&str, &str); 3] =
    [("CARGO_PROFILE_DEV_OPT_LEVEL", "1"), ("CARGO_PROFILE_DEV_DEBUG", "0"), ("CARGO_INCREMENTAL", "0")];

fn find_binary(name: &str) -> Result<&'static Binary, String> {
    BINARIES.iter().find(|binary| binary.name == name).ok_or_else(|| format!("there is no suite {name:?}"))
}

/// The tests of one binary that match a filter.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Suite {
    binary: &'static str,
    filter: String,
    /// The number of seeds, or `None` for the suite's default.
    pub(crate) seeds: Option<u64>,
}

impl Suite {
    /// Parses a `name` of the form `binary` or `binary:filter`. `seeds` is a number, or `-` for the suite's default.
    pub(crate) fn parse(name: &str, seeds: &str) -> Result<Self, String> {
        let (binary, filter) = name.split_once(':').unwrap_or((name, ""));
        let binary = find_binary(binary)?.name;
        let seeds = match seeds {
            "-" => None,
            seeds => Some(seeds.parse().map_err(|_| format!("{seeds:?} is no number of seeds"))?),
        };
        Ok(Self { binary, filter: filter.into(), seeds })
    }

    pub(crate) fn describe(&self) -> String {
        let colon = if self.filter.is_empty() { "" } else { ":" };
        let seeds = self.seeds.map(|seeds| format!(", {seeds} seeds")).unwrap_or_default();
        format!("{}{colon}{}{seeds}", self.binary, self.filter)
    }
}

/// Each suite once, with the most seeds that any bug gives it.
pub(crate) fn distinct_with_most_seeds(suites: &[&Suite]) -> Vec<Suite> {
    let mut largest = BTreeMap::new();
    for suite in suites {
        let seeds = largest.entry((suite.binary, suite.filter.clone())).or_insert(suite.seeds);
        *seeds = (*seeds).max(suite.seeds);
    }
    largest.into_iter().map(|((binary, filter), seeds)| Suite { binary, filter, seeds }).collect()
}

/// The test binaries, built from the patched tree.
pub(crate) struct BuiltSuites {
    built: Executables,
    /// The directory for the output of each run.
    pub(crate) logs: PathBuf,
}

impl BuiltSuites {
    pub(crate) fn build(tree: &Path, target: &Path, wanted: &[&Suite]) -> Result<Self, String> {
        let binaries =
            BINARIES.iter().filter(|binary| wanted.iter().any(|suite| suite.binary == binary.name));
        let built = build(tree, target, &binaries.collect::<Vec<_>>())?;
        let logs = target.join("logs");
        std::fs::create_dir_all(&logs).map_err(|error| format!("cannot make {}: {error}", logs.display()))?;
        Ok(Self { built, logs })
    }

    /// The command that runs `suite`.
    pub(crate) fn command(&self, suite: &Suite) -> Result<Command, String> {
        let (executable, folder) =
            self.built.get(suite.binary).ok_or_else(|| format!("{} was not built", suite.binary))?;
        let mut command = Command::new(executable);
        command.current_dir(folder).arg(&suite.filter).env_remove("RAFTMAP_SEED").env_remove("RAFTMAP_SEEDS");
        // Some suites run cargo to build the `raftmap` command, and that build must use the same profile.
        command.envs(PROFILE);
        command.envs(suite.seeds.map(|seeds| ("RAFTMAP_SEEDS", seeds.to_string())));
        Ok(command)
    }
}

/// For each binary's name, its executable and its working directory.
type Executables = BTreeMap<&'static str, (PathBuf, PathBuf)>;

/// Type-checks the libraries of a tree, reusing the dependencies in the product's `target`.
pub(crate) fn type_check_tree(tree: &Path, target: &Path) -> Result<(), String> {
    let args = ["check", "--locked", "--workspace", "--all-features", "--lib"];
    // Cargo identifies packages by their path within the workspace, so the copy would share the product's build artifacts. A
    // compiler wrapper, even one that does nothing, gives the workspace's packages separate artifacts.
    let checked = cargo(tree, target).args(args).env("RUSTC_WORKSPACE_WRAPPER", "env").status();
    let checked = checked.map_err(|error| format!("cannot run cargo: {error}"))?;
    if checked.success() { Ok(()) } else { Err("the known bugs do not compile".into()) }
}

fn cargo(tree: &Path, target: &Path) -> Command {
    let mut cargo = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    // The variables that cargo set for this package would make some build scripts run again.
    for (name, _) in std::env::vars_os() {
        if ["CARGO_PKG_", "CARGO_MANIFEST_"].iter().any(|own| name.to_string_lossy().starts_with(own)) {
            cargo.env_remove(name);
        }
    }
    cargo.current_dir(tree).env("CARGO_TARGET_DIR", target);
    cargo
}

/// Builds `binaries` with one cargo command, and returns the executable and the working directory of each.
fn build(tree: &Path, target: &Path, binaries: &[&'static Binary]) -> Result<Executables, String> {
    let mut args = vec!["test", "--no-run", "--message-format=json-render-diagnostics"];
    args.extend(binaries.iter().any(|binary| binary.test.is_none()).then_some("--lib"));
    args.extend(binaries.iter().filter_map(|binary| binary.test).flat_map(|test| ["--test", test]));
    let output = cargo(tree, target)
        .args(args)
        .envs(PROFILE)
        .stderr(Stdio::inherit())
        .output()
        .map_err(|error| format!("cannot run cargo: {error}"))?;
    if !output.status.success() {
        return Err("the suites do not build".into());
    }
    let messages = String::from_utf8_lossy(&output.stdout);
    let artifacts: Vec<Value> = messages.lines().filter_map(|line| serde_json::from_str(line).ok()).collect();
    let built = |binary: &&'static Binary| {
        let found = artifacts.iter().find_map(|artifact| executable(artifact, binary));
        found.map(|found| (binary.name, found)).ok_or_else(|| format!("cargo built no {}", binary.name))
    };
    binaries.iter().map(built).collect()
}

/// The executable and the working directory of cargo's `artifact`, if that artifact is `binary`.
fn executable(artifact: &Value, binary: &Binary) -> Option<(PathBuf, PathBuf)> {
    let target = &artifact["target"];
    let kind = if binary.test.is_some() { "test" } else { "lib" };
    let name = binary.test.map_or_else(|| binary.package.replace('-', "_"), str::to_owned);
    if artifact["profile"]["test"] != true || target["kind"][0] != kind || target["name"] != name.as_str() {
        return None;
    }
    let folder = Path::new(artifact["manifest_path"].as_str()?).parent()?.to_path_buf();
    Some((PathBuf::from(artifact["executable"].as_str()?), folder))
}
