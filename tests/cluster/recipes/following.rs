//! Followers and watches over real connections. Numbers are those of others' bug reports.

use std::time::Duration;

use raftmap::results::{Event, Scan};
use raftmap::settings::Reads;
use raftmap::{Clerk, Error, Keys, Transaction};
use support::{Nodes, within_deadline};

use super::HOUR;

/// nats.rs#1596, nats.go#1094: watches that never came back. python-etcd3#729, etcd#13661: a transaction in pieces.
#[tokio::test(flavor = "multi_thread")]
async fn a_watch_misses_and_repeats_no_change_while_each_member_crashes_in_turn() {
    let mut cluster = Nodes::start(3).await;
    let (map, keys) = (cluster.clerk(), Keys::prefix("w/"));
    let mut watches = Vec::new();
    for reads in [Reads::Newest, Reads::Own] {
        watches.push(cluster.clerk().with_reads(reads).watch(keys.clone(), None).await.unwrap());
    }
    let mut follower = cluster.clerk().mirror(keys).await.unwrap();
    let write =
        async || _ = map.commit(Transaction::new().add("w/a", 1).add("w/b", -1).add("x", 1)).await.unwrap();
    for id in 1..=3 {
        write().await;
        cluster.crash(id);
        write().await;
        cluster.spawn(id).await;
    }
    for watch in &mut watches {
        for count in 1..=6 {
            let Event::Changes { changes, .. } = within_deadline(watch.next()).await.unwrap() else {
                panic!("a gap")
            };
            let values: Vec<_> = changes.into_iter().map(|change| change.now.unwrap().value).collect();
            assert_eq!(values, [count.to_string(), format!("-{count}")]);
        }
    }
    follower.reached(map.put("elsewhere", "").await.unwrap()).await.unwrap();
    let update = follower.changed().await.unwrap();
    assert_eq!((update.merged, update.changes.len(), &update.changes[0].before), (true, 2, &None));
    assert_eq!(follower.view().unwrap().get("w/a").unwrap().value, "6");
}

/// etcd#17529: an unread watch blocks no other client.
#[tokio::test(flavor = "multi_thread")]
async fn a_mirror_of_many_pages_is_consistent_and_a_lagging_watch_reports_a_gap() {
    let cluster = Nodes::start(1).await;
    let (map, large) = (Clerk::clone(&cluster[1]), vec![7; 700_000]);
    let mut sleeping = map.watch(Keys::prefix("m/"), None).await.unwrap();
    let mut versions = Vec::new();
    for number in 0..50 {
        versions.push(map.put(format!("m/{}", number % 8), &large).await.unwrap());
    }
    let write = async {
        loop {
            let _done = map.commit(Transaction::new().add("a", 1).add("z", 1)).await.unwrap();
        }
    };
    let outside = cluster.clerk();
    let follower = tokio::select! { follower = outside.mirror(Keys::prefix("")) => follower.unwrap(), never = write => never };
    let view = follower.view().unwrap();
    assert_eq!((view.get("a"), view.range(Keys::prefix("m/")).count()), (view.get("z"), 8));

    let mut gaps = 0;
    while let Some(&next) = versions.first() {
        match within_deadline(sleeping.next()).await.unwrap() {
            Event::Changes { index, .. } => assert_eq!(index, versions.remove(0)),
            Event::Gap { after, until } => {
                assert!(after < next);
                versions.retain(|version| *version > until);
                gaps += 1;
            }
        }
    }
    assert!(gaps > 0, "35 MB were kept for one watch");
}

#[tokio::test(flavor = "multi_thread")]
async fn draining_a_watch_up_to_an_index_keeps_the_later_changes() {
    let cluster = Nodes::start(1).await;
    let map = cluster.clerk();
    let mut watch = map.watch(Keys::prefix("k"), None).await.unwrap();
    let index = |event| if let Some(Event::Changes { index, .. }) = event { Some(index) } else { None };
    let [first, second] = [map.put("k", "1").await.unwrap(), map.put("k", "2").await.unwrap()];
    let other = map.put("other", "").await.unwrap();
    for (until, next) in [(first, Some(first)), (first, None), (other, Some(second)), (other, None)] {
        assert_eq!(index(within_deadline(watch.next_until(until)).await.unwrap()), next);
    }
    let third = map.put("k", "3").await.unwrap();
    assert_eq!(index(within_deadline(watch.next()).await.ok()), Some(third));
}

/// redis#7413: expiry events that arrive only when the key is accessed.
#[tokio::test(flavor = "multi_thread")]
async fn a_watch_reports_an_expiry_without_other_traffic_and_ends_with_its_only_node() {
    let mut cluster = Nodes::start(1).await;
    let map = Clerk::clone(&cluster[1]);
    let version = map.put_for("brief", "", Duration::from_millis(50)).await.unwrap();
    let mut watch = map.watch(Keys::prefix("b"), Some(version)).await.unwrap();
    let Event::Changes { changes, .. } = within_deadline(watch.next()).await.unwrap() else {
        panic!("a gap")
    };
    assert!(changes[0].expired && changes[0].now.is_none());
    assert!(matches!(map.watch(Keys::prefix([0; 70_000]), None).await, Err(Error::TooLarge(_))));
    cluster.shutdown(1).await;
    assert!(within_deadline(watch.next()).await.is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_scoped_to_a_prefix_reads_and_writes_no_key_outside_the_prefix() {
    let cluster = Nodes::start(1).await;
    let map = cluster.clerk();
    let (own, all) = (map.within("a").within([0xFF]), Keys::Range { start: "".into(), end: None });
    let _done = map.commit(Transaction::new().put("a", "before").put("b", "behind")).await.unwrap();
    let mut follower = own.mirror(all.clone()).await.unwrap();
    own.put("k", "1").await.unwrap();
    assert_eq!(within_deadline(follower.changed()).await.unwrap().changes[0].key, "k");
    assert_eq!((own.add("k", 1).await.unwrap(), own.len().await.unwrap()), (2, 1));
    assert_eq!(own.scan(Scan::prefix("")).await.unwrap().pairs[0].key, "k");
    assert_eq!(own.get_many(["k"]).await.unwrap().1, [map.get(b"a\xFFk").await.unwrap()]);
    assert!(own.put("", "").await.is_err() && own.add("", 1).await.is_err());
    let _lock = own.lease(HOUR).await.unwrap().lock("l").await.unwrap();
    assert!(map.holder(b"a\xFFl").await.unwrap().is_some());
    let _done = own.commit(Transaction::new().clear(all)).await.unwrap();
    assert_eq!(map.len().await.unwrap(), 2);
}

/// tikv#964: no clock but the reader's own decides.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_without_a_quorum_serves_only_reads_that_allow_stale_data() {
    let mut cluster = Nodes::start(2).await;
    let map = Clerk::clone(&cluster[1]);
    map.put("k", "v").await.unwrap();
    cluster[1].wait_ready().await;
    cluster.crash(2);
    let brief = map.with_deadline(Duration::from_secs(1));
    // The first of these takes its whole deadline, so the last confirmation is then too old for the second.
    for reads in [Reads::Newest, Reads::Within(Duration::from_millis(500))] {
        assert!(brief.with_reads(reads).get("k").await.is_err(), "{reads:?}");
    }
    for reads in [Reads::Own, Reads::Within(HOUR), Reads::Any] {
        assert!(map.with_reads(reads).get("k").await.unwrap().is_some(), "{reads:?}");
    }
    map.saw(map.seen() + 100);
    assert!(brief.with_reads(Reads::Own).get("k").await.is_err());
}
