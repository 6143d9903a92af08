//! A blocking client of a cluster, whose callers send their requests and receive the responses themselves.

use std::sync::mpsc;
use std::thread;

use raftmap::blocking::Map;
use raftmap::{ConnectOptions, Error, NodeOptions};
use support::{DEADLINE, eventually_blocking, free_address, node_config};

use crate::handles::MapKind;

#[cfg(target_os = "linux")]
#[test]
fn a_lone_call_wakes_no_thread_of_the_client() {
    const CALLS: u64 = 50;
    crate::child::run_in_own_process(|dir| {
        // A node on tokio's driver has no threads with the names of the client's.
        let (runtime, address) = (tokio::runtime::Runtime::new().unwrap(), free_address());
        let options = NodeOptions::of(node_config(1, dir, address)).standalone();
        let _node = runtime.block_on(raftmap::Node::start(options)).unwrap();
        let map =
            Map::connect(&[address.into()], &ConnectOptions::default()).unwrap().with_deadline(DEADLINE);

        let sleeps = || -> u64 {
            let threads = crate::threads::sleep_counts_by_thread().into_iter();
            threads
                .filter(|(name, _)| name == "raftmap-client" || name == "raftmap-io")
                .map(|(_, count)| count)
                .sum()
        };
        let calls: [&dyn Fn(); 2] =
            [&|| _ = map.put("key", "value").unwrap(), &|| _ = map.get("key").unwrap()];
        for call in calls {
            // Timers still wake the client's thread, the more often the slower the calls are.
            eventually_blocking("calls that leave the threads asleep", || {
                let before = sleeps();
                (0..CALLS).for_each(|_| call());
                let count = sleeps().wrapping_sub(before);
                if count < CALLS { Ok(()) } else { Err(count) }
            });
        }
    });
}

#[test]
fn threads_share_a_client_until_another_closes_it() {
    let dir = tempfile::tempdir().unwrap();
    let (map, _server) = MapKind::Connect.open_map(dir.path());
    map.put("key", "value").unwrap();

    let (progress, progressed) = mpsc::channel();
    thread::scope(|scope| {
        for _ in 0..4 {
            let (map, progress) = (&map, progress.clone());
            scope.spawn(move || {
                (0..50).for_each(|_| assert_eq!(map.get("key").unwrap().unwrap().value, "value"));
                progress.send(()).unwrap();
                drop(progress);
                let error = std::iter::repeat_with(|| map.get("key")).find_map(Result::err);
                assert!(matches!(error, Some(Error::Stopped)), "{error:?}");
            });
        }
        drop(progress);
        let finished = progressed.iter().count();
        map.clone().close().unwrap();
        assert_eq!(finished, 4);
    });
}

/// More calls than a task's cooperative budget allows, on a thread whose scheduler cannot run meanwhile.
#[tokio::test]
async fn a_client_works_within_an_async_task() {
    let dir = tempfile::tempdir().unwrap();
    let (map, _server) = MapKind::Connect.open_map(dir.path());
    (0..150).for_each(|_| assert!(map.get("key").unwrap().is_none()));
}

#[test]
fn the_pairs_of_put_many_may_wait_for_other_calls_of_the_client() {
    let dir = tempfile::tempdir().unwrap();
    let (map, _server) = MapKind::Connect.open_map(dir.path());
    map.put("key", "value").unwrap();

    let read_on_other_thread = || thread::scope(|scope| scope.spawn(|| map.get("key")).join().unwrap());
    let pairs = ["a", "b", "c"].into_iter().map(|key| (key, read_on_other_thread().unwrap().unwrap().value));
    assert_eq!(map.put_many(pairs).unwrap().len(), 3);
}
