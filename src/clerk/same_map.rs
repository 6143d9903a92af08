//! Keeps what was made for one map from being used on another.
//!
//! A typed map belongs to a client, but its steps are committed, and its keys read, through a transaction, an attempt
//! or a snapshot that the caller names. Those record the typed map's client as their *owner*, and check here that the
//! owner and the executing client have the same map. Two clients of one cluster pass, as do two handles of a shared map.

use std::sync::Arc;

use raftmap_process::fork::ForkGuarded;

use super::connection::driver::ClientCore;
use super::error::{Error, Result};
use super::{Clerk, DEFAULT_DEADLINE};
use crate::kv::PartsOwner;

impl Clerk {
    /// Returns this client as the owner of a typed map's parts.
    #[cfg(feature = "json")]
    pub(crate) fn as_owner(&self) -> PartsOwner {
        PartsOwner(Arc::<ClientCore>::clone(&self.shared))
    }

    /// Returns whether `owner` is this very client.
    pub(super) fn is_owner(&self, owner: &PartsOwner) -> bool {
        std::ptr::addr_eq(Arc::as_ptr(&owner.0), Arc::as_ptr(&self.shared))
    }

    /// Fails with [`Error::OtherMap`] if one of `owners` is the client of another map than this client.
    pub(super) async fn check_owners(&self, owners: &[PartsOwner]) -> Result<()> {
        for owner in owners.iter().filter(|owner| !self.is_owner(owner)) {
            // This path is rare, and boxing it keeps the futures of all commits small.
            Box::pin(self.check_other_client(owner)).await?;
        }
        Ok(())
    }

    /// Compares the cluster ids of this client and `owner`.
    async fn check_other_client(&self, owner: &PartsOwner) -> Result<()> {
        self.check_usable()?;
        let Ok(core) = owner.0.clone().downcast::<ClientCore>() else { return Ok(()) };
        let deadline = self.deadline.min(DEFAULT_DEADLINE);
        let other = Self { shared: ForkGuarded::new(core), deadline, bound_cluster: None, ..self.clone() };
        if self.cluster_id().is_some() && self.cluster_id() == other.cluster_id() {
            return Ok(());
        }

        // A client learns its cluster's id, or that the cluster was restored, from a call. A closed client keeps the
        // id that it had.
        self.read_index().await?;
        if !other.shared.has_no_server_left() {
            other.read_index().await?;
        }

        match (self.cluster_id(), other.cluster_id()) {
            (Some(ours), Some(theirs)) if ours != theirs => Err(Error::OtherMap),
            _ => Ok(()),
        }
    }
}
