//! The cases of the course's `test-mr.sh`, by their names. There a coordinator and its workers are processes;
//! here `run` and `work` are, and none is special.

use super::place::{Job, all_done, at_length, nap, shared, until_true};
use support::{Running, eventually_blocking};

const WORDS: &str = r#"tr -cs A-Za-z "\n""#;

#[test]
fn wc_job_counts_words_like_a_sequential_run() {
    let job = Job::new(
        "wc",
        format!(r#"{WORDS} | sed "s/$/\t1/""#),
        r#"awk -F"\t" '{n[$1]++} END {for (w in n) print w, n[w]}' | LC_ALL=C sort"#,
    );
    all_done(job.start(shared(), 3));
    job.check();
}

/// For each word the number of files that have it, and which.
#[test]
fn indexer_job_lists_the_files_of_each_word_like_a_sequential_run() {
    let map = format!(r#"{WORDS} | LC_ALL=C sort -u | sed "s/$/\t$RAFTMAP_FILE/""#);
    let reduce = r#"awk -F"\t" '
        function put() { if (n) print word, n, files }
        $1 != word { put(); word = $1; n = 0; files = "" }
        { files = files (n++ ? "," : "") $2 }
        END { put() }'"#;
    let job = Job::new("indexer", map, reduce);
    all_done(job.start(shared(), 2));
    job.check();
    assert!(job.results().concat().contains("the 8 pg-0.txt,pg-1.txt,pg-2.txt"));
}

/// Waits until two workers have begun this command, so a job that runs one task at a time never ends.
fn meet() -> String {
    format!("touch mark-$PPID; {}", until_true("[ $(ls mark-* | wc -l) -ge 2 ]"))
}

#[test]
fn map_tasks_run_in_parallel_on_two_workers() {
    let mut job = Job::new("mtiming", format!("{}; {WORDS}", meet()), "uniq -c");
    all_done(job.start(shared(), 2));
    job.map = WORDS.into();
    job.check();
}

#[test]
fn reduce_tasks_run_in_parallel_on_two_workers() {
    let mut job = Job::new("rtiming", "printf '%s\\n' a b c d e f g h i j", format!("{}; uniq -c", meet()));
    all_done(job.start(shared(), 2));
    job.reduce = "uniq -c".into();
    job.check();
}

/// Nothing is done again without need.
#[test]
fn each_map_task_runs_once_without_faults() {
    let map = format!("echo $RAFTMAP_FILE >> calls; {}; echo a", nap(3.0));
    let mut job = Job::new("jobcount", map, "wc -l");
    all_done(job.start(shared(), 4));
    let mut calls = job.lines("calls");
    calls.sort_unstable();
    assert_eq!(calls, job.files);
    job.map = "echo a".into();
    job.check();
}

/// The output is complete as soon as the first worker exits.
#[test]
fn no_worker_exits_before_the_job_is_complete() {
    let reduce = format!(
        "uniq -c > part-$$; if grep -q -e Sherlock -e tom part-$$; then {}; fi; cat part-$$; rm part-$$",
        nap(3.0)
    );
    let mut job = Job::new("early_exit", WORDS, reduce);
    let mut processes = job.start(shared(), 3);
    job.wait(shared(), |job| job["map"]["done"] == 8);
    let first = eventually_blocking("a worker to end", || processes.iter_mut().position(Running::has_ended));
    let results = job.results();
    processes.swap_remove(first).ended().code(0);
    all_done(processes);
    assert_eq!(job.results(), results);
    job.reduce = "uniq -c".into();
    job.check();
}

/// The first command and then one in three kills its worker, and one in three takes up to ten seconds. Four
/// workers are started again and again.
#[test]
fn a_job_gives_the_right_output_while_its_workers_crash_and_stall() {
    let crash = |then: &str| {
        let tenths = if at_length() { "" } else { "0." };
        format!(
            "r=$(od -An -N1 -tu1 /dev/urandom); ! mkdir crashed 2> /dev/null || r=0
            case $((r % 3)) in 0) kill -9 $PPID; exit 1;; 1) sleep {tenths}$((r / 26));; esac
            {then}"
        )
    };
    let map = r#"printf 'a\t%s\nb\t%s\nc\t%s\nd\txyzzy\n' $RAFTMAP_FILE ${#RAFTMAP_FILE} $(wc -c)"#;
    let mut job = Job::new("crash", crash(map), crash("cat"));
    job.task_timeout = "500ms";
    job.wait_for_job_and_restart(shared());
    (job.map, job.reduce) = (map.into(), "cat".into());
    job.check();
}

impl Job {
    /// Starts a process anew whenever it is killed, until all end by themselves.
    fn wait_for_job_and_restart(&self, server: &str) {
        std::thread::scope(|scope| {
            scope.spawn(|| restart(|| self.run(server)));
            self.wait(server, |_| true);
            for _ in 0..3 {
                scope.spawn(|| restart(|| self.work(server)));
            }
        });
    }
}

fn restart(start: impl Fn() -> Running) {
    loop {
        let ended = start().ended();
        match ended.code {
            Some(0) => return,
            // SIGKILL.
            None => {}
            Some(_) => panic!("{ended:?}"),
        }
    }
}
