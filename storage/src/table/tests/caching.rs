//! Reads that must not wait for the disk: the block cache, the page cache, and announced blocks.

use super::*;
use crate::model::FsOperation;
use crate::table::DiskWaitPolicy::{Announcing, Blocking, Cached};
use crate::table::TablePart::Pairs;

/// A table whose only key is `a`, with a value of `length` bytes.
fn table_with_value(dir: &TableDir<ModelFs>, length: usize) -> Table {
    write(dir, range(0, 1), &[(b"a".to_vec(), (Some(vec![7; length]), 1))].into())
}

#[test]
fn a_cache_only_read_tries_the_page_cache_only_while_that_is_allowed() {
    let dir = directory(64);
    dir.fs.enable_page_cache();
    let name = table_with_value(&dir, 1).name();
    for is_allowed in [false, true, true, false] {
        dir.cache().try_page_cache_by_default(is_allowed);
        // A table that is opened again has nothing in the block cache.
        match dir.open(name).unwrap().get(Pairs, b"a", Cached) {
            Ok(found) => assert!(is_allowed && found.is_some()),
            Err(error) => assert!(!is_allowed && matches!(error, TableError::NotCached)),
        }
    }
}

#[test]
fn a_missed_data_block_is_announced_if_the_file_system_can_read_ahead() {
    let _always_misses = PageCacheBan::begin();
    let dir = directory(64);
    let table = table_with_value(&dir, 1);
    assert!(matches!(table.get(Pairs, b"a", Announcing), Err(TableError::NotCached)));
    dir.fs.enable_page_cache();
    assert!(matches!(table.get(Pairs, b"a", Announcing), Err(TableError::Announced)));
}

#[test]
fn neither_an_index_block_nor_a_long_value_is_announced() {
    let _always_misses = PageCacheBan::begin();
    let dir = directory(64);
    dir.fs.enable_page_cache();
    let deep = write(&dir, range(0, 2), &even_pairs());
    assert!(matches!(deep.get(Pairs, &[100], Announcing), Err(TableError::NotCached)));

    let table = table_with_value(&dir, (64 << 10) + 1);
    let found = table.get(Pairs, b"a", Blocking).unwrap().unwrap();
    assert!(matches!(table.value(&found, Announcing), Err(TableError::NotCached)));
}

#[test]
fn a_cache_that_is_resized_before_its_first_block_has_the_new_capacity() {
    let dir = directory(64);
    let path = dir.path_of(table_with_value(&dir, 1).name());
    let cache = BlockCache::new(0);
    cache.resize(1 << 20);
    assert_eq!(cache.bytes(), 0);

    let table = Table::open(dir.fs.open(&path, false).unwrap(), &path, &cache).unwrap();
    for access in [Blocking, Cached] {
        assert!(table.get(Pairs, b"a", access).unwrap().is_some());
    }
    assert!(cache.bytes() > 0);
}

#[test]
fn a_long_scan_that_must_not_wait_gives_up_instead_of_reading_the_disk() {
    let dir = directory(64);
    let table = write(&dir, range(0, 1), &even_pairs());
    for key in even_pairs().keys() {
        table.get(Pairs, key, Blocking).unwrap();
    }

    let reads = dir.fs.call_count_of(FsOperation::ReadAt);
    let mut cursor = TableCursor::new(table, Pairs, Direction::Ascending, Cached);
    assert!(matches!((0..100).try_for_each(|_| cursor.step()), Err(TableError::NotCached)));
    assert_eq!(dir.fs.call_count_of(FsOperation::ReadAt), reads);
}

#[test]
fn a_cursor_reads_a_value_that_is_too_long_for_the_cache_only_once() {
    let dir = directory(64);
    let length = 100_000;
    let mut cursor = TableCursor::new(table_with_value(&dir, length), Pairs, Direction::Ascending, Blocking);
    let [first, second] = [(); 2].map(|()| {
        assert!(*cursor.record().unwrap().value == vec![7; length]);
        dir.fs.call_count_of(FsOperation::ReadAt)
    });
    assert_eq!(first, second);
}
