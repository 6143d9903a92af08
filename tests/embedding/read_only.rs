//! A read-only open: it reads everything, changes nothing, and refuses every write.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use raftmap::blocking::Map;
use raftmap::errors::StartError;
use raftmap::storage::OpenError;
use raftmap::storage::os::SharedDir;
use raftmap::{Condition, Error, Keys, Node, OpenOptions, Transaction};
use support::within_deadline;

use crate::directory::read_directory_tree;

const HOUR: Duration = Duration::from_secs(3_600);

fn read_only_options() -> OpenOptions {
    OpenOptions::new().read_only()
}

/// A map with a snapshot and a log, as a kill leaves it.
async fn create_killed_map(dir: &Path) {
    let node = Node::open_with(dir, OpenOptions::new().max_raft_state(1 << 20)).await.unwrap();
    for number in 0..40 {
        node.put(format!("key/{}", number % 4), vec![number; 100_000]).await.unwrap();
    }
    node.put_for("lease", "held", HOUR).await.unwrap();
    node.crash();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_only_map_serves_every_read_and_changes_no_file() {
    let dir = tempfile::tempdir().unwrap();
    create_killed_map(dir.path()).await;
    fs::remove_file(dir.path().join("LOCK")).unwrap();
    // A writer would delete it.
    fs::write(dir.path().join("snap-0000000000000001-0000000000000001.snap"), "obsolete").unwrap();
    let set_modes = |file, folder| {
        for path in read_directory_tree(dir.path()).into_keys() {
            fs::set_permissions(&path, fs::Permissions::from_mode(if path.is_dir() { folder } else { file }))
                .unwrap();
        }
    };
    set_modes(0o400, 0o500);
    let before = read_directory_tree(dir.path());

    let map = Node::open_with(dir.path(), read_only_options()).await.unwrap();
    assert_eq!((map.len().await.unwrap(), map.get("key/3").await.unwrap().unwrap().value[0]), (5, 39));
    assert_eq!(map.get_many(["lease", "none"]).await.unwrap().1.iter().flatten().count(), 1);
    assert!(map.snapshot().await.unwrap().get("key/0").await.unwrap().is_some());
    assert!(map.transact(|t| async move { t.get("lease").await }).await.unwrap().is_some());
    map.apply(Transaction::new().when(Condition::present("lease"))).await.unwrap();
    map.digest().await.unwrap();
    let elsewhere = tempfile::tempdir().unwrap();
    assert_eq!(map.backup(elsewhere.path().join("backup")).await.unwrap().pairs, 5);
    map.shutdown().await.unwrap();

    assert!(read_directory_tree(dir.path()) == before);
    set_modes(0o600, 0o700);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_only_map_refuses_every_write() {
    let dir = tempfile::tempdir().unwrap();
    create_killed_map(dir.path()).await;
    let map = Node::open_with(dir.path(), read_only_options()).await.unwrap();
    // With a session, concurrent puts would take the way of write batches.
    map.apply(Transaction::new().when(Condition::present("lease"))).await.unwrap();
    let writes = async {
        let (first, second) = tokio::join!(map.put("a", "b"), map.put("c", "d"));
        [
            first.err(),
            second.err(),
            map.within("key/").delete("0").await.err(),
            map.resolving(HOUR).append("key/0", "more").await.err(),
            map.add("count", 1).await.err(),
            map.put_for("a", "b", HOUR).await.err(),
            map.delete_all(Keys::prefix("key/")).await.err(),
            map.transact(|t| async move {
                t.put("a", "b");
                Ok::<_, Error>(())
            })
            .await
            .err(),
            async { map.lease(HOUR).await?.lock("lock").await }.await.err(),
        ]
    };
    for (number, refused) in within_deadline(writes).await.into_iter().enumerate() {
        assert!(matches!(refused, Some(Error::ReadOnly)), "write {number}: {refused:?}");
    }
    let refused = map.put_many((0..100).map(|number| (format!("many/{number}"), "v"))).await.unwrap_err();
    assert!(format!("{refused:?}").contains("ReadOnly"), "{refused:?}");
    let refused = map.load((0..100).map(|number| (format!("row/{number}"), "v"))).await.unwrap_err();
    assert!((refused.stored, refused.in_doubt) == (0, 0) && format!("{refused:?}").contains("ReadOnly"));
    let refused = map.set_quota(Some(1 << 30)).await.unwrap_err();
    assert!(format!("{refused:?}").contains("ReadOnly"), "{refused:?}");
    assert_eq!(map.len().await.unwrap(), 5);
}

#[test]
fn a_read_only_open_creates_no_map() {
    let dir = tempfile::tempdir().unwrap();
    let before = read_directory_tree(dir.path());
    for path in [dir.path(), &dir.path().join("absent/map")] {
        let refused = Map::open_with(path, read_only_options()).err();
        assert!(matches!(refused, Some(StartError::NoMap { .. })), "{refused:?}");
    }
    assert!(read_directory_tree(dir.path()) == before);
}

#[test]
fn read_only_opens_keep_no_writer_out_and_give_no_old_value_beside_one() {
    let dir = tempfile::tempdir().unwrap();
    let is_in_use = |options: OpenOptions| {
        let opened = Map::open_with(dir.path(), options.lock_timeout(Duration::ZERO));
        matches!(opened, Err(StartError::Storage(OpenError::InUse { .. })))
    };
    let writer = Map::open(dir.path()).unwrap();
    writer.put("color", "green").unwrap();
    assert!(is_in_use(read_only_options()));
    writer.close().unwrap();

    for (options, old, new) in
        [(OpenOptions::new(), "green", "red"), (OpenOptions::new().shared(), "red", "blue")]
    {
        let [reader, idle] = [(); 2].map(|()| Map::open_with(dir.path(), read_only_options()).unwrap());
        fs::write(dir.path().join("the program's own"), new).unwrap();
        assert_eq!(reader.get("color").unwrap().unwrap().value, old);

        let writer = Map::open_with(dir.path(), options.lock_timeout(Duration::ZERO)).unwrap();
        writer.put("color", new).unwrap();
        assert_is_out_of_date(&reader);
        idle.close().unwrap();
        writer.close().unwrap();
    }
}

#[track_caller]
fn assert_is_out_of_date(reader: &Map) {
    let error = reader.get("color").unwrap_err();
    assert!(matches!(error, Error::NodeFailed { .. }), "{error:?}");
    assert!(raftmap::chain(&error).contains("open it again"), "{error:?}");
}

#[test]
fn a_read_only_open_reads_beside_a_host_across_a_takeover_and_after_the_last_host() {
    let dir = tempfile::tempdir().unwrap();
    let [host, heir] = [(); 2].map(|()| crate::shared_maps::open(dir.path()));
    let reader = Map::open_with(dir.path(), read_only_options()).unwrap();
    let assert_reads = |reader: &Map, color: &str| {
        assert_eq!(reader.get("color").unwrap().unwrap().value, color);
        assert!(matches!(reader.put("color", "black"), Err(Error::ReadOnly)));
    };

    host.put("color", "green").unwrap();
    assert_reads(&reader, "green");
    host.crash();
    heir.put("color", "red").unwrap();
    assert_reads(&reader, "red");
    heir.close().unwrap();
    assert_reads(&reader, "red");
    assert_reads(&Map::open_with(dir.path(), read_only_options()).unwrap(), "red");

    let next = Map::open_with(dir.path(), OpenOptions::new().lock_timeout(Duration::ZERO)).unwrap();
    next.put("color", "blue").unwrap();
    assert_is_out_of_date(&reader);
}

#[test]
fn a_read_only_open_succeeds_while_the_host_leaves() {
    let dir = tempfile::tempdir().unwrap();
    for round in 0..2 {
        let host = crate::shared_maps::open(dir.path());
        host.put("round", [round]).unwrap();
        std::thread::scope(|scope| {
            scope.spawn(|| host.close().unwrap());
            let reader = Map::open_with(dir.path(), read_only_options().lock_timeout(HOUR)).unwrap();
            assert_eq!(reader.get("round").unwrap().unwrap().value[..], [round]);
        });
    }
}

#[tokio::test]
async fn a_read_only_open_that_has_seen_a_host_reads_the_files_if_that_host_leaves_before_its_welcome() {
    let dir = tempfile::tempdir().unwrap();
    let writer = Node::open(dir.path()).await.unwrap();
    writer.put("color", "green").await.unwrap();
    writer.shutdown().await.unwrap();

    // The open looks for a host when it is first polled. This one has its locks, and does not listen yet.
    let shared = SharedDir::new(dir.path());
    let host = shared.try_host(shared.try_lock().unwrap().unwrap(), None).unwrap().unwrap();
    let mut open = std::pin::pin!(Node::open_with(dir.path(), read_only_options().lock_timeout(HOUR)));
    tokio::select! {
        biased;
        opened = &mut open => panic!("{opened:?} beside a host that does not listen"),
        () = std::future::ready(()) => drop(host),
    }

    let reader = within_deadline(open).await.unwrap();
    assert_eq!(reader.get("color").await.unwrap().unwrap().value, "green");
}

#[test]
fn a_reader_that_has_lost_its_host_leaves_the_directory_to_the_guests_that_await_the_next() {
    let dir = tempfile::tempdir().unwrap();
    let host = crate::shared_maps::open(dir.path());
    let guest = Map::open_with(dir.path(), crate::shared_maps::shared().guest()).unwrap();
    let reader = Map::open_with(dir.path(), read_only_options().lock_timeout(Duration::ZERO)).unwrap();
    host.put("color", "green").unwrap();
    host.crash();

    let waited = reader.get("color");
    assert!(matches!(waited, Err(Error::NotReady { .. })), "{waited:?}");

    let next = crate::shared_maps::open(dir.path());
    guest.put("color", "red").unwrap();
    let color = support::eventually_blocking("the reader has a host", || reader.get("color"));
    assert_eq!(color.unwrap().value, "red");

    // A new open is not kept waiting by a guest that cannot host.
    reader.close().unwrap();
    next.crash();
    let late = Map::open_with(dir.path(), read_only_options()).unwrap();
    assert_eq!(late.get("color").unwrap().unwrap().value, "red");
}
