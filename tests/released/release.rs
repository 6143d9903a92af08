//! Finds the programs that `tests/released/build` makes of the last release. A missing one fails the test.

use support::Program;

/// As `tests/released/build` names the release.
pub(crate) const VERSION: &str = "0.9";

/// The command `raftmap`.
pub(crate) fn server() -> Program {
    program("raftmap")
}

/// A program of `tests/released/client`, built with the release's library.
pub(crate) fn program(name: &str) -> Program {
    let folder = Program::target_dir().join("released").join(VERSION);
    assert!(
        folder.join("made-of").exists() && folder.join(name).exists(),
        "the programs of release {VERSION} are missing from {}: run tests/released/build",
        folder.display()
    );
    Program::at(folder.join(name))
}
