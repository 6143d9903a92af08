//! Iterates over the records of one part of a table, in ascending or descending key order.
//!
//! A table is an immutable sorted file. A *part* of it, such as its pairs or their tombstones, is a tree of index
//! blocks with data blocks as its leaves. An index entry has a *handle*, the location and checksum of a child. A long
//! value is stored *out of line*, outside its data block, and is found by a handle too.
//!
//! A [`TableCursor`] keeps the path from the root to its current data block. At the end of that block, it climbs to the
//! nearest index block that has another entry, and descends again.
//!
//! The first few reads after a seek go through the block cache, which suits short scans. After them, the cursor
//! bypasses the cache, so that a long scan or a merge evicts nothing. It then also reads ahead, fetching many blocks
//! with one call into a buffer, its *window*. A cursor that must not wait for the disk returns
//! [`TableError::NotCached`] at that point instead.
//!
//! With the usual block size, the first four data blocks come through the cache. The fifth fills a window of 40 KiB,
//! and each later window is larger, up to 128 KiB.
//!
//! A block's methods return `None` if its bytes are malformed. `Table::require_well_formed` turns that into an error.

use std::ops::Range;

use bytes::Bytes;

use super::block::{BlockHandle, BlockValue, TableBlock};
use super::cache::BlockKind;
use super::read::Table;
use super::{DiskWaitPolicy, TABLE_BLOCK_BYTES, TableError, TablePart, TableRecord};

/// The number of data blocks and out-of-line values that are read through the block cache after a seek.
const CACHED_READS_AFTER_SEEK: u32 = 4;

/// The maximum size of the read-ahead window. The window grows with each read until it reaches this size.
const READ_AHEAD_BYTES_MAX: usize = 128 << 10;

/// The number of bytes by which the read-ahead window grows with each read.
const READ_AHEAD_GROWTH_BYTES: usize = 2 * TABLE_BLOCK_BYTES;

/// The order in which a cursor visits keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// The lowest key comes first.
    Ascending,
    /// The highest key comes first.
    Descending,
}

impl Direction {
    /// Compares two keys in this direction. `Less` means that `one` is visited first.
    #[inline]
    pub fn order(self, one: &[u8], other: &[u8]) -> std::cmp::Ordering {
        match self {
            Self::Ascending => one.cmp(other),
            Self::Descending => other.cmp(one),
        }
    }
}

/// A position in one part of a table. After an error, the position is undefined.
#[derive(Debug)]
pub struct TableCursor {
    table: Table,
    part: TablePart,
    direction: Direction,
    /// Whether reads may wait for the disk.
    access: DiskWaitPolicy,
    state: TableCursorState,
    /// The index blocks from the root down, each with the number of its entry that leads to `data`.
    path: Vec<(TableBlock, usize)>,
    /// The current data block.
    data: TableBlock,
    /// The number of the current entry in `data`.
    at: usize,
    /// The range of the current key in the bytes of `data`.
    key: Range<usize>,
    /// The log index at which the current record was written.
    version: u64,
    /// The location of the current value: within `data`, or out of line.
    value: BlockValue,
    /// The current value, if it is stored outside its data block and has been read.
    apart: Option<Bytes>,
    /// The number of data blocks and out-of-line values that were read since a seek last descended from the root.
    reads: u32,
    /// The bytes that were read ahead, and their offset in the file. Their checksums have not been verified.
    window: (Vec<u8>, u64),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TableCursorState {
    /// The cursor is at the first record, but has read no block. The table's footer supplies the key, and the block is
    /// read only when more than the key is needed.
    Unread,
    /// The cursor is at entry `at` of its data block.
    AtRecord,
    /// The cursor has passed the last record, or the part is empty.
    Ended,
}

impl TableCursor {
    /// Creates a cursor at the first record in `direction`. Reads nothing from the file.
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

    /// Returns the table that this cursor reads.
    pub fn table(&self) -> &Table {
        &self.table
    }

    /// Returns the current key, or `None` if the cursor has passed the last record.
    #[inline]
    pub fn key(&self) -> Option<&[u8]> {
        match self.state {
            TableCursorState::AtRecord => Some(&self.data.bytes[self.key.clone()]),
            TableCursorState::Unread => self.first_and_last_key().map(|(first, _)| first),
            TableCursorState::Ended => None,
        }
    }

    /// Returns the part's first and last key in the cursor's direction, or `None` if the part is empty.
    fn first_and_last_key(&self) -> Option<(&[u8], &[u8])> {
        let (lowest, highest) = self.table.key_range(self.part)?;
        Some(if self.direction == Direction::Ascending { (lowest, highest) } else { (highest, lowest) })
    }

    /// Returns the version of the current record, which is the log index of its change.
    ///
    /// # Errors
    /// See [`TableError`].
    #[inline]
    pub fn version(&mut self) -> Result<u64, TableError> {
        self.load_first_record()?;
        Ok(self.version)
    }

    /// Returns the length of the current value, without reading a value that is stored outside its block.
    ///
    /// # Errors
    /// See [`TableError`].
    #[inline]
    pub fn value_length(&mut self) -> Result<usize, TableError> {
        self.load_first_record()?;
        Ok(self.value.length())
    }

    /// Returns the current record.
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

    /// Returns the current key and value without copying them. They keep their whole block in memory.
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
        if self.state == TableCursorState::Ended {
            return Ok(());
        }

        match self.next_entry(&self.data, self.at) {
            Some(at) => self.move_to_entry(at),
            None => self.next_block(),
        }
    }

    /// Advances to `key`, or to the first record after it in the cursor's direction. Does nothing if the cursor is
    /// already there or beyond.
    ///
    /// # Errors
    /// See [`TableError`].
    pub fn seek(&mut self, key: &[u8]) -> Result<(), TableError> {
        let Some(current) = self.key() else { return Ok(()) };
        if self.direction.order(current, key).is_ge() {
            return Ok(());
        }

        // The key lies beyond the part's last record.
        if let Some((_, last)) = self.first_and_last_key()
            && self.direction.order(last, key).is_lt()
        {
            self.state = TableCursorState::Ended;
            return Ok(());
        }

        // A short jump ends within the current data block.
        if self.state == TableCursorState::AtRecord
            && let Some(at) = self.data_block_entry_for(key)?
        {
            return self.move_to_entry(at);
        }

        // Search from the root. If the key lies beyond all entries of the block found, the next block has the record.
        self.reads = 0;
        self.path.clear();
        self.descend(self.table.root(self.part).clone(), Some(key))?;
        match self.data_block_entry_for(key)? {
            Some(at) => self.move_to_entry(at),
            None => self.next_block(),
        }
    }

    /// Returns the first entry of the current data block that is at or after `key` in the cursor's direction. Returns
    /// `None` if all entries come before `key`.
    fn data_block_entry_for(&self, key: &[u8]) -> Result<Option<usize>, TableError> {
        match self.direction {
            Direction::Ascending => {
                let lower_keys = self.data.partition_point(|other| other < key);
                let at = self.table.require_well_formed(&self.data, lower_keys)?;
                Ok(if at < self.data.count { Some(at) } else { None })
            }
            Direction::Descending => {
                let keys_up_to = self.data.partition_point(|other| other <= key);
                let end = self.table.require_well_formed(&self.data, keys_up_to)?;
                Ok(end.checked_sub(1))
            }
        }
    }

    /// Returns the entry of `block` that follows entry `at` in the cursor's direction, if there is one.
    #[inline]
    fn next_entry(&self, block: &TableBlock, at: usize) -> Option<usize> {
        match self.direction {
            Direction::Ascending => (at + 1 < block.count).then_some(at + 1),
            Direction::Descending => at.checked_sub(1),
        }
    }

    /// Returns the entry of `block` that comes first in the cursor's direction.
    fn first_entry_of(&self, block: &TableBlock) -> usize {
        if self.direction == Direction::Ascending { 0 } else { block.count - 1 }
    }

    /// Reads the block of the first record, if the cursor has not read any block yet.
    #[inline]
    fn load_first_record(&mut self) -> Result<(), TableError> {
        if self.state != TableCursorState::Unread {
            return Ok(());
        }

        self.path.clear();
        self.descend(self.table.root(self.part).clone(), None)?;
        self.move_to_entry(self.first_entry_of(&self.data))?;

        // The caller may already have seen the footer's key, so the block must agree with it.
        let footer_key = self.first_and_last_key().map(|(first, _)| first);
        if self.key() != footer_key {
            return Err(self.table.damaged(self.data.offset, "the footer names another key"));
        }
        Ok(())
    }

    /// Makes the current value available, reading it if it is stored outside its block.
    #[inline]
    fn read_value(&mut self) -> Result<(), TableError> {
        self.load_first_record()?;
        if let BlockValue::OutOfLine(handle) = self.value
            && self.apart.is_none()
        {
            self.apart = Some(self.fetch(BlockKind::Data, handle)?);
        }
        Ok(())
    }

    /// Decodes entry `at` of the current data block, and makes it the current record.
    #[inline]
    fn move_to_entry(&mut self, at: usize) -> Result<(), TableError> {
        let (key, payload) = self.table.require_well_formed(&self.data, self.data.entry(at))?;
        let (version, value) = self.table.require_well_formed(&self.data, self.data.record(payload))?;

        self.state = TableCursorState::AtRecord;
        self.at = at;
        self.key = key;
        self.version = version;
        self.value = value;
        self.apart = None;
        Ok(())
    }

    /// Moves to the first record of the next data block, or ends the cursor if there is no such block.
    fn next_block(&mut self) -> Result<(), TableError> {
        self.state = TableCursorState::Ended;
        let previous_offset = self.data.offset;

        // Climb to the nearest index block that has another child, and descend into that child.
        let (index, next) = loop {
            let Some((index, at)) = self.path.pop() else { return Ok(()) };
            if let Some(next) = self.next_entry(&index, at) {
                break (index, next);
            }
        };
        self.descend_through(index, next, None)?;

        // Data blocks are stored in key order. Enforcing that keeps a malformed file from leading the cursor through
        // a block twice.
        let has_advanced = match self.direction {
            Direction::Ascending => self.data.offset > previous_offset,
            Direction::Descending => self.data.offset < previous_offset,
        };
        if !has_advanced {
            return Err(self.table.damaged(self.data.offset, "the blocks are out of order"));
        }

        self.move_to_entry(self.first_entry_of(&self.data))
    }

    /// Descends from `index` to the data block that would hold `key`. Without a key, descends to the first data block
    /// in the cursor's direction.
    fn descend(&mut self, index: TableBlock, key: Option<&[u8]>) -> Result<(), TableError> {
        let at = match key {
            Some(key) => self.table.require_well_formed(&index, index.child_for(key))?,
            None => self.first_entry_of(&index),
        };
        self.descend_through(index, at, key)
    }

    /// Follows entry `at` of `index`, and continues down as [`descend`](Self::descend) does.
    fn descend_through(
        &mut self,
        index: TableBlock,
        at: usize,
        key: Option<&[u8]>,
    ) -> Result<(), TableError> {
        let handle = self.table.require_well_formed(&index, index.child(at))?;
        self.path.push((index, at));

        let is_index = self.path.len() < self.table.index_levels(self.part);
        let kind = if is_index { BlockKind::Index } else { BlockKind::Data };
        let bytes = self.fetch(kind, handle)?;
        let block = self.table.block_of(bytes, handle)?;
        if is_index {
            return self.descend(block, key);
        }

        // The old key and value are ranges of the previous block, and may be out of bounds in this one.
        self.data = block;
        self.key = 0..0;
        self.value = BlockValue::Inline(0..0);
        Ok(())
    }

    /// Returns the checked content that `handle` points to, from the cache, the window or the file.
    fn fetch(&mut self, kind: BlockKind, handle: BlockHandle) -> Result<Bytes, TableError> {
        if kind == BlockKind::Data {
            self.reads = self.reads.saturating_add(1);
        }
        if self.reads <= CACHED_READS_AFTER_SEEK {
            return self.table.read_through_cache(kind, handle, self.access);
        }

        // This is a long scan. It bypasses the cache, and so must be allowed to wait for the disk.
        if self.access != DiskWaitPolicy::Blocking {
            return Err(TableError::NotCached);
        }
        if kind == BlockKind::Data
            && let Some(bytes) = self.read_ahead(handle)
        {
            return Ok(bytes);
        }

        // Read the block alone. If the window has failed, only this read tells whether this block is the damaged one.
        self.table.read_bypassing_cache(handle)
    }

    /// Returns the checked content that `handle` points to, from the window. Moves the window there if necessary.
    /// Returns `None` if the content is too long for the window, cannot be read, or is damaged.
    fn read_ahead(&mut self, handle: BlockHandle) -> Option<Bytes> {
        let (window, start) = &mut self.window;
        let is_in_window = *start <= handle.offset && handle.end() <= *start + window.len() as u64;

        if !is_in_window {
            // Reading ahead pays only if the window holds the content at least twice.
            let wanted = (self.reads as usize).saturating_mul(READ_AHEAD_GROWTH_BYTES);
            let length = wanted.min(READ_AHEAD_BYTES_MAX) as u64;
            if u64::from(handle.length) > length / 2 {
                return None;
            }

            // Place the window so that it extends in the direction of the scan.
            *start = match self.direction {
                Direction::Ascending => handle.offset,
                Direction::Descending => handle.end().saturating_sub(length),
            };
            let left_in_file = self.table.file_bytes().saturating_sub(*start);
            window.resize(length.min(left_in_file) as usize, 0);

            let is_read = self.table.read_unchecked(window, *start);
            if !is_read {
                window.clear();
            }
        }

        let position = (handle.offset - *start) as usize;
        let stored = window.get(position..)?.get(..handle.length as usize)?;
        self.table.checked_content(stored, handle)
    }
}
