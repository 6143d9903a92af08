//! A node holds its directory whatever becomes of the path, and touches no file that it did not make.

use std::collections::BTreeMap;
use std::env::set_current_dir;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use raftmap::blocking::Map;
use raftmap::errors::StartError;
use raftmap::restore::{self, AcceptLostWrites};
use raftmap::{Node, NodeConfig, NodeOptions, OpenOptions};
use support::{DEADLINE, free_address};

use crate::child;

/// Everything below `dir`, and `dir` itself, with the times of the last changes and the content of the files.
pub(crate) fn read_directory_tree(dir: &Path) -> BTreeMap<PathBuf, (SystemTime, Vec<u8>)> {
    let changed = dir.symlink_metadata().unwrap().modified().unwrap();
    let mut found = BTreeMap::from([(dir.to_owned(), (changed, fs::read(dir).unwrap_or_default()))]);
    found.extend(
        fs::read_dir(dir).into_iter().flatten().flat_map(|entry| read_directory_tree(&entry.unwrap().path())),
    );
    found
}

fn with_short_log(dir: impl Into<PathBuf>) -> Map {
    Map::open_with(dir, OpenOptions::new().max_raft_state(1 << 20)).unwrap()
}

/// Writes enough for new segments and snapshots, and closes the map.
fn fill_and_close(map: Map) {
    for number in 0..60 {
        map.put(format!("key/{}", number % 6), vec![number; 100_000]).unwrap();
    }
    map.close().unwrap();
}

#[track_caller]
fn assert_filled(dir: &Path) {
    let map = Map::open(dir).unwrap();
    assert_eq!((map.len().unwrap(), map.get("key/5").unwrap().unwrap().value[0]), (6, 59));
}

/// Another map at `dir`. Returns its files.
fn create_other_map(dir: &Path) -> BTreeMap<PathBuf, (SystemTime, Vec<u8>)> {
    with_short_log(dir).put("other", "map").unwrap();
    read_directory_tree(dir)
}

#[test]
fn a_relative_path_does_not_follow_the_current_directory() {
    child::run_in_own_process(|home| {
        for there in ["nothing", "directory", "map", "member"] {
            let (home, elsewhere) = (home.join(there), home.join(there).join("elsewhere"));
            fs::create_dir_all(&elsewhere).unwrap();
            match there {
                "nothing" => {}
                "directory" => fs::create_dir(elsewhere.join("data")).unwrap(),
                _ => drop(create_other_map(&elsewhere.join("data"))),
            }
            let before = read_directory_tree(&elsewhere);
            set_current_dir(&home).unwrap();
            let mut config = NodeConfig::new(1, "data", free_address());
            config.max_raft_state = Some(1 << 20);
            let map = if there == "member" {
                Map::start(NodeOptions::of(config).standalone()).unwrap()
            } else {
                with_short_log("data")
            };
            set_current_dir("elsewhere").unwrap();
            fill_and_close(map.with_deadline(DEADLINE));
            assert_filled(&home.join("data"));
            assert!(read_directory_tree(&elsewhere) == before, "{there}");
        }
    });
}

#[test]
fn a_relative_path_is_resolved_at_the_call_and_not_when_its_future_is_polled() {
    child::run_in_own_process(|home| {
        fs::create_dir(home.join("elsewhere")).unwrap();
        set_current_dir(home).unwrap();
        let (open, start) =
            (Node::open("private"), Node::start(NodeConfig::new(1, "member", free_address())));
        set_current_dir("elsewhere").unwrap();
        tokio::runtime::Runtime::new().unwrap().block_on(async {
            open.await.unwrap().shutdown().await.unwrap();
            start.await.unwrap().shutdown().await.unwrap();
        });
        assert!(home.join("private/NODE").exists() && home.join("member/NODE").exists());
        assert_eq!(fs::read_dir(".").unwrap().count(), 0);
    });
}

#[test]
fn an_identity_is_reloaded_from_its_original_path() {
    use raftmap::net::identity::{issue_node, new_cluster};
    child::run_in_own_process(|home| {
        set_current_dir(home).unwrap();
        new_cluster(Path::new("ca")).unwrap();
        issue_node(Path::new("ca"), 1, Path::new("identity")).unwrap();
        let mut config = NodeConfig::new(1, "data", free_address());
        config.identity = Some("identity".into());
        tokio::runtime::Runtime::new().unwrap().block_on(async {
            let node = Node::start(config).await.unwrap();
            set_current_dir("ca").unwrap();
            assert!(!node.reload_identity().await.unwrap());
        });
    });
}

#[test]
fn retargeting_a_symlink_to_the_data_directory_does_not_affect_an_open_map() {
    let home = tempfile::tempdir().unwrap();
    let [own, other, link] = ["own", "other", "link"].map(|name| home.path().join(name));
    let before = create_other_map(&other);
    fs::create_dir(&own).unwrap();
    symlink(&own, &link).unwrap();
    let map = with_short_log(&link);
    fs::remove_file(&link).unwrap();
    symlink(&other, &link).unwrap();
    fill_and_close(map);
    assert_filled(&own);
    assert!(read_directory_tree(&other) == before);
}

#[test]
fn a_moved_data_directory_stays_in_use_and_a_new_directory_at_its_path_is_untouched() {
    for (from, now_at) in [("parent", "moved/data"), ("parent/data", "moved")] {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path().join("parent/data");
        let map = with_short_log(&dir);
        fs::rename(home.path().join(from), home.path().join("moved")).unwrap();
        let before = create_other_map(&dir);
        fill_and_close(map);
        assert_filled(&home.path().join(now_at));
        assert!(read_directory_tree(&dir) == before, "{from}");
    }
}

#[test]
fn a_node_whose_directory_is_deleted_stops_and_a_new_directory_at_its_path_is_untouched() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("data");
    let map = with_short_log(&dir).with_deadline(DEADLINE);
    // The node may be making a file meanwhile.
    while fs::remove_dir_all(&dir).is_err() {}
    let before = create_other_map(&dir);
    assert!((0..200).any(|_| map.put("key", vec![0; 100_000]).is_err()));
    assert!(map.close().is_err());
    assert!(read_directory_tree(&dir) == before);
}

fn create_files(dir: &Path, names: &[&str]) {
    for path in names.iter().map(|name| dir.join(name)) {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, "the application's own file\n").unwrap();
    }
}

#[test]
fn foreign_files_in_a_new_or_used_data_directory_stay_unchanged() {
    let names = [
        "notes.txt",
        "tmp-quarterly-report.csv",
        "tmp-report",
        "tmp-reportseg-0000000000000001.wal",
        "tmp-0123456789abcdef-01234567",
        "seg-1.wal",
        "snap-shot.snap",
        "damaged/photo.jpg",
        "damaged.part/photo.jpg",
    ];
    for is_used in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        if is_used {
            create_other_map(dir.path());
            create_files(dir.path(), &["ASIDE", "LOCK"]);
        }
        create_files(dir.path(), &names);
        let own = || {
            let files = read_directory_tree(dir.path()).into_iter();
            files.filter(|(_, (_, bytes))| bytes.starts_with(b"the application's")).collect::<Vec<_>>()
        };
        let before = own();
        fill_and_close(with_short_log(dir.path()));
        assert_eq!(Map::open(dir.path()).unwrap().len().unwrap(), 6 + u64::from(is_used));
        assert_eq!(own(), before);
    }
}

#[test]
fn a_directory_with_a_foreign_file_under_a_needed_name_is_refused_untouched() {
    let source = tempfile::tempdir().unwrap();
    create_other_map(source.path());
    let check = |name: &str, make: &dyn Fn(&Path)| {
        let dir = tempfile::tempdir().unwrap();
        make(&dir.path().join(name));
        let (before, config) =
            (read_directory_tree(dir.path()), NodeConfig::new(1, dir.path(), free_address()));
        for refused in [Map::open(dir.path()).err(), Map::start(config.clone()).err()] {
            let is_named =
                matches!(&refused, Some(StartError::ForeignFile { path, .. }) if path.ends_with(name));
            assert!(is_named, "{name}: {refused:?}");
        }
        let found = restore::look(&[source.path().to_owned()]).unwrap();
        assert!(found.restore(&NodeOptions::of(config), AcceptLostWrites).is_err(), "{name}");
        assert!(read_directory_tree(dir.path()) == before, "{name}");
    };
    let fixed = ["LOCK", "NODE", "BOOT", "COMMIT", "CLUSTER", "PEERS", "FENCED", "FORGOT", "ASIDE"];
    let others = [
        "CLOCK",
        "LEASES",
        "SCRUB",
        "damaged",
        "seg-0000000000000001.wal",
        "snap-0000000000000001-0000000000000001.snap",
    ];
    for name in fixed.into_iter().chain(others) {
        check(name, &|path| fs::write(path, "4242\n").unwrap());
    }
    check("BOOT", &|path| fs::create_dir(path).unwrap());
    check("LOCK", &|path| symlink("nothing", path).unwrap());
}

#[test]
fn a_text_file_under_the_name_of_a_state_file_is_not_replaced() {
    for name in ["BOOT", "CLOCK", "CLUSTER", "COMMIT", "LEASES", "PEERS"] {
        let dir = tempfile::tempdir().unwrap();
        create_other_map(dir.path());
        create_files(dir.path(), &[name]);
        let before = read_directory_tree(dir.path());
        let refused = Map::open_with(dir.path(), OpenOptions::new()).err();
        assert!(matches!(refused, Some(StartError::ForeignFile { .. })), "{name}: {refused:?}");
        assert!(read_directory_tree(dir.path()) == before, "{name}");
    }
}

#[test]
fn nothing_is_written_through_a_symlink_named_like_the_lock_file() {
    let home = tempfile::tempdir().unwrap();
    let [dir, target] = ["data", "daemon.pid"].map(|name| home.path().join(name));
    create_other_map(&dir);
    fs::write(&target, "4242\n").unwrap();
    fs::remove_file(dir.join("LOCK")).unwrap();
    symlink(&target, dir.join("LOCK")).unwrap();
    Map::open(&dir).unwrap().close().unwrap();
    assert_eq!(fs::read_to_string(target).unwrap(), "4242\n");
}
