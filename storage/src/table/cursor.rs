//! The records of one part of a table, in order. A cursor that has read a few blocks in a row reads ahead, and past the cache: a
//! scan or a merge evicts nothing.

use std::ops::Range;

use bytes::Bytes;

use super::block::{BlockHandle, BlockValue, TableBlock};
use super::cache::BlockKind;
use super::read::Table;
use super::{DiskWaitPolicy, TABLE_BLOCK_BYTES, TableError, TablePart, TableRecord};

/// The reads after a seek that go through the cache.
const CACHED_READS_AFTER_SEEK: u32 = 4;
/// Each further read fetches more, up to this many bytes.
const READ_AHEAD_BYTES_MAX: usize = 128 << 10;

/// The order of keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// The lowest key comes first.
    Ascending,
    /// The highest key comes first.
    Descending,
}

impl Direction {
    /// Compares two keys by which comes first.
    #[inline]
    pub fn order(self, one: &[u8], other: &[u8]) -> std::cmp::Ordering {
        match self {
            Self::Ascending => one.cmp(other),
            Self::Descending => other.cmp(one),
        }
    }
}

/// A position in one part of a table. After an error it is at no defined record.
#[derive(Debug)]
pub struct TableCursor {
    table: Table,
    part: TablePart,
    direction: Direction,
    access: DiskWaitPolicy,
    state: TableCursorState,
    /// The index blocks from the root down, each with the entry that leads to `data`.
    path: Vec<(TableBlock, usize)>,
    data: TableBlock,
    /// The current entry of `data`, and what it holds.
    at: usize,
    key: Range<usize>,
    version: u64,
    value: BlockValue,
    /// The current value, if it lies apart and was read.
    apart: Option<Bytes>,
    /// Data blocks and values that were read since the last seek.
    reads: u32,
    /// Bytes that were read ahead, and their offset. They are not checked yet.
    window: (Vec<u8>, u64),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TableCursorState {
    /// At the first record, whose key the footer has: no block is read until more than that is needed.
    Unread,
    AtRecord,
    Ended,
}

impl TableCursor {
    /// A cursor at the first record in this direction.
    pub fn new(table: Table, part: TablePart, direction: Direction, access: DiskWaitPolicy) -> Self {
        let state = if table.part_footer(part).is_some() {
            TableCursorState::Unread
        } else {
            TableCursorState::Ended
        };
        Self {
            table,
            part,
            direction,
            access,
            state,
            path: Vec::new(),
            data: TableBlock::default(),
            at: 0,
            key: 0..0,
            version: 0,
            value: BlockValue::Inline(0..0),
            apart: None,
            reads: 0,
            window: (Vec::new(), 0),
        }
    }

    /// The table that it reads.
    pub fn table(&self) -> &Table {
        &self.table
    }

    /// The current key; `None` after the last record.
    #[inline]
    pub fn key(&self) -> Option<&[u8]> {
        match self.state {
            TableCursorState::AtRecord => Some(&self.data.bytes[self.key.clone()]),
            TableCursorState::Unread => self.key_range_of().map(|(first, _)| first),
            TableCursorState::Ended => None,
        }
    }

    /// The first and the last key in this direction.
    fn key_range_of(&self) -> Option<(&[u8], &[u8])> {
        let (lowest, highest) = self.table.key_range(self.part)?;
        Some(if self.direction == Direction::Ascending { (lowest, highest) } else { (highest, lowest) })
    }

    /// The version of the current record.
    ///
    /// # Errors
    /// See [`TableError`].
    #[inline]
    pub fn version(&mut self) -> Result<u64, TableError> {
        self.load_first_record().map(|()| self.version)
    }

    /// The length of the current value, which is known without reading it.
    ///
    /// # Errors
    /// See [`TableError`].
    #[inline]
    pub fn value_length(&mut self) -> Result<usize, TableError> {
        self.load_first_record().map(|()| self.value.length())
    }

    /// The current record.
    ///
    /// # Errors
    /// See [`TableError`].
    #[inline]
    pub fn record(&mut self) -> Result<TableRecord<'_>, TableError> {
        self.read_value()?;
        let value = match &self.value {
            BlockValue::Inline(range) => &self.data.bytes[range.clone()],
            BlockValue::OutOfLine(_) => self.apart.as_deref().unwrap_or_default(),
        };
        Ok(TableRecord {
            part: self.part,
            key: &self.data.bytes[self.key.clone()],
            value,
            version: self.version,
        })
    }

    /// The current key and value, which share the memory of their block.
    ///
    /// # Errors
    /// See [`TableError`].
    #[inline]
    pub fn key_and_value_zero_copy(&mut self) -> Result<(Bytes, Bytes), TableError> {
        self.read_value()?;
        let value = match &self.value {
            BlockValue::Inline(range) => self.data.bytes.slice(range.clone()),
            BlockValue::OutOfLine(_) => self.apart.clone().unwrap_or_default(),
        };
        Ok((self.data.bytes.slice(self.key.clone()), value))
    }

    /// Moves to the next record.
    ///
    /// # Errors
    /// See [`TableError`].
    #[inline]
    pub fn step(&mut self) -> Result<(), TableError> {
        self.load_first_record()?;
        match self.next_entry(&self.data, self.at) {
            _ if self.state == TableCursorState::Ended => Ok(()),
            Some(at) => self.move_to_entry(at),
            None => self.next_block(),
        }
    }

    /// Moves forward to `key`, or to the first record after it. A cursor that is there or beyond stays.
    ///
    /// # Errors
    /// See [`TableError`].
    pub fn seek(&mut self, key: &[u8]) -> Result<(), TableError> {
        if self.key().is_none_or(|current| self.direction.order(current, key).is_ge()) {
            return Ok(());
        }
        if self.key_range_of().is_some_and(|(_, last)| self.direction.order(last, key).is_lt()) {
            self.state = TableCursorState::Ended;
            return Ok(());
        }
        if self.state == TableCursorState::AtRecord
            && let Some(at) = self.data_block_entry_for(key)?
        {
            return self.move_to_entry(at);
        }
        self.reads = 0;
        self.path.clear();
        self.descend(self.table.root(self.part).clone(), Some(key))?;
        match self.data_block_entry_for(key)? {
            Some(at) => self.move_to_entry(at),
            None => self.next_block(),
        }
    }

    /// The first entry of the data block that does not come before `key`.
    fn data_block_entry_for(&self, key: &[u8]) -> Result<Option<usize>, TableError> {
        let found = match self.direction {
            Direction::Ascending => {
                self.data.partition_point(|other| other < key).map(|at| (at < self.data.count).then_some(at))
            }
            Direction::Descending => {
                self.data.partition_point(|other| other <= key).map(|at| at.checked_sub(1))
            }
        };
        self.table.require_well_formed(&self.data, found)
    }

    #[inline]
    fn next_entry(&self, block: &TableBlock, at: usize) -> Option<usize> {
        match self.direction {
            Direction::Ascending => Some(at + 1).filter(|next| *next < block.count),
            Direction::Descending => at.checked_sub(1),
        }
    }

    fn first_entry_of(&self, block: &TableBlock) -> usize {
        if self.direction == Direction::Ascending { 0 } else { block.count - 1 }
    }

    #[inline]
    fn load_first_record(&mut self) -> Result<(), TableError> {
        if self.state != TableCursorState::Unread {
            return Ok(());
        }
        self.path.clear();
        self.descend(self.table.root(self.part).clone(), None)?;
        self.move_to_entry(self.first_entry_of(&self.data))?;
        match self.key() == self.key_range_of().map(|(first, _)| first) {
            true => Ok(()),
            false => Err(self.table.damaged(self.data.offset, "the footer names another key")),
        }
    }

    #[inline]
    fn read_value(&mut self) -> Result<(), TableError> {
        self.load_first_record()?;
        if let (BlockValue::OutOfLine(handle), None) = (&self.value, &self.apart) {
            self.apart = Some(self.fetch(BlockKind::Data, *handle)?);
        }
        Ok(())
    }

    #[inline]
    fn move_to_entry(&mut self, at: usize) -> Result<(), TableError> {
        let entry = self.data.entry(at).and_then(|(key, payload)| Some((key, self.data.record(payload)?)));
        (self.key, (self.version, self.value)) = self.table.require_well_formed(&self.data, entry)?;
        self.state = TableCursorState::AtRecord;
        self.at = at;
        self.apart = None;
        Ok(())
    }

    fn next_block(&mut self) -> Result<(), TableError> {
        self.state = TableCursorState::Ended;
        let before = self.data.offset;
        while let Some((index, at)) = self.path.pop() {
            if let Some(next) = self.next_entry(&index, at) {
                self.descend_through(index, next, None)?;
                // Blocks lie in key order, so no file can lead a cursor through one of them twice.
                if self.data.offset == before
                    || (self.data.offset > before) != (self.direction == Direction::Ascending)
                {
                    return Err(self.table.damaged(self.data.offset, "the blocks are out of order"));
                }
                return self.move_to_entry(self.first_entry_of(&self.data));
            }
        }
        Ok(())
    }

    /// Goes from an index block down to the data block that would hold `key`, or to its first one.
    fn descend(&mut self, index: TableBlock, key: Option<&[u8]>) -> Result<(), TableError> {
        let at = match key {
            Some(key) => self.table.require_well_formed(&index, index.child_for(key))?,
            None => self.first_entry_of(&index),
        };
        self.descend_through(index, at, key)
    }

    fn descend_through(
        &mut self,
        index: TableBlock,
        at: usize,
        key: Option<&[u8]>,
    ) -> Result<(), TableError> {
        let handle = self.table.require_well_formed(&index, index.child(at))?;
        self.path.push((index, at));
        let is_index = self.table.part_footer(self.part).is_some_and(|part| self.path.len() < part.levels);
        let bytes = self.fetch(if is_index { BlockKind::Index } else { BlockKind::Data }, handle)?;
        let block = self.table.block_of(bytes, handle)?;
        if is_index {
            return self.descend(block, key);
        }
        self.data = block;
        self.key = 0..0;
        self.value = BlockValue::Inline(0..0);
        Ok(())
    }

    fn fetch(&mut self, kind: BlockKind, handle: BlockHandle) -> Result<Bytes, TableError> {
        self.reads = self.reads.saturating_add((kind == BlockKind::Data).into());
        match (self.access, kind) {
            _ if self.reads <= CACHED_READS_AFTER_SEEK => {
                self.table.read_through_cache(kind, handle, self.access)
            }
            (DiskWaitPolicy::Cached | DiskWaitPolicy::PageCached | DiskWaitPolicy::Announcing, _) => {
                Err(TableError::NotCached)
            }
            (DiskWaitPolicy::Blocking, BlockKind::Index) => self.table.read_bypassing_cache(handle),
            // Only a read of the block alone tells whether it is the block that is damaged.
            (DiskWaitPolicy::Blocking, BlockKind::Data) => {
                self.read_ahead(handle).map_or_else(|| self.table.read_bypassing_cache(handle), Ok)
            }
        }
    }

    /// The checked bytes of a handle from the window, which is moved there if necessary.
    fn read_ahead(&mut self, handle: BlockHandle) -> Option<Bytes> {
        let (window, start) = &mut self.window;
        if handle.offset < *start || handle.end() > *start + window.len() as u64 {
            let length =
                (self.reads as usize).saturating_mul(2 * TABLE_BLOCK_BYTES).min(READ_AHEAD_BYTES_MAX) as u64;
            if u64::from(handle.length) > length / 2 {
                return None;
            }
            *start = match self.direction {
                Direction::Ascending => handle.offset,
                Direction::Descending => handle.end().saturating_sub(length),
            };
            window.resize(length.min(self.table.file_bytes().saturating_sub(*start)) as usize, 0);
            if !self.table.read_unchecked(window, *start) {
                window.clear();
            }
        }
        let bytes = window.get((handle.offset - *start) as usize..)?.get(..handle.length as usize)?;
        self.table.checked_content(bytes, handle)
    }
}
