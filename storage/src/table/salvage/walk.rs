//! Finds the data blocks of a table by their [labels](crate::table::label), where its index or its footers are lost.

use std::ops::{ControlFlow, Range};

use crate::table::block::BlockHandle;
use crate::table::label::{self, BlockLabel, LABEL_BYTES};
use crate::table::{Table, TableError, TablePart};

/// The bytes of the file that are read at a time.
const WINDOW_BYTES: u64 = 256 << 10;

/// Returns the intact data blocks of `part` in `range`, with a `None` wherever others may be lost. The range must begin
/// where a data block of the part ends, or at 0.
pub(super) fn blocks_in(
    table: &Table,
    part: TablePart,
    range: Range<u64>,
) -> Result<Vec<Option<BlockHandle>>, TableError> {
    let mut blocks = Vec::new();
    let mut end = range.start;

    // Only the first block beyond the range shows whether the last one within it was found.
    let has_block_beyond = walk(table, range.start, |label| {
        if label.part != part {
            return ControlFlow::Continue(());
        }
        if label.previous_end != end as u32 {
            blocks.push(None);
        }
        if label.handle.offset >= range.end {
            return ControlFlow::Break(());
        }

        blocks.push(Some(label.handle));
        end = label.handle.end();
        ControlFlow::Continue(())
    })?;

    if !has_block_beyond {
        blocks.push(None);
    }
    Ok(blocks)
}

/// Returns whether the table has any intact block with a label.
pub(super) fn has_labels(table: &Table) -> Result<bool, TableError> {
    walk(table, 0, |_| ControlFlow::Break(()))
}

/// Passes the label of each intact block from `offset` on to `visit`, with a complete handle. Returns whether `visit` has
/// ended the walk.
fn walk(
    table: &Table,
    mut offset: u64,
    mut visit: impl FnMut(BlockLabel) -> ControlFlow<()>,
) -> Result<bool, TableError> {
    let file_end = table.file_bytes();
    while offset + LABEL_BYTES as u64 <= file_end {
        let start = offset;
        let window = table.read_with_zeros_for_lost_sectors(start..file_end.min(start + WINDOW_BYTES))?;

        while let Some(bytes) = window.get((offset - start) as usize..).and_then(<[u8]>::first_chunk) {
            let candidate = BlockLabel::decode(bytes, offset).filter(|label| label.handle.end() <= file_end);
            offset += 1;
            let Some(mut label) = candidate else { continue };
            let stored = table.read_with_zeros_for_lost_sectors(label.handle.offset..label.handle.end())?;
            if !label::is_intact(&stored, table.name()) {
                continue;
            }

            label.handle.crc = crc32fast::hash(&stored);
            offset = label.handle.end();
            if visit(label).is_break() {
                return Ok(true);
            }
        }
    }
    Ok(false)
}
