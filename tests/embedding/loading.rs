//! `load` and `put_many`: what is stored, and what the caller is told of each row when they fail.

use std::collections::BTreeMap;
use std::time::Duration;

use raftmap::blocking::Map;
use raftmap::errors::{BulkLoadStopCause, Limit};
use raftmap::results::Event;
use raftmap::settings::Limits;
use raftmap::{Clerk, ConnectOptions, Error, Keys, OpenOptions};
use support::{DEADLINE, Nodes};
use tempfile::TempDir;

fn open_temporary_map() -> (Map, TempDir) {
    let dir = tempfile::tempdir().unwrap();
    (Map::open(dir.path()).unwrap(), dir)
}

fn rows(count: usize) -> impl Iterator<Item = (String, String)> {
    (0..count).map(|number| (format!("row/{number:05}"), number.to_string()))
}

fn all_pairs(map: &Map) -> Vec<(String, String)> {
    let text = |bytes: &[u8]| String::from_utf8(bytes.into()).unwrap();
    map.pairs(Keys::all()).map(Result::unwrap).map(|pair| (text(&pair.key), text(&pair.value))).collect()
}

#[test]
fn a_failed_put_many_has_a_result_for_each_pair_that_it_consumed() {
    for keys in [10_000, 7] {
        let (map, _dir) = open_temporary_map();
        map.set_quota(Some(20_000)).unwrap();
        let mut taken = Vec::new();
        let pairs = (0..10_000).map(|number| (format!("row/{:05}", number % keys), "v".repeat(number)));
        let failed = map.put_many(pairs.inspect(|pair| taken.push(pair.clone()))).unwrap_err();
        assert_eq!(failed.results.len(), taken.len());
        assert_eq!(failed.results.iter().position(Result::is_err), Some(failed.failed));
        let stored = taken.into_iter().zip(&failed.results).filter(|(_, result)| result.is_ok());
        assert_eq!(all_pairs(&map), Vec::from_iter(BTreeMap::from_iter(stored.map(|(pair, _)| pair))));
        let stored = failed.results.iter().flatten().count() as u64;
        assert_stopped_at_quota_after(failed.into(), stored);
    }
}

fn assert_stopped_at_quota_after(error: Error, stored: u64) {
    assert!(error.is_in_doubt() && !error.is_retryable(), "{error:?}");
    let Error::PartlyDone { done, cause, .. } = error else { panic!("{error:?}") };
    assert!(done == stored && matches!(*cause, Error::QuotaExceeded { .. }), "{done}: {cause:?}");
}

#[test]
fn a_failed_load_converts_to_an_error_without_effect_only_if_it_has_stored_nothing() {
    let (map, _dir) = open_temporary_map();
    map.set_quota(Some(20_000)).unwrap();
    let failed = map.load(rows(1_000)).unwrap_err();
    assert_stopped_at_quota_after(failed.into(), map.len().unwrap());
    let failed = map.load([("large", [0; 1_000])]).unwrap_err();
    assert!(matches!(failed.into(), Error::QuotaExceeded { .. }));
}

#[tokio::test]
async fn a_delete_all_that_fails_after_its_first_transaction_says_so() {
    let node = raftmap::Node::temporary().await.unwrap();
    node.load(rows(5_000)).await.unwrap();
    let map = node.clerk();
    let mut deleting = std::pin::pin!(map.delete_all(Keys::all()));

    // The call goes on only when it is polled, and each poll begins at most one transaction.
    while map.len().await.unwrap() == 5_000 {
        let poll = std::future::poll_fn(|context| std::task::Poll::Ready(deleting.as_mut().poll(context)));
        assert!(poll.await.is_pending());
        support::pause(Duration::from_millis(5)).await;
    }
    node.shutdown().await.unwrap();
    let ended = deleting.await;
    assert!(matches!(ended, Err(Error::PartlyDone { done: 1_024.., .. })), "{ended:?}");
}

#[test]
fn a_repeated_key_of_put_many_keeps_its_order_and_a_version_for_each_pair() {
    let (map, _dir) = open_temporary_map();
    let versions = map.put_many((0..50).map(|number| ("key", number.to_string()))).unwrap();
    let found = map.get("key").unwrap().unwrap();
    assert_eq!((found.value, found.version), ("49".into(), versions[49]));
    assert!(versions.is_sorted_by(|earlier, later| earlier < later));

    let failed = map.put_many([("a", "1"), ("a", "2"), ("", "3"), ("a", "4")]).unwrap_err();
    assert!(matches!(failed.results[..], [Ok(_), Ok(_), Err(Error::TooLarge(_))]), "{failed:?}");
    assert_eq!(map.get("a").unwrap().unwrap().value, "2");
}

#[test]
fn a_load_keeps_the_last_value_of_each_key_also_after_a_reopen() {
    let (map, dir) = open_temporary_map();
    let rows = || (0..5_000).map(|number| (format!("{}", number * 7 % 900), number.to_string()));
    map.put_for("7", "has a TTL", Duration::from_secs(3_600)).unwrap();
    assert_eq!(map.load(rows()).unwrap(), 5_000);
    assert_eq!(map.load(rows().take(0)).unwrap(), 0);
    map.close().unwrap();
    let map = Map::open(dir.path()).unwrap();
    assert_eq!(all_pairs(&map), Vec::from_iter(BTreeMap::from_iter(rows())));
    assert_eq!(map.get_with_ttl(["7"]).unwrap()[0].as_ref().unwrap().left, None);
}

#[test]
fn a_bulk_load_accepts_values_of_every_length_and_reads_only_one_transaction_ahead() {
    let (map, _dir) = open_temporary_map();
    let lengths = [0, 1 << 20, 1, 600_000, 600_000, 0, 1 << 20, 1 << 20, 999];
    let key = |number: usize| vec![number as u8; 4_096];
    let rows = lengths.iter().enumerate().map(|(number, length)| (key(number), vec![7; *length]));
    let mut taken = 0;
    let rows = rows.inspect(|_| {
        taken += 1;
        assert!(taken - map.len().unwrap() <= 3);
    });
    assert_eq!(map.load(rows).unwrap(), 9);
    for (number, length) in lengths.into_iter().enumerate() {
        assert_eq!(map.get(key(number)).unwrap().unwrap().value, vec![7; length]);
    }
}

#[test]
fn a_bulk_load_succeeds_with_a_log_bound_smaller_than_its_transactions() {
    let dir = tempfile::tempdir().unwrap();
    let map = Map::open_with(dir.path(), OpenOptions::new().max_raft_state(1_000)).unwrap();
    assert_eq!(map.with_deadline(DEADLINE).load(rows(4_000)).unwrap(), 4_000);
    assert_eq!(all_pairs(&map), Vec::from_iter(rows(4_000)));
}

#[tokio::test]
async fn a_cancelled_bulk_load_keeps_its_first_rows_and_a_cancelled_put_many_leaves_no_call_pending() {
    let dir = tempfile::tempdir().unwrap();
    let node = raftmap::Node::open(dir.path()).await.unwrap();
    let map = node.with_deadline(DEADLINE);
    let endless = || (0..).map(|number| (format!("row/{number:09}"), ""));
    let has_rows = support::eventually("some rows", async || map.len().await.unwrap() > 0);
    tokio::select! {
        loaded = map.load(endless()) => panic!("{loaded:?}"),
        () = has_rows => {}
    }
    // Ends after whatever is still in flight.
    map.delete("absent").await.unwrap();
    let (last, _) = endless().nth(map.len().await.unwrap() as usize - 1).unwrap();
    assert!(map.get(last).await.unwrap().is_some());

    // Together these would hold more sequence numbers than a session has.
    for _ in 0..4 {
        support::assert_stays_pending(Duration::ZERO, map.put_many(endless())).await;
    }
    assert_eq!(map.put_many(rows(2_000)).await.unwrap().len(), 2_000);
}

/// The map stays in memory. A log of constant bound would be compacted at 48 MiB.
#[tokio::test]
async fn neither_a_load_nor_the_next_open_copies_the_log_into_a_snapshot() {
    let disk = crate::quick_opens::small_disk();
    let open = || raftmap::Node::open_on(disk.clone(), "/map".into(), raftmap::OpenOptions::new());
    let map = open().await.unwrap();
    map.load((0..70_u8).map(|key| ([key], vec![key; 1 << 20]))).await.unwrap();
    map.shutdown().await.unwrap();
    let map = open().await.unwrap();
    assert_eq!((map.add("count", 1).await.unwrap(), map.len().await.unwrap()), (1, 71));
    map.shutdown().await.unwrap();
    let files = disk.files();
    let mut snapshots = files
        .iter()
        .filter_map(|path| raftmap::storage::snapshot::parse_file_name(path.file_name()?.to_str()?));
    assert_eq!(snapshots.next(), None);
}

#[test]
fn all_rows_before_an_error_of_the_iterator_are_stored() {
    let (map, _dir) = open_temporary_map();
    let mut fallible = rows(3_000).map(|row| if row.1 == "1500" { Err("bad row") } else { Ok(row) });
    let failed = map.load(&mut fallible).unwrap_err();
    assert!(matches!(failed.cause, BulkLoadStopCause::Row("bad row")), "{failed:?}");
    assert_eq!((failed.stored, failed.unstored.len(), failed.in_doubt), (1_500, 0, 0));
    assert_eq!(all_pairs(&map), Vec::from_iter(rows(1_500)));
    assert_eq!(map.load(fallible).unwrap(), 1_499);
}

#[test]
fn a_bulk_load_stores_the_rows_that_fit_the_quota_and_can_be_resumed() {
    let (map, _dir) = open_temporary_map();
    map.set_quota(Some(100_000)).unwrap();
    let mut rest = rows(3_000);
    let failed = map.load(&mut rest).unwrap_err();
    assert!(matches!(failed.cause, BulkLoadStopCause::Map(Error::QuotaExceeded { .. })), "{failed:?}");
    let stored = failed.stored as usize;
    assert_eq!(all_pairs(&map), Vec::from_iter(rows(stored)));
    let (key, value) = &failed.unstored[0];
    assert!(
        matches!(map.put(key, value), Err(Error::QuotaExceeded { .. })),
        "the next row would have fitted"
    );
    assert_eq!(map.load(rows(stored)).unwrap(), failed.stored, "overwrites need no room");

    map.set_quota(None).unwrap();
    map.load(failed.unstored).unwrap();
    map.load(rest).unwrap();
    assert_eq!(all_pairs(&map), Vec::from_iter(rows(3_000)));
}

#[test]
fn a_load_ends_at_a_row_outside_the_limits_and_swallows_no_later_error() {
    for (key, value, limit) in [
        (String::new(), String::new(), Limit::KeyEmpty),
        ("k".repeat(5_000), String::new(), Limit::KeyLength),
        ("k".into(), "v".repeat((1 << 20) + 1), Limit::ValueLength),
    ] {
        let (map, _dir) = open_temporary_map();
        let map = map.within("prefix/");
        let mut rest = rows(100).chain([(key, value)]).map(Ok).chain([Err("later")]);
        let failed = map.load(&mut rest).unwrap_err();
        assert!(
            matches!(&failed.cause, BulkLoadStopCause::Map(error) if error.limit() == Some(limit)),
            "{failed:?}"
        );
        assert_eq!((failed.stored, failed.unstored.len()), (100, 1));
        assert_eq!(failed.later.or_else(|| rest.next()?.err()), Some("later"));
        assert_eq!(all_pairs(&map), Vec::from_iter(rows(100)));
    }
}

#[test]
fn a_watch_sees_every_row_of_a_load_under_a_prefix() {
    let (map, _dir) = open_temporary_map();
    let watch = map.watch(Keys::all(), None).unwrap();
    map.within("in/").load(rows(2_500)).unwrap();
    let keys = watch.flat_map(|event| match event.unwrap() {
        Event::Changes { changes, .. } => changes.into_iter().map(|change| change.key),
        other => panic!("{other:?}"),
    });
    assert!(keys.take(2_500).eq(rows(2_500).map(|(key, _)| format!("in/{key}"))));
}

#[test]
fn a_typed_load_returns_typed_rows() {
    let (map, _dir) = open_temporary_map();
    let halves = map.typed::<u32, f64>("halves");
    let half = |number| (number, if number == 1_100 { f64::INFINITY } else { f64::from(number) / 2.0 });
    let failed = halves.load((0..2_000).map(half)).unwrap_err();
    assert!(matches!(failed.cause, BulkLoadStopCause::Map(Error::Other(_))), "{failed:?}");
    assert_eq!((failed.stored, failed.unstored), (1_100, vec![half(1_100)]));
    assert_eq!(halves.get(&1_099).unwrap(), Some(549.5));

    map.set_quota(Some(map.quota().unwrap().used)).unwrap();
    let failed = halves.load((1_098..1_105).map(half)).unwrap_err();
    assert_eq!((failed.stored, failed.unstored), (2, vec![half(1_100)]));
    let failed = halves.load([0, 5_000, 5_001].map(half)).unwrap_err();
    assert_eq!((failed.stored, failed.unstored), (1, vec![half(5_000), half(5_001)]));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_loads_a_cluster_with_small_limits() {
    let limits = Limits { key_bytes: 100, value_bytes: 2_000, ..Limits::default() };
    let nodes = Nodes::start_with(3, |config| config.limits = limits).await;
    let clerk = Clerk::connect(&[nodes.address(2)], &ConnectOptions::default()).unwrap();
    let clerk = clerk.with_deadline(DEADLINE);
    let spawned = clerk.clone();
    let rows = rows(1_500).chain([("row/00000".into(), "again".into())]);
    assert_eq!(tokio::spawn(async move { spawned.load(rows).await }).await.unwrap().unwrap(), 1_501);
    assert_eq!(clerk.len().await.unwrap(), 1_500);
    assert_eq!(clerk.get("row/00000").await.unwrap().unwrap().value, "again");

    let failed = clerk.load([("a", vec![]), ("b", vec![0; 2_001]), ("c", vec![])]).await.unwrap_err();
    assert_eq!((failed.stored, failed.unstored.len(), failed.in_doubt), (1, 2, 0), "{failed:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bulk_load_with_an_unknown_outcome_reports_the_rows_in_doubt() {
    let mut nodes = Nodes::pair_with_lasting_leader().await;
    nodes[1].put("opens", "the session").await.unwrap();
    nodes.crash(2);
    let hasty = nodes[1].with_deadline(Duration::from_secs(1));
    let failed = hasty.put_many([("key", "1"), ("key", "2")]).await.unwrap_err();
    assert!(matches!(failed.results[..], [Err(Error::Unknown(_)), Err(Error::NotSent)]), "{failed:?}");
    let failed = hasty.put_many([("another", "1"), ("", "refused")]).await.unwrap_err();
    assert!(matches!(failed.results[..], [Err(Error::Unknown(_)), Err(Error::TooLarge(_))]), "{failed:?}");
    let too_long = "k".repeat(5_000);
    let failed = hasty.put_many([(&too_long[..], "refused"), ("other", "1")]).await.unwrap_err();
    assert!(matches!(failed.into(), Error::Unknown(_)), "a definite error hides an unknown outcome");

    let failed = hasty.load(rows(2_000)).await.unwrap_err();
    assert_eq!((failed.stored, failed.unstored.len(), failed.in_doubt), (0, 1_024, 1_024));
    let Error::Unknown(pending) = failed.into() else { panic!("it looks definite") };
    let first = nodes.address(1);
    nodes.spawn_with(2, |options| options.join([first.into()])).await;
    pending.resolve(DEADLINE).await.unwrap();
    assert_eq!(nodes[1].count(Keys::prefix("row/")).await.unwrap(), 1_024);
}
