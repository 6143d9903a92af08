//! What the third format adds: labels, and a second copy of the footer and the roots.

use super::salvage::{count_lost, mixed_records, salvage};
use super::*;
use crate::table::TablePart::Pairs;

const NAME: TableName = range(0, 1);
const BLOCK_BYTES: usize = 200;

/// Returns a directory with one table of `records`, that table, and its bytes.
fn written(records: &Records) -> (TableDir<ModelFs>, Table, Vec<u8>) {
    let dir = directory(BLOCK_BYTES);
    let table = write_in_format(&dir, NAME, records, TableFormat::Third);
    let bytes = dir.fs.peek(&dir.path_of(NAME)).unwrap();
    (dir, table, bytes)
}

/// Stores `sound` with the bytes in `range` inverted.
fn destroy(dir: &TableDir<ModelFs>, sound: &[u8], range: std::ops::Range<usize>) {
    let mut bytes = sound.to_vec();
    bytes.iter_mut().take(range.end).skip(range.start).for_each(|byte| *byte = !*byte);
    dir.fs.put(&dir.path_of(NAME), bytes);
}

fn first_footer_end(bytes: &[u8]) -> usize {
    usize::from_le_bytes(*bytes[8..].first_chunk().unwrap())
}

#[test]
fn a_table_of_the_third_format_matches_the_golden_bytes() {
    let dir = directory(64);
    let mut writer = dir.create(range(2, 9), 0).unwrap();
    for (part, key, value) in [
        (Pairs, &b"a"[..], &[b'x'; 700][..]),
        (Pairs, &[b'b'; 200], b"packed"),
        (TablePart::Tombstones, b"c", b""),
    ] {
        writer.add(TableRecord { part, key, value, version: 3 }).unwrap();
    }
    let table = writer.publish().unwrap();
    table.verify().unwrap();

    let bytes = dir.fs.peek(&dir.path_of(table.name())).unwrap();
    let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(hex, include_str!("third_format.hex").replace('\n', ""));
}

#[test]
fn a_table_opens_whichever_page_of_its_roots_and_footers_is_lost_and_its_checks_report_that() {
    let records = mixed_records();
    let (dir, table, sound) = written(&records);
    let last_root = table.part_footer(TablePart::Tombstones).unwrap().root;
    let first_footer = first_footer_end(&sound) - (sound.len() - last_root.end() as usize);

    for at in (first_footer..sound.len()).step_by(7) {
        destroy(&dir, &sound, at..at + BLOCK_BYTES);
        let table = dir.open(NAME).unwrap_or_else(|error| panic!("at {at}: {error}"));
        assert!(read_all(&table) == records && count_lost(&dir, &records) == 0, "at {at}");
        assert!(table.verify().is_err() && table.scrub(0..1).unwrap_err().is_damage(), "at {at}");
    }

    for length in first_footer_end(&sound)..sound.len() {
        dir.fs.put(&dir.path_of(NAME), sound[..length].to_vec());
        assert!(dir.open(NAME).unwrap().verify().is_err(), "{length} bytes");
    }
}

#[test]
fn the_first_footer_is_found_in_an_empty_table_and_in_one_that_outgrows_the_write_buffer() {
    let mut random = SplitMix64(1);
    let long = Vec::from_iter((0..600_000).map(|_| random.draw() as u8));
    for records in [Records::new(), [(vec![1], (Some(long), 1))].into()] {
        let (dir, table, sound) = written(&records);
        table.verify().unwrap();
        destroy(&dir, &sound, sound.len() - 20..sound.len());
        assert!(read_all(&dir.open(NAME).unwrap()) == records);
    }
}

#[test]
fn a_destroyed_index_block_of_any_level_costs_no_record() {
    let records = (0..1_500_u16).map(|key| (key.to_be_bytes().into(), ((key % 7 > 0).then(Vec::new), 1)));
    let records = Records::from_iter(records);
    let (dir, table, sound) = written(&records);
    assert!(table.index_levels(Pairs) > 1);

    let root = table.root(Pairs);
    let children = (0..root.count).map(|at| root.child(at).unwrap());
    for index in children.chain([table.part_footer(Pairs).unwrap().root]) {
        destroy(&dir, &sound, index.offset as usize..index.end() as usize);
        let (found, lost) = salvage(&dir);
        assert!(found == records && lost.is_empty(), "{index:?}: {lost:?}");
    }
}

#[test]
fn wide_damage_anywhere_costs_only_the_blocks_that_it_touches_and_their_keys_are_named() {
    let records = mixed_records();
    let (dir, _, sound) = written(&records);
    for at in (0..sound.len()).step_by(37) {
        destroy(&dir, &sound, at..at + 100);
        let lost = count_lost(&dir, &records);
        assert!(lost <= 3 * 16, "{lost} at {at}");
    }
}

#[test]
fn without_any_footer_all_records_are_found_whatever_their_values() {
    let records = (0..200).map(|key| (vec![key], ((key % 3 > 0).then(|| vec![key; 8]), 1))).collect();
    let (dir, _, sound) = written(&records);
    dir.fs.put(&dir.path_of(NAME), sound[..first_footer_end(&sound) - 20].to_vec());

    // Nothing shows where each part has ended.
    let (found, lost) = salvage(&dir);
    assert!(found == records && lost.len() == 2, "{lost:?}");
    assert!(lost.iter().all(|range| range.below.is_none() && !range.may_contain(&[197])), "{lost:?}");
}

#[test]
fn the_blocks_of_another_table_and_those_inside_a_value_are_not_salvaged() {
    let mut random = SplitMix64(1);
    let mut noise = |length| Vec::from_iter((0..length).map(|_| random.draw() as u8));
    let (.., inner) = written(&[(b"inner".to_vec(), (Some(noise(90)), 1))].into());
    let records: Records = [(b"outer".to_vec(), (Some([inner, noise(9_000)].concat()), 1))].into();
    let (dir, _, sound) = written(&records);
    let without_footers = &sound[..first_footer_end(&sound) - 20];
    dir.fs.put(&dir.path_of(NAME), without_footers.to_vec());
    assert!(salvage(&dir).0 == records);

    let later = range(0, 2);
    dir.fs.put(&dir.path_of(later), without_footers.to_vec());
    let renamed = dir.salvage_tables(2).unwrap().into_iter().find(|table| table.name() == later).unwrap();
    assert_eq!(renamed.format(), TableFormat::Second, "a label has matched");
}
