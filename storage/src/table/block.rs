//! A block: sorted entries, each a key and a payload. Numbers are little-endian; a *varint* is LEB128.
//!
//! ```text
//! block   := entry+ extra offset(4)+ count(4)      the offset of each entry, and that of `extra`
//! entry   := key length (varint), key, payload
//! payload := version (varint), 0, value            in a data block
//!          | version (varint), 1, handle           in a data block, for a value that lies apart
//!          | handle                                in an index block
//! handle  := offset (varint), length (varint), CRC-32 (4) of the bytes that it points to,
//!            and their unpacked length (varint) if they are packed
//! ```
//!
//! `extra` is padding in a data block, and the Bloom filter of all keys below it in an index block of the lowest level. The key of
//! an index entry is above all keys of the child before, and at most the first key of its own.

use std::ops::Range;

use bytes::Bytes;

/// The most bytes that a handle may point to.
pub(super) const BLOCK_LENGTH_MAX: usize = 2 << 20;
const ENTRY_OFFSET_BYTES: usize = 4;
/// With these, one absent key in 120 passes a filter.
const FILTER_BITS_PER_KEY: usize = 10;
const BLOOM_FILTER_PROBES: u32 = 7;

/// Where a block or a long value lies, and its checksum.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct BlockHandle {
    pub(super) offset: u64,
    pub(super) length: u32,
    pub(super) crc: u32,
    /// 0: the bytes are plain.
    pub(super) unpacked_length: u32,
}

impl BlockHandle {
    pub(super) fn put(&self, out: &mut Vec<u8>) {
        put_varint(out, self.offset);
        put_varint(out, self.length.into());
        out.extend_from_slice(&self.crc.to_le_bytes());
        if self.is_packed() {
            put_varint(out, self.unpacked_length.into());
        }
    }

    /// The handle of plain bytes.
    pub(super) fn take(bytes: &mut &[u8]) -> Option<Self> {
        let offset = take_varint(bytes)?;
        let length = take_varint(bytes)?;
        let (crc, rest) = bytes.split_first_chunk()?;
        *bytes = rest;
        let is_possible = length <= BLOCK_LENGTH_MAX as u64 && offset.checked_add(length).is_some();
        is_possible.then(|| Self {
            offset,
            length: length as u32,
            crc: u32::from_le_bytes(*crc),
            unpacked_length: 0,
        })
    }

    /// The handle at the end of a payload.
    fn decode(mut bytes: &[u8]) -> Option<Self> {
        let handle = Self::take(&mut bytes)?;
        if bytes.is_empty() {
            return Some(handle);
        }
        let longest =
            (u64::from(handle.length) * super::packing::PACKING_RATIO_MAX).min(BLOCK_LENGTH_MAX as u64);
        let unpacked = take_varint(&mut bytes).filter(|length| *length <= longest)?;
        Some(Self { unpacked_length: unpacked as u32, ..handle })
    }

    pub(super) fn is_packed(&self) -> bool {
        self.unpacked_length > 0
    }

    /// The length of the block or the value itself.
    pub(super) fn content_length(&self) -> usize {
        (if self.is_packed() { self.unpacked_length } else { self.length }) as usize
    }

    pub(super) fn end(&self) -> u64 {
        self.offset + u64::from(self.length)
    }
}

pub(super) fn put_varint(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

pub(super) fn put_key(out: &mut Vec<u8>, key: &[u8]) {
    put_varint(out, key.len() as u64);
    out.extend_from_slice(key);
}

pub(super) fn take_key(bytes: &mut &[u8]) -> Option<Bytes> {
    let length = usize::try_from(take_varint(bytes)?).ok()?;
    bytes.split_off(..length).map(Bytes::copy_from_slice)
}

#[inline]
pub(super) fn take_varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut number = 0;
    for shift in (0..u64::BITS).step_by(7) {
        let byte = bytes.split_off_first()?;
        number |= u64::from(byte & 0x7f) << shift;
        if *byte < 0x80 {
            return Some(number);
        }
    }
    None
}

/// The value of an entry in a data block.
#[derive(Clone, Debug)]
pub(super) enum BlockValue {
    /// These bytes of the block.
    Inline(Range<usize>),
    OutOfLine(BlockHandle),
}

impl BlockValue {
    pub(super) fn length(&self) -> usize {
        match self {
            Self::Inline(range) => range.len(),
            Self::OutOfLine(handle) => handle.content_length(),
        }
    }
}

/// A block whose checksum was verified. Its methods return `None` if the bytes are malformed all the same.
#[derive(Clone, Debug, Default)]
pub(super) struct TableBlock {
    pub(super) bytes: Bytes,
    /// Where it lies in its file.
    pub(super) offset: u64,
    /// At least 1, but for the default.
    pub(super) count: usize,
    /// Where the offsets begin.
    offsets: usize,
}

impl TableBlock {
    pub(super) fn new(bytes: Bytes, offset: u64) -> Option<Self> {
        let (rest, count) = bytes.split_last_chunk::<ENTRY_OFFSET_BYTES>()?;
        let count = u32::from_le_bytes(*count) as usize;
        if count == 0 {
            return None;
        }
        let offsets = rest.len().checked_sub(count.checked_add(1)?.checked_mul(ENTRY_OFFSET_BYTES)?)?;
        Some(Self { bytes, offset, count, offsets })
    }

    #[inline]
    fn entry_start_offset(&self, entry: usize) -> Option<usize> {
        let offset = self.bytes.get(self.offsets + entry * ENTRY_OFFSET_BYTES..)?.first_chunk()?;
        Some(u32::from_le_bytes(*offset) as usize)
    }

    /// The ranges of an entry's key and payload, both within the block.
    #[inline]
    pub(super) fn entry(&self, entry: usize) -> Option<(Range<usize>, Range<usize>)> {
        let end = self.entry_start_offset(entry + 1)?;
        let mut rest = self.bytes.get(self.entry_start_offset(entry)?..end)?;
        let length = take_varint(&mut rest).filter(|length| *length <= rest.len() as u64)? as usize;
        let key = end - rest.len();
        Some((key..key + length, key + length..end))
    }

    /// The number of entries for whose keys `is_before` holds.
    pub(super) fn partition_point(&self, is_before: impl Fn(&[u8]) -> bool) -> Option<usize> {
        let mut low = 0;
        let mut high = self.count;
        while low < high {
            let middle = low + (high - low) / 2;
            match is_before(&self.bytes[self.entry(middle)?.0]) {
                true => low = middle + 1,
                false => high = middle,
            }
        }
        Some(low)
    }

    /// The entry of an index block whose child would hold `key`.
    pub(super) fn child_for(&self, key: &[u8]) -> Option<usize> {
        Some(self.partition_point(|separator| separator <= key)?.saturating_sub(1))
    }

    /// The handle in an entry of an index block. A child lies before its parent.
    pub(super) fn child(&self, entry: usize) -> Option<BlockHandle> {
        BlockHandle::decode(&self.bytes[self.entry(entry)?.1]).filter(|child| child.end() <= self.offset)
    }

    /// Decodes a payload of a data block: the version and the value.
    #[inline]
    pub(super) fn record(&self, payload: Range<usize>) -> Option<(u64, BlockValue)> {
        let mut rest = &self.bytes[payload.clone()];
        let version = take_varint(&mut rest)?;
        let value = match rest.split_off_first()? {
            0 => BlockValue::Inline(payload.end - rest.len()..payload.end),
            1 => BlockValue::OutOfLine(BlockHandle::decode(rest).filter(|value| value.end() <= self.offset)?),
            _ => return None,
        };
        Some((version, value))
    }

    /// Whether a key with this hash may lie below an index block of the lowest level.
    pub(super) fn bloom_filter_may_contain(&self, hash: u32) -> Option<bool> {
        let filter =
            self.bytes.get(self.entry_start_offset(self.count)?..self.offsets).filter(|it| !it.is_empty())?;
        Some(filter_probes(hash, filter.len()).all(|(byte, bit)| filter[byte] & bit != 0))
    }
}

/// The hash of a key for the filters.
pub(super) fn bloom_hash(key: &[u8]) -> u32 {
    crc32fast::hash(key)
}

/// The bytes and bits that stand for a key in a filter of this length.
fn filter_probes(hash: u32, length: usize) -> impl Iterator<Item = (usize, u8)> {
    let mixed = (u64::from(hash) + 1).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    let mixed = (mixed ^ mixed >> 32).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    let first = (mixed >> 32) as u32;
    let step = mixed as u32;
    (0..BLOOM_FILTER_PROBES).map(move |probe| {
        let bit = (u64::from(first.wrapping_add(step.wrapping_mul(probe))) * (length as u64 * 8)) >> 32;
        (bit as usize / 8, 1 << (bit % 8))
    })
}

/// The length of the filter for this many keys.
pub(super) fn bloom_filter_bytes(keys: usize) -> usize {
    (keys * FILTER_BITS_PER_KEY).div_ceil(8)
}

/// A block that is being filled.
#[derive(Debug, Default)]
pub(super) struct BlockBuilder {
    entries: Vec<u8>,
    offsets: Vec<u32>,
    /// Its key in the index block above it.
    pub(super) separator: Vec<u8>,
}

impl BlockBuilder {
    /// The most bytes that an entry of a data block adds to its key and its inline value.
    pub(super) const ENTRY_OVERHEAD: usize = 3 + 10 + 1 + ENTRY_OFFSET_BYTES;

    pub(super) fn count(&self) -> usize {
        self.offsets.len()
    }

    /// Its length if it ended now, without `extra`.
    pub(super) fn length(&self) -> usize {
        self.entries.len() + (self.offsets.len() + 2) * ENTRY_OFFSET_BYTES
    }

    /// Begins an entry. The caller appends the payload.
    pub(super) fn begin_entry(&mut self, key: &[u8]) -> &mut Vec<u8> {
        self.offsets.push(self.entries.len() as u32);
        put_varint(&mut self.entries, key.len() as u64);
        self.entries.extend_from_slice(key);
        &mut self.entries
    }

    /// Appends the block to `out` and begins the next. `extra` gets this many bytes, with a filter of `hashes` in them.
    pub(super) fn finish(&mut self, extra: usize, hashes: &[u32], out: &mut Vec<u8>) {
        out.extend_from_slice(&self.entries);
        let filter = out.len();
        out.resize(filter + extra, 0);
        for (byte, bit) in hashes.iter().flat_map(|hash| filter_probes(*hash, extra)) {
            out[filter + byte] |= bit;
        }
        let count = self.offsets.len() as u32;
        let numbers = self.offsets.drain(..).chain([self.entries.len() as u32, count]);
        for number in numbers {
            out.extend_from_slice(&number.to_le_bytes());
        }
        self.entries.clear();
    }
}
