//! Checks a range of a table's file against its checksums, bypassing all caches.
//!
//! Ordinary reads check only the blocks that they need, so damage in rarely read blocks could go unnoticed. A *scrub*
//! finds it by reading every table from the disk in the background, one byte range at a time. This module performs one
//! such step.
//!
//! A block's checksum is stored in its parent index block, so a step must descend from the roots. A table is written in
//! one pass, which places all descendants of a block before that block in the file, and after the block's previous
//! sibling. A step can therefore tell which subtrees overlap its range, and needs no state from earlier steps.

use std::ops::Range;

use bytes::Bytes;

use super::block::{BlockHandle, BlockValue};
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
        if !self.read_unchecked(&mut window, range.start) {
            window.clear();
        }

        self.check_header_and_footer()?;
        let step = TableRangeScrubber { table: self, range, window };
        let mut parts = TablePart::ALL.into_iter().filter_map(|part| self.part_footer(part));
        parts.try_for_each(|part| step.descend(part.root, part.levels, 0))
    }
}

impl TableRangeScrubber<'_> {
    /// Checks the block at `handle`, and those of its descendants that overlap the range. `levels` is the number of
    /// levels below the block, and so 0 for a data block. No descendant may begin before the file offset `start`.
    fn descend(&self, handle: BlockHandle, levels: usize, mut start: u64) -> Result<(), TableError> {
        let table = self.table;
        let range = &self.range;
        let block = table.block_of(self.read(handle)?, handle)?;

        for at in 0..block.count {
            if levels == 0 {
                // In a data block, only values that are stored outside the block remain to be checked.
                let record = block.entry(at).and_then(|(_, payload)| block.record(payload));
                if let (_, BlockValue::OutOfLine(value)) = table.require_well_formed(&block, record)?
                    && range.contains(&value.offset)
                {
                    self.read(value)?;
                }
            } else if start < range.end {
                // The child's subtree lies between `start` and the child's end.
                let child =
                    table.require_well_formed(&block, block.child(at).filter(|it| it.offset >= start))?;
                if child.end() > range.start {
                    self.descend(child, levels - 1, start)?;
                }
                start = child.end();
            }
        }
        Ok(())
    }

    /// Returns the checked content that `handle` points to, from the window if possible. Otherwise reads the content
    /// alone, because only that read tells whether this block is the damaged one.
    fn read(&self, handle: BlockHandle) -> Result<Bytes, TableError> {
        let in_window = || {
            let start = usize::try_from(handle.offset.checked_sub(self.range.start)?).ok()?;
            let bytes = self.window.get(start..)?.get(..handle.length as usize)?;
            self.table.checked_content(bytes, handle)
        };
        in_window().map_or_else(|| self.table.read_bypassing_cache(handle), Ok)
    }
}
