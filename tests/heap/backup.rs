//! Backups are verified and restored without their pairs in memory.

use raftmap::blocking::Map;
use raftmap::restore::{self, AcceptLostWrites};

use crate::counted::{HEAP, ran_in_own_process};

#[test]
fn checking_or_restoring_a_backup_keeps_no_pairs() {
    if ran_in_own_process() {
        return;
    }
    let dir = tempfile::tempdir().expect("a directory");
    let (map, file) = (Map::open(dir.path().join("map")).expect("a map"), dir.path().join("backup"));
    map.put_many((0..180_u8).map(|number| ([number], vec![number; 100_000]))).expect("18 MB");
    map.backup(&file).expect("a backup");
    map.close().expect("a close");

    HEAP.reset_peak_usage();
    let before = HEAP.current_usage();
    assert_eq!(raftmap::backup::check(&file).expect("an intact backup").pairs, 180);
    let taken = HEAP.peak_usage() - before;
    assert!(taken < 1 << 20, "{taken} bytes");

    let found = restore::look(&[file]).expect("an intact backup");
    assert_eq!(
        found.restore_alone(dir.path().join("new"), AcceptLostWrites).expect("a directory").pairs,
        180
    );
    let taken = HEAP.peak_usage() - before;
    // The new log's first segment takes 16 MiB, whatever the map.
    assert!(taken < 17 << 20, "{taken} bytes");
}
