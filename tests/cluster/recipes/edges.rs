//! Locks, transactions, watches and reads where something ends, is removed, or is larger than usual.

use std::time::Duration;

use raftmap::results::Event;
use raftmap::{Error, Keys, Transaction};
use support::{Member, Nodes, assert_stays_pending, contenders, eventually, expire_locks, within_deadline};

use super::HOUR;

#[tokio::test(flavor = "multi_thread")]
async fn release_all_wakes_holders_and_ends_waiters() {
    let cluster = Nodes::start(1).await;
    let map = cluster.clerk();
    let (lease, other) = (map.lease(HOUR).await.unwrap(), map.lease(HOUR).await.unwrap());
    let (held, _theirs) = (lease.lock("a").await.unwrap(), other.lock("b").await.unwrap());
    let release = async {
        eventually("the waiter", async || contenders(&map).await == 3).await;
        lease.release_all().await.unwrap();
    };
    let ((), waited, ()) =
        within_deadline(async { tokio::join!(held.lost(), lease.lock("b"), release) }).await;
    assert!(matches!(waited, Err(Error::Released)), "{waited:?}");
    assert_eq!(held.valid_for(), Duration::ZERO);
    assert_eq!(contenders(&map).await, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lock_holder_learns_immediately_that_its_key_was_deleted() {
    let cluster = Nodes::start(1).await;
    let map = cluster.clerk();
    let lock = map.lease(HOUR).await.unwrap().lock("jobs/report").await.unwrap();
    assert_stays_pending(Duration::from_millis(200), lock.lost()).await;
    assert_eq!(expire_locks(&map).await, 1);
    within_deadline(lock.lost()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unrelated_keys_under_the_prefix_of_a_lock_do_not_hold_the_lock() {
    let cluster = Nodes::start(1).await;
    let map = cluster.clerk();
    for key in ["jobs/0", "jobs/0000000000000001000", "jobs/config"] {
        map.put(key, "data").await.unwrap();
    }
    map.apply(Transaction::new().push_for("jobs/", "item", HOUR)).await.unwrap();
    let _of_a_longer_name = map.within("jobs/00000").lease(HOUR).await.unwrap().lock("").await.unwrap();
    assert_eq!(map.holder("jobs").await.unwrap(), None);
    let lease = map.lease(HOUR).await.unwrap();
    let lock = within_deadline(lease.lock("jobs")).await.unwrap();
    assert_eq!(map.holder("jobs").await.unwrap().unwrap().version, lock.token());
    assert!(lease.try_lock("jobs").await.unwrap().is_none());
    lock.release().await.unwrap();
    assert!(lease.try_lock("jobs").await.unwrap().is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn all_waiting_calls_end_when_the_only_node_shuts_down() {
    let mut cluster = Nodes::start(1).await;
    let node = cluster.running.remove(&1).unwrap();
    let lease = node.lease(HOUR).await.unwrap();
    let _held = lease.lock("a").await.unwrap();
    let mut watch = node.watch(Keys::prefix("w/"), None).await.unwrap();
    let mut follower = node.mirror(Keys::prefix("w/")).await.unwrap();
    let stop = async {
        eventually("the waiter", async || contenders(&node).await == 2).await;
        node.node.shutdown().await.unwrap();
    };
    let (locked, watched, followed, ()) =
        within_deadline(async { tokio::join!(lease.lock("a"), watch.next(), follower.changed(), stop) })
            .await;
    for ended in [locked.map(drop), watched.map(drop), followed.map(drop)] {
        assert!(matches!(ended, Err(Error::Stopped)), "{ended:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_resets_a_seen_index_that_is_beyond_the_log() {
    let cluster = Nodes::start(1).await;
    let map = cluster.clerk();
    map.saw(1 << 40);
    let version = map.put("a", "b").await.unwrap();
    assert!(map.get("a").await.unwrap().is_some());
    assert!((version..1 << 40).contains(&map.seen()), "{}", map.seen());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_gets_all_changes_of_one_large_entry() {
    let cluster = Nodes::start(1).await;
    let map = cluster.clerk();
    for batch in 0..4 {
        let puts = (0..250).fold(Transaction::new(), |all, n| all.put(format!("long/{batch}/{n:02000}"), ""));
        let _done = map.commit(puts).await.unwrap();
    }
    let mut watch = map.watch(Keys::prefix("long/"), None).await.unwrap();
    let _done = map.commit(Transaction::new().clear(Keys::prefix("long/"))).await.unwrap();
    let Event::Changes { changes, .. } = within_deadline(watch.next()).await.unwrap() else {
        panic!("a gap")
    };
    assert_eq!(changes.len(), 1_000);
}

#[tokio::test(flavor = "multi_thread")]
async fn delete_all_removes_any_number_of_matching_keys_and_no_other_key() {
    let cluster = Nodes::start(1).await;
    let map = cluster.clerk();
    for batch in 0..3 {
        let puts = (0..900).fold(Transaction::new(), |all, n| all.put(format!("t/a/{batch}/{n}"), ""));
        let _done = map.commit(puts.put("t/a0", "").put("a/outside", "")).await.unwrap();
    }
    assert_eq!(map.within("t/").delete_all(Keys::prefix("a/")).await.unwrap(), 2_700);
    assert_eq!(map.len().await.unwrap(), 2);
}

/// Moves the clock of the test's runtime, which `transact` reads. The node has a runtime of its own.
async fn advance_test_clock(time: Duration) {
    tokio::time::pause();
    tokio::time::advance(time).await;
    tokio::time::resume();
}

#[tokio::test]
async fn a_transaction_sends_no_commit_after_its_deadline() {
    let dir = tempfile::tempdir().unwrap();
    let map = Member::open(dir.path()).await.node;
    let late = map.with_deadline(HOUR);
    let ended = late.transact(|t| async move {
        advance_test_clock(HOUR).await;
        t.put("late", "");
        Ok::<_, Error>(())
    });
    assert!(matches!(ended.await, Err(Error::DeadlineExceeded { .. })));
    assert_eq!(late.get("late").await.unwrap(), None);
}

#[tokio::test]
async fn a_transaction_whose_read_has_waited_through_an_outage_does_not_blame_its_body() {
    let nodes = Nodes::start(1).await;
    let map = nodes.clerk().with_deadline(HOUR);
    let ended = map.transact(async |t| {
        // The read is in flight while the time passes.
        let (_ignored, ()) = tokio::join!(biased; t.get("key"), advance_test_clock(HOUR));
        t.put("late", "");
        Ok::<_, Error>(())
    });
    let ended = ended.await;
    assert!(matches!(ended, Err(Error::NoAnswer { .. })), "{ended:?}");
}

/// Each attempt spoils its own commit, so the call can only run into its deadline.
#[tokio::test]
async fn a_transaction_that_always_conflicts_fails_as_contended() {
    let dir = tempfile::tempdir().unwrap();
    let node = Member::open(dir.path()).await;
    let map = &node.with_deadline(HOUR);
    let spoiled = |t: raftmap::Attempt| async move {
        t.get("hot").await?;
        if support::in_other_task(map, async |map| map.add("hot", 1).await).await? == 3 {
            advance_test_clock(HOUR).await;
        }
        t.put("done", "");
        Ok::<_, Error>(())
    };
    let ended = map.transact(spoiled).await;
    assert!(matches!(ended, Err(Error::Contended)), "{ended:?}");
    assert_eq!(map.get("done").await.unwrap(), None);
}
