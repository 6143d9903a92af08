//! Copies a pipe to a temporary file while it is validated, so that it can be read again.
//!
//! A pipe may be endless. Only what the validation has read is copied, so an endless line ends at the limit of a pair.
//! Endless valid lines end before the disk is full.

use std::fs::File;
use std::io::{self, Read, Write};
use std::sync::Arc;

use raftmap::storage::fs::Fs;
use raftmap::storage::os::OsFs;

/// The copy leaves one part in this many of the free space to other programs.
const SPARED_SPACE_DIVISOR: u64 = 10;

/// A reader that copies all that is read through it.
pub(super) struct SpoolingReader<R> {
    input: R,
    copy: Arc<File>,
    /// How many more bytes the copy may take.
    bytes_left: u64,
}

impl<R> SpoolingReader<R> {
    pub(super) fn new(input: R) -> io::Result<Self> {
        let copy = Arc::new(tempfile::tempfile().map_err(spool_error)?);
        let free = OsFs.available_space(&std::env::temp_dir()).unwrap_or(u64::MAX);
        Ok(Self { input, copy, bytes_left: free - free / SPARED_SPACE_DIVISOR })
    }

    /// Returns the temporary file.
    pub(super) fn copy(&self) -> Arc<File> {
        self.copy.clone()
    }
}

impl<R: Read> Read for SpoolingReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.input.read(buffer)?;
        let Some(bytes_left) = self.bytes_left.checked_sub(length as u64) else {
            return Err(spool_error(io::ErrorKind::StorageFull.into()));
        };

        self.bytes_left = bytes_left;
        self.copy.write_all(&buffer[..length]).map_err(spool_error)?;
        Ok(length)
    }
}

fn spool_error(error: io::Error) -> io::Error {
    io::Error::other(format!(
        "its copy in {} cannot be written: {error}; set TMPDIR to a directory with room for it, or import a file",
        std::env::temp_dir().display()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_copy_of_an_endless_pipe_stays_within_its_share_of_the_disk() {
        let endless = io::repeat(b'\n').take(1 << 20);
        let mut reader = SpoolingReader { bytes_left: 100_000, ..SpoolingReader::new(endless).unwrap() };
        let error = io::copy(&mut reader, &mut io::sink()).unwrap_err();
        assert!(error.to_string().contains("TMPDIR"), "{error}");
        assert!((1..=100_000).contains(&reader.copy().metadata().unwrap().len()));
    }
}
