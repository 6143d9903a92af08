//! Whoever is killed, and whenever: the rest goes on, nobody does what was finished again, and the results
//! are the same.

use std::time::{Duration, Instant};

use serde_json::Value;

use super::place::{
    Job, PATIENCE, Process, Server, all_done, at_length, end, ended, raftmap, shared, signal, until,
};

/// A node, `run` and `work`: all processes that a job has.
struct Processes<'a> {
    job: &'a Job,
    server: Server,
    run: Process,
    work: Process,
    /// Where commands that wait for a word of the test have put their numbers.
    held: &'static str,
}

impl Processes<'_> {
    fn held(&self) -> usize {
        self.job.lines(self.held).len()
    }

    /// Waits until so many commands have been held.
    fn wait(&mut self, held: usize) {
        let end = Instant::now() + PATIENCE;
        while self.held() < held {
            self.run.check();
            self.work.check();
            let status = || self.job.wait(&self.server.address, |_| true);
            assert!(Instant::now() < end, "{} of {held} have begun: {}", self.held(), status());
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    fn start_run(&mut self) {
        self.run = self.job.run(&self.server.address);
    }

    fn start_work(&mut self) {
        self.work = self.job.work(&self.server.address);
    }

    /// SIGKILL for a command, for each process in turn, and for all at once; each time until somebody has
    /// begun another task.
    fn kill_in_turn(&mut self, held: &'static str) {
        self.held = held;
        self.wait(2);

        let before = self.held();
        signal("KILL", self.job.lines(held).last().unwrap().parse().unwrap());
        self.wait(before + 1);

        let before = self.held();
        self.run.end();
        self.start_run();
        self.wait(before + 1);

        self.server.restart();

        let before = self.held();
        self.work.end();
        self.start_work();
        self.wait(before + 1);

        let before = self.held();
        self.run.kill().unwrap();
        self.work.kill().unwrap();
        self.server.restart();
        self.start_run();
        self.start_work();
        self.wait(before + 2);
    }
}

/// The first four files are mapped at once, and two results are made; everybody else waits for a word of the
/// test.
#[test]
fn every_process_may_be_killed_in_every_phase() {
    let map = format!(
        r#"echo $RAFTMAP_FILE >> maps
        case $RAFTMAP_FILE in pg-[4-7]*) echo $$ >> held-maps; {};; esac
        tr -cs A-Za-z "\n" | sed "s/$/\t$RAFTMAP_FILE/""#,
        until("go-map")
    );
    // Only one command can make a folder.
    let reduce = format!(
        "{{ mkdir first || mkdir second; }} 2> /dev/null || {{ echo $$ >> held-reduces; {}; }}
        uniq -c",
        until("go-reduce")
    );
    let mut job = Job::new("killed", map, reduce);
    job.patience = "1s";
    job.reducers = 6;
    let server = Server::start(job.dir.path());
    let run = job.run(&server.address);
    job.wait(&server.address, |_| true);
    let work = job.work(&server.address);
    let mut processes = Processes { job: &job, server, run, work, held: "" };

    processes.kill_in_turn("held-maps");
    job.touch("go-map");
    job.wait(&processes.server.address, |job| job["reduce"]["done"] == 2);
    let mapped = job.lines("maps");
    processes.kill_in_turn("held-reduces");
    job.touch("go-reduce");
    all_done(vec![processes.run, processes.work]);

    assert_eq!(job.lines("maps"), mapped, "nothing is mapped once all is");
    for file in &job.files[..4] {
        assert_eq!(
            mapped.iter().filter(|mapped| *mapped == file).count(),
            1,
            "{file} was finished: {mapped:?}"
        );
    }
    job.check();
}

/// Without servers one process has everything. It is killed wherever it happens to be, and called again in
/// the same words.
#[test]
fn a_job_of_its_own_goes_on_where_it_was_killed() {
    let job = Job::new("alone", r#"sleep 0.02; tr -cs A-Za-z "\n""#, "sleep 0.02; uniq -c");
    for round in 0..if at_length() { 50 } else { 1 } {
        let mut kills = 0;
        let ended = loop {
            let mut run = Process::start(job.command());
            // From before it has a node to its last result; a busy machine gets there, too.
            let life = if kills < 12 { Duration::from_millis(30 + kills * 40 + round * 7) } else { PATIENCE };
            let killed = Instant::now() + life;
            while run.try_wait().unwrap().is_none() && Instant::now() < killed {
                std::thread::sleep(Duration::from_millis(1));
            }
            if run.try_wait().unwrap().is_some() {
                break ended(run);
            }
            run.end();
            kills += 1;
        };
        assert_eq!(ended.code, Some(0), "{ended:?}");
        println!("{kills} kills");
        job.check_alone();
        let again = end(job.command());
        assert!(again.code == Some(0) && again.stdout.contains(r#""before":true"#), "{again:?}");
        std::fs::remove_dir_all(job.dir.path().join(job.name)).unwrap();
    }
}

/// Whoever says that a job is done may be killed before he has cleared up.
#[test]
fn what_is_left_of_a_finished_job_goes_when_somebody_asks_for_it() {
    let job = Job::new("left", "cat", "uniq -c");
    all_done(vec![job.run(shared())]);
    let mut get = raftmap(job.dir.path());
    get.args(["get", "--servers", shared(), "mapreduce/job/left"]);
    let record: Value = serde_json::from_str(&end(get).stdout).unwrap();
    let left = format!("{}/.raftmap/{}-left", job.name, record["run"].as_str().unwrap());
    std::fs::create_dir_all(job.dir.path().join(&left)).unwrap();
    job.touch(&format!("{left}/mr-0-0"));
    all_done(vec![job.run(shared())]);
    job.check();
}

/// A worker that is stopped loses its task. When it goes on it finds that somebody else was first, and leaves
/// nothing behind.
#[test]
fn a_silent_worker_loses_its_task_and_a_live_one_keeps_it() {
    let map = format!(
        r#"echo $RAFTMAP_FILE >> maps; echo $PPID > worker-$RAFTMAP_FILE
        [ $RAFTMAP_FILE != pg-1.txt ] || [ $(grep -c pg-1 maps) = 2 ] || {{ {}; }}
        [ $RAFTMAP_FILE != pg-2.txt ] || sleep 1.5
        tr -cs A-Za-z "\n""#,
        until("go")
    );
    let mut job = Job::new("stopped", map, "uniq -c");
    job.patience = "500ms";
    let mut processes = job.start(shared(), 2);
    let end = Instant::now() + PATIENCE;
    let silent = loop {
        // Another file's command may run in the same worker.
        if let Some(worker) = job.lines("worker-pg-1.txt").first().and_then(|worker| worker.parse().ok()) {
            break worker;
        }
        assert!(Instant::now() < end, "nobody begins");
        std::thread::sleep(Duration::from_millis(5));
    };
    signal("STOP", silent);
    let at = processes.iter().position(|process| process.id() == silent).unwrap();
    let silent = processes.swap_remove(at);
    all_done(processes);
    signal("CONT", silent.id());
    job.touch("go");
    all_done(vec![silent]);
    let maps = job.lines("maps");
    let times = |file: &str| maps.iter().filter(|mapped| *mapped == file).count();
    assert_eq!((times("pg-1.txt"), times("pg-2.txt"), maps.len()), (2, 1, 9), "{maps:?}");
    (job.map, job.reduce) = (r#"tr -cs A-Za-z "\n""#.into(), "uniq -c".into());
    job.check();
}

/// Its worker lives, and stops asking for more time. Whoever is idle tries the same task, and the job does
/// not wait for the first.
#[test]
fn a_command_that_hangs_holds_up_nobody() {
    let map = format!(
        "echo $RAFTMAP_FILE >> maps
        [ $RAFTMAP_FILE != pg-3.txt ] || [ $(grep -c pg-3 maps) -ge 2 ] || {{ {}; }}
        cat",
        until("never")
    );
    let mut job = Job::new("hanging", map, "uniq -c");
    job.patience = "500ms";
    let mut run = job.command();
    run.args(["--workers", "2"]);
    all_done(vec![Process::start(run)]);
    assert_eq!(job.lines("maps").len(), 9, "{:?}", job.lines("maps"));
    job.check_alone();
}
