//! Ends a recovery early. Recovery is a long series of reads, and survives the failure of any of them, so the interruption lets the
//! next read fail.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;

use crate::fs::{Inode, MappedFile};

/// A switch that makes the calls of a file system fail. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct Interruption(Arc<AtomicBool>);

impl Interruption {
    /// From now on no file can be opened, and no mapped file read.
    pub fn interrupt(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    pub(super) fn check(&self) -> io::Result<()> {
        if self.0.load(Ordering::Relaxed) {
            return Err(io::Error::other("the open was cancelled"));
        }
        Ok(())
    }

    /// Makes the reads of `file` fail after the interruption.
    pub(super) fn guard(self, file: Arc<dyn MappedFile>) -> Arc<dyn MappedFile> {
        Arc::new(InterruptibleFile { file, interruption: self })
    }
}

struct InterruptibleFile {
    file: Arc<dyn MappedFile>,
    interruption: Interruption,
}

impl MappedFile for InterruptibleFile {
    fn len(&self) -> usize {
        self.file.len()
    }

    fn read(&self, offset: usize, length: usize) -> io::Result<Bytes> {
        self.interruption.check()?;
        self.file.read(offset, length)
    }

    fn inode(&self) -> Option<Inode> {
        self.file.inode()
    }
}
