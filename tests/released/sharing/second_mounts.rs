//! Processes of the release and of this build reach one directory through two mounts that pass on no lock. Only the writer's token
//! keeps them apart.

use support::{TIMEOUT, Volume};

use super::scenarios::{Ending, end};
use crate::client::worker::Worker;
use crate::release;
use crate::workers::{Build, RunningWorker};

/// The release writes through one mount, and is killed or closes. This build then writes through the other mount. Python gives
/// each writer a process of its own, whose kill leaves the token held.
#[test]
fn the_token_of_each_build_keeps_the_other_out_and_passes_to_this_build() {
    for ending in [Ending::Kill, Ending::Close] {
        let volume = Volume::mount_twice(&[]);
        let mount_of = |build| &volume.mounts[usize::from(build == Build::Current)];

        for (turn, build) in (1..).zip(Build::BOTH) {
            let writer = RunningWorker::open_in_python(build, mount_of(build));
            let other_path = mount_of(build.other()).to_str().unwrap();
            let refusal = match build.other() {
                Build::Released => {
                    release::program("worker").run(&["unshared", other_path]).expect_code(1).stderr
                }
                Build::Current => format!("{:?}", Worker::open(&["unshared", other_path]).err()),
            };
            assert!(refusal.contains("InUse"), "beside {build:?}: {refusal}");

            let own_path = mount_of(build).to_str().unwrap();
            let add = build.command().run(&[
                "add",
                "turns",
                "1",
                "--json",
                "--dir",
                own_path,
                "--timeout",
                TIMEOUT,
            ]);
            assert_eq!(add.expect_code(0).json()["sum"], turn, "{build:?}");
            end(writer, ending);
        }
    }
}
