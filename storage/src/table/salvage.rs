//! What a damaged table still has. The index above a damaged block tells which keys that block may have held.

use bytes::Bytes;

use super::block::{BlockValue, TableBlock};
use super::read::Table;
use super::{TableError, TablePart};

/// A piece of one part of a table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SalvagedTableItem {
    /// An intact record.
    Record {
        /// Its key.
        key: Bytes,
        /// Its value; empty in a tombstone.
        value: Bytes,
        /// The log index of the change.
        version: u64,
    },
    /// Keys of which the table may have had a record. Older tables must not be believed about them.
    Lost {
        /// The lowest.
        from: Bytes,
        /// All are below this.
        below: Bytes,
    },
}

/// The remnants of one part of a table, in key order. It reads past the cache, and ends after an error.
#[derive(Debug)]
pub struct TableSalvageCursor {
    table: Table,
    /// The number of index levels.
    levels: usize,
    /// The blocks from the root down.
    path: Vec<SalvageCursorLevel>,
}

#[derive(Debug)]
struct SalvageCursorLevel {
    block: TableBlock,
    /// The entry that comes next.
    next: usize,
    /// The bounds of the block's keys, as in [`SalvagedTableItem::Lost`].
    from: Bytes,
    below: Bytes,
}

/// The lowest key above `key`.
pub fn next_possible_key(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

impl Table {
    /// See [`TableSalvageCursor`].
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
    fn advance(&mut self) -> Result<Option<SalvagedTableItem>, TableError> {
        loop {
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

/// `None` for damage.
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
