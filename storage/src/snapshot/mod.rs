//! Snapshot files. Each file holds the state of the map up to and including one log position, checksummed end to end.
//!
//! The content is opaque to this crate. A node creates a snapshot file from its own map with a [`SnapshotFileWriter`],
//! or from the bytes that its leader sends with a [`SnapshotFileReceiver`]. It checks a file with [`verify`], and reads
//! it with a [`SnapshotFileReader`].
//!
//! A snapshot is written under a temporary name, and is renamed only when it is complete and synced. The directory is
//! synced after that. A file that has a snapshot's name and fails its checks is therefore damaged, and never merely
//! unfinished. The snapshot takes effect only with its record in the write-ahead log, which the caller writes
//! afterwards.
//!
//! A file has three sections, whose bytes the `format` module defines:
//!
//! | section | bytes            | content                                                                 |
//! |---------|------------------|-------------------------------------------------------------------------|
//! | header  | 72 and more      | position, cluster, voters or configuration and fields, CRC-32           |
//! | chunks  | 4 + up to 64 KiB | CRC-32 of (chunk number, content), then content; only the last is short |
//! | trailer | 64               | content length, file length, BLAKE3 of all before the trailer, CRC-32   |
//!
//! The lengths come last, so the writer can stream content of unknown size. A reader computes each chunk's offset from
//! the lengths of the file and of its header.
//!
//! In this module's names, a *roster* is the encoded cluster configuration, which this crate also treats as opaque
//! bytes.

mod format;
mod read;
mod salvage;
#[cfg(test)]
mod tests;
mod write;

use std::io;
use std::path::{Path, PathBuf};

use raftmap_process::error::{apply, debug_with_message};

use crate::error::{advice_unless_explained, is_out_of_file_descriptors};
use crate::media::ReadFailure;
use crate::segment::IoFailure;
use crate::types::{ClusterId, Index, Position, StaticMembership, Term};

pub use format::{CHUNK, MEMBERS_MAX, ROSTER_MAX};
pub(crate) use format::{
    SNAPSHOT_MAGIC, SNAPSHOT_TRAILER_BYTES, TRAILER_MAGIC, TrailerLocation, is_later_snapshot,
};
pub(crate) use read::verify_snapshot_with_details;
#[doc(hidden)]
pub use read::{ArrivingSnapshotVerifier, read_header_with_fields};
pub use read::{SnapshotContentReader, SnapshotFileReader, read_header, verify, verify_file};
pub use salvage::SalvagedSnapshotFile;
pub use write::{SYNC_STEP, SnapshotFileReceiver, SnapshotFileWriter};

/// A snapshot's metadata, stored before its content.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotFileHeader {
    /// The position of the last log entry whose effect the content includes.
    pub position: Position,
    /// The cluster to which the snapshot belongs.
    pub cluster: ClusterId,
    /// The voters at `position`, at most [`MEMBERS_MAX`]. Empty if the file stores a full configuration instead: see
    /// [`SnapshotFileReader::roster`].
    pub membership: StaticMembership,
}

// The operations of `SnapshotError::Io` whose failure leaves the disk unchanged. `SnapshotError::is_final` recognizes
// them by these texts.
pub(crate) const OPEN_OPERATION_TEXT: &str = "open";
pub(crate) const READ_OPERATION_TEXT: &str = "read";
const MEASURE_OPERATION_TEXT: &str = "measure";
const MAP_OPERATION_TEXT: &str = "map";
pub(crate) const CREATE_TEMP_OPERATION_TEXT: &str = "make a temporary file for";

/// The reason why a snapshot file or a table could not be written or read.
#[apply(debug_with_message)]
#[derive(thiserror::Error)]
pub enum SnapshotError {
    /// The file is corrupt or incomplete. It is left untouched.
    #[error("{} is damaged at byte {offset}: {what}; keep the file, and use another copy", path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// The start of the damaged header, chunk or trailer, or the offset at which the file ends too early or should have
        /// ended.
        offset: u64,
        /// A description of the check that failed.
        what: &'static str,
    },
    /// The disk reports the bytes as lost. A read that fails for another cause is [`SnapshotError::Io`].
    #[error("the disk cannot read {} at byte {offset}; keep the file, and use another copy", path.display())]
    Unreadable {
        /// The file.
        path: PathBuf,
        /// The offset at which reading failed.
        offset: u64,
        /// The OS error.
        source: io::Error,
    },
    /// The snapshot file does not exist.
    #[error("{} does not exist; check the path, or use another copy", path.display())]
    Missing {
        /// The file that should be there.
        path: PathBuf,
    },
    /// The file is intact, but uses a feature that this version does not support.
    #[error(
        "snapshot {} has {what} that this version does not know; use the version that wrote it or a later one",
        path.display()
    )]
    Unsupported {
        /// The file.
        path: PathBuf,
        /// The unsupported feature.
        what: &'static str,
    },
    /// The bytes that arrived are not the snapshot that was announced. Nothing was published.
    #[error("received bytes are not the announced snapshot {}: {what}; ask for the snapshot again", path.display())]
    Mismatch {
        /// The snapshot's intended path.
        path: PathBuf,
        /// A description of the difference.
        what: &'static str,
    },
    /// An announced snapshot is larger than the limit. None of it was received.
    #[error("announced snapshot of {length} bytes is over the limit of {limit}; raise the limit")]
    TooLarge {
        /// The announced length in bytes.
        length: u64,
        /// The maximum length in bytes.
        limit: u64,
    },
    /// There are more voters than a header can hold.
    #[error("{members} members do not fit into a snapshot header, which holds at most {MEMBERS_MAX}")]
    TooManyMembers {
        /// The number of voters given.
        members: usize,
    },
    /// A different intact snapshot of the same position exists. It is kept, because the log may refer to it.
    #[error("snapshot {} exists with other content for the same position; use the existing snapshot", path.display())]
    Exists {
        /// The existing file.
        path: PathBuf,
    },
    /// The disk is full. Nothing was published, and a later attempt may succeed once space has been freed.
    #[error("no space for snapshot {}; free disk space or raise the disk quota", path.display())]
    NoSpace {
        /// The snapshot's intended path.
        path: PathBuf,
        /// The OS error.
        source: io::Error,
    },
    /// A file system call failed. If [`SnapshotError::is_final`] returns `true`, it is unknown what reached the disk,
    /// and the caller must stop and reopen the directory.
    #[error("cannot {op} {}{}", path.display(), advice_for_io_error(source))]
    Io {
        /// The operation that failed, as a verb phrase.
        op: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The OS error.
        source: io::Error,
    },
    /// An earlier call on the same writer failed. Drop the writer and start over.
    #[error("an earlier write of snapshot {} failed; write the snapshot again from its beginning", path.display())]
    Failed {
        /// The snapshot's intended path.
        path: PathBuf,
    },
}

impl SnapshotError {
    /// Returns whether the error is fatal. After a fatal error it is unknown what reached the disk, and a retry could
    /// falsely report success. The directory must then be reopened before it is trusted.
    pub fn is_final(&self) -> bool {
        match self {
            // A failure to open, measure, map, read or create a file leaves nothing behind. If a lack of file descriptors
            // prevented a directory sync, that sync takes place when the same snapshot is published again.
            Self::Io { op, source, .. } => {
                let harmless_operations = [
                    OPEN_OPERATION_TEXT,
                    READ_OPERATION_TEXT,
                    MEASURE_OPERATION_TEXT,
                    MAP_OPERATION_TEXT,
                    CREATE_TEMP_OPERATION_TEXT,
                ];
                let can_retry = harmless_operations.contains(op) || is_out_of_file_descriptors(source);
                !can_retry
            }
            Self::Failed { .. } => true,
            Self::Damaged { .. }
            | Self::Unreadable { .. }
            | Self::Missing { .. }
            | Self::Unsupported { .. } => false,
            Self::Mismatch { .. } | Self::TooLarge { .. } | Self::TooManyMembers { .. } => false,
            Self::Exists { .. } | Self::NoSpace { .. } => false,
        }
    }

    /// Wraps the error of the operation `op` on `path`, as `NoSpace` if a full disk or a limit caused it, or else as
    /// `Io`.
    pub(crate) fn io(op: &'static str, path: &Path, source: io::Error) -> Self {
        let path = path.to_path_buf();
        match source.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded | io::ErrorKind::FileTooLarge => {
                Self::NoSpace { path, source }
            }
            _ => Self::Io { op, path, source },
        }
    }

    /// Wraps a failed check or update of the data directory as `Io`, whatever its cause.
    pub(crate) fn from_io_failure(failure: IoFailure) -> Self {
        Self::Io { op: failure.op, path: failure.path, source: failure.source }
    }

    /// Wraps a failed read at `offset`, as `Unreadable` if the disk has lost the bytes, or else as `Io`.
    pub(crate) fn read(path: &Path, offset: u64, failure: ReadFailure) -> Self {
        match failure {
            ReadFailure::Media(source) => Self::Unreadable { path: path.into(), offset, source },
            ReadFailure::Other(source) => Self::Io { op: READ_OPERATION_TEXT, path: path.into(), source },
        }
    }

    /// Returns the error for a file that fails the check `what` at `offset`.
    pub(crate) fn damaged(path: &Path, offset: u64, what: &'static str) -> Self {
        Self::Damaged { path: path.to_path_buf(), offset, what }
    }
}

/// Returns the advice for the operator that ends the message of an I/O error.
fn advice_for_io_error(source: &io::Error) -> &'static str {
    let lacks_memory = source.kind() == io::ErrorKind::OutOfMemory;
    let advice = if lacks_memory { "; fix the cause and try again" } else { "; check the disk" };
    advice_unless_explained(source, advice)
}

/// Returns the file name of the snapshot at `position`: `snap-<index>-<term>.snap`, with 16 hexadecimal digits each.
pub fn file_name(position: Position) -> String {
    format!("snap-{:016x}-{:016x}.snap", position.index.0, position.term.0)
}

/// Returns the position in a snapshot's file name, or `None` for any name that [`file_name`] does not produce.
pub fn parse_file_name(name: &str) -> Option<Position> {
    let (index, term) = name.strip_prefix("snap-")?.strip_suffix(".snap")?.split_once('-')?;
    let number = |digits| u64::from_str_radix(digits, 16).ok();
    let position = Position { index: Index(number(index)?), term: Term(number(term)?) };

    // Reject signs, capitals and other widths, which would give one snapshot several names.
    (file_name(position) == name).then_some(position)
}
