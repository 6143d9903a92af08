//! Creates snapshot files, either from the local map ([`SnapshotFileWriter`]) or from a peer's bytes
//! ([`SnapshotFileReceiver`]).
//!
//! The writer is given content, and adds the header, the checksums and the trailer. The receiver is given a finished
//! file, and verifies it against the *id* that the peer has announced: the log position, the file's length and its
//! digest.
//!
//! Both append to a temporary file, and *publish* it in the same steps:
//!
//! 1. Sync the file.
//! 2. Check that the data directory has not been replaced.
//! 3. Rename the file, unless an intact snapshot of the same position exists. The log may refer to that one.
//! 4. Sync the directory.

use std::path::{Path, PathBuf};

use super::format::{
    self, CHUNK_CRC_BYTES, CHUNK_WITH_CRC_BYTES, SNAPSHOT_HEADER_BYTES_MIN, SNAPSHOT_TRAILER_BYTES,
    SnapshotTrailer, encode_header, encode_trailer,
};
use super::{
    CREATE_TEMP_OPERATION_TEXT, MEMBERS_MAX, ROSTER_MAX, SnapshotError, SnapshotFileHeader, file_name, read,
};
use crate::fs::{File, Fs, write_all_at};
use crate::types::{Position, SnapshotId};
use crate::wal::DirGuard;

/// An upper bound on a snapshot's unsynced bytes. It keeps the log's next sync from waiting for the whole file.
pub const SYNC_STEP: u64 = 8 * 1024 * 1024;

/// The number of bytes between two syncs, which a disk writes in a millisecond or two. The log's spare segments are
/// synced in steps for the same reason.
const SYNC_INTERVAL_BYTES: u64 = 2 * 1024 * 1024;
const _: () = assert!(SYNC_INTERVAL_BYTES <= SYNC_STEP, "SYNC_STEP bounds the unsynced bytes");

/// Writes one snapshot, holding one chunk in memory. A writer that is dropped before it is published leaves nothing on
/// the disk.
pub struct SnapshotFileWriter<F: Fs> {
    output: SnapshotTempFile<F>,
    position: Position,
    /// The chunk being filled. It starts with space for its checksum, and is never full between two calls.
    chunk: Vec<u8>,
    /// The number of chunks written so far.
    chunks: u64,
    /// The number of content bytes in those chunks.
    content: u64,
    /// The running hash of the header and the chunks written so far.
    digest: Box<blake3::Hasher>,
}

impl<F: Fs> SnapshotFileWriter<F> {
    /// Starts the snapshot of `header.position` in a temporary file in `dir`.
    ///
    /// # Errors
    /// [`SnapshotError::TooManyMembers`], [`SnapshotError::NoSpace`], [`SnapshotError::Io`].
    pub fn create(fs: F, dir: &Path, header: SnapshotFileHeader) -> Result<Self, SnapshotError> {
        Self::with_roster(fs, dir, header, &[])
    }

    /// Like [`SnapshotFileWriter::create`], but stores `roster`, the encoded cluster configuration, instead of the
    /// header's voters. The file then has format version 2, which older releases cannot read. An empty `roster` is the
    /// same as none.
    ///
    /// # Errors
    /// The errors of [`SnapshotFileWriter::create`], and [`SnapshotError::Unsupported`] if `roster` is longer than
    /// [`ROSTER_MAX`] bytes.
    pub fn with_roster(
        fs: F,
        dir: &Path,
        header: SnapshotFileHeader,
        roster: &[u8],
    ) -> Result<Self, SnapshotError> {
        Self::with_fields(fs, dir, header, roster, &[])
    }

    /// Like [`SnapshotFileWriter::with_roster`], but also stores `fields` in the header, unless `roster` is empty. The file
    /// then has format version 3.
    ///
    /// # Errors
    /// As [`SnapshotFileWriter::with_roster`]. The fields count towards [`ROSTER_MAX`].
    #[doc(hidden)]
    pub fn with_fields(
        fs: F,
        dir: &Path,
        header: SnapshotFileHeader,
        roster: &[u8],
        fields: &[u8],
    ) -> Result<Self, SnapshotError> {
        let members = header.membership.voters.len();
        if members > MEMBERS_MAX {
            return Err(SnapshotError::TooManyMembers { members });
        }
        if roster.len() + fields.len() > ROSTER_MAX {
            let path = dir.join(file_name(header.position));
            return Err(SnapshotError::Unsupported { path, what: "a configuration of more than 32 KiB" });
        }

        let mut chunk = Vec::with_capacity(CHUNK_WITH_CRC_BYTES);
        chunk.resize(CHUNK_CRC_BYTES, 0);
        let output = SnapshotTempFile::create(fs, dir, header.position)?;
        let digest = Box::new(blake3::Hasher::new());
        let mut writer = Self { output, position: header.position, chunk, chunks: 0, content: 0, digest };

        writer.append_raw_and_digest(&encode_header(&header, roster, fields))?;
        Ok(writer)
    }

    /// Makes publishing fail unless the directory is still the one that `guard` has locked.
    #[must_use]
    pub fn guarded(mut self, guard: DirGuard<F>) -> Self {
        self.output.guard = Some(guard);
        self
    }

    /// Appends content. The file does not depend on how the content is split between calls.
    ///
    /// # Errors
    /// [`SnapshotError::NoSpace`] or [`SnapshotError::Io`]. After either, every call returns [`SnapshotError::Failed`].
    pub fn write(&mut self, mut content: &[u8]) -> Result<(), SnapshotError> {
        while !content.is_empty() {
            let free = CHUNK_WITH_CRC_BYTES - self.chunk.len();
            let (now, later) = content.split_at(free.min(content.len()));
            self.chunk.extend_from_slice(now);
            content = later;

            if self.chunk.len() == CHUNK_WITH_CRC_BYTES {
                self.end_chunk()?;
            }
        }

        self.output.check_usable()
    }

    /// Writes the trailer, syncs the file, renames it and syncs the directory. On `Ok`, the file is durable under
    /// [`file_name`] and may be recorded in the log.
    ///
    /// If an intact snapshot of the same position exists, the log may refer to it. That snapshot is then kept, and its
    /// id is returned.
    ///
    /// # Errors
    /// [`SnapshotError::NoSpace`] leaves nothing behind. After [`SnapshotError::Io`] the file may or may not exist.
    pub fn publish(mut self) -> Result<SnapshotId, SnapshotError> {
        let id = self.write_trailer()?;
        self.output.publish(id)
    }

    /// Writes the trailer, syncs the file, and renames it to `name`, which must not be that of a snapshot. The directory is
    /// not synced, so a power cut may bring back the file that had this name before.
    ///
    /// # Errors
    /// As [`SnapshotFileWriter::publish`].
    #[doc(hidden)]
    pub fn publish_as(mut self, name: &str) -> Result<(), SnapshotError> {
        self.output.path.set_file_name(name);
        self.write_trailer()?;
        self.output.sync_in_same_directory()?;

        let SnapshotTempFile { fs, temp, path, .. } = self.output;
        fs.persist(temp, &path)
            .map(drop)
            .map_err(|error| SnapshotError::io("rename a temporary file to", &path, error))
    }

    /// Writes the trailer, and opens the file for reading without giving it a name. The file disappears when the last
    /// clone of the reader is dropped.
    ///
    /// # Errors
    /// The errors of [`SnapshotFileWriter::write`] and of [`of_file`](super::SnapshotFileReader::of_file).
    #[doc(hidden)]
    pub fn into_unpublished_reader(mut self) -> Result<super::SnapshotFileReader, SnapshotError> {
        self.write_trailer()?;
        super::SnapshotFileReader::of_file(self.output.temp, &self.output.path)
    }

    /// Writes the last chunk and the trailer, and returns the id of the finished file.
    fn write_trailer(&mut self) -> Result<SnapshotId, SnapshotError> {
        self.output.check_usable()?;
        self.end_chunk()?;

        let length = self.output.offset + SNAPSHOT_TRAILER_BYTES as u64;
        let digest = *self.digest.finalize().as_bytes();
        self.output.append(&encode_trailer(&SnapshotTrailer { content: self.content, length, digest }))?;
        Ok(SnapshotId { position: self.position, length, digest })
    }

    /// Checksums and writes the current chunk, unless it is empty.
    fn end_chunk(&mut self) -> Result<(), SnapshotError> {
        let Some((crc, content)) = self.chunk.split_first_chunk_mut::<CHUNK_CRC_BYTES>() else {
            return Ok(());
        };
        if content.is_empty() {
            return Ok(());
        }

        *crc = format::chunk_crc(self.chunks, content).to_le_bytes();
        self.content += content.len() as u64;
        self.chunks += 1;

        // Move the buffer out, so that `self` can be borrowed for the write. Then reuse it for the next chunk.
        let mut chunk = std::mem::take(&mut self.chunk);
        let written = self.append_raw_and_digest(&chunk);
        chunk.truncate(CHUNK_CRC_BYTES);
        self.chunk = chunk;
        written
    }

    /// Appends `bytes` to the file as they are, and adds them to the digest.
    fn append_raw_and_digest(&mut self, bytes: &[u8]) -> Result<(), SnapshotError> {
        self.digest.update(bytes);
        self.output.append(bytes)
    }
}

/// Receives a snapshot file from a peer, byte for byte and in order.
///
/// After a broken connection the transfer resumes at [`SnapshotFileReceiver::offset`], but only if the peer announces
/// the same id again. A receiver that is dropped before it is published leaves nothing on the disk.
pub struct SnapshotFileReceiver<F: Fs> {
    output: SnapshotTempFile<F>,
    /// The id that the peer has announced.
    id: SnapshotId,
    /// Verifies the received bytes by reading them back from the file.
    verifier: read::SnapshotVerifier,
}

impl<F: Fs> SnapshotFileReceiver<F> {
    /// Starts to receive the announced snapshot `id` into `dir`. The snapshot may have at most `limit` bytes.
    ///
    /// # Errors
    /// [`SnapshotError::TooLarge`], [`SnapshotError::Mismatch`] for a length that no snapshot has,
    /// [`SnapshotError::NoSpace`], [`SnapshotError::Io`].
    pub fn create(fs: F, dir: &Path, id: SnapshotId, limit: u64) -> Result<Self, SnapshotError> {
        if id.length > limit {
            return Err(SnapshotError::TooLarge { length: id.length, limit });
        }
        if id.length < (SNAPSHOT_HEADER_BYTES_MIN + SNAPSHOT_TRAILER_BYTES) as u64 {
            let path = dir.join(file_name(id.position));
            return Err(SnapshotError::Mismatch { path, what: "no snapshot is that short" });
        }

        let output = SnapshotTempFile::create(fs, dir, id.position)?;
        Ok(Self { verifier: read::SnapshotVerifier::new(&output.path), output, id })
    }

    /// Makes publishing fail unless the directory is still the one that `guard` has locked.
    #[must_use]
    pub fn guarded(mut self, guard: DirGuard<F>) -> Self {
        self.output.guard = Some(guard);
        self
    }

    /// Returns the announced snapshot id.
    pub fn id(&self) -> &SnapshotId {
        &self.id
    }

    /// Returns the number of bytes received so far, which is where the next [`SnapshotFileReceiver::write`] continues.
    pub fn offset(&self) -> u64 {
        self.output.offset
    }

    /// Appends the file's next bytes.
    ///
    /// # Errors
    /// [`SnapshotError::Mismatch`] if there are more bytes than announced, in which case none of them is written.
    /// [`SnapshotError::NoSpace`] or [`SnapshotError::Io`] if the write fails, after which every call returns
    /// [`SnapshotError::Failed`].
    pub fn write(&mut self, bytes: &[u8]) -> Result<(), SnapshotError> {
        if bytes.len() as u64 > self.id.length.saturating_sub(self.output.offset) {
            return Err(self.mismatch_error("more bytes than announced"));
        }
        self.output.append(bytes)
    }

    /// Reads the next chunk back from the file and returns its content, so that the caller can decode the snapshot
    /// while it arrives. Returns `None` if that chunk has not fully arrived, or if no chunk is left.
    ///
    /// The chunk's checksum is verified, but only [`SnapshotFileReceiver::publish`] proves that the chunk belongs to
    /// the announced snapshot.
    ///
    /// # Errors
    /// [`SnapshotError::Damaged`], [`SnapshotError::Unreadable`], [`SnapshotError::Unsupported`].
    pub fn read_back(&mut self) -> Result<Option<&[u8]>, SnapshotError> {
        self.verifier.verify_next_chunk(&self.output.temp, self.output.offset..self.id.length)
    }

    /// Returns the encoded cluster configuration in the header, which is empty if the header has none. The result is
    /// valid once [`SnapshotFileReceiver::read_back`] has returned content.
    #[doc(hidden)]
    pub fn roster(&self) -> &[u8] {
        &self.verifier.roster
    }

    /// Restarts [`SnapshotFileReceiver::read_back`] at the first chunk.
    pub fn rewind(&mut self) {
        self.verifier = read::SnapshotVerifier::new(&self.output.path);
    }

    /// Reads back the remaining chunks, verifies the file against the announced id, and publishes it as
    /// [`SnapshotFileWriter::publish`] does.
    ///
    /// # Errors
    /// [`SnapshotError::Mismatch`], [`SnapshotError::Damaged`] or [`SnapshotError::Unsupported`] if the verification
    /// fails, in which case nothing is published. [`SnapshotError::Exists`] if a different intact snapshot of the same
    /// position exists. The other errors are those of [`SnapshotFileWriter::publish`].
    pub fn publish(mut self) -> Result<SnapshotFileHeader, SnapshotError> {
        self.output.check_usable()?;
        if self.output.offset != self.id.length {
            return Err(self.mismatch_error("fewer bytes than announced"));
        }

        let found = self.verifier.finish(&self.output.temp)?;
        if found.id != self.id {
            return Err(self.mismatch_error("another position or digest"));
        }

        let path = self.output.path.clone();
        let published = self.output.publish(self.id)?;
        if published == self.id { Ok(found.header) } else { Err(SnapshotError::Exists { path }) }
    }

    fn mismatch_error(&self, what: &'static str) -> SnapshotError {
        SnapshotError::Mismatch { path: self.output.path.clone(), what }
    }
}

/// An append-only temporary file that can be published as a snapshot.
struct SnapshotTempFile<F: Fs> {
    fs: F,
    dir: PathBuf,
    /// The lock on `dir`, if `dir` is the data directory of an open log.
    guard: Option<DirGuard<F>>,
    /// The path that the file gets when it is published.
    path: PathBuf,
    temp: F::Temp,
    /// The number of bytes written so far.
    offset: u64,
    /// The number of bytes that have been synced. It lags `offset` by at most [`SYNC_INTERVAL_BYTES`], plus one write.
    synced: u64,
    /// Whether a write or a sync has failed, so that the file's content is unknown.
    failed: bool,
}

impl<F: Fs> SnapshotTempFile<F> {
    /// Creates an empty temporary file in `dir` for the snapshot at `position`.
    fn create(fs: F, dir: &Path, position: Position) -> Result<Self, SnapshotError> {
        let path = dir.join(file_name(position));
        let temp =
            fs.temp(dir).map_err(|error| SnapshotError::io(CREATE_TEMP_OPERATION_TEXT, &path, error))?;
        let dir = dir.to_path_buf();
        Ok(Self { fs, dir, guard: None, path, temp, offset: 0, synced: 0, failed: false })
    }

    /// Returns an error if an earlier write has failed.
    fn check_usable(&self) -> Result<(), SnapshotError> {
        if self.failed { Err(SnapshotError::Failed { path: self.path.clone() }) } else { Ok(()) }
    }

    /// Writes `bytes` at the end of the file, and syncs the file if enough unsynced bytes have accumulated.
    fn append(&mut self, bytes: &[u8]) -> Result<(), SnapshotError> {
        self.check_usable()?;

        // The flag is cleared only on full success, because a failed write may leave bytes after `offset`.
        self.failed = true;
        write_all_at(&self.temp, bytes, self.offset)
            .map_err(|error| SnapshotError::io("write", &self.path, error))?;
        self.offset += bytes.len() as u64;
        if self.offset - self.synced >= SYNC_INTERVAL_BYTES {
            self.sync()?;
        }

        self.failed = false;
        Ok(())
    }

    fn sync(&mut self) -> Result<(), SnapshotError> {
        self.temp.sync_data().map_err(|error| SnapshotError::io("sync", &self.path, error))?;
        self.synced = self.offset;
        Ok(())
    }

    /// Syncs the file, and checks that the directory was not replaced. The files of another one must be neither overwritten
    /// nor adopted.
    fn sync_in_same_directory(&mut self) -> Result<(), SnapshotError> {
        self.sync()?;
        let Some(guard) = &self.guard else { return Ok(()) };
        guard.check_same_directory().map_err(SnapshotError::from_io_failure)
    }

    /// Syncs the file, renames it and syncs the directory, in this order. No other function gives a snapshot its name.
    ///
    /// Returns the id of the file that has the name afterwards: `id`, unless an existing snapshot was kept.
    fn publish(mut self, id: SnapshotId) -> Result<SnapshotId, SnapshotError> {
        self.sync_in_same_directory()?;

        // Two threads may publish a leader's snapshot and this node's own at the same position. The lock keeps one from
        // replacing the other.
        let _naming = self.guard.as_ref().map(|guard| guard.held.lock_naming());
        let published = match self.existing_snapshot()? {
            Some(existing) => existing,
            None => {
                self.fs
                    .persist(self.temp, &self.path)
                    .map_err(|error| SnapshotError::io("rename a temporary file to", &self.path, error))?;
                id
            }
        };

        // Sync even if an existing file was kept, because its name may not be durable yet.
        self.fs.sync_dir(&self.dir).map_err(|source| SnapshotError::Io {
            op: "sync directory",
            path: self.dir.clone(),
            source,
        })?;
        Ok(published)
    }

    /// Returns the id of an intact snapshot that already has the final name. Returns `None` if there is no such file,
    /// or if it is damaged or unsupported and so may be replaced.
    fn existing_snapshot(&self) -> Result<Option<SnapshotId>, SnapshotError> {
        match read::verify_file(&self.fs, &self.path) {
            Ok((id, _)) => Ok(Some(id)),
            Err(SnapshotError::Missing { .. } | SnapshotError::Damaged { .. }) => Ok(None),
            Err(SnapshotError::Unreadable { .. } | SnapshotError::Unsupported { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }
}
