//! TTLs on the machine's real clocks: the id of its boot, and a process that is stopped.

#![cfg(target_os = "linux")]

use std::io::Write;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use raftmap::OpenOptions;
use raftmap::blocking::Map;
use support::{RunningProcess, eventually_blocking, pause_blocking};

use crate::child::{child_dir, rerun_test_command};
use crate::shared_maps::shared;

/// The TTL of the key that expires while its process is stopped.
const SHORT_TTL: Duration = Duration::from_secs(2);

const HOUR: Duration = Duration::from_secs(3_600);

#[test]
fn a_ttl_runs_while_the_map_is_closed() {
    let dir = tempfile::tempdir().unwrap();
    let map = Map::open_with(dir.path(), OpenOptions::new()).unwrap();
    map.put_for("key", "", HOUR).unwrap();
    map.close().unwrap();
    pause_blocking(Duration::from_millis(300));

    for options in [OpenOptions::new().read_only(), OpenOptions::new()] {
        let map = Map::open_with(dir.path(), options).unwrap();
        let left = map.get_with_ttl(["key"]).unwrap().remove(0).unwrap().left.unwrap();
        assert!(HOUR / 2 < left && left < HOUR - Duration::from_millis(290), "{left:?}");
        map.close().unwrap();
    }
    assert!(!dir.path().join("CLOCK").exists());
}

#[test]
fn a_second_open_in_one_boot_stores_no_anchor() {
    let [with_anchor, without] = [true, false].map(|has_had_ttl| {
        let dir = tempfile::tempdir().unwrap();
        let versions = [has_had_ttl, false].map(|sets_ttl| {
            let map = Map::open_with(dir.path(), OpenOptions::new()).unwrap();
            if sets_ttl {
                map.put_for("key", "", HOUR).unwrap();
            }
            let version = map.put("key", "").unwrap();
            map.close().unwrap();
            version
        });
        versions[1] - versions[0]
    });
    assert_eq!(with_anchor, without);
}

/// Writes a key, and reads it as the first thing after the test has stopped and continued this process.
fn write_and_read(dir: &Path, options: OpenOptions) {
    let wait_for_the_test = || std::io::stdin().lines().next();
    let map = Map::open_with(dir, options).unwrap();
    println!("hosting");
    wait_for_the_test();

    // So many keys expire before it that no single entry reaches it.
    for thousand in 0..3 {
        let keys = (0..1_000).map(|key| format!("{thousand}/{key}"));
        map.apply(keys.fold(raftmap::Transaction::new(), |all, key| all.put_for(key, "", SHORT_TTL)))
            .unwrap();
    }
    map.put_for("key", "expired", SHORT_TTL).unwrap();
    println!("written");

    wait_for_the_test();
    assert_eq!(map.get("key").unwrap(), None);

    // A guest must find this host, and not take over.
    eventually_blocking("the test's read", || dir.join("done").exists());
}

/// The host's own first read and a guest's, which has waited for it, must both miss a key that expired during the stop.
fn check_first_reads_after_a_stop(options: OpenOptions, has_guest: bool) {
    if let Some(dir) = child_dir() {
        return write_and_read(&dir, options);
    }

    let dir = tempfile::tempdir().unwrap();
    let (input, mut go_on) = std::io::pipe().unwrap();
    let host = RunningProcess::start(rerun_test_command(dir.path()).stdin(Stdio::from(input)));
    host.wait_for_line("hosting");
    let guest = has_guest.then(|| Map::open_with(dir.path(), options.guest()).unwrap());
    go_on.write_all(b"\n").unwrap();

    host.wait_for_line("written");
    host.signal("STOP");
    let state = || std::fs::read_to_string(format!("/proc/{}/stat", host.pid())).unwrap();
    eventually_blocking("the host to stop", || state().contains(") T "));
    pause_blocking(SHORT_TTL * 2);
    go_on.write_all(b"\n").unwrap();

    std::thread::scope(|scope| {
        let read = scope.spawn(|| guest.as_ref().and_then(|guest| guest.get("key").unwrap()));
        pause_blocking(Duration::from_millis(100));
        host.signal("CONT");
        assert_eq!(read.join().unwrap(), None);
    });
    std::fs::write(dir.path().join("done"), "").unwrap();
    host.wait_output().expect_code(0);
}

#[test]
fn a_stopped_private_map_returns_no_expired_key_when_it_continues() {
    check_first_reads_after_a_stop(OpenOptions::new(), false);
}

#[test]
fn a_stopped_host_returns_no_expired_key_when_it_continues() {
    check_first_reads_after_a_stop(shared(), true);
}
