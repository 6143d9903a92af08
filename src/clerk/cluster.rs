//! The cluster id as a caller sees it, and handles whose calls never span a change of cluster.
//!
//! Each bootstrap and each restore from a backup creates a cluster with a new random id. A client whose cluster is
//! restored *changes cluster*: it goes on with the new cluster at the same addresses, where earlier versions and log
//! indexes mean nothing.
//!
//! The client counts these changes, and the count identifies a cluster within the client. A *bound* handle stores the
//! count, and its calls fail once the client's count differs. Every call that makes several requests can so ensure that
//! they all reach one cluster.

use super::Clerk;
use super::error::Error;
use crate::wire::cluster::ClusterUuid;

/// # The cluster id
impl Clerk {
    /// Returns the id of this client's current cluster. Returns `None` before the first call, and if the servers have
    /// no id.
    ///
    /// A client that has used its cluster leaves it only for a restore of that cluster, and [refuses](Error::HistoryLost) any
    /// other. When it changes cluster, calls sent to the old cluster fail, locks are lost, watches get a gap and
    /// mirrors reload. New calls go to the new cluster, unless [`connect_pinned`](Self::connect_pinned) or
    /// [`with_one_cluster`](Self::with_one_cluster) prevents that.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// # let map = map.with_deadline(std::time::Duration::from_secs(60));
    /// map.put("color", "green").await?;
    /// if let Some(id) = map.cluster_id() {
    ///     assert_eq!(id.to_string().len(), 32);
    /// }
    /// # Ok(()) }
    /// ```
    pub fn cluster_id(&self) -> Option<ClusterUuid> {
        self.shared.apply_input(|state, now| {
            state.poll_local_cluster_id(now);
            state.machine.cluster_id()
        })
    }

    /// Returns a handle to the same client, for work that must not span two clusters. Once the client has changed
    /// cluster, every call on the handle fails with [`Error::ClusterChanged`], and its watches and mirrors end with
    /// that error. If the client has had no response yet, the handle belongs to the first cluster that responds.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// # let map = map.with_deadline(std::time::Duration::from_secs(60));
    /// let batch = map.with_one_cluster();
    /// let version = batch.put("color", "green").await?;
    /// assert!(batch.put("shape", "round").await? > version); // versions within one cluster are comparable
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn with_one_cluster(&self) -> Self {
        self.bound_to_cluster(self.cluster_changes())
    }

    /// Returns whether this client's identity, cluster or history rules out every server, so that no retry helps.
    #[doc(hidden)]
    pub fn is_refused_by_all(&self) -> bool {
        self.check_usable().is_ok() && self.shared.is_refused_by_all()
    }

    /// Returns the count of cluster changes that identifies this handle's cluster: the stored count if the handle is
    /// bound, and otherwise the client's current count.
    #[doc(hidden)]
    pub fn cluster_changes(&self) -> u64 {
        self.bound_cluster.unwrap_or_else(|| self.shared.cluster_changes())
    }

    /// Returns a handle that is bound to the cluster that the client used after `changes` cluster changes.
    pub(super) fn bound_to_cluster(&self, changes: u64) -> Self {
        Self { bound_cluster: Some(changes), ..self.clone() }
    }

    /// Returns whether `error` reports a cluster change, and this handle can go on in the new cluster because it is not
    /// bound.
    pub(super) fn survives_cluster_change(&self, error: &Error) -> bool {
        matches!(error, Error::ClusterChanged) && self.bound_cluster.is_none()
    }
}
