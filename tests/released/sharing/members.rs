//! Processes of the release and of this build share node 1 of a cluster. Node 2 runs the release, and node 3 this build.
//!
//! No write may be lost or applied twice, no lock may have two holders or be lost, and no call may fail.

use raftmap::blocking::Map;
use support::{Cluster, Program, eventually_blocking};
use tokio::runtime::Runtime;

use super::scenarios::{BusyWorker, Ending, SharedMap, end};
use crate::operate::{init, stop, wait_for_membership, wait_until_applied};
use crate::release;
use crate::workers::{Build, RunningWorker};

/// Starts a worker of a build with `DIR SECRET ADDRESS…`.
type StartWorker = fn(Build, &[&str]) -> RunningWorker;

fn in_rust(build: Build, place: &[&str]) -> RunningWorker {
    RunningWorker::start(build, &[&["member"], place].concat())
}

fn in_python(build: Build, place: &[&str]) -> RunningWorker {
    RunningWorker::start_member_in_python(build, place)
}

#[test]
fn each_build_runs_a_shared_member_for_both_and_takes_it_over_from_the_other_under_load() {
    take_turns_under_load(in_rust);
}

#[test]
fn python_of_each_build_runs_a_shared_member_and_takes_it_over_from_the_other_under_load() {
    take_turns_under_load(in_python);
}

/// Each successor is the client of the other build before it takes over.
fn take_turns_under_load(start: StartWorker) {
    let mut member = SharedMember::prepare();
    let mut build = Build::Released;
    let mut runner = member.start(start, build);

    // The builds run the member in turn, so each of them is killed once, and closes once.
    for (turn, ending) in [Ending::Kill, Ending::Kill, Ending::Close, Ending::Close].into_iter().enumerate() {
        build = build.other();
        let mut successor = member.start(start, build);
        assert_ne!(successor.ask(&format!("lock kept-{turn}")), "taken");
        assert_eq!(runner.ask(&format!("lock kept-{turn}")), "taken");
        let [mut successor, busy_runner] = [successor, runner].map(|worker| member.work.put_to_work(worker));
        let mut last_runner = member.work.finish_work(busy_runner);
        assert_eq!([last_runner.ask("runs"), successor.worker.ask("runs")], ["true", "false"], "{build:?}");

        end(last_runner, ending);
        eventually_blocking("the takeover", || successor.worker.ask("runs") == "true");
        assert_eq!(successor.worker.ask("ready"), "ready");
        member.work.wait_for_round(&successor);

        runner = member.work.finish_work(successor);
        assert_eq!(runner.ask("holds"), "1", "{build:?} after the {ending:?}");
    }

    member.check_and_close(runner);
}

/// Whichever process gets the directory first, the others must stay its clients.
#[test]
fn only_one_takes_a_shared_member_over_among_both_builds_in_both_languages() {
    let mut member = SharedMember::prepare();
    let [old, new] = Build::BOTH;
    let runner = member.start(in_rust, old);
    let kinds: [(StartWorker, Build); 4] =
        [(in_rust, old), (in_rust, new), (in_python, old), (in_python, new)];
    let workers = kinds.map(|(start, build)| member.start(start, build));
    let mut candidates = workers.map(|worker| member.work.put_to_work(worker));

    runner.kill();
    let runs = |candidate: &mut BusyWorker| candidate.worker.ask("runs") == "true";
    eventually_blocking("the takeover", || candidates.iter_mut().any(runs));
    for candidate in &mut candidates {
        assert_eq!(candidate.worker.ask("ready"), "ready");
        member.work.wait_for_round(candidate);
    }
    assert_eq!(candidates.iter_mut().map(runs).filter(|runs| *runs).count(), 1);

    let [last, others @ ..] = candidates.map(|candidate| member.work.finish_work(candidate));
    for worker in others {
        end(worker, Ending::Close);
    }
    member.check_and_close(last);
}

/// A cluster whose node 1 is left to the workers, and the account of their work.
struct SharedMember {
    work: SharedMap,
    cluster: Cluster,
    runtime: Runtime,
}

impl SharedMember {
    /// Begins the cluster, and stops node 1.
    fn prepare() -> Self {
        let runtime = Runtime::new().unwrap();
        let mut cluster = Cluster::prepare_with_join(3);
        for (id, program) in [(1, release::server()), (2, release::server()), (3, Program::current())] {
            cluster.spawn_as(id, &program, &[]);
        }
        init(&cluster, &release::server());
        runtime.block_on(async {
            wait_for_membership(&cluster).await;
            wait_until_applied(&cluster).await;
            stop(&mut cluster, 1).await;
        });

        let servers = Vec::from_iter(cluster.addresses.values().map(|address| (*address).into()));
        let reader = Map::connect(&servers, &cluster.options()).unwrap();
        let work = SharedMap::read_by(reader, cluster.node_dir(1), tempfile::tempdir().unwrap());
        Self { work, cluster, runtime }
    }

    /// Starts a worker, and returns once that finds the member ready.
    fn start(&self, start: StartWorker, build: Build) -> RunningWorker {
        let secret = self.cluster.dir.path().join("authority");
        let mut place = vec![self.work.dir.display().to_string(), secret.display().to_string()];
        place.extend(self.cluster.addresses.values().map(ToString::to_string));

        let mut worker = start(build, &Vec::from_iter(place.iter().map(String::as_str)));
        assert_eq!(worker.ask("ready"), "ready");
        worker
    }

    /// Checks the counters, closes the `last` worker, and compares the map that the workers have left with the other two replicas.
    fn check_and_close(mut self, last: RunningWorker) {
        self.work.assert_all_rounds_count_once();
        self.work.close_and_verify(last);

        self.cluster.spawn(1);
        self.runtime.block_on(self.cluster.wait_equal_digests());
    }
}
