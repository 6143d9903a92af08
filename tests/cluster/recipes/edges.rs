//! Locks, transactions, watches and reads where something ends, is removed, or is larger than usual.

use std::time::{Duration, Instant};

use raftmap::{Error, Event, Keys, Scan, Transaction};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::following::{Cluster, soon};

/// So long that no renewal tells a holder anything during a test.
const TTL: Duration = Duration::from_secs(600);

#[tokio::test(flavor = "multi_thread")]
async fn release_all_wakes_holders_and_ends_waiters() {
    let cluster = Cluster::of(1).await;
    let map = cluster.clerk();
    let (lease, other) = (map.lease(TTL).await.unwrap(), map.lease(TTL).await.unwrap());
    let (held, _theirs) = (lease.lock("a").await.unwrap(), other.lock("b").await.unwrap());
    let release = async {
        while map.scan(Scan::prefix("b/")).await.unwrap().pairs.len() < 2 {
            sleep(Duration::from_millis(5)).await;
        }
        lease.release_all().await.unwrap();
    };
    let ((), waited, ()) = soon(async { tokio::join!(held.lost(), lease.lock("b"), release) }).await;
    assert!(matches!(waited, Err(Error::Released)), "{waited:?}");
    assert_eq!(held.valid_for(), Duration::ZERO);
    assert_eq!(map.scan(Scan::prefix("")).await.unwrap().pairs.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_holder_learns_at_once_that_its_key_was_removed() {
    let cluster = Cluster::of(1).await;
    let map = cluster.clerk();
    let lock = map.lease(TTL).await.unwrap().lock("jobs/report").await.unwrap();
    assert!(timeout(Duration::from_millis(200), lock.lost()).await.is_err(), "it is held");
    assert_eq!(map.delete_all(Keys::prefix("jobs/")).await.unwrap(), 1);
    soon(lock.lost()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn other_keys_under_the_name_of_a_lock_do_not_hold_it() {
    let cluster = Cluster::of(1).await;
    let map = cluster.clerk();
    for key in ["jobs/0", "jobs/0000000000000001000", "jobs/config"] {
        map.put(key, "data").await.unwrap();
    }
    assert_eq!(map.holder("jobs").await.unwrap(), None);
    let lease = map.lease(TTL).await.unwrap();
    let lock = soon(lease.lock("jobs")).await.unwrap();
    assert_eq!(map.holder("jobs").await.unwrap().unwrap().version, lock.token());
    assert!(lease.try_lock("jobs").await.unwrap().is_none());
    lock.release().await.unwrap();
    assert!(lease.try_lock("jobs").await.unwrap().is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn whatever_waits_ends_when_its_only_node_is_shut_down() {
    let mut cluster = Cluster::of(1).await;
    let node = cluster.nodes.remove(&1).unwrap();
    let lease = node.lease(TTL).await.unwrap();
    let _held = lease.lock("a").await.unwrap();
    let mut watch = node.watch(Keys::prefix("w/"), None).await.unwrap();
    let mut follower = node.mirror(Keys::prefix("w/")).await.unwrap();
    let stop = async {
        sleep(Duration::from_millis(300)).await;
        node.shutdown().await.unwrap();
    };
    let (locked, watched, followed, ()) =
        soon(async { tokio::join!(lease.lock("a"), watch.next(), follower.changed(), stop) }).await;
    for ended in [locked.map(drop), watched.map(drop), followed.map(drop)] {
        assert!(matches!(ended, Err(Error::Stopped)), "{ended:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_index_beyond_the_log_is_corrected() {
    let cluster = Cluster::of(1).await;
    let map = cluster.clerk();
    map.saw(1 << 40);
    let version = map.put("a", "b").await.unwrap();
    assert!(map.get("a").await.unwrap().is_some());
    assert!((version..1 << 40).contains(&map.seen()), "{}", map.seen());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_gets_all_changes_of_one_large_entry() {
    let cluster = Cluster::of(1).await;
    let map = cluster.clerk();
    for batch in 0..4 {
        let puts = (0..250).fold(Transaction::new(), |all, n| all.put(format!("long/{batch}/{n:02000}"), ""));
        let _done = map.commit(puts).await.unwrap();
    }
    let mut watch = map.watch(Keys::prefix("long/"), None).await.unwrap();
    let _done = map.commit(Transaction::new().clear(Keys::prefix("long/"))).await.unwrap();
    let Event::Changes { changes, .. } = soon(watch.next()).await.unwrap() else { panic!("a gap") };
    assert_eq!(changes.len(), 1_000);
}

#[tokio::test(flavor = "multi_thread")]
async fn any_number_of_keys_is_deleted_and_no_other() {
    let cluster = Cluster::of(1).await;
    let map = cluster.clerk();
    for batch in 0..3 {
        let puts = (0..900).fold(Transaction::new(), |all, n| all.put(format!("t/a/{batch}/{n}"), ""));
        let _done = map.commit(puts.put("t/a0", "").put("a/outside", "")).await.unwrap();
    }
    assert_eq!(map.within("t/").delete_all(Keys::prefix("a/")).await.unwrap(), 2_700);
    assert_eq!(map.len().await.unwrap(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn no_commit_leaves_after_the_deadline_of_a_transaction() {
    let cluster = Cluster::of(1).await;
    let (map, deadline) = (cluster.clerk(), Duration::from_millis(500));
    let slow = map.with_deadline(deadline);
    let late = slow.transact(|t| async move {
        sleep(deadline).await;
        t.put("late", "");
        Ok::<_, Error>(())
    });
    assert!(matches!(late.await, Err(Error::DeadlineExceeded { .. })));
    assert_eq!(map.get("late").await.unwrap(), None);
}

/// Each attempt spoils its own commit, so the call can only run into its deadline.
#[tokio::test(flavor = "multi_thread")]
async fn a_hot_key_ends_as_contended() {
    let cluster = Cluster::of(1).await;
    let (map, begun, mut calls) = (cluster.clerk(), Instant::now(), JoinSet::new());
    for _ in 0..8 {
        let map = map.clone();
        calls.spawn(async move {
            let (brief, map) = (map.with_deadline(Duration::from_secs(3)), &map);
            let spoiled = |t: raftmap::Attempt| async move {
                t.get("hot").await?;
                map.add("hot", 1).await?;
                t.put("done", "");
                Ok::<_, Error>(())
            };
            brief.transact(spoiled).await
        });
    }
    for ended in calls.join_all().await {
        assert!(matches!(ended, Err(Error::Contended)), "{ended:?} after {:?}", begun.elapsed());
    }
}
