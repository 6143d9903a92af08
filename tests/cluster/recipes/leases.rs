//! Keys that are tied to a lease, and observers of elections.

use std::time::Duration;

use support::{Nodes, assert_stays_pending, contenders, eventually, within_deadline};

use super::HOUR;

#[tokio::test(flavor = "multi_thread")]
async fn a_claim_is_exclusive_and_is_lost_to_another_write() {
    let cluster = Nodes::start(1).await;
    let map = cluster.clerk();
    let lease = cluster[1].lease(HOUR).await.unwrap();
    let claim = lease.claim("shard", "a").await.unwrap().unwrap();
    assert!(lease.claim("shard", "b").await.unwrap().is_none());
    assert_eq!(map.get("shard").await.unwrap().unwrap().version, claim.token());

    let replaced = lease.claim("other", "a").await.unwrap().unwrap();
    map.put("other", "b").await.unwrap();
    within_deadline(replaced.lost()).await;
    assert!(!replaced.is_held());
    replaced.release().await.unwrap();
    assert_eq!(map.get("other").await.unwrap().unwrap().value, "b");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_election_observer_ignores_waiters_and_sees_a_lock_handover_despite_a_raft_leader_crash() {
    let mut cluster = Nodes::start(3).await;
    let map = cluster.clerk();
    let lease = map.lease(HOUR).await.unwrap();
    let mut election = cluster.clerk().observe("primary").await.unwrap();
    let first = lease.campaign("primary", "a").await.unwrap();
    assert_eq!(within_deadline(election.changed()).await.unwrap().unwrap().version, first.token());

    let second = tokio::spawn(async move { lease.campaign("primary", "b").await.unwrap() });
    eventually("the waiter", async || contenders(&map).await == 2).await;
    assert_stays_pending(Duration::from_millis(300), election.changed()).await;
    let handover = async {
        cluster.crash(cluster.leader().await);
        first.release().await.unwrap();
        second.await.unwrap()
    };
    let (holder, second) = within_deadline(async { tokio::join!(election.changed(), handover) }).await;
    assert_eq!(holder.unwrap().unwrap().value, "b");
    second.release().await.unwrap();
    assert_eq!((within_deadline(election.changed()).await.unwrap(), election.holder()), (None, None));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_that_blocks_its_runtime_goes_on_renewing_its_lease() {
    let nodes = Nodes::start(1).await;
    let (observer, servers, options) =
        (nodes.clerk(), [nodes.address(1)], raftmap::ConnectOptions::default());
    let (taken, has_taken) = tokio::sync::oneshot::channel();
    let (unblock, blocked) = std::sync::mpsc::channel::<()>();
    let worker = std::thread::spawn(move || {
        tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
            let map = raftmap::Clerk::connect(&servers, &options).unwrap().with_deadline(support::DEADLINE);
            let _claim = map.lease(Duration::from_secs(20)).await.unwrap().claim("mine", "").await.unwrap();
            taken.send(()).unwrap();
            blocked.recv().unwrap_err();
        });
    });

    has_taken.await.unwrap();
    let mut least = Duration::MAX;
    support::eventually("a renewal", async || {
        let left = observer
            .get_with_ttl(["mine"])
            .await
            .unwrap()
            .remove(0)
            .expect("the claim has expired")
            .left
            .unwrap();
        least = least.min(left);
        left > least + Duration::from_secs(2)
    })
    .await;
    drop(unblock);
    worker.join().unwrap();
}
