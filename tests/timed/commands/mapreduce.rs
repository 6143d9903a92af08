//! The task timeout of `raftmap mapreduce`.

#[path = "../../cli/mapreduce/job.rs"]
#[allow(dead_code, reason = "tests/cli and tests/slow use the rest")]
mod job;
#[path = "../../cli/mapreduce/sequential.rs"]
mod sequential;

use self::job::{TestJob, assert_all_succeed, shared_server_address, wait_for_file_command};

/// One command takes three task timeouts, and the first attempt at another one hangs.
#[test]
fn a_live_worker_keeps_its_task_until_the_task_times_out() {
    let map = format!(
        "echo $RAFTMAP_FILE >> maps
        [ $RAFTMAP_FILE != pg-2.txt ] || sleep 1.5
        [ $RAFTMAP_FILE != pg-3.txt ] || [ $(grep -c pg-3 maps) -ge 2 ] || {{ {}; }}",
        wait_for_file_command("never")
    );
    let mut job = TestJob::new("live", map, "cat");
    job.task_timeout = "500ms";
    assert_all_succeed(job.start(shared_server_address(), 3));
    let maps = job.read_lines("maps");
    assert_eq!((maps.iter().filter(|file| *file == "pg-3.txt").count(), maps.len()), (2, 9), "{maps:?}");
}
