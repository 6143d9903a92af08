//! Processes of the release and of this build share one map, each build as host and as guest. The map is the fixture's, in tables.
//!
//! No write may be lost or applied twice, no lock may have two holders or be lost, and no call may fail.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use raftmap::OpenOptions;
use raftmap::blocking::Map;
use support::{
    BulkPairs, CommandOutput, DEADLINE, PAIRS_PER_MIB, RunningProcess, TIMEOUT, eventually_blocking,
};
use tempfile::TempDir;

use crate::client::worker::{COUNTERS, Worker};
use crate::fixtures::v0_5::{SHARED_KILLED, unpack_of};
use crate::release;
use crate::workers::{Build, RunningWorker};

#[derive(Clone, Copy, Debug)]
pub(super) enum Ending {
    Kill,
    Close,
}

#[test]
fn a_released_process_with_default_options_keeps_working_under_a_new_host_and_takes_over_again() {
    let folder = unpack_of(release::FIXTURE);
    let dir = folder.path().join(SHARED_KILLED);
    let host = RunningWorker::open(Build::Released, "default", &dir);
    let reader = Map::open_with(&dir, OpenOptions::new().guest().lock_timeout(DEADLINE)).unwrap();
    let mut map = SharedMap::read_by(reader, dir, folder);
    let successor = map.start_work(Build::Current, "default");
    let old = map.start_work(Build::Released, "default");

    // Either of the two may take over. The first to do so then makes way for the other.
    end(host, Ending::Close);
    map.wait_for_round(&successor);
    map.wait_for_round(&old);
    end(map.finish_work(successor), Ending::Close);
    map.wait_for_round(&old);
    let old = map.finish_work(old);
    map.assert_is_host(&old);
}

#[test]
fn each_build_hosts_guests_of_both_and_takes_over_from_the_other_under_load() {
    let mut build = Build::Released;
    let (mut map, mut host) = SharedMap::open(|dir| RunningWorker::open(build, "shared", dir));
    let mut guests = Build::BOTH.map(|build| map.start_work(build, "guest"));
    for guest in &mut guests {
        assert_ne!(guest.worker.ask(&format!("lock {}", guest.name)), "taken");
    }
    let mut bulk = BulkPairs::default();

    // The builds host in turn, so each of them is killed once, and closes once.
    for ending in [Ending::Kill, Ending::Kill, Ending::Close, Ending::Close] {
        // These pairs fill several tables, which the next host must open.
        map.reader.block_on(bulk.put(map.reader.clerk(), 0..PAIRS_PER_MIB));
        build = build.other();
        let successor = map.start_work(build, "shared");
        map.assert_is_host(&host);

        end(host, ending);
        for busy in guests.iter().chain([&successor]) {
            map.wait_for_round(busy);
        }
        host = map.finish_work(successor);

        map.assert_is_host(&host);
        map.reader.block_on(bulk.check(map.reader.clerk()));
        for guest in &mut guests {
            assert_eq!(guest.worker.ask("holds"), "1", "{} after the {ending:?}", guest.name);
            assert_eq!(host.ask(&format!("lock {}", guest.name)), "taken");
            map.check_backup_by(&mut guest.worker);
        }
        map.check_commands_are_served();
    }

    let guests = guests.map(|guest| map.finish_work(guest));
    map.assert_all_rounds_count_once();
    drop(guests);
    map.close_and_verify(host);
}

/// The test's own guest has read from a view. Python gives its host a process of its own.
#[cfg(target_os = "linux")]
#[test]
fn a_guest_that_has_read_a_view_misses_no_write_after_the_release_takes_over() {
    for ending in [Ending::Kill, Ending::Close] {
        let (mut map, host) = SharedMap::open(|dir| RunningWorker::open_in_python(Build::Current, dir));
        let heir = RunningWorker::open(Build::Released, "shared", &map.dir);
        eventually_blocking("a hit", || {
            COUNTERS.repeat(2).into_iter().for_each(|key| drop(map.reader.get(key).unwrap()));
            (map.reader.clerk().view_reads() > 0).then_some(())
        });

        end(host, ending);
        let busy = map.put_to_work(heir);
        let heir = map.finish_work(busy);
        map.assert_all_rounds_count_once();
        map.close_and_verify(heir);
    }
}

/// Whichever build gets the directory first, the other one must become its guest: two hosts would count separately.
#[test]
fn only_one_of_two_builds_takes_over_when_both_may() {
    for build in Build::BOTH {
        let (mut map, host) = SharedMap::open(|dir| RunningWorker::open(build, "shared", dir));
        let candidates = Build::BOTH.map(|build| map.start_work(build, "shared"));

        host.kill();
        for candidate in &candidates {
            map.wait_for_round(candidate);
        }

        let [first, second] = candidates.map(|candidate| map.finish_work(candidate));
        map.assert_all_rounds_count_once();
        end(first, Ending::Close);
        map.close_and_verify(second);
    }
}

/// An unshared open would remove the locks of the guests.
#[test]
fn no_build_opens_the_map_unshared_beside_a_host_or_a_guest_of_the_other() {
    for build in Build::BOTH {
        let folder = unpack_of(release::FIXTURE);
        let dir = folder.path().join(SHARED_KILLED);
        let assert_is_refused = || {
            let path = dir.to_str().unwrap();
            let refusal = match build.other() {
                Build::Released => release::program("worker").run(&["unshared", path]).expect_code(1).stderr,
                Build::Current => format!("{:?}", Worker::open(&["unshared", path]).err()),
            };
            assert!(refusal.contains("InUse"), "beside {build:?}: {refusal}");
        };

        let host = RunningWorker::after_release(&dir, || RunningWorker::open(build, "shared", &dir));
        assert_is_refused();

        let mut guest = RunningWorker::open(build, "guest", &dir);
        assert_ne!(guest.ask("lock kept"), "taken");
        host.kill();
        assert_is_refused();

        let mut successor = RunningWorker::open(build.other(), "shared", &dir);
        assert_eq!(successor.ask("lock kept"), "taken");
        assert_eq!(guest.ask("holds"), "1");
    }
}

/// A copy that is made of hard links has the same files, and a directory whose lock is free.
#[test]
fn no_build_hosts_through_a_second_path_beside_a_host_of_the_other() {
    for build in Build::BOTH {
        let folder = unpack_of(release::FIXTURE);
        let [dir, copy] = [SHARED_KILLED, "copy"].map(|name| folder.path().join(name));
        let mut host = RunningWorker::after_release(&dir, || RunningWorker::open(build, "shared", &dir));
        support::link_dir(&dir, &copy);
        let lock_holder = || raftmap::storage::os::lock_holder(&dir);

        match build.other() {
            Build::Current => {
                let options = OpenOptions::new().shared().lock_timeout(Duration::ZERO);
                let refusal = Map::open_with(&copy, options).unwrap_err().to_string();
                assert!(refusal.contains("through another path"), "{refusal}");
            }
            Build::Released => {
                let put = ["put", "a", "b", "--timeout", "1s", "--dir", copy.to_str().unwrap()];
                let refusal = release::server().run(&put).expect_code(5).stderr;
                assert!(refusal.contains("through another path"), "{refusal}");
            }
        }
        assert_eq!(lock_holder(), Some(host.pid()));
        assert_ne!(host.ask("lock kept"), "taken");
    }
}

#[test]
fn a_map_rises_once_the_last_process_of_the_release_has_left_and_then_refuses_it() {
    let folder = unpack_of(release::FIXTURE);
    let dir = folder.path().join(SHARED_KILLED);
    let _host = RunningWorker::after_release(&dir, || RunningWorker::open(Build::Current, "shared", &dir));
    let format = || std::fs::read(dir.join("NODE")).unwrap()[8];

    eventually_blocking("the rise", || format() == 7);
    let refusal = release::program("worker").run(&["shared", dir.to_str().unwrap()]).expect_code(1).stderr;
    assert!(refusal.contains("too old to take over: upgrade it"), "{refusal}");
}

#[test]
fn a_command_that_writes_gives_way_to_a_program_of_the_release() {
    let folder = unpack_of(release::FIXTURE);
    let dir = folder.path().join(SHARED_KILLED);
    let mut import = Build::Current.command().command();
    import.args(["import", "-", "--timeout", TIMEOUT, "--dir"]).arg(&dir).stdin(Stdio::piped());
    let import = RunningProcess::start(&mut import);
    let has_taken_it = || (raftmap::storage::os::lock_holder(&dir) == Some(import.pid())).then_some(());
    eventually_blocking("the import has the map", has_taken_it);

    let program = RunningWorker::open(Build::Released, "shared", &dir);
    assert_eq!(raftmap::storage::os::lock_holder(&dir), Some(program.pid()));
}

pub(super) fn end(mut worker: RunningWorker, ending: Ending) {
    match ending {
        Ending::Kill => worker.kill(),
        Ending::Close => assert_eq!(worker.ask("close"), "closed"),
    }
}

/// The directory that the workers share, and the account of their work.
pub(super) struct SharedMap {
    pub(super) dir: PathBuf,
    /// The test's own guest, or its client of a cluster.
    reader: Map,
    started_workers: u64,
    /// The rounds of all workers that have finished.
    finished_rounds: u64,
    folder: TempDir,
}

/// A worker that is making rounds under this name.
pub(super) struct BusyWorker {
    pub(super) worker: RunningWorker,
    name: String,
}

impl SharedMap {
    /// Unpacks the fixture's map, and starts its first host.
    pub(super) fn open(start_host: impl FnOnce(&Path) -> RunningWorker) -> (Self, RunningWorker) {
        let folder = unpack_of(release::FIXTURE);
        let dir = folder.path().join(SHARED_KILLED);
        let host = RunningWorker::after_release(&dir, || start_host(&dir));

        let options = OpenOptions::new().guest().lock_timeout(DEADLINE);
        let reader = Map::open_with(&dir, options).unwrap();
        (Self::read_by(reader, dir, folder), host)
    }

    /// Begins the account of the work on `dir`, whose map `reader` reads. `folder` takes temporary files.
    pub(super) fn read_by(reader: Map, dir: PathBuf, folder: TempDir) -> Self {
        let reader = reader.with_deadline(DEADLINE);
        Self { dir, reader, started_workers: 0, finished_rounds: 0, folder }
    }

    /// Starts a worker, and returns once it has made a round.
    pub(super) fn start_work(&mut self, build: Build, role: &str) -> BusyWorker {
        self.put_to_work(RunningWorker::open(build, role, &self.dir))
    }

    /// Lets a worker make rounds, and returns once it has made one.
    pub(super) fn put_to_work(&mut self, mut worker: RunningWorker) -> BusyWorker {
        self.started_workers += 1;
        let name = format!("worker-{:02}", self.started_workers);
        worker.ask(&format!("work {name}"));

        let busy = BusyWorker { worker, name };
        self.wait_for_round(&busy);
        busy
    }

    /// Waits until the worker has made a whole round that began after this call.
    pub(super) fn wait_for_round(&self, busy: &BusyWorker) {
        let begun_rounds = || self.read(&format!("rounds/{}", busy.name)).matches(';').count();
        let before = begun_rounds();
        eventually_blocking(&format!("a round of {}", busy.name), || begun_rounds() >= before + 2);
    }

    /// Ends a worker's rounds, and checks that the map has the number of each round once and in order.
    pub(super) fn finish_work(&mut self, mut busy: BusyWorker) -> RunningWorker {
        let rounds: u64 = busy.worker.ask("finish").parse().unwrap();
        self.finished_rounds += rounds;

        let numbers = String::from_iter((0..rounds).map(|number| format!("{number};")));
        assert_eq!(self.read(&format!("rounds/{}", busy.name)), numbers, "{}", busy.name);
        busy.worker
    }

    /// All workers must have finished.
    pub(super) fn assert_all_rounds_count_once(&self) {
        for counter in COUNTERS {
            assert_eq!(self.read(counter), self.finished_rounds.to_string(), "{counter}");
        }
    }

    /// The command of each build names the worker's process as the host.
    #[track_caller]
    pub(super) fn assert_is_host(&self, worker: &RunningWorker) {
        for build in Build::BOTH {
            let status = self.call(build, &["status", "--json"]).json();
            assert_eq!(status["host_pid"], worker.pid(), "the status of {build:?}: {status}");
        }
    }

    /// The command of each build writes as a guest, and that of the other build reads the value.
    fn check_commands_are_served(&self) {
        for build in Build::BOTH {
            let value = format!("by {build:?}");
            self.call(build, &["put", "color", &value]);
            assert_eq!(self.call(build.other(), &["get", "color"]).stdout_text(), value);
        }
    }

    /// The guest takes a backup, which the command of each build finds sound and complete.
    fn check_backup_by(&self, guest: &mut RunningWorker) {
        let place = tempfile::tempdir_in(&self.folder).unwrap();
        let file = place.path().join("backup").display().to_string();
        let pairs: u64 = guest.ask(&format!("backup {file}")).parse().unwrap();
        assert!(pairs > PAIRS_PER_MIB, "{pairs} pairs");

        for build in Build::BOTH {
            let checked = build.command().run(&["backup", "--json", "--check", &file]).expect_code(0).json();
            assert_eq!(checked["pairs"], pairs, "{build:?}: {checked}");
        }
    }

    /// Closes the last process that may host, and lets each build verify the files.
    pub(super) fn close_and_verify(self, last: RunningWorker) {
        self.reader.close().unwrap();
        end(last, Ending::Close);

        for build in Build::BOTH {
            build.command().run(&["log", "verify", "--dir", self.dir.to_str().unwrap()]).expect_code(0);
        }
    }

    /// Runs the command of `build` on the directory. The command must succeed.
    #[track_caller]
    fn call(&self, build: Build, args: &[&str]) -> CommandOutput {
        let place = ["--dir", self.dir.to_str().unwrap(), "--timeout", TIMEOUT];
        build.command().run(&[args, &place].concat()).expect_code(0)
    }

    /// The value of a key as text, which is empty if the key is absent.
    fn read(&self, key: &str) -> String {
        let found = self.reader.get(key).unwrap();
        found.map(|found| String::from_utf8_lossy(&found.value).into_owned()).unwrap_or_default()
    }
}
