//! Tables against a plain map. `tests/crash` has the cuts and the flipped bits.

mod caching;
mod damage;
mod files;
mod reading;
mod salvage;
mod second_format;
mod third_format;

use std::collections::BTreeMap;
use std::path::Path;

use super::*;
use crate::fs::Fs;
use crate::model::ModelFs;
use crate::random::SplitMix64;

use crate::types::DiskId;

/// The value of each key, or `None` for a tombstone, and its version.
type Records = BTreeMap<Vec<u8>, (Option<Vec<u8>>, u64)>;

fn directory(block_bytes: usize) -> TableDir<ModelFs> {
    let (fs, path) = (ModelFs::new(1), Path::new("/data"));
    fs.create_dir_all(path).unwrap();
    TableDir::new(fs, path, DiskId([7; 16]), BlockCache::new(1 << 20)).with_block_bytes(block_bytes)
}

fn write(dir: &TableDir<ModelFs>, name: TableName, records: &Records) -> Table {
    write_in_format(dir, name, records, TableFormat::First)
}

fn write_in_format(
    dir: &TableDir<ModelFs>,
    name: TableName,
    records: &Records,
    format: TableFormat,
) -> Table {
    let mut writer = dir.create(name, 0).unwrap();
    writer.set_format(format);
    for (key, (value, version)) in records {
        let part = if value.is_some() { TablePart::Pairs } else { TablePart::Tombstones };
        writer
            .add(TableRecord { part, key, value: value.as_deref().unwrap_or_default(), version: *version })
            .unwrap();
    }
    writer.publish().unwrap()
}

/// Records with one-byte keys and the value `v`, or tombstones, each with its version.
fn short_records(pairs: &[(u8, u64)], tombstones: &[(u8, u64)]) -> Records {
    let pairs = pairs.iter().map(|&(key, version)| (vec![key], (Some(vec![b'v']), version)));
    pairs.chain(tombstones.iter().map(|&(key, version)| (vec![key], (None, version)))).collect()
}

/// Pairs of version 1 with the even one-byte keys below 200.
fn even_pairs() -> Records {
    (0..200).step_by(2).map(|key| (vec![key], (Some(vec![key; 8]), 1))).collect()
}

const fn range(after: u64, through: u64) -> TableName {
    TableName { after, through }
}

#[track_caller]
fn assert_damaged<T: std::fmt::Debug>(result: Result<T, SnapshotError>, reason: &str) {
    let error = result.unwrap_err();
    assert!(error.to_string().contains(reason), "{error}");
    assert!(TableError::from(error).is_damage());
}

fn random_key(random: &mut SplitMix64) -> Vec<u8> {
    let prefix = vec![b'k'; [0, 0, 3, 90][random.below(4) as usize]];
    [prefix, random.below(600).to_string().into_bytes()].concat()
}

fn random_records(random: &mut SplitMix64, name: TableName) -> Records {
    let count = [0, 1, 30, 900][random.below(4) as usize];
    let record = |_| {
        let length = [0, 5, 40, 3_000][random.below(4) as usize];
        let value = (random.below(4) > 0).then(|| vec![random.below(256) as u8; length]);
        (random_key(random), (value, name.after + 1 + random.below(name.through - name.after)))
    };
    (0..count).map(record).collect()
}

fn read_all(table: &Table) -> Records {
    let mut all = Records::new();
    for part in [TablePart::Pairs, TablePart::Tombstones] {
        let mut cursor =
            TableCursor::new(table.clone(), part, Direction::Ascending, DiskWaitPolicy::Blocking);
        while cursor.key().is_some() {
            let TableRecord { key, value, version, .. } = cursor.record().unwrap();
            assert!(
                all.insert(key.into(), ((part == TablePart::Pairs).then(|| value.into()), version)).is_none()
            );
            cursor.step().unwrap();
        }
    }
    all
}

#[test]
fn lookups_and_cursors_in_both_directions_agree_with_a_plain_map() {
    for seed in 0..40 {
        let (mut random, name) = (SplitMix64(seed), TableName { after: 3, through: 900 });
        let (dir, records) =
            (directory([64, 300, TABLE_BLOCK_BYTES][seed as usize % 3]), random_records(&mut random, name));
        let table = write_in_format(
            &dir,
            name,
            &records,
            [TableFormat::First, TableFormat::Second, TableFormat::Third][seed as usize / 3 % 3],
        );
        table.verify().unwrap();
        assert_eq!(read_all(&table), records, "seed {seed}");
        let pairs: Vec<_> =
            records.iter().filter(|(_, (value, _))| value.is_some()).map(|(key, _)| &key[..]).collect();
        for key in (0..100).map(|_| random_key(&mut random)) {
            let found = table.get(TablePart::Pairs, &key, DiskWaitPolicy::Blocking).unwrap();
            let found = found.map(|found| {
                (Some(table.value(&found, DiskWaitPolicy::Blocking).unwrap().into()), found.version)
            });
            assert_eq!(found.as_ref(), records.get(&key).filter(|(value, _)| value.is_some()), "seed {seed}");
            for direction in [Direction::Ascending, Direction::Descending] {
                let mut expected: Vec<_> =
                    pairs.iter().filter(|other| direction.order(other, &key).is_ge()).collect();
                expected.sort_by(|one, other| direction.order(one, other));
                let mut cursor =
                    TableCursor::new(table.clone(), TablePart::Pairs, direction, DiskWaitPolicy::Blocking);
                cursor.seek(&key).unwrap();
                for at in 0..=expected.len().min(40) {
                    assert_eq!(cursor.key(), expected.get(at).map(|key| **key), "seed {seed}");
                    cursor.step().unwrap();
                }
            }
        }
    }
}

#[test]
fn a_merge_keeps_the_newest_record_and_drops_tombstones_only_up_to_the_horizon() {
    for seed in 0..30 {
        let (mut random, dir) = (SplitMix64(seed), directory(200));
        let names = [0, 100, 200].map(|after| TableName { after, through: after + 100 });
        let records = names.map(|name| random_records(&mut random, name));
        let tables: Vec<_> =
            names.iter().zip(&records).map(|(name, records)| write(&dir, *name, records)).collect();
        for (from, tombstones, horizon) in [
            (1, TombstonePolicy::DropAll, 0),
            (0, TombstonePolicy::KeepRecent, 100),
            (0, TombstonePolicy::DropAll, 300),
        ] {
            let mut expected: Records =
                records[from..].iter().flatten().map(|(key, it)| (key.clone(), it.clone())).collect();
            expected.retain(|_, (value, version)| value.is_some() || *version > horizon);
            let merged = dir.merge(&tables[from..], 300, tombstones, || false).unwrap().unwrap();
            assert_eq!((merged.tombstone_horizon(), read_all(&merged)), (horizon, expected), "seed {seed}");
        }
    }
}

#[test]
fn a_cache_only_read_fails_until_a_blocking_read_has_filled_the_cache() {
    let records = (0..500_u32).map(|number| (number.to_be_bytes().into(), (Some(vec![1; 20]), 1))).collect();
    let table = write(&directory(64), TableName { after: 0, through: 1 }, &records);
    let get =
        |access| table.get(TablePart::Pairs, &77_u32.to_be_bytes(), access).map(|found| found.is_some());
    assert!(matches!(get(DiskWaitPolicy::Cached), Err(TableError::NotCached)));
    assert!(get(DiskWaitPolicy::Blocking).unwrap() && get(DiskWaitPolicy::Cached).unwrap());
}

#[test]
fn the_longest_keys_and_values_fit_and_the_index_stays_small() {
    let key = |number: u8| [vec![7; (64 << 10) - 1], vec![number]].concat();
    let records: Records = (0..200)
        .map(|number| (key(number), (Some(vec![number; usize::from(number == 9) << 20]), 1)))
        .collect();
    let table = write(&directory(TABLE_BLOCK_BYTES), TableName { after: 0, through: 1 }, &records);
    assert!(read_all(&table) == records);
    assert!(table.file_bytes() < table.record_bytes() / 4 * 5, "{table:?}");
}

#[test]
fn table_selection_skips_contained_and_later_tables_and_reports_a_gap() {
    let names = |ranges: &[(u64, u64)]| -> Vec<_> {
        ranges.iter().map(|&(after, through)| TableName { after, through }).collect()
    };
    let all = names(&[(0, 4), (4, 6), (6, 9), (4, 9), (9, 12), (0, 12), (7, 10)]);
    assert_eq!(tables_covering_index(&all, 9), Ok(names(&[(0, 4), (4, 9)])));
    assert_eq!(tables_covering_index(&all, 10), Ok(names(&[(0, 4), (4, 9), (7, 10)])));
    assert_eq!(tables_covering_index(&all, 12), Ok(names(&[(0, 12)])));
    assert_eq!(tables_covering_index(&all, 11), Err(TableName { after: 10, through: 11 }));
    assert_eq!(tables_covering_index(&all[1..], 9), Err(TableName { after: 0, through: 4 }));
    assert_eq!(tables_covering_index(&all, 0), Ok(Vec::new()));
}

#[test]
fn a_table_matches_the_golden_bytes_and_a_later_format_is_unsupported() {
    let golden = [
        // magic
        "5241465454424c01",
        // the value that lies apart
        "787878787878787878787878787878787878787878787878787878787878787878",
        // pairs: the data block
        "01610400310162ac02010821acd3bf6f00000000050000001000000002000000",
        // pairs: the root, with its filter
        "00292087f0a62f86b80f000000000700000001000000",
        // tombstones: the data block
        "01630500000000000400000001000000",
        // tombstones: the root
        "005f10acf2c5a92a55000000000700000001000000",
        // footer: disk id, after, through, horizon
        "0707070707070707070707070707070700ac0203",
        // footer: pairs
        "022401491634175f6001610162",
        // footer: tombstones
        "0101016f157b60521f01630163",
        // length, version, CRC-32
        "2e00000001000000dcd1fe1c",
    ];
    let (dir, name) = (directory(64), TableName { after: 0, through: 300 });
    let mut writer = dir.create(name, 3).unwrap();
    writer.set_format(TableFormat::First);
    for (part, key, value, version) in [
        (TablePart::Pairs, b"a", &b"1"[..], 4),
        (TablePart::Pairs, b"b", &[b'x'; 33], 300),
        (TablePart::Tombstones, b"c", b"", 5),
    ] {
        writer.add(TableRecord { part, key, value, version }).unwrap();
    }
    writer.publish().unwrap().verify().unwrap();
    let path = Path::new("/data/table-0000000000000000-000000000000012c");
    let mut bytes = dir.fs.peek(path).unwrap();
    assert_eq!(bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>(), golden.concat());

    let (footer, crc) = (bytes.len() - golden[6..].concat().len() / 2, bytes.len() - 4);
    bytes[crc - 4] = 4;
    let checksum = crc32fast::hash(&bytes[footer..crc]);
    bytes[crc..].copy_from_slice(&checksum.to_le_bytes());
    dir.fs.put(path, bytes);
    assert!(matches!(dir.open(name), Err(SnapshotError::Unsupported { .. })));
}

#[test]
fn block_cache_hits_and_misses_are_counted_across_threads() {
    let (dir, name) = (directory(TABLE_BLOCK_BYTES), TableName { after: 0, through: 1 });
    let table = write(&dir, name, &[(b"key".to_vec(), (Some(vec![1]), 1))].into());
    let get = |access| table.get(TablePart::Pairs, b"key", access).is_ok();
    assert!(
        !get(DiskWaitPolicy::Cached) && dir.cache().lookups() == CacheLookupCounts::default(),
        "the read will be repeated"
    );
    assert!(get(DiskWaitPolicy::Blocking));
    std::thread::scope(|scope| {
        (0..20).for_each(|_| _ = scope.spawn(|| assert!(get(DiskWaitPolicy::Cached))))
    });
    assert_eq!(
        dir.cache().lookups(),
        CacheLookupCounts { data_hits: 20, data_misses: 1, ..CacheLookupCounts::default() }
    );
}
