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

        let levels = self.part_footer(part).map_or(0, |part| part.levels);
        TableSalvageCursor { table: self.clone(), levels, path: root.into_iter().collect() }
    }
}

impl TableSalvageCursor {
    /// Returns the next intact record or lost range, or `None` at the end of the part.
    fn advance(&mut self) -> Result<Option<SalvagedTableItem>, TableError> {
        loop {
            // Take the next entry of the deepest block, or return to its parent if it has no more.
            let table = &self.table;
            let is_index = self.path.len() <= self.levels;
            let Some(open) = self.path.last_mut() else { return Ok(None) };
            let block = &open.block;
            let at = open.next;
            if at == block.count {
                self.path.pop();
                continue;
            }
            open.next += 1;
            let entry = |at| table.require_well_formed(block, block.entry(at));
            let (key, payload) = entry(at).map(|(key, payload)| (block.bytes.slice(key), payload))?;

            // An entry of a data block is a record. If its value is stored elsewhere and is damaged, only this key is
            // lost.
            if !is_index {
                let (version, value) = table.require_well_formed(block, block.record(payload))?;
                let value = match value {
                    BlockValue::Inline(range) => Some(block.bytes.slice(range)),
                    BlockValue::OutOfLine(handle) => none_if_damaged(table.read_bypassing_cache(handle))?,
                };
                return Ok(Some(match value {
                    Some(value) => SalvagedTableItem::Record { key, value, version },
                    None => SalvagedTableItem::Lost { below: next_possible_key(&key), from: key },
                }));
            }

            // An entry of an index block leads to a child, whose keys lie between this entry's key and the next.
            let from = key.max(open.from.clone());
            let below =
                if at + 1 < block.count { block.bytes.slice(entry(at + 1)?.0) } else { open.below.clone() };
            let child = table.require_well_formed(block, block.child(at))?;
            match none_if_damaged(
                table.read_bypassing_cache(child).and_then(|bytes| table.block_of(bytes, child)),
            )? {
                Some(block) => self.path.push(SalvageCursorLevel { block, next: 0, from, below }),
                None => return Ok(Some(SalvagedTableItem::Lost { from, below })),
            }
        }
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
        self.advance().inspect_err(|_| self.path.clear()).transpose()
    }
}
