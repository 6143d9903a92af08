//! Keys that are tied to a lease, and observers of elections.

use std::time::Duration;

use super::following::{Cluster, soon};

#[tokio::test(flavor = "multi_thread")]
async fn a_claim_outlives_its_ttl_and_is_lost_to_another_write() {
    let cluster = Cluster::of(1).await;
    let map = cluster.clerk();
    let lease = cluster.nodes[&1].lease(Duration::from_secs(2)).await.unwrap();
    let claim = lease.claim("shard", "a").await.unwrap().unwrap();
    let mut changes = map.watch(raftmap::Keys::prefix("shard"), None).await.unwrap();
    assert!(tokio::time::timeout(Duration::from_secs(3), changes.next()).await.is_err());
    assert!(lease.claim("shard", "b").await.unwrap().is_none());
    assert_eq!(map.get("shard").await.unwrap().unwrap().version, claim.token());

    let replaced = lease.claim("other", "a").await.unwrap().unwrap();
    map.put("other", "b").await.unwrap();
    soon(replaced.lost()).await;
    assert!(!replaced.is_held());
    replaced.release().await.unwrap();
    assert_eq!(map.get("other").await.unwrap().unwrap().value, "b");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_observer_follows_the_holder_across_a_crash_and_ignores_waiters() {
    let mut cluster = Cluster::of(3).await;
    let map = cluster.clerk();
    let lease = map.lease(Duration::from_secs(60)).await.unwrap();
    let mut election = cluster.clerk().observe("primary").await.unwrap();
    let first = lease.campaign("primary", "a").await.unwrap();
    assert_eq!(soon(election.changed()).await.unwrap().unwrap().version, first.token());

    let second = tokio::spawn(async move { lease.campaign("primary", "b").await.unwrap() });
    assert!(tokio::time::timeout(Duration::from_millis(300), election.changed()).await.is_err());
    let handover = async {
        cluster.crash(cluster.nodes[&1].leader().unwrap());
        first.release().await.unwrap();
        second.await.unwrap()
    };
    let (holder, second) = soon(async { tokio::join!(election.changed(), handover) }).await;
    assert_eq!(holder.unwrap().unwrap().value, "b");
    second.release().await.unwrap();
    assert_eq!((soon(election.changed()).await.unwrap(), election.holder()), (None, None));
}
