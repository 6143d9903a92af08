//! The salvage of damaged tables.

use super::*;
use crate::model::{FaultEffect, FsOperation, ScheduledFsFault};
use crate::table::TablePart::{Pairs, Tombstones};
use crate::table::footer::TABLE_MAGIC;

const NAME: TableName = range(0, 1);

/// Returns the intact records and the lost ranges of the pairs and tombstones in the only table of `dir`.
pub(super) fn salvage(dir: &TableDir<ModelFs>) -> (Records, Vec<LostRecords>) {
    let [table] = &dir.salvage_tables(1).unwrap()[..] else { panic!("there is no table") };
    let mut records = Records::new();
    let mut lost = Vec::new();
    for part in [Pairs, Tombstones] {
        for item in table.cursor(part) {
            match item.unwrap() {
                SalvagedTableItem::Record { key, value, version } => {
                    records.insert(key.into(), ((part == Pairs).then(|| value.into()), version));
                }
                SalvagedTableItem::Lost(range) => lost.push(range),
            }
        }
    }
    (records, lost)
}

/// Checks that the salvage has only right records, and names all others. Returns the number of those.
#[track_caller]
pub(super) fn count_lost(dir: &TableDir<ModelFs>, written: &Records) -> usize {
    let (records, lost) = salvage(dir);
    assert!(records.iter().all(|(key, record)| written.get(key) == Some(record)));
    let mut missing = written.keys().filter(|key| !records.contains_key(*key));
    assert!(missing.all(|key| lost.iter().any(|range| range.may_contain(key))));
    written.len() - records.len()
}

/// Pairs of which some are packed and some lie out of line, and tombstones. At most 16 fit into a block of 200 bytes.
pub(super) fn mixed_records() -> Records {
    let value = |key: u8| (!key.is_multiple_of(7)).then(|| vec![key; [20, 30, 150][usize::from(key) % 3]]);
    (0..=u8::MAX).map(|key| (vec![key; 4], (value(key), 1))).collect()
}

#[test]
fn the_salvage_of_an_intact_table_has_every_record() {
    let dir = directory(64);
    write(&dir, NAME, &even_pairs());
    let (records, lost) = salvage(&dir);
    assert!(records == even_pairs() && lost.is_empty());
}

#[test]
fn a_wrong_byte_anywhere_costs_at_most_one_data_block() {
    let dir = directory(200);
    let records = mixed_records();
    let table = write_in_format(&dir, NAME, &records, TableFormat::Second);
    assert!(table.index_levels(Pairs) > 1 && table.unpacked_bytes() > table.file_bytes());

    // The end of the file has the footer and the roots.
    let path = dir.path_of(NAME);
    let length = table.file_bytes() as usize;
    for at in (0..length).filter(|at| at % 11 == 0 || length - at < 300) {
        dir.fs.flip(&path, at, at as u8);
        let lost = count_lost(&dir, &records);
        assert!(
            lost <= 16 && (lost == 0 || (TABLE_MAGIC.len()..length - 80).contains(&at)),
            "{lost} at {at}"
        );
        dir.fs.flip(&path, at, at as u8);
    }
}

#[test]
fn the_salvage_of_a_damaged_block_names_its_keys_as_lost_and_keeps_the_other_blocks() {
    let dir = directory(64);
    write(&dir, NAME, &even_pairs());
    dir.fs.flip(&dir.path_of(NAME), TABLE_MAGIC.len(), 0);
    assert_eq!(count_lost(&dir, &even_pairs()), 2);

    // The Bloom filter rules out the keys between the lost ones.
    let (_, lost) = salvage(&dir);
    assert_eq!(Vec::from_iter((0..200).filter(|key| lost[0].may_contain(&[*key]))), [0, 2]);
}

#[test]
fn the_salvage_of_a_damaged_long_value_loses_only_its_key() {
    let dir = directory(64);
    let records = [b"a", b"b"].map(|key| (key.to_vec(), (Some(vec![7; 40]), 1))).into();
    write(&dir, NAME, &records);
    assert!(dir.fs.flip(&dir.path_of(NAME), TABLE_MAGIC.len(), 0));
    let (left, lost) = salvage(&dir);
    assert_eq!((left.len(), &lost[0].from[..], lost[0].below.as_deref()), (1, &b"a"[..], Some(&b"a\0"[..])));
}

#[test]
fn wider_damage_to_an_index_or_the_footer_leaves_most_pairs() {
    let dir = directory(200);
    let records = mixed_records();
    write_in_format(&dir, NAME, &records, TableFormat::Second);
    let path = dir.path_of(NAME);
    let sound = dir.fs.peek(&path).unwrap();

    for at in (0..sound.len() - 12).step_by(13) {
        let mut bytes = sound.clone();
        bytes[at..at + 12].copy_from_slice(b"rotten bytes");
        dir.fs.put(&path, bytes);
        let lost = count_lost(&dir, &records);
        assert!(lost < records.len() / 2, "{lost} at {at}");
    }

    // Without the footer, only the tombstones are lost.
    dir.fs.put(&path, sound[..sound.len() - 50].to_vec());
    assert_eq!(count_lost(&dir, &records), records.values().filter(|(value, _)| value.is_none()).count());

    dir.fs.put(&path, sound.clone());
    dir.fs.make_unreadable(&path, (sound.len() as u64 - 1) / 512);
    assert!(count_lost(&dir, &records) < records.len() / 2);
}

#[test]
fn a_passing_read_error_ends_a_salvage_and_declares_no_key_lost() {
    let dir = directory(64);
    write(&dir, NAME, &even_pairs());
    let mut cursor = dir.salvage_tables(1).unwrap()[0].cursor(Pairs);
    let on = Some(FsOperation::ReadAt);
    dir.fs.schedule_fault(ScheduledFsFault { on, after: 0, effect: FaultEffect::Eio, lasting: false });
    assert!(!cursor.next().unwrap().unwrap_err().is_damage());
    assert!(cursor.next().is_none());
}
