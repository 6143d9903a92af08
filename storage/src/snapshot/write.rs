//! Creates snapshot files, from the local map ([`SnapshotFileWriter`]) or from a peer's bytes ([`SnapshotFileReceiver`]). Both
//! write a temporary file and share the code that publishes it.

use std::path::{Path, PathBuf};

use super::format::{
    self, CHUNK_CRC_BYTES, CHUNK_WITH_CRC_BYTES, SNAPSHOT_HEADER_BYTES_MIN, SNAPSHOT_TRAILER_BYTES,
    SnapshotTrailer, encode_header, encode_trailer,
};
use super::{
    CREATE_TEMP_OPERATION_TEXT, MEMBERS_MAX, ROSTER_MAX, SnapshotError, SnapshotFileHeader, file_name, read,
};
use crate::fs::{File, Fs, write_all_at};
use crate::segment::IoFailure;
use crate::types::{Position, SnapshotId};
use crate::wal::DirGuard;

/// Upper bound on a snapshot's unsynced bytes, so that the log's next sync does not have to wait for the whole file.
pub const SYNC_STEP: u64 = 8 * 1024 * 1024;
/// Bytes between two syncs: what a disk writes in a millisecond or two. The log's spares are synced in steps too.
const SYNC_INTERVAL_BYTES: u64 = 2 * 1024 * 1024;
const _: () = assert!(SYNC_INTERVAL_BYTES <= SYNC_STEP, "SYNC_STEP bounds the unsynced bytes");

/// Writes one snapshot, holding one chunk in memory. Dropped unpublished, it leaves nothing behind.
pub struct SnapshotFileWriter<F: Fs> {
    output: SnapshotTempFile<F>,
    position: Position,
    /// The chunk being filled, room for its checksum first; never full between two calls.
    chunk: Vec<u8>,
    chunks: u64,
    content: u64,
    digest: Box<blake3::Hasher>,
}

impl<F: Fs> SnapshotFileWriter<F> {
    /// Begins the snapshot of `header.position` in `dir`.
    ///
    /// # Errors
    /// [`SnapshotError::TooManyMembers`], [`SnapshotError::NoSpace`], [`SnapshotError::Io`].
    pub fn create(fs: F, dir: &Path, header: SnapshotFileHeader) -> Result<Self, SnapshotError> {
        Self::with_roster(fs, dir, header, &[])
    }

    /// As [`SnapshotFileWriter::create`], with the encoded cluster configuration `roster` instead of the header's voters: at most
    /// [`ROSTER_MAX`] bytes. The file then has format version 2, which older releases cannot read. An empty `roster` means none.
    ///
    /// # Errors
    /// As [`SnapshotFileWriter::create`]; [`SnapshotError::Unsupported`] for a longer roster.
    pub fn with_roster(
        fs: F,
        dir: &Path,
        header: SnapshotFileHeader,
        roster: &[u8],
    ) -> Result<Self, SnapshotError> {
        let members = header.membership.voters.len();
        if members > MEMBERS_MAX {
            return Err(SnapshotError::TooManyMembers { members });
        }
        if roster.len() > ROSTER_MAX {
            let path = dir.join(file_name(header.position));
            return Err(SnapshotError::Unsupported { path, what: "a configuration of more than 32 KiB" });
        }
        let mut chunk = Vec::with_capacity(CHUNK_WITH_CRC_BYTES);
        chunk.resize(CHUNK_CRC_BYTES, 0);
        let mut output = SnapshotTempFile::create(fs, dir, header.position)?;
        output.has_roster = !roster.is_empty();
        let digest = Box::new(blake3::Hasher::new());
        let mut writer = Self { output, position: header.position, chunk, chunks: 0, content: 0, digest };
        writer.append_raw_and_digest(&encode_header(&header, roster))?;
        Ok(writer)
    }

    /// Publishes only if the directory at the path is still the one that `guard` has locked.
    #[must_use]
    pub fn guarded(mut self, guard: DirGuard<F>) -> Self {
        self.output.guard = Some(guard);
        self
    }

    /// Appends content. The file does not depend on how the content is split between calls.
    ///
    /// # Errors
    /// [`SnapshotError::NoSpace`] or [`SnapshotError::Io`]; every later call returns [`SnapshotError::Failed`].
    pub fn write(&mut self, mut content: &[u8]) -> Result<(), SnapshotError> {
        while !content.is_empty() {
            let room = CHUNK_WITH_CRC_BYTES - self.chunk.len();
            let (now, later) = content.split_at(room.min(content.len()));
            self.chunk.extend_from_slice(now);
            content = later;
            if self.chunk.len() == CHUNK_WITH_CRC_BYTES {
                self.end_chunk()?;
            }
        }
        self.output.check_usable()
    }

    /// Writes the trailer, syncs the file, renames it and syncs the directory. On `Ok` the file is durable under [`file_name`]
    /// and may be recorded in the log. If an intact snapshot of the same position exists, that one is kept and its id is
    /// returned, because the log may refer to it.
    ///
    /// # Errors
    /// [`SnapshotError::NoSpace`] leaves nothing behind. After [`SnapshotError::Io`] the file may or may not exist.
    pub fn publish(mut self) -> Result<SnapshotId, SnapshotError> {
        let id = self.write_trailer()?;
        self.output.publish(id)
    }

    /// Writes the trailer, and opens the file without giving it a name. It is gone with the last clone of the reader.
    ///
    /// # Errors
    /// As [`SnapshotFileWriter::write`], and [`Reader::of_file`](super::SnapshotFileReader::of_file).
    #[doc(hidden)]
    pub fn into_unpublished_reader(mut self) -> Result<super::SnapshotFileReader, SnapshotError> {
        self.write_trailer()?;
        super::SnapshotFileReader::of_file(self.output.temp, &self.output.path)
    }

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
        let mut chunk = std::mem::take(&mut self.chunk);
        let written = self.append_raw_and_digest(&chunk);
        chunk.truncate(CHUNK_CRC_BYTES);
        self.chunk = chunk;
        written
    }

    fn append_raw_and_digest(&mut self, bytes: &[u8]) -> Result<(), SnapshotError> {
        self.digest.update(bytes);
        self.output.append(bytes)
    }
}

/// Receives a snapshot file from a peer, byte for byte and in order. After a broken connection the transfer resumes at
/// [`SnapshotFileReceiver::offset`], but only if the peer announces the same id again. Dropped unpublished, it leaves nothing
/// behind.
pub struct SnapshotFileReceiver<F: Fs> {
    output: SnapshotTempFile<F>,
    id: SnapshotId,
    check: read::SnapshotVerifier,
}

impl<F: Fs> SnapshotFileReceiver<F> {
    /// Starts to receive the announced snapshot `id`, of at most `limit` bytes, into `dir`.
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
        Ok(Self { check: read::SnapshotVerifier::new(&output.path), output, id })
    }

    /// As [`SnapshotFileWriter::guarded`].
    #[must_use]
    pub fn guarded(mut self, guard: DirGuard<F>) -> Self {
        self.output.guard = Some(guard);
        self
    }

    /// The announced snapshot id.
    pub fn id(&self) -> &SnapshotId {
        &self.id
    }

    /// Bytes received so far: where the next [`SnapshotFileReceiver::write`] continues.
    pub fn offset(&self) -> u64 {
        self.output.offset
    }

    /// Appends the file's next bytes.
    ///
    /// # Errors
    /// [`SnapshotError::Mismatch`] for more bytes than announced (none of them is written), [`SnapshotError::NoSpace`],
    /// [`SnapshotError::Io`]; after the last two every call returns [`SnapshotError::Failed`].
    pub fn write(&mut self, bytes: &[u8]) -> Result<(), SnapshotError> {
        if bytes.len() as u64 > self.id.length.saturating_sub(self.output.offset) {
            return Err(self.mismatch_error("more bytes than announced"));
        }
        self.output.append(bytes)
    }

    /// Reads the next chunk's content back, if all of it has arrived. The chunk's checksum is verified, but only
    /// [`SnapshotFileReceiver::publish`] proves that it belongs to the announced snapshot.
    ///
    /// # Errors
    /// [`SnapshotError::Damaged`], [`SnapshotError::Unreadable`], [`SnapshotError::Unsupported`].
    pub fn read_back(&mut self) -> Result<Option<&[u8]>, SnapshotError> {
        self.check.verify_next_chunk(&self.output.temp, self.output.offset..self.id.length)
    }

    /// The encoded configuration in the header, once [`SnapshotFileReceiver::read_back`] has returned content. Empty if there is
    /// none.
    #[doc(hidden)]
    pub fn roster(&self) -> &[u8] {
        &self.check.roster
    }

    /// Restarts [`SnapshotFileReceiver::read_back`] at the first chunk.
    pub fn rewind(&mut self) {
        self.check = read::SnapshotVerifier::new(&self.output.path);
    }

    /// Reads back the remaining chunks, verifies the file against the announced id, and publishes it as
    /// [`SnapshotFileWriter::publish`] does.
    ///
    /// # Errors
    /// [`SnapshotError::Mismatch`], [`SnapshotError::Damaged`] or [`SnapshotError::Unsupported`] publish nothing;
    /// [`SnapshotError::Exists`] if a different intact snapshot of the same position exists; the others as for
    /// [`SnapshotFileWriter::publish`].
    pub fn publish(mut self) -> Result<SnapshotFileHeader, SnapshotError> {
        self.output.check_usable()?;
        if self.output.offset != self.id.length {
            return Err(self.mismatch_error("fewer bytes than announced"));
        }
        let found = self.check.finish(&self.output.temp)?;
        if found.id != self.id {
            return Err(self.mismatch_error("another position or digest"));
        }
        self.output.has_roster = !found.roster.is_empty();
        let path = self.output.path.clone();
        let existing = self.output.publish(self.id)?;
        if existing == self.id { Ok(found.header) } else { Err(SnapshotError::Exists { path }) }
    }

    fn mismatch_error(&self, what: &'static str) -> SnapshotError {
        SnapshotError::Mismatch { path: self.output.path.clone(), what }
    }
}

/// An append-only temporary file that can be published as a snapshot.
struct SnapshotTempFile<F: Fs> {
    fs: F,
    dir: PathBuf,
    /// Set if `dir` is a log's directory.
    guard: Option<DirGuard<F>>,
    /// The final path.
    path: PathBuf,
    temp: F::Temp,
    offset: u64,
    /// Bytes before this offset are synced. It lags `offset` by at most [`SYNC_INTERVAL_BYTES`], plus one write.
    synced: u64,
    /// The file has format version 2, so NODE must be upgraded before it is published.
    has_roster: bool,
    failed: bool,
}

impl<F: Fs> SnapshotTempFile<F> {
    fn create(fs: F, dir: &Path, position: Position) -> Result<Self, SnapshotError> {
        let path = dir.join(file_name(position));
        let temp =
            fs.temp(dir).map_err(|error| SnapshotError::io(CREATE_TEMP_OPERATION_TEXT, &path, error))?;
        let dir = dir.to_path_buf();
        Ok(Self { fs, dir, guard: None, path, temp, offset: 0, synced: 0, has_roster: false, failed: false })
    }

    fn check_usable(&self) -> Result<(), SnapshotError> {
        if self.failed { Err(SnapshotError::Failed { path: self.path.clone() }) } else { Ok(()) }
    }

    fn append(&mut self, bytes: &[u8]) -> Result<(), SnapshotError> {
        self.check_usable()?;
        // Cleared only on full success: a failed write may leave bytes after `offset`.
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

    /// Syncs the file, renames it and syncs the directory, in this order and nowhere else. Returns the id of the file now in
    /// place.
    fn publish(mut self, id: SnapshotId) -> Result<SnapshotId, SnapshotError> {
        self.sync()?;
        // If the directory was replaced, its files must be neither overwritten nor adopted.
        if let Some(guard) = &self.guard {
            let recognized =
                if self.has_roster { guard.require_format_2() } else { guard.check_same_directory() };
            recognized.map_err(|IoFailure { op, path, source, .. }| SnapshotError::Io {
                op,
                path,
                source,
            })?;
        }
        // A leader's snapshot and this node's own may have the same position, and be published by two threads.
        let _naming = self.guard.as_ref().map(|guard| guard.held.lock_naming());
        let existing = match self.existing_snapshot()? {
            Some(existing) => existing,
            None => {
                self.fs
                    .persist(self.temp, &self.path)
                    .map_err(|error| SnapshotError::io("rename a temporary file to", &self.path, error))?;
                id
            }
        };
        self.fs.sync_dir(&self.dir).map_err(|source| SnapshotError::Io {
            op: "sync directory",
            path: self.dir.clone(),
            source,
        })?;
        Ok(existing)
    }

    /// The id of an intact snapshot that already has the final name. A damaged one may be replaced.
    fn existing_snapshot(&self) -> Result<Option<SnapshotId>, SnapshotError> {
        match read::verify_file(&self.fs, &self.path) {
            Ok((id, _)) => Ok(Some(id)),
            Err(SnapshotError::Missing { .. } | SnapshotError::Damaged { .. }) => Ok(None),
            Err(SnapshotError::Unreadable { .. } | SnapshotError::Unsupported { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }
}
