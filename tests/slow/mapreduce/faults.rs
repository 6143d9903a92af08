//! Faults on a machine: the job reports the cause, the location and the remedy, leaves no partial file, and can resume.

use std::fs;

use super::job::{TestJob, assert_all_succeed, run_to_end, shared_server_address, wait_for_file_command};
use crate::process::{after_shell_command, wrapped};
use support::{CommandOutput, RunningProcess};

const SPLIT_WORDS_COMMAND: &str = r#"tr -cs A-Za-z "\n""#;

#[track_caller]
fn assert_fails_with(ended: &CommandOutput, code: i32, expected: &[&str]) {
    assert_eq!(ended.code, Some(code), "{ended:?}");
    for expected in expected {
        assert!(ended.stderr.contains(expected), "{expected}: {ended:?}");
    }
}

#[test]
fn a_job_that_cannot_start_leaves_no_files_or_keys_behind() {
    let mut job = TestJob::new("never", SPLIT_WORDS_COMMAND, "uniq -c");
    let out = job.dir.path().join("never");
    for (file, words) in [("gone.txt", "No such file"), (".", "is not a file")] {
        job.files.push(file.into());
        assert_fails_with(&run_to_end(job.command()), 2, &[file, words]);
        job.files.pop();
        assert!(!out.exists());
    }
    fs::create_dir(&out).unwrap();
    fs::write(out.join("mine"), "kept").unwrap();
    assert_fails_with(&run_to_end(job.command()), 2, &["never exists", "name a new folder"]);
    let mut run = job.command();
    run.args(["--servers", shared_server_address()]);
    assert_fails_with(&run_to_end(run), 2, &["never exists", "name a new folder"]);
    assert_eq!(fs::read_dir(&out).unwrap().count(), 1);
    assert_eq!(fs::read(out.join("mine")).unwrap(), b"kept");
    fs::remove_file(out.join("mine")).unwrap();
    assert_eq!(run_to_end(job.command()).code, Some(0), "an empty one is free");
    job.assert_local_job_matches_sequential_run();
    job.reducers = 3;
    assert_fails_with(&run_to_end(job.command()), 2, &["reducers is 10 there, and not 3"]);
}

#[test]
fn a_failing_task_is_tried_three_times_and_its_stderr_is_reported() {
    let map = r#"echo $RAFTMAP_FILE >> maps; [ $RAFTMAP_FILE != pg-5.txt ] || [ -e mended ] || { echo "no such luck" >&2; exit 7; }; cat"#;
    let job = TestJob::new("failing", map, "wc -l");
    // With one worker nothing else is under way when the job stops.
    let run = || {
        let mut run = job.command();
        run.args(["--workers", "1"]);
        run_to_end(run)
    };
    assert_fails_with(&run(), 1, &["map 5 (pg-5.txt) failed 3 times", "no such luck", "exit status: 7"]);
    let tried = job.read_lines("maps");
    assert_eq!(tried.iter().filter(|file| *file == "pg-5.txt").count(), 3, "{tried:?}");
    job.touch("mended");
    assert_eq!(run().code, Some(0));
    assert_eq!(job.read_lines("maps").len(), 8 + 3, "nothing that was finished is done again");
    job.assert_local_job_matches_sequential_run();
}

/// Finished tasks stay finished under any later command, and lost or damaged files are recomputed.
#[test]
fn a_failed_job_resumes_with_a_corrected_command_and_keeps_finished_tasks() {
    let mut job = TestJob::new("typo", "echo $RAFTMAP_FILE >> maps; catt", "unik -c");
    assert_fails_with(&run_to_end(job.command()), 1, &["catt"]);
    fs::remove_file(job.dir.path().join("maps")).unwrap();
    job.map = "echo $RAFTMAP_FILE >> maps; cat".into();
    assert_fails_with(&run_to_end(job.command()), 1, &["reduce ", "unik"]);

    let folders = fs::read_dir(job.dir.path().join("typo/.raftmap")).unwrap();
    let folder =
        folders.map(|folder| folder.unwrap().path()).find(|folder| !folder.ends_with("node")).unwrap();
    fs::remove_file(folder.join("mr-2-0")).unwrap();
    fs::write(folder.join("mr-3-1"), "something else").unwrap();
    job.reduce = "uniq -c".into();
    let ended = run_to_end(job.command());
    assert_eq!(ended.code, Some(0), "{ended:?}");
    let mut maps = job.read_lines("maps");
    maps.sort_unstable();
    let mut expected = [job.files.clone(), vec![job.files[2].clone(), job.files[3].clone()]].concat();
    expected.sort_unstable();
    assert_eq!(maps, expected);
    job.assert_local_job_matches_sequential_run();

    job.reduce = "uniq".into();
    assert_fails_with(
        &run_to_end(job.command()),
        2,
        &["reduce is \"uniq -c\" there, and not \"uniq\"", "to start over, remove"],
    );
}

#[test]
fn a_changed_input_file_stops_the_job_until_the_file_is_restored() {
    let mut job =
        TestJob::new("changing", format!("echo >> begun; {}; cat", wait_for_file_command("go")), "uniq -c");
    job.files.truncate(3);
    let last = job.dir.path().join("pg-2.txt");
    let before = fs::read(&last).unwrap();
    let mut run = [job.spawn_run(shared_server_address())];
    job.wait_lines("begun", 1, &mut run);
    let [run] = run;
    fs::write(&last, "shorter").unwrap();
    job.touch("go");
    let args = [
        "map 2 (pg-2.txt) failed 3 times",
        "has changed since the job began",
        "raftmap delete mapreduce/job/changing",
    ];
    assert_fails_with(&run.wait_output(), 1, &args);
    fs::write(&last, before).unwrap();
    assert_all_succeed(vec![job.spawn_run(shared_server_address())]);
    job.assert_matches_sequential_run();
}

/// However the folder is typed, and though `*` names it, too, from the second time on.
#[test]
fn rerunning_a_finished_job_finds_its_result_and_refuses_changed_inputs() {
    let mut job = TestJob::new("found", "cat", "uniq -c");
    assert_fails_with(&run_to_end(job.command_with_output(".")), 2, &["add --job NAME"]);
    assert_eq!(run_to_end(job.command()).code, Some(0));
    job.assert_local_job_matches_sequential_run();
    job.files.push("found".into());
    let home = job.dir.path().file_name().unwrap().to_str().unwrap();
    for typed in ["found/", "./found", &format!("../{home}/found")] {
        let ended = run_to_end(job.command_with_output(typed));
        assert!(
            ended.code == Some(0) && ended.stdout_text().contains(r#""changed":false"#),
            "{typed}: {ended:?}"
        );
    }
    fs::write(job.dir.path().join("pg-4.txt"), "another one").unwrap();
    assert_fails_with(&run_to_end(job.command()), 2, &["input files have changed", "to start over, remove"]);
}

/// The other workers have the program, and take over its tasks.
#[test]
fn a_worker_without_the_program_does_not_stop_the_other_workers() {
    let map = format!("[ $HAS_IT ] || {{ echo >> tried; exit 127; }}; {}; cat", wait_for_file_command("go"));
    let job = TestJob::new("lacking", map, "uniq -c");
    let run = RunningProcess::start(
        job.command().args(["--workers", "1", "--servers", shared_server_address()]).env("HAS_IT", "yes"),
    );
    job.wait_for_status(shared_server_address(), |job| job["map"]["under_way"] == 1);
    let mut workers = vec![run, job.spawn_worker(shared_server_address())];
    job.wait_lines("tried", 7, &mut workers);
    job.touch("go");
    assert_all_succeed(workers);
}

#[test]
fn an_interrupted_worker_releases_its_task() {
    let job = TestJob::new("stopping", format!("{}; cat", wait_for_file_command("go")), "uniq -c");
    let run = job.spawn_run(shared_server_address());
    job.wait_for_status(shared_server_address(), |job| job["map"]["under_way"] == 1);
    run.signal("INT");
    assert_fails_with(&run.wait_output(), 4, &["stopped by SIGINT"]);
    assert_eq!(job.wait_for_status(shared_server_address(), |_| true)["map"]["under_way"], 0);
    job.touch("go");
    assert_all_succeed(vec![job.spawn_run(shared_server_address())]);
    job.assert_matches_sequential_run();
}

#[test]
fn a_failed_job_holds_no_task_and_its_error_explains_how_to_recover() {
    let map = format!("[ $RAFTMAP_FILE = pg-0.txt ] || exit 1; {}", wait_for_file_command("never"));
    let mut job = TestJob::new("given-up", map, "uniq -c");
    job.files.truncate(2);
    let run = || {
        let mut run = job.command();
        run.args(["--workers", "2", "--servers", shared_server_address()]);
        run_to_end(run)
    };
    assert_fails_with(&run(), 1, &["map 1 (pg-1.txt) failed 3 times"]);
    let left = job.wait_for_status(shared_server_address(), |_| true);
    assert!(left["state"] == "failed" && left["map"]["under_way"] == 0, "{left}");
    fs::remove_dir_all(job.dir.path().join("given-up")).unwrap();
    assert_fails_with(&run(), 2, &["is not on this machine", "raftmap delete mapreduce/job/given-up"]);
    assert_eq!(job.wait_for_status(shared_server_address(), |_| true)["state"], "failed");
}

/// `sh` runs it, and it does nothing.
#[test]
fn an_empty_reduce_command_is_valid_and_gives_empty_output() {
    let job = TestJob::new("empty", "cat", "");
    assert_all_succeed(job.start(shared_server_address(), 2));
    assert_eq!(job.results().concat(), "");
}

/// A limit on file size stands in for a full disk, which needs privileges. It affects the worker and not the node.
#[test]
fn an_unwritable_output_file_ends_the_worker_and_not_the_job() {
    let mut job = TestJob::new("limited", "cat", "uniq -c");
    job.reducers = 1;
    let mut run = job.command();
    run.args(["--servers", shared_server_address()]);
    let limited = after_shell_command("trap '' XFSZ; ulimit -f 8", &run);
    assert_fails_with(&run_to_end(limited), 4, &["cannot write", "mr-", "File too large"]);
    assert_eq!(partial_file_count(&job), 0, "nothing half written is left");
    assert_eq!(run_to_end(run).code, Some(0));
    job.assert_matches_sequential_run();
}

/// A real one, in a mount namespace: a few megabytes for the node, its files and the results.
#[test]
fn a_full_disk_is_reported_and_the_job_continues_when_there_is_room() {
    let mut job = TestJob::new("full/results", "cat; seq 1000000 1080000", "wc -l");
    job.files.truncate(4);
    let script = "mkdir full && mount -t tmpfs -o size=4m none full || exit 99
        \"$@\"; echo \"first $?\" >&2; find full -name 'mr-*.*' >&2
        mount -o remount,size=500m full; \"$@\"; echo \"then $?\" >&2; cat full/results/mr-out-* | wc -l";
    let ended = run_to_end(wrapped(
        &["unshare", "--map-root-user", "--mount", "sh", "-c", script, "sh"],
        &job.command(),
    ));
    assert_eq!(ended.code, Some(0), "this test needs `unshare --map-root-user --mount`: {ended:?}");
    let (first, then) = ended.stderr.split_once("first 4\n").unwrap_or_else(|| panic!("{ended:?}"));
    assert!(first.contains("No space left"), "{ended:?}");
    assert!(!then.contains("mr-"), "nothing half written is left: {ended:?}");
    assert!(then.contains("then 0"), "{ended:?}");
}

/// Files of attempts that did not come to their end.
fn partial_file_count(job: &TestJob) -> usize {
    let folder = job.dir.path().join(job.name).join(".raftmap");
    let runs = fs::read_dir(folder).unwrap().flat_map(|run| fs::read_dir(run.unwrap().path()).unwrap());
    runs.filter(|file| file.as_ref().unwrap().file_name().to_str().unwrap().contains('.')).count()
}

/// Keys and values are bytes. A line may lack a tab, and the last line its newline. Large files are split at line ends, and
/// data that exceeds memory spills to files.
#[test]
fn lines_of_any_content_pass_through_a_job_unchanged() {
    let mut job = TestJob::new("bytes", "cat", "cat");
    let mut state = 1_u32;
    let mut random = || {
        state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        (state >> 16) as u8
    };
    let odd: Vec<u8> =
        (0..150_000).map(|_| [random(), b'\t', b'\n', b'a'][(random() % 4) as usize]).collect();
    fs::write(job.dir.path().join("odd"), &odd).unwrap();
    let long = [vec![b'k'; 300_000], b"\tv\n".to_vec(), vec![b'l'; 300_000]].concat();
    fs::write(job.dir.path().join("long"), &long).unwrap();
    fs::write(job.dir.path().join("empty"), "").unwrap();
    job.files = ["odd", "long", "empty", "pg-0.txt"].map(str::to_owned).to_vec();
    job.reducers = 3;
    let mut run = job.command();
    run.args(["--split", "50KiB", "--memory", "1MiB"]);
    let ended = run_to_end(run);
    assert_eq!(ended.code, Some(0), "{ended:?}");
    job.assert_local_job_matches_sequential_run();
}

/// Two processes cannot have the same node. The second one says so.
#[test]
fn a_second_run_of_a_running_local_job_is_refused() {
    let job =
        TestJob::new("twice", format!("echo >> begun; {}; cat", wait_for_file_command("go")), "uniq -c");
    let mut first = vec![RunningProcess::start(&mut job.command())];
    job.wait_lines("begun", 1, &mut first);
    assert_fails_with(&run_to_end(job.command()), 5, &["in use by process"]);
    job.touch("go");
    assert_all_succeed(first);
    job.assert_local_job_matches_sequential_run();
}
