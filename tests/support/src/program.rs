//! The programs under test: the `raftmap` command of this build or of a release, and the examples.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;

use crate::CommandOutput;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Program(PathBuf);

impl Program {
    /// The command of this build.
    pub fn current() -> Self {
        Self(built_programs_dir().join("raftmap"))
    }

    /// A program of `examples/`.
    pub fn example(name: &str) -> Self {
        Self(built_programs_dir().join("examples").join(name))
    }

    pub fn at(path: impl Into<PathBuf>) -> Self {
        Self(path.into())
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    /// A command for this program that inherits no `RAFTMAP_*` settings, and cannot reach the user's own node or its data.
    pub fn command(&self) -> Command {
        let mut command = Command::new(&self.0);
        let variables = std::env::vars_os().map(|(name, _)| name);
        // `RAFTMAP_BUG` is kept, because tests/reintroduced selects a bug with it.
        for name in
            variables.filter(|name| name.to_string_lossy().starts_with("RAFTMAP_") && name != "RAFTMAP_BUG")
        {
            command.env_remove(name);
        }
        let scratch = Self::target_dir().join("tmp");
        command.env("RAFTMAP_DEV_DIR", Self::development_dir()).env("XDG_STATE_HOME", scratch.join("state"));
        command.env("RAFTMAP_ADDRESS", "127.0.0.1:0").env_remove("NOTIFY_SOCKET").stdin(Stdio::null());
        command
    }

    /// The folder in which the tests' programs keep their development identities.
    pub(crate) fn development_dir() -> PathBuf {
        Self::target_dir().join("tmp/development")
    }

    /// Runs the program to its end.
    pub fn run(&self, args: &[&str]) -> CommandOutput {
        CommandOutput::run(self.command().args(args))
    }

    /// Cargo's build directory.
    pub fn target_dir() -> PathBuf {
        profile_dir().parent().unwrap().into()
    }
}

/// The directory of the build profile. The running test's executable is `PROFILE/build/PACKAGE/HASH/out/NAME`.
fn profile_dir() -> PathBuf {
    std::env::current_exe().unwrap().ancestors().nth(5).unwrap().into()
}

/// The directory of the programs, after cargo has brought them up to date. A test cannot depend on another package's binary,
/// so `cargo test --test cli` would otherwise run an old one. After a plain `cargo test` there is nothing to build.
fn built_programs_dir() -> &'static Path {
    static BUILT: OnceLock<PathBuf> = OnceLock::new();
    BUILT.get_or_init(|| {
        // Tests for another processor set this. The build below would replace their programs with this machine's.
        if std::env::var_os("PROGRAMS_ARE_BUILT").is_some() {
            return profile_dir();
        }

        // `--examples` also selects the features of the dev-dependencies, which the test was built with.
        let output = cargo_build().args(["--bins", "--examples"]).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        profile_dir()
    })
}

/// `cargo build` in this repository, with the profile and the build directory of the running test.
pub fn cargo_build() -> Command {
    let dir = profile_dir();
    let profile = dir.file_name().filter(|name| *name != "debug").unwrap_or("dev".as_ref());
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["build", "--quiet", "--profile"]).arg(profile);
    cargo.arg("--target-dir").arg(Program::target_dir());
    // The variables that cargo set for this package would make some build scripts run again.
    for (name, _) in std::env::vars_os() {
        if ["CARGO_PKG_", "CARGO_MANIFEST_"].iter().any(|own| name.to_string_lossy().starts_with(own)) {
            cargo.env_remove(name);
        }
    }
    cargo.current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("../.."));
    cargo
}
