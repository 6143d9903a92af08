//! The client's access to the [internal key space](crate::kv::InternalSpace), and the refusal of the user's writes to it.

use bytes::Bytes;

use super::error::{Error, Result};
use super::{Clerk, unexpected_response};
use crate::kv::{INTERNAL_PREFIX, InternalSpace, Outline, Scan, SelectTarget, is_internal};
use crate::wire::client::{OLD_CLIENTS_GAUGE, Query};

impl Clerk {
    /// Returns a handle whose keys are those of `space`, under this handle's prefix. Write through it only if
    /// [`has_internal_space`](Self::has_internal_space).
    #[doc(hidden)]
    #[must_use]
    pub fn internal(&self, space: InternalSpace) -> Self {
        Self { prefix: space.key(&self.prefix), is_internal: true, ..self.clone() }
    }

    /// Returns a handle without a prefix, which may use internal keys as well as the user's.
    pub(super) fn with_whole_keys(&self) -> Self {
        Self { prefix: Bytes::new(), is_internal: true, ..self.clone() }
    }

    /// Returns whether the cluster's version allows internal keys. Sends no request once that has been true.
    ///
    /// # Errors
    /// As [`get`](Self::get).
    #[doc(hidden)]
    pub async fn has_internal_space(&self) -> Result<bool> {
        self.check_usable()?;
        if self.has_seen_internal_space() {
            return Ok(true);
        }

        // The read directs the client to a member that knows what is committed.
        self.read_index().await?;
        self.server_has_internal_space().await
    }

    /// Asks the current server whether the cluster's version allows internal keys. A server that lags may deny it.
    pub(super) async fn server_has_internal_space(&self) -> Result<bool> {
        let changes = self.cluster_changes();
        let has_space = self.server_metrics().await?.settled_cluster_version().has_internal_space();
        if has_space {
            self.shared.apply_input(|state, _| state.internal_space_in = Some(changes));
        }
        Ok(has_space)
    }

    /// Returns how many clients of the last release are connected to the leader. They know nothing of internal keys.
    ///
    /// # Errors
    /// As [`get`](Self::get).
    #[doc(hidden)]
    pub async fn old_clients(&self) -> Result<u64> {
        self.read_index().await?;
        Ok(self.server_metrics().await?.counters.get(OLD_CLIENTS_GAUGE).copied().unwrap_or_default())
    }

    /// Returns one page of `scan` as outlines, and the scan of the next page. The cluster must have
    /// [the internal space](Self::has_internal_space).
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

    /// Returns whether [`Self::has_internal_space`] has been true for the present cluster.
    pub(super) fn has_seen_internal_space(&self) -> bool {
        self.shared.apply_input(|state, _| state.internal_space_in) == Some(self.cluster_changes())
    }

    /// Refuses a write of the user to `key`, which includes the handle's prefix, if that is an internal key.
    #[inline]
    pub(super) fn check_not_reserved(&self, key: &[u8]) -> Result<()> {
        if self.is_internal { Ok(()) } else { check_not_internal(key) }
    }

    /// Keeps the map from taking a query of the user for that of a lock.
    pub(super) fn avoid_queue_shape(&self, query: &mut Query) {
        match query {
            _ if self.is_internal => {}
            Query::Scan(scan) => scan.keys.avoid_queue_shape(),
            Query::WatchRequest(watch) | Query::Entry { watch, .. } => watch.keys.avoid_queue_shape(),
            Query::Get { .. } | Query::Len | Query::Select(_) | Query::Snapshot(_) => {}
        }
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
