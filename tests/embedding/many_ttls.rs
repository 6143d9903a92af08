//! A private map with more TTLs than fit in its memory.

use std::path::Path;
use std::time::Duration;

use raftmap::blocking::Map;
use raftmap::cluster::QuotaSource;
use raftmap::errors::StartError;
use raftmap::{Error, Keys, Node, OpenOptions, Transaction, restore};
use raftmap_storage::model::ModelFs;
use support::{eventually_blocking, noise, within_deadline};

const HOUR: Duration = Duration::from_secs(3_600);
/// Their TTLs would take more than the whole memory.
const KEYS: u32 = 15_000;

fn open(dir: &Path) -> Map {
    Map::open_with(dir, OpenOptions::new().memory(2 << 20)).unwrap()
}

fn key(number: u32) -> String {
    format!("session/{number:05}")
}

fn open_with_sessions(dir: &Path) -> Map {
    let map = open(dir);
    let rows = (0..KEYS).map(|number| (key(number * 7 % KEYS), "user"));
    assert_eq!(map.load_for(rows, HOUR).unwrap(), u64::from(KEYS));
    map
}

fn hours_left(map: &Map, number: u32) -> Option<u64> {
    let found = map.get_with_ttl([key(number)]).unwrap().remove(0).unwrap();
    found.left.map(|left| left.as_secs().div_ceil(HOUR.as_secs()))
}

fn expire_soon(map: &Map, numbers: impl Iterator<Item = u32>) {
    let soon = Duration::from_millis(1);
    map.apply(numbers.fold(Transaction::new(), |all, number| all.touch(key(number), soon))).unwrap();
}

#[test]
fn ttls_in_tables_are_renewed_removed_and_expire_across_restarts() {
    let dir = tempfile::tempdir().unwrap();
    let map = open_with_sessions(dir.path());
    assert!(map.touch(key(1), 3 * HOUR).unwrap());
    map.put(key(2), "for ever").unwrap();
    map.append(key(3), "!").unwrap();
    expire_soon(&map, 5_000..9_000);
    map.close().unwrap();

    let map = open(dir.path());
    eventually_blocking("the keys expire", || map.len().unwrap() == u64::from(KEYS) - 4_000);
    assert_eq!([0, 1, 2, 3].map(|number| hours_left(&map, number)), [Some(1), Some(3), None, Some(1)]);
    assert_eq!(map.count(Keys::range(key(4_999)..=key(9_000))).unwrap(), 2);
    map.delete_all(Keys::prefix("")).unwrap();
    assert_eq!(map.quota().unwrap().used, 0);
}

#[test]
fn a_backup_and_a_directory_restore_every_ttl() {
    let dir = tempfile::tempdir().unwrap();
    let (original, backup) = (dir.path().join("map"), dir.path().join("backup"));
    let map = open_with_sessions(&original);
    map.touch(key(1), 3 * HOUR).unwrap();
    let used = map.quota().unwrap().used;
    map.backup(&backup).unwrap();
    map.close().unwrap();
    for source in [backup, original] {
        let copy = source.with_extension("copy");
        restore::look(&[source]).unwrap().restore_alone(&copy, restore::AcceptLostWrites).unwrap();
        let map = open(&copy);
        assert_eq!(map.quota().unwrap().used, used);
        assert_eq!([1, KEYS - 1].map(|number| hours_left(&map, number)), [Some(3), Some(1)]);
        expire_soon(&map, 100..200);
        eventually_blocking("the keys expire", || map.len().unwrap() == u64::from(KEYS) - 100);
    }
}

async fn open_on(disk: &ModelFs, memory: u64) -> Result<Node, StartError> {
    Node::open_on(disk.clone(), "/map".into(), OpenOptions::new().memory(memory)).await
}

#[tokio::test]
async fn without_room_for_a_merge_renewals_go_on_and_first_ttls_are_bounded() {
    let disk = ModelFs::new(1);
    disk.set_quota(Some(4 << 20));
    let map = open_on(&disk, 2 << 20).await.unwrap();
    map.set_quota(Some(1 << 30)).await.unwrap();
    let row = |number| (key(number), noise(number, 30));
    // The keys to renew get their TTLs now, because the full disk may refuse even the very first one.
    map.load_for((0..20).map(row), HOUR).await.unwrap();
    let stored = map.load((20..).map(row)).await.unwrap_err().stored as u32;
    let touch = async |first: u32| {
        let touches = (first..first + 20).fold(Transaction::new(), |all, it| all.touch(key(it), HOUR));
        within_deadline(map.apply(touches)).await
    };
    let mut firsts = (20..stored).step_by(20);
    let refusal = loop {
        if let Err(error) = touch(firsts.next().expect("a refusal")).await {
            break error;
        }
    };
    assert!(
        matches!(refusal, Error::QuotaExceeded { set_by: Some(QuotaSource::Merge { .. }), .. }),
        "{refusal}"
    );
    touch(0).await.unwrap();
    within_deadline(map.delete_all(Keys::range(key(100)..))).await.unwrap();
}

#[tokio::test]
async fn a_start_counts_the_ttls_in_the_room_that_its_first_table_needs() {
    let disk = crate::quick_opens::small_disk();
    let map = open_on(&disk, 1 << 30).await.unwrap();
    map.load_for((0..KEYS).map(|number| (noise(number, 32), "")), HOUR).await.unwrap();
    map.compact().await.unwrap();
    map.shutdown().await.unwrap();
    // The snapshot has 1.4 MB.
    disk.set_quota(Some(disk.used() + 1_800_000));
    let refusal = open_on(&disk, 2 << 20).await.err();
    assert!(
        matches!(&refusal, Some(StartError::Memory(why)) if why.contains("disk has no room")),
        "{refusal:?}"
    );
}
