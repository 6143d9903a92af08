//! The task timeout of `raftmap mapreduce`.

#[path = "../../cli/mapreduce/place.rs"]
#[allow(dead_code, reason = "tests/cli and tests/slow use the rest")]
mod place;
#[path = "../../cli/mapreduce/sequential.rs"]
mod sequential;

use self::place::{Job, all_done, shared, until};

/// One command takes three task timeouts, and the first attempt at another one hangs.
#[test]
fn a_live_worker_keeps_its_task_until_the_task_times_out() {
    let map = format!(
        "echo $RAFTMAP_FILE >> maps
        [ $RAFTMAP_FILE != pg-2.txt ] || sleep 1.5
        [ $RAFTMAP_FILE != pg-3.txt ] || [ $(grep -c pg-3 maps) -ge 2 ] || {{ {}; }}",
        until("never")
    );
    let mut job = Job::new("live", map, "cat");
    job.task_timeout = "500ms";
    all_done(job.start(shared(), 3));
    let maps = job.lines("maps");
    assert_eq!((maps.iter().filter(|file| *file == "pg-3.txt").count(), maps.len()), (2, 9), "{maps:?}");
}
