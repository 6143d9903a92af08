//! The cases of the course's `test-mr.sh`, by their names. There a coordinator and its workers are processes;
//! here `run` and `work` are, and none is special.

use super::job::{
    TestJob, assert_all_succeed, is_exhaustive_run, shared_server_address, sleep_command,
    wait_for_condition_command,
};
use support::{RunningProcess, eventually_blocking};

/// Not every `sed` knows the escape for a tab, so the commands contain the character itself.
const TAB: char = '\t';
const SPLIT_WORDS_COMMAND: &str = r#"tr -cs A-Za-z "\n""#;

#[test]
fn wc_job_counts_words_like_a_sequential_run() {
    let job = TestJob::new(
        "wc",
        format!(r#"{SPLIT_WORDS_COMMAND} | sed "s/$/{TAB}1/""#),
        r#"awk -F"\t" '{n[$1]++} END {for (w in n) print w, n[w]}' | LC_ALL=C sort"#,
    );
    assert_all_succeed(job.start(shared_server_address(), 3));
    job.assert_matches_sequential_run();
}

/// For each word the number of files that have it, and which.
#[test]
fn indexer_job_lists_the_files_of_each_word_like_a_sequential_run() {
    let map = format!(r#"{SPLIT_WORDS_COMMAND} | LC_ALL=C sort -u | sed "s/$/{TAB}$RAFTMAP_FILE/""#);
    let reduce = r#"awk -F"\t" '
        function put() { if (n) print word, n, files }
        $1 != word { put(); word = $1; n = 0; files = "" }
        { files = files (n++ ? "," : "") $2 }
        END { put() }'"#;
    let job = TestJob::new("indexer", map, reduce);
    assert_all_succeed(job.start(shared_server_address(), 2));
    job.assert_matches_sequential_run();
    assert!(job.results().concat().contains("the 8 pg-0.txt,pg-1.txt,pg-2.txt"));
}

/// Waits until two workers have begun this command, so a job that runs one task at a time never ends.
fn two_worker_barrier_command() -> String {
    format!("touch mark-$PPID; {}", wait_for_condition_command("[ $(ls mark-* | wc -l) -ge 2 ]"))
}

#[test]
fn map_tasks_run_in_parallel_on_two_workers() {
    let mut job = TestJob::new(
        "mtiming",
        format!("{}; {SPLIT_WORDS_COMMAND}", two_worker_barrier_command()),
        "uniq -c",
    );
    assert_all_succeed(job.start(shared_server_address(), 2));
    job.map = SPLIT_WORDS_COMMAND.into();
    job.assert_matches_sequential_run();
}

#[test]
fn reduce_tasks_run_in_parallel_on_two_workers() {
    let mut job = TestJob::new(
        "rtiming",
        "printf '%s\\n' a b c d e f g h i j",
        format!("{}; uniq -c", two_worker_barrier_command()),
    );
    assert_all_succeed(job.start(shared_server_address(), 2));
    job.reduce = "uniq -c".into();
    job.assert_matches_sequential_run();
}

/// Nothing is done again without need.
#[test]
fn each_map_task_runs_once_without_faults() {
    let map = format!("echo $RAFTMAP_FILE >> calls; {}; echo a", sleep_command(3.0));
    let mut job = TestJob::new("jobcount", map, "wc -l");
    assert_all_succeed(job.start(shared_server_address(), 4));
    let mut calls = job.read_lines("calls");
    calls.sort_unstable();
    assert_eq!(calls, job.files);
    job.map = "echo a".into();
    job.assert_matches_sequential_run();
}

/// The output is complete as soon as the first worker exits.
#[test]
fn no_worker_exits_before_the_job_is_complete() {
    let reduce = format!(
        "uniq -c > part-$$; if grep -q -e Sherlock -e tom part-$$; then {}; fi; cat part-$$; rm part-$$",
        sleep_command(3.0)
    );
    let mut job = TestJob::new("early_exit", SPLIT_WORDS_COMMAND, reduce);
    let mut processes = job.start(shared_server_address(), 3);
    job.wait_for_status(shared_server_address(), |job| job["map"]["done"] == 8);
    let first =
        eventually_blocking("a worker to end", || processes.iter_mut().position(RunningProcess::has_ended));
    let results = job.results();
    processes.swap_remove(first).wait_output().expect_code(0);
    assert_all_succeed(processes);
    assert_eq!(job.results(), results);
    job.reduce = "uniq -c".into();
    job.assert_matches_sequential_run();
}

/// The first command and then one in three kills its worker, and one in three takes up to ten seconds. Four
/// workers are started again and again.
#[test]
fn a_job_gives_the_right_output_while_its_workers_crash_and_stall() {
    let crash = |then: &str| {
        let tenths = if is_exhaustive_run() { "" } else { "0." };
        format!(
            "r=$(od -An -N1 -tu1 /dev/urandom); ! mkdir crashed 2> /dev/null || r=0
            case $((r % 3)) in 0) kill -9 $PPID; exit 1;; 1) sleep {tenths}$((r / 26));; esac
            {then}"
        )
    };
    let map = r#"printf 'a\t%s\nb\t%s\nc\t%s\nd\txyzzy\n' $RAFTMAP_FILE ${#RAFTMAP_FILE} $(wc -c)"#;
    let mut job = TestJob::new("crash", crash(map), crash("cat"));
    job.task_timeout = "500ms";
    job.wait_for_job_and_restart(shared_server_address());
    (job.map, job.reduce) = (map.into(), "cat".into());
    job.assert_matches_sequential_run();
}

impl TestJob {
    /// Starts a process anew whenever it is killed, until all end by themselves.
    fn wait_for_job_and_restart(&self, server: &str) {
        std::thread::scope(|scope| {
            scope.spawn(|| restart_until_success(|| self.spawn_run(server)));
            self.wait_for_status(server, |_| true);
            for _ in 0..3 {
                scope.spawn(|| restart_until_success(|| self.spawn_worker(server)));
            }
        });
    }
}

fn restart_until_success(start: impl Fn() -> RunningProcess) {
    loop {
        let ended = start().wait_output();
        match ended.code {
            Some(0) => return,
            // SIGKILL.
            None => {}
            Some(_) => panic!("{ended:?}"),
        }
    }
}
