//! The readiness check, the same for the node in this process and for a remote one.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::Clerk;
use super::error::{Error, Result};
use crate::wire::report::{NodeReport, Readiness};

/// Between two looks at a node that is catching up. A follower learns of a commit a tick or two after the leader.
const NODE_CATCH_UP_POLL_INTERVAL: Duration = Duration::from_millis(30);
/// The most hosts of a shared map that one check asks, if each is replaced before it is found ready.
const HOSTS_CHECKED_MAX: u32 = 16;

impl Clerk {
    /// Has a quorum confirm the commit index, then gives the node that `report` asks the rest of `timeout` to apply it.
    pub(crate) async fn check_readiness<F>(
        &self,
        report: impl Fn() -> F,
        timeout: Duration,
    ) -> Result<Readiness>
    where
        F: Future<Output = Result<NodeReport>>,
    {
        // The report of a shared map waits through a takeover, which may outlast the read. The new host deserves a read of its own.
        for _ in 1..HOSTS_CHECKED_MAX {
            let host_count = self.host_count();
            let verdict = self.check_readiness_once(&report, timeout).await?;
            if verdict.is_ready() || self.host_count() == host_count {
                return Ok(verdict);
            }
        }
        self.check_readiness_once(&report, timeout).await
    }

    async fn check_readiness_once<F>(&self, report: &impl Fn() -> F, timeout: Duration) -> Result<Readiness>
    where
        F: Future<Output = Result<NodeReport>>,
    {
        let begun = Instant::now();
        let committed = match self.with_deadline(timeout).read_index().await {
            // The queue of a node that cannot apply fills up, and only its report has the cause.
            Err(busy @ Error::Busy(_)) => {
                return match report().await?.readiness(None) {
                    verdict @ Readiness::NotAMember { .. } => Ok(verdict),
                    Readiness::Ready | Readiness::NoLeader | Readiness::CatchingUp { .. } => Err(busy),
                };
            }
            committed => committed.ok(),
        };
        loop {
            match report().await?.readiness(committed) {
                Readiness::CatchingUp { .. } if begun.elapsed() < timeout => {
                    sleep(NODE_CATCH_UP_POLL_INTERVAL).await
                }
                verdict => return Ok(verdict),
            }
        }
    }
}
