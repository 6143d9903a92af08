//! Encodes and checks the two ends of a table's file: the magic at its start, and the footer at its end.
//!
//! The footer is read when a table is opened. It identifies the table and describes each of its *parts*, the separately
//! indexed sets of records or tombstones. For each part it holds the *handle* (location and checksum) of the root index
//! block. Every byte between the magic and the footer is covered by the checksum in the handle that points to it. Three
//! numbers, the *trailer*, follow the footer:
//!
//! ```text
//! table  := "RAFTTBL\x01" (block | value)* footer length(4) version(4) crc(4)      the CRC-32 covers footer, length and version
//! footer := disk id (16), after, through, horizon (varints), part, part            version 1: pairs, then tombstones
//!         | the same with six parts, saved bytes (varint), floor, hint*            versions 2 and 3
//! floor  := 0 | 1, key                                                             of the expiry queue
//! hint   := after, through, key space, log index (varints), first key, last key    of an older table
//! part   := 0                                                                      without records
//!         | records, bytes of keys and values, index levels (varints), handle of the root, first key, last key
//! ```
//!
//! Version 3 has all that an open reads twice. The first trailer is followed by a gap of zeros, copies of the roots, and
//! a last footer and trailer for those copies. The 8 bytes after the magic say where the first trailer ends.
//!
//! A *varint* is a LEB128 number, and a key is stored as its length (varint) and its bytes. The other fields mean:
//!
//! - `after` and `through`: the table holds the changes after the first of these log indexes, up to the second.
//! - `horizon`: the log index up to which a merge may have dropped [tombstones](crate::table).
//! - `floor`: a lower bound on the keys of the *expiry queue*, the part that lists keys by their expiry time.
//! - `hint`: a range of an older table whose records have all been removed, so that scans can skip it.
//!
//! A `put` method appends an encoding to a buffer. A `take` method decodes from the front of a slice and advances the
//! slice, or returns `None` if the bytes are malformed.

use std::path::Path;

use bytes::Bytes;

use super::block::{BlockHandle, put_key, put_varint, take_key, take_varint};
use super::name::TableName;
use super::packing::PACKING_RATIO_MAX;
use super::parts::{TableFormat, TablePart};
use super::removed::StoredHint;
use crate::fs::{File, read_exact_at};
use crate::media;
use crate::mend::ByteFix;
use crate::snapshot::SnapshotError;
use crate::types::DiskId;

/// The first bytes of every table.
pub(super) const TABLE_MAGIC: [u8; 8] = *b"RAFTTBL\x01";

/// The size of the trailer: the footer's length, the format version and the checksum, at 4 bytes each.
const TABLE_TRAILER_BYTES: usize = 12;

/// The size of a table's magic and trailer.
const TABLE_BYTES_MIN: u64 = (TABLE_MAGIC.len() + TABLE_TRAILER_BYTES) as u64;

/// The maximum size of a footer. It fits thirteen keys of the greatest length (two for each part, and the floor), the
/// hints, and fields that later versions may add.
const FOOTER_BYTES_MAX: usize = 2 << 20;

/// The maximum depth of a part's index. No real table is deeper, because every index block except the last of its level
/// has at least two children.
const INDEX_LEVELS_MAX: u64 = 64;

/// The decoded footer of a table.
#[derive(Clone, Debug)]
pub(super) struct TableFooter {
    /// The file's format version. The first lacks the parts for TTLs, compression, the floor and hints.
    pub(super) format: TableFormat,
    /// The position in the file from which the footer was read.
    pub(super) offset: u64,
    /// The id of the data directory for which the table was written.
    pub(super) disk: DiskId,
    /// The range of log indexes whose changes the table holds.
    pub(super) name: TableName,
    /// The log index up to which tombstones may be missing from the table.
    pub(super) horizon: u64,
    /// The parts, indexed by [`TablePart`]. A part without records is `None`.
    pub(super) parts: [Option<PartFooter>; TablePart::ALL.len()],
    /// The number of bytes by which compression has shortened the file.
    pub(super) saved_bytes: u64,
    /// A lower bound on the keys of the expiry queue. See [`Table::expiry_floor`](super::Table::expiry_floor).
    pub(super) expiry_floor: Option<Bytes>,
    /// Key ranges of older tables whose records were all removed, which scans may skip. Opening a table moves these
    /// hints to its directory, and leaves this list empty.
    pub(super) hints: Vec<StoredHint>,
}

/// The footer's description of one part that has records.
#[derive(Clone, Debug, Default)]
pub(super) struct PartFooter {
    /// The number of records, at least 1.
    pub(super) records: u64,
    /// The total length of all keys and values.
    pub(super) bytes: u64,
    /// The number of levels of index blocks, at least 1.
    pub(super) levels: usize,
    /// The handle of the topmost index block.
    pub(super) root: BlockHandle,
    pub(super) first_key: Bytes,
    pub(super) last_key: Bytes,
}

impl TableFooter {
    /// Creates the footer of a table without records.
    pub(super) fn new(format: TableFormat, disk: DiskId, name: TableName, horizon: u64) -> Self {
        let parts = Default::default();
        Self {
            format,
            offset: 0,
            disk,
            name,
            horizon,
            parts,
            saved_bytes: 0,
            expiry_floor: None,
            hints: Vec::new(),
        }
    }

    /// Returns the number of parts that the format stores. The first format has only pairs and their tombstones.
    fn part_count(&self) -> usize {
        if self.format == TableFormat::First { 2 } else { self.parts.len() }
    }

    /// Appends the encoded footer and the trailer to `out`.
    pub(super) fn put(&self, out: &mut Vec<u8>) {
        let start = out.len();
        out.extend_from_slice(&self.disk.0);
        for index in [self.name.after, self.name.through, self.horizon] {
            put_varint(out, index);
        }

        for part in &self.parts[..self.part_count()] {
            match part {
                Some(part) => part.put(out),
                None => put_varint(out, 0),
            }
        }
        if self.format > TableFormat::First {
            self.put_v2_fields(out);
        }

        // The trailer. Its checksum covers the footer and the two numbers before the checksum.
        out.extend_from_slice(&((out.len() - start) as u32).to_le_bytes());
        out.extend_from_slice(&(self.format as u32).to_le_bytes());
        out.extend_from_slice(&crc32fast::hash(&out[start..]).to_le_bytes());
    }

    /// Appends the fields that the first format lacks.
    fn put_v2_fields(&self, out: &mut Vec<u8>) {
        put_varint(out, self.saved_bytes);

        out.push(self.expiry_floor.is_some().into());
        if let Some(floor) = &self.expiry_floor {
            put_key(out, floor);
        }

        for hint in &self.hints {
            hint.put(out);
        }
    }

    /// Checks the magic with which the file begins. `path` is used in errors.
    pub(super) fn check_magic(file: &dyn File, path: &Path) -> Result<(), SnapshotError> {
        if read_word(file, path, 0)? != TABLE_MAGIC {
            return Err(SnapshotError::damaged(path, 0, "wrong magic"));
        }
        Ok(())
    }

    /// Reads the first of the two footers in a file of `length` bytes. Returns it with the offset after its trailer.
    pub(super) fn read_first(
        file: &dyn File,
        path: &Path,
        length: u64,
    ) -> Result<(Self, u64), SnapshotError> {
        let noted_at = TABLE_MAGIC.len() as u64;
        let end = u64::from_le_bytes(read_word(file, path, noted_at)?);
        if end <= length
            && let footer = Self::read_end(file, path, end)?
            && footer.format == TableFormat::Third
        {
            return Ok((footer, end));
        }
        Err(SnapshotError::damaged(path, noted_at, "the first footer's place is impossible"))
    }

    /// Returns the handles of the roots, in the order of the parts.
    pub(super) fn roots(&self) -> impl Iterator<Item = BlockHandle> {
        self.parts.iter().flatten().map(|part| part.root)
    }

    /// Returns the changes of one byte that may make a damaged footer match its checksum.
    pub(super) fn possible_fixes(file: &dyn File, length: u64) -> Vec<ByteFix> {
        let Some(trailer_at) = length.checked_sub(TABLE_TRAILER_BYTES as u64) else { return Vec::new() };
        let by_checksum = || {
            let mut footer_bytes = [0; 4];
            read_exact_at(file, &mut footer_bytes, trailer_at).ok()?;
            let footer_bytes = FOOTER_BYTES_MAX.min(u32::from_le_bytes(footer_bytes) as usize);

            let start = trailer_at.checked_sub(footer_bytes as u64)?;
            let mut bytes = vec![0; footer_bytes + TABLE_TRAILER_BYTES];
            read_exact_at(file, &mut bytes, start).ok()?;
            Some(ByteFix::for_checksummed(&bytes, start))
        };

        // A wrong length hides where the footer begins, so each other length is tried too.
        by_checksum().into_iter().flatten().chain(ByteFix::all_in(trailer_at..trailer_at + 4)).collect()
    }

    /// Reads and checks the footer whose trailer ends at the offset `length`.
    pub(super) fn read_end(
        file: &(impl File + ?Sized),
        path: &Path,
        length: u64,
    ) -> Result<Self, SnapshotError> {
        let read = |buffer: &mut [u8], offset| {
            media::read_detecting_media_errors(file, buffer, offset)
                .map_err(|failure| SnapshotError::read(path, offset, failure))
        };
        let damaged = |offset, what| Err(SnapshotError::damaged(path, offset, what));

        let Some(body_bytes) = length.checked_sub(TABLE_BYTES_MIN) else {
            return damaged(length, "the file is cut short");
        };

        // The trailer tells where the footer begins.
        let mut trailer = [0; TABLE_TRAILER_BYTES];
        let trailer_at = length - TABLE_TRAILER_BYTES as u64;
        read(&mut trailer, trailer_at)?;
        // Split the trailer into its three 4-byte numbers.
        let [footer_bytes, version, crc] =
            std::array::from_fn(|at| u32::from_le_bytes(trailer.as_chunks().0[at]));
        if u64::from(footer_bytes) > body_bytes.min(FOOTER_BYTES_MAX as u64) {
            return damaged(trailer_at, "the footer's length is impossible");
        }

        let mut footer = vec![0; footer_bytes as usize];
        let footer_at = trailer_at - u64::from(footer_bytes);
        read(&mut footer, footer_at)?;
        let length_and_version = &trailer[..8];
        if crc32fast::hash(&[footer.as_slice(), length_and_version].concat()) != crc {
            return damaged(footer_at, "the footer's checksum does not match");
        }

        // Check the version after the checksum, so that damage is not mistaken for a later format.
        let format = match version {
            1 => TableFormat::First,
            2 => TableFormat::Second,
            3 => TableFormat::Third,
            _ => return Err(SnapshotError::Unsupported { path: path.into(), what: "a table format" }),
        };
        match Self::decode(format, &footer, footer_at) {
            Some(footer) => Ok(footer),
            None => damaged(footer_at, "the footer is malformed"),
        }
    }

    /// Decodes a footer that begins at file position `offset`. Returns `None` if it is malformed or implausible.
    fn decode(format: TableFormat, bytes: &[u8], offset: u64) -> Option<Self> {
        let (disk, mut rest) = bytes.split_first_chunk()?;
        let name = TableName { after: take_varint(&mut rest)?, through: take_varint(&mut rest)? };
        let horizon = take_varint(&mut rest)?;
        let mut footer = Self { offset, ..Self::new(format, DiskId(*disk), name, horizon) };

        for at in 0..footer.part_count() {
            footer.parts[at] = match take_varint(&mut rest)? {
                0 => None,
                records => Some(PartFooter::take(records, &mut rest)?),
            };
        }
        if format > TableFormat::First {
            footer.take_v2_fields(&mut rest)?;
        }

        if rest.is_empty() && footer.is_possible(offset) { Some(footer) } else { None }
    }

    /// Decodes the fields that the first format lacks. The hints extend to the end of the footer.
    fn take_v2_fields(&mut self, rest: &mut &[u8]) -> Option<()> {
        self.saved_bytes = take_varint(rest)?;
        self.expiry_floor = match rest.split_off_first()? {
            0 => None,
            1 => Some(take_key(rest)?),
            _ => return None,
        };

        while !rest.is_empty() {
            let hint = StoredHint::take(rest)?;
            if !hint.may_be_stored_in(self.name) {
                return None;
            }
            self.hints.push(hint);
        }
        Some(())
    }

    /// Returns whether the footer's numbers are plausible for a file whose blocks end at `offset`.
    fn is_possible(&self, offset: u64) -> bool {
        // The last root must end where the footer begins, because no checksum would cover bytes between them.
        let end_without_roots =
            if self.format == TableFormat::Third { offset } else { TABLE_MAGIC.len() as u64 };
        if self.roots().map(|root| root.end()).max().unwrap_or(end_without_roots) != offset {
            return false;
        }

        // The horizon cannot lie beyond the table's own range of the log.
        if self.horizon > self.name.through {
            return false;
        }

        // Compression cannot have saved more than its highest ratio allows.
        if self.saved_bytes / PACKING_RATIO_MAX > offset {
            return false;
        }

        // No part can have more records or bytes than the uncompressed blocks have bytes.
        let unpacked_bytes = offset.saturating_add(self.saved_bytes);
        self.parts.iter().flatten().all(|part| part.records.max(part.bytes) <= unpacked_bytes)
    }
}

/// Reads the 8 bytes at `offset`.
fn read_word(file: &dyn File, path: &Path, offset: u64) -> Result<[u8; 8], SnapshotError> {
    let mut word = [0; 8];
    media::read_detecting_media_errors(file, &mut word, offset)
        .map_err(|failure| SnapshotError::read(path, offset, failure))?;
    Ok(word)
}

impl PartFooter {
    /// Appends the encoded part to `out`, beginning with its number of records.
    fn put(&self, out: &mut Vec<u8>) {
        put_varint(out, self.records);
        put_varint(out, self.bytes);
        put_varint(out, self.levels as u64);
        self.root.put(out);
        put_key(out, &self.first_key);
        put_key(out, &self.last_key);
    }

    /// Decodes the fields of a part that follow its number of `records`.
    fn take(records: u64, rest: &mut &[u8]) -> Option<Self> {
        let bytes = take_varint(rest)?;
        let levels = take_varint(rest)?;
        if !(1..=INDEX_LEVELS_MAX).contains(&levels) {
            return None;
        }

        let root = BlockHandle::take(rest)?;
        let first_key = take_key(rest)?;
        let last_key = take_key(rest)?;
        Some(Self { records, bytes, levels: levels as usize, root, first_key, last_key })
    }
}
