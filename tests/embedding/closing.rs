//! A close reaches every handle and every thread. Until then, the map's node can be observed.

use std::sync::Barrier;
use std::time::Duration;

use raftmap::blocking::Map;
use raftmap::cluster::{Readiness, StopReason};
use raftmap::{Error, Keys, Node, NodeOptions};
use support::{
    DEADLINE, Nodes, contenders, eventually_blocking, free_addresses, node_config, pause_blocking,
    within_deadline,
};

use crate::handles::{HOUR, Handles, MAP_KINDS, MapKind};

fn is_stopped(error: &Error) -> bool {
    matches!(error, Error::Stopped)
}

#[test]
fn every_handle_fails_after_a_close_or_a_crash() {
    for (kind, crashes) in MAP_KINDS.into_iter().flat_map(|kind| [(kind, false), (kind, true)]) {
        let dir = tempfile::tempdir().unwrap();
        let (map, server) = kind.open_map(dir.path());
        let handles = Handles::of(&map);
        if crashes {
            map.crash()
        } else {
            map.close().unwrap()
        }
        handles.assert_all_calls_fail(is_stopped);

        let map = server.unwrap_or_else(|| kind.open_map(dir.path()).0);
        assert!(map.get("key").unwrap().is_none());
        assert_eq!(map.count(Keys::prefix("typed/")).unwrap(), 1, "{kind:?}");
    }
}

#[test]
fn a_close_ends_the_calls_that_wait_in_other_threads() {
    for kind in MAP_KINDS {
        let dir = tempfile::tempdir().unwrap();
        let (map, _server) = kind.open_map(dir.path());
        let lease = map.lease(HOUR).unwrap();
        let (lock, quiet) = (lease.lock("job").unwrap(), || Keys::prefix("quiet/"));
        let (mut watch, mut mirror) = (map.watch(quiet(), None).unwrap(), map.mirror(quiet()).unwrap());
        let (mut election, node) = (map.observe("quiet").unwrap(), map.node());
        std::thread::scope(|scope| {
            let waiting = [
                scope.spawn(|| watch.next().unwrap().map(drop)),
                scope.spawn(|| mirror.next_timeout(HOUR).map(drop)),
                scope.spawn(|| election.next().unwrap().map(drop)),
                scope.spawn(|| lease.lock("job").map(drop)),
            ];
            let lost = scope.spawn(|| lock.lost());
            let stopped = scope.spawn(|| node.as_ref().and_then(|node| node.stop_reason()));
            eventually_blocking("the waiter", || map.block_on(contenders(map.clerk())) == 2);
            map.close().unwrap();
            for (number, call) in waiting.into_iter().enumerate() {
                let ended = call.join().unwrap();
                assert!(ended.as_ref().is_err_and(is_stopped), "{kind:?}, call {number}: {ended:?}");
            }
            lost.join().unwrap();
            assert!(stopped.join().unwrap().is_none());
        });
    }
}

#[test]
fn a_write_that_races_a_close_is_stored_unless_its_error_says_it_was_not() {
    for kind in MAP_KINDS {
        let dir = tempfile::tempdir().unwrap();
        let (map, server) = kind.open_map(dir.path());
        let write = |thread: usize| {
            let put =
                |number: u64| map.put(format!("{thread}/{number}"), "").err().map(|error| (number, error));
            (0..).find_map(put).unwrap()
        };
        let ends = std::thread::scope(|scope| {
            let writers = [0, 1, 2, 3].map(|thread| scope.spawn(move || write(thread)));
            eventually_blocking("some writes", || map.len().unwrap() > 20);
            map.clone().close().unwrap();
            writers.map(|writer| writer.join().unwrap())
        });
        let map = server.unwrap_or_else(|| kind.open_map(dir.path()).0);
        for (thread, (acknowledged, error)) in ends.into_iter().enumerate() {
            let stored = map.count(Keys::prefix(format!("{thread}/"))).unwrap();
            match error {
                Error::Stopped => assert_eq!(stored, acknowledged, "{kind:?}"),
                Error::Unknown(_) if kind != MapKind::Open => assert!(stored >= acknowledged),
                error => panic!("{kind:?}: {error}"),
            }
        }
    }
}

#[test]
fn the_keys_of_a_closed_client_expire() {
    let dir = tempfile::tempdir().unwrap();
    let (client, Some(server)) = MapKind::Connect.open_map(dir.path()) else { unreachable!() };
    let ttl = Duration::from_secs(1);
    let _held =
        (client.lease(ttl).unwrap().lock("job").unwrap(), client.register("web", "here", ttl).unwrap());
    client.close().unwrap();
    // This write ends after any that the client has left in the log.
    server.delete("absent").unwrap();
    eventually_blocking("the keys to expire", || server.is_empty().unwrap());
    // A registration that merely missed a renewal would come back.
    pause_blocking(2 * ttl);
    assert!(server.is_empty().unwrap());
}

#[test]
fn the_handle_of_a_closed_member_does_not_fail_over_to_other_members() {
    let (dir, addresses) = (tempfile::tempdir().unwrap(), free_addresses(2));
    let config = |id: u64| node_config(id, dir.path().join(id.to_string()), addresses[&id]);
    let first = Map::start(config(1)).unwrap().with_deadline(DEADLINE);
    first.init_cluster(DEADLINE).unwrap();
    let second =
        Map::start(NodeOptions::of(config(2)).join([addresses[&1].into()])).unwrap().with_deadline(DEADLINE);
    eventually_blocking("two voters", || first.members().unwrap().voters() == 2);
    let (handles, node) = (Handles::of(&second), second.node().unwrap());
    assert!(node.stop_reason_timeout(Duration::ZERO).is_none());

    eventually_blocking("the removal", || first.remove_member(2));
    assert!(matches!(node.stop_reason_timeout(DEADLINE), Some(StopReason::Removed(_))));
    assert!(second.clone().close().is_err() && second.close().is_err(), "each close names the fault");
    handles.assert_all_calls_fail(is_stopped);
}

#[test]
fn each_of_several_closes_returns_only_once_the_map_is_closed() {
    let dir = tempfile::tempdir().unwrap();
    let (map, _) = MapKind::Start.open_map(dir.path());
    map.put("key", "value").unwrap();
    let (node, together) = (map.node().unwrap(), Barrier::new(4));
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                together.wait();
                map.clone().close().unwrap();
                assert!(node.has_stopped());
            });
        }
    });
}

#[cfg(target_os = "linux")]
#[test]
fn a_close_ends_the_threads_although_handles_remain() {
    crate::child::run_in_own_process(|dir| {
        let threads = || std::fs::read_dir("/proc/self/task").unwrap().count();
        let before = threads();
        let closed = MAP_KINDS.map(|kind| {
            let (map, server) = kind.open_map(dir);
            let handles = Handles::of(&map);
            [Some(map), server].into_iter().flatten().for_each(|map| map.close().unwrap());
            handles
        });
        eventually_blocking("the threads to end", || threads() == before);
        drop(closed);
    });
}

#[test]
fn a_blocking_node_observer_works_without_async_and_does_not_keep_its_map_open() {
    for kind in MAP_KINDS {
        let dir = tempfile::tempdir().unwrap();
        let (map, _server) = kind.open_map(dir.path());
        assert_eq!(map.node().is_some(), kind != MapKind::Connect);
        let Some(node) = map.node() else { continue };
        node.wait_ready(DEADLINE).unwrap();
        map.put("key", "value").unwrap();
        assert_eq!((node.leader(), node.node_status().unwrap().pairs), (Some(1), 1));
        assert_eq!(node.changes().next().unwrap().leader, Some(1));
        eventually_blocking("readiness", || matches!(node.readiness(), Ok(Readiness::Ready)));
        assert!(!node.metrics().unwrap().counters.is_empty() && !node.reload_identity().unwrap());
        assert!(node.stop_reason_timeout(Duration::ZERO).is_none() && !node.has_stopped());
        drop(map);
        assert!(node.has_stopped() && node.stop_reason().is_none());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_client_of_a_private_node_fails_once_that_node_stops() {
    for stop in ["shutdown", "crash", "drop"] {
        let dir = tempfile::tempdir().unwrap();
        let node = Node::open(dir.path()).await.unwrap();
        let (clerk, lock) = (node.clerk(), node.lease(HOUR).await.unwrap().lock("job").await.unwrap());
        match stop {
            "shutdown" => node.shutdown().await.unwrap(),
            "crash" => node.crash(),
            _ => drop(node),
        }
        assert!(!lock.is_held(), "{stop}");
        within_deadline(lock.lost()).await;
        assert!(clerk.get("key").await.is_err_and(|error| is_stopped(&error)));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_client_of_a_stopped_member_fails_over_to_the_other_members() {
    let mut cluster = Nodes::start(3).await;
    let clerk = cluster[3].with_deadline(DEADLINE);
    let lock = clerk.lease(HOUR).await.unwrap().lock("job").await.unwrap();
    cluster.shutdown(3).await;
    clerk.put("key", "value").await.unwrap();
    assert!(lock.is_held());
}
