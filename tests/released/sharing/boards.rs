//! A guest of one build gets from the board of a host of the other, for a release since 0.7.0.

use support::eventually_blocking;

use super::scenarios::{Ending, end};
use crate::release::Release;
use crate::workers::{Build, RunningWorker};

const KEY: &str = "color";

/// Each value is on the board before it changes, so a guest that misreads the board answers with the old one.
pub(super) fn read_board_of_other_build(release: Release) {
    for build in Build::both(release) {
        let dir = tempfile::tempdir().unwrap();
        let write = |args: &[&str]| {
            let place = ["--dir", dir.path().to_str().unwrap(), "--timeout", support::TIMEOUT];
            build.command().run(&[args, &place].concat()).expect_code(0);
        };
        let mut host = RunningWorker::open(build, "shared", dir.path());
        let mut guest = RunningWorker::open(build.other(release), "guest", dir.path());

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
