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
