//! Calls that build their own transactions, in a cluster whose values are shorter than its keys.

use raftmap::settings::Limits;
use raftmap::{Error, Keys};
use support::{DEADLINE, Nodes, contenders};

async fn start_node_with_small_limits() -> Nodes {
    Nodes::start_with(1, |config| config.limits = Limits { value_bytes: 100, ..Limits::default() }).await
}

#[tokio::test(flavor = "multi_thread")]
async fn delete_all_removes_keys_of_any_length() {
    let nodes = start_node_with_small_limits().await;
    let (map, prefix) = (&nodes[1], "k".repeat(4_000));
    let keys = (0..100).map(|number| format!("{prefix}{number}")).chain([prefix.clone(), "other".into()]);
    assert_eq!(map.load(keys.map(|key| (key, "v"))).await.unwrap(), 102);
    assert_eq!(map.within(&prefix).delete_all(Keys::all()).await.unwrap(), 101);
    assert_eq!(map.len().await.unwrap(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_too_long_for_its_lease_to_list_is_not_stored() {
    let nodes = start_node_with_small_limits().await;
    let (map, half) = (&nodes[1], "k".repeat(2_040));
    let within = map.within(&half);
    let lease = within.lease(DEADLINE).await.unwrap();
    let refusals = [lease.lock(&half).await.map(drop), within.register(&half, "v", DEADLINE).await.map(drop)];
    assert!(refusals.iter().all(|refusal| matches!(refusal, Err(Error::TooLarge(_)))), "{refusals:?}");
    assert_eq!((map.len().await.unwrap(), contenders(map).await), (0, 0));
    lease.lock("short").await.unwrap().release().await.unwrap();
}
