//! The client's access to the [internal key space](crate::kv::InternalSpace), and the refusal of the user's writes to it.

use bytes::Bytes;

use super::Clerk;
use super::error::{Error, Result};
use crate::kv::{INTERNAL_PREFIX, InternalSpace, Page, Scan, SelectTarget, is_internal};

impl Clerk {
    /// Returns a handle whose keys are those of `space`, under this handle's prefix.
    #[doc(hidden)]
    #[must_use]
    pub fn internal(&self, space: InternalSpace) -> Self {
        Self { prefix: space.key(&self.prefix), is_internal: true, ..self.clone() }
    }

    /// Returns a handle without a prefix, which may use internal keys as well as the user's.
    #[doc(hidden)]
    #[must_use]
    pub fn with_whole_keys(&self) -> Self {
        Self { prefix: Bytes::new(), is_internal: true, ..self.clone() }
    }

    /// Returns one page of `scan` with only the first byte of each value.
    ///
    /// # Errors
    /// As [`scan`](Self::scan).
    #[doc(hidden)]
    pub async fn outlines(&self, scan: Scan) -> Result<Page> {
        self.select_page(SelectTarget::Outlines(scan)).await
    }

    /// Refuses a write of the user to `key`, which includes the handle's prefix, if that is an internal key.
    #[inline]
    pub(super) fn check_not_reserved(&self, key: &[u8]) -> Result<()> {
        if self.is_internal { Ok(()) } else { check_not_internal(key) }
    }
}

/// Fails if `key`, which the user has chosen, is an internal key.
#[inline]
pub(super) fn check_not_internal(key: &[u8]) -> Result<()> {
    if is_internal(key) { Err(reserved_key_error()) } else { Ok(()) }
}

#[cold]
pub(super) fn reserved_key_error() -> Error {
    Error::Protocol(format!(
        "keys that begin with \"{}\" are reserved for raftmap itself: choose another key",
        INTERNAL_PREFIX.escape_ascii()
    ))
}
