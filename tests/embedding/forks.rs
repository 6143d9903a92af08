//! Inherited handles fail in a forked child and do not affect the parent. The child can open its own maps.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};

use fork::Fork;
use raftmap::blocking::Map;
use raftmap::cluster::StopReason;
use raftmap::{Error, Keys, Node};
use rustix::process::{Pid, Signal, kill_process};
use support::DEADLINE;

use crate::child::run_in_own_process;
use crate::handles::{HOUR, Handles, MAP_KINDS, MapKind};

/// A forked process that has done its work. It keeps running until this is dropped.
pub(crate) struct ForkedChild(i32, UnixStream);

impl Drop for ForkedChild {
    fn drop(&mut self) {
        kill_process(Pid::from_raw(self.0).unwrap(), Signal::KILL).unwrap();
        fork::waitpid(self.0).unwrap();
    }
}

/// Gives a forked child's copy of `inherited` to `work`, and returns the parent's once that has succeeded.
pub(crate) fn run_in_forked_child<T>(inherited: T, work: impl FnOnce(T)) -> (T, ForkedChild) {
    let (ours, mut theirs) = UnixStream::pair().unwrap();
    let Fork::Parent(pid) = fork::fork().unwrap() else {
        drop(ours);
        let succeeded = catch_unwind(AssertUnwindSafe(|| work(inherited))).is_ok();
        theirs.write_all(&[succeeded.into()]).unwrap();
        let _parent_is_gone = theirs.read(&mut [0]);
        std::process::abort()
    };
    let (mut child, mut verdict) = (ForkedChild(pid, ours), [0]);
    drop(theirs);
    child.1.set_read_timeout(Some(DEADLINE)).unwrap();
    child.1.read_exact(&mut verdict).expect("the child neither hangs nor dies");
    assert_eq!(verdict, [1], "the child has panicked");
    (inherited, child)
}

#[test]
fn every_call_in_a_forked_child_fails_and_the_parent_continues() {
    run_in_own_process(|dir| {
        for kind in MAP_KINDS {
            let (map, server) = kind.open_map(dir);
            let handles = Handles::of(&map);
            let (inherited, _) = run_in_forked_child((map, server, handles), |(map, _server, handles)| {
                let node = handles.node.clone();
                assert!(node.is_none_or(|node| matches!(node.stop_reason(), Some(StopReason::Forked))));
                handles.assert_all_calls_fail(|error| matches!(error, Error::Forked));
                assert!(map.close().unwrap_err().to_string().contains("fork"));
            });
            let ((map, _server, mut handles), _) = run_in_forked_child(inherited, drop);

            assert_eq!(map.holder("job").unwrap().unwrap().version, handles.lock.token());
            assert!(handles.snapshot.get("web").unwrap().is_some() && map.get("web").unwrap().is_some());
            handles.mirror.reached(map.put("key", "value").unwrap()).unwrap();
            handles.watch.next().unwrap().unwrap();
        }
    });
}

#[test]
fn a_forked_child_does_not_wait_for_a_mutex_that_a_parent_thread_held() {
    run_in_own_process(|dir| {
        let (map, is_done) = (Map::open(dir).unwrap(), AtomicBool::new(false));
        let (lock, mirror) =
            (map.lease(HOUR).unwrap().lock("job").unwrap(), map.mirror(Keys::all()).unwrap());
        let take_locks = || (map.seen(), map.cluster_id(), lock.is_held(), mirror.age());
        std::thread::scope(|scope| {
            scope.spawn(|| {
                while !is_done.load(Ordering::Relaxed) {
                    take_locks();
                    mirror.view().unwrap();
                }
            });
            let fork_often = || {
                for _ in 0..30 {
                    run_in_forked_child((), |()| {
                        take_locks();
                        assert!(matches!(mirror.view(), Err(Error::Forked)));
                        assert!(matches!(map.put("key", "value"), Err(Error::Forked)));
                    });
                }
            };
            let forked = catch_unwind(AssertUnwindSafe(fork_often));
            is_done.store(true, Ordering::Relaxed);
            forked.unwrap();
        });
    });
}

#[test]
fn a_forked_child_can_open_its_own_maps() {
    run_in_own_process(|dir| {
        let of_the_parent = MapKind::Connect.open_map(dir);
        of_the_parent.0.put("key", "value").unwrap();
        run_in_forked_child((), |()| {
            for kind in MAP_KINDS {
                let (map, _server) = kind.open_map(&dir.join("child"));
                drop(Handles::of(&map));
                map.close().unwrap();
            }
        });
    });
}

#[test]
fn a_forked_child_leaves_the_async_node_of_its_parent_running() {
    run_in_own_process(|dir| {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let node = runtime.block_on(Node::open(dir)).unwrap();
        let lock = runtime.block_on(async { node.lease(HOUR).await?.lock("job").await }).unwrap();
        let (inherited, _) = run_in_forked_child((node, lock), |(node, _lock)| {
            let own = tokio::runtime::Runtime::new().unwrap();
            assert!(matches!(own.block_on(node.get("key")), Err(Error::Forked)));
            assert!(own.block_on(node.shutdown()).is_err());
        });
        let ((node, lock), _) = run_in_forked_child(inherited, |(node, _lock)| node.crash());
        assert_eq!(runtime.block_on(node.holder("job")).unwrap().unwrap().version, lock.token());
    });
}

#[test]
fn a_close_unlocks_the_directory_although_a_forked_child_has_inherited_the_lock() {
    run_in_own_process(|dir| {
        let (map, _child) = run_in_forked_child(Map::open(dir).unwrap(), drop);
        map.close().unwrap();
        Map::open(dir).unwrap();
    });
}
