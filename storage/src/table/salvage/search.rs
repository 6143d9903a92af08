//! Finds blocks of a table of format 1 or 2 whose index or footer is damaged in more than one byte. Later tables have labels.
//!
//! A handle has the checksum of the bytes that it points to, so it proves itself wherever it is found. What cannot be
//! proven is that nothing lies between two found blocks, unless one begins where the other ends. The results have a
//! `None` at every other such place.

use super::none_if_damaged;
use crate::table::block::{BlockHandle, TableBlock, take_key, take_varint};
use crate::table::footer::TABLE_MAGIC;
use crate::table::{Table, TableError};

/// The length in bytes of the shortest block: an entry of three bytes, two offsets and the count.
const BLOCK_BYTES_MIN: u32 = 15;

/// The longest index block that is found without its handle, and the longest Bloom filter in it, in bytes. Only keys
/// with a common prefix of several kibibytes make longer ones.
const FOUND_INDEX_BYTES_MAX: usize = 64 << 10;
const FOUND_FILTER_BYTES_MAX: usize = 8 << 10;

/// The bytes of the file that are searched at a time.
const SEARCH_STEP_BYTES: usize = 1 << 20;

/// The length in bytes of the value that records a TTL.
const EXPIRY_BYTES: usize = 8;

/// Returns the intact handles in `stored`, the bytes of a damaged index block at the file position `offset`.
pub(super) fn find_children(
    table: &Table,
    stored: &[u8],
    offset: u64,
) -> Result<Vec<Option<BlockHandle>>, TableError> {
    let mut children = Vec::new();
    let mut end = None;
    for at in 0..stored.len() {
        // Children lie in key order, before their index block.
        let Some(child) = intact_handle(table, &stored[at..], end.unwrap_or(0)..offset)? else { continue };
        if end != Some(child.offset) {
            children.push(None);
        }
        children.push(Some(child));
        end = Some(child.end());
    }

    if end != Some(offset) {
        children.push(None);
    }
    Ok(children)
}

/// Returns the handle with which `bytes` begin, if it points to an intact block `within` this range of the file.
fn intact_handle(
    table: &Table,
    mut bytes: &[u8],
    within: std::ops::Range<u64>,
) -> Result<Option<BlockHandle>, TableError> {
    let is_intact = |handle| none_if_damaged(table.read_bypassing_cache(handle)).map(|read| read.is_some());
    let Some(plain) = BlockHandle::take(&mut bytes) else { return Ok(None) };
    let is_possible =
        plain.length >= BLOCK_BYTES_MIN && within.start <= plain.offset && plain.end() <= within.end;
    if !is_possible || !is_intact(plain)? {
        return Ok(None);
    }

    // The next number is the block's unpacked length, if the block unpacks to that.
    match take_varint(&mut bytes).and_then(|length| plain.packed_from(length)) {
        Some(packed) if is_intact(packed)? => Ok(Some(packed)),
        Some(_) | None => Ok(Some(plain)),
    }
}

/// Returns the lowest index blocks of the pairs, for a table without a footer. Their own checksums are unknown.
///
/// Only the footer tells the parts apart. But the values of tombstones and TTLs have 0 or 8 bytes, so an index block
/// with any other value below it is of the pairs. All others are left out.
pub(super) fn find_indexes_of_pairs(table: &Table) -> Result<Vec<Option<BlockHandle>>, TableError> {
    let mut indexes = Vec::new();
    let mut end = Some(TABLE_MAGIC.len() as u64);
    for step in (0..table.file_bytes()).step_by(SEARCH_STEP_BYTES) {
        // A block belongs to the step in which it ends, and may begin in the step before.
        let start = step.saturating_sub(FOUND_INDEX_BYTES_MAX as u64);
        let window = table.read_with_zeros_for_lost_sectors(
            start..table.file_bytes().min(step + SEARCH_STEP_BYTES as u64),
        )?;

        for length in (step - start) as usize + 1..=window.len() {
            let Some(index) = index_at_end_of(&window[..length], start) else { continue };
            if !has_pairs_below(table, &index)? {
                continue;
            }

            if index.child(0).map(|first| first.offset) != end {
                indexes.push(None);
            }
            let handle =
                BlockHandle { offset: index.offset, length: index.bytes.len() as u32, ..Default::default() };
            indexes.push(Some(handle));
            end = Some(handle.end());
        }
    }

    indexes.push(None);
    Ok(indexes)
}

/// Returns the index block with which `bytes` end, if there is one. `bytes` begin at the file position `start`.
fn index_at_end_of(bytes: &[u8], start: u64) -> Option<TableBlock> {
    // A block ends with the rising offsets of its entries, the offset of its filter, and its count.
    let (rest, count) = bytes.split_last_chunk()?;
    let array_bytes = (u32::from_le_bytes(*count) as usize).checked_add(1)?.checked_mul(size_of::<u32>())?;
    let (rest, array) = rest.split_at_checked(rest.len().checked_sub(array_bytes)?)?;
    let offsets = array.as_chunks().0.iter().map(|offset| u32::from_le_bytes(*offset) as usize);
    if offsets.clone().next()? != 0 || !offsets.clone().is_sorted_by(|one, next| one < next) {
        return None;
    }
    let mut last_offsets = offsets.rev();
    let last_entry = last_offsets.next()?;
    let last_entry = last_offsets.next()?..last_entry;

    // The filter's length is not stored. But an index block begins where its last child ends.
    let latest_begin = rest.len().checked_sub(last_entry.end)?;
    let begin = (latest_begin.saturating_sub(FOUND_FILTER_BYTES_MAX)..latest_begin).rev().find(|begin| {
        let mut entry = &rest[*begin..][last_entry.clone()];
        let last_child = take_key(&mut entry).and_then(|_| BlockHandle::take(&mut entry));
        last_child.is_some_and(|child| child.end() == start + *begin as u64)
    })?;
    TableBlock::new(bytes[begin..].to_vec().into(), start + begin as u64)
}

/// Returns whether an intact data block below `index` has a value that only a pair can have.
fn has_pairs_below(table: &Table, index: &TableBlock) -> Result<bool, TableError> {
    for child in (0..index.count).filter_map(|at| index.child(at)) {
        let read = table.read_bypassing_cache(child).and_then(|bytes| table.block_of(bytes, child));
        let Some(data) = none_if_damaged(read)? else { continue };

        let mut values = (0..data.count).filter_map(|at| data.record(data.entry(at)?.1));
        if values.any(|(_, value)| ![0, EXPIRY_BYTES].contains(&value.length())) {
            return Ok(true);
        }
    }
    Ok(false)
}
