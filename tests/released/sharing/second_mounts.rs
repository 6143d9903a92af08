//! Processes of the release and of this build reach one directory through two mounts that pass on no lock. Only the writer's token
//! keeps them apart.

use support::{TIMEOUT, Volume};

use super::scenarios::{Ending, end};
use crate::client::worker::Worker;
use crate::release;
use crate::workers::{Build, RunningWorker};

/// The builds write in turn, each through its own mount, so each of them is killed once, and closes once. Python gives the writer
/// of this build a process of its own, whose kill leaves the token held.
#[test]
fn the_token_of_each_build_keeps_the_other_out_and_passes_to_it() {
    let volume = Volume::mount_twice(&[]);
    let mount_of = |build| &volume.mounts[usize::from(build == Build::Current)];
    let mut build = Build::Released;
    let mut writer = RunningWorker::open_in_python(build, mount_of(build));

    // The last turn shows that the writes have outlasted the second close.
    for (turn, ending) in (1..).zip([Ending::Kill, Ending::Kill, Ending::Close, Ending::Close, Ending::Close])
    {
        let other = build.other();
        let other_path = mount_of(other).to_str().unwrap();
        let refusal = match other {
            Build::Released => {
                release::program("worker").run(&["unshared", other_path]).expect_code(1).stderr
            }
            Build::Current => format!("{:?}", Worker::open(&["unshared", other_path]).err()),
        };
        assert!(refusal.contains("InUse"), "beside {build:?}: {refusal}");

        let own_path = mount_of(build).to_str().unwrap();
        let add =
            build.command().run(&["add", "turns", "1", "--json", "--dir", own_path, "--timeout", TIMEOUT]);
        assert_eq!(add.expect_code(0).json()["sum"], turn, "{build:?}");

        end(writer, ending);
        build = other;
        writer = RunningWorker::open_in_python(build, mount_of(build));
    }
}
