//! Copies of a map's directory that are made of hard links, and so are a second path to the same files.

use std::path::{Path, PathBuf};
use std::time::Duration;

use raftmap::OpenOptions;
use raftmap::blocking::Map;
use support::link_dir;

use crate::shared_maps::{open, shared};

fn original_and_copy(home: &Path) -> [PathBuf; 2] {
    ["original", "copy"].map(|name| home.join(name))
}

fn sum(map: &Map) -> i64 {
    map.add("sum", 0).unwrap()
}

#[test]
fn no_open_of_a_linked_copy_gets_in_beside_the_host_of_the_original() {
    let home = tempfile::tempdir().unwrap();
    let [original, copy] = original_and_copy(home.path());
    let host = open(&original);
    // With a guest, the host only shares `LOCK`.
    let guest = open(&original);
    link_dir(&original, &copy);
    let refusal = |options: OpenOptions| {
        Map::open_with(&copy, options.lock_timeout(Duration::ZERO)).unwrap_err().to_string()
    };

    for options in [shared(), shared().guest(), shared().read_only()] {
        let refusal = refusal(options);
        let holder = format!("process {} hosts it through another path", std::process::id());
        assert!(refusal.contains(&holder) && !refusal.contains("OpenOptions::shared"), "{refusal}");
    }
    for options in [OpenOptions::new(), OpenOptions::new().read_only()] {
        assert!(refusal(options).contains("is in use"));
    }

    // The copy looks hosted while another open holds its directory for a moment.
    let copy_dir = std::fs::File::open(&copy).unwrap();
    rustix::fs::flock(&copy_dir, rustix::fs::FlockOperation::LockExclusive).unwrap();
    assert!(refusal(shared().guest()).contains("through another path"));

    // The original is not disturbed: it still takes guests, and changes its host.
    assert_eq!(open(&original).add("sum", 1).unwrap(), 1);
    host.crash();
    assert_eq!(guest.add("sum", 1).unwrap(), 2);
}

/// An operator deletes the lock files of the copy, because they keep it from opening.
#[test]
fn a_linked_copy_without_lock_files_is_a_map_of_its_own() {
    for options in [OpenOptions::new(), shared()] {
        let home = tempfile::tempdir().unwrap();
        let [original, copy] = original_and_copy(home.path());
        let open = |dir| Map::open_with(dir, options.clone()).unwrap();
        let first = open(&original);
        first.add("sum", 1).unwrap();
        link_dir(&original, &copy);
        for name in ["LOCK", "RAFTMAP-HOST"] {
            let _only_a_shared_map_has_both = std::fs::remove_file(copy.join(name));
        }

        let second = open(&copy);
        for _ in 0..5 {
            first.add("sum", 1).unwrap();
            second.add("sum", 100).unwrap();
        }
        first.crash();
        second.crash();
        assert_eq!([sum(&open(&original)), sum(&open(&copy))], [6, 501]);
    }
}

#[test]
fn a_closed_map_and_its_linked_copy_do_not_see_each_others_later_writes() {
    let home = tempfile::tempdir().unwrap();
    let [original, copy] = original_and_copy(home.path());
    let add_and_close = |dir: &Path, amount| {
        let map = Map::open_with(dir, OpenOptions::new()).unwrap();
        let sum = map.add("sum", amount).unwrap();
        map.close().unwrap();
        sum
    };
    add_and_close(&original, 1);
    link_dir(&original, &copy);
    let commit_of_copy = || std::fs::read(copy.join("COMMIT")).unwrap();
    let commit = commit_of_copy();

    assert_eq!(add_and_close(&original, 10), 11);
    assert_eq!(commit_of_copy(), commit);
    assert_eq!(add_and_close(&copy, 100), 101);
    assert_eq!(add_and_close(&original, 0), 11);
}
