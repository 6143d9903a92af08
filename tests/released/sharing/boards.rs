//! A guest of one build gets from the board of a host of the other.

use support::eventually_blocking;

use super::scenarios::{Ending, end};
use crate::workers::{Build, RunningWorker};

const KEY: &str = "color";

/// Each value is on the board before it changes, so a guest that misreads the board answers with the old one.
#[test]
fn a_guest_of_each_build_gets_from_the_board_of_the_other_and_misses_no_write() {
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
            get_until_board_answers(&mut guest, "red");
            write(&["append", KEY, "dish"]);
            get_until_board_answers(&mut guest, "reddish");
            write(&["delete", KEY]);
            get_until_board_answers(&mut guest, "absent");

            // The last host's board says for good that the key is absent.
            end(host, ending);
            host = RunningWorker::open(build, "shared", dir.path());
        }

        write(&["put", KEY, "green"]);
        get_until_board_answers(&mut guest, "green");
    }
}

/// Every get until then must return `wanted` too.
#[track_caller]
fn get_until_board_answers(guest: &mut RunningWorker, wanted: &str) {
    let hits_before = guest.ask("hits");
    eventually_blocking(&format!("{wanted} from the board"), || {
        for _ in 0..4 {
            assert_eq!(guest.ask(&format!("get {KEY}")), wanted);
        }
        guest.ask("hits") != hits_before
    });
}
