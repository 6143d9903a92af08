//! The condition of a held lock, which is met only in the lock's own map, and under any prefix.
//!
//! `Lock::held` returns a [`Condition::At`] whose key is in [`InternalSpace::HeldLocks`], and consists of the map's
//! identity and the whole key of the lock. No handle prepends its prefix to such a key. The client that commits the
//! condition *resolves* it: in the same map it tests the lock's key, and in any other it sends a condition that is never met.

use bytes::Bytes;

use crate::clerk::Clerk;
use crate::clerk::error::Result;
use crate::kv::{Condition, InternalSpace, Transaction};

/// Tells a map from all others, and from the same map after a restore. All zeros if the servers have no cluster id.
pub(super) type MapIdentity = [u8; 16];

/// A version that no key ever has.
const NEVER_MET: u64 = u64::MAX;

/// Returns the condition that `key` has `version` in the map `identity`. With `None`, the condition is never met.
pub(super) fn held_condition(key: &[u8], version: u64, identity: Option<MapIdentity>) -> Condition {
    let key = InternalSpace::HeldLocks.key(&[&identity.unwrap_or_default()[..], key].concat());
    Condition::At { key, version: if identity.is_some() { version } else { NEVER_MET } }
}

impl Condition {
    /// Returns the map, the key and the version of a condition from `Lock::held` that is not resolved yet.
    pub(in crate::clerk) fn held_lock(&self) -> Option<(&MapIdentity, &[u8], u64)> {
        let Self::At { key, version } = self else { return None };
        let (identity, key) = InternalSpace::HeldLocks.name_in(key)?.split_first_chunk()?;
        Some((identity, key, *version))
    }
}

impl Clerk {
    /// Returns the identity of the client's current map. The client must have had a response.
    pub(super) fn map_identity(&self) -> MapIdentity {
        self.cluster_id().map(|id| id.to_bytes()).unwrap_or_default()
    }

    /// Resolves the conditions of locks in `transaction`. Returns the handle that must commit it, which fails rather than
    /// follow the client to another cluster.
    pub(in crate::clerk) async fn resolve_lock_conditions(
        &self,
        transaction: &mut Transaction,
    ) -> Result<Self> {
        self.check_usable()?;
        let clerk = self.with_one_cluster();

        // A client learns its cluster's id, or that the cluster was restored, from a call.
        let known = clerk.map_identity();
        let mut locks = transaction.parts().0.iter().filter_map(Condition::held_lock);
        let clerk = if locks.any(|(identity, ..)| *identity != known) {
            self.read_index().await?;
            self.with_one_cluster()
        } else {
            clerk
        };

        let own = clerk.map_identity();
        for condition in transaction.conditions_mut() {
            if let Some((identity, key, version)) = condition.held_lock() {
                let version = if *identity == own { version } else { NEVER_MET };
                *condition = Condition::At { key: Bytes::copy_from_slice(key), version };
            }
        }
        Ok(clerk)
    }
}
