//! Decides which failed reads are evidence of damage.
//!
//! A damaged directory is refused, and its member may be rebuilt, so the verdict needs evidence. A read counts as a
//! *media error* only if the disk or the file system reports that the bytes are lost, as it does when one of its own
//! checksums fails. A lack of memory, descriptors or permission says nothing about the file.

use std::io;

use rustix::io::Errno;

use crate::fs::{File, read_exact_at};

/// The error numbers that report a bad sector, or a failed check in a file system or an integrity layer.
#[cfg(target_os = "linux")]
const MEDIA_ERRNOS: &[Errno] = &[Errno::IO, Errno::BADMSG, Errno::ILSEQ, Errno::NODATA, Errno::UCLEAN];
#[cfg(not(target_os = "linux"))]
const MEDIA_ERRNOS: &[Errno] = &[Errno::IO, Errno::BADMSG, Errno::ILSEQ];

/// Why a read failed.
#[derive(Debug)]
pub(crate) enum ReadFailure {
    /// The bytes are lost.
    Media(io::Error),
    /// The bytes may be intact.
    Other(io::Error),
}

impl From<io::Error> for ReadFailure {
    fn from(error: io::Error) -> Self {
        let is_lost = match Errno::from_io_error(&error) {
            Some(errno) => MEDIA_ERRNOS.contains(&errno),
            // Without an error number, the file was cut short, or the error comes from a file system that is not the
            // operating system's.
            None => matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::Other),
        };
        if is_lost { Self::Media(error) } else { Self::Other(error) }
    }
}

/// Fills `buf` from `offset`, and classifies a failure.
///
/// The bytes count as lost only if a second read fails too, because the connection to a disk may be down for a moment.
/// If the second read succeeds, the first error is returned as [`ReadFailure::Other`].
pub(crate) fn read_detecting_media_errors(
    file: &(impl File + ?Sized),
    buf: &mut [u8],
    offset: u64,
) -> Result<(), ReadFailure> {
    let first_error = match read_exact_at(file, buf, offset).map_err(ReadFailure::from) {
        Err(ReadFailure::Media(error)) => error,
        other => return other,
    };

    match read_exact_at(file, buf, offset) {
        Ok(()) => Err(ReadFailure::Other(first_error)),
        Err(second_error) => Err(ReadFailure::from(second_error)),
    }
}
