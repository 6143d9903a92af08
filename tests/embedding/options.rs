//! The options for memory and for the log's bound.

use raftmap::blocking::Map;
use raftmap::errors::StartError;
use raftmap::{Error, OpenOptions};
use support::DEADLINE;

#[test]
fn the_quota_follows_the_memory_option() {
    let dir = tempfile::tempdir().unwrap();
    let map =
        Map::open_with(dir.path(), OpenOptions::new().memory(64 << 20)).unwrap().with_deadline(DEADLINE);
    let refused = (0..64).find_map(|number| map.put(format!("key/{number}"), vec![0; 1 << 20]).err());
    assert!(matches!(refused, Some(Error::QuotaExceeded { .. })), "{refused:?}");
}

#[test]
fn the_directory_stays_within_the_bound_of_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let options = OpenOptions::new().max_raft_state(1 << 20);
    let map = Map::open_with(dir.path(), options).unwrap().with_deadline(DEADLINE);
    for _ in 0..300 {
        map.put("key", vec![0; 100_000]).unwrap();
    }
    map.close().unwrap();
    let files = std::fs::read_dir(dir.path()).unwrap().flatten();
    let bytes: u64 = files.map(|file| file.metadata().unwrap().len()).sum();
    assert!(bytes < 12 << 20, "{bytes} bytes after 30 MB of writes");

    let refused = Map::open_with(dir.path(), OpenOptions::new().max_raft_state(1));
    assert!(matches!(refused, Err(StartError::Config(_))), "{refused:?}");
}
