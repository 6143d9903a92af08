//! What went wrong with others' locks, leases and transactions, by the numbers of their reports.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use raftmap::{Clerk, Error, Keys, Pair, Scan, Transacted, Transaction};

use super::following::{Cluster, soon};

const TTL: Duration = Duration::from_secs(20);

/// Waits until so many stand in the line of `l`.
async fn line(map: &Clerk, length: usize) -> Vec<Pair> {
    soon(async {
        loop {
            match map.scan(Scan::prefix("l/")).await.unwrap().pairs {
                line if line.len() == length => return line,
                _ => tokio::time::sleep(Duration::from_millis(5)).await,
            }
        }
    })
    .await
}

/// etcd#22387, etcd#11456: a waiter whose key went meanwhile. hiqlite#352: a release that comes late.
/// etcd#11457, olric#113: a holder that does not know yet.
#[tokio::test(flavor = "multi_thread")]
async fn who_has_lost_its_key_neither_holds_nor_harms() {
    let cluster = Cluster::of(1).await;
    let map = cluster.clerk();
    let lease = map.lease(TTL).await.unwrap();
    let first = lease.lock("l").await.unwrap();
    let waiter = tokio::spawn(async move { lease.lock("l").await.unwrap() });
    let before = line(&map, 2).await;
    let _done = map.commit(Transaction::new().clear(Keys::prefix("l/"))).await.unwrap();
    let second = soon(waiter).await.unwrap();
    assert!(second.token() > before[1].version, "it holds by a key that is gone");
    let late = map.commit(Transaction::new().when(first.held()).put("data", "")).await.unwrap();
    assert!(matches!(late, Transacted::Unmet { .. }));
    first.release().await.unwrap();
    assert_eq!(map.holder("l").await.unwrap().unwrap().version, second.token());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_permit_is_passed_on_by_whichever_holder_leaves() {
    let cluster = Cluster::of(1).await;
    let lease = cluster.clerk().lease(TTL).await.unwrap();
    let mut held = vec![lease.permit("l", 2).await.unwrap(), lease.permit("l", 2).await.unwrap()];
    for leaves in [1, 0] {
        let lease = lease.clone();
        let waiter = tokio::spawn(async move { lease.permit("l", 2).await.unwrap() });
        line(&cluster.clerk(), 3).await;
        assert!(!waiter.is_finished());
        held.remove(leaves).release().await.unwrap();
        held.push(soon(waiter).await.unwrap());
    }
}

/// etcd#18424, etcd#14890: retried under a new number. CURATOR-315, CURATOR-79: an orphan in the line.
#[tokio::test(flavor = "multi_thread")]
async fn what_has_lost_its_answer_counts_once() {
    let mut cluster = Cluster::of(2).await;
    let leader = cluster.clerk().members().await.unwrap().leader.unwrap();
    let map = cluster.nodes[&leader].with_deadline(Duration::from_secs(2));
    let (lease, runs) = (map.lease(TTL).await.unwrap(), AtomicU32::new(0));
    cluster.nodes.remove(&(3 - leader));
    let lock = tokio::spawn(async move { lease.lock("l").await });
    let body = |t: raftmap::Attempt| {
        t.put("runs", (runs.fetch_add(1, Ordering::Relaxed) + 1).to_string());
        async { Ok::<_, Error>(()) }
    };
    let ended = map.transact(body).await;
    cluster.start(3 - leader).await;
    let Err(Error::Unknown(pending)) = ended else { panic!("{ended:?}") };
    assert!(matches!(pending.transacted(TTL).await.unwrap(), Transacted::Done { .. }));
    let (lock, map) = (soon(lock).await.unwrap().unwrap(), cluster.clerk());
    assert_eq!((runs.into_inner(), map.get("runs").await.unwrap().unwrap().value), (1, "1".into()));
    assert_eq!(line(&map, 1).await[0].version, lock.token());
}

/// hazelcast#15405, kubernetes#65497: what a dead process held stays for ever.
#[tokio::test(flavor = "multi_thread")]
async fn a_registration_comes_back_while_its_process_lives_and_goes_with_it() {
    let cluster = Cluster::of(1).await;
    let (map, ttl) = (cluster.clerk(), Duration::from_secs(1));
    let process = tokio::runtime::Runtime::new().unwrap();
    let own = {
        let _within = process.enter();
        cluster.clerk()
    };
    let held = process.spawn(async move {
        (
            own.register("l/web", "here", ttl).await.unwrap(),
            own.lease(ttl).await.unwrap().lock("job").await.unwrap(),
        )
    });
    let _held = held.await.unwrap();
    map.delete("l/web").await.unwrap();
    assert_eq!(line(&map, 1).await[0].value, "here");
    process.shutdown_background();
    line(&map, 0).await;
    soon(map.lease(TTL).await.unwrap().lock("job")).await.unwrap();
}

/// etcd#7826, pachyderm#2237: 128 steps are too few.
#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_has_1024_steps_and_one_more_changes_nothing() {
    let cluster = Cluster::of(1).await;
    let map = cluster.clerk();
    let steps = |count| (0..count).fold(Transaction::new(), |all, key: u16| all.put(key.to_be_bytes(), ""));
    assert!(matches!(map.commit(steps(1_025)).await, Err(Error::TooLarge(_))));
    assert_eq!(map.len().await.unwrap(), 0);
    let _done = map.commit(steps(1_024)).await.unwrap();
    assert_eq!(map.len().await.unwrap(), 1_024);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lease_gives_back_all_that_it_has() {
    let cluster = Cluster::of(1).await;
    let lease = cluster.clerk().lease(TTL).await.unwrap();
    let locks = [lease.lock("a").await.unwrap(), lease.lock("b").await.unwrap()];
    lease.release_all().await.unwrap();
    assert_eq!(cluster.clerk().len().await.unwrap(), 0);
    soon(locks[0].lost()).await;
}

/// kubernetes#64539: a renewal for each key.
#[tokio::test(flavor = "multi_thread")]
async fn a_lease_renews_its_keys_together() {
    let cluster = Cluster::of(1).await;
    let (map, ttl) = (cluster.clerk(), Duration::from_secs(4));
    let (lease, mut held) = (map.lease(ttl).await.unwrap(), Vec::new());
    for name in 0..40 {
        held.push(lease.lock(name.to_string()).await.unwrap());
    }
    let before = map.put("clock", "").await.unwrap();
    tokio::time::sleep(ttl).await;
    let entries = map.put("clock", "").await.unwrap() - before;
    assert!(entries < 40, "{entries} entries");
    assert_eq!(map.len().await.unwrap(), 41);
}

#[tokio::test(flavor = "multi_thread")]
async fn who_gives_up_before_its_first_answer_leaves_no_key() {
    let cluster = Cluster::of(1).await;
    let map = cluster.clerk();
    let lease = map.lease(TTL).await.unwrap();
    let mut lock = Box::pin(lease.lock("l"));
    std::future::poll_fn(|context| std::task::Poll::Ready(lock.as_mut().poll(context).is_ready())).await;
    drop(lock);
    map.put("later", "").await.unwrap();
    lease.release_all().await.unwrap();
    tokio::time::timeout(TTL / 2, line(&map, 0)).await.unwrap();
}
