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

/// The size in bytes of a sector, the smallest unit that a disk can lose.
const SECTOR_BYTES: u64 = 512;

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

/// Fills `buf` from `offset`, with zeros in place of the sectors that are lost.
pub(crate) fn read_with_zeros_for_lost_sectors(
    file: &(impl File + ?Sized),
    buf: &mut [u8],
    offset: u64,
) -> io::Result<()> {
    match read_detecting_media_errors(file, buf, offset) {
        Ok(()) => return Ok(()),
        Err(ReadFailure::Other(error)) => return Err(error),
        Err(ReadFailure::Media(_)) => {}
    }

    // Halve the range at a sector's boundary, until a single sector fails.
    let first_sector = offset / SECTOR_BYTES;
    let sectors = (offset + buf.len() as u64).div_ceil(SECTOR_BYTES) - first_sector;
    if sectors <= 1 {
        buf.fill(0);
        return Ok(());
    }

    let middle = (first_sector + sectors / 2) * SECTOR_BYTES;
    let (front, back) = buf.split_at_mut((middle - offset) as usize);
    read_with_zeros_for_lost_sectors(file, front, offset)?;
    read_with_zeros_for_lost_sectors(file, back, middle)
}
