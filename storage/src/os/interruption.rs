//! Cancels a recovery that is in progress.
//!
//! Recovering a large map takes long, and the caller that opens it may give up meanwhile. Recovery is a long series of
//! reads, and must already cope with the failure of any of them. So it needs no checks for cancellation: an
//! [`Interruption`] simply makes its next read fail.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;

use crate::fs::{Inode, MappedFile};

/// A switch that makes the calls of a file system fail. Clones share the switch.
#[derive(Clone, Debug, Default)]
pub struct Interruption(Arc<AtomicBool>);

/// The cause inside the `io::Error` of an interrupted call.
#[derive(Debug, thiserror::Error)]
#[error("the open was cancelled")]
struct Interrupted;

impl Interruption {
    /// Returns whether `error` was caused by an interruption, and therefore says nothing about the state of a file.
    pub fn has_caused(error: &io::Error) -> bool {
        error.get_ref().is_some_and(|inner| inner.is::<Interrupted>())
    }

    /// Makes every later read of a mapped file fail, and also every call that takes a path. The latter keeps recovery
    /// from acting on a file that it has failed to read.
    pub fn interrupt(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    /// Fails if [`Self::interrupt`] has been called.
    pub(super) fn check(&self) -> io::Result<()> {
        if self.0.load(Ordering::Relaxed) {
            return Err(io::Error::other(Interrupted));
        }
        Ok(())
    }

    /// Wraps `file` so that its reads fail after the interruption.
    pub(super) fn guard(self, file: Arc<dyn MappedFile>) -> Arc<dyn MappedFile> {
        Arc::new(InterruptibleFile { file, interruption: self })
    }
}

/// A mapped file that checks for an interruption before each read.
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
