//! Walks the index of one part of a damaged table depth first, and continues after a block that is lost.
//!
//! The intact records around a lost block bound the keys that it may have held. The Bloom filter of its index block
//! rules out nearly all other keys between those bounds.

use std::vec;

use bytes::Bytes;

use super::{are_intact, next_possible_key, none_if_damaged, search, walk};
use crate::mend::ByteFix;
use crate::table::block::{BlockHandle, BlockValue, TableBlock, bloom_hash};
use crate::table::{Table, TableError, TableFormat, TableName, TablePart};

/// What a [`TableSalvageCursor`] finds next.
#[derive(Clone, Debug)]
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
    /// Records that cannot be read.
    Lost(LostRecords),
}

/// A range of keys in which a table may have had records.
#[derive(Clone, Debug)]
pub struct LostRecords {
    /// The inclusive lower bound of the range.
    pub from: Bytes,
    /// The exclusive upper bound of the range, or `None` if it has no end.
    pub below: Option<Bytes>,
    /// An intact index block whose Bloom filter has all lost keys.
    filter: Option<TableBlock>,
}

impl LostRecords {
    /// Returns the range in which any key may be lost.
    pub fn between(from: Bytes, below: Option<Bytes>) -> Self {
        Self { from, below, filter: None }
    }

    /// Returns whether the range ends at or before `key`.
    pub fn ends_by(&self, key: &[u8]) -> bool {
        self.below.as_ref().is_some_and(|below| **below <= *key)
    }

    /// Returns whether `key` may be among the lost records.
    pub fn may_contain(&self, key: &[u8]) -> bool {
        let passes = |index: &TableBlock| index.bloom_filter_may_contain(bloom_hash(key)) != Some(false);
        *self.from <= *key && !self.ends_by(key) && self.filter.as_ref().is_none_or(passes)
    }
}

/// An iterator over the intact records and the lost ranges of one part of a table, in key order. It bypasses the block
/// cache, and ends after its first error.
#[derive(Debug)]
pub struct TableSalvageCursor {
    table: Table,
    part: TablePart,
    /// The offset at which the last data block ends that the cursor has visited, intact or not.
    visited_end: u64,
    /// The unvisited blocks of each level, from the root down.
    path: Vec<Level>,
    /// The unvisited records of the current data block.
    records: vec::IntoIter<BlockRecord>,
    /// The lowest key that the cursor has not passed.
    from: Bytes,
    /// The exclusive upper bound of the part's keys, if it is known.
    below: Option<Bytes>,
    /// The blocks that were lost since the last record. The next intact block ends their range.
    lost: Option<LostRecords>,
}

/// The unvisited children of one index block.
#[derive(Debug)]
struct Level {
    /// `None` stands for children whose handles are lost.
    children: vec::IntoIter<Option<BlockHandle>>,
    /// The number of index levels from the children down, which is 0 for data blocks.
    height: usize,
    /// The index block, if it is intact and of the lowest level.
    filter: Option<TableBlock>,
}

#[derive(Debug)]
struct BlockRecord {
    key: Bytes,
    version: u64,
    /// The value, or the handle of one that is stored out of line.
    value: Result<Bytes, BlockHandle>,
}

impl TableSalvageCursor {
    /// Begins at the root that the table's footer has for `part`.
    pub(super) fn from_root(table: Table, part: TablePart) -> Self {
        let footer = table.part_footer(part).cloned();
        let mut cursor = Self::from_found(table, part, Vec::new());
        if let Some(footer) = footer {
            let children = vec![Some(footer.root)].into_iter();
            cursor.path = vec![Level { children, height: footer.levels, filter: None }];
            cursor.below = Some(next_possible_key(&footer.last_key));
            cursor.from = footer.first_key;
        }
        cursor
    }

    /// Begins at the blocks that were found without a footer: data blocks, or the lowest index blocks of an older table.
    pub(super) fn from_found(table: Table, part: TablePart, found: Vec<Option<BlockHandle>>) -> Self {
        let height = usize::from(table.format() < TableFormat::Third);
        let path = vec![Level { children: found.into_iter(), height, filter: None }];
        let records = Vec::new().into_iter();
        Self { table, part, visited_end: 0, path, records, from: Bytes::new(), below: None, lost: None }
    }

    /// Returns the next intact record or lost range, or `None` at the end of the part.
    fn advance(&mut self) -> Result<Option<SalvagedTableItem>, TableError> {
        loop {
            if let Some(record) = self.records.next() {
                return self.read_value(record).map(Some);
            }

            let has_block = self.enter_next_data_block()?;
            let below = self.records.as_slice().first().map(|next| next.key.clone()).or(self.below.clone());
            if let Some(lost) = self.lost.take().map(|lost| LostRecords { below, ..lost })
                && !lost.ends_by(&lost.from)
            {
                return Ok(Some(SalvagedTableItem::Lost(lost)));
            }
            if !has_block {
                return Ok(None);
            }
        }
    }

    /// Completes a record. If its value lies out of line and is damaged, reports this one key as lost.
    fn read_value(
        &self,
        BlockRecord { key, version, value }: BlockRecord,
    ) -> Result<SalvagedTableItem, TableError> {
        Ok(match none_if_damaged(value.or_else(|handle| self.table.read_bypassing_cache(handle)))? {
            Some(value) => SalvagedTableItem::Record { key, value, version },
            None => {
                let below = Some(next_possible_key(&key));
                SalvagedTableItem::Lost(LostRecords::between(key, below))
            }
        })
    }

    /// Loads the records of the next intact data block, and notes the lost blocks on the way. Returns `false` at the
    /// end of the part.
    fn enter_next_data_block(&mut self) -> Result<bool, TableError> {
        while let Some(level) = self.path.last_mut() {
            let height = level.height;
            match level.children.next() {
                None => _ = self.path.pop(),
                Some(None) => self.note_lost_block(),
                Some(Some(handle)) if height > 0 => self.path.push(self.read_index(handle, height - 1)?),
                Some(Some(handle)) => {
                    self.visited_end = handle.end();
                    let records = self.read_block(handle)?.and_then(|block| self.decode_records(&block));
                    let Some(last) = records.as_ref().and_then(|records| records.last()) else {
                        self.note_lost_block();
                        continue;
                    };

                    self.from = next_possible_key(&last.key);
                    self.records = records.unwrap_or_default().into_iter();
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// Adds a child of the current level to the lost range. No filter covers the children of two index blocks.
    fn note_lost_block(&mut self) {
        let filter = self.path.last().and_then(|level| level.filter.clone());
        let offset_of = |filter: &Option<TableBlock>| filter.as_ref().map(|index| index.offset);
        match &mut self.lost {
            None => self.lost = Some(LostRecords { from: self.from.clone(), below: None, filter }),
            Some(lost) if offset_of(&lost.filter) != offset_of(&filter) => lost.filter = None,
            Some(_) => {}
        }
    }

    /// Returns the block that `handle` points to, or `None` if it is damaged.
    fn read_block(&self, handle: BlockHandle) -> Result<Option<TableBlock>, TableError> {
        let table = &self.table;
        none_if_damaged(table.read_bypassing_cache(handle).and_then(|bytes| table.block_of(bytes, handle)))
    }

    /// Returns the records of a data block, or `None` if they cannot belong at this place of this table.
    fn decode_records(&self, block: &TableBlock) -> Option<Vec<BlockRecord>> {
        let TableName { after, through } = self.table.name();
        let decode = |at| {
            let (key, payload) = block.entry(at)?;
            let (version, value) = block.record(payload)?;
            let value = match value {
                BlockValue::Inline(range) => Ok(block.bytes.slice(range)),
                BlockValue::OutOfLine(handle) => Err(handle),
            };
            (after < version && version <= through).then(|| BlockRecord {
                key: block.bytes.slice(key),
                version,
                value,
            })
        };

        let records: Vec<_> = (0..block.count).map(decode).collect::<Option<_>>()?;
        let is_in_order =
            records.first()?.key >= self.from && records.is_sorted_by(|one, next| one.key < next.key);
        is_in_order.then_some(records)
    }

    /// Finds the children of the index block at `handle`, which have `height` index levels.
    fn read_index(&self, handle: BlockHandle, height: usize) -> Result<Level, TableError> {
        let children_of = |index: &TableBlock| Vec::from_iter((0..index.count).map(|at| index.child(at)));
        let level = |children: Vec<_>, filter| Level { children: children.into_iter(), height, filter };
        if let Some(index) = self.read_block(handle)? {
            return Ok(level(children_of(&index), (height == 0).then_some(index)));
        }

        // The data blocks below an index block lie between those of the part's earlier ones and the block itself.
        if self.table.format() == TableFormat::Third {
            let blocks = walk::blocks_in(&self.table, self.part, self.visited_end..handle.offset)?;
            return Ok(Level { height: 0, ..level(blocks, None) });
        }

        let stored = self.table.read_with_zeros_for_lost_sectors(handle.offset..handle.end())?;
        for fix in ByteFix::in_covered(handle.offset..handle.end(), crc32fast::hash(&stored) ^ handle.crc) {
            let mut mended = stored.clone();
            fix.apply(&mut mended, handle.offset);

            // The children confirm every handle, but nothing confirms the Bloom filter.
            let index = TableBlock::new(mended.into(), handle.offset).filter(TableBlock::begins_with_entry);
            if let Some(children) = index.as_ref().map(children_of)
                && !children.contains(&None)
                && are_intact(&self.table, children.iter().flatten().copied())?
            {
                return Ok(level(children, None));
            }
        }

        Ok(level(search::find_children(&self.table, &stored, handle.offset)?, None))
    }
}

impl Iterator for TableSalvageCursor {
    type Item = Result<SalvagedTableItem, TableError>;

    fn next(&mut self) -> Option<Self::Item> {
        let item = self.advance();
        if item.is_err() {
            *self = Self::from_found(self.table.clone(), self.part, Vec::new());
        }
        item.transpose()
    }
}
