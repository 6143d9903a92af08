//! Makes the first I/O failure permanent, for the writer and the maintenance jobs alike: what a failed write or sync left on the disk is
//! unknown, and a retry may falsely report success.

use std::io;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use crate::error::StoreError;

/// Shared between a log and its maintenance jobs.
#[derive(Clone, Debug, Default)]
pub(crate) struct FailureLatch(Arc<OnceLock<String>>);

impl FailureLatch {
    pub(crate) fn check(&self) -> Result<(), StoreError> {
        match self.0.get() {
            Some(first) => Err(StoreError::Failed { first: first.clone() }),
            None => Ok(()),
        }
    }

    pub(crate) fn is_set(&self) -> bool {
        self.0.get().is_some()
    }

    /// Sets the latch and returns the error for the caller.
    pub(crate) fn fail(&self, op: &'static str, path: &Path, offset: u64, source: io::Error) -> StoreError {
        let first = format!("{op} {} at offset {offset}: {source}", path.display());
        self.0.get_or_init(|| first);
        StoreError::Io { op, path: path.to_owned(), offset, source }
    }
}
