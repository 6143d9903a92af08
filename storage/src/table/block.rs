//! Encodes and decodes blocks, the units in which a table is read, checked and cached.
//!
//! A block is a list of entries, sorted by key. *Data blocks* hold the records. *Index blocks* form a tree above them,
//! in which each entry points to a child block by a *handle*: the child's location and checksum. A long value is stored
//! *out of line*, outside its data block, and is found by a handle too. Data blocks and out-of-line values may be
//! *packed*, which means compressed.
//!
//! Numbers are little-endian, and a *varint* is LEB128:
//!
//! ```text
//! block   := entry+ extra offset(4)+ count(4)      the offset of each entry, and that of `extra`
//! entry   := key length (varint), key, payload
//! payload := version (varint), 0, value            in a data block
//!          | version (varint), 1, handle           in a data block, for an out-of-line value
//!          | handle                                in an index block
//! handle  := offset (varint), length (varint), CRC-32 (4) of the bytes that it points to,
//!            and their unpacked length (varint) if they are packed
//! ```
//!
//! A data block of the third format has a [label](super::label) before its first entry.
//!
//! In a data block, `extra` is padding. In an index block of the lowest level, `extra` is the Bloom filter of all keys
//! below that block. The key of an index entry is a *separator*: it is above all keys of the previous child, and at
//! most the first key of the entry's own child.
//!
//! For example, if one data block ends with `apricot` and the next begins with `avocado`, the separator of the second
//! is `av`. A search for `apt` goes to the first block, and a search for `axe` to the second. A record's *version* is
//! the log index at which it was written.
//!
//! Throughout the table code, a `put` function appends an encoding to a buffer. A `take` function decodes from the
//! front of a slice and advances the slice, or returns `None` if the bytes are malformed.

use std::ops::Range;

use bytes::Bytes;

use super::packing::PACKING_RATIO_MAX;

/// The maximum length of a block or an out-of-line value, in bytes. It bounds the allocation that a handle can cause.
pub(super) const BLOCK_LENGTH_MAX: usize = 2 << 20;

/// The size of each entry offset, and of the entry count, at the end of a block.
const ENTRY_OFFSET_BYTES: usize = 4;

/// The bits that a Bloom filter has for each key. With this size and [`BLOOM_FILTER_PROBES`], one absent key in 120
/// passes the filter.
const FILTER_BITS_PER_KEY: usize = 10;

/// The number of bits that each key sets in a Bloom filter.
const BLOOM_FILTER_PROBES: u32 = 7;

/// The byte after a record's version if the value itself follows.
pub(super) const INLINE_VALUE_TAG: u8 = 0;
/// The byte after a record's version if the handle of an out-of-line value follows.
pub(super) const OUT_OF_LINE_VALUE_TAG: u8 = 1;

/// The location and the checksum of a block or an out-of-line value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct BlockHandle {
    /// The position of the stored bytes in the file.
    pub(super) offset: u64,
    /// The number of stored bytes.
    pub(super) length: u32,
    /// The CRC-32 of the stored bytes.
    pub(super) crc: u32,
    /// The length after decompression, or 0 if the stored bytes are not compressed.
    pub(super) unpacked_length: u32,
}

impl BlockHandle {
    /// Appends the encoded handle to `out`.
    pub(super) fn put(&self, out: &mut Vec<u8>) {
        put_varint(out, self.offset);
        put_varint(out, self.length.into());
        out.extend_from_slice(&self.crc.to_le_bytes());
        if self.is_packed() {
            put_varint(out, self.unpacked_length.into());
        }
    }

    /// Decodes a handle that has no unpacked length, such as the handle of a root block in the footer.
    pub(super) fn take(bytes: &mut &[u8]) -> Option<Self> {
        let offset = take_varint(bytes)?;
        let length = take_varint(bytes)?;
        let (crc, rest) = bytes.split_first_chunk()?;
        *bytes = rest;

        if length > BLOCK_LENGTH_MAX as u64 || offset.checked_add(length).is_none() {
            return None;
        }
        Some(Self { offset, length: length as u32, crc: u32::from_le_bytes(*crc), unpacked_length: 0 })
    }

    /// Decodes the handle at the end of an entry. Any bytes after the checksum are the unpacked length.
    fn decode(mut bytes: &[u8]) -> Option<Self> {
        let handle = Self::take(&mut bytes)?;
        if bytes.is_empty() {
            return Some(handle);
        }

        handle.packed_from(take_varint(&mut bytes)?)
    }

    /// Returns this handle for bytes that were packed from `unpacked_length` bytes. Rejects an impossible length, before
    /// a buffer is allocated for it.
    pub(super) fn packed_from(self, unpacked_length: u64) -> Option<Self> {
        let unpacked_max = (u64::from(self.length) * PACKING_RATIO_MAX).min(BLOCK_LENGTH_MAX as u64);
        (unpacked_length <= unpacked_max).then_some(Self { unpacked_length: unpacked_length as u32, ..self })
    }

    /// Returns whether the stored bytes are compressed.
    pub(super) fn is_packed(&self) -> bool {
        self.unpacked_length > 0
    }

    /// Returns the length of the block or the value after any decompression.
    pub(super) fn content_length(&self) -> usize {
        (if self.is_packed() { self.unpacked_length } else { self.length }) as usize
    }

    /// Returns the file offset just past the stored bytes.
    pub(super) fn end(&self) -> u64 {
        self.offset + u64::from(self.length)
    }
}

/// Appends `number` as LEB128: seven bits per byte, lowest first, with the top bit set in all but the last byte.
pub(super) fn put_varint(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

/// Appends the length of `key` as a varint, and then `key`.
pub(super) fn put_key(out: &mut Vec<u8>, key: &[u8]) {
    put_varint(out, key.len() as u64);
    out.extend_from_slice(key);
}

/// Decodes a key that [`put_key`] has written, and returns a copy of it.
pub(super) fn take_key(bytes: &mut &[u8]) -> Option<Bytes> {
    let length = usize::try_from(take_varint(bytes)?).ok()?;
    bytes.split_off(..length).map(Bytes::copy_from_slice)
}

/// Decodes a number that [`put_varint`] has written.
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
    /// The value is this range of the block's bytes.
    Inline(Range<usize>),
    /// The value is stored outside the block.
    OutOfLine(BlockHandle),
}

impl BlockValue {
    /// Returns the uncompressed length of the value, without reading it.
    pub(super) fn length(&self) -> usize {
        match self {
            Self::Inline(range) => range.len(),
            Self::OutOfLine(handle) => handle.content_length(),
        }
    }
}

/// A block whose checksum has been verified. Its methods still check the structure, and return `None` if the bytes are
/// malformed.
#[derive(Clone, Debug, Default)]
pub(super) struct TableBlock {
    /// The whole block, uncompressed.
    pub(super) bytes: Bytes,
    /// The position of the block in its file.
    pub(super) offset: u64,
    /// The number of entries. It is at least 1, except in a default block.
    pub(super) count: usize,
    /// The position in `bytes` at which the array of entry offsets begins.
    offsets: usize,
}

impl TableBlock {
    /// Wraps the bytes of the block at file position `offset`. Returns `None` if the entry count is impossible.
    pub(super) fn new(bytes: Bytes, offset: u64) -> Option<Self> {
        let (rest, count) = bytes.split_last_chunk::<ENTRY_OFFSET_BYTES>()?;
        let count = u32::from_le_bytes(*count) as usize;
        if count == 0 {
            return None;
        }

        // The array has one offset for each entry, and one more for `extra`.
        let array_bytes = count.checked_add(1)?.checked_mul(ENTRY_OFFSET_BYTES)?;
        let offsets = rest.len().checked_sub(array_bytes)?;
        Some(Self { bytes, offset, count, offsets })
    }

    /// Returns the position at which an entry begins. Entry number `count` stands for `extra`.
    #[inline]
    fn entry_start_offset(&self, entry: usize) -> Option<usize> {
        let offset = self.bytes.get(self.offsets + entry * ENTRY_OFFSET_BYTES..)?.first_chunk()?;
        Some(u32::from_le_bytes(*offset) as usize)
    }

    /// Returns whether the first entry begins the block, which shows that the count is right.
    pub(super) fn begins_with_entry(&self) -> bool {
        self.entry_start_offset(0) == Some(0)
    }

    /// Returns the ranges of an entry's key and of its payload. Both ranges lie within the block.
    #[inline]
    pub(super) fn entry(&self, entry: usize) -> Option<(Range<usize>, Range<usize>)> {
        let end = self.entry_start_offset(entry + 1)?;
        let start = self.entry_start_offset(entry)?;
        let mut rest = self.bytes.get(start..end)?;

        let key_length = take_varint(&mut rest)?;
        if key_length > rest.len() as u64 {
            return None;
        }

        let key_start = end - rest.len();
        let key_end = key_start + key_length as usize;
        Some((key_start..key_end, key_end..end))
    }

    /// Returns the number of leading entries whose keys satisfy `is_before`, by binary search.
    pub(super) fn partition_point(&self, is_before: impl Fn(&[u8]) -> bool) -> Option<usize> {
        let mut low = 0;
        let mut high = self.count;
        while low < high {
            let middle = low + (high - low) / 2;
            let (key, _) = self.entry(middle)?;
            if is_before(&self.bytes[key]) {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        Some(low)
    }

    /// Returns the number of the entry in this index block whose child would hold `key`.
    pub(super) fn child_for(&self, key: &[u8]) -> Option<usize> {
        // Choose the last entry whose separator is at most `key`, or else the first entry.
        let candidates = self.partition_point(|separator| separator <= key)?;
        Some(candidates.saturating_sub(1))
    }

    /// Returns the handle in an entry of this index block. The child must precede this block in the file, which rules
    /// out cycles.
    pub(super) fn child(&self, entry: usize) -> Option<BlockHandle> {
        let (_, payload) = self.entry(entry)?;
        BlockHandle::decode(&self.bytes[payload]).filter(|child| child.end() <= self.offset)
    }

    /// Decodes a payload of this data block into the record's version and its value.
    #[inline]
    pub(super) fn record(&self, payload: Range<usize>) -> Option<(u64, BlockValue)> {
        let mut rest = &self.bytes[payload.clone()];
        let version = take_varint(&mut rest)?;
        let tag = *rest.split_off_first()?;

        let value = match tag {
            INLINE_VALUE_TAG => BlockValue::Inline(payload.end - rest.len()..payload.end),
            OUT_OF_LINE_VALUE_TAG => {
                // An out-of-line value is written before its block, so its handle must point backwards.
                let handle = BlockHandle::decode(rest).filter(|value| value.end() <= self.offset)?;
                BlockValue::OutOfLine(handle)
            }
            _ => return None,
        };
        Some((version, value))
    }

    /// Returns whether a key with this hash may be stored below this block, which must be an index block of the lowest
    /// level.
    pub(super) fn bloom_filter_may_contain(&self, hash: u32) -> Option<bool> {
        let filter_start = self.entry_start_offset(self.count)?;
        let filter = self.bytes.get(filter_start..self.offsets)?;
        if filter.is_empty() {
            return None;
        }
        Some(filter_probes(hash, filter.len()).all(|(byte, mask)| filter[byte] & mask != 0))
    }
}

/// Returns the hash by which `key` is entered in a Bloom filter.
pub(super) fn bloom_hash(key: &[u8]) -> u32 {
    crc32fast::hash(key)
}

/// Yields the bits that stand for a key in a filter of `length` bytes, each as a byte position and a bit mask.
fn filter_probes(hash: u32, length: usize) -> impl Iterator<Item = (usize, u8)> {
    // Derive two numbers from the hash, for double hashing. The multipliers are part of the file format.
    let mixed = (u64::from(hash) + 1).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    let mixed = (mixed ^ mixed >> 32).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    let first = (mixed >> 32) as u32;
    let step = mixed as u32;

    // The multiplication and shift scale each 32-bit probe to the number of bits in the filter.
    (0..BLOOM_FILTER_PROBES).map(move |probe| {
        let probe_hash = first.wrapping_add(step.wrapping_mul(probe));
        let bit = (u64::from(probe_hash) * (length as u64 * 8)) >> 32;
        (bit as usize / 8, 1 << (bit % 8))
    })
}

/// Returns the length in bytes of the Bloom filter for this number of keys.
pub(super) fn bloom_filter_bytes(keys: usize) -> usize {
    (keys * FILTER_BITS_PER_KEY).div_ceil(8)
}

/// A block that is being filled.
#[derive(Debug, Default)]
pub(super) struct BlockBuilder {
    /// The encoded entries so far.
    entries: Vec<u8>,
    /// The position of each entry in `entries`.
    offsets: Vec<u32>,
    /// The key under which this block will be entered in its parent index block.
    pub(super) separator: Vec<u8>,
    /// The number of zeros before the first entry, which leave space for a label.
    pub(super) label_bytes: usize,
}

impl BlockBuilder {
    /// The most bytes that an entry of a data block needs besides its key and its inline value: the key's length (3),
    /// the version (10), the value's tag (1) and the entry's offset.
    pub(super) const ENTRY_OVERHEAD: usize = 3 + 10 + 1 + ENTRY_OFFSET_BYTES;

    /// Returns the number of entries so far.
    pub(super) fn count(&self) -> usize {
        self.offsets.len()
    }

    /// Returns the length that the block would have if it ended now, without `extra`.
    pub(super) fn length(&self) -> usize {
        // The entry offsets are followed by two more numbers: the offset of `extra`, and the count.
        self.entries.len() + (self.offsets.len() + 2) * ENTRY_OFFSET_BYTES
    }

    /// Starts an entry with `key`, and returns the buffer to which the caller must append the payload.
    pub(super) fn begin_entry(&mut self, key: &[u8]) -> &mut Vec<u8> {
        if self.offsets.is_empty() {
            self.entries.resize(self.label_bytes, 0);
        }
        self.offsets.push(self.entries.len() as u32);
        put_key(&mut self.entries, key);
        &mut self.entries
    }

    /// Appends the block to `out`, and empties the builder for the next block.
    ///
    /// The block gets `extra` bytes after its entries. They hold the Bloom filter of `hashes`, or zeros if there are no
    /// hashes.
    pub(super) fn finish(&mut self, extra: usize, hashes: &[u32], out: &mut Vec<u8>) {
        out.extend_from_slice(&self.entries);

        let filter_start = out.len();
        out.resize(filter_start + extra, 0);
        for (byte, mask) in hashes.iter().flat_map(|hash| filter_probes(*hash, extra)) {
            out[filter_start + byte] |= mask;
        }

        // End with the entry offsets, the offset of `extra`, and the count.
        let count = self.offsets.len() as u32;
        let numbers = self.offsets.drain(..).chain([self.entries.len() as u32, count]);
        for number in numbers {
            out.extend_from_slice(&number.to_le_bytes());
        }

        self.entries.clear();
    }
}
