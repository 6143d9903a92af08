//! Handles are used and dropped wherever a program may have them. A panic in a destructor aborts, so each test has a process.

use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use raftmap::blocking::Map;
use raftmap::{Error, Keys, Node};
use support::DEADLINE;
use tokio::runtime::{Builder, Handle, Runtime};

use crate::child::run_in_own_process;
use crate::handles::{HOUR, Handles, MAP_KINDS, MapKind};

struct OnDrop(Option<Box<dyn FnOnce()>>);

impl Drop for OnDrop {
    fn drop(&mut self) {
        self.0.take().unwrap()();
    }
}

thread_local!(static THREAD_EXIT_HOOK: RefCell<Option<OnDrop>> = const { RefCell::new(None) });

/// Runs `first` on a new thread, and the closure that it returns in a thread-local destructor: once before tokio's, and once
/// after.
fn run_at_thread_exit<F: FnOnce() + 'static>(dir: &Path, first: impl Fn(&Path) -> F + Sync) {
    for outlives_tokio in [true, false] {
        let run = || {
            // Destructors run in the reverse order of first use.
            if outlives_tokio {
                THREAD_EXIT_HOOK.with(|_| ());
            }
            assert!(Handle::try_current().is_err());
            let last = first(&dir.join(outlives_tokio.to_string()));
            THREAD_EXIT_HOOK.set(Some(OnDrop(Some(Box::new(last)))));
        };
        // An explicit join also waits for the destructors.
        std::thread::scope(|scope| scope.spawn(run).join().unwrap());
    }
}

/// The lock and the registration of [`Handles`] were removed, and the directory is free.
fn check_released(kind: MapKind, dir: &Path, server: Option<Map>) {
    let map = server.unwrap_or_else(|| kind.open_map(dir).0);
    assert!(map.holder("job").unwrap().is_none() && map.get("web").unwrap().is_none(), "{kind:?}");
}

#[test]
fn the_last_handles_can_be_dropped_in_a_thread_local_destructor() {
    run_in_own_process(|dir| {
        for kind in MAP_KINDS {
            run_at_thread_exit(dir, |dir| {
                let ((map, server), dir) = (kind.open_map(dir), dir.to_owned());
                let handles = Handles::of(&map);
                move || {
                    drop((map, handles));
                    check_released(kind, &dir, server);
                }
            });
        }
    });
}

#[test]
fn every_call_works_in_a_thread_local_destructor() {
    run_in_own_process(|dir| {
        run_at_thread_exit(dir, |dir| {
            let (map, _) = MapKind::Start.open_map(dir);
            move || {
                let mut handles = Handles::of(&map);
                let mut runs = 0;
                let conflict_once = |t: &raftmap::blocking::Attempt| {
                    t.get("count")?;
                    t.put("copy", "");
                    runs += 1;
                    if runs == 1 {
                        support::on_other_thread(|| map.add("count", 1)).map(drop)
                    } else {
                        Ok::<_, Error>(())
                    }
                };
                map.transact(conflict_once).unwrap();
                assert_eq!(runs, 2);
                map.put_many([("a", "1"), ("b", "2")]).unwrap();
                assert_eq!(map.delete_all(Keys::prefix("a")).unwrap(), map.count(Keys::prefix("b")).unwrap());
                assert_eq!(map.members().unwrap().voters(), 1);
                map.quota().unwrap();
                map.load([("c", "3")]).unwrap();
                handles.watch.next_timeout(DEADLINE).unwrap().unwrap();
                handles.election.next().unwrap().unwrap();
                assert!(handles.lease.lock_timeout("job", Duration::ZERO).unwrap().is_none());
                handles.node.as_ref().unwrap().wait_ready(DEADLINE).unwrap();
                map.close().unwrap();
                handles.assert_all_calls_fail(|error| matches!(error, Error::Stopped));
            }
        });
    });
}

/// One of each async type that has a destructor.
async fn async_handles(dir: &Path) -> impl Sized + use<> {
    let node = support::Member::start(support::node_config(1, dir, support::free_address())).await;
    let lease = node.lease(HOUR).await.unwrap();
    let (lock, registration) =
        (lease.lock("job").await.unwrap(), node.register("web", "", HOUR).await.unwrap());
    let (watch, mirror) =
        (node.watch(Keys::all(), None).await.unwrap(), node.mirror(Keys::all()).await.unwrap());
    let snapshot = node.snapshot().await.unwrap();
    let private = Node::open(dir.with_extension("private")).await.unwrap();
    (lock, lease, registration, watch, mirror, snapshot, node.node.monitor(), node, private)
}

#[test]
fn async_handles_can_be_dropped_in_a_thread_local_destructor_and_after_their_runtime() {
    run_in_own_process(|dir| {
        for outlives_its_runtime in [false, true] {
            run_at_thread_exit(&dir.join(outlives_its_runtime.to_string()), |dir| {
                let runtime = Runtime::new().unwrap();
                let handles = runtime.block_on(async_handles(dir));
                let runtime = (!outlives_its_runtime).then_some(runtime);
                move || {
                    drop(handles);
                    runtime.into_iter().for_each(Runtime::shutdown_background);
                }
            });
        }
    });
}

#[test]
fn the_last_handles_may_be_dropped_by_a_panic_or_inside_any_runtime() {
    let places: [fn(Handles); 4] = [
        |handles| {
            let panics = move || {
                handles.map.clone().transact::<(), Error>(move |_| panic!("holding {:?}", handles.lock))
            };
            assert!(catch_unwind(AssertUnwindSafe(panics)).is_err());
        },
        |handles| Builder::new_current_thread().build().unwrap().block_on(async { drop(handles) }),
        |handles| {
            let runtime = Runtime::new().unwrap();
            runtime.block_on(runtime.spawn(async { drop(handles) })).unwrap();
        },
        // On the map's own thread.
        |handles| {
            let (map, (go, reported), (done, dropped)) =
                (handles.map.clone(), tokio::sync::oneshot::channel(), std::sync::mpsc::channel());
            let task = async move {
                reported.await.unwrap();
                handles.mirror.reached(handles.map.put("key", "value").unwrap()).unwrap();
                drop(handles);
                done.send(()).unwrap();
            };
            map.block_on(async { drop(tokio::spawn(task)) });
            drop(map);
            go.send(()).unwrap();
            dropped.recv_timeout(DEADLINE).unwrap();
        },
    ];
    run_in_own_process(|dir| {
        for (number, place) in places.into_iter().enumerate() {
            for kind in [MapKind::Open, MapKind::Connect] {
                let dir = dir.join(number.to_string());
                let (map, server) = kind.open_map(&dir);
                let handles = Handles::of(&map);
                drop(map);
                place(handles);
                check_released(kind, &dir, server);
            }
        }
    });
}

#[test]
fn the_closure_of_a_transaction_runs_in_the_callers_runtime() {
    let dir = tempfile::tempdir().unwrap();
    let map = Map::open(dir.path()).unwrap();
    let seen = || {
        let runtime = || Handle::try_current().ok().map(|handle| handle.id());
        let untyped = map.transact(|t| t.get("key").map(|_| runtime())).unwrap();
        (untyped, map.typed::<u64, u64>("typed").transact(|_| Ok::<_, Error>(runtime())).unwrap())
    };
    assert_eq!(seen(), (None, None));
    let own = Runtime::new().unwrap();
    let id = Some(own.handle().id());
    assert_eq!(own.block_on(async { seen() }), (id, id));
}

/// Counts the warnings about a dropped node.
struct DropWarnings(Arc<AtomicUsize>);

impl tracing::Subscriber for DropWarnings {
    fn enabled(&self, metadata: &tracing::Metadata<'_>) -> bool {
        metadata.is_event() && *metadata.level() == tracing::Level::WARN
    }

    fn event(&self, event: &tracing::Event<'_>) {
        if format!("{event:?}").contains("was dropped") {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn new_span(&self, _: &tracing::span::Attributes<'_>) -> tracing::Id {
        tracing::Id::from_u64(1)
    }
    fn record(&self, _: &tracing::Id, _: &tracing::span::Record<'_>) {}
    fn record_follows_from(&self, _: &tracing::Id, _: &tracing::Id) {}
    fn enter(&self, _: &tracing::Id) {}
    fn exit(&self, _: &tracing::Id) {}
}

#[test]
fn only_the_drop_of_a_running_member_logs_a_warning() {
    run_in_own_process(|dir| {
        let warnings = Arc::<AtomicUsize>::default();
        tracing::subscriber::set_global_default(DropWarnings(warnings.clone())).unwrap();
        let start = async |name: &str| {
            Node::start(support::node_config(1, dir.join(name), support::free_address())).await.unwrap()
        };

        drop(MapKind::Start.open_map(&dir.join("blocking")));
        Runtime::new().unwrap().block_on(async {
            start("shut down").await.shutdown().await.unwrap();
            start("crashed").await.crash();
            drop(Node::temporary().await.unwrap());
            assert_eq!(warnings.load(Ordering::Relaxed), 0);

            let _clerk = start("dropped").await.clerk();
            assert_eq!(warnings.load(Ordering::Relaxed), 1);
        });
    });
}
