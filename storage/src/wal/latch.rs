//! Makes the log's first I/O failure permanent.
//!
//! After a failed write or sync, the content of the disk is unknown, and a retry may falsely report success. The log's
//! writer and its background maintenance jobs therefore share a [`FailureLatch`]. Whichever fails first sets the latch,
//! and both check it before they do further work.

use std::io;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use crate::error::StoreError;

/// Holds the description of a log's first failure. Clones share the same latch.
#[derive(Clone, Debug, Default)]
pub(crate) struct FailureLatch(Arc<OnceLock<String>>);

impl FailureLatch {
    /// Returns [`StoreError::Failed`] if the log has failed.
    pub(crate) fn check(&self) -> Result<(), StoreError> {
        match self.0.get() {
            Some(first) => Err(StoreError::Failed { first: first.clone() }),
            None => Ok(()),
        }
    }

    /// Returns whether the log has failed.
    pub(crate) fn is_set(&self) -> bool {
        self.0.get().is_some()
    }

    /// Sets the latch, unless an earlier failure has set it, and returns the error that describes this failure.
    pub(crate) fn fail(&self, op: &'static str, path: &Path, offset: u64, source: io::Error) -> StoreError {
        let first = format!("{op} {} at offset {offset}: {source}", path.display());
        self.0.get_or_init(|| first);
        StoreError::Io { op, path: path.to_owned(), offset, source }
    }
}
