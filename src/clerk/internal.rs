//! The client's access to the [internal key space](crate::kv::InternalSpace), and the refusal of the user's writes to it.

use bytes::Bytes;

use super::error::{Error, Result};
use super::{Clerk, unexpected_response};
use crate::kv::{INTERNAL_PREFIX, InternalSpace, Outline, Scan, SelectTarget, is_internal};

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

    /// Returns one page of `scan` as outlines, and the scan of the next page.
    ///
    /// # Errors
    /// As [`scan`](Self::scan).
    #[doc(hidden)]
    pub async fn outlines(&self, scan: Scan) -> Result<(Vec<Outline>, Option<Scan>)> {
        let page = self.select_page(SelectTarget::Outlines(scan.clone())).await?;
        let next = scan.next(&page);
        let outlines = page.pairs.into_iter().map(Outline::decode).collect::<Option<_>>();
        Ok((outlines.ok_or_else(|| unexpected_response(&"an outline that is too short"))?, next))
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
