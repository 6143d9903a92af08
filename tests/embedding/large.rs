//! A private map that is larger than its memory: every call goes on, across restarts, in bounded space.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use raftmap::blocking::Map;
use raftmap::cluster::QuotaSource;
use raftmap::{Condition, Error, Keys, Node, OpenOptions, Transaction, restore};
use raftmap_storage::model::ModelFs;
use support::{eventually, eventually_blocking, noise, within_deadline};

/// A map moves to tables at 384 KiB under this limit.
const MEMORY: u64 = 2 << 20;
const PAIRS: u32 = 6_000;

type Model = BTreeMap<Vec<u8>, Vec<u8>>;

fn small_memory_options() -> OpenOptions {
    OpenOptions::new().memory(MEMORY)
}

fn pair(number: u32, round: u8) -> (Vec<u8>, Vec<u8>) {
    let length = if number.is_multiple_of(500) { 5_000 } else { 300 };
    (format!("key/{number:05}").into(), noise(number << 8 | u32::from(round), length + 4).into())
}

/// Writes all pairs, in an order that makes their tables overlap.
fn fill(map: &Map, round: u8) -> Model {
    let pairs: Vec<_> = (0..PAIRS).map(|number| pair(number * 7 % PAIRS, round)).collect();
    for some in pairs.chunks(200) {
        map.put_many(some.iter().cloned()).unwrap();
    }
    pairs.into_iter().collect()
}

fn table_bytes(dir: &Path) -> u64 {
    let files = std::fs::read_dir(dir).unwrap().map(Result::unwrap);
    let tables = files.filter(|file| file.file_name().to_string_lossy().starts_with("table-"));
    tables.filter_map(|table| table.metadata().ok()).map(|table| table.len()).sum()
}

fn assert_matches_model(map: &Map, model: &Model) {
    let read =
        |pair: raftmap::Result<raftmap::Pair>| pair.map(|it| (it.key.to_vec(), it.value.to_vec())).unwrap();
    assert!(map.pairs(Keys::prefix("key/")).map(read).eq(model.clone()), "ascending");
    assert!(map.range_back(Keys::prefix("key/")).map(read).eq(model.clone().into_iter().rev()), "descending");
    assert_eq!(map.count(Keys::prefix("key/")).unwrap(), model.len() as u64);
    for (key, _) in (0..PAIRS).step_by(37).map(|number| pair(number, 0)) {
        assert_eq!(map.get(&key).unwrap().map(|found| found.value.to_vec()).as_ref(), model.get(&key));
    }
}

#[test]
fn a_map_that_outgrows_its_memory_keeps_every_pair_across_restarts() {
    let dir = tempfile::tempdir().unwrap();
    let map = Map::open_with(dir.path(), small_memory_options()).unwrap();
    fill(&map, 1);
    let mut model = fill(&map, 2);
    assert!(
        table_bytes(dir.path()) > 0 && matches!(map.quota().unwrap().set_by, Some(QuotaSource::Disk { .. }))
    );
    map.delete_all(Keys::range("key/01000".."key/03000")).unwrap();
    model.retain(|key, _| !Keys::range("key/01000".."key/03000").contains(key));
    assert_matches_model(&map, &model);
    // A call with a deadline never reads the disk on its own thread.
    assert_matches_model(&map.with_deadline(Duration::from_secs(600)), &model);
    map.close().unwrap();
    for options in [small_memory_options().read_only(), small_memory_options(), OpenOptions::new()] {
        let map = Map::open_with(dir.path(), options).unwrap();
        assert_matches_model(&map, &model);
        map.close().unwrap();
    }
}

#[test]
fn a_map_that_fits_in_memory_writes_no_table_until_it_is_reopened_with_less_memory() {
    let dir = tempfile::tempdir().unwrap();
    for is_compacted in [false, true] {
        let dir = dir.path().join(is_compacted.to_string());
        let map = Map::open(&dir).unwrap();
        let model = fill(&map, 1);
        if is_compacted {
            map.compact().unwrap();
        }
        map.close().unwrap();
        assert_eq!(table_bytes(&dir), 0);
        let map = Map::open_with(&dir, small_memory_options()).unwrap();
        assert!(table_bytes(&dir) > 0);
        assert_matches_model(&map, &model);
    }
}

#[tokio::test]
async fn transactions_ttls_locks_watches_and_read_snapshots_work_on_tables() {
    let dir = tempfile::tempdir().unwrap();
    let map = Node::open_with(dir.path(), small_memory_options()).await.unwrap();
    map.put_for("brief", "x", Duration::from_secs(3_600)).await.unwrap();
    map.add("counter", 40).await.unwrap();
    map.put_many((0..PAIRS).map(|number| pair(number, 1))).await.unwrap();
    map.compact().await.unwrap();

    let (snapshot, mut mirror) =
        (map.snapshot().await.unwrap(), map.mirror(Keys::prefix("key/")).await.unwrap());
    let ((first, value), (second, _)) = (pair(10, 1), pair(4_000, 1));
    let renamed =
        Transaction::new().when(Condition::holds(&first, &value)).delete(&first).append(&second, "!");
    assert!(matches!(map.commit(renamed).await.unwrap(), raftmap::Transacted::Done { .. }));
    assert_eq!(map.add("counter", 2).await.unwrap(), 42);
    while mirror.view().unwrap().len() != PAIRS as usize - 1 {
        mirror.changed().await.unwrap();
    }
    assert!(mirror.view().unwrap().get(&second).unwrap().value.ends_with(b"!"));
    let lease = map.lease(Duration::from_secs(600)).await.unwrap();
    lease.lock("lock").await.unwrap().release().await.unwrap();
    assert!(map.touch("brief", Duration::from_millis(1)).await.unwrap());
    eventually("the key expires", async || map.get("brief").await.unwrap().is_none()).await;

    map.put_many((0..PAIRS).map(|number| pair(number, 2))).await.unwrap();
    map.compact().await.unwrap();
    assert_eq!(snapshot.get(&first).await.unwrap().unwrap().value, value, "from a table that is unlinked");
    assert_eq!(snapshot.count(Keys::prefix("key/")).await.unwrap(), u64::from(PAIRS));
}

#[test]
fn a_backup_of_tables_restores_every_pair() {
    let dir = tempfile::tempdir().unwrap();
    let map = Map::open_with(dir.path().join("map"), small_memory_options()).unwrap();
    let (model, file) = (fill(&map, 1), dir.path().join("backup"));
    assert_eq!(map.backup(&file).unwrap().pairs, u64::from(PAIRS));
    restore::look(&[file])
        .unwrap()
        .restore_alone(dir.path().join("copy"), restore::AcceptLostWrites)
        .unwrap();
    assert_matches_model(&Map::open_with(dir.path().join("copy"), small_memory_options()).unwrap(), &model);
}

#[test]
fn tables_stay_in_proportion_to_the_live_pairs_and_shrink_after_deletes() {
    let dir = tempfile::tempdir().unwrap();
    let map = Map::open_with(dir.path(), small_memory_options()).unwrap();
    let live: usize = fill(&map, 0).iter().map(|(key, value)| key.len() + value.len()).sum();
    let settles_below = |bytes: usize| {
        eventually_blocking("the tables shrink", || table_bytes(dir.path()) < bytes as u64);
    };
    for round in 1..5 {
        fill(&map, round);
        assert!(table_bytes(dir.path()) < 4 * live as u64, "round {round}");
    }
    settles_below(live * 7 / 4);
    map.delete_all(Keys::range("key/00100"..)).unwrap();
    settles_below(live / 5);
}

#[test]
fn a_full_quota_refuses_new_keys_and_accepts_overwrites_of_keys_on_disk() {
    let dir = tempfile::tempdir().unwrap();
    let map = Map::open_with(dir.path(), small_memory_options()).unwrap();
    fill(&map, 1);
    map.set_quota(Some(map.quota().unwrap().used)).unwrap();
    assert!(matches!(map.put("key/00001/new", "value"), Err(Error::QuotaExceeded { .. })));
    for (key, value) in (0..PAIRS).step_by(97).map(|number| pair(number, 2)) {
        map.put(key, value).unwrap();
    }
    map.delete_all(Keys::prefix("key/02")).unwrap();
    map.put("key/00001/new", "value").unwrap();
}

#[test]
fn a_damaged_table_stops_the_map_and_no_key_reads_as_absent() {
    let dir = tempfile::tempdir().unwrap();
    let map = Map::open_with(dir.path(), small_memory_options()).unwrap();
    fill(&map, 1);
    map.compact().unwrap();
    map.close().unwrap();
    let paths = std::fs::read_dir(dir.path()).unwrap().map(|file| file.unwrap().path());
    let tables = paths.filter(|path| path.file_name().unwrap().to_string_lossy().starts_with("table-"));
    let table = tables.max_by_key(|path| path.metadata().unwrap().len()).unwrap();
    let mut bytes = std::fs::read(&table).unwrap();
    bytes[100] ^= 1;
    std::fs::write(&table, &bytes).unwrap();

    let map = Map::open_with(dir.path(), small_memory_options()).unwrap();
    let error = (0..PAIRS).find_map(|number| map.get(pair(number, 1).0).map(Option::unwrap).err()).unwrap();
    let message = format!("{} {:?}", raftmap::chain(&error), map.close());
    assert!(message.contains("table-") && message.contains("checksum"), "{message}");

    std::fs::remove_file(&table).unwrap();
    let message = raftmap::chain(&Map::open_with(dir.path(), small_memory_options()).unwrap_err());
    assert!(message.contains("table-") && message.contains("missing"), "{message}");
}

#[tokio::test]
async fn a_full_disk_refuses_puts_and_accepts_deletes_that_free_space() {
    let disk = ModelFs::new(1);
    disk.set_quota(Some(6 << 20));
    let open = || within_deadline(Node::open_on(disk.clone(), "/map".into(), small_memory_options()));
    let hundred = |from: u32, round| {
        let pairs = (from..from + 100).map(|number| pair(number, round));
        pairs.fold(Transaction::new(), |all, (key, value)| all.put(key, value))
    };
    let (map, mut stored) = (open().await.unwrap(), 0);
    let refused = loop {
        match within_deadline(map.commit(hundred(stored, 1))).await {
            Ok(_) => stored += 100,
            Err(error) => break error,
        }
    };
    assert!(
        matches!(refused, Error::QuotaExceeded { set_by: Some(QuotaSource::Disk { .. }), .. }),
        "{refused:?}"
    );
    assert!(stored > 3_000, "{stored} pairs");
    for from in (0..3 * stored).step_by(100) {
        let _done = within_deadline(map.commit(hundred(from % stored, 2))).await.unwrap();
    }

    // Another program takes so much that no merge of all tables fits.
    map.compact().await.unwrap();
    disk.set_quota(Some(disk.used() + (1 << 20)));
    let mut overwrites = (0..3 * stored).step_by(100);
    let refused = loop {
        if let Err(error) = within_deadline(map.commit(hundred(overwrites.next().unwrap() % stored, 3))).await
        {
            break error;
        }
    };
    assert!(
        matches!(refused, Error::QuotaExceeded { set_by: Some(QuotaSource::Merge { .. }), .. }),
        "{refused:?}"
    );
    let lease = map.lease(Duration::from_secs(3_600)).await.unwrap();
    within_deadline(lease.lock("clean-up")).await.unwrap().release().await.unwrap();
    assert!(matches!(within_deadline(map.compact()).await, Err(Error::NoSpace)));
    map.shutdown().await.unwrap();

    let map = open().await.unwrap();
    assert_eq!(map.len().await.unwrap(), u64::from(stored));
    assert!(matches!(
        within_deadline(map.put("new", "value")).await,
        Err(Error::NoSpace | Error::QuotaExceeded { .. })
    ));
    within_deadline(map.delete_all(Keys::range("key/00500"..))).await.unwrap();
    within_deadline(map.put("new", "value")).await.unwrap();
    eventually("the space comes back", async || disk.files().len() < 20 && disk.used() < 1 << 20).await;
    assert_eq!(map.len().await.unwrap(), 501);
}
