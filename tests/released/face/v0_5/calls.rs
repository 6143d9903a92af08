//! The behaviour of the calls that 0.5.0 added, on nodes in this process.

use std::fs;
use std::ops::ControlFlow;
use std::path::Path;
use std::time::Duration;

use raftmap::blocking::{Attempt, Map};
use raftmap::errors::StartError;
use raftmap::restore::{self, ExportedItem, RestoreError};
use raftmap::typed::TypedError;
use raftmap::{Condition, Error, Keys, Node, NodeOptions, OpenOptions, Pair, Transaction};
use support::{DEADLINE, free_address, node_config};

use super::fixtures::v0_5::{self, SECRET, SHARED_KILLED};

const HOUR: Duration = Duration::from_secs(3_600);

fn open(dir: &Path, options: OpenOptions) -> Map {
    Map::open_with(dir, options.lock_timeout(DEADLINE)).unwrap().with_deadline(DEADLINE)
}

fn temporary_map() -> Map {
    Map::temporary().unwrap().with_deadline(DEADLINE)
}

fn keys_of(pairs: &[Pair]) -> Vec<&str> {
    pairs.iter().map(|pair| str::from_utf8(&pair.key).unwrap()).collect()
}

#[test]
fn a_guest_takes_over_a_shared_map_and_locks_stay_held() {
    let dir = tempfile::tempdir().unwrap();
    let host = open(dir.path(), OpenOptions::new().shared());
    let successor = open(dir.path(), OpenOptions::new().shared());
    let guest = open(dir.path(), OpenOptions::new().guest());
    let reader = open(dir.path(), OpenOptions::new().shared().read_only());
    let lock = guest.lease(HOUR).unwrap().lock("job").unwrap();
    assert_eq!(host.add("visits", 1).unwrap(), 1);

    host.crash();
    assert_eq!(guest.add("visits", 1).unwrap(), 2);
    assert_eq!(successor.holder("job").unwrap().unwrap().version, lock.token());
    assert_eq!(reader.get("visits").unwrap().unwrap().value, "2");
    assert!(matches!(reader.put("visits", "0"), Err(Error::ReadOnly)));
}

#[test]
fn a_guest_needs_a_host_and_an_unshared_map_has_none() {
    let dir = tempfile::tempdir().unwrap();
    let try_open = |options: OpenOptions| Map::open_with(dir.path(), options.lock_timeout(Duration::ZERO));
    let unshared = open(dir.path(), OpenOptions::new());
    assert!(try_open(OpenOptions::new().shared()).is_err());

    unshared.close().unwrap();
    let refused = try_open(OpenOptions::new().guest());
    assert!(matches!(refused, Err(StartError::NoHost { .. })), "{refused:?}");
}

#[test]
fn a_scan_lends_its_pairs_or_omits_their_values() {
    let map = temporary_map();
    assert_eq!(map.load_for([("row/1", "one"), ("row/2", "two")], HOUR).unwrap(), 2);
    assert!(map.get_with_ttl(["row/2"]).unwrap().remove(0).unwrap().left.is_some());
    let rows = || map.range(Keys::prefix("row/"));

    let mut values = Vec::new();
    rows().visit(|pair| values.extend_from_slice(pair.value)).unwrap();
    assert_eq!(values, b"onetwo");
    assert_eq!(rows().try_visit(|pair| ControlFlow::Break(pair.key.to_vec())).unwrap().unwrap(), b"row/1");

    let keys: Vec<Pair> = rows().keys_only().map(Result::unwrap).collect();
    assert_eq!(keys_of(&keys), ["row/1", "row/2"]);
    assert!(keys.iter().all(|pair| pair.value.is_empty()));
}

#[test]
fn a_transaction_has_4096_conditions_and_steps_and_reads_the_ends_of_a_long_range() {
    let map = temporary_map();
    let add_job = |all: Transaction, number: u32| {
        let key = format!("job/{number:04}");
        all.when(Condition::absent(&key)).put(&key, "")
    };
    map.apply((0..4_096).fold(Transaction::new(), add_job)).unwrap();

    let read_ends = |attempt: &Attempt| {
        Ok::<_, Error>([attempt.first(Keys::prefix("job/"), 2)?, attempt.last(Keys::prefix("job/"), 2)?])
    };
    let ends = map.transact(read_ends).unwrap().concat();
    assert_eq!(keys_of(&ends), ["job/0000", "job/0001", "job/4095", "job/4094"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_typed_map_is_loaded_with_a_ttl_counted_touched_and_visited() -> Result<(), TypedError> {
    let node = Node::temporary().await.unwrap();
    let squares = node.with_deadline(DEADLINE).typed::<u64, u64>("squares");
    assert_eq!(squares.load_for((1..=4).map(|number| (number, number * number)), HOUR).await.unwrap(), 4);

    assert_eq!(squares.count(2..).await?, 3);
    assert!(squares.touch(&4, 2 * HOUR).await?);
    assert!(!squares.touch(&5, 2 * HOUR).await?);

    let mut visited = Vec::new();
    squares.pairs(3..).visit(|number, square| visited.push((number, square))).await?;
    assert_eq!(visited, [(3, 9), (4, 16)]);
    Ok(())
}

#[test]
fn an_error_says_whether_its_write_is_in_doubt_and_whether_a_retry_may_succeed() {
    let refused = temporary_map().put("", "a key is never empty").unwrap_err();
    assert!(!refused.is_in_doubt() && !refused.is_retryable());
    assert!(Error::SessionExpired.is_in_doubt() && !Error::SessionExpired.is_retryable());
    assert!(!Error::NotSent.is_in_doubt() && Error::NotSent.is_retryable());
}

#[test]
fn a_member_starts_with_the_secret_as_its_identity() {
    let folder = v0_5::unpack();
    let mut config = node_config(1, folder.path().join("member"), free_address());
    config.identity = Some(folder.path().join(SECRET));

    let member = Map::start(NodeOptions::of(config).keep_log_bound()).unwrap().with_deadline(DEADLINE);
    assert_eq!(member.add("visits", 1).unwrap(), 1);
}

#[test]
fn the_pairs_of_newer_tables_are_read_past_a_missing_table() {
    let folder = v0_5::unpack();
    let dir = folder.path().join(SHARED_KILLED);
    fs::remove_file(v0_5::oldest_table(&dir)).unwrap();
    let refused = restore::look(std::slice::from_ref(&dir)).err();
    assert!(matches!(refused, Some(RestoreError::Damaged { is_in_tables: true, .. })), "{refused:?}");

    let remains = restore::look_past_damage(&dir).unwrap();
    assert_eq!(remains.other_damage(), None);
    let mut values = Vec::new();
    let mut losses = 0;
    let visit = |item: ExportedItem<'_>| {
        match item {
            ExportedItem::Pair { value, .. } => values.push(value.to_vec()),
            _ => losses += 1,
        }
        Ok::<_, ()>(())
    };
    // Only a pair whose TTL is in a newer table is certain: the missing table may have a TTL for any other.
    remains.for_each(b"expiring/snapshot", visit).unwrap().unwrap();
    assert_eq!(values, [b"short"]);
    assert!(losses > 0);
}
