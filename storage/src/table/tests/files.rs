//! The names of tables, the limits of the writer, and the files of a directory.

use super::*;
use crate::model::{FaultEffect, FsOperation, ScheduledFsFault};
use crate::types::{Index, Position, Term};

fn pair<'a>(key: &'a [u8], value: &'a [u8]) -> TableRecord<'a> {
    TableRecord { part: TablePart::Pairs, key, value, version: 1 }
}

fn sorted_names(dir: &TableDir<ModelFs>) -> Vec<TableName> {
    let mut names = dir.list().unwrap();
    names.sort();
    names
}

#[test]
fn only_the_canonical_name_of_a_range_with_indexes_parses() {
    assert_eq!(TableName::parse(&range(3, 10).to_string()), Some(range(3, 10)));
    for wrong in [range(3, 3).to_string(), range(4, 3).to_string(), "table-3-a".into()] {
        assert_eq!(TableName::parse(&wrong), None, "{wrong}");
    }
}

#[test]
fn a_name_contains_only_the_ranges_within_both_of_its_ends() {
    for (other, is_within) in
        [(range(3, 9), true), (range(4, 8), true), (range(2, 9), false), (range(3, 10), false)]
    {
        assert_eq!(range(3, 9).contains(other), is_within, "{other}");
    }
}

#[test]
fn a_record_out_of_order_or_too_long_fails_the_writer_and_leaves_no_file() {
    let (long_key, long_value) = (vec![b'z'; TABLE_KEY_BYTES_MAX + 1], vec![0; (1 << 20) + 1]);
    for record in [pair(b"a", b""), pair(b"b", b""), pair(&long_key, b""), pair(b"c", &long_value)] {
        let dir = directory(64);
        let mut writer = dir.create(range(0, 1), 0).unwrap();
        writer.add(pair(b"b", b"")).unwrap();
        assert!(matches!(writer.add(record), Err(SnapshotError::Unsupported { .. })));
        assert!(matches!(writer.add(pair(b"d", b"")), Err(SnapshotError::Failed { .. })));
        assert!(matches!(writer.publish(), Err(SnapshotError::Failed { .. })));
        assert!(dir.fs.files().is_empty());
    }
}

#[test]
fn a_table_whose_footer_triggers_the_periodic_sync_is_synced_once() {
    let (dir, value) = (directory(TABLE_BLOCK_BYTES), vec![1; 1 << 20]);
    let mut writer = dir.create(range(0, 1), 0).unwrap();
    // With the magic, the values end one byte before 4 MiB.
    for (key, shortfall) in [(b"a", 0), (b"b", 0), (b"c", 0), (b"d", 9)] {
        writer.add(pair(key, &value[shortfall..])).unwrap();
    }
    assert_eq!(dir.fs.call_count_of(FsOperation::SyncData), 0);
    writer.publish().unwrap();
    assert_eq!(dir.fs.call_count_of(FsOperation::SyncData), 1);
}

#[test]
fn a_received_table_that_would_leave_a_gap_is_refused() {
    let dir = directory(64);
    assert!(matches!(
        dir.create_writer_for_received_table(range(6, 9), 5),
        Err(SnapshotError::Mismatch { .. })
    ));
    for (name, horizon) in [(range(5, 9), 0), (range(0, 9), 9)] {
        let table = dir.create_writer_for_received_table(name, 5).unwrap().publish().unwrap();
        assert_eq!(table.tombstone_horizon(), horizon);
    }
}

#[test]
fn a_cancelled_merge_and_one_above_the_recorded_snapshot_write_no_table() {
    let (dir, names) = (directory(64), [range(0, 4), range(4, 8)]);
    let tables = names.map(|name| write(&dir, name, &short_records(&[(1, name.through)], &[])));
    for (recorded, is_cancelled) in [(3, false), (8, true)] {
        assert!(dir.merge(&tables, recorded, TombstonePolicy::KeepAll, || is_cancelled).unwrap().is_none());
        assert_eq!(sorted_names(&dir), names);
    }
}

#[test]
fn a_snapshot_keeps_its_cover_only_if_it_needs_tables_and_always_the_later_tables() {
    for (needs_tables, left) in [(true, &[range(0, 8), range(8, 9)][..]), (false, &[range(8, 9)])] {
        let dir = directory(64);
        for name in [range(0, 4), range(0, 8), range(8, 9)] {
            write(&dir, name, &Records::new());
        }
        assert!(dir.unlink_obsolete(8, needs_tables).unwrap());
        assert_eq!(sorted_names(&dir), left);
    }
}

#[test]
fn only_the_snapshot_files_below_the_recorded_one_are_unlinked_as_replaced() {
    let dir = directory(64);
    let name = |index| crate::snapshot::file_name(Position { index: Index(index), term: Term(1) });
    for index in [7, 8, 9] {
        let temp = dir.fs.temp(&dir.path).unwrap();
        dir.fs.persist(temp, &dir.path.join(name(index))).unwrap();
    }

    dir.unlink_replaced_snapshots(8).unwrap();
    let mut left = dir.fs.list(&dir.path).unwrap();
    left.sort();
    assert_eq!(left, [name(8), name(9)]);
}

#[test]
fn dropped_tables_are_marked_until_a_recorded_snapshot_has_its_cover() {
    let dir = directory(64);
    write(&dir, range(0, 8), &Records::new());
    assert!(dir.drop_tables(8).unwrap());
    assert_eq!(sorted_names(&dir), []);
    assert!(dir.unlink_obsolete(8, true).is_err());
    assert!(dir.has_dropped_tables());

    write(&dir, range(0, 12), &Records::new());
    assert!(dir.unlink_obsolete(12, true).unwrap());
    assert!(!dir.has_dropped_tables());
}

#[test]
fn every_read_of_a_placeholder_fails() {
    let table = directory(64).placeholder(range(0, 8), 100);
    let (pairs, blocking) = (TablePart::Pairs, DiskWaitPolicy::Blocking);
    for key in [&b""[..], b"key", &[u8::MAX; 1 << 16]] {
        assert!(table.get(pairs, key, blocking).is_err());
    }
    for direction in [Direction::Ascending, Direction::Descending] {
        assert!(TableCursor::new(table.clone(), pairs, direction, blocking).record().is_err());
    }
}

#[test]
fn a_renamed_table_and_one_of_another_directory_are_damage() {
    let (dir, name, other_name) = (directory(64), range(0, 4), range(0, 5));
    write(&dir, name, &Records::new());
    dir.fs.put(&dir.path_of(other_name), dir.fs.peek(&dir.path_of(name)).unwrap());
    assert_damaged(dir.open(other_name), "it is another table, renamed");
    let other_dir = TableDir::new(dir.fs.clone(), &dir.path, DiskId([8; 16]), BlockCache::new(0));
    assert_damaged(other_dir.open(name), "it was written for another data directory");
}

#[test]
fn a_drop_that_lacks_the_space_to_unlink_is_finished_later_without_a_second_marker() {
    let dir = directory(64);
    write(&dir, range(0, 8), &Records::new());
    let on = Some(FsOperation::Remove);
    dir.fs.schedule_fault(ScheduledFsFault { on, after: 0, effect: FaultEffect::Enospc, lasting: false });
    assert!(!dir.drop_tables(8).unwrap());
    assert_eq!(sorted_names(&dir), [range(0, 8)]);

    let created = dir.fs.call_count_of(FsOperation::Temp);
    assert!(dir.drop_tables(8).unwrap() && dir.has_dropped_tables());
    assert_eq!(sorted_names(&dir), []);
    assert_eq!(dir.fs.call_count_of(FsOperation::Temp), created);
}

#[test]
fn an_obsolete_table_that_vanishes_before_its_unlink_is_no_error() {
    let dir = directory(64);
    for name in [range(0, 4), range(4, 8), range(0, 8)] {
        write(&dir, name, &Records::new());
    }
    let fs = dir.fs.clone();
    let path = dir.path_of(range(0, 4));
    dir.fs.after_each_call(move |operation| {
        if operation == FsOperation::SyncDir {
            fs.delete(&path);
        }
    });
    assert!(dir.unlink_obsolete(8, true).unwrap());
    assert_eq!(sorted_names(&dir), [range(0, 8)]);
}
