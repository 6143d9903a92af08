//! After a kill of any process at any time, the job continues, no finished task is repeated, and the results are the same.

use std::time::Duration;

use super::job::{
    Server, TestJob, assert_all_succeed, is_exhaustive_run, run_to_end, shared_server_address,
    wait_for_file_command,
};
use crate::process::{signal, suspend};
use support::{RunningProcess, TIMEOUT, eventually_blocking, pause_blocking};

/// SIGKILL for a command, for each process in turn, and for all at once; each time until another task has begun. `workers`
/// are `run` and `work`. Their two commands wait for the test, and have written their process ids to the file `held`.
fn kill_in_turn(job: &TestJob, server: &mut Server, workers: &mut [RunningProcess], held: &str) {
    let before = job.read_lines(held);
    signal(before.last().unwrap().parse().unwrap(), "KILL");
    job.wait_lines(held, before.len() + 1, workers);

    let before = job.read_lines(held).len();
    workers[0].kill();
    workers[0] = job.spawn_run(&server.address);
    job.wait_lines(held, before + 1, workers);

    server.restart();

    let before = job.read_lines(held).len();
    workers[1].kill();
    workers[1] = job.spawn_worker(&server.address);
    job.wait_lines(held, before + 1, workers);

    let before = job.read_lines(held).len();
    workers.iter_mut().for_each(RunningProcess::kill);
    server.restart();
    (workers[0], workers[1]) = (job.spawn_run(&server.address), job.spawn_worker(&server.address));
    job.wait_lines(held, before + 2, workers);
}

/// The first four files are mapped immediately, and two results are written. All other tasks wait for a signal from the test.
#[test]
fn a_job_survives_a_kill_of_any_process_in_any_phase() {
    let map = format!(
        r#"echo $RAFTMAP_FILE >> maps
        case $RAFTMAP_FILE in pg-[4-7]*) echo $$ >> held-maps; {};; esac
        tr -cs A-Za-z "\n" | sed "s/$/\t$RAFTMAP_FILE/""#,
        wait_for_file_command("go-map")
    );
    // Only one command can make a folder.
    let reduce = format!(
        "{{ mkdir first || mkdir second; }} 2> /dev/null || {{ echo $$ >> held-reduces; {}; }}
        uniq -c",
        wait_for_file_command("go-reduce")
    );
    let mut job = TestJob::new("killed", map, reduce);
    // A live worker may lose a task too, so only what happens after a task is finished is counted.
    (job.task_timeout, job.reducers) = ("1s", 6);
    let mut server = Server::start(job.dir.path());
    let mut workers = job.start(&server.address, 2);
    let of_finished = || job.read_lines("maps").iter().filter(|file| job.files[..4].contains(file)).count();

    job.wait_lines("held-maps", 2, &mut workers);
    let finished = of_finished();
    kill_in_turn(&job, &mut server, &mut workers, "held-maps");
    job.touch("go-map");
    job.wait_lines("held-reduces", 2, &mut workers);
    let mapped = job.read_lines("maps");
    kill_in_turn(&job, &mut server, &mut workers, "held-reduces");
    job.touch("go-reduce");
    assert_all_succeed(workers);

    assert_eq!(job.read_lines("maps"), mapped, "nothing is mapped once all is");
    assert_eq!(of_finished(), finished, "a finished file was mapped again: {mapped:?}");
    job.assert_matches_sequential_run();
}

/// Without servers, one process runs the whole job. It is killed at a random point, and rerun with the same arguments.
#[test]
fn a_local_job_resumes_after_a_kill() {
    let job = TestJob::new("alone", r#"echo >> calls; tr -cs A-Za-z "\n""#, "echo >> calls; uniq -c");
    for round in 0..if is_exhaustive_run() { 50 } else { 1 } {
        for kill in 0..10 {
            let (calls, mut run) = (job.read_lines("calls").len(), RunningProcess::start(&mut job.command()));
            // The first kills hit the start of its node, the others its tasks.
            if kill >= 3 {
                eventually_blocking("more tasks", || {
                    run.has_ended() || job.read_lines("calls").len() >= calls + 3
                });
            }
            pause_blocking(Duration::from_millis((kill % 3 * 30 + round * 7) % 100));
            run.kill();
            let ended = run.wait_output();
            assert!(matches!(ended.code, None | Some(0)), "{ended:?}");
        }
        run_to_end(job.command()).expect_code(0);
        job.assert_local_job_matches_sequential_run();
        let again = run_to_end(job.command());
        assert!(again.code == Some(0) && again.stdout_text().contains(r#""before":true"#), "{again:?}");
        std::fs::remove_dir_all(job.dir.path().join(job.name)).unwrap();
    }
}

/// The process that marks a job as done may be killed before it has cleaned up.
#[test]
fn rerunning_a_finished_job_removes_its_leftover_files() {
    let job = TestJob::new("left", "cat", "uniq -c");
    assert_all_succeed(vec![job.spawn_run(shared_server_address())]);
    let record = support::run(&[
        "get",
        "mapreduce/job/left",
        "--servers",
        shared_server_address(),
        "--timeout",
        TIMEOUT,
    ])
    .expect_code(0);
    let record: serde_json::Value = serde_json::from_slice(&record.stdout).unwrap();
    let left = format!("{}/.raftmap/{}-left", job.name, record["run"].as_str().unwrap());
    std::fs::create_dir_all(job.dir.path().join(&left)).unwrap();
    job.touch(&format!("{left}/mr-0-0"));
    assert_all_succeed(vec![job.spawn_run(shared_server_address())]);
    job.assert_matches_sequential_run();
}

/// A suspended worker loses its task. When it resumes, it finds that another worker has finished first, and leaves no files.
#[test]
fn a_silent_worker_loses_its_task() {
    let map = format!(
        "echo $RAFTMAP_FILE >> maps; [ $RAFTMAP_FILE != pg-1.txt ] || [ -e held ] || {{ echo > held; {}; }}; cat",
        wait_for_file_command("go")
    );
    let mut job = TestJob::new("stopped", map, "uniq -c");
    job.task_timeout = "500ms";
    let mut silent = vec![job.spawn_run(shared_server_address())];
    job.wait_lines("held", 1, &mut silent);
    suspend(silent[0].pid());
    assert_all_succeed(vec![job.spawn_worker(shared_server_address())]);
    silent[0].signal("CONT");
    job.touch("go");
    assert_all_succeed(silent);
    let maps = job.read_lines("maps");
    assert_eq!((maps.iter().filter(|file| *file == "pg-1.txt").count(), maps.len()), (2, 9), "{maps:?}");
    job.assert_matches_sequential_run();
}

/// The task's worker stays alive and stops extending its lease. An idle worker runs the same task, and the job does not wait
/// for the first.
#[test]
fn a_hanging_task_does_not_block_the_job() {
    let map = format!(
        "echo $RAFTMAP_FILE >> maps
        [ $RAFTMAP_FILE != pg-3.txt ] || [ $(grep -c pg-3 maps) -ge 2 ] || {{ {}; }}
        cat",
        wait_for_file_command("never")
    );
    let mut job = TestJob::new("hanging", map, "uniq -c");
    job.task_timeout = "500ms";
    assert_all_succeed(vec![RunningProcess::start(job.command().args(["--workers", "2"]))]);
    job.assert_local_job_matches_sequential_run();
}
