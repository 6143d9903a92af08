//! Reads a damaged snapshot file.
//!
//! If only one byte is wrong, the checksum of the damaged section [locates](crate::mend) it, and the digest of the whole
//! file confirms the fix. After wider damage, each chunk that matches its own checksum is still intact.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

use super::format::{
    self, CHUNK_CRC_BYTES, CHUNK_WITH_CRC_BYTES, HEADER_LENGTH_AT, SNAPSHOT_HEADER_BYTES_MIN,
    SNAPSHOT_TRAILER_BYTES, SnapshotChunkLayout,
};
use super::read::{file_len, open_snapshot_file};
use super::{READ_OPERATION_TEXT, SnapshotError, SnapshotFileReader};
use crate::fs::{File, Fs, read_exact_at};
use crate::media;
use crate::mend::{ByteFix, MendedFile};

/// The longest header that is found although it is damaged, in bytes. Only many revoked keys make a longer one.
const FOUND_HEADER_BYTES_MAX: u64 = 4 << 10;

/// A damaged snapshot file whose chunks are read one by one.
pub struct SalvagedSnapshotFile {
    file: Box<dyn File>,
    path: PathBuf,
    length: u64,
    /// The length of the header, and so the offset of the first chunk.
    header_bytes: u64,
}

impl SalvagedSnapshotFile {
    /// Opens the file at `path`. Returns `None` if its chunks cannot be found.
    ///
    /// # Errors
    /// A file system call has failed.
    pub fn open<F: Fs>(fs: &F, path: &Path) -> Result<Option<Self>, SnapshotError> {
        let file = Box::new(open_snapshot_file(fs, path)?);
        let length = file_len(&*file, path)?;
        let mut salvaged = Self { file, path: path.into(), length, header_bytes: 0 };

        let start = salvaged.read(0, 3 * CHUNK_WITH_CRC_BYTES as u64)?;
        let stated = format::header_len(&start).ok();
        let stated = stated.filter(|length| {
            start.get(..*length).is_some_and(|header| format::decode_header(header).is_ok())
        });

        // Without its header, the file shows that header's length by where its second chunk verifies.
        let second_chunk_verifies = |header_bytes: &u64| {
            let chunk = start.get(*header_bytes as usize + CHUNK_WITH_CRC_BYTES..);
            chunk.is_some_and(|chunk| {
                salvaged.content_of(1, *header_bytes + CHUNK_WITH_CRC_BYTES as u64, chunk).is_some()
            })
        };
        let found =
            || (SNAPSHOT_HEADER_BYTES_MIN as u64..=FOUND_HEADER_BYTES_MAX).find(second_chunk_verifies);
        let Some(header_bytes) = stated.map(|length| length as u64).or_else(found) else { return Ok(None) };

        salvaged.header_bytes = header_bytes;
        Ok(Some(salvaged))
    }

    /// Returns the content of each chunk, or `None` for one that is lost. A file that may be cut short ends with a `None`.
    pub fn chunks(&self) -> impl Iterator<Item = Result<Option<Bytes>, SnapshotError>> {
        let offsets = (self.header_bytes..self.length).step_by(CHUNK_WITH_CRC_BYTES);
        let offsets = offsets.filter(|offset| self.length - offset > SNAPSHOT_TRAILER_BYTES as u64);
        let chunks = offsets.zip(0..).map(|(offset, number)| {
            let chunk = self.read(offset, CHUNK_WITH_CRC_BYTES as u64)?;
            Ok(self.content_of(number, offset, &chunk).map(Bytes::copy_from_slice))
        });

        // Only the last chunk is short. So the end is unknown if the file ends about where a full chunk does.
        let last_bytes = self.length.saturating_sub(self.header_bytes) % CHUNK_WITH_CRC_BYTES as u64;
        chunks.chain((last_bytes <= SNAPSHOT_TRAILER_BYTES as u64).then_some(Ok(None)))
    }

    /// Verifies chunk `number`, with which `bytes` begin at the file position `offset`.
    fn content_of<'a>(&self, number: u64, offset: u64, bytes: &'a [u8]) -> Option<&'a [u8]> {
        let before_trailer = self.length.checked_sub(offset + SNAPSHOT_TRAILER_BYTES as u64)?;
        format::verify_chunk(number, bytes.get(..before_trailer.min(CHUNK_WITH_CRC_BYTES as u64) as usize)?)
    }

    /// Reads up to `length` bytes from `offset` on.
    fn read(&self, offset: u64, length: u64) -> Result<Vec<u8>, SnapshotError> {
        let mut bytes = vec![0; length.min(self.length - offset) as usize];
        media::read_with_zeros_for_lost_sectors(&*self.file, &mut bytes, offset)
            .map_err(|error| SnapshotError::io(READ_OPERATION_TEXT, &self.path, error))?;
        Ok(bytes)
    }
}

impl SnapshotFileReader {
    /// Opens the file at `path`, whose verification has reported damage at `offset`. Returns `None` unless a change of
    /// one byte makes the whole file verify.
    ///
    /// # Errors
    /// A file system call has failed.
    pub fn open_mended<F: Fs>(fs: &F, path: &Path, offset: u64) -> Result<Option<Self>, SnapshotError> {
        let file = open_snapshot_file(fs, path)?;
        let length = file_len(&file, path)?;
        let fixes = candidates(&file, length, offset).unwrap_or_default();

        let file: Arc<dyn File> = Arc::new(file);
        for fix in fixes {
            match Self::of_file(MendedFile { file: file.clone(), length, fix }, path) {
                Ok(reader) => return Ok(Some(reader)),
                Err(error @ SnapshotError::Io { .. }) => return Err(error),
                Err(_) => {}
            }
        }
        Ok(None)
    }
}

/// Returns the possible fixes for the section at `offset`, or `None` if it cannot be read.
fn candidates(file: &impl File, length: u64, offset: u64) -> Option<Vec<ByteFix>> {
    let read = |offset, length| {
        let mut bytes = vec![0; length];
        read_exact_at(file, &mut bytes, offset).ok().map(|()| bytes)
    };
    if offset == length.checked_sub(SNAPSHOT_TRAILER_BYTES as u64)? {
        return Some(ByteFix::for_checksummed(&read(offset, SNAPSHOT_TRAILER_BYTES)?, offset));
    }

    let start = read(0, SNAPSHOT_HEADER_BYTES_MIN)?;
    let header_bytes = format::claimed_header_len(&start)?;
    if offset == 0 {
        // A wrong length hides where the header's checksum is, so each other length is tried too.
        let header = read(0, header_bytes).unwrap_or_default();
        let lengths = ByteFix::all_in(HEADER_LENGTH_AT as u64..HEADER_LENGTH_AT as u64 + 4);
        return Some(ByteFix::for_checksummed(&header, 0).into_iter().chain(lengths).collect());
    }

    let layout = SnapshotChunkLayout::of(length, header_bytes as u64)?;
    let number = layout.chunks_overlapping(offset..offset + 1).next()?;
    let (offset, chunk_bytes) = layout.chunk(number);
    let chunk = read(offset, chunk_bytes)?;
    let (stored, content) = chunk.split_first_chunk()?;

    let difference = format::chunk_crc(number, content) ^ u32::from_le_bytes(*stored);
    let covered = offset + CHUNK_CRC_BYTES as u64..offset + chunk_bytes as u64;
    Some(ByteFix::candidates(covered, offset, difference).collect())
}
