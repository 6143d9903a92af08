//! Verifies and reads snapshot files.
//!
//! A file consists of a header, chunks of content with a checksum each, and a trailer with a digest of everything
//! before it. The snapshot's *id* is its log position, its file length and that digest. The header may hold a *roster*,
//! the encoded cluster configuration.
//!
//! A file is read in two stages:
//!
//! 1. A [`SnapshotVerifier`] checks the trailer, the header, every chunk and the digest. It uses positioned reads, for
//!    which a bad sector is an ordinary error. It can also follow a file that is still being received.
//! 2. A [`SnapshotFileReader`] maps the verified file into memory. It checks each chunk again before returning it,
//!    because the chunk's pages may have been evicted and read back corrupt.
//!
//! [`SnapshotFileReader::open`] runs both stages, and [`verify`] only the first. The chunks are numbered from 0, and
//! all but the last hold 64 KiB of content. So their positions, the *layout*, follow from the lengths of the file and
//! of its header.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

use super::format::{
    self, CHUNK_CRC_BYTES, CHUNK_WITH_CRC_BYTES, OpaqueParts, SNAPSHOT_HEADER_BYTES_MIN,
    SNAPSHOT_TRAILER_BYTES, SnapshotChunkLayout, SnapshotFormatError, decode_header, decode_trailer,
    verify_chunk,
};
use super::{
    MAP_OPERATION_TEXT, MEASURE_OPERATION_TEXT, OPEN_OPERATION_TEXT, SnapshotError, SnapshotFileHeader,
    file_name, parse_file_name,
};
use crate::fs::{File, Fs, MappedFile};
use crate::media;
use crate::types::SnapshotId;

const BAD_CHUNK_TEXT: &str = "a chunk's checksum does not match";

/// A verified, memory-mapped snapshot. The file may be unlinked while the reader exists.
#[derive(Clone, Debug)]
pub struct SnapshotFileReader {
    /// The path of the file, for error messages.
    path: PathBuf,
    pub(super) map: Arc<dyn MappedFile>,
    /// What the verification has found out about the file.
    checked: VerifiedSnapshotFile,
}

// The file is only read, so a panic leaves no broken state. `dyn MappedFile` does not declare that.
impl std::panic::UnwindSafe for SnapshotFileReader {}
impl std::panic::RefUnwindSafe for SnapshotFileReader {}

impl SnapshotFileReader {
    /// Verifies the whole file of snapshot `id` in `dir`, and then maps it.
    ///
    /// # Errors
    /// The same as for [`verify`].
    pub fn open<F: Fs>(fs: &F, dir: &Path, id: &SnapshotId) -> Result<Self, SnapshotError> {
        let path = dir.join(file_name(id.position));
        let file = open_snapshot_file(fs, &path)?;
        let checked = verify_against_id(&file, &path, id)?;
        Self::map(path, file, checked)
    }

    /// Maps snapshot `id` in `dir`, which this process has verified before. Reads only the header and the trailer. Each
    /// chunk is still verified when it is returned.
    ///
    /// # Errors
    /// The same as for [`verify`].
    pub fn open_verified<F: Fs>(fs: &F, dir: &Path, id: &SnapshotId) -> Result<Self, SnapshotError> {
        let path = dir.join(file_name(id.position));
        let file = open_snapshot_file(fs, &path)?;
        check_length(&file, &path, id)?;
        let checked = SnapshotVerifier::new(&path).read_header_and_trailer(&file)?;
        check_id(&checked, &path, id)?;
        Self::map(path, file, checked)
    }

    /// Verifies the snapshot file at `path`, without an expected id, and then maps it.
    ///
    /// # Errors
    /// The same as for [`verify`].
    pub fn open_file<F: Fs>(fs: &F, path: &Path) -> Result<Self, SnapshotError> {
        Self::of_file(open_snapshot_file(fs, path)?, path)
    }

    /// Like [`SnapshotFileReader::open_file`], for a file that is already open. `path` is used only in errors.
    ///
    /// # Errors
    /// The same as for [`verify`].
    pub fn of_file(file: impl File, path: &Path) -> Result<Self, SnapshotError> {
        Self::of_file_with_progress(file, path, |_, _| {})
    }

    /// Like [`SnapshotFileReader::open_file`], but calls `progress` after each chunk, with the number of bytes verified
    /// so far and the length of the file.
    ///
    /// # Errors
    /// The same as for [`verify`].
    pub fn open_file_with_progress<F: Fs>(
        fs: &F,
        path: &Path,
        progress: impl FnMut(u64, u64),
    ) -> Result<Self, SnapshotError> {
        Self::of_file_with_progress(open_snapshot_file(fs, path)?, path, progress)
    }

    /// Like [`SnapshotFileReader::of_file`], but reports progress as [`SnapshotFileReader::open_file_with_progress`]
    /// does.
    ///
    /// # Errors
    /// The same as for [`verify`].
    pub fn of_file_with_progress(
        file: impl File,
        path: &Path,
        progress: impl FnMut(u64, u64),
    ) -> Result<Self, SnapshotError> {
        let checked = SnapshotVerifier::new(path).finish_with_progress(&file, progress)?;
        Self::map(path.to_path_buf(), file, checked)
    }

    /// Maps a verified file, and checks that its length has not changed since the verification.
    fn map(path: PathBuf, file: impl File, checked: VerifiedSnapshotFile) -> Result<Self, SnapshotError> {
        let map = file.mapped().map_err(|error| SnapshotError::io(MAP_OPERATION_TEXT, &path, error))?;
        if map.len() as u64 != checked.id.length {
            return Err(SnapshotError::damaged(&path, map.len() as u64, "the file changed its length"));
        }
        Ok(Self { path, map, checked })
    }

    /// Returns the snapshot's metadata.
    pub fn header(&self) -> &SnapshotFileHeader {
        &self.checked.header
    }

    /// Returns the cluster configuration at the snapshot's position, as the writer encoded it. It is empty if the
    /// header lists voters instead.
    pub fn roster(&self) -> &Bytes {
        &self.checked.opaque.roster
    }

    /// Returns the header's further fields, as the writer encoded them. They are empty if it gave none.
    #[doc(hidden)]
    pub fn fields(&self) -> &Bytes {
        &self.checked.opaque.fields
    }

    /// Returns the snapshot's id, by which the log records it and a leader announces it.
    pub fn id(&self) -> &SnapshotId {
        &self.checked.id
    }

    /// Returns the length of the content in bytes.
    pub fn content_len(&self) -> u64 {
        self.checked.layout.content
    }

    /// Returns an iterator over the content, in slices of [`super::CHUNK`] bytes. The last slice may be shorter. Each
    /// slice is verified again, because its pages may have been evicted and read back corrupt.
    pub fn content(&self) -> SnapshotContentReader<'_> {
        SnapshotContentReader { reader: self, next: 0 }
    }

    /// Returns up to `length` raw bytes of the file from `offset` on, to be sent to a peer's
    /// [`super::SnapshotFileReceiver`]. Blocks on the disk.
    ///
    /// # Errors
    /// [`SnapshotError::Unreadable`] if the bytes have become unreadable since the file was verified, or
    /// [`SnapshotError::Io`] if the read failed for another cause.
    pub fn read(&self, offset: u64, length: usize) -> Result<Bytes, SnapshotError> {
        let at = usize::try_from(offset).unwrap_or(usize::MAX);
        self.map.read(at, length).map_err(|error| SnapshotError::read(&self.path, offset, error.into()))
    }

    /// Like [`SnapshotFileReader::read`], but also verifies every chunk that overlaps the range.
    ///
    /// # Errors
    /// [`SnapshotError::Damaged`], [`SnapshotError::Unreadable`].
    pub fn read_checked(&self, offset: u64, length: usize) -> Result<Bytes, SnapshotError> {
        let bytes = self.read(offset, length)?;
        for number in self.checked.layout.chunks_overlapping(offset..offset + bytes.len() as u64) {
            self.chunk(number)?;
        }
        Ok(bytes)
    }

    /// Returns the whole file, or no bytes if any of it has become unreadable. Use [`SnapshotFileReader::read`] to get
    /// the error.
    pub fn raw(&self) -> Bytes {
        self.read(0, self.map.len()).unwrap_or_default()
    }

    /// Verifies chunk `number`, and returns its content.
    fn chunk(&self, number: u64) -> Result<Bytes, SnapshotError> {
        let (offset, length) = self.checked.layout.chunk(number);
        let chunk = self.read(offset, length)?;
        match verify_chunk(number, &chunk) {
            Some(_) => Ok(chunk.slice(CHUNK_CRC_BYTES..)),
            None => Err(SnapshotError::damaged(&self.path, offset, BAD_CHUNK_TEXT)),
        }
    }
}

/// An iterator over the content of a [`SnapshotFileReader`], chunk by chunk. It ends after the first error.
#[derive(Debug)]
pub struct SnapshotContentReader<'a> {
    reader: &'a SnapshotFileReader,
    /// The number of the next chunk, or `u64::MAX` after an error.
    next: u64,
}

impl Iterator for SnapshotContentReader<'_> {
    type Item = Result<Bytes, SnapshotError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.next >= self.reader.checked.layout.chunks {
            return None;
        }

        let chunk = self.reader.chunk(self.next);
        self.next = if chunk.is_ok() { self.next + 1 } else { u64::MAX };
        Some(chunk)
    }
}

impl SnapshotFileReader {
    /// Like [`content`](Self::content), but starts at byte `offset` of the content.
    #[doc(hidden)]
    pub fn content_from(&self, offset: u64) -> impl Iterator<Item = Result<Bytes, SnapshotError>> {
        let chunk_bytes = super::CHUNK as u64;
        let mut skipped = (offset % chunk_bytes) as usize;
        let chunks = SnapshotContentReader { reader: self, next: offset / chunk_bytes };

        // Only the first chunk is shortened, because taking `skipped` leaves 0 behind.
        chunks.map(move |chunk| -> Result<Bytes, SnapshotError> {
            let chunk = chunk?;
            let start = std::mem::take(&mut skipped).min(chunk.len());
            Ok(chunk.slice(start..))
        })
    }
}

/// Verifies that the file of snapshot `id` is in `dir` and is intact, and returns its header. Checks the length, every
/// checksum, the digest and the position.
///
/// # Errors
/// [`SnapshotError::Missing`], [`SnapshotError::Damaged`], [`SnapshotError::Unreadable`],
/// [`SnapshotError::Unsupported`], or [`SnapshotError::Io`] where the file cannot be opened at all.
pub fn verify<F: Fs>(fs: &F, dir: &Path, id: &SnapshotId) -> Result<SnapshotFileHeader, SnapshotError> {
    verify_snapshot_with_details(fs, dir, id).map(|checked| checked.header)
}

/// Like [`verify`], but returns everything that the verification has found out.
pub(crate) fn verify_snapshot_with_details<F: Fs>(
    fs: &F,
    dir: &Path,
    id: &SnapshotId,
) -> Result<VerifiedSnapshotFile, SnapshotError> {
    let path = dir.join(file_name(id.position));
    verify_against_id(&open_snapshot_file(fs, &path)?, &path, id)
}

/// Verifies the snapshot file at `path`, without an expected id, and returns its id and header. If the file has a
/// snapshot's name, the position in that name must match the header.
///
/// # Errors
/// The same as for [`verify`].
pub fn verify_file<F: Fs>(fs: &F, path: &Path) -> Result<(SnapshotId, SnapshotFileHeader), SnapshotError> {
    let checked = verify_snapshot_file(&open_snapshot_file(fs, path)?, path)?;

    let name = path.file_name().and_then(|name| name.to_str()).and_then(parse_file_name);
    if name.is_some_and(|named| named != checked.id.position) {
        return Err(SnapshotError::damaged(
            path,
            0,
            "the position in its header differs from the one in its name",
        ));
    }

    Ok((checked.id, checked.header))
}

/// Reads only the header of a snapshot file, and returns it with the encoded configuration (see
/// [`SnapshotFileReader::roster`]). The header has its own checksum, so it identifies even a file whose content is
/// corrupt or cut short.
///
/// # Errors
/// The same as for [`verify`], but only for the header.
pub fn read_header<F: Fs>(fs: &F, path: &Path) -> Result<(SnapshotFileHeader, Bytes), SnapshotError> {
    read_header_with_fields(fs, path).map(|(header, roster, _fields)| (header, roster))
}

/// As [`read_header`], but also returns the header's [further fields](SnapshotFileReader::fields).
///
/// # Errors
/// As [`read_header`].
pub fn read_header_with_fields<F: Fs>(
    fs: &F,
    path: &Path,
) -> Result<(SnapshotFileHeader, Bytes, Bytes), SnapshotError> {
    let file = open_snapshot_file(fs, path)?;
    let length = file_len(&file, path)?;
    let checked = SnapshotVerifier::new(path).check_header(&file, length)?;
    Ok((checked.header, checked.opaque.roster, checked.opaque.fields))
}

/// What the checked header and trailer of a snapshot file say about it.
#[derive(Clone, Debug)]
pub(crate) struct VerifiedSnapshotFile {
    pub(super) id: SnapshotId,
    pub(super) header: SnapshotFileHeader,
    pub(crate) opaque: OpaqueParts,
    /// The positions of the chunks in the file.
    layout: SnapshotChunkLayout,
}

pub(super) fn open_snapshot_file<F: Fs>(fs: &F, path: &Path) -> Result<F::File, SnapshotError> {
    fs.open(path, false).map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => SnapshotError::Missing { path: path.to_path_buf() },
        _ => SnapshotError::io(OPEN_OPERATION_TEXT, path, error),
    })
}

/// Verifies the whole file, and that it is the snapshot `id`.
fn verify_against_id(
    file: &impl File,
    path: &Path,
    id: &SnapshotId,
) -> Result<VerifiedSnapshotFile, SnapshotError> {
    check_length(file, path, id)?;
    let checked = verify_snapshot_file(file, path)?;
    check_id(&checked, path, id)?;
    Ok(checked)
}

/// Checks that the file has the length in `id`. Damage is reported where the file ends or should have ended.
fn check_length(file: &impl File, path: &Path, id: &SnapshotId) -> Result<(), SnapshotError> {
    let length = file_len(file, path)?;
    if length == id.length {
        return Ok(());
    }

    let what = if length < id.length { "the file is cut short" } else { "the file is longer than recorded" };
    Err(SnapshotError::damaged(path, length.min(id.length), what))
}

/// Checks that the file's position, length and digest are those of `id`.
fn check_id(checked: &VerifiedSnapshotFile, path: &Path, id: &SnapshotId) -> Result<(), SnapshotError> {
    if checked.id != *id {
        return Err(SnapshotError::damaged(path, 0, "it is not the snapshot that was recorded"));
    }
    Ok(())
}

/// Verifies a whole file, using a buffer of one chunk.
fn verify_snapshot_file(file: &impl File, path: &Path) -> Result<VerifiedSnapshotFile, SnapshotError> {
    SnapshotVerifier::new(path).finish(file)
}

/// The contents of a header whose checksum matches.
struct CheckedHeader {
    header: SnapshotFileHeader,
    opaque: OpaqueParts,
    /// The length of the header in the file, in bytes.
    length: u64,
}

/// Verifies a file incrementally, from the first chunk to the last. It can follow a file that is still growing.
pub(super) struct SnapshotVerifier {
    path: PathBuf,
    /// Holds the bytes of the latest read, at most one chunk with its checksum.
    buffer: Vec<u8>,
    /// The running hash of the header and of the chunks verified so far.
    digest: Box<blake3::Hasher>,
    /// The layout of a growing file, once its header has arrived.
    layout: Option<SnapshotChunkLayout>,
    /// The number of the first chunk that has not been verified yet.
    next: u64,
    /// The encoded configuration, once [`SnapshotVerifier::verify_next_chunk`] has read the header.
    pub(super) roster: Bytes,
}

impl SnapshotVerifier {
    pub(super) fn new(path: &Path) -> Self {
        Self {
            path: path.into(),
            buffer: vec![0; CHUNK_WITH_CRC_BYTES],
            digest: Box::default(),
            layout: None,
            next: 0,
            roster: Bytes::new(),
        }
    }

    /// Verifies the next chunk of a growing file, and returns its content. Returns `None` if that chunk has not fully
    /// arrived, or if no chunk is left.
    ///
    /// `missing` is the byte range that has not arrived yet, and so ends at the file's final length. If 100 of 500
    /// bytes have arrived, it is `100..500`.
    pub(super) fn verify_next_chunk(
        &mut self,
        file: &impl File,
        missing: Range<u64>,
    ) -> Result<Option<&[u8]>, SnapshotError> {
        let arrived = missing.start;
        let file_length = missing.end;

        // No header is longer than a chunk, so the header is complete once a chunk's length or the whole file is there.
        let has_header_arrived = arrived >= file_length.min(CHUNK_WITH_CRC_BYTES as u64);
        if self.layout.is_none() && has_header_arrived {
            let trailer_at = file_length.saturating_sub(SNAPSHOT_TRAILER_BYTES as u64);
            let header = self.check_header(file, trailer_at)?;
            self.layout = SnapshotChunkLayout::of(file_length, header.length);
            self.roster = header.opaque.roster;
        }

        let Some(layout) = self.layout else { return Ok(None) };
        if self.next >= layout.chunks {
            return Ok(None);
        }

        let (offset, length) = layout.chunk(self.next);
        if offset + length as u64 > arrived {
            return Ok(None);
        }
        self.check_chunk(file, &layout).map(Some)
    }

    /// Verifies the remaining chunks and the digest of a file that is complete.
    pub(super) fn finish(&mut self, file: &impl File) -> Result<VerifiedSnapshotFile, SnapshotError> {
        self.finish_with_progress(file, |_, _| {})
    }

    /// Like [`finish`](Self::finish), but calls `progress` after each chunk, with the bytes verified and the file's
    /// length.
    fn finish_with_progress(
        &mut self,
        file: &impl File,
        mut progress: impl FnMut(u64, u64),
    ) -> Result<VerifiedSnapshotFile, SnapshotError> {
        let checked = self.read_header_and_trailer(file)?;
        while self.next < checked.layout.chunks {
            self.check_chunk(file, &checked.layout)?;
            // The digest has seen the header and the chunks so far. The trailer was checked first, and counts too.
            progress(self.digest.count() + SNAPSHOT_TRAILER_BYTES as u64, checked.id.length);
        }

        if *self.digest.finalize().as_bytes() != checked.id.digest {
            let end = checked.id.length - SNAPSHOT_TRAILER_BYTES as u64;
            return Err(SnapshotError::damaged(&self.path, end, "the digest does not match"));
        }
        Ok(checked)
    }

    /// Reads the header and the trailer, and checks them against the file's length.
    fn read_header_and_trailer(&mut self, file: &impl File) -> Result<VerifiedSnapshotFile, SnapshotError> {
        let length = file_len(file, &self.path)?;
        if length < (SNAPSHOT_HEADER_BYTES_MIN + SNAPSHOT_TRAILER_BYTES) as u64 {
            let what = "the file is cut short, too short for a header and a trailer";
            return Err(SnapshotError::damaged(&self.path, length, what));
        }
        let trailer_at = length - SNAPSHOT_TRAILER_BYTES as u64;

        // Decode both before reporting an error. A later format may have any trailer, so an unsupported header takes
        // precedence over a bad trailer, which in turn takes precedence over a damaged header.
        let trailer = decode_trailer(self.read(file, trailer_at, SNAPSHOT_TRAILER_BYTES)?);
        let header = match self.check_header(file, trailer_at) {
            Err(later @ SnapshotError::Unsupported { .. }) => return Err(later),
            header => header,
        };
        let trailer = trailer.map_err(|fault| self.format_error(trailer_at, fault))?;
        let CheckedHeader { header, opaque, length: header_length } = header?;

        // The trailer must agree with the layout that the file's length implies.
        let layout = match SnapshotChunkLayout::of(length, header_length) {
            Some(layout) if trailer.length == length && trailer.content == layout.content => layout,
            Some(_) | None => {
                let what = "the trailer's lengths are not the file's";
                return Err(SnapshotError::damaged(&self.path, trailer_at, what));
            }
        };

        let id = SnapshotId { position: header.position, length, digest: trailer.digest };
        Ok(VerifiedSnapshotFile { id, header, opaque, layout })
    }

    /// Reads `length` bytes at `offset` into the buffer, and returns them. `length` must not exceed a chunk with its
    /// checksum.
    fn read(&mut self, file: &impl File, offset: u64, length: usize) -> Result<&[u8], SnapshotError> {
        let buffer = self.buffer.get_mut(..length).unwrap_or_default();
        match media::read_detecting_media_errors(file, buffer, offset) {
            Ok(()) => Ok(buffer),
            Err(failure) => Err(SnapshotError::read(&self.path, offset, failure)),
        }
    }

    /// Reads and checks the header, which must not extend beyond the offset `end`.
    fn check_header(&mut self, file: &impl File, end: u64) -> Result<CheckedHeader, SnapshotError> {
        // The start of the header tells how long it is.
        let claimed = format::header_len(self.read(file, 0, SNAPSHOT_HEADER_BYTES_MIN)?);
        let length = claimed.map_err(|fault| self.format_error(0, fault))?;
        if length as u64 > end {
            return Err(SnapshotError::damaged(&self.path, 0, "the header does not fit the file"));
        }

        let decoded = decode_header(self.read(file, 0, length)?);
        let (header, opaque) = decoded.map_err(|fault| self.format_error(0, fault))?;

        // The header may be read more than once, but must enter the digest only once.
        if self.digest.count() == 0 {
            self.digest.update(self.buffer.get(..length).unwrap_or_default());
        }
        Ok(CheckedHeader { header, opaque, length: length as u64 })
    }

    /// Reads and verifies the next chunk, adds it to the digest, and returns its content.
    fn check_chunk(
        &mut self,
        file: &impl File,
        layout: &SnapshotChunkLayout,
    ) -> Result<&[u8], SnapshotError> {
        let (offset, length) = layout.chunk(self.next);
        self.read(file, offset, length)?;
        let chunk = self.buffer.get(..length).unwrap_or_default();
        let content = verify_chunk(self.next, chunk)
            .ok_or_else(|| SnapshotError::damaged(&self.path, offset, BAD_CHUNK_TEXT))?;

        self.digest.update(chunk);
        self.next += 1;
        Ok(content)
    }

    /// Adds this file's path, and the `offset` of the header or trailer, to a decoding error.
    fn format_error(&self, offset: u64, fault: SnapshotFormatError) -> SnapshotError {
        match fault {
            SnapshotFormatError::Damaged(what) => SnapshotError::damaged(&self.path, offset, what),
            SnapshotFormatError::Unsupported(what) => {
                SnapshotError::Unsupported { path: self.path.to_path_buf(), what }
            }
        }
    }
}

/// Verifies the chunks of a snapshot file whose final length is not known yet. A caller that reads a backup from a
/// stream can thus stop early if the stream holds something else.
pub struct ArrivingSnapshotVerifier(SnapshotVerifier);

impl ArrivingSnapshotVerifier {
    /// Creates a verifier. `path` is used only in errors.
    pub fn new(path: &Path) -> Self {
        Self(SnapshotVerifier::new(path))
    }

    /// Verifies the header and the chunks that end at or before the offset `end`. `end` must lie before the file's last
    /// chunk, which may be short.
    ///
    /// # Errors
    /// The same as for [`verify`].
    pub fn verify_up_to(&mut self, file: &impl File, end: u64) -> Result<(), SnapshotError> {
        let verifier = &mut self.0;

        // No header is longer than a chunk. The file's length is unknown, so assume an endless run of full chunks.
        if verifier.layout.is_none() && end >= CHUNK_WITH_CRC_BYTES as u64 {
            let header = verifier.check_header(file, end)?.length;
            verifier.layout = Some(SnapshotChunkLayout { header, content: u64::MAX, chunks: u64::MAX });
        }
        let Some(layout) = verifier.layout else { return Ok(()) };

        loop {
            // A chunk ends where the following one begins.
            let (chunk_end, _) = layout.chunk(verifier.next + 1);
            if chunk_end > end {
                return Ok(());
            }
            verifier.check_chunk(file, &layout)?;
        }
    }
}

pub(super) fn file_len(file: &impl File, path: &Path) -> Result<u64, SnapshotError> {
    file.len().map_err(|error| SnapshotError::io(MEASURE_OPERATION_TEXT, path, error))
}
