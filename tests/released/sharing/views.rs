//! A guest of one build reads from a host of the other, although neither knows the other's shared memory.

use super::scenarios::{Ending, end};
use crate::workers::{Build, RunningWorker};

const KEY: &str = "color";

#[test]
fn a_guest_of_each_build_misses_no_write_at_a_host_of_the_other() {
    for build in Build::BOTH {
        let dir = tempfile::tempdir().unwrap();
        let write = |args: &[&str]| {
            let place = ["--dir", dir.path().to_str().unwrap(), "--timeout", support::TIMEOUT];
            build.command().run(&[args, &place].concat()).expect_code(0);
        };
        let mut host = RunningWorker::open(build, "shared", dir.path());
        let mut guest = RunningWorker::open(build.other(), "guest", dir.path());

        for ending in [Ending::Kill, Ending::Close] {
            write(&["put", KEY, "red"]);
            get_often(&mut guest, "red");
            write(&["append", KEY, "dish"]);
            get_often(&mut guest, "reddish");
            write(&["delete", KEY]);
            get_often(&mut guest, "absent");

            end(host, ending);
            host = RunningWorker::open(build, "shared", dir.path());
        }

        write(&["put", KEY, "green"]);
        get_often(&mut guest, "green");
    }
}

/// So many gets make a guest ask for a view.
#[track_caller]
fn get_often(guest: &mut RunningWorker, wanted: &str) {
    for _ in 0..40 {
        assert_eq!(guest.ask(&format!("get {KEY}")), wanted);
    }
}
