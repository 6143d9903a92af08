//! Maps with types.

use futures_core::Stream;
use raftmap::typed::TypedError;
use serde::{Deserialize, Serialize};
use support::{Nodes, within_deadline};

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Reading {
    degrees: f64,
}

#[tokio::test(flavor = "multi_thread")]
async fn typed_keys_keep_their_order_and_an_undecodable_pair_is_named_in_the_error() {
    let cluster = Nodes::start(1).await;
    let map = cluster.clerk();
    let (readings, counts) = (&map.typed::<i32, Reading>("r"), &map.typed::<String, i64>("r0"));
    let mut follower = readings.mirror().await.unwrap();
    let both = map.transact(|t| async move {
        [256, -1, 3].iter().try_for_each(|key| readings.during(&t).put(key, &Reading { degrees: 0.1 }))?;
        counts.during(&t).put(&"all".into(), &3)
    });
    both.await.unwrap();
    assert_eq!(map.add("r0/all", 1).await.unwrap(), 4);
    let keys = |pairs: Vec<(i32, Reading)>| pairs.into_iter().map(|(key, _)| key).collect::<Vec<_>>();
    assert_eq!(keys(readings.range(.., 9).await.unwrap()), [-1, 3, 256]);
    assert_eq!(keys(readings.range(0..=256, 1).await.unwrap()), [3]);
    assert_eq!(within_deadline(follower.changed()).await.unwrap().len(), 3);
    assert_eq!(keys(follower.range(..=3).unwrap()), [-1, 3]);
    readings.delete(&256).await.unwrap();
    let next = std::future::poll_fn(|context| std::pin::Pin::new(&mut follower).poll_next(context));
    let gone = within_deadline(next).await.unwrap().unwrap().remove(0).unwrap();
    assert_eq!((gone.key, gone.now), (256, None));

    assert!(matches!(readings.put(&3, &Reading { degrees: f64::NAN }).await, Err(TypedError::Value { .. })));
    assert_eq!(readings.get(&3).await.unwrap(), Some(Reading { degrees: 0.1 }));
    map.put(readings.key(&3), "warm").await.unwrap();
    assert!(matches!(readings.get(&3).await, Err(TypedError::Value { .. })));
    map.put("r/x", "").await.unwrap();
    assert!(matches!(readings.range(.., 9).await, Err(TypedError::Key { key }) if key == "r/x"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_non_finite_float_is_refused_anywhere_in_a_json_value() {
    let cluster = Nodes::start(1).await;
    let limits = cluster.clerk().typed::<u8, Vec<Option<f32>>>("limits");
    for number in [f32::NAN, f32::INFINITY, f32::NEG_INFINITY] {
        assert!(matches!(limits.put(&1, &vec![None, Some(number)]).await, Err(TypedError::Value { .. })));
    }
    limits.put(&1, &vec![None, Some(0.5)]).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn typed_maps_keep_their_prefixes_in_a_shared_transaction() {
    let cluster = Nodes::start(1).await;
    let map = cluster.clerk();
    let [ada, bob] = &["ada/", "bob/"].map(|tenant| map.within(tenant).typed::<u8, i64>("cash"));
    ada.put(&1, &100).await.unwrap();
    let moved = map.transact(|t| async move {
        let has = ada.during(&t).get(&1).await?.unwrap();
        ada.during(&t).put(&1, &(has - 10))?;
        bob.during(&t).put(&1, &10)
    });
    moved.await.unwrap();
    map.within("ada/").transact(|t| async move { bob.during(&t).put(&1, &11) }).await.unwrap();
    assert_eq!((ada.get(&1).await.unwrap(), bob.get(&1).await.unwrap()), (Some(90), Some(11)));
    assert_eq!(map.len().await.unwrap(), 2);
}
