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

#[derive(Debug, thiserror::Error)]
#[error("the open was cancelled")]
struct Interrupted;

impl Interruption {
    /// Whether `error` comes from an interruption, and so says nothing about the file.
    pub fn has_caused(error: &io::Error) -> bool {
        error.get_ref().is_some_and(|inner| inner.is::<Interrupted>())
    }

    /// From now on every call that takes a path fails, and so does every read of a mapped file. So the recovery cannot act on a file
    /// that it has failed to read.
    pub fn interrupt(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    pub(super) fn check(&self) -> io::Result<()> {
        if self.0.load(Ordering::Relaxed) {
            return Err(io::Error::other(Interrupted));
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
