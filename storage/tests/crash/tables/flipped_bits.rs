//! Every bit of a table flipped, and the table cut at every length. A read gives the right result or reports damage, never an
//! absent key or an early end, and `verify` finds whatever the open has not.

use std::path::PathBuf;

use raftmap_storage::fs::Fs;
use raftmap_storage::model::ModelFs;
use raftmap_storage::snapshot::SnapshotError;
use raftmap_storage::table::{
    BlockCache, Direction, DiskWaitPolicy, KeySpace, MergedTableView, Table, TableCursor, TableDir,
    TableError, TableFormat, TableName, TablePart, TableRecord, TombstonePolicy,
};
use raftmap_storage::types::DiskId;

use super::world::{Records, add_all};
use crate::exhaustive;
use crate::world::dir;

const NAME: TableName = TableName { after: 100, through: 300 };
const KEYS: u8 = 44;

type OwnedRecord = (Vec<u8>, u64, Vec<u8>);

struct SampleTable {
    fs: ModelFs,
    dir: TableDir<ModelFs>,
    path: PathBuf,
    records: Records,
}

fn owned(record: TableRecord<'_>) -> OwnedRecord {
    (record.key.into(), record.version, record.value.into())
}

/// The result of a read, unless it has reported damage.
fn unless_damaged<T>(result: Result<T, TableError>) -> Option<T> {
    result.inspect_err(|error| assert!(error.is_damage(), "{error}")).ok()
}

/// Scrubs the whole table in steps of this many bytes. Returns whether no damage was reported.
fn scrubs(table: &Table, bytes: u64) -> bool {
    let mut starts = (0..table.file_bytes()).step_by(bytes as usize);
    starts.all(|start| unless_damaged(table.scrub(start..start + bytes)).is_some())
}

impl SampleTable {
    /// Has both parts, values in blocks and apart, and the keys with an even number. The empty cache makes each read one of the
    /// file.
    fn new(block_bytes: usize) -> Self {
        Self::in_format(block_bytes, TableFormat::First)
    }

    /// In the second format the values are longer, so that blocks are packed.
    fn in_format(block_bytes: usize, format: TableFormat) -> Self {
        let repeats = if format == TableFormat::First { 1 } else { 30 };
        let fs = ModelFs::new(1);
        fs.create_dir_all(dir()).unwrap();
        let tables = TableDir::new(fs.clone(), dir(), DiskId([3; 16]), BlockCache::new(0))
            .with_block_bytes(block_bytes);
        let record = |number: u8| {
            let length = if number == 7 { block_bytes / 2 + 1 } else { usize::from(number % 3) * repeats };
            (
                vec![2 * number],
                (101 + u64::from(number), (!number.is_multiple_of(4)).then(|| vec![number; length])),
            )
        };
        let records = (0..KEYS).map(record).collect();
        let mut writer = tables.create(NAME, 0).unwrap();
        writer.set_format(format);
        add_all(&mut writer, KeySpace::Pairs, &records).unwrap();
        writer.publish().unwrap();
        Self { fs, dir: tables, path: dir().join(NAME.to_string()), records }
    }

    fn bytes(&self) -> Vec<u8> {
        self.fs.peek(&self.path).unwrap()
    }

    fn part(&self, part: TablePart) -> Vec<OwnedRecord> {
        let all = self.records.iter().filter(|(_, (_, value))| value.is_some() == (part == TablePart::Pairs));
        all.map(|(key, (version, value))| (key.clone(), *version, value.clone().unwrap_or_default()))
            .collect()
    }

    /// Looks up every key, present or not. Returns whether no damage was reported.
    fn gets(&self, table: &Table, part: TablePart, when: &str) -> bool {
        let (records, mut is_sound) = (self.part(part), true);
        for key in (0..=2 * KEYS).map(|key| vec![key]) {
            let get = || {
                let Some(found) = table.get(part, &key, DiskWaitPolicy::Blocking)? else { return Ok(None) };
                Ok(Some((key.clone(), found.version, table.value(&found, DiskWaitPolicy::Blocking)?.into())))
            };
            match unless_damaged(get()) {
                Some(found) => assert_eq!(found.as_ref(), records.iter().find(|it| it.0 == key), "{when}"),
                None => is_sound = false,
            }
        }
        is_sound
    }

    /// Scans from `start` to the end. Returns whether no damage was reported.
    fn scan(&self, table: &Table, (part, direction): (TablePart, Direction), start: u8, when: &str) -> bool {
        let mut expected = self.part(part);
        expected.retain(|(key, ..)| direction.order(key, &[start]).is_ge());
        expected.sort_by(|one, other| direction.order(&one.0, &other.0));
        let (mut cursor, mut found) =
            (TableCursor::new(table.clone(), part, direction, DiskWaitPolicy::Blocking), Vec::new());
        let mut scan = || {
            cursor.seek(&[start])?;
            while cursor.key().is_some() {
                found.push(owned(cursor.record()?));
                cursor.step()?;
            }
            Ok(())
        };
        let is_sound = unless_damaged(scan()).is_some();
        assert!(expected.starts_with(&found) && (!is_sound || found == expected), "{when}: {found:?}");
        is_sound
    }

    /// Makes every kind of read. Returns for each whether it has reported no damage.
    fn read(&self, table: &Table, when: &str) -> [bool; 6] {
        let parts = [TablePart::Pairs, TablePart::Tombstones];
        let scans = |direction, start| parts.map(|part| self.scan(table, (part, direction), start, when));
        let _from_the_middle =
            [scans(Direction::Ascending, KEYS + 1), scans(Direction::Descending, KEYS + 1)];
        let merged =
            MergedTableView::merged(std::slice::from_ref(table), TombstonePolicy::KeepRecent).unwrap();
        [
            parts.map(|part| self.gets(table, part, when)) == [true; 2],
            scans(Direction::Ascending, 0) == [true; 2],
            scans(Direction::Descending, u8::MAX) == [true; 2],
            unless_damaged(merged.for_each(|| false, |_| Ok(()))).is_some(),
            unless_damaged(table.verify().map_err(TableError::from)).is_some(),
            scrubs(table, 150),
        ]
    }

    /// Returns whether the open itself reports the damage.
    fn is_refused(&self, when: &str) -> bool {
        match self.dir.open(NAME) {
            Ok(table) => assert_eq!(self.read(&table, when), [false; 6], "{when}: not reported"),
            Err(SnapshotError::Damaged { path, .. }) if path == self.path => return true,
            Err(error) => panic!("{when}: {error}"),
        }
        false
    }

    /// Unless the run is exhaustive, one bit of each byte is flipped.
    fn flip_all(&self) {
        assert_eq!(self.read(&self.dir.open(NAME).unwrap(), "intact"), [true; 6]);
        let (mut flips, mut refused) = (0, 0);
        for (byte, bit) in (0..self.bytes().len()).flat_map(|byte| (0..8).map(move |bit| (byte, bit))) {
            if exhaustive() || usize::from(bit) == byte % 8 {
                assert!(self.fs.flip(&self.path, byte, bit));
                refused += u64::from(self.is_refused(&format!("bit {bit} of byte {byte}")));
                assert!(self.fs.flip(&self.path, byte, bit));
                flips += 1;
            }
        }
        println!("{flips} flips, {refused} of them found by the open");
        assert!(refused > 60 && flips - refused > 300);
    }

    /// The reads of one lookup: the index levels below the root, and a data block.
    fn reads_of_a_get(&self) -> u64 {
        let (table, before) = (self.dir.open(NAME).unwrap(), self.fs.total_call_count());
        table.get(TablePart::Pairs, &[2], DiskWaitPolicy::Blocking).unwrap().unwrap();
        self.fs.total_call_count() - before
    }
}

#[test]
fn every_flipped_bit_in_a_table_with_a_deep_index_is_detected() {
    let sample = SampleTable::new(16);
    assert!(sample.reads_of_a_get() >= 3);
    sample.flip_all();
}

#[test]
fn every_flipped_bit_in_a_table_with_padding_is_detected() {
    let sample = SampleTable::new(192);
    // The first offset of a block is 0, and other zeros come in threes at most.
    assert!(sample.bytes().windows(12).any(|bytes| bytes == [0; 12]), "no block is padded");
    sample.flip_all();
}

#[test]
fn every_flipped_bit_in_a_packed_table_is_detected() {
    let sample = SampleTable::in_format(192, TableFormat::Second);
    let table = sample.dir.open(NAME).unwrap();
    assert!(table.unpacked_bytes() > table.file_bytes() * 3 / 2, "little is packed");
    sample.flip_all();
}

#[test]
fn no_flipped_bit_keeps_a_table_with_two_footers_from_opening_and_each_is_detected() {
    let sample = SampleTable::in_format(192, TableFormat::Third);
    assert_eq!(sample.read(&sample.dir.open(NAME).unwrap(), "intact"), [true; 6]);
    for byte in (0..sample.bytes().len()).filter(|byte| exhaustive() || byte % 3 == 0) {
        assert!(sample.fs.flip(&sample.path, byte, byte as u8 % 8));
        let [.., verifies, scrubs] = sample.read(&sample.dir.open(NAME).unwrap(), &format!("byte {byte}"));
        assert!(!verifies && !scrubs, "byte {byte}: not reported");
        assert!(sample.fs.flip(&sample.path, byte, byte as u8 % 8));
    }
}

#[test]
fn a_table_that_is_cut_short_or_extended_is_refused() {
    let sample = SampleTable::new(64);
    let whole = sample.bytes();
    for length in (0..whole.len() + 64).filter(|length| *length != whole.len()) {
        let mut bytes = whole.clone();
        bytes.resize(length, 0);
        sample.fs.put(&sample.path, bytes);
        assert!(sample.is_refused(&format!("{length} bytes")), "{length} bytes");
    }
}

#[test]
fn a_table_that_is_cut_short_while_it_is_open_gives_no_wrong_result() {
    let sample = SampleTable::new(64);
    let (table, length) = (sample.dir.open(NAME).unwrap(), sample.bytes().len());
    for length in (0..length).rev() {
        sample.fs.damage(&sample.path, |bytes| bytes.pop().is_some());
        let sound = sample.read(&table, &format!("{length} bytes"));
        assert!(length > 500 || sound == [false; 6], "{length} bytes: not reported");
    }
}

#[test]
fn a_scrub_finds_each_byte_that_changes_while_the_table_is_open() {
    let sample = SampleTable::new(64);
    let (table, mut bytes) = (sample.dir.open(NAME).unwrap(), sample.bytes());
    for byte in 0..bytes.len() {
        assert!(sample.fs.flip(&sample.path, byte, 0));
        let step = [7, 64, 500, 1 << 20][byte % 4];
        assert!(!scrubs(&table, step), "byte {byte}, in steps of {step}");
        assert!(sample.fs.flip(&sample.path, byte, 0));
    }
    assert!(scrubs(&table, 7));
    bytes.push(0);
    sample.fs.damage(&sample.path, |file| std::mem::replace(file, bytes.clone()) != bytes);
    assert!(!scrubs(&table, 500), "the next open would not find the footer");
}
