//! A future that is dropped at any of its awaits leaks no resource.

use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use raftmap::settings::Reads;
use raftmap::{Clerk, ConnectOptions, Error, Keys, Node, backup};
use support::{DEADLINE, Member, eventually, free_address, node_config, within_deadline};

use crate::deadlines::start_write_that_times_out;

/// Polls the future so many times, and drops it at once or when it is woken again. Returns whether it has finished.
async fn drop_after_polls(mut polls: usize, awaits_wake: bool, future: impl Future) -> bool {
    let mut future = pin!(future);
    let poll = std::future::poll_fn(|context| {
        let Some(left) = polls.checked_sub(1) else { return Poll::Ready(false) };
        polls = left;
        match future.as_mut().poll(context) {
            Poll::Ready(_) => Poll::Ready(true),
            Poll::Pending if left == 0 && !awaits_wake => Poll::Ready(false),
            Poll::Pending => Poll::Pending,
        }
    });
    within_deadline(poll).await
}

/// Drops a call after each number of polls, until it finishes, and runs `check` each time.
async fn cancel_at_each_await(mut call: impl AsyncFnMut(), mut check: impl AsyncFnMut()) {
    for awaits_wake in [false, true] {
        for polls in 0.. {
            let has_finished = drop_after_polls(polls, awaits_wake, call()).await;
            check().await;
            if has_finished {
                break;
            }
        }
    }
}

async fn wait_for_none(node: &Node, gauge: &str) {
    let count = async || match node.metrics().await.unwrap().counters[gauge] {
        0 => Ok(()),
        left => Err(left),
    };
    eventually(gauge, count).await;
}

async fn drop_every_call(map: &Clerk, node: &Node) {
    let all = || Keys::prefix("");
    map.put_many((0..100).map(|number| (format!("key/{number}"), ""))).await.unwrap();
    let no_snapshot = async || {
        // Whatever was sent before this has arrived.
        map.read_index().await.unwrap();
        wait_for_none(node, "map_read_snapshots_now").await;
    };
    for map in [Reads::Newest, Reads::Own, Reads::Any].map(|reads| map.with_reads(reads)) {
        cancel_at_each_await(async || drop(map.snapshot().await.unwrap()), no_snapshot).await;
        cancel_at_each_await(async || _ = map.count(all()).await.unwrap(), no_snapshot).await;
        let range = async || drop(map.snapshot().await.unwrap().range(all()).into_vec().await.unwrap());
        cancel_at_each_await(range, no_snapshot).await;
    }
    for _ in 0..10 {
        drop(map.with_deadline(Duration::ZERO).snapshot().await);
    }
    no_snapshot().await;

    let nothing = async || {};
    cancel_at_each_await(async || drop(map.watch(all(), None).await.unwrap()), nothing).await;
    cancel_at_each_await(async || drop(map.mirror(all()).await.unwrap()), nothing).await;
    cancel_at_each_await(async || drop(map.pairs(all()).into_vec().await.unwrap()), nothing).await;
    cancel_at_each_await(async || drop(node.node_status().await.unwrap()), nothing).await;
    cancel_at_each_await(async || map.close_session().await.unwrap(), nothing).await;
    cancel_at_each_await(async || _ = map.put("key", "").await.unwrap(), nothing).await;
    cancel_at_each_await(async || _ = map.delete_all(Keys::prefix("key/1")).await.unwrap(), nothing).await;
    let add = async |t: raftmap::Attempt| t.get("sum").await.map(|_| t.add("sum", 1));
    cancel_at_each_await(async || map.transact::<_, Error, _>(add).await.unwrap(), nothing).await;
    for (polls, awaits_wake) in [(0, false), (1, false), (1, true)] {
        drop_after_polls(polls, awaits_wake, start_write_that_times_out(map).await.resolve(DEADLINE)).await;
    }
    // A sequence number that was not given back would stop these after 1,024.
    within_deadline(map.put_many((0..1_100).map(|number| (format!("more/{number}"), "")))).await.unwrap();
    wait_for_none(node, "map_followers_now").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancelling_any_call_of_a_private_map_at_any_await_leaves_the_map_usable() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::open(dir.path()).await.unwrap();
    drop_every_call(&node, &node).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancelling_any_call_of_a_remote_client_at_any_await_leaves_the_client_usable() {
    let (dir, address) = (tempfile::tempdir().unwrap(), free_address());
    let member = Member::start(node_config(1, dir.path(), address)).await;
    let map = Clerk::connect(&[address], &ConnectOptions::default()).unwrap().with_deadline(DEADLINE);
    drop_every_call(&map, &member.node).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancelling_a_backup_at_any_await_leaves_no_temporary_file() {
    let (dir, out, address) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap(), free_address());
    let member = Member::start(node_config(1, dir.path(), address)).await;
    member.put("key", "value").await.unwrap();
    let (file, options) = (out.path().join("backup"), ConnectOptions::default());
    // A member serves four backups at a time, so the images of the dropped ones must have been released.
    let mut losses = 0..10;
    let create = async || {
        while let Err(error) = backup::create(&[address], &options, DEADLINE, &file, |_| {}).await {
            // A machine that stands still loses the backup's one connection.
            let is_lost = matches!(error, backup::BackupError::Cluster(Error::Unreachable { .. }));
            assert!(is_lost && losses.next().is_some(), "{error:?}");
        }
    };
    let leftovers = async || {
        let entries = std::fs::read_dir(out.path()).unwrap().map(|entry| entry.unwrap().path());
        let left: Vec<_> = entries.filter(|path| *path != file).collect();
        if left.is_empty() { Ok(()) } else { Err(left) }
    };
    cancel_at_each_await(create, async || eventually("the temporary files to go", leftovers).await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancelling_an_open_start_or_shutdown_at_any_await_frees_the_directory_and_the_port() {
    let (dir, address) = (tempfile::tempdir().unwrap(), free_address());
    let (private, member) = (dir.path().join("private"), dir.path().join("member"));
    let reopen = async || {
        let map = eventually("the directory to be free", async || Node::open(&private).await).await;
        map.add("opens", 1).await.unwrap();
        map.shutdown().await.unwrap();
    };
    cancel_at_each_await(async || Node::open(&private).await.unwrap().shutdown().await.unwrap(), reopen)
        .await;

    let config = || raftmap::NodeOptions::of(node_config(1, &member, address)).standalone();
    let restart = async || {
        let node =
            eventually("the directory and the port to be free", async || Node::start(config()).await).await;
        node.shutdown().await.unwrap();
    };
    cancel_at_each_await(async || Node::start(config()).await.unwrap().shutdown().await.unwrap(), restart)
        .await;
}
