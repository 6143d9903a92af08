//! Arbitrary tables. No read panics, hangs or takes memory out of proportion to the file. A table with edited bytes gives its own
//! records or reports damage, unless its checksums were fixed.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;

use raftmap_storage::fs::Fs;
use raftmap_storage::model::ModelFs;
use raftmap_storage::table::{
    BlockCache, Direction, DiskWaitPolicy, KeySpace, MergedTableView, SalvagedTableItem, Table, TableCursor,
    TableDir, TableError, TableFormat, TableName, TablePart, TableRecord, TombstonePolicy,
};
use raftmap_storage::types::DiskId;

use crate::input::Input;
use crate::memory;

const NAME: TableName = TableName { after: 0, through: u64::MAX };
const CACHE_BYTES: usize = 16 << 10;
/// The heap bytes allowed for each byte of the file. A cursor holds one block for each of at most 64 levels, and a
/// merge has four cursors. Each may also hold a block and a value that unpack to 256 times their length.
const HEAP_PER_BYTE: usize = 4 * (70 + 2 * 256);
/// The most block handles that [`repaired`] follows. Handles may share a block, so it could otherwise take exponential time.
const REPAIRS_MAX: usize = 400;
const TRAILER: usize = 12;

/// The version and the value of each key.
type Records = BTreeMap<Vec<u8>, (u64, Vec<u8>)>;

/// Input: a byte that selects the check, then either a file, or the records of a table and edits to its file.
pub(crate) fn table(data: &[u8]) {
    let mut input = Input::new(data);
    let kind = input.below(3);
    if kind == 0 {
        read(repaired(input.rest().into()), None);
        return;
    }
    let (written, parts) = write(&mut input);
    let file = edited(written.clone(), &mut input);
    if kind == 1 {
        assert!(repaired(written.clone()) == written, "the repair changes an intact table");
        let is_intact = file == written;
        salvage(file.clone(), &parts);
        assert_eq!(read(file, Some(&parts)), is_intact, "the verdict of verify");
    } else {
        read(repaired(file), None);
    }
}

/// Writes a table with the real writer. Returns the file, and the records of its two parts: pairs and tombstones.
fn write(input: &mut Input<'_>) -> (Vec<u8>, [Records; 2]) {
    let (fs, dir) = (ModelFs::new(1), Path::new("/data"));
    fs.create_dir_all(dir).expect("a disk without faults");
    let tables = TableDir::new(fs.clone(), dir, DiskId([1; 16]), BlockCache::new(0));
    let layout = input.below(16);
    let mut writer =
        tables.with_block_bytes(16 << (layout % 4)).create(NAME, 0).expect("a disk without faults");
    writer.set_format([TableFormat::First, TableFormat::Second, TableFormat::Third][(layout / 4).min(2)]);
    let mut parts = [Records::new(), Records::new()];
    for _ in 0..input.below(40) {
        let shape = input.byte();
        let key =
            [&b"kkkkkk"[..usize::from(shape & 3) * 2], input.take(usize::from(shape >> 2 & 3))].concat();
        let is_tombstone = shape >> 4 & 3 == 0;
        let value = vec![shape; if is_tombstone { 0 } else { [0, 3, 20, 70][usize::from(shape >> 6)] }];
        parts[usize::from(!is_tombstone)].remove(&key);
        parts[usize::from(is_tombstone)].insert(key, (input.number().max(1), value));
    }
    for (part, records) in [TablePart::Pairs, TablePart::Tombstones].into_iter().zip(&parts) {
        for (key, (version, value)) in records {
            writer.add(TableRecord { part, key, value, version: *version }).expect("a disk without faults");
        }
    }
    for space in KeySpace::ALL.into_iter().skip(1).filter(|_| layout >= 4) {
        for (key, (version, _)) in parts[0].iter().take(3) {
            let record = TableRecord { part: space.records(), key, value: &[], version: *version };
            writer.add(record).expect("a disk without faults");
        }
    }
    writer.publish().expect("a disk without faults");
    (fs.peek(&dir.join(NAME.to_string())).expect("it was published"), parts)
}

/// Applies up to four edits. Their offsets count from the end of the file, where the footer and the root blocks are.
fn edited(mut file: Vec<u8>, input: &mut Input<'_>) -> Vec<u8> {
    for _ in 0..input.below(5) {
        let at = file.len() - 1 - usize::from(input.u16()) % file.len();
        match input.below(8) {
            0..3 => file[at] ^= 1 << input.below(8),
            3..6 => file[at] = input.byte(),
            6 => file.insert(at, input.byte()),
            _ => file.truncate(at + 1),
        }
    }
    file
}

/// Recomputes every checksum that can be reached from the footer. This code follows FORMAT.md, independently of the table reader.
fn repaired(file: Vec<u8>) -> Vec<u8> {
    let mut repair = Repair { file, left: REPAIRS_MAX };
    repair.footer();
    repair.file
}

struct Repair {
    file: Vec<u8>,
    left: usize,
}

/// Each method stops with `None` at bytes that it cannot follow.
impl Repair {
    fn word(&self, at: usize) -> Option<usize> {
        Some(u32::from_le_bytes(*self.file.get(at..)?.first_chunk()?) as usize)
    }

    fn varint(&self, at: &mut usize) -> Option<usize> {
        let bytes = self.file.get(*at..)?;
        let length = 1 + bytes.iter().take(10).position(|byte| *byte < 0x80)?;
        *at += length;
        Some(bytes[..length].iter().rev().fold(0, |number, byte| number << 7 | usize::from(byte & 0x7f)))
    }

    fn skip_key(&self, at: &mut usize) -> Option<()> {
        let length = self.varint(at)?;
        at.checked_add(length).map(|end| *at = end)
    }

    fn put_crc(&mut self, at: usize, covered: Range<usize>) -> Option<()> {
        let crc = crc32fast::hash(self.file.get(covered)?);
        self.file.get_mut(at..at + 4).map(|bytes| bytes.copy_from_slice(&crc.to_le_bytes()))
    }

    fn footer(&mut self) -> Option<()> {
        let trailer = self.file.len().checked_sub(TRAILER)?;
        let start = trailer.checked_sub(self.word(trailer)?)?;
        self.parts(start + 16, if self.word(trailer + 4)? >= 2 { 6 } else { 2 });
        self.put_crc(trailer + 8, start..trailer + 8)
    }

    fn parts(&mut self, mut at: usize, count: usize) -> Option<()> {
        (0..3).try_for_each(|_| self.varint(&mut at).map(drop))?;
        for _ in 0..count {
            if self.varint(&mut at)? > 0 {
                let (_bytes, levels) = (self.varint(&mut at)?, self.varint(&mut at)?);
                self.handle(&mut at, Some(levels.min(64)), 0)?;
                (0..2).try_for_each(|_| self.skip_key(&mut at))?;
            }
        }
        Some(())
    }

    /// Fixes the checksums of the block handle at `at` and of everything below it. The handle points to a block of `level`, where
    /// 0 is a data block, or with `None` to a value. That is packed if the handle's entry has more bytes before `end`.
    fn handle(&mut self, at: &mut usize, level: Option<usize>, end: usize) -> Option<()> {
        self.left = self.left.checked_sub(1)?;
        let (offset, length) = (self.varint(at)?, self.varint(at)?);
        let bytes = offset..offset.checked_add(length).filter(|end| *end <= self.file.len())?;
        level.filter(|_| *at + 4 >= end).and_then(|level| self.block(bytes.clone(), level));
        *at += 4;
        self.put_crc(*at - 4, bytes)
    }

    fn block(&mut self, bytes: Range<usize>, level: usize) -> Option<()> {
        let count = self.word(bytes.end.checked_sub(4)?)?;
        let offsets = bytes.end.checked_sub(4 * (count + 2))?;
        for entry in 0..count {
            let end = bytes.start + self.word(offsets + 4 * entry + 4)?;
            self.entry(bytes.start + self.word(offsets + 4 * entry)?, level, end);
        }
        Some(())
    }

    fn entry(&mut self, mut at: usize, level: usize, end: usize) -> Option<()> {
        self.skip_key(&mut at)?;
        if level == 0 {
            let (_version, _is_apart) = (self.varint(&mut at)?, self.varint(&mut at).filter(|it| *it == 1)?);
        }
        self.handle(&mut at, level.checked_sub(1), end)
    }
}

/// The result of a read, unless it has reported damage. The disk itself never fails.
fn unless_damaged<T>(result: Result<T, TableError>) -> Option<T> {
    result.inspect_err(|error| assert!(error.is_damage(), "{error}")).ok()
}

/// Makes every kind of read, and compares the results with `parts`, if given. Returns whether the table verifies.
fn read(file: Vec<u8>, parts: Option<&[Records; 2]>) -> bool {
    let (fs, path, length) = (ModelFs::new(1), Path::new("/data/table"), file.len());
    fs.put(path, file);
    let file = fs.open(path, false).expect("it was put there");
    memory::within(HEAP_PER_BYTE * length + CACHE_BYTES + memory::SLACK, "a table", || {
        let Ok(table) = Table::open(file, path, &BlockCache::new(CACHE_BYTES as u64)) else { return false };
        let is_sound = unless_damaged(table.verify().map_err(TableError::from)).is_some();
        for part in [TablePart::Pairs, TablePart::Tombstones] {
            let expected = parts.map(|parts| &parts[part as usize]);
            for direction in [Direction::Ascending, Direction::Descending] {
                let is_whole = unless_damaged(scan(&table, part, direction, expected)).is_some();
                assert!(is_whole || !is_sound || parts.is_none(), "a read fails, and verify finds nothing");
            }
            for (key, record) in expected.into_iter().flatten() {
                let found = unless_damaged(get(&table, part, key));
                assert!(
                    found.is_none_or(|found| found.as_ref() == Some(record)),
                    "another record for {key:?}"
                );
            }
        }
        let merged = MergedTableView::merged(&[table.clone(), table], TombstonePolicy::KeepRecent)
            .expect("two tables");
        unless_damaged(merged.for_each(|| false, |_| Ok(())));
        is_sound
    })
}

/// Checks that a salvage of `file` gives only records of `parts`, and names all others as lost.
fn salvage(file: Vec<u8>, parts: &[Records; 2]) {
    let (fs, dir) = (ModelFs::new(1), Path::new("/data"));
    fs.create_dir_all(dir).expect("a disk without faults");
    fs.put(&dir.join(NAME.to_string()), file);
    let tables = TableDir::new(fs, dir, DiskId([1; 16]), BlockCache::new(0)).salvage_tables(u64::MAX);
    let table = tables.expect("a disk without faults").pop().expect("the table is its directory's own");

    for (part, records) in [TablePart::Pairs, TablePart::Tombstones].into_iter().zip(parts) {
        let mut missing = records.clone();
        for item in table.cursor(part) {
            match item.expect("a disk without faults") {
                SalvagedTableItem::Record { key, value, version } => {
                    assert_eq!(missing.remove(&key[..]), Some((version, value.into())), "{key:?}");
                }
                SalvagedTableItem::Lost(range) => missing.retain(|key, _| !range.may_contain(key)),
            }
        }
        assert!(missing.is_empty(), "lost without a word: {missing:?}");
    }
}

fn get(table: &Table, part: TablePart, key: &[u8]) -> Result<Option<(u64, Vec<u8>)>, TableError> {
    let Some(found) = table.get(part, key, DiskWaitPolicy::Blocking)? else { return Ok(None) };
    Ok(Some((found.version, table.value(&found, DiskWaitPolicy::Blocking)?.into())))
}

/// Scans one part of the table. Each of the first 40 keys is also looked up, and sought by a blocking and a cache-only cursor.
fn scan(
    table: &Table,
    part: TablePart,
    direction: Direction,
    expected: Option<&Records>,
) -> Result<(), TableError> {
    let cursor = |access| TableCursor::new(table.clone(), part, direction, access);
    let (mut walking, mut seeking, mut count) =
        (cursor(DiskWaitPolicy::Blocking), cursor(DiskWaitPolicy::Blocking), 0);
    while walking.key().is_some() {
        let TableRecord { key, value, version, .. } = walking.record()?;
        assert!(
            expected.is_none_or(|all| all.get(key) == Some(&(version, value.into()))),
            "{key:?} is wrong"
        );
        if count < 40 {
            get(table, part, key)?;
            seeking.seek(key)?;
            assert!(expected.is_none() || seeking.key() == Some(key), "a seek misses {key:?}");
            let mut cached = cursor(DiskWaitPolicy::Cached);
            let _may_miss =
                cached.seek(&[key, b"\0"].concat()).and_then(|()| cached.key_and_value_zero_copy());
        }
        count += 1;
        assert!(count <= 256 * table.file_bytes().pow(2), "a scan does not end");
        walking.step()?;
    }
    assert!(expected.is_none_or(|all| all.len() as u64 == count), "a scan has ended after {count} records");
    Ok(())
}
