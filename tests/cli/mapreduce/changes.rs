//! A job never succeeds beside a wrong result.

use std::fs;
use std::os::unix::fs::FileExt;

use super::job::{TestJob, raftmap_command_in, run_to_end, shared_server_address};

/// A job with two files and two results.
fn small_job(name: &'static str, map: &str, reduce: &str) -> TestJob {
    let mut job = TestJob::new(name, map, reduce);
    job.files.truncate(2);
    job.reducers = 2;
    job
}

/// Runs the job with one worker, so that its tasks run in order.
#[track_caller]
fn assert_ends(job: &TestJob, code: i32, words: &str) {
    let mut run = job.command();
    run.args(["--workers", "1"]);
    let ended = run_to_end(run).expect_code(code);
    assert!(ended.stderr.contains(words), "{words}: {ended:?}");
}

#[test]
fn a_failure_before_a_pipe_fails_the_job_and_a_reader_that_stops_does_not() {
    let mut job = small_job("pipes", "(cat; exit 3) | sort", "(cat; exit 4) | uniq -c");
    assert_ends(&job, 1, "(exit status: 3, of `(cat;");
    job.map = "(exit 5); cat".into();
    assert_ends(&job, 1, "exit status: 5");
    job.map = "cat; yes | head -n 2".into();
    assert_ends(&job, 1, "exit status: 4, of `(cat;");
    job.reduce = "{ (cat; exit 4) || true; } | uniq -c".into();
    assert_ends(&job, 0, "");
    job.assert_local_job_matches_sequential_run();
}

#[test]
fn a_file_that_changes_during_the_job_fails_it() {
    let overwrite = "printf '#' 1<> pg-0.txt";
    for (map, reduce, words) in [
        (&*format!("cat; {overwrite}"), "cat", "pg-0.txt has changed since the job began"),
        ("cat", &*format!("cat; {overwrite}"), "pg-0.txt has changed since the job began"),
        ("cp pg-0.txt kept; sleep 0.02; : > pg-0.txt; cat; cat kept > pg-0.txt", "cat", "while it was read"),
        ("cat", "cat; [ ! -e out/mr-out-0 ] || echo >> out/mr-out-0", "mr-out-0 has changed"),
        ("cat", "cat; rm -f out/mr-out-0", "mr-out-0 is gone"),
        ("cat", "cat; : > out/mr-out-2", "mr-out-2 is no result"),
    ] {
        assert_ends(&small_job("out", map, reduce), 1, words);
    }
}

#[test]
fn the_results_of_two_versions_of_a_script_are_never_mixed() {
    let mut job = small_job("script", "sh $(echo map).sh", "cat");
    job.resumes = false;
    let write = |script| fs::write(job.dir.path().join("map.sh"), script).unwrap();
    write("echo first; [ $RAFTMAP_FILE = pg-0.txt ]");
    assert_ends(&job, 1, "map 1 (pg-1.txt) failed");

    // The job has failed, and then it is done.
    for script in ["echo second", "echo third"] {
        write(script);
        assert_ends(&job, 2, "--resume continues it");
        fs::remove_dir_all(job.dir.path().join(job.name)).unwrap();
        assert_ends(&job, 0, "");
        job.assert_local_job_matches_sequential_run();
    }
}

#[test]
fn a_large_file_is_split_only_on_request() {
    for (flags, expected) in [(&[][..], "1\n"), (&["--split", "64MiB"][..], "2\n2\n")] {
        let mut job = small_job("out", "echo $RAFTMAP_PARTS", "cat");
        (job.files, job.reducers) = (vec!["large".into()], 1);

        // Only the start of a file decides whether it is text, so the rest can be a hole.
        let large = fs::File::create(job.dir.path().join("large")).unwrap();
        large.write_all_at(&[b'\n'; 1 << 16], 0).unwrap();
        large.write_all_at(b"\nlast\n", 64 << 20).unwrap();

        let mut run = job.command();
        run.args(flags);
        run_to_end(run).expect_code(0);
        assert_eq!(fs::read_to_string(job.dir.path().join("out/mr-out-0")).unwrap(), expected);
    }
}

#[test]
fn a_worker_must_be_given_its_commands() {
    let dir = tempfile::tempdir().unwrap();
    let work = ["mapreduce", "work", "--job", "any", "--servers", shared_server_address()];
    assert!(run_to_end(raftmap_command_in(dir.path(), &work)).expect_code(2).stderr.contains("--map"));
}
