//! Backups without a socket, and restoring or salvaging a private map.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use raftmap::backup::{self, BackupError, Contents};
use raftmap::blocking::Map;
use raftmap::restore::{self, AcceptLostWrites, RestoreError};
use raftmap::results::Scan;
use raftmap::{ConnectOptions, Error, Node, OpenOptions, Transaction};
use support::{DEADLINE, Nodes};

fn restore_and_open(source: &Path, dir: &Path) -> Map {
    restore::look(&[source.into()]).unwrap().restore_alone(dir, AcceptLostWrites).unwrap();
    Map::open(dir).unwrap()
}

#[test]
fn a_backup_during_writes_is_consistent_and_holds_every_acknowledged_write() {
    let home = tempfile::tempdir().unwrap();
    let (map, file) = (Map::open(home.path().join("map")).unwrap(), home.path().join("backup"));
    map.load((0..30).map(|number| (format!("between/{number}"), vec![7; 100_000]))).unwrap();
    let add = || map.apply(Transaction::new().add("a", 1).add("z", 1)).unwrap();
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| (0..10_000).take_while(|_| !is_done.load(Ordering::Relaxed)).for_each(|_| _ = add()));
        // More than a member holds at once.
        for _ in 0..6 {
            let version = add();
            let backup = map.within("between/").backup(&file).unwrap();
            assert!(backup.index >= version && backup.pairs == 32, "{backup:?}");
            let contents = Contents::open(&file).unwrap();
            let value = |key| contents.scan(&Scan::prefix(key)).pairs.remove(0).value;
            assert_eq!(value("a"), value("z"));
        }
        is_done.store(true, Ordering::Relaxed);
    });
    assert_eq!(std::fs::read_dir(home.path()).unwrap().count(), 2);
}

#[test]
fn a_backup_replaces_only_an_empty_file_or_a_backup_of_its_own_map() {
    let home = tempfile::tempdir().unwrap();
    let [file, notes] = ["backup", "notes"].map(|name| home.path().join(name));
    let assert_is_kept = |map: &Map, file: &Path, what: &str| {
        let before = std::fs::read(file).unwrap();
        let refused = raftmap::chain(&map.backup(file).unwrap_err());
        assert!(refused.contains(what) && std::fs::read(file).unwrap() == before, "{refused}");
    };

    let map = Map::open(home.path().join("map")).unwrap();
    std::fs::write(&notes, "text").unwrap();
    assert_is_kept(&map, &notes, "not a backup");
    std::fs::write(&file, "").unwrap();
    map.backup(&file).unwrap();
    assert_is_kept(&Map::temporary().unwrap(), &file, "another map");

    restore_and_open(&file, &home.path().join("restored")).backup(&file).unwrap();
    assert_is_kept(&map, &file, "another map");
}

#[test]
fn each_restore_of_one_backup_goes_on_with_higher_versions_and_tokens() {
    let home = tempfile::tempdir().unwrap();
    let file = home.path().join("backup");
    Map::temporary().unwrap().backup(&file).unwrap();

    let mut highest = 0;
    for name in ["first", "again", "of a restored map", "that again"] {
        let map = restore_and_open(&file, &home.path().join(name));
        if name == "again" {
            map.backup(&file).unwrap();
        }
        let lease = map.lease(DEADLINE).unwrap();
        let lock = lease.lock("job").unwrap();
        assert!(map.lease(DEADLINE).unwrap().try_lock("job").unwrap().is_none(), "{name}: two holders");
        let token = lock.token();
        assert!(token > highest, "{name}: {token} after {highest}");
        highest = map.put("key", "value").unwrap();
    }
}

#[test]
fn a_restored_private_map_supports_all_calls() {
    let home = tempfile::tempdir().unwrap();
    let [old, file, new] = ["old", "backup", "new"].map(|name| home.path().join(name));
    let map = Map::open(&old).unwrap();
    let version = map.put_for("key", "value", Duration::from_secs(3_600)).unwrap();
    let first = map.push("log/", "first").unwrap();
    map.backup(&file).unwrap();

    let map = restore_and_open(&file, &new);
    assert_eq!(map.get("key").unwrap().unwrap().version, version);
    assert!(map.push("log/", "second").unwrap() > first);
    drop(map.lease(DEADLINE).unwrap().lock("lock").unwrap());
    map.set_quota(Some(1 << 20)).unwrap();
    map.close().unwrap();
    let again = restore::look(&[file]).unwrap().restore_alone(&new, AcceptLostWrites);
    assert!(matches!(again, Err(RestoreError::NotEmpty { .. })), "{again:?}");
    assert_eq!(Map::open(&new).unwrap().add("count", 1).unwrap(), 1);
}

#[test]
fn a_read_only_map_can_be_backed_up_but_refuses_a_bulk_load() {
    let home = tempfile::tempdir().unwrap();
    let [dir, file, new] = ["map", "backup", "new"].map(|name| home.path().join(name));
    Map::open(&dir).unwrap().put("key", "value").unwrap();
    let map = Map::open_with(&dir, OpenOptions::new().read_only()).unwrap();
    assert!(matches!(map.load([("a", "1"), ("b", "2")]).unwrap_err().into(), Error::ReadOnly));
    assert_eq!(map.backup(&file).unwrap().pairs, 1);
    assert_eq!(restore_and_open(&file, &new).get("key").unwrap().unwrap().value, "value");
}

#[test]
fn a_restore_refuses_the_two_histories_of_a_reverted_map_and_combines_those_of_one() {
    let home = tempfile::tempdir().unwrap();
    let path = |name: &str| home.path().join(name);
    let write = |dir, key: &str| {
        let map = Map::open(path(dir)).unwrap();
        map.put(key, "paid").unwrap();
        map.backup(path(key)).unwrap();
        map
    };
    write("old", "night").close().unwrap();
    std::fs::create_dir(path("reverted")).unwrap();
    for file in std::fs::read_dir(path("old")).unwrap().map(Result::unwrap) {
        std::fs::copy(file.path(), path("reverted").join(file.file_name())).unwrap();
    }
    let reader = Map::open_with(path("old"), OpenOptions::new().read_only()).unwrap();
    reader.backup(path("read-only")).unwrap();
    reader.close().unwrap();

    write("old", "morning").crash();
    write("reverted", "noon").close().unwrap();
    let reverted = write("reverted", "afternoon");
    reverted.compact().unwrap();
    reverted.close().unwrap();

    let look = |names: [&str; 2]| restore::look(&names.map(path)).map(|found| found.pairs());
    for older in ["morning", "old"] {
        for newer in ["afternoon", "reverted"] {
            let refused = look([older, newer]);
            assert!(matches!(refused, Err(RestoreError::Diverged { .. })), "{older}, {newer}: {refused:?}");
        }
    }
    for older in ["night", "read-only"] {
        assert_eq!([look([older, "old"]).unwrap(), look([older, "reverted"]).unwrap()], [2, 3], "{older}");
    }
}

#[test]
fn a_damaged_directory_is_salvaged_around_the_damage() {
    let home = tempfile::tempdir().unwrap();
    let [old, new] = ["old", "new"].map(|name| home.path().join(name));
    let map = Map::open(&old).unwrap();
    for value in ["intact", "to be damaged", "after the damage"] {
        map.put(value, value).unwrap();
    }
    map.close().unwrap();
    for path in std::fs::read_dir(&old).unwrap().map(|file| file.unwrap().path()) {
        let mut bytes = std::fs::read(&path).unwrap();
        if let Some(at) = bytes.windows(13).position(|window| window == b"to be damaged") {
            bytes[at..at + 2].fill(0);
            std::fs::write(path, bytes).unwrap();
        }
    }
    assert!(Map::open(&old).is_err());
    assert!(restore::look(std::slice::from_ref(&old)).unwrap().missing().is_some());
    let map = restore_and_open(&old, &new);
    assert!(map.get("intact").unwrap().is_some() && map.get("after the damage").unwrap().is_some());
    assert_eq!((map.len().unwrap(), map.add("count", 1).unwrap()), (2, 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_can_be_taken_from_each_member_and_from_a_remote_client() {
    let nodes = Nodes::start(3).await;
    let file = nodes.dir.path().join("backup");
    for (pairs, member) in (1..).zip(nodes.running.values()) {
        nodes[1].put(format!("key/{pairs}"), "value").await.unwrap();
        assert_eq!(member.backup(&file).await.unwrap().pairs, pairs);
    }
    let server = format!("localhost:{}", nodes.address(1).port()).parse().unwrap();
    let client = raftmap::Clerk::connect_by_name(&[server], &ConnectOptions::default()).unwrap();
    let backup = client.with_deadline(DEADLINE).backup(&file).await.unwrap();
    assert_eq!((backup.pairs, backup::check(&file).unwrap()), (3, backup));
    let alone = nodes.dir.path().join("alone");
    restore::look(&[file]).unwrap().restore_alone(&alone, AcceptLostWrites).unwrap();
    assert_eq!(Node::open(alone).await.unwrap().len().await.unwrap(), 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_backup_keeps_the_earlier_file_and_leaves_no_temporary_file() {
    let home = tempfile::tempdir().unwrap();
    let (node, file) = (Node::open(home.path().join("map")).await.unwrap(), home.path().join("backup"));
    let (earlier, map) = (node.backup(&file).await.unwrap(), node.clerk());
    map.put("key", "value").await.unwrap();
    assert!(matches!(map.backup(home.path()).await, Err(BackupError::Io { .. })));
    node.crash();
    let failed = support::within_deadline(map.backup(&file)).await;
    assert!(matches!(failed, Err(BackupError::Cluster(Error::Stopped))), "{failed:?}");
    assert_eq!(
        (backup::check(&file).unwrap(), std::fs::read_dir(home.path()).unwrap().count()),
        (earlier, 2)
    );
}

/// Copies the backup `file` into the new folder `dir`, with other fields in its header.
fn with_header_fields(file: &Path, dir: &Path, fields: &[u8]) -> std::path::PathBuf {
    use raftmap::storage::os::OsFs;
    use raftmap::storage::snapshot::{SnapshotFileReader, SnapshotFileWriter, file_name};

    std::fs::create_dir(dir).unwrap();
    let reader = SnapshotFileReader::open_file(&OsFs, file).unwrap();
    let mut writer =
        SnapshotFileWriter::with_fields(OsFs, dir, reader.header().clone(), reader.roster(), fields).unwrap();
    for chunk in reader.content() {
        writer.write(&chunk.unwrap()).unwrap();
    }
    dir.join(file_name(writer.publish().unwrap().position))
}

const HOUR: Duration = Duration::from_secs(3_600);

#[test]
fn a_salvage_takes_the_age_from_a_backup_or_reports_its_loss() {
    let map = support::RottingMap::create();
    let (open, dated) = (Map::open(&map.dir).unwrap(), map.home.path().join("dated"));
    open.backup(&dated).unwrap();
    open.put("later", "").unwrap();
    open.compact().unwrap();
    open.close().unwrap();
    std::fs::remove_file(&map.files("snap-")[0]).unwrap();

    let has_lost_age = |sources: &[std::path::PathBuf]| {
        restore::look(sources).unwrap().losses().any(|loss| loss.unwrap() == restore::Loss::Ttls)
    };
    assert!(!has_lost_age(std::slice::from_ref(&map.dir)));

    std::fs::remove_file(map.dir.join("RAFTMAP-SETTINGS")).unwrap();
    assert!(has_lost_age(std::slice::from_ref(&map.dir)));
    assert!(!has_lost_age(&[map.dir.clone(), dated]));
}

#[test]
fn a_backup_is_dated_by_its_anchors_and_its_header_may_have_unknown_fields() {
    let home = tempfile::tempdir().unwrap();
    let (map, file) = (Map::open(home.path().join("map")).unwrap(), home.path().join("backup"));
    map.put_for("day", "", 24 * HOUR).unwrap();
    map.put_for("hour", "", HOUR).unwrap();
    map.backup(&file).unwrap();
    let later = with_header_fields(&file, &home.path().join("later"), b"\x02\x00\x01?\x09\x05later");

    let in_two_hours = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap() + 2 * HOUR;
    let mut exported = Vec::new();
    let backup = backup::VerifiedBackup::open(&later, drop).unwrap();
    let visited = backup.for_each(in_two_hours.as_millis() as u64, |pair, ttl| {
        exported.extend(ttl.map(|ttl| (pair.key.to_vec(), ttl.as_secs().div_ceil(3_600))));
        Ok::<_, ()>(())
    });
    assert_eq!((visited.unwrap(), exported), (Ok(()), vec![(b"day".to_vec(), 22)]));
    assert!(restore_and_open(&later, &home.path().join("restored")).get("hour").unwrap().is_some());

    let malformed = with_header_fields(&file, &home.path().join("malformed"), b"\x01\x01\x02\x07");
    let refusals = [
        raftmap::chain(&backup::check(&malformed).unwrap_err()),
        raftmap::chain(&restore::look(&[malformed]).unwrap_err()),
    ];
    assert!(refusals.iter().all(|refusal| refusal.contains("fields cannot be decoded")), "{refusals:?}");
}
