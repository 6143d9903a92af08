//! What the second format adds: key spaces, compression, stored hints, and the sort.

use super::*;

fn pairs_with(values: impl Iterator<Item = Vec<u8>>) -> Records {
    (0_u32..).zip(values).map(|(number, value)| (number.to_be_bytes().into(), (Some(value), 1))).collect()
}

fn noise(random: &mut SplitMix64, length: usize) -> Vec<u8> {
    (0..length).map(|_| random.draw() as u8).collect()
}

fn hint(number: u16, index: u64) -> ScanSkipHint {
    let key = |end| [&number.to_be_bytes()[..], &[end]].concat().into();
    ScanSkipHint { first: key(0), last: key(9), index }
}

fn has_hint(table: &Table, number: u16) -> bool {
    table.scan_skip_hint_containing(KeySpace::Pairs, &hint(number, 0).first, u64::MAX).is_some()
}

#[test]
fn a_table_of_the_second_format_matches_the_golden_bytes() {
    let dir = directory(64);
    let older = write(&dir, range(0, 2), &even_pairs());
    older.add_scan_skip_hint(KeySpace::Pairs, hint(1, 4));
    let mut writer = dir.create(range(2, 9), 0).unwrap();
    writer.set_format(TableFormat::Second);
    writer.set_expiry_floor(Some("floor".into()));
    writer.add(TableRecord { part: TablePart::Pairs, key: b"a", value: &[b'x'; 700], version: 3 }).unwrap();
    for part in &TablePart::ALL[1..] {
        writer.add(TableRecord { part: *part, key: &[*part as u8], value: &[], version: 4 }).unwrap();
    }
    let table = writer.publish().unwrap();
    let bytes = dir.fs.peek(&dir.path_of(table.name())).unwrap();
    let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(hex, include_str!("second_format.hex").replace('\n', ""));
    table.verify().unwrap();
    assert_eq!((table.format(), table.expiry_floor()), (TableFormat::Second, Some(&"floor".into())));
}

#[test]
fn the_first_format_takes_no_ttl() {
    let mut writer = directory(64).create(range(0, 1), 0).unwrap();
    writer.set_format(TableFormat::First);
    let added = writer.add(TableRecord { part: TablePart::Expiries, key: b"a", value: &[0; 8], version: 1 });
    assert!(matches!(added, Err(SnapshotError::Unsupported { .. })));
}

#[test]
fn text_shrinks_noise_does_not_grow_and_both_know_their_unpacked_size() {
    let mut random = SplitMix64(1);
    for length in [100, 5_000, 300_000] {
        let count = 1_500_000 / length;
        let text = pairs_with((0..count).map(|number| format!("item {number:5}").repeat(length / 10).into()));
        let noise = pairs_with((0..count).map(|_| noise(&mut random, length)));
        for (records, ratio) in [(text, 0.0..0.4), (noise, 0.99..1.001)] {
            let [first, second] = [TableFormat::First, TableFormat::Second]
                .map(|format| write_in_format(&directory(TABLE_BLOCK_BYTES), range(0, 1), &records, format));
            assert!(
                ratio.contains(&(second.file_bytes() as f64 / first.file_bytes() as f64)),
                "{first:?}, {second:?}"
            );
            assert!(
                second.unpacked_bytes().abs_diff(first.file_bytes()) < first.file_bytes() / 20,
                "{length}"
            );
            assert!(read_all(&second) == records);
            let found = second.get(TablePart::Pairs, &[0; 4], DiskWaitPolicy::Blocking).unwrap().unwrap();
            assert_eq!(found.value_length(), length);
            second.scrub(0..u64::MAX).unwrap();
        }
    }
}

#[test]
fn a_merge_has_the_latest_format_unless_all_inputs_have_the_first_and_the_floor_of_the_last() {
    let dir = directory(64);
    let first = write(&dir, range(0, 1), &even_pairs());
    let mut writer = dir.create(range(1, 2), 0).unwrap();
    writer.set_format(TableFormat::Second);
    writer.set_expiry_floor(Some("floor".into()));
    let tables = [first, writer.publish().unwrap()];
    let merge = |tables: &[Table]| dir.merge(tables, 2, TombstonePolicy::DropAll, || false).unwrap().unwrap();
    assert_eq!(merge(&tables[..1]).format(), TableFormat::First);
    let merged = merge(&tables);
    assert_eq!((merged.format(), merged.expiry_floor()), (TableFormat::Third, Some(&"floor".into())));
}

#[test]
fn a_start_finds_the_hints_that_a_newer_table_has_stored_but_none_beyond_its_end() {
    let dir = directory(64);
    let older = write(&dir, range(0, 1), &even_pairs());
    older.add_scan_skip_hint(KeySpace::Pairs, hint(1, 5));
    older.add_scan_skip_hint(KeySpace::Pairs, hint(2, 6));
    let newer: Records = (0..200).map(|key| (vec![key], (None, 5))).collect();
    write_in_format(&dir, range(1, 5), &newer, TableFormat::Second);
    let restarted = TableDir::new(dir.fs.clone(), &dir.path, dir.disk, BlockCache::new(0));
    let tables = restarted.recover(5).unwrap();
    assert_eq!([1, 2].map(|number| has_hint(&tables[0], number)), [true, false]);
    assert!(!has_hint(&tables[1], 1));
}

#[test]
fn thousands_of_hints_are_kept_and_the_oldest_go_at_the_bound() {
    let table = write(&directory(64), range(0, 1), &even_pairs());
    (0..20_000).for_each(|number| table.add_scan_skip_hint(KeySpace::Pairs, hint(number, 2)));
    assert!((15_000..20_000).all(|number| has_hint(&table, number)) && !has_hint(&table, 10_000));
}

#[test]
fn the_sort_merges_runs_of_several_levels_and_leaves_no_file() {
    for count in [0, 5, 3_000] {
        let (dir, mut random) = (directory(64), SplitMix64(count));
        let mut keys: Vec<Box<[u8]>> = (0..count).map(|_| noise(&mut random, 9).into()).collect();
        let mut sorter = KeySorter::new(&dir, 7, TablePart::ExpiryQueue);
        keys.iter().for_each(|key| sorter.add(key.clone()).unwrap());
        assert!(dir.fs.files().len() < 24 && dir.fs.files().is_empty() == (count < 10));
        let mut writer = dir.create(range(0, 7), 7).unwrap();
        writer.set_format(TableFormat::Second);
        sorter.finish(&mut writer).unwrap();
        let table = writer.publish().unwrap();
        let mut sorted: Vec<Box<[u8]>> = Vec::new();
        let all = MergedTableView::merged(&[table], TombstonePolicy::DropAll).unwrap();
        all.for_each(
            || false,
            |record| {
                sorted.push(record.key.into());
                Ok(())
            },
        )
        .unwrap();
        keys.sort();
        assert!(sorted == keys && dir.fs.files().len() == 1);
    }
}

#[test]
fn a_table_with_room_for_few_hints_stores_the_latest() {
    let dir = directory(64);
    let older = write(&dir, range(0, 1), &even_pairs());
    (0..1_000).for_each(|number| older.add_scan_skip_hint(KeySpace::Pairs, hint(number, 5)));
    let newer: Records = (0..200).map(|key| (vec![key], (None, 5))).collect();
    write_in_format(&dir, range(1, 5), &newer, TableFormat::Second);
    let restarted = TableDir::new(dir.fs.clone(), &dir.path, dir.disk, BlockCache::new(0));
    let tables = restarted.recover(5).unwrap();
    assert_eq!([0, 999].map(|number| has_hint(&tables[0], number)), [false, true]);
}

#[test]
fn a_hinted_range_that_grows_downwards_hides_no_further_key_from_an_older_reader() {
    let table = write(&directory(64), range(0, 1), &even_pairs());
    let from = |first: &'static str, index| ScanSkipHint { first: first.into(), last: "z".into(), index };
    table.add_scan_skip_hint(KeySpace::Pairs, from("m", 10));
    table.add_scan_skip_hint(KeySpace::Pairs, from("a", 20));
    let seen_at =
        |index| [b"c", b"p"].map(|key| table.scan_skip_hint_containing(KeySpace::Pairs, key, index));
    assert_eq!(seen_at(15), [None, Some(from("m", 10))]);
    assert_eq!(seen_at(21), [Some(from("a", 20)), Some(from("a", 20))]);
}
