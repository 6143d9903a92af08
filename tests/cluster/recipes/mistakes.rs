//! Regression tests for bugs in other systems' locks, leases and transactions, cited by issue number.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use raftmap::results::Scan;
use raftmap::{Clerk, Error, Keys, Pair, Transacted, Transaction};
use support::{DEADLINE, Nodes, eventually, lock_keys, within_deadline};

use super::HOUR;

/// Waits until so many stand in the line of `l`.
async fn wait_for_line(map: &Clerk, length: usize) -> Vec<Pair> {
    eventually(&format!("a line of {length}"), async || {
        let line = map.scan(Scan::prefix("l/")).await.unwrap().pairs;
        if line.len() == length { Ok(line) } else { Err(line) }
    })
    .await
}

/// etcd#22387, etcd#11456: a waiter whose key went meanwhile. hiqlite#352: a release that comes late.
/// etcd#11457, olric#113: a holder that does not know yet.
#[tokio::test(flavor = "multi_thread")]
async fn a_lock_holder_whose_key_was_deleted_is_fenced_and_cannot_release_the_next_holder() {
    let cluster = Nodes::start(1).await;
    let map = cluster.clerk();
    let lease = map.lease(HOUR).await.unwrap();
    let first = lease.lock("l").await.unwrap();
    let waiter = tokio::spawn(async move { lease.lock("l").await.unwrap() });
    let before = wait_for_line(&lock_keys(&map), 2).await;
    let _done = lock_keys(&map).commit(Transaction::new().clear(Keys::prefix("l/"))).await.unwrap();
    let second = within_deadline(waiter).await.unwrap();
    assert!(second.token() > before[1].version, "it holds by a key that is gone");
    let late = map.commit(Transaction::new().when(first.held()).put("data", "")).await.unwrap();
    assert!(matches!(late, Transacted::Unmet { .. }));
    first.release().await.unwrap();
    assert_eq!(map.holder("l").await.unwrap().unwrap().version, second.token());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_semaphore_permit_passes_to_a_waiter_when_any_holder_releases() {
    let cluster = Nodes::start(1).await;
    let lease = cluster.clerk().lease(HOUR).await.unwrap();
    let mut held = vec![lease.permit("l", 2).await.unwrap(), lease.permit("l", 2).await.unwrap()];
    for leaves in [1, 0] {
        let lease = lease.clone();
        let waiter = tokio::spawn(async move { lease.permit("l", 2).await.unwrap() });
        wait_for_line(&lock_keys(&cluster.clerk()), 3).await;
        assert!(!waiter.is_finished());
        held.remove(leaves).release().await.unwrap();
        held.push(within_deadline(waiter).await.unwrap());
    }
}

/// etcd#18424, etcd#14890: retried under a new number. CURATOR-315, CURATOR-79: an orphan in the line.
#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_or_lock_whose_response_was_lost_is_applied_once() {
    let mut cluster = Nodes::pair_with_lasting_leader().await;
    cluster[1].put("opens the session", "").await.unwrap();
    let map = cluster[1].with_deadline(Duration::from_secs(5));
    let (lease, runs) = (map.lease(HOUR).await.unwrap(), AtomicU32::new(0));
    cluster.crash(2);
    let lock = tokio::spawn(async move { lease.lock("l").await });
    let body = |t: raftmap::Attempt| {
        t.put("runs", (runs.fetch_add(1, Ordering::Relaxed) + 1).to_string());
        async { Ok::<_, Error>(()) }
    };
    let ended = map.transact(body).await;
    cluster.spawn(2).await;
    let Err(Error::Unknown(pending)) = ended else { panic!("{ended:?}") };
    assert!(matches!(pending.transacted(DEADLINE).await.unwrap(), Transacted::Done { .. }));
    let (lock, map) = (within_deadline(lock).await.unwrap().unwrap(), cluster.clerk());
    assert_eq!((runs.into_inner(), map.get("runs").await.unwrap().unwrap().value), (1, "1".into()));
    assert_eq!(wait_for_line(&lock_keys(&map), 1).await[0].version, lock.token());
}

/// hazelcast#15405, kubernetes#65497: the keys of a dead process are never released.
#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_registration_is_restored_while_its_process_lives_and_expires_afterwards() {
    let cluster = Nodes::start(1).await;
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
    assert_eq!(wait_for_line(&map, 1).await[0].value, "here");
    process.shutdown_background();
    wait_for_line(&map, 0).await;
    within_deadline(map.lease(HOUR).await.unwrap().lock("job")).await.unwrap();
}

/// etcd#7826, pachyderm#2237: 128 steps are too few.
#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_of_4096_steps_commits_and_a_longer_transaction_changes_nothing() {
    let cluster = Nodes::start(1).await;
    let map = cluster.clerk();
    let steps = |count| (0..count).fold(Transaction::new(), |all, key: u16| all.put(key.to_be_bytes(), ""));
    assert!(matches!(map.commit(steps(4_097)).await, Err(Error::TooLarge(_))));
    assert_eq!(map.len().await.unwrap(), 0);
    let _done = map.commit(steps(4_096)).await.unwrap();
    assert_eq!(map.len().await.unwrap(), 4_096);
}

#[tokio::test(flavor = "multi_thread")]
async fn release_all_frees_every_lock_of_a_lease() {
    let cluster = Nodes::start(1).await;
    let lease = cluster.clerk().lease(HOUR).await.unwrap();
    let locks = [lease.lock("a").await.unwrap(), lease.lock("b").await.unwrap()];
    lease.release_all().await.unwrap();
    assert_eq!(cluster.clerk().len().await.unwrap(), 0);
    within_deadline(locks[0].lost()).await;
}

/// kubernetes#64539: a renewal for each key.
#[tokio::test(flavor = "multi_thread")]
async fn a_lease_renews_its_keys_together() {
    let cluster = Nodes::start(1).await;
    let map = cluster.clerk();
    // The first renewal comes after a quarter of it.
    let lease = map.lease(Duration::from_secs(40)).await.unwrap();
    let names = Vec::from_iter((0..40).map(|name| name.to_string()));
    let mut held = Vec::new();
    for name in &names {
        held.push(lease.claim(name, "").await.unwrap().unwrap());
    }
    let before = map.put("clock", "").await.unwrap();
    let mut last = vec![Duration::MAX; names.len()];
    let all_renewed = async || {
        let found = map.get_with_ttl(&names).await.unwrap().into_iter();
        let left = Vec::from_iter(found.map(|found| found.unwrap().left.unwrap()));
        std::mem::replace(&mut last, left.clone()).iter().zip(&left).all(|(last, left)| left > last)
    };
    eventually("one renewal of all keys", all_renewed).await;
    let entries = map.put("clock", "").await.unwrap() - before;
    assert!(entries < 40, "{entries} entries");
    let versions = map.get_many(&names).await.unwrap().1.into_iter().map(|found| found.unwrap().version);
    assert!(versions.eq(held.iter().map(|claim| claim.token())), "a renewal has changed a version");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lock_call_cancelled_before_its_first_response_leaves_no_key() {
    let cluster = Nodes::start(1).await;
    let map = cluster.clerk();
    let lease = map.lease(HOUR).await.unwrap();
    let mut lock = Box::pin(lease.lock("l"));
    std::future::poll_fn(|context| std::task::Poll::Ready(lock.as_mut().poll(context).is_ready())).await;
    drop(lock);
    map.put("later", "").await.unwrap();
    lease.release_all().await.unwrap();
    wait_for_line(&map, 0).await;
}
