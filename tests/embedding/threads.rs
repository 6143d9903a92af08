//! Which threads a private map has, and when they run.

#![cfg(target_os = "linux")]

use std::collections::BTreeMap;
use std::time::Duration;

use raftmap::Keys;
use raftmap::blocking::Map;
use support::{DEADLINE, eventually_blocking, pause_blocking};

use crate::child::run_in_own_process;

/// The name of each of the map's threads, and how often it has gone to sleep.
pub(crate) fn sleep_counts_by_thread() -> Vec<(String, u64)> {
    let threads = std::fs::read_dir("/proc/self/task").unwrap().flatten();
    let statuses = threads.flat_map(|thread| std::fs::read_to_string(thread.path().join("status")));
    let of_one = |status: String| {
        let fields: BTreeMap<_, _> = status.lines().filter_map(|line| line.split_once(":\t")).collect();
        (fields["Name"].to_owned(), fields["voluntary_ctxt_switches"].parse().unwrap())
    };
    let mut all: Vec<_> = statuses.map(of_one).filter(|(name, _)| name.starts_with("raftmap")).collect();
    all.sort();
    all
}

fn wait_until_asleep() {
    eventually_blocking("three threads, and six seconds without a wake-up", || {
        let before = sleep_counts_by_thread();
        pause_blocking(Duration::from_secs(if before.len() == 3 { 6 } else { 1 }));
        let after = sleep_counts_by_thread();
        if after.len() == 3 && after == before { Ok(()) } else { Err((before, after)) }
    });
}

#[test]
fn an_idle_map_stops_ticking_and_its_timers_resume_when_needed() {
    run_in_own_process(|dir| {
        let map = Map::open(dir).unwrap();
        map.put("key", "value").unwrap();
        assert_eq!(map.count(Keys::all()).unwrap(), 1);
        wait_until_asleep();

        // No call wakes the replica meanwhile: these reads do not reach it.
        map.put_for("brief", "value", Duration::from_millis(1_500)).unwrap();
        eventually_blocking("the key's expiry", || map.get("brief").unwrap().is_none());
        wait_until_asleep();
    });
}

/// The requests that the replica has taken on the caller's thread never woke its task.
#[test]
fn a_blocking_caller_runs_the_replica_unless_it_has_a_deadline() {
    run_in_own_process(|dir| {
        let map = Map::open(dir).unwrap();
        let node_sleeps =
            || sleep_counts_by_thread().into_iter().find(|(name, _)| name == "raftmap-node").unwrap().1;
        // This request needs no disk, whose speed would decide which thread syncs.
        let wake_ups = |map: &Map| {
            let before = node_sleeps();
            for _ in 0..100 {
                pause_blocking(Duration::from_millis(1));
                map.read_index().unwrap();
            }
            node_sleeps() - before
        };
        eventually_blocking("calls that leave the task asleep", || wake_ups(&map) < 20);
        // On a busy machine, the task's thread may get its next request before it has gone to sleep.
        eventually_blocking("calls that wake the task", || wake_ups(&map.with_deadline(DEADLINE)) >= 50);
    });
}

/// The number of `write` system calls that this thread has made.
fn own_write_calls() -> u64 {
    let counters = std::fs::read_to_string("/proc/thread-self/io").unwrap();
    counters.lines().find_map(|line| line.strip_prefix("syscw: ")).unwrap().parse().unwrap()
}

#[test]
fn a_blocking_caller_syncs_its_write_itself_after_a_rest_and_the_witness_follows() {
    let map = Map::temporary().unwrap();
    let witness_syncs = || map.node().unwrap().metrics().unwrap().counters["log_idle_syncs"];

    // The replica's task may happen to be awake, and then takes the write.
    eventually_blocking("a put that its caller writes", || {
        pause_blocking(Duration::from_millis(200));
        let before = own_write_calls();
        map.put("key", "value").unwrap();
        own_write_calls() >= before + 2
    });

    // The log reports its counters with each write. Other work wakes its thread now and then, so one witness proves nothing.
    let follows_a_synced_witness = |_| {
        let before = witness_syncs();
        pause_blocking(Duration::from_millis(200));
        map.put("key", "value").unwrap();
        witness_syncs() > before
    };
    eventually_blocking("four synced witnesses in a row", || (0..4).all(follows_a_synced_witness));
}
