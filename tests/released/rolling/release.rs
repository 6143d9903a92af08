//! Finds the programs that `tests/released/build` makes of a release. A missing one fails the test.

use super::cluster::Program;

#[derive(Clone, Copy)]
pub(super) struct Release {
    /// As `tests/released/build` names it.
    pub(super) version: &'static str,
    /// Tells the releases apart, which print the same `--version`.
    pub(super) has_member_command: bool,
}

impl Release {
    /// The command `raftmap`.
    pub(super) fn server(self) -> Program {
        let program = self.find("raftmap");
        let help = program.command().args(["member", "--help"]).output().unwrap();
        assert_eq!(help.status.success(), self.has_member_command, "{program:?} is of another release");
        program
    }

    /// The release's workload in `tests/released/client`.
    pub(super) fn client(self) -> Program {
        self.find("client")
    }

    fn find(self, name: &str) -> Program {
        let target = support::Program::target_dir();
        let folder = target.join("released").join(self.version);
        assert!(
            folder.join("made-of").exists() && folder.join(name).exists(),
            "the programs of release {} are missing from {}: run tests/released/build",
            self.version,
            folder.display()
        );
        Program::at(folder.join(name))
    }
}
