//! Several opens of one directory with `OpenOptions::shared`. Within one process they use the socket as separate processes do.

use std::io::{BufRead, BufReader};
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use raftmap::blocking::Map;
use raftmap::errors::StartError;
use raftmap::results::Scan;
use raftmap::storage::OpenError;
use raftmap::storage::os::SharedDir;
use raftmap::{Error, Keys, Node, OpenOptions};
use support::{DEADLINE, contenders, eventually_blocking, noise};

use crate::child::{child_dir, rerun_test_command};
use crate::handles::{HOUR, Handles};
use crate::takeovers::relay::Relay;

pub(crate) fn shared() -> OpenOptions {
    OpenOptions::new().shared().lock_timeout(DEADLINE)
}

pub(crate) fn open(dir: &Path) -> Map {
    Map::open_with(dir, shared()).unwrap()
}

fn open_at_once(dir: &Path, options: OpenOptions) -> Result<Map, StartError> {
    Map::open_with(dir, options.lock_timeout(Duration::ZERO))
}

pub(crate) fn sessions(map: &Map) -> u64 {
    map.node().unwrap().node_status().unwrap().sessions
}

pub(crate) fn read_snapshots(map: &Map) -> u64 {
    map.node().unwrap().metrics().unwrap().counters["map_read_snapshots_now"]
}

#[test]
fn a_guest_has_every_call_before_and_after_a_takeover() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("map");
    let [host, heir] = [(); 2].map(|()| open(&dir));
    let guest = Map::open_with(&dir, shared().guest()).unwrap();
    let mut handles = Handles::of(&guest);
    let large = noise(7_u64, 1 << 20);
    for ending in [Some(host), None] {
        let version = guest.put("key", &large).unwrap();
        assert_eq!(heir.get("key").unwrap().unwrap().value, large);
        handles.mirror.reached(version).unwrap();
        handles.watch.next().unwrap().unwrap();
        assert_eq!(guest.pairs(Keys::prefix("k")).count(), 1);
        assert!(guest.snapshot().unwrap().get("key").unwrap().is_some());
        // The record of the typed map counts too.
        assert_eq!(guest.backup(home.path().join("backup")).unwrap().pairs, heir.len().unwrap() + 1);
        guest.compact().unwrap();
        // A single check gives the host only a second.
        eventually_blocking("readiness", || guest.node().unwrap().readiness().unwrap().is_ready());
        assert_eq!(heir.holder("job").unwrap().unwrap().version, handles.lock.token());
        if let Some(host) = ending {
            host.crash();
        }
    }
    // Only Linux has views, whose states outlive their host.
    assert_eq!(
        matches!(handles.snapshot.get("web"), Err(Error::SnapshotExpired)),
        !cfg!(target_os = "linux")
    );
    guest.close().unwrap();
    handles.assert_all_calls_fail(|error| matches!(error, Error::Stopped));
}

#[tokio::test]
async fn concurrent_adds_return_each_sum_once_while_host_after_host_ends() {
    const TASKS: i64 = 32;
    let dir = tempfile::tempdir().unwrap();
    let mut host = Node::open_with(dir.path(), shared()).await.unwrap();
    let guest = Node::open_with(dir.path(), shared().guest()).await.unwrap();
    let (stop, stopped) = tokio::sync::watch::channel(false);
    let mut tasks = tokio::task::JoinSet::new();
    for _ in 0..TASKS {
        let (map, stopped) = (guest.clerk(), stopped.clone());
        tasks.spawn(async move {
            let mut sums = Vec::new();
            while !*stopped.borrow() {
                sums.push(map.add("sum", 1).await.unwrap());
            }
            sums
        });
    }
    for round in 0..12 {
        let heir = Node::open_with(dir.path(), shared()).await.unwrap();
        guest.put("round", round.to_string()).await.unwrap();
        match round % 3 {
            0 => host.crash(),
            1 => host.shutdown().await.unwrap(),
            _ => drop(host),
        }
        host = heir;
    }
    stop.send_replace(true);
    let mut sums = tasks.join_all().await.concat();
    sums.sort_unstable();
    assert_eq!(sums, Vec::from_iter(1..=sums.len() as i64));
    assert_eq!(host.add("sum", 0).await.unwrap(), sums.len() as i64);
}

#[test]
fn locks_outlive_a_host_and_go_only_when_no_process_is_left() {
    let dir = tempfile::tempdir().unwrap();
    let host = open(dir.path());
    let guest = Map::open_with(dir.path(), shared().guest()).unwrap();
    let lock = guest.lease(HOUR).unwrap().lock("job").unwrap();
    host.close().unwrap();

    let refused = open_at_once(dir.path(), OpenOptions::new()).unwrap_err();
    assert!(matches!(refused, StartError::Storage(OpenError::InUse { .. })));
    assert!(refused.to_string().contains("OpenOptions::shared"), "{refused}");
    let newcomer = open(dir.path());
    assert_eq!(newcomer.holder("job").unwrap().unwrap().version, lock.token());

    let survivor = open(dir.path());
    let own = survivor.lease(HOUR).unwrap().lock("own").unwrap();
    guest.crash();
    newcomer.crash();
    assert_eq!(survivor.holder("own").unwrap().unwrap().version, own.token());
    survivor.crash();
    let fresh = open(dir.path());
    assert_eq!(fresh.block_on(contenders(fresh.clerk())), 0);
    assert_eq!(sessions(&fresh), 0);
}

#[test]
fn locks_outlive_the_deletion_of_the_lock_file_between_two_hosts() {
    let dir = tempfile::tempdir().unwrap();
    let host = open(dir.path());
    let guest = Map::open_with(dir.path(), shared().guest()).unwrap();
    let lock = guest.lease(HOUR).unwrap().lock("job").unwrap();
    host.crash();
    std::fs::remove_file(dir.path().join("LOCK")).unwrap();
    let newcomer = open(dir.path());
    assert_eq!(newcomer.holder("job").unwrap().unwrap().version, lock.token());
}

#[test]
fn an_open_names_the_deleted_socket_of_a_host() {
    let dir = tempfile::tempdir().unwrap();
    let _host = open(dir.path());
    std::fs::remove_file(dir.path().join("SOCKET")).unwrap();
    for options in [shared(), shared().guest()] {
        let refused = open_at_once(dir.path(), options).unwrap_err();
        assert!(refused.to_string().contains("`SOCKET` was deleted"), "{refused}");
    }
}

#[test]
fn sixteen_first_opens_at_once_make_one_map() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("new/map");
    let mut sums = std::thread::scope(|scope| {
        let opens = [(); 16].map(|()| scope.spawn(|| open(&dir).add("opens", 1).unwrap()));
        opens.map(|open| open.join().unwrap())
    });
    sums.sort_unstable();
    assert!(sums.into_iter().eq(1..=16));
    assert!(!dir.join("SOCKET").exists());
}

#[test]
fn a_killed_guests_session_and_read_snapshots_go() {
    let dir = tempfile::tempdir().unwrap();
    let [host, guest] = [(); 2].map(|()| open(dir.path()));
    guest.put("key", "value").unwrap();
    // Only the host has the TTLs, so it holds the snapshot of these pages.
    guest.put("other", "value").unwrap();
    let mut pages = guest.clerk().pages(Scan { limit: 1, ..Scan::prefix("") }, true);
    tokio::runtime::Runtime::new().unwrap().block_on(pages.next(1)).unwrap();
    assert_eq!([sessions(&host), read_snapshots(&host)], [1, 1]);
    guest.crash();
    eventually_blocking("the release", || ([sessions(&host), read_snapshots(&host)] == [0, 0]).then_some(()));
}

#[test]
fn a_guest_without_a_host_fails_its_calls_until_one_comes() {
    let dir = tempfile::tempdir().unwrap();
    let as_guest = || open_at_once(dir.path(), OpenOptions::new().guest());
    assert!(matches!(as_guest(), Err(StartError::NoMap { .. })));
    assert_eq!(dir.path().read_dir().unwrap().count(), 0);
    let host = open(dir.path());
    let guest = as_guest().unwrap();
    guest.put("key", "value").unwrap();
    host.close().unwrap();
    let error = guest.get("key").unwrap_err();
    assert!(
        matches!(error, Error::NotReady { .. }) && error.to_string().contains("no process hosts it"),
        "{error}"
    );
    assert!(matches!(guest.put("key", "other"), Err(Error::NotReady { .. })));
    assert!(matches!(as_guest(), Err(StartError::NoHost { .. })));

    let _host = open(dir.path());
    assert_eq!(eventually_blocking("the new host", || guest.get("key").ok()).unwrap().value, "value");
}

#[test]
fn a_read_only_guest_reads_and_backs_up_but_changes_nothing() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("map");
    let host = open(&dir);
    let reader = Map::open_with(&dir, shared().read_only()).unwrap();
    host.put("key", "value").unwrap();
    assert!(reader.transact(|attempt| attempt.get("key")).unwrap().is_some());
    assert_eq!(reader.backup(home.path().join("backup")).unwrap().pairs, 1);
    assert!(matches!(reader.put("key", "other"), Err(Error::ReadOnly)));
    assert!(matches!(reader.compact(), Err(Error::ReadOnly)));
    host.close().unwrap();
    open_at_once(&dir, OpenOptions::new()).expect("a reader keeps no writer out");
}

#[test]
fn a_backup_does_not_replace_a_file_of_a_map() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("map");
    let map = open(&dir);
    map.put("key", "value").unwrap();

    for name in ["NODE", "LOCK", "RAFTMAP-HOST", "FENCED", "seg-0000000000000001.wal"] {
        let refused = raftmap::chain(&map.backup(dir.join(name)).unwrap_err());
        assert!(refused.contains("choose another name"), "{name}: {refused}");
    }
    map.backup(dir.join("map.backup")).unwrap();
    map.backup(home.path().join("NODE")).unwrap();

    map.close().unwrap();
    assert_eq!(open(&dir).get("key").unwrap().unwrap().value, "value");
}

#[test]
fn an_unshared_map_has_no_socket_and_keeps_a_shared_open_out() {
    let dir = tempfile::tempdir().unwrap();
    let _alone = Map::open(dir.path()).unwrap();
    assert!(!dir.path().join("SOCKET").exists());
    let refused = open_at_once(dir.path(), shared()).unwrap_err();
    assert!(matches!(refused, StartError::Storage(OpenError::InUse { .. })), "{refused}");
}

#[test]
fn a_takeover_stays_in_a_directory_with_a_long_path_that_was_renamed_and_replaced() {
    let home = tempfile::tempdir().unwrap();
    let parent = home.path().join("a".repeat(150)).join("b".repeat(150));
    let [dir, moved] = ["map", "moved"].map(|name| parent.join(name));
    let [host, heir] = [(); 2].map(|()| open(&dir));
    host.put("key", "old").unwrap();
    std::fs::rename(&dir, &moved).unwrap();
    let other = open(&dir);
    host.crash();
    assert_eq!(heir.get("key").unwrap().unwrap().value, "old");
    assert_eq!(other.len().unwrap(), 0);
    assert_eq!(open(&moved).len().unwrap(), 1);
}

#[test]
fn a_takeover_creates_no_map_where_the_files_are_gone() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("map");
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let host = open(&dir);
    let relay = Relay::start(&dir, runtime.handle());
    let heir = open_at_once(&dir, shared()).unwrap();

    // A running host may create a file at any moment. So the files go after its end, which the relay hides from the heir.
    relay.hold_responses();
    host.crash();
    for file in dir.read_dir().unwrap() {
        std::fs::remove_file(file.unwrap().path()).unwrap();
    }
    relay.end(false);

    let error = heir.get("key").unwrap_err();
    assert!(error.to_string().contains("deleted or emptied"), "{error}");
    assert_eq!(dir.read_dir().unwrap().count(), 0);
}

#[test]
fn only_a_stale_socket_is_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("SOCKET");
    drop(UnixListener::bind(&socket).unwrap());
    open(dir.path()).close().unwrap();
    std::fs::write(&socket, "not ours").unwrap();
    assert!(matches!(Map::open_with(dir.path(), shared()), Err(StartError::ForeignFile { .. })));
    assert_eq!(std::fs::read(&socket).unwrap(), b"not ours");
}

#[test]
fn an_open_waits_for_a_recovery_that_takes_longer_than_its_timeout() {
    let dir = tempfile::tempdir().unwrap();
    Map::open(dir.path()).unwrap().put("key", "value").unwrap();
    let recovering = SharedDir::new(dir.path());
    let lock = recovering.try_lock().unwrap().unwrap();
    let listener = recovering.listen().unwrap();
    std::thread::scope(|scope| {
        let waiting =
            scope.spawn(|| Map::open_with(dir.path(), shared().lock_timeout(Duration::from_millis(100))));
        support::pause_blocking(Duration::from_millis(700));
        assert!(!waiting.is_finished());
        drop(lock);
        drop(listener);
        assert_eq!(waiting.join().unwrap().unwrap().len().unwrap(), 1);
    });
}

#[test]
fn a_guest_takes_over_from_a_killed_host_whose_forked_child_lives() {
    if let Some(dir) = child_dir() {
        let host = open(&dir);
        let wait_for_the_test = || std::io::stdin().lines().next();
        println!("hosting");
        wait_for_the_test();
        if let fork::Fork::Child = fork::fork().unwrap() {
            assert!(matches!(host.get("key"), Err(Error::Forked)));
            println!("forked");
        }
        wait_for_the_test();
        std::process::exit(0);
    }
    let dir = tempfile::tempdir().unwrap();
    let mut host =
        rerun_test_command(dir.path()).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut input = host.stdin.take().unwrap();
    let mut lines = BufReader::new(host.stdout.take().unwrap()).lines().map(Result::unwrap);
    assert!(lines.any(|line| line.ends_with("hosting")));
    let guest = open(dir.path()).with_deadline(DEADLINE);
    guest.put("key", "before").unwrap();
    std::io::Write::write_all(&mut input, b"\n").unwrap();
    assert!(lines.any(|line| line.ends_with("forked")));
    host.kill().unwrap();
    host.wait().unwrap();
    guest.put("key", "after").unwrap();
}

/// The socket is the owner's, as it is for a process that sees the directory through a read-only mount.
#[cfg(target_os = "linux")]
#[test]
fn a_process_that_may_only_read_the_files_can_only_read() {
    crate::child::run_in_own_process(|home| {
        use std::os::unix::fs::PermissionsExt;
        if rustix::process::geteuid().is_root() {
            std::os::unix::fs::chown(home, Some(65_534), None).unwrap();
            // The threads that the map starts inherit this.
            rustix::thread::set_thread_uid(rustix::process::Uid::from_raw(65_534)).unwrap();
        }
        let dir = home.join("map");
        open(&dir).close().unwrap();
        drop(UnixListener::bind(dir.join("SOCKET")).unwrap());
        std::fs::set_permissions(dir.join("SOCKET"), PermissionsExt::from_mode(0o400)).unwrap();
        let beside_stale_socket = open_at_once(&dir, shared().read_only());
        assert!(matches!(beside_stale_socket, Err(StartError::NoHost { .. })), "{beside_stale_socket:?}");

        let host = open(&dir);
        host.put("key", "value").unwrap();
        std::fs::set_permissions(dir.join("NODE"), PermissionsExt::from_mode(0o400)).unwrap();
        let reader = open(&dir);
        assert!(reader.get("key").unwrap().is_some());
        assert!(matches!(reader.put("key", "other"), Err(Error::ReadOnly)));
        std::fs::set_permissions(dir.join("NODE"), PermissionsExt::from_mode(0o000)).unwrap();
        let refused = Map::open_with(&dir, shared()).unwrap_err();
        assert!(refused.to_string().contains("Permission denied"), "{refused}");
    });
}
