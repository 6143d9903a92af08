//! Opens a *source*: whatever path a user has given as a backup, to check it or to restore from it.
//!
//! The path's [`PathKind`] decides what happens:
//!
//! - A plain backup file is read in place.
//! - A pipe or a gzipped file can only be read once and in order, but a backup's reader needs random access. Such a
//!   *stream* is therefore *spooled*: copied to an unnamed temporary file.
//! - Anything else is refused, with an error that says what it is.
//!
//! A stream may be endless, or may expand enormously when it is decompressed. Two checks keep it from filling the disk:
//! the copy may use only a part of the free space, and the backup's checksums are verified while it arrives.

use std::io::{self, IsTerminal, Read};
use std::path::{Path, PathBuf};

use flate2::read::MultiGzDecoder;
use raftmap_process::error::{apply, debug_with_message};
use raftmap_storage::PathKind;
use raftmap_storage::fs::{Fs, write_all_at};
use raftmap_storage::os::{OsFile, OsFs, open_file_pipe_or_stdin, unnamed_file};
use raftmap_storage::snapshot::{ArrivingSnapshotVerifier, SnapshotError, SnapshotFileReader};

use crate::restore::progress::{ProgressReporter, Step};

/// How many bytes the verification of a stream stays behind the copy. A shorter stream is thus copied completely before
/// it is judged, which allows a more exact error about what it is.
const BACKUP_STREAM_UNVERIFIED_TAIL_BYTES: u64 = 16 << 20;

/// Why a path that was given as a backup could not be read as a backup. None of these errors means that a backup is
/// damaged.
#[apply(debug_with_message)]
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum SourceError {
    /// The source is not a backup, but another kind of file or directory.
    #[error(
        "{}{} is {kind}, and cannot be read as a backup; {}",
        if *gzipped { "the content of " } else { "" }, path.display(), kind.advice()
    )]
    #[non_exhaustive]
    OtherKind {
        /// The source.
        path: PathBuf,
        /// What the source is.
        kind: PathKind,
        /// Whether `kind` describes the content after decompression.
        gzipped: bool,
    },
    /// The source is a terminal.
    #[error("a backup is binary data, and {} is a terminal: use a pipe or name a file", path.display())]
    #[non_exhaustive]
    Terminal {
        /// The source.
        path: PathBuf,
    },
    /// The source's gzip data is cut short, invalid, or followed by other bytes.
    #[error(
        "cannot decompress {}: its gzip data is cut short or invalid; use another copy, or pipe it through `gzip -dc` if it is \
         only padded with zeros",
        path.display()
    )]
    #[non_exhaustive]
    Gzip {
        /// The source.
        path: PathBuf,
        /// The decoder's error.
        source: io::Error,
    },
    /// The source cannot be opened or read.
    #[error("cannot read {}", path.display())]
    #[non_exhaustive]
    Read {
        /// The source.
        path: PathBuf,
        /// The I/O error.
        source: io::Error,
    },
    /// The temporary copy of the source cannot be written.
    #[error("cannot pass {} through {}; set TMPDIR to a directory with room for it", path.display(), dir.display())]
    #[non_exhaustive]
    Spool {
        /// The source.
        path: PathBuf,
        /// The directory for temporary files.
        dir: PathBuf,
        /// The I/O error.
        source: io::Error,
    },
}

/// Why a source could not be opened as a backup.
#[derive(Debug, thiserror::Error)]
pub(crate) enum OpenSourceError {
    /// The source is not a backup, or cannot be read.
    #[error(transparent)]
    Source(#[from] SourceError),
    /// The source is a backup, but fails a check.
    #[error(transparent)]
    Backup(#[from] SnapshotError),
}

/// What a source turned out to be.
pub(crate) enum SourceKind {
    /// A backup file, a snapshot file, or a directory that may hold a log, which the caller opens by its path. `None`
    /// if nothing exists at the path.
    InPlace(Option<PathKind>),
    /// A backup that has arrived as a stream, and is completely copied and verified.
    Received(Box<SnapshotFileReader>),
}

/// Finds out what `path` is. If it is a stream, also copies it to a temporary file and verifies it.
pub(crate) fn identify_restore_source(
    fs: &impl Fs,
    path: &Path,
    progress: &ProgressReporter,
) -> Result<SourceKind, OpenSourceError> {
    match fs.path_kind(path).map_err(|source| read_error(path, source))? {
        kind @ (None
        | Some(
            PathKind::Backup | PathKind::Snapshot | PathKind::DataDirectory | PathKind::Directory,
        )) => Ok(SourceKind::InPlace(kind)),
        Some(PathKind::Stream | PathKind::Gzip) => {
            Ok(SourceKind::Received(spool_backup(path, progress)?.into()))
        }
        Some(kind) => Err(wrong_file_kind_error(path, kind, false)),
    }
}

/// Opens and verifies the backup at `path`, which may be a file or a stream, but not a directory.
pub(crate) fn open_backup(
    path: &Path,
    progress: &ProgressReporter,
) -> Result<SnapshotFileReader, OpenSourceError> {
    match identify_restore_source(&OsFs, path, progress)? {
        SourceKind::InPlace(Some(kind)) if kind.is_directory() => {
            Err(wrong_file_kind_error(path, kind, false))
        }
        SourceKind::InPlace(_) => {
            Ok(SnapshotFileReader::open_file_with_progress(&OsFs, path, progress.verification_callback())?)
        }
        SourceKind::Received(reader) => Ok(*reader),
    }
}

/// Copies the stream at `path` to a temporary file, and returns a reader for the verified copy.
fn spool_backup(path: &Path, progress: &ProgressReporter) -> Result<SnapshotFileReader, OpenSourceError> {
    let input = open_file_pipe_or_stdin(path).map_err(|source| read_error(path, source))?;
    if input.is_terminal() {
        return Err(SourceError::Terminal { path: path.into() }.into());
    }

    let dir = std::env::temp_dir();
    // Leave a tenth of the free space to the other programs that need the directory.
    let bytes_max = OsFs.available_space(&dir).map_or(u64::MAX, |free| free - free / 10);
    BackupInputStream::new(path, input)?.spool_to_temp_file(&dir, bytes_max, progress)
}

/// A source that is read in order, one piece at a time, and is decompressed if it is gzipped.
struct BackupInputStream<'a> {
    /// The source's path, for error messages.
    path: &'a Path,
    /// The rest of the source, after decompression.
    input: Box<dyn Read + 'a>,
    gzipped: bool,
    /// The piece that was read last. It is empty at the end of the stream.
    piece: Vec<u8>,
}

impl<'a> BackupInputStream<'a> {
    /// Detects whether `input` is gzipped, and reads the first piece of its content.
    fn new(path: &'a Path, input: impl Read + 'a) -> Result<Self, OpenSourceError> {
        let mut stream = Self { path, input: Box::new(input), gzipped: false, piece: Vec::new() };
        stream.read_piece()?;

        // For gzip data, start again: decompress the piece that was already read, and then the rest.
        if PathKind::detect_from_first_bytes(&stream.piece) == PathKind::Gzip {
            let input = Box::new(MultiGzDecoder::new(io::Cursor::new(stream.piece).chain(stream.input)));
            stream = Self { path, input, gzipped: true, piece: Vec::new() };
            stream.read_piece()?;
        }
        Ok(stream)
    }

    /// Replaces `piece` with the next bytes of the stream.
    fn read_piece(&mut self) -> Result<(), SourceError> {
        self.piece.clear();
        match self.input.by_ref().take(PathKind::DETECTION_PREFIX_BYTES as u64).read_to_end(&mut self.piece) {
            Ok(_) => Ok(()),
            // An error that is not from the operating system is from the gzip decoder.
            Err(source) if self.gzipped && source.raw_os_error().is_none() => {
                Err(SourceError::Gzip { path: self.path.into(), source })
            }
            Err(source) => Err(read_error(self.path, source)),
        }
    }

    /// Copies the stream to an unnamed file of at most `bytes_max` bytes in `dir`, and returns a reader for the
    /// verified copy.
    fn spool_to_temp_file(
        mut self,
        dir: &Path,
        bytes_max: u64,
        progress: &ProgressReporter,
    ) -> Result<SnapshotFileReader, OpenSourceError> {
        let path = self.path;
        let gzipped = self.gzipped;
        let spool_error = |source| SourceError::Spool { path: path.into(), dir: dir.into(), source };

        // Refuse a known other kind of file at once. An unknown beginning may be that of a damaged backup.
        let begins_as = PathKind::detect_from_first_bytes(&self.piece);
        if !matches!(begins_as, PathKind::Backup | PathKind::Unknown) {
            return Err(wrong_file_kind_error(path, begins_as, gzipped));
        }

        let file: OsFile = unnamed_file(dir).map_err(spool_error)?;
        let mut verifier = ArrivingSnapshotVerifier::new(path);
        let mut length = 0;
        while !self.piece.is_empty() {
            let end = length + self.piece.len() as u64;
            if end > bytes_max {
                return Err(spool_error(io::ErrorKind::StorageFull.into()).into());
            }
            write_all_at(&file, &self.piece, length).map_err(spool_error)?;
            length = end;
            progress.report(Step::Receiving, length, None);

            let verify_through = length.saturating_sub(BACKUP_STREAM_UNVERIFIED_TAIL_BYTES);
            match verifier.verify_up_to(&file, verify_through) {
                // A stream that neither begins like a backup nor passes its checks is something else.
                Err(_) if begins_as == PathKind::Unknown => {
                    return Err(wrong_file_kind_error(path, begins_as, gzipped));
                }
                verified => verified?,
            }
            self.read_piece()?;
        }

        // With the whole file at hand, its kind can be told for certain.
        match PathKind::of_file(&file).map_err(spool_error)? {
            PathKind::Backup => {
                Ok(SnapshotFileReader::of_file_with_progress(file, path, progress.verification_callback())?)
            }
            kind => Err(wrong_file_kind_error(path, kind, gzipped)),
        }
    }
}

/// Returns the error for a source that is of another `kind` than a backup.
fn wrong_file_kind_error(path: &Path, kind: PathKind, gzipped: bool) -> OpenSourceError {
    SourceError::OtherKind { path: path.into(), kind, gzipped }.into()
}

/// Returns the error for a source that cannot be opened or read.
fn read_error(path: &Path, source: io::Error) -> SourceError {
    SourceError::Read { path: path.into(), source }
}

#[cfg(test)]
mod tests {
    use raftmap_storage::snapshot::{SnapshotFileHeader, SnapshotFileWriter, file_name};
    use raftmap_storage::types::{ClusterId, Position, StaticMembership};

    use super::*;

    fn backup(dir: &Path, content: u64) -> Vec<u8> {
        let position = Position::new(content, 1);
        let header = SnapshotFileHeader {
            position,
            cluster: ClusterId([1; 16]),
            membership: StaticMembership::default(),
        };
        let mut writer = SnapshotFileWriter::create(OsFs, dir, header).unwrap();
        writer.write(&vec![7; content as usize]).unwrap();
        writer.publish().unwrap();
        std::fs::read(dir.join(file_name(position))).unwrap()
    }

    #[test]
    fn a_piped_backup_is_spooled_only_while_its_checksums_match_and_there_is_room() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path();
        let path = Path::new("pipe");
        let spool = |input: &mut dyn Read, room| {
            BackupInputStream::new(path, input).unwrap().spool_to_temp_file(
                dir,
                room,
                &ProgressReporter::default(),
            )
        };
        let long = backup(dir, BACKUP_STREAM_UNVERIFIED_TAIL_BYTES + 500_000);
        let room = BACKUP_STREAM_UNVERIFIED_TAIL_BYTES + (1 << 20);
        assert_eq!(spool(&mut &long[..], room).unwrap().id().length, long.len() as u64);
        assert!(matches!(
            spool(&mut &long[..], 1 << 20),
            Err(OpenSourceError::Source(SourceError::Spool { .. }))
        ));
        let endless = spool(&mut long[..200_000].chain(io::repeat(0)), room);
        assert!(
            matches!(endless, Err(OpenSourceError::Backup(SnapshotError::Damaged { .. }))),
            "{endless:?}"
        );
        let zeros = spool(&mut io::repeat(0), room);
        assert!(matches!(zeros, Err(OpenSourceError::Source(SourceError::OtherKind { .. }))), "{zeros:?}");
        assert_eq!(std::fs::read_dir(dir).unwrap().count(), 1);
    }
}
