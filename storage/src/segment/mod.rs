//! Segment files: their names, their header block, and how they are created and recycled.
//!
//! The write-ahead log is stored in a sequence of fixed-size files called *segments*. A segment begins as a *spare*,
//! which is preallocated and empty. It then becomes the *active* segment, to which the writer appends frames
//! ([`crate::record`]). When it is full it is [`sealed`], and only read from then on. Once a snapshot covers its
//! entries, the file is deleted or *recycled* as a new spare.
//!
//! A segment gets its name only after its header and its zero fill are durable, so a named segment is never incomplete.
//! A bad header, or a length other than the header's capacity, is therefore damage.
//!
//! A *frame* is one checksummed record. A used segment begins with an OPEN frame, which repeats the log's state. A full
//! one ends with a SEAL frame, and a SYNCED frame records each sync. The module also has [`IoFailure`], the error of
//! all code that changes files in a data directory.
//!
//! The first block of the file is the header:
//!
//! | offset | bytes | field          | note                                                       |
//! |--------|-------|----------------|------------------------------------------------------------|
//! | 0      | 8     | magic          | `RAFTMAP\x01`                                              |
//! | 8      | 4     | format version | 1                                                          |
//! | 12     | 4     | header length  | 4096                                                       |
//! | 16     | 16    | disk id        | the same in every file of a directory                      |
//! | 32     | 8     | segment id     | the one in the name                                        |
//! | 40     | 8     | salt           | random, per file; a recycled file keeps it                 |
//! | 48     | 8     | capacity       | bytes of the file                                          |
//! | 56     | 4     | reserved       | 0                                                          |
//! | 60     | 4     | crc            | CRC-32 of bytes 0..60                                      |
//! | 64     | 4032  | zeros          | the block is written whole                                 |

pub(crate) mod sealed;

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

use crate::error::{OpenError, is_no_space};
use crate::fs::{File, Fs, write_all_at};
use crate::lsn::SegmentId;
use crate::record;
use crate::types::{DiskId, FRAME_ALIGN, frame_len};
use crate::wal::WalMaintenanceProgress;

/// The version of the segment format that this code writes and reads.
pub(crate) const SEGMENT_FORMAT_VERSION: u32 = 1;
/// The size in bytes of the header block, which is also the offset of the first frame.
pub(crate) const SEGMENT_HEADER_LEN: u64 = 4096;
/// The bytes at the start of the header block that hold fields. The rest of the block is zeros.
pub(crate) const HEADER_FIELDS_LEN: usize = 64;
const SEGMENT_MAGIC: [u8; 8] = *b"RAFTMAP\x01";
/// The exclusive upper bound of segment ids, so that an id and an offset together fit into the 64 bits of an LSN.
pub(crate) const SEGMENT_ID_LIMIT: SegmentId = SegmentId(1 << 32);
/// The size in bytes of the largest valid segment. It keeps offsets well within the 32 bits that an LSN has for them.
pub(crate) const SEGMENT_CAPACITY_MAX: u64 = 1 << 30;
/// The size in bytes of the smallest valid segment: the header, the OPEN frame that begins every segment, and the space
/// reserved for the SYNCED and SEAL frames that end it.
pub(crate) const SEGMENT_CAPACITY_MIN: u64 =
    SEGMENT_HEADER_LEN + record::SEGMENT_OPEN_FRAME_LEN + record::SEGMENT_END_RESERVE_BYTES;
/// The last bytes of a recycled file, until the log overwrites them. They tell recovery that the bytes after the last
/// frame may be left from the file's earlier use.
pub(crate) const REUSED_SEGMENT_STALE_TAIL_MARK: [u8; 8] = *b"RECYCLED";
/// The size in bytes of each write that fills a segment with zeros. Linux caches each write as one *folio*, a run of
/// pages, and a later small write to a large folio costs more CPU time at every sync.
const ZERO_FILL_CHUNK_BYTES: usize = 64 << 10;

/// The fields of a segment's header block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SegmentHeader {
    /// The id of the data directory that the segment belongs to.
    pub(crate) disk: DiskId,
    pub(crate) id: SegmentId,
    /// A random number that is mixed into the checksum of every frame header in this file.
    pub(crate) salt: u64,
    /// The size of the whole file in bytes.
    pub(crate) capacity: u64,
}

/// Why a header block was rejected.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum SegmentHeaderError {
    /// The header is intact, but has this other format version.
    Version(u32),
    /// The header is intact, but has values that only a later version writes.
    Later,
    /// The header is corrupt, for the given reason.
    Bad(&'static str),
}

impl SegmentHeader {
    /// Encodes the fields, without the zeros that complete the header block.
    pub(crate) fn encode(&self) -> [u8; HEADER_FIELDS_LEN] {
        let mut block = [0; HEADER_FIELDS_LEN];
        block[0..8].copy_from_slice(&SEGMENT_MAGIC);
        block[8..12].copy_from_slice(&SEGMENT_FORMAT_VERSION.to_le_bytes());
        block[12..16].copy_from_slice(&(SEGMENT_HEADER_LEN as u32).to_le_bytes());
        block[16..32].copy_from_slice(&self.disk.0);
        block[32..40].copy_from_slice(&self.id.0.to_le_bytes());
        block[40..48].copy_from_slice(&self.salt.to_le_bytes());
        block[48..56].copy_from_slice(&self.capacity.to_le_bytes());

        let crc = crc32fast::hash(&block[..60]);
        block[60..64].copy_from_slice(&crc.to_le_bytes());
        block
    }

    /// Decodes and verifies a header block of `SEGMENT_HEADER_LEN` bytes.
    pub(crate) fn decode(block: &[u8]) -> Result<Self, SegmentHeaderError> {
        let Some((fields, rest)) = block.split_first_chunk::<HEADER_FIELDS_LEN>() else {
            return Err(SegmentHeaderError::Bad("the file is shorter than a segment header"));
        };
        if crc32fast::hash(&fields[..60]) != u32_at(fields, 60) {
            return Err(SegmentHeaderError::Bad("the segment header does not match its checksum"));
        }
        // The magic's last byte is a version, and is checked below.
        if fields[0..7] != SEGMENT_MAGIC[0..7] {
            return Err(SegmentHeaderError::Bad("this is not a segment: wrong magic"));
        }

        // Check the version before the other fields: a later version may have moved them.
        if u32_at(fields, 8) != SEGMENT_FORMAT_VERSION {
            return Err(SegmentHeaderError::Version(u32_at(fields, 8)));
        }
        let has_known_layout = fields[7] == SEGMENT_MAGIC[7]
            && u64::from(u32_at(fields, 12)) == SEGMENT_HEADER_LEN
            && u32_at(fields, 56) == 0;
        if !has_known_layout {
            return Err(SegmentHeaderError::Later);
        }

        if *rest != [0; SEGMENT_HEADER_LEN as usize - HEADER_FIELDS_LEN] {
            return Err(SegmentHeaderError::Bad("the segment header is not followed by zeros"));
        }

        let mut disk = DiskId::default();
        disk.0.copy_from_slice(&fields[16..32]);
        let id = SegmentId(u64_at(fields, 32));
        let salt = u64_at(fields, 40);
        let capacity = u64_at(fields, 48);

        let is_valid_capacity = (SEGMENT_CAPACITY_MIN..=SEGMENT_CAPACITY_MAX).contains(&capacity)
            && capacity.is_multiple_of(FRAME_ALIGN);
        if !is_valid_capacity || !is_valid_id(id) {
            return Err(SegmentHeaderError::Bad("the segment header has values that are never written"));
        }
        Ok(Self { disk, id, salt, capacity })
    }

    /// Returns the offset by which ordinary frames must end. The space after it is reserved for SYNCED and SEAL.
    pub(crate) fn frames_end(&self) -> u64 {
        self.capacity - record::SEGMENT_END_RESERVE_BYTES
    }
}

/// Reads the little-endian `u32` at offset `at` of a header.
fn u32_at(fields: &[u8; HEADER_FIELDS_LEN], at: usize) -> u32 {
    let mut bytes = [0; 4];
    bytes.copy_from_slice(&fields[at..at + 4]);
    u32::from_le_bytes(bytes)
}

/// Reads the little-endian `u64` at offset `at` of a header.
fn u64_at(fields: &[u8; HEADER_FIELDS_LEN], at: usize) -> u64 {
    let mut bytes = [0; 8];
    bytes.copy_from_slice(&fields[at..at + 8]);
    u64::from_le_bytes(bytes)
}

fn is_valid_id(id: SegmentId) -> bool {
    (SegmentId::FIRST..SEGMENT_ID_LIMIT).contains(&id)
}

/// Returns the file name of the segment `id`.
pub(crate) fn file_name(id: SegmentId) -> String {
    format!("seg-{:016x}.wal", id.0)
}

/// Returns the id in a segment's file name, or `None` for any name that [`file_name`] does not produce.
pub(crate) fn parse_file_name(name: &str) -> Option<SegmentId> {
    let digits = name.strip_prefix("seg-")?.strip_suffix(".wal")?;
    let id = SegmentId(u64::from_str_radix(digits, 16).ok()?);

    // Parsing also accepts other spellings of the number, such as upper-case digits.
    (is_valid_id(id) && file_name(id) == name).then_some(id)
}

/// Returns the smallest segment size that fits an entry of `payload_max` bytes besides the mandatory frames.
pub(crate) fn segment_capacity_for(payload_max: u32) -> u64 {
    (SEGMENT_CAPACITY_MIN + frame_len(u64::from(payload_max))).next_multiple_of(SEGMENT_HEADER_LEN)
}

/// A failed file system call, with its operation and path.
#[derive(Debug)]
pub(crate) struct IoFailure {
    /// The operation, as a verb that completes "cannot … this path".
    pub(crate) op: &'static str,
    pub(crate) path: PathBuf,
    pub(crate) source: io::Error,
    /// Whether the call may have changed names in the directory, durably or not. If so, it is unknown what a crash
    /// would leave, and a retry is not safe.
    pub(crate) directory_unknown: bool,
}

impl IoFailure {
    /// Returns an adapter for `map_err`, for a call whose failure leaves the directory unchanged: a read, or any call
    /// on a temporary file.
    pub(crate) fn without_effect(op: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self { op, path: path.to_owned(), source, directory_unknown: false }
    }

    /// Returns an adapter for `map_err`, for a call whose failure leaves the directory in an unknown state.
    pub(crate) fn on_directory_change(op: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self { op, path: path.to_owned(), source, directory_unknown: true }
    }

    /// Returns an adapter for `map_err`, for a call that changes a single name. If that call fails for lack of space,
    /// nothing has changed. After any other failure the directory's state is unknown.
    pub(crate) fn on_entry_change(op: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self { op, path: path.to_owned(), directory_unknown: !is_no_space(&source), source }
    }

    /// Returns whether the call failed for lack of space, and may be retried once there is space. A failed directory
    /// sync may never be retried, whatever its cause.
    pub(crate) fn lacks_space(&self) -> bool {
        is_no_space(&self.source) && !self.directory_unknown
    }
}

impl From<IoFailure> for OpenError {
    fn from(IoFailure { op, path, source, .. }: IoFailure) -> Self {
        Self::io(op, &path)(source)
    }
}

/// Durably creates a segment that holds `header`, the encoded `frames`, and zeros up to its capacity. Replaces any file
/// of the same name. `progress` paces the syncs of the zeros, see [`fill_zeros`].
pub(crate) fn create_segment<F: Fs>(
    fs: &F,
    dir: &Path,
    header: &SegmentHeader,
    frames: &[u8],
    progress: &WalMaintenanceProgress,
) -> Result<F::File, IoFailure> {
    let path = dir.join(file_name(header.id));
    let temp = fs.temp(dir).map_err(IoFailure::without_effect("make", &path))?;
    temp.exempt_from_copy_on_write();
    create_segment_in(fs, dir, header, frames, progress, temp)
}

/// Does the work of [`create_segment`] in `temp`, which must not be longer than the segment.
pub(crate) fn create_segment_in<F: Fs>(
    fs: &F,
    dir: &Path,
    header: &SegmentHeader,
    frames: &[u8],
    progress: &WalMaintenanceProgress,
    temp: F::Temp,
) -> Result<F::File, IoFailure> {
    let path = dir.join(file_name(header.id));
    let mut head = vec![0; SEGMENT_HEADER_LEN as usize];
    head[..HEADER_FIELDS_LEN].copy_from_slice(&header.encode());
    head.extend_from_slice(frames);
    write_all_at(&temp, &head, 0).map_err(IoFailure::without_effect("write", &path))?;
    fill_zeros(&temp, head.len() as u64..header.capacity, Some(progress))
        .map_err(IoFailure::without_effect("write", &path))?;

    rename_into_place(fs, dir, temp, &path)
}

/// Durably turns `temp`, a compacted segment whose old name is durably gone, into a new spare.
///
/// The old frames stay in the file. `header` must differ from the file's old header only in its id, which makes every
/// old frame fail its checksum (FORMAT.md has the proof).
pub(crate) fn recycle_segment<F: Fs>(
    fs: &F,
    dir: &Path,
    header: &SegmentHeader,
    temp: F::Temp,
) -> Result<F::File, IoFailure> {
    let path = dir.join(file_name(header.id));

    // Clear the block after the header too, because a spare has zeros where its OPEN frame will go.
    let mut head = vec![0; 2 * SEGMENT_HEADER_LEN as usize];
    head[..HEADER_FIELDS_LEN].copy_from_slice(&header.encode());
    write_all_at(&temp, &head, 0).map_err(IoFailure::without_effect("write", &path))?;

    let mark_offset = header.capacity - REUSED_SEGMENT_STALE_TAIL_MARK.len() as u64;
    write_all_at(&temp, &REUSED_SEGMENT_STALE_TAIL_MARK, mark_offset)
        .map_err(IoFailure::without_effect("write", &path))?;

    rename_into_place(fs, dir, temp, &path)
}

/// Makes the content of `temp` durable, renames the file to `path`, and makes that name durable.
fn rename_into_place<F: Fs>(fs: &F, dir: &Path, temp: F::Temp, path: &Path) -> Result<F::File, IoFailure> {
    temp.sync_data().map_err(IoFailure::without_effect("sync", path))?;
    let file = fs.persist(temp, path).map_err(IoFailure::on_entry_change("name", path))?;
    fs.sync_dir(dir).map_err(IoFailure::on_directory_change("sync", dir))?;
    Ok(file)
}

/// Draws the salt for a new file's frame checksums. With it, frames of another file fail verification even if that file
/// had the same segment id.
pub(crate) fn random_checksum_salt<F: Fs>(fs: &F) -> io::Result<u64> {
    let [a, b, c, d, e, f, g, h, ..] = fs.entropy()?;
    Ok(u64::from_le_bytes([a, b, c, d, e, f, g, h]))
}

/// Writes real zeros over `range`. A hole, or blocks that are merely reserved, would cost a journal commit when the log
/// later writes and syncs them.
///
/// If `progress` is given, the zeros are synced in steps, so that one long sync does not delay the log's own syncs. The
/// caller does the final sync.
pub(crate) fn fill_zeros(
    file: &impl File,
    range: Range<u64>,
    progress: Option<&WalMaintenanceProgress>,
) -> io::Result<()> {
    let Range { start: mut from, end: to } = range;
    let zeros = vec![0; ZERO_FILL_CHUNK_BYTES.min(to.saturating_sub(from) as usize)];
    let mut unsynced = 0;

    while from < to {
        let step = zeros.len().min((to - from) as usize);
        write_all_at(file, &zeros[..step], from)?;
        from += step as u64;
        unsynced += step;

        if let Some(progress) = progress
            && from < to
            && unsynced >= progress.sync_interval_bytes()
        {
            file.sync_data()?;
            progress.record_step();
            unsynced = 0;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{FsOperation, ModelFs};

    fn header() -> SegmentHeader {
        SegmentHeader {
            disk: DiskId([0xAB; 16]),
            id: SegmentId(3),
            salt: 0x1122_3344_5566_7788,
            capacity: 65536,
        }
    }

    fn block(header: &SegmentHeader) -> Vec<u8> {
        let mut block = header.encode().to_vec();
        block.resize(SEGMENT_HEADER_LEN as usize, 0);
        block
    }

    #[test]
    fn the_segment_header_matches_the_golden_bytes() {
        let hex: String = header().encode().iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(
            hex,
            "524146544d4150010100000000100000abababababababababababababababab\
             03000000000000008877665544332211000001000000000000000000d6b2a18f"
        );
        assert_eq!(SegmentHeader::decode(&block(&header())), Ok(header()));
    }

    #[test]
    fn every_flipped_bit_in_a_segment_header_is_detected() {
        let whole = block(&header());
        for bit in 0..whole.len() * 8 {
            let mut bytes = whole.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert!(matches!(SegmentHeader::decode(&bytes), Err(SegmentHeaderError::Bad(_))), "bit {bit}");
        }
    }

    #[test]
    fn a_truncated_segment_header_is_refused() {
        for len in [0, 1, HEADER_FIELDS_LEN - 1] {
            let cut = SegmentHeader::decode(&block(&header())[..len]);
            assert_eq!(cut, Err(SegmentHeaderError::Bad("the file is shorter than a segment header")));
        }
    }

    /// One long sync would delay the log's syncs.
    #[test]
    fn a_large_segment_is_synced_in_steps_while_it_is_zero_filled() {
        let fs = ModelFs::new(1);
        let dir = Path::new("/d");
        fs.create_dir_all(dir).unwrap();
        let header = SegmentHeader {
            capacity: 3 * WalMaintenanceProgress::default().sync_interval_bytes() as u64 + SEGMENT_HEADER_LEN,
            ..header()
        };
        let file = create_segment(&fs, dir, &header, &[], &WalMaintenanceProgress::default()).unwrap();
        assert_eq!((file.len().unwrap(), fs.call_count_of(FsOperation::SyncData)), (header.capacity, 3));
    }

    #[test]
    fn a_segment_header_of_a_later_format_reports_its_version() {
        let mut bytes = block(&header());
        bytes[8] = 2;
        let crc = crc32fast::hash(&bytes[..60]);
        bytes[60..64].copy_from_slice(&crc.to_le_bytes());
        assert_eq!(SegmentHeader::decode(&bytes), Err(SegmentHeaderError::Version(2)));
    }

    #[test]
    fn only_canonical_segment_file_names_parse() {
        assert_eq!(file_name(SegmentId(0x1f)), "seg-000000000000001f.wal");
        assert_eq!(parse_file_name("seg-000000000000001f.wal"), Some(SegmentId(31)));
        for odd in [
            "seg-000000000000001F.wal",
            "seg-1f.wal",
            "seg-+00000000000001f.wal",
            "seg-0000000000000000.wal",
            "seg-0000000100000000.wal",
            "seg-000000000000001f.wal.bak",
            "seg-000000000000001f",
        ] {
            assert_eq!(parse_file_name(odd), None, "{odd}");
        }
    }
}
