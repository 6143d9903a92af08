//! The *label* with which each data block of the third format begins, so that a salvage finds the block without an index.
//!
//! ```text
//! label := crc(4) offset(4) previous end(4) length(4) unpacked length(4) part(1)
//! ```
//!
//! Both file positions are cut to their low 32 bits. The CRC-32 covers the table's name and the rest of the stored block.
//! With the offset, that keeps a block of another table, or one inside a value, from passing for a block of this table.
//!
//! A label lies within its block's handle, so every read checks it, and no read but a salvage decodes it.

use super::block::{BLOCK_LENGTH_MAX, BlockHandle};
use super::{TableName, TablePart};

pub(super) const LABEL_BYTES: usize = 21;
const CRC_BYTES: usize = 4;

/// What a data block says about itself.
#[derive(Clone, Copy, Debug)]
pub(super) struct BlockLabel {
    pub(super) part: TablePart,
    /// The low bits of the offset at which the part's previous data block ends, or 0. A salvage sees from this whether it
    /// has missed a block.
    pub(super) previous_end: u32,
    /// The block's location, without its checksum.
    pub(super) handle: BlockHandle,
}

impl BlockLabel {
    /// Writes the label over the first bytes of `stored`, which is its block in the table `name`.
    pub(super) fn put_into(&self, stored: &mut [u8], name: TableName) {
        let BlockHandle { offset, length, unpacked_length, .. } = self.handle;
        let numbers = [offset as u32, self.previous_end, length, unpacked_length].map(u32::to_le_bytes);
        stored[CRC_BYTES..LABEL_BYTES - 1].copy_from_slice(numbers.as_flattened());
        stored[LABEL_BYTES - 1] = self.part as u8;

        let crc = checksum(stored, name);
        stored[..CRC_BYTES].copy_from_slice(&crc);
    }

    /// Decodes `bytes` from the file position `offset`, if they may be a label. [`is_intact`] tells for certain.
    pub(super) fn decode(bytes: &[u8; LABEL_BYTES], offset: u64) -> Option<Self> {
        let ([_crc, own_offset, previous_end, length, unpacked_length], [part]) = bytes.as_chunks() else {
            return None;
        };
        let length = u32::from_le_bytes(*length);
        if u32::from_le_bytes(*own_offset) != offset as u32
            || !(LABEL_BYTES..=BLOCK_LENGTH_MAX).contains(&(length as usize))
        {
            return None;
        }

        let plain = BlockHandle { offset, length, ..BlockHandle::default() };
        Some(Self {
            part: *TablePart::ALL.get(usize::from(*part))?,
            previous_end: u32::from_le_bytes(*previous_end),
            handle: plain.packed_from(u32::from_le_bytes(*unpacked_length).into())?,
        })
    }
}

/// Returns whether `stored`, a block of the table `name`, matches the checksum in its label.
pub(super) fn is_intact(stored: &[u8], name: TableName) -> bool {
    stored.starts_with(&checksum(stored, name))
}

fn checksum(stored: &[u8], name: TableName) -> [u8; CRC_BYTES] {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update([name.after, name.through].map(u64::to_le_bytes).as_flattened());
    hasher.update(stored.get(CRC_BYTES..).unwrap_or_default());
    hasher.finalize().to_le_bytes()
}
