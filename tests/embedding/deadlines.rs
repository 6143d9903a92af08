//! The calls of a private map wait for as long as it takes, and each ends with a definite outcome.

use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use raftmap::blocking::Map;
use raftmap::errors::Pending;
use raftmap::settings::DEFAULT_DEADLINE;
use raftmap::storage::model::ModelFs;
use raftmap::{Clerk, Error, Keys, Node, OpenOptions};
use support::{RunningProcess, eventually, eventually_blocking, pause_blocking, within_deadline};

use crate::child;

/// Makes calls of every kind, each on a thread, until the file `stop` exists.
fn keep_calling(dir: &Path) {
    let map = Map::open(dir.join("map")).unwrap();
    type Call = fn(&Map) -> Result<(), Error>;
    let calls: [Call; 6] = [
        |map| map.put("key", "value").map(drop),
        |map| map.get("key").map(drop),
        |map| map.count(Keys::prefix("")).map(drop),
        |map| map.quota().map(drop),
        |map| map.close_session(),
        |map| map.transact(|t| t.get("counter").map(|_| t.add("counter", 1))),
    ];
    std::thread::scope(|scope| {
        for call in calls {
            let map = &map;
            call(map).unwrap();
            scope.spawn(move || {
                while !dir.join("stop").exists() {
                    call(map).unwrap();
                }
            });
        }
        std::fs::write(dir.join("running"), "").unwrap();
    });
}

#[test]
fn a_pause_of_the_process_fails_no_call() {
    if let Some(dir) = child::child_dir() {
        return keep_calling(&dir);
    }
    let dir = tempfile::tempdir().unwrap();
    let program = RunningProcess::start(&mut child::rerun_test_command(dir.path()));
    eventually_blocking("the calls to begin", || dir.path().join("running").exists());
    program.signal("STOP");
    pause_blocking(DEFAULT_DEADLINE + Duration::from_millis(500));
    std::fs::write(dir.path().join("stop"), "").unwrap();
    program.signal("CONT");
    program.wait_output().expect_code(0);
}

/// Stops a map under sixteen writers. Returns the keys that were acknowledged, and each writer's last key with its error.
async fn stop_under_load(node: Node, stop: impl AsyncFnOnce(Node)) -> (Vec<String>, Vec<(String, Error)>) {
    let puts = std::sync::Arc::new(AtomicUsize::new(0));
    let write = |writer: usize| {
        let (map, puts) = (node.clerk(), puts.clone());
        tokio::spawn(async move {
            let mut done = Vec::new();
            loop {
                let key = format!("{writer}/{}", done.len());
                match map.put(&key, vec![0; writer * 1_000]).await {
                    Ok(_) => done.push(key),
                    Err(error) => return (done, (key, error)),
                }
                puts.fetch_add(1, Ordering::Relaxed);
            }
        })
    };
    let writers: Vec<_> = (0..16).map(write).collect();
    eventually("some puts", async || puts.load(Ordering::Relaxed) > 50).await;
    stop(node).await;
    let (mut done, mut failed) = (Vec::new(), Vec::new());
    for writer in writers {
        let (keys, last) = within_deadline(writer).await.unwrap();
        done.extend(keys);
        failed.push(last);
    }
    (done, failed)
}

async fn reopen(dir: &Path) -> Node {
    eventually("the directory to be free", async || Node::open(dir).await).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shutdown_or_a_drop_gives_each_write_in_flight_a_definite_outcome() {
    for round in 0..6 {
        let dir = tempfile::tempdir().unwrap();
        let stop =
            async |node: Node| if round % 2 == 0 { node.shutdown().await.unwrap() } else { drop(node) };
        let (done, failed) = stop_under_load(Node::open(dir.path()).await.unwrap(), stop).await;
        assert!(failed.iter().all(|(_, error)| matches!(error, Error::Stopped)), "{failed:?}");
        let map = reopen(dir.path()).await;
        for (key, _) in failed {
            assert_eq!(map.get(&key).await.unwrap(), None, "{key}");
        }
        assert_eq!(map.len().await.unwrap(), done.len() as u64);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_crash_ends_each_write_in_flight() {
    let dir = tempfile::tempdir().unwrap();
    let (done, failed) =
        stop_under_load(Node::open(dir.path()).await.unwrap(), async |node| node.crash()).await;
    let map = reopen(dir.path()).await;
    for (key, error) in failed {
        let is_absent = map.get(&key).await.unwrap().is_none();
        assert!(
            matches!(error, Error::Unknown(_)) || matches!(error, Error::Stopped) && is_absent,
            "{error}"
        );
    }
    assert!(map.len().await.unwrap() >= done.len() as u64);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_disk_ends_writes_that_have_no_deadline() {
    let fs = ModelFs::new(1);
    let options = OpenOptions::new().max_raft_state(1 << 20);
    let map = Node::open_on(fs.clone(), "/model/map".into(), options).await.unwrap();
    fs.set_quota(Some(fs.used() + (3 << 20)));
    let mut stored = 0;
    let refusal = loop {
        match within_deadline(map.put(format!("key/{stored}"), vec![0; 50_000])).await {
            Ok(_) => stored += 1,
            Err(error) => break error,
        }
    };
    assert!(
        matches!(
            refusal,
            Error::QuotaExceeded { set_by: Some(raftmap::cluster::QuotaSource::Merge { .. }), .. }
        ),
        "{refusal}"
    );
    assert_eq!(map.len().await.unwrap(), stored);

    // The space that the map has kept for a copy of itself goes too.
    fs.set_quota(Some(fs.used()));
    let put = async || match within_deadline(map.put("key", "")).await {
        Err(Error::NoSpace) => Ok(()),
        other => Err(other),
    };
    eventually("the disk to be full", put).await;
    within_deadline(map.shutdown()).await.unwrap();
}

/// A write whose deadline has passed before its response.
pub(crate) async fn start_write_that_times_out(map: &Clerk) -> Pending {
    map.put("session", "open").await.unwrap();
    let hurried = map.with_deadline(Duration::ZERO);
    let put = async || match hurried.put("hurried", vec![0; 500_000]).await {
        Err(Error::Unknown(pending)) => Ok(pending),
        other => Err(other),
    };
    eventually("a deadline to pass", put).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_that_times_out_as_unknown_blocks_no_other_write_and_can_be_resolved() {
    let dir = tempfile::tempdir().unwrap();
    let map = Node::open(dir.path()).await.unwrap();
    let pending = start_write_that_times_out(&map).await;
    within_deadline(map.put_many((0..2_000).map(|number| (format!("key/{number}"), "")))).await.unwrap();
    let version = map.get("hurried").await.unwrap().unwrap().version;
    map.shutdown().await.unwrap();
    assert_eq!(within_deadline(pending.resolve(Duration::MAX)).await.unwrap().version(), Some(version));
}

#[test]
fn all_rows_can_be_rewritten_while_iterating_a_read_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    // A member with this memory lets its snapshots keep 4 MiB alive.
    let map = Map::open_with(dir.path(), OpenOptions::new().memory(128 << 20)).unwrap();
    map.put_many((0..200).map(|number| (format!("row/{number:03}"), vec![1; 50_000]))).unwrap();
    let snapshot = map.snapshot().unwrap();
    for pair in snapshot.range(Keys::prefix("row/")) {
        let pair = pair.unwrap();
        assert_eq!(pair.value[0], 1);
        map.put(pair.key, vec![2; 50_000]).unwrap();
    }
    assert_eq!(snapshot.count(Keys::prefix("row/")).unwrap(), 200);
}
