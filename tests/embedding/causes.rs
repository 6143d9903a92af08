//! A private map whose files are damaged or deleted: what it saves, and what its errors say.

use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use raftmap::blocking::Map;
use raftmap::restore::{self, AcceptLostWrites, ExportedItem};
use raftmap::{Error, Keys, OpenOptions, Transaction};
use support::noise;

const PAIRS: u32 = 900;

fn open(dir: &Path) -> Map {
    Map::open_with(dir, OpenOptions::new().memory(2 << 20)).unwrap()
}

fn key(number: u32) -> String {
    format!("key/{number:04}")
}

fn open_with_tables(dir: &Path) -> Map {
    let map = open(dir);
    for first in (0..PAIRS).step_by(30) {
        map.load((first..first + 30).map(|number| (key(number), noise(number, 2_000)))).unwrap();
    }
    map
}

/// In the order of their names.
fn files(dir: &Path, prefix: &str) -> Vec<PathBuf> {
    let paths = std::fs::read_dir(dir).unwrap().map(|file| file.unwrap().path());
    let mut paths =
        Vec::from_iter(paths.filter(|path| path.file_name().unwrap().to_string_lossy().starts_with(prefix)));
    paths.sort();
    paths
}

#[test]
fn a_map_whose_files_are_deleted_under_it_opens_whole_after_its_close() {
    let dir = tempfile::tempdir().unwrap();
    open_with_tables(dir.path()).close().unwrap();
    for prefix in ["table-", "snap-", "seg-", "NODE"] {
        let map = open(dir.path());
        std::fs::remove_file(&files(dir.path(), prefix)[0]).unwrap();
        map.put(prefix, "acknowledged").unwrap();
        map.close().unwrap();
        let map = open(dir.path());
        assert!(map.get(prefix).unwrap().is_some() && map.get(key(0)).unwrap().is_some(), "{prefix}");
    }
}

#[test]
fn a_map_whose_files_are_replaced_under_it_opens_whole_after_its_close() {
    let dir = tempfile::tempdir().unwrap();
    open_with_tables(dir.path()).close().unwrap();
    for prefix in ["table-", "snap-", "seg-"] {
        let map = open(dir.path());
        for file in files(dir.path(), prefix) {
            std::fs::remove_file(&file).unwrap();
            std::fs::write(&file, "").unwrap();
        }
        map.put(prefix, "acknowledged").unwrap();
        map.close().unwrap();
        let map = open(dir.path());
        assert!(map.get(prefix).unwrap().is_some() && map.get(key(0)).unwrap().is_some(), "{prefix}");
    }
}

#[test]
fn a_restored_map_keeps_its_state_files_when_they_are_deleted_under_it() {
    let dir = tempfile::tempdir().unwrap();
    let source = dir.path().join("source");
    let restored = dir.path().join("restored");
    open(&source).close().unwrap();
    restore::look(&[source]).unwrap().restore_alone(&restored, AcceptLostWrites).unwrap();
    let map = open(&restored);
    let names = ["BOOT", "CLUSTER", "RAFTMAP-RESTORED"];
    let content = || names.map(|name| std::fs::read(restored.join(name)).ok());
    let before = content();
    names.iter().for_each(|name| std::fs::remove_file(restored.join(name)).unwrap());
    map.close().unwrap();
    assert_eq!(content(), before);
}

#[test]
fn every_call_that_needs_a_damaged_block_names_the_file() {
    let dir = tempfile::tempdir().unwrap();
    let map = open_with_tables(dir.path());
    map.compact().unwrap();
    map.close().unwrap();
    let table = files(dir.path(), "table-").remove(0);
    let middle = table.metadata().unwrap().len() / 2;
    std::fs::OpenOptions::new().write(true).open(&table).unwrap().write_all_at(b"rotten", middle).unwrap();
    let name = table.file_name().unwrap().to_str().unwrap();

    let map = open(dir.path());
    let (bad, first) = (0..PAIRS).find_map(|number| Some((number, map.get(key(number)).err()?))).unwrap();
    let backup = tempfile::tempdir().unwrap();
    let later = [
        map.append(key(bad), "more").map(drop),
        map.range(Keys::all()).try_for_each(|pair| pair.map(drop)),
        map.compact().map(drop),
    ];
    for error in later.map(Result::unwrap_err).into_iter().chain([first]) {
        assert!(matches!(&error, Error::Damaged { why, .. } if why.contains(name)), "{error:?}");
        assert!(!error.is_retryable() && !error.is_in_doubt());
    }
    let refused = format!("{:?}", map.backup(backup.path().join("backup")).unwrap_err());
    assert!(refused.contains(name) && refused.contains("raftmap::restore"), "{refused}");
    map.close().unwrap();

    let damage = restore::look(&[dir.path().into()]).unwrap().sources()[0].damage.clone().unwrap();
    assert!(damage.contains(name), "{damage}");
    let (pairs, losses) = count_remains(dir.path());
    assert!((PAIRS - 10..PAIRS).contains(&pairs) && losses == 1, "{pairs} pairs, {losses} losses");
}

fn count_remains(dir: &Path) -> (u32, u32) {
    let (mut pairs, mut losses) = (0, 0);
    let count = |item: ExportedItem<'_>| {
        *if matches!(item, ExportedItem::Pair { .. }) { &mut pairs } else { &mut losses } += 1;
        Ok::<_, ()>(())
    };
    restore::look_past_damage(dir).unwrap().for_each(b"", count).unwrap().unwrap();
    (pairs, losses)
}

#[test]
fn writes_after_one_that_needs_a_damaged_block_cost_an_export_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let map = open_with_tables(dir.path());
    map.compact().unwrap();
    // One of these needs the block that is going to be damaged.
    map.put_many((40..100).map(|number| (key(number), "new"))).unwrap();
    map.apply(Transaction::new().clear(Keys::prefix("key/000"))).unwrap();
    map.put(key(5), "in the cleared range").unwrap();
    map.append(key(20), "to an intact pair").unwrap();
    map.delete(key(30)).unwrap();
    let right = Vec::from_iter(map.range(Keys::all()).map(Result::unwrap));
    map.crash();

    let table = files(dir.path(), "table-").remove(0);
    let mut bytes = std::fs::read(&table).unwrap();
    bytes[100_000] ^= 1;
    std::fs::write(table, bytes).unwrap();

    let mut missing = right.clone();
    let check = |item: ExportedItem<'_>| {
        if let ExportedItem::Pair { key, value, version, .. } = item {
            let pair = missing.remove(missing.iter().position(|pair| pair.key == key).unwrap());
            assert_eq!((&pair.value[..], pair.version), (value, version));
        }
        Ok::<_, ()>(())
    };
    restore::look_past_damage(dir.path()).unwrap().for_each(b"", check).unwrap().unwrap();
    assert_eq!(missing, []);
}

#[test]
fn the_pairs_of_the_tables_after_a_missing_one_are_exported() {
    let dir = tempfile::tempdir().unwrap();
    open_with_tables(dir.path()).close().unwrap();
    std::fs::remove_file(&files(dir.path(), "table-")[0]).unwrap();
    assert!(restore::look(&[dir.path().into()]).unwrap().losses().next().is_some());
    let (pairs, losses) = count_remains(dir.path());
    assert!((1..PAIRS).contains(&pairs) && losses > 0, "{pairs} pairs, {losses} losses");
}

#[test]
fn a_restore_that_has_not_finished_is_named_and_can_be_repeated() {
    let disk = raftmap_storage::model::ModelFs::new(1);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let open =
        |dir: &str| runtime.block_on(raftmap::Node::open_on(disk.clone(), dir.into(), OpenOptions::new()));
    let source = open("/source").unwrap();
    runtime.block_on(source.put("color", vec![7; 1 << 20])).unwrap();
    runtime.block_on(source.shutdown()).unwrap();
    let restore = || {
        restore::read_sources_on(disk.clone(), &["/source".into()])
            .unwrap()
            .restore_alone("/new", AcceptLostWrites)
    };
    // First no room for the empty log, and then none for the snapshot.
    for room in [1 << 10, 500 << 10] {
        disk.set_quota(Some(disk.used() + room));
        restore().unwrap_err();
        disk.set_quota(None);
        let refused = raftmap::chain(&open("/new").unwrap_err());
        assert!(refused.contains("a restore into it has not finished"), "{room}: {refused}");
    }
    restore().unwrap();
    assert!(runtime.block_on(open("/new").unwrap().get("color")).unwrap().is_some());
}

#[test]
fn a_transaction_of_any_length_is_refused_with_the_one_limit_of_its_map() {
    let dir = tempfile::tempdir().unwrap();
    let map = Map::open(dir.path()).unwrap();
    let limit_for = |bytes: usize| {
        let refused =
            map.commit(Transaction::new().put("a", vec![0; bytes]).put("b", vec![0; bytes])).unwrap_err();
        refused.to_string().split_once("the map's limit of ").unwrap().1.to_owned()
    };
    assert_eq!(limit_for(530_000), limit_for(900_000));
}
