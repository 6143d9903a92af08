//! The readiness check, for the node in this process and for a remote node alike.
//!
//! A node is *ready* if it is a member and has applied every write that was acknowledged before the check. The check
//! asks the leader for its commit index, and then polls the node's status report until the node has applied that index.
//!
//! `NodeReport::readiness` turns a report and that commit index into the verdict: `Ready`, `CatchingUp`, `NoLeader` if
//! there is no commit index, or `NotAMember` if the node does not work as a member.
//!
//! The check of the *cluster* goes on to ask the leader whether the next member may stop.
//!
//! In a [shared map](crate::hosting::sharing), the node runs in the host. Another process may take over during the
//! check.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::Clerk;
use super::error::{Error, Result};
use crate::wire::report::{NodeReport, Readiness};

/// The pause between two reports of a node that is catching up. A follower learns of a commit a tick or two after the
/// leader.
const NODE_CATCH_UP_POLL_INTERVAL: Duration = Duration::from_millis(30);
/// How long the check of the cluster asks again whether a member may stop. The leader's count errs low under load.
const STOP_OBSTACLE_PATIENCE: Duration = Duration::from_millis(500);
/// The maximum number of hosts of a shared map that one check asks, if each is replaced before it is found ready.
const HOSTS_CHECKED_MAX: u32 = 16;

impl Clerk {
    /// Returns the time that each call of this handle may take.
    pub(crate) fn deadline(&self) -> Duration {
        self.deadline
    }

    /// Checks whether a node is ready. `report` fetches the node's status. `timeout` covers both reading the commit
    /// index and the node's catching up.
    pub(crate) async fn check_readiness<F>(
        &self,
        report: impl Fn() -> F,
        timeout: Duration,
    ) -> Result<Readiness>
    where
        F: Future<Output = Result<NodeReport>>,
    {
        // The report of a shared map waits until a new host has taken over, and the read of the commit index may have
        // failed meanwhile. So repeat the check if the host has changed.
        for _ in 1..HOSTS_CHECKED_MAX {
            let host_count = self.host_count();
            let verdict = self.check_readiness_once(&report, timeout).await?;
            if verdict.is_ready() || self.host_count() == host_count {
                return Ok(verdict);
            }
        }

        self.check_readiness_once(&report, timeout).await
    }

    /// Checks whether a node is ready, and then whether the next member may stop. `timeout` applies to each step.
    pub(crate) async fn check_cluster_readiness<F>(
        &self,
        report: impl Fn() -> F,
        timeout: Duration,
    ) -> Result<Readiness>
    where
        F: Future<Output = Result<NodeReport>>,
    {
        let verdict = self.check_readiness(&report, timeout).await?;
        if !verdict.is_ready() || self.is_private() {
            return Ok(verdict);
        }

        let begun = Instant::now();
        loop {
            let of_leader = match self.with_deadline(timeout).members().await {
                Ok(members) => members,
                Err(error) if self.is_outage(&error) => return Ok(Readiness::NoLeader),
                Err(error) => return Err(error),
            };
            let Some(why) = report().await?.stop_obstacle(&of_leader) else {
                return Ok(Readiness::Ready);
            };
            if begun.elapsed() >= STOP_OBSTACLE_PATIENCE {
                return Ok(Readiness::NoMemberMayStop { why });
            }
            sleep(NODE_CATCH_UP_POLL_INTERVAL).await;
        }
    }

    /// Has a quorum confirm the commit index, and then gives the node the rest of `timeout` to apply it.
    async fn check_readiness_once<F>(&self, report: &impl Fn() -> F, timeout: Duration) -> Result<Readiness>
    where
        F: Future<Output = Result<NodeReport>>,
    {
        let begun = Instant::now();

        let committed = match self.with_deadline(timeout).read_index().await {
            // `Busy` may mean that the node's queue is full because it cannot apply entries. Only the node's report can
            // tell. If the report shows no such cause, the node is merely overloaded.
            Err(busy @ Error::Busy(_)) => {
                return match report().await?.readiness(None) {
                    verdict @ Readiness::NotAMember { .. } => Ok(verdict),
                    Readiness::Ready
                    | Readiness::NoLeader
                    | Readiness::CatchingUp { .. }
                    | Readiness::NoMemberMayStop { .. } => Err(busy),
                };
            }
            // Without a commit index, the verdict is at best `NoLeader`.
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
