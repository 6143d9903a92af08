//! Keeps what was made for one map from being used on another.
//!
//! A typed map belongs to a client, but its steps are committed, and its keys read, through a transaction, an attempt
//! or a snapshot that the caller names. Those record the typed map's client as their *owner*, and check here that the
//! owner and the executing client have the same map. Two clients of one cluster pass, as do two handles of a shared map.
//! A copy of a private map has the same cluster id, and is told by its directory.
//!
//! A typed map that has not checked its name yet leaves that check among the owners.

use std::pin::Pin;
use std::sync::Arc;

use raftmap_process::fork::ForkGuarded;

use super::connection::driver::ClientCore;
use super::error::{Error, Result};
use super::{Clerk, DEFAULT_DEADLINE};
use crate::kv::PartsOwner;

/// A check that the executing client makes before it uses the parts of a typed map.
pub(crate) trait PartsCheck:
    Fn(Clerk) -> Pin<Box<dyn Future<Output = Result<()>> + Send>> + Send + Sync + 'static
{
}

impl<F: Fn(Clerk) -> Pin<Box<dyn Future<Output = Result<()>> + Send>> + Send + Sync + 'static> PartsCheck
    for F
{
}

#[cfg(feature = "json")]
impl PartsOwner {
    pub(super) fn checking(check: impl PartsCheck) -> Self {
        Self(Arc::new(Box::new(check) as Box<dyn PartsCheck>))
    }
}

#[cfg(feature = "json")]
impl crate::kv::Transaction {
    /// Makes the commit fail if `check` does.
    pub(crate) fn checked_with(self, check: impl PartsCheck) -> Self {
        self.owned_by(PartsOwner::checking(check))
    }
}

#[cfg(feature = "json")]
impl Clerk {
    pub(crate) fn without_prefix(&self) -> Self {
        Self { prefix: bytes::Bytes::new(), ..self.clone() }
    }

    /// Returns a handle whose keys are the records of typed maps.
    pub(crate) fn typed_records(&self) -> Self {
        self.internal(crate::kv::InternalSpace::TypedMaps)
    }

    pub(crate) fn typed_record_changes(&self) -> Arc<std::sync::atomic::AtomicU64> {
        self.shared.typed_record_changes.clone()
    }
}

impl Clerk {
    /// Notes the device and the inode of the directory of this client's private map.
    pub(crate) fn set_directory(&self, device: u64, inode: u64) {
        self.shared.directory.get_or_init(|| (device, inode));
    }

    /// Returns this client as the owner of a typed map's or a queue's parts.
    pub(crate) fn as_owner(&self) -> PartsOwner {
        PartsOwner(Arc::<ClientCore>::clone(&self.shared))
    }

    /// Returns whether `owner` is this very client.
    pub(super) fn is_owner(&self, owner: &PartsOwner) -> bool {
        std::ptr::addr_eq(Arc::as_ptr(&owner.0), Arc::as_ptr(&self.shared))
    }

    /// Returns whether `other` is a client of this client's map, or `None` while one of them has had no response.
    pub(super) fn has_map_of(&self, other: &Self) -> Option<bool> {
        if Arc::ptr_eq(&self.shared, &other.shared) {
            return Some(true);
        }
        match (self.shared.directory.get(), other.shared.directory.get()) {
            (Some(ours), Some(theirs)) => Some(ours == theirs),
            _ => Some(self.cluster_id()? == other.cluster_id()?),
        }
    }

    /// Fails with [`Error::OtherMap`] if one of `owners` is the client of another map than this client.
    pub(super) async fn check_owners(&self, owners: &[PartsOwner]) -> Result<()> {
        for owner in owners.iter().filter(|owner| !self.is_owner(owner)) {
            // This path is rare, and boxing it keeps the futures of all commits small.
            Box::pin(self.check_other_client(owner)).await?;
        }
        Ok(())
    }

    /// Makes the check that `owner` holds, or compares the maps of this client and `owner`.
    async fn check_other_client(&self, owner: &PartsOwner) -> Result<()> {
        self.check_usable()?;
        if let Some(check) = owner.0.downcast_ref::<Box<dyn PartsCheck>>() {
            return check(self.clone()).await;
        }
        let Ok(core) = owner.0.clone().downcast::<ClientCore>() else { return Ok(()) };
        if self.shared.directory.get().zip(core.directory.get()).is_some_and(|(ours, theirs)| ours != theirs)
        {
            return Err(Error::OtherMap);
        }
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
