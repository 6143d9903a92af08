//! Finds the programs that `tests/released/build` makes of a release. A missing one fails the test.

use support::Program;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Release {
    /// As `tests/released/build` names it.
    version: &'static str,
    /// The newest subcommand that it has, and the first one of the next release. 0.1.0 and 0.2.0 print the same `--version`.
    subcommands: (&'static str, Option<&'static str>),
    /// The highest cluster version that it supports.
    pub(crate) protocol: u32,
}

pub(crate) const V0_1: Release =
    Release { version: "0.1", subcommands: ("put", Some("member")), protocol: 1 };
pub(crate) const V0_2: Release =
    Release { version: "0.2", subcommands: ("member", Some("init")), protocol: 2 };
pub(crate) const V0_3: Release = Release { version: "0.3", subcommands: ("init", None), protocol: 3 };
pub(crate) const V0_4: Release = Release { version: "0.4", subcommands: ("init", None), protocol: 4 };
pub(crate) const V0_5: Release = Release { version: "0.5", subcommands: ("init", None), protocol: 5 };
pub(crate) const V0_6: Release = Release { version: "0.6", subcommands: ("init", None), protocol: 5 };
pub(crate) const V0_7: Release = Release { version: "0.7", subcommands: ("init", None), protocol: 6 };

impl Release {
    /// The name of its folder in `fixtures`.
    pub(crate) fn fixture(self) -> String {
        format!("v{}", self.version.replace('.', "_"))
    }

    /// The command `raftmap`.
    pub(crate) fn server(self) -> Program {
        let (program, (own, later)) = (self.program("raftmap"), self.subcommands);
        let has = |subcommand| program.run(&[subcommand, "--help"]).code == Some(0);
        let printed = format!("raftmap {}.0\n", if later.is_some() { "0.1" } else { self.version });
        assert!(has(own) && !later.is_some_and(has), "{program:?} is of another release");
        assert_eq!(program.run(&["--version"]).stdout_text(), printed);
        program
    }

    /// The newest of the workers that it has, for a release since 0.5.0.
    pub(crate) fn worker(self) -> Program {
        self.program(if [V0_5, V0_6].contains(&self) { "worker_v0_5" } else { "worker_v0_7" })
    }

    /// A program of `tests/released/client`, built with the release's library.
    pub(crate) fn program(self, name: &str) -> Program {
        let folder = Program::target_dir().join("released").join(self.version);
        assert!(
            folder.join("made-of").exists() && folder.join(name).exists(),
            "the programs of release {} are missing from {}: run tests/released/build",
            self.version,
            folder.display()
        );
        Program::at(folder.join(name))
    }
}
