//! Checks a range of a table's file against its checksums, bypassing all caches.
//!
//! Ordinary reads check only the blocks that they need, so damage in rarely read blocks could go unnoticed. A *scrub*
//! finds it by reading every table from the disk in the background, one byte range at a time. This module performs one
//! such step.
//!
//! A block's checksum is stored in its parent index block, so a step must descend from the roots. A table is written in
//! one pass, which places all descendants of a block before that block in the file, and after the block's previous
//! sibling. A step can therefore tell which subtrees overlap its range, and needs no state from earlier steps.
//!
//! For example, a file has the data blocks A and B, their index block X, the data blocks C and D, their index block Y,
//! and the root, in this order. X's subtree ends with X, and Y's lies between the ends of X and Y. A step whose range
//! holds only C reads the root, Y and C.
//!
//! A table has one such tree for each *part*, such as its pairs. A *handle* is the location and checksum of a block.

use std::ops::Range;

use bytes::Bytes;

use super::block::{BlockHandle, BlockValue, TableBlock};
use super::read::Table;
use super::{TableError, TablePart};

/// One step of a scrub.
struct TableRangeScrubber<'a> {
    table: &'a Table,
    /// The byte range of the file to check.
    range: Range<u64>,
    /// The unchecked bytes of `range`. Empty if they could not be read with a single call.
    window: Vec<u8>,
}

impl Table {
    /// Checks both ends of the file, the blocks and values that begin in `range`, and the index blocks above them.
    /// Calls for adjacent ranges thus check every byte. A call needs as much memory as `range` is long, and does not
    /// use the block cache.
    ///
    /// # Errors
    /// The first damage found, or a failed read.
    pub fn scrub(&self, range: Range<u64>) -> Result<(), TableError> {
        let range = range.start.min(self.file_bytes())..range.end.min(self.file_bytes());

        // Read the range from the disk itself, since the page cache may hold an intact copy of damaged bytes.
        self.evict_from_page_cache(range.clone());
        let mut window = vec![0; range.end.saturating_sub(range.start) as usize];
        let is_read = self.read_unchecked(&mut window, range.start);
        if !is_read {
            window.clear();
        }

        self.check_header_and_footer()?;

        let scrubber = TableRangeScrubber { table: self, range, window };
        for part in TablePart::ALL {
            if let Some(footer) = self.part_footer(part) {
                scrubber.check_subtree(footer.root, footer.levels, 0)?;
            }
        }
        Ok(())
    }
}

impl TableRangeScrubber<'_> {
    /// Checks the block at `handle`, and those of its descendants that overlap the range. `levels` is the number of
    /// levels below the block, and so 0 for a data block. No descendant may begin before the file offset `start`.
    fn check_subtree(&self, handle: BlockHandle, levels: usize, mut start: u64) -> Result<(), TableError> {
        let block = self.table.block_of(self.read(handle)?, handle)?;
        if levels == 0 {
            return self.check_out_of_line_values(&block);
        }

        for at in 0..block.count {
            // The remaining children lie wholly beyond the range.
            if start >= self.range.end {
                break;
            }

            // The child's subtree lies between `start` and the child's end.
            let child = block.child(at).filter(|child| child.offset >= start);
            let child = self.table.require_well_formed(&block, child)?;
            if child.end() > self.range.start {
                self.check_subtree(child, levels - 1, start)?;
            }
            start = child.end();
        }
        Ok(())
    }

    /// Checks the values of a data block that are stored outside the block, if they begin in the range.
    fn check_out_of_line_values(&self, block: &TableBlock) -> Result<(), TableError> {
        for at in 0..block.count {
            let (_, payload) = self.table.require_well_formed(block, block.entry(at))?;
            let (_, value) = self.table.require_well_formed(block, block.record(payload))?;

            if let BlockValue::OutOfLine(handle) = value
                && self.range.contains(&handle.offset)
            {
                self.read(handle)?;
            }
        }
        Ok(())
    }

    /// Returns the checked content that `handle` points to, from the window if possible. Otherwise reads the content
    /// alone, because only that read tells whether this block is the damaged one.
    fn read(&self, handle: BlockHandle) -> Result<Bytes, TableError> {
        match self.read_from_window(handle) {
            Some(bytes) => Ok(bytes),
            None => self.table.read_bypassing_cache(handle),
        }
    }

    /// Returns the checked content that `handle` points to, or `None` if it is outside the window or damaged.
    fn read_from_window(&self, handle: BlockHandle) -> Option<Bytes> {
        let position = usize::try_from(handle.offset.checked_sub(self.range.start)?).ok()?;
        let stored = self.window.get(position..)?.get(..handle.length as usize)?;
        self.table.checked_content(stored, handle)
    }
}
