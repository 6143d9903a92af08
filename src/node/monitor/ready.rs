//! Waits until a node is ready, and explains a wait that has failed.
//!
//! *Ready* has one meaning, which `NodeReport::readiness` decides for the wait here, for [`Monitor::readiness`], for
//! `/readyz` and for `raftmap status --ready`.

use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::{Monitor, NodeAccess};
use crate::clerk::error::{Error, Result};
use crate::wire::members::{MemberRole, MemberStatus};
use crate::wire::report::{NodeReport, Readiness};

/// How often a wait checks whether the node has applied the commit index.
const APPLIED_INDEX_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The pause before a wait asks again, after an error or while the node is not a member yet.
const READY_RETRY_PAUSE: Duration = Duration::from_millis(50);
/// How long this node may take to say why it is not ready, after a caller's deadline has already passed. A leader takes
/// 200 ms to list the members while one is down.
const NOT_READY_REASON_TIMEOUT: Duration = Duration::from_millis(500);
/// The milliseconds of silence after which a voter counts as down. The leader hears a running one several times a second.
const RUNNING_VOTER_SILENCE_MS_MAX: u64 = 1_000;

impl Monitor {
    /// Implements [`Node::wait_ready`](crate::Node::wait_ready).
    pub(in crate::node) async fn wait_ready(&self, deadline: Duration) -> Result<()> {
        self.clerk.check_usable()?;

        // What the latest attempt has found, in case the deadline passes.
        let mut obstacle = Error::NoAnswer { deadline };
        let attempts = async {
            loop {
                match self.try_ready(deadline).await {
                    Ok(()) => return Ok(()),
                    Err(error) if self.may_become_ready_after(&error) => obstacle = error,
                    Err(error) => return Err(error),
                }
                sleep(READY_RETRY_PAUSE).await;
            }
        };
        let until_stopped = async {
            // A private map's client reports the stop itself.
            if self.clerk.is_private() { attempts.await } else { self.await_unless_stopped(attempts).await }
        };

        match timeout(deadline, until_stopped).await {
            Ok(result) => result,
            Err(_) if self.clerk.is_private() => Err(obstacle),
            Err(_) => Err(self.why_not_serving().await.unwrap_or(obstacle)),
        }
    }

    /// Has a quorum confirm the commit index, waits until the node has applied it, and fails unless the node is then
    /// ready.
    async fn try_ready(&self, deadline: Duration) -> Result<()> {
        let committed = self.clerk.with_deadline(deadline).read_index().await?;
        while self.status().await?.applied.0 < committed {
            sleep(APPLIED_INDEX_POLL_INTERVAL).await;
        }

        // A private map has no other member that could depend on it.
        if self.clerk.is_private() {
            return Ok(());
        }
        let report = self.report().await?;
        match report.readiness(Some(committed)) {
            Readiness::Ready => self.check_links(&report, deadline).await,
            Readiness::NoLeader => Err(Error::NoLeader),
            verdict @ (Readiness::NotAMember { .. } | Readiness::CatchingUp { .. }) => {
                Err(Error::NotReady { why: verdict.to_string() })
            }
        }
    }

    /// Fails if this node has no connection to a voter that runs. The two could not go on without the leader.
    ///
    /// Probes leave this out: a broken link would take both of its ends out of service, although they serve.
    async fn check_links(&self, report: &NodeReport, deadline: Duration) -> Result<()> {
        let unreached = report.roster().unreached;
        if unreached.is_empty() {
            return Ok(());
        }

        let Ok(of_leader) = self.clerk.with_deadline(deadline).members().await else { return Ok(()) };
        let running = of_leader.members.iter().find(|member| {
            let runs = member.heard_ms.is_some_and(|silence| silence < RUNNING_VOTER_SILENCE_MS_MAX);
            runs && member.role == MemberRole::Voter && unreached.contains(&member.id)
        });
        let Some(MemberStatus { id, address, .. }) = running else { return Ok(()) };

        let at = address.as_ref().map(|address| format!(" at {address}")).unwrap_or_default();
        let own = report.status.id;
        let why = format!(
            "node {own} has no connection to node {id}{at}, which the leader hears: check that the address of each leads \
             to where it listens, and that UDP passes between them"
        );
        Err(Error::NotReady { why })
    }

    /// Returns whether a wait goes on after `error`.
    fn may_become_ready_after(&self, error: &Error) -> bool {
        // The client also reports `Stopped` if the last member that it has tried was stopping.
        let is_stopping = self.shared.is_stopping.load(Ordering::Acquire);
        !self.clerk.is_private() && !is_stopping && self.clerk.is_outage(error)
    }

    /// Returns why this node is not ready, if its own report shows that: it is not a member, or knows no leader. Returns
    /// `None` if neither is the case, or if the node does not report in time.
    #[doc(hidden)]
    pub async fn why_not_serving(&self) -> Option<Error> {
        let Ok(report) = timeout(NOT_READY_REASON_TIMEOUT, self.report()).await else {
            return match &self.access {
                NodeAccess::SharedMember(access) => Some(access.silence_error()),
                NodeAccess::Own(_) | NodeAccess::Host => None,
            };
        };

        let report = report.ok()?;
        match (report.readiness(None), report.describe_missing_quorum()) {
            (verdict @ Readiness::NotAMember { .. }, _) => Some(Error::NotReady { why: verdict.to_string() }),
            (_, Some(why)) => Some(Error::NoQuorum { why }),
            _ if report.status.leader.is_none() => Some(Error::NoLeader),
            _ => None,
        }
    }
}
