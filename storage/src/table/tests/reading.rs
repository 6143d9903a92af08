//! Seeks, the changes since an index, the size of the cache, and the hints for scans.

use super::*;
use crate::table::TablePart::Pairs;

#[test]
fn repeated_seeks_within_and_across_blocks_stop_at_the_next_key() {
    let table = write(&directory(64), range(0, 1), &even_pairs());
    let cursor = |direction| TableCursor::new(table.clone(), Pairs, direction, DiskWaitPolicy::Blocking);
    let (mut ascending, mut descending) = (cursor(Direction::Ascending), cursor(Direction::Descending));
    for odd in (1..198).step_by(2) {
        ascending.seek(&[odd]).unwrap();
        assert_eq!(ascending.key(), Some(&[odd + 1][..]));
        descending.seek(&[198 - odd]).unwrap();
        assert_eq!(descending.key(), Some(&[197 - odd][..]));
    }
}

#[test]
fn the_changes_since_an_index_below_the_horizon_are_the_whole_map() {
    let dir = directory(64);
    let first = write(&dir, range(0, 4), &short_records(&[(1, 2), (2, 3)], &[]));
    let oldest = dir.merge(&[first], 4, TombstonePolicy::DropAll, || false).unwrap().unwrap();
    let tables = [oldest, write(&dir, range(4, 8), &short_records(&[(3, 5)], &[(2, 7)]))];
    for (index, name, horizon, keys) in
        [(3, range(0, 8), 8, &[1, 3][..]), (4, range(4, 8), 0, &[2, 3]), (5, range(5, 8), 0, &[2])]
    {
        let (changes, mut found) = (MergedTableView::changes_since(&tables, index).unwrap(), Vec::new());
        let take = |record: TableRecord<'_>| {
            found.push(record.key[0]);
            Ok(())
        };
        assert!(changes.for_each(|| false, take).unwrap());
        assert_eq!((changes.name(), changes.tombstone_horizon(), &found[..]), (name, horizon, keys));
    }
    assert!(MergedTableView::changes_since(&tables, 8).is_none());
}

#[test]
fn a_cache_keeps_its_blocks_at_the_same_size_and_evicts_them_at_size_zero() {
    let dir = directory(64);
    let table = write(&dir, range(0, 1), &even_pairs());
    let get = |access| table.get(Pairs, &[10], access);
    get(DiskWaitPolicy::Blocking).unwrap();
    dir.cache().resize(1 << 20);
    assert!(get(DiskWaitPolicy::Cached).unwrap().is_some());
    dir.cache().resize(0);
    assert_eq!(dir.cache().bytes(), 0);
    assert!(!get(DiskWaitPolicy::Cached).unwrap_err().is_damage());
}

fn hint(first: u8, last: u8, index: u64) -> ScanSkipHint {
    ScanSkipHint { first: vec![first].into(), last: vec![last].into(), index }
}

#[test]
fn a_hint_serves_only_the_keys_in_its_range_and_the_readers_after_its_removals() {
    let table = write(&directory(64), range(0, 1), &even_pairs());
    table.add_scan_skip_hint(KeySpace::Pairs, hint(10, 20, 5));
    for (key, index, is_served) in
        [(10, 6, true), (20, 6, true), (9, 6, false), (21, 6, false), (15, 5, false)]
    {
        assert_eq!(
            table.scan_skip_hint_containing(KeySpace::Pairs, &[key], index),
            is_served.then(|| hint(10, 20, 5)),
            "{key}"
        );
    }
}

#[test]
fn a_growing_range_keeps_its_four_newest_hints_and_those_of_other_ranges() {
    let table = write(&directory(64), range(0, 1), &even_pairs());
    let others = [hint(0, 5, 2), hint(90, 95, 2)];
    others.iter().for_each(|other| table.add_scan_skip_hint(KeySpace::Pairs, other.clone()));
    (11..=16).for_each(|last| table.add_scan_skip_hint(KeySpace::Pairs, hint(10, last, last.into())));
    let newest_before =
        |index| table.scan_skip_hint_containing(KeySpace::Pairs, &[10], index).map(|hint| hint.index);
    assert_eq!([13, 14, 15, 16, 17].map(newest_before), [None, Some(13), Some(14), Some(15), Some(16)]);
    assert_eq!(
        [0, 90].map(|key| table.scan_skip_hint_containing(KeySpace::Pairs, &[key], 17)),
        others.map(Some)
    );
}

#[test]
fn a_search_finds_the_newest_record_and_asks_no_table_twice_in_vain() {
    let dir = directory(64);
    let tables = [
        write(&dir, range(0, 1), &short_records(&[(5, 1)], &[])),
        write(&dir, range(1, 2), &short_records(&[(5, 2)], &[])),
        write(&dir, range(2, 3), &short_records(&[(1, 3), (9, 3)], &[])),
    ];
    let find = |search: &TableSearch, key| {
        let found = search.find_newest(&tables, Pairs, &[key], DiskWaitPolicy::Blocking).unwrap();
        found.map(|(position, record)| (position, record.version))
    };
    assert_eq!(find(&TableSearch::default(), 4), None);

    let search = TableSearch::default();
    assert_eq!(find(&search, 5), Some((1, 2)));

    // A search that went back to the newest table would find this record.
    let newest = write(&dir, range(2, 4), &short_records(&[(5, 4)], &[]));
    let swapped = [tables[0].clone(), tables[1].clone(), newest];
    let found = search.find_newest(&swapped, Pairs, &[5], DiskWaitPolicy::Blocking).unwrap();
    assert_eq!(found.map(|(position, _)| position), Some(1));
}
