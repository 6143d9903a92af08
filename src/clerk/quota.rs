//! Calls that show and set the [quota](crate::cluster::Quota).
//!
//! The leader enforces the quota. Unless an operator sets one, the leader derives it from the members' resources.

use super::deadline::DeadlineCountdown;
use super::error::Result;
use super::{Clerk, MemberError, unexpected_response};
use crate::wire::client::{Metrics, RequestBody, ResponseBody};
use crate::wire::members::AdminRequest;
use crate::wire::quota::Quota;

/// The smallest quota that one pair fits into: a key of one byte, and the 64 bytes that the quota charges for each
/// pair.
const QUOTA_BYTES_MIN: u64 = 65;
/// The quota that freezes the map's size.
const QUOTA_FORBIDDING_GROWTH: u64 = 1;

/// # The quota
impl Clerk {
    /// Returns the size of the map, and the size at which writes that grow it fail with
    /// [`Error::QuotaExceeded`](crate::Error::QuotaExceeded).
    ///
    /// # Errors
    /// As [`get`](Self::get).
    pub async fn quota(&self) -> Result<Quota> {
        let countdown = DeadlineCountdown::start(self.deadline);

        // Only the leader serves a read index, so this directs the next request to the leader.
        self.read_index().await?;
        let clerk = self.with_deadline(countdown.remaining());
        match clerk.run_node_call(RequestBody::Quota).await? {
            ResponseBody::Quota(quota) => Ok(quota),
            other => Err(unexpected_response(&other)),
        }
    }

    /// Returns the counters of the server that this client currently uses. After a linearizable read, that server is
    /// the leader.
    #[doc(hidden)]
    pub async fn server_metrics(&self) -> Result<Metrics> {
        match self.run_node_call(RequestBody::Metrics).await? {
            ResponseBody::Metrics(metrics) => Ok(metrics),
            other => Err(unexpected_response(&other)),
        }
    }

    /// Sets the quota in bytes, and returns once the setting is committed. `None` restores the default, which follows
    /// the smallest voter's disk.
    ///
    /// A quota of 1 freezes the map's size. Any other quota must be at least 65 bytes, which is what the smallest pair
    /// takes.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// # let map = map.with_deadline(std::time::Duration::from_secs(60));
    /// map.set_quota(Some(10_000)).await?;
    /// let refused = map.put("large", vec![0; 20_000]).await;
    /// assert!(matches!(refused, Err(raftmap::Error::QuotaExceeded { quota: 10_000, .. })));
    /// assert_eq!(map.quota().await?.used, 0);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// See [`MemberError`]. The call needs a member's or an operator's identity.
    pub async fn set_quota(&self, bytes: Option<u64>) -> Result<(), MemberError> {
        if let Some(bytes) = bytes
            && bytes < QUOTA_BYTES_MIN
            && bytes != QUOTA_FORBIDDING_GROWTH
        {
            return Err(MemberError::Refused(format!(
                "a quota of {bytes} bytes has no room for a single key: give a size of at least {QUOTA_BYTES_MIN} bytes"
            )));
        }

        self.admin_request(AdminRequest::Quota(bytes)).await
    }
}
