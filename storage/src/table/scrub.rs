//! One step of a scrub: checks a range of a table's file against the checksums that cover it, past all caches.
//!
//! A table is written in one pass, so all that lies below a block comes before it in the file, and after its previous sibling.
//! A step therefore needs no state but its range: it descends only into the children that reach into it.

use std::ops::Range;

use bytes::Bytes;

use super::block::{BlockHandle, BlockValue};
use super::read::Table;
use super::{TableError, TablePart};

struct TableRangeScrubber<'a> {
    table: &'a Table,
    range: Range<u64>,
    /// The bytes of the range, not checked yet. Empty if they could not be read at once.
    window: Vec<u8>,
}

impl Table {
    /// Checks both ends of the file, the blocks and values that begin in `range`, and the index blocks above them. Steps over
    /// adjacent ranges thus check every byte. It takes as much memory as the range is long, and none in the block cache.
    ///
    /// # Errors
    /// The first damage, or a failed read.
    pub fn scrub(&self, range: Range<u64>) -> Result<(), TableError> {
        let range = range.start.min(self.file_bytes())..range.end.min(self.file_bytes());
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
    /// Checks a block with `levels` of blocks below it, none of which begins before `start`.
    fn descend(&self, handle: BlockHandle, levels: usize, mut start: u64) -> Result<(), TableError> {
        let table = self.table;
        let range = &self.range;
        let block = table.block_of(self.read(handle)?, handle)?;
        for at in 0..block.count {
            if levels == 0 {
                let record = block.entry(at).and_then(|(_, payload)| block.record(payload));
                if let (_, BlockValue::OutOfLine(value)) = table.require_well_formed(&block, record)?
                    && range.contains(&value.offset)
                {
                    self.read(value)?;
                }
            } else if start < range.end {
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

    /// Only a read of the block alone tells whether it is the block that is damaged.
    fn read(&self, handle: BlockHandle) -> Result<Bytes, TableError> {
        let in_window = || {
            let start = usize::try_from(handle.offset.checked_sub(self.range.start)?).ok()?;
            let bytes = self.window.get(start..)?.get(..handle.length as usize)?;
            self.table.checked_content(bytes, handle)
        };
        in_window().map_or_else(|| self.table.read_bypassing_cache(handle), Ok)
    }
}
