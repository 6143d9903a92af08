//! Backups are verified, exported and restored without their pairs in memory.

use raftmap::OpenOptions;
use raftmap::backup::VerifiedBackup;
use raftmap::blocking::Map;
use raftmap::restore::{self, AcceptLostWrites, ExportedItem};
use raftmap::storage::table::TableRecord;

use crate::counted::{HEAP, ran_in_own_process};

#[test]
fn checking_exporting_or_restoring_a_backup_keeps_no_pairs() {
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
    let mut exported = 0;
    let count = |_: TableRecord<'_>, _| {
        exported += 1;
        Ok::<_, ()>(())
    };
    let backup = VerifiedBackup::open(&file, |_| ()).expect("an intact backup");
    assert_eq!((backup.for_each(0, count).expect("a readable file"), exported), (Ok(()), 180));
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

#[test]
fn exporting_a_directory_with_tables_keeps_no_pairs() {
    if ran_in_own_process() {
        return;
    }
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("map");
    let map = Map::open_with(&path, OpenOptions::default().memory(16 << 20)).expect("a map");
    for number in 0..400_u16 {
        map.put(number.to_be_bytes(), vec![7; 100_000]).expect("40 MB in all");
    }
    map.close().expect("a close");

    HEAP.reset_peak_usage();
    let (before, mut exported) = (HEAP.current_usage(), 0);
    let count = |item: ExportedItem<'_>| {
        exported += u64::from(matches!(item, ExportedItem::Pair { .. }));
        Ok::<_, ()>(())
    };
    let found = restore::look(&[path]).expect("an intact directory");
    assert_eq!((found.for_each(b"", count).expect("readable tables"), exported), (Ok(()), 400));
    let taken = HEAP.peak_usage() - before;
    assert!(taken < 8 << 20, "{taken} bytes");
}
