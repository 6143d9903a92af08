//! The ends of a table. Every other byte is covered by the checksum in the handle that points to it.
//!
//! ```text
//! table  := "RAFTTBL\x01" (block | value)* footer length(4) version(4) crc(4)      the CRC-32 covers footer, length and version
//! footer := disk id (16), after, through, horizon (varints), part, part            pairs, then tombstones
//! part   := 0                                                                      without records
//!         | records, bytes of keys and values, index levels (varints), handle of the root, first key, last key
//! ```
//!
//! Keys are a varint length and the bytes.

use std::path::Path;

use bytes::Bytes;

use super::block::{BlockHandle, put_varint, take_varint};
use super::name::TableName;
use crate::fs::File;
use crate::media;
use crate::snapshot::SnapshotError;
use crate::types::DiskId;

pub(super) const TABLE_MAGIC: [u8; 8] = *b"RAFTTBL\x01";
const TABLE_FORMAT_VERSION: u32 = 1;
const TABLE_TRAILER_BYTES: usize = 12;
/// Room for four keys of the greatest length, and for what later versions may add.
const FOOTER_BYTES_MAX: usize = 1 << 20;
/// Each index block but the last of its level has two children or more.
const INDEX_LEVELS_MAX: u64 = 64;

#[derive(Clone, Debug)]
pub(super) struct TableFooter {
    pub(super) disk: DiskId,
    pub(super) name: TableName,
    pub(super) horizon: u64,
    /// Indexed by [`Part`](super::TablePart).
    pub(super) parts: [Option<PartFooter>; 2],
}

#[derive(Clone, Debug, Default)]
pub(super) struct PartFooter {
    /// At least 1.
    pub(super) records: u64,
    /// Of all keys and values.
    pub(super) bytes: u64,
    /// Levels of index blocks, at least 1.
    pub(super) levels: usize,
    pub(super) root: BlockHandle,
    pub(super) first_key: Bytes,
    pub(super) last_key: Bytes,
}

impl TableFooter {
    /// Appends the footer and the numbers after it.
    pub(super) fn put(&self, out: &mut Vec<u8>) {
        let start = out.len();
        out.extend_from_slice(&self.disk.0);
        [self.name.after, self.name.through, self.horizon].into_iter().for_each(|it| put_varint(out, it));
        for part in &self.parts {
            put_varint(out, part.as_ref().map_or(0, |part| part.records));
            let Some(part) = part else { continue };
            [part.bytes, part.levels as u64].into_iter().for_each(|number| put_varint(out, number));
            part.root.put(out);
            for key in [&part.first_key, &part.last_key] {
                put_varint(out, key.len() as u64);
                out.extend_from_slice(key);
            }
        }
        out.extend_from_slice(&((out.len() - start) as u32).to_le_bytes());
        out.extend_from_slice(&TABLE_FORMAT_VERSION.to_le_bytes());
        out.extend_from_slice(&crc32fast::hash(&out[start..]).to_le_bytes());
    }

    /// Reads and checks both ends of a file of `length` bytes.
    pub(super) fn read(file: &(impl File + ?Sized), path: &Path, length: u64) -> Result<Self, SnapshotError> {
        let read = |buffer: &mut [u8], offset| {
            media::read_detecting_media_errors(file, buffer, offset)
                .map_err(|failure| SnapshotError::read(path, offset, failure))
        };
        let damaged = |offset, what| Err(SnapshotError::damaged(path, offset, what));
        let Some(room) = length.checked_sub((TABLE_MAGIC.len() + TABLE_TRAILER_BYTES) as u64) else {
            return damaged(length, "the file is cut short");
        };
        let (mut magic, mut trailer, trailer_at) =
            (TABLE_MAGIC, [0; TABLE_TRAILER_BYTES], room + TABLE_MAGIC.len() as u64);
        read(&mut magic, 0)?;
        if magic != TABLE_MAGIC {
            return damaged(0, "wrong magic");
        }
        read(&mut trailer, trailer_at)?;
        let [footer_bytes, version, crc] =
            std::array::from_fn(|at| u32::from_le_bytes(trailer.as_chunks().0[at]));
        if u64::from(footer_bytes) > room.min(FOOTER_BYTES_MAX as u64) {
            return damaged(trailer_at, "the footer's length is impossible");
        }
        let (mut footer, footer_at) = (vec![0; footer_bytes as usize], trailer_at - u64::from(footer_bytes));
        read(&mut footer, footer_at)?;
        if crc32fast::hash(&[&footer, &trailer[..8]].concat()) != crc {
            return damaged(footer_at, "the footer's checksum does not match");
        }
        if version != TABLE_FORMAT_VERSION {
            return Err(SnapshotError::Unsupported { path: path.into(), what: "a table format" });
        }
        Self::take(&footer, footer_at).map_or_else(|| damaged(footer_at, "the footer is malformed"), Ok)
    }

    fn take(bytes: &[u8], offset: u64) -> Option<Self> {
        let (disk, mut rest) = bytes.split_first_chunk()?;
        let name = TableName { after: take_varint(&mut rest)?, through: take_varint(&mut rest)? };
        let horizon = take_varint(&mut rest)?;
        let mut part = || match take_varint(&mut rest)? {
            0 => Some(None),
            records => PartFooter::take(records, &mut rest, offset).map(Some),
        };
        let parts = [part()?, part()?];
        // No checksum would cover bytes between the last root and the footer.
        let end =
            parts.iter().flatten().map(|part| part.root.end()).max().unwrap_or(TABLE_MAGIC.len() as u64);
        (rest.is_empty() && horizon <= name.through && end == offset).then_some(Self {
            disk: DiskId(*disk),
            name,
            horizon,
            parts,
        })
    }
}

impl PartFooter {
    /// `end` is where the blocks end.
    fn take(records: u64, rest: &mut &[u8], end: u64) -> Option<Self> {
        let (bytes, levels, root) = (take_varint(rest)?, take_varint(rest)?, BlockHandle::take(rest)?);
        let mut key = || {
            let length = usize::try_from(take_varint(rest)?).ok()?;
            rest.split_off(..length).map(Bytes::copy_from_slice)
        };
        let (first_key, last_key) = (key()?, key()?);
        let is_possible =
            records.max(bytes).max(root.end()) <= end && (1..=INDEX_LEVELS_MAX).contains(&levels);
        is_possible.then_some(Self { records, bytes, levels: levels as usize, root, first_key, last_key })
    }
}
