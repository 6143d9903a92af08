//! Calls that show and set the quota of the map.

use super::deadline::Countdown;
use super::error::Result;
use super::{Clerk, MemberError, unexpected};
use crate::wire::client::{Answer, Ask};
use crate::wire::members::AdminRequest;
use crate::wire::quota::Quota;

impl Clerk {
    /// How large the map is, and the size at which writes that grow it fail with
    /// [`Error::QuotaExceeded`](crate::Error::QuotaExceeded).
    ///
    /// # Errors
    /// As [`get`](Self::get). A leader of version 0.2.0 or earlier has no quota: [`Error::Unsupported`](crate::Error::Unsupported).
    pub async fn quota(&self) -> Result<Quota> {
        let end = Countdown::start(self.deadline);
        // Only the leader serves a read index, so this directs the next request to the leader.
        self.read_index().await?;
        let left = self.with_deadline(end.left());
        match left.call(|machine, now, deadline| machine.ask(now, deadline, Ask::Quota)).await? {
            Answer::Quota(quota) => Ok(quota),
            other => Err(unexpected(&other)),
        }
    }

    /// Sets the quota in bytes, and returns once that is committed. `None` restores the default, derived from the voters' memory.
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
    /// See [`MemberError`]. Needs a member's or an operator's identity, and no member may run version 0.2.0 or earlier.
    pub async fn set_quota(&self, bytes: Option<u64>) -> Result<(), MemberError> {
        let end = Countdown::start(self.deadline);
        // Checks the leader's version first: an old leader would not understand the admin request, and would not report that.
        self.quota().await?;
        self.with_deadline(end.left()).admin_request(AdminRequest::Quota(bytes)).await
    }
}
