//! Reads the intact records of a damaged table, for restoring a map when no sound copy is left.
//!
//! An ordinary cursor stops at the first damaged block. A [`TableSalvageCursor`] walks the index tree depth first, and
//! continues after such a block. The index entries around the damaged block bound the keys that it may have held, so
//! the cursor reports that range as lost.

use bytes::Bytes;

use super::block::{BlockValue, TableBlock};
use super::read::Table;
use super::{TableError, TablePart};

/// What a [`TableSalvageCursor`] finds next: an intact record, or a range of keys that is lost.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SalvagedTableItem {
    /// An intact record.
    Record {
        /// The record's key.
        key: Bytes,
        /// The record's value, which is empty in a tombstone.
        value: Bytes,
        /// The log index at which the key was written or removed.
        version: u64,
    },
    /// A range of keys in which the table may have had records. What older tables hold for these keys may be out of
    /// date.
    Lost {
        /// The inclusive lower bound of the range.
        from: Bytes,
        /// The exclusive upper bound of the range.
        below: Bytes,
    },
}

/// An iterator over the intact records and the lost ranges of one part of a table, in key order. It bypasses the block
/// cache, and ends after its first error.
#[derive(Debug)]
pub struct TableSalvageCursor {
    table: Table,
    /// The number of index levels. The block that follows this many blocks in `path` is a data block.
    levels: usize,
    /// The blocks that are being visited, from the root down. Empty once the cursor has ended.
    path: Vec<SalvageCursorLevel>,
}

/// The progress through one block on the cursor's path.
#[derive(Debug)]
struct SalvageCursorLevel {
    block: TableBlock,
    /// The number of the entry to visit next.
    next: usize,
    /// The inclusive lower bound of the keys in or below this block.
    from: Bytes,
    /// The exclusive upper bound of the keys in or below this block.
    below: Bytes,
}

/// Returns the lowest key that sorts after `key`, which is `key` followed by a zero byte.
pub fn next_possible_key(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

impl Table {
    /// Returns an iterator over what can still be read of `part`. See [`TableSalvageCursor`].
    pub fn salvage_cursor(&self, part: TablePart) -> TableSalvageCursor {
        let root = self.key_range(part).map(|(first, last)| SalvageCursorLevel {
            block: self.root(part).clone(),
            next: 0,
            from: first.clone(),
            below: next_possible_key(last),
        });

        let levels = self.index_levels(part);
        TableSalvageCursor { table: self.clone(), levels, path: root.into_iter().collect() }
    }
}

impl TableSalvageCursor {
    /// Returns the next intact record or lost range, or `None` at the end of the part.
    fn advance(&mut self) -> Result<Option<SalvagedTableItem>, TableError> {
        loop {
            // Take the next entry of the deepest block, or return to its parent if it has no more.
            let is_data_block = self.path.len() > self.levels;
            let Some(level) = self.path.last_mut() else { return Ok(None) };
            let at = level.next;
            if at == level.block.count {
                self.path.pop();
                continue;
            }
            level.next += 1;

            if is_data_block {
                return level.salvage_record(&self.table, at).map(Some);
            }

            // Descend into the child, or report its keys as lost.
            let (from, below) = level.child_bounds(&self.table, at)?;
            let Some(block) = level.read_child(&self.table, at)? else {
                return Ok(Some(SalvagedTableItem::Lost { from, below }));
            };
            self.path.push(SalvageCursorLevel { block, next: 0, from, below });
        }
    }
}

impl SalvageCursorLevel {
    /// Returns the record in entry `at` of this data block. If its value is stored outside the block and is damaged,
    /// reports this one key as lost.
    fn salvage_record(&self, table: &Table, at: usize) -> Result<SalvagedTableItem, TableError> {
        let block = &self.block;
        let (key, payload) = table.require_well_formed(block, block.entry(at))?;
        let key = block.bytes.slice(key);
        let (version, value) = table.require_well_formed(block, block.record(payload))?;

        let value = match value {
            BlockValue::Inline(range) => Some(block.bytes.slice(range)),
            BlockValue::OutOfLine(handle) => none_if_damaged(table.read_bypassing_cache(handle))?,
        };
        match value {
            Some(value) => Ok(SalvagedTableItem::Record { key, value, version }),
            None => Ok(SalvagedTableItem::Lost { below: next_possible_key(&key), from: key }),
        }
    }

    /// Returns the inclusive lower bound and the exclusive upper bound of the keys below entry `at` of this index
    /// block. They are the keys of this entry and of the next one, within the bounds of the block itself.
    fn child_bounds(&self, table: &Table, at: usize) -> Result<(Bytes, Bytes), TableError> {
        let from = self.key_at(table, at)?.max(self.from.clone());
        let is_last = at + 1 == self.block.count;
        let below = if is_last { self.below.clone() } else { self.key_at(table, at + 1)? };
        Ok((from, below))
    }

    /// Returns the key of entry `at` of this block.
    fn key_at(&self, table: &Table, at: usize) -> Result<Bytes, TableError> {
        let (key, _) = table.require_well_formed(&self.block, self.block.entry(at))?;
        Ok(self.block.bytes.slice(key))
    }

    /// Reads the child that entry `at` of this index block points to. Returns `None` if the child is damaged.
    fn read_child(&self, table: &Table, at: usize) -> Result<Option<TableBlock>, TableError> {
        let handle = table.require_well_formed(&self.block, self.block.child(at))?;
        let child = table.read_bypassing_cache(handle).and_then(|bytes| table.block_of(bytes, handle));
        none_if_damaged(child)
    }
}

/// Turns an error that reports damage into `None`, and passes on all other results.
fn none_if_damaged<T>(read: Result<T, TableError>) -> Result<Option<T>, TableError> {
    match read {
        Err(error) if error.is_damage() => Ok(None),
        read => read.map(Some),
    }
}

impl Iterator for TableSalvageCursor {
    type Item = Result<SalvagedTableItem, TableError>;

    fn next(&mut self) -> Option<Self::Item> {
        let item = self.advance();
        if item.is_err() {
            self.path.clear();
        }
        item.transpose()
    }
}
