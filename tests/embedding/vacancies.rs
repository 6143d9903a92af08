//! A shared map without a working host: how long its processes wait, how they close, and what their errors say.

use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use raftmap::blocking::Map;
use raftmap::storage::os::SharedDir;
use raftmap::{Error, OpenOptions};
use support::{DEADLINE, eventually_blocking, pause_blocking};

use crate::handles::HOUR;
use crate::shared_maps::{open, shared};

/// The shortest time for which calls wait without a host.
const ONE_SECOND: Duration = Duration::from_secs(1);

#[test]
fn calls_fail_after_their_timeout_while_one_takeover_after_the_other_fails() {
    const TAKEOVER: Duration = Duration::from_millis(400);
    let dir = tempfile::tempdir().unwrap();
    let host = open(dir.path());
    let guest = Map::open_with(dir.path(), shared().guest().lock_timeout(ONE_SECOND)).unwrap();
    host.crash();

    // Each connection of the guest meets a process that recovers for a while, and then gives up.
    let failing = SharedDir::new(dir.path());
    let _lock = eventually_blocking("the directory", || failing.try_lock().unwrap());
    let listener = failing.listen().unwrap();
    let has_failed = AtomicBool::new(false);
    let (error, takeovers) = std::thread::scope(|scope| {
        let takeovers = scope.spawn(|| {
            let mut count = 0;
            while !has_failed.load(Ordering::Relaxed) {
                match listener.accept() {
                    Ok(_connection) => {
                        pause_blocking(TAKEOVER);
                        count += 1;
                    }
                    Err(error) if error.kind() == ErrorKind::WouldBlock => std::thread::yield_now(),
                    Err(error) => panic!("{error}"),
                }
            }
            count
        });
        let error = guest.with_deadline(DEADLINE).get("key").unwrap_err();
        has_failed.store(true, Ordering::Relaxed);
        (error, takeovers.join().unwrap())
    });

    assert!(matches!(error, Error::NotReady { .. }), "{error}");
    // Four use up the timeout. On a busy machine some more begin before the call has returned.
    assert!(takeovers < 20, "the call has waited for {takeovers} takeovers");
}

/// The names of the marks that orderly stops have left.
fn stop_marks(dir: &Path) -> Vec<String> {
    let names = dir.read_dir().unwrap().map(|file| file.unwrap().file_name().into_string().unwrap());
    names.filter(|name| name.starts_with("end-")).collect()
}

#[test]
fn a_close_during_a_takeover_ends_it_without_a_loss() {
    let dir = tempfile::tempdir().unwrap();
    let loader = open(dir.path());
    loader.load((0..30_000).map(|number| (format!("key/{number:05}"), "value"))).unwrap();
    loader.compact().unwrap();
    loader.close().unwrap();
    let host_file_changed_at = || {
        let found = dir.path().join("RAFTMAP-HOST").metadata().unwrap();
        (found.mtime(), found.mtime_nsec())
    };

    // A takeover that was finished first is followed by an orderly stop, which leaves a new mark. This thread may be too late
    // for one takeover, but not for all.
    let was_cut_short = (0..20).any(|_| {
        let [host, heir] = [(); 2].map(|()| open(dir.path()));
        let (marks, before) = (stop_marks(dir.path()), host_file_changed_at());
        host.crash();
        while host_file_changed_at() == before {
            std::thread::yield_now();
        }
        heir.close().unwrap();
        stop_marks(dir.path()) == marks
    });
    assert!(was_cut_short);

    let alone = Map::open_with(dir.path(), OpenOptions::new().lock_timeout(Duration::ZERO)).unwrap();
    assert_eq!(alone.len().unwrap(), 30_000);
}

#[cfg(target_os = "linux")]
#[test]
fn beside_a_stopped_host_an_open_fails_by_its_timeout_and_a_guest_closes() {
    use crate::child::{child_dir, rerun_test_command};

    if let Some(dir) = child_dir() {
        let _host = open(&dir);
        println!("hosting");
        return pause_blocking(10 * DEADLINE);
    }
    let dir = tempfile::tempdir().unwrap();
    let host = support::RunningProcess::start(&mut rerun_test_command(dir.path()));
    host.wait_for_line("hosting");
    let guest = open(dir.path());
    guest.put("key", "value").unwrap();
    host.signal("STOP");
    let state = || std::fs::read_to_string(format!("/proc/{}/status", host.pid())).unwrap();
    eventually_blocking("the stop", || state().contains("(stopped)").then_some(()));

    let refusal = Map::open_with(dir.path(), shared().lock_timeout(ONE_SECOND)).unwrap_err().to_string();
    assert!(refusal.contains(&format!("process {}, is stopped", host.pid())), "{refusal}");

    // The host finds the close of the session although the guest has not waited for it.
    guest.close().unwrap();
    host.signal("CONT");
    let observer = open(dir.path());
    eventually_blocking("no session", || (crate::shared_maps::sessions(&observer) == 0).then_some(()));
}

#[test]
fn the_processes_of_a_directory_that_was_deleted_say_so() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("cache");
    let open = |options: OpenOptions| Map::open_with(&dir, options.lock_timeout(ONE_SECOND)).unwrap();
    let old = [shared(), shared(), shared().guest()].map(open);
    eventually_blocking("the removal", || std::fs::remove_dir_all(&dir).ok());
    let new = open(shared());

    for map in old {
        // The host looks at its files once a second, and a write that it has taken before may end as unknown.
        let message = eventually_blocking("a refusal", || match map.put("key", "value") {
            Ok(_) | Err(Error::Unknown(_)) => None,
            Err(error) => Some(error.to_string()),
        });
        assert!(
            message.contains("deleted") && message.contains("open what is at that path now"),
            "{message}"
        );
    }
    assert_eq!(new.len().unwrap(), 0);
}

#[test]
fn a_read_only_open_between_two_hosts_shows_the_claims_of_running_processes_only() {
    let dir = tempfile::tempdir().unwrap();
    let read_only = || Map::open_with(dir.path(), OpenOptions::new().read_only()).unwrap();
    let host = open(dir.path());
    let worker = Map::open_with(dir.path(), shared().guest()).unwrap();
    let _claim = worker.lease(HOUR).unwrap().claim("job", "worker").unwrap().unwrap();
    host.close().unwrap();

    for reader in [(); 2].map(|()| read_only()) {
        assert!(reader.get("job").unwrap().is_some());
        reader.close().unwrap();
    }

    worker.crash();
    assert!(read_only().get("job").unwrap().is_none());
}

#[test]
fn a_read_only_open_between_two_hosts_does_not_delay_the_next() {
    let dir = tempfile::tempdir().unwrap();
    let host = open(dir.path());
    let guest = Map::open_with(dir.path(), shared().guest()).unwrap();
    host.close().unwrap();
    let _reader = Map::open_with(dir.path(), OpenOptions::new().read_only()).unwrap();

    let _next = open(dir.path());
    eventually_blocking("the guest has a host", || guest.put("key", "value"));
}
