//! Waits until a node's calls work, or until it is ready, and explains a wait that has failed.
//!
//! The waits apply the same rules as the checks in `clerk::readiness`: `NodeReport::readiness` judges the node, and
//! `NodeReport::stop_obstacle` the cluster.

use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::{Monitor, NodeAccess};
use crate::clerk::error::{Error, Result};
use crate::wire::members::Members;
use crate::wire::report::{NodeReport, Readiness, describe_silent_quorum};

/// How often a wait checks whether the node has applied the commit index.
const APPLIED_INDEX_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The pause before a wait asks again, after an error or while the node is not a member yet.
const READY_RETRY_PAUSE: Duration = Duration::from_millis(50);
/// How long this node may take to say why it is not ready, after a caller's deadline has already passed. A leader takes
/// 200 ms to list the members while one is down.
const NOT_READY_REASON_TIMEOUT: Duration = Duration::from_millis(500);

/// What a wait waits for. Each goal includes the one before.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Goal {
    /// A quorum answers this node's client.
    Serving,
    /// The node is ready.
    Node,
    /// The next member may stop.
    Cluster,
}

impl Monitor {
    /// Implements [`Node::wait_serving`](crate::Node::wait_serving).
    pub(crate) async fn wait_serving(&self, deadline: Duration) -> Result<()> {
        self.wait_for(Goal::Serving, deadline).await
    }

    /// Implements [`Node::wait_ready`](crate::Node::wait_ready).
    pub(crate) async fn wait_ready(&self, deadline: Duration) -> Result<()> {
        self.wait_for(Goal::Cluster, deadline).await
    }

    /// Waits until this node is ready, whatever the state of the other members.
    ///
    /// # Errors
    /// As [`Node::wait_ready`](crate::Node::wait_ready).
    #[doc(hidden)]
    pub async fn wait_node_ready(&self, deadline: Duration) -> Result<()> {
        self.wait_for(Goal::Node, deadline).await
    }

    async fn wait_for(&self, goal: Goal, deadline: Duration) -> Result<()> {
        self.clerk.check_usable()?;

        // What the latest attempt has found, in case the deadline passes.
        let mut obstacle = Error::NoAnswer { deadline };
        let mut has_quorum_answered = false;
        let patient = self.with_deadline(deadline);
        let attempts = async {
            loop {
                let committed = patient.clerk.read_index().await;
                has_quorum_answered = committed.is_ok();
                let attempt = match committed {
                    Ok(_) if goal == Goal::Serving => Ok(()),
                    Ok(committed) => patient.try_ready(goal, committed).await,
                    Err(error) => Err(error),
                };
                match attempt {
                    Ok(()) => return Ok(()),
                    Err(error) if self.may_become_ready_after(&error) => obstacle = error,
                    Err(error) => return Err(error),
                }
                sleep(READY_RETRY_PAUSE).await;
            }
        };
        let until_stopped = async {
            // A private map's client reports the stop itself.
            if self.clerk.is_private() {
                attempts.await
            } else {
                self.signals.await_unless_stopped(attempts).await
            }
        };

        match timeout(deadline, until_stopped).await {
            Ok(result) => result,
            Err(_) if self.clerk.is_private() => Err(obstacle),
            Err(_) => Err(self.explain_failed_wait(obstacle, has_quorum_answered).await),
        }
    }

    /// Returns the error of a wait whose deadline has passed. `obstacle` is what the latest attempt has found, and
    /// `has_quorum_answered` is whether that attempt has got a commit index.
    ///
    /// The error is never [`Error::NoLeader`], which advises to call the wait.
    async fn explain_failed_wait(&self, obstacle: Error, has_quorum_answered: bool) -> Error {
        let report = match self.report_in_time().await {
            Ok(report) => Some(report),
            Err(Some(silence)) => return silence,
            Err(None) => None,
        };
        if let Some(error) = report.as_ref().and_then(known_obstacle) {
            return error;
        }

        // The connection to a dead voter counts as lost only after some seconds, so the report may name nobody yet. A
        // node that is alone, or still applies entries, may have been too slow itself.
        let is_behind = report.as_ref().is_some_and(|report| report.status.applied < report.status.committed);
        let is_leaderless = report.as_ref().is_some_and(|report| report.status.leader.is_none());
        let published = || Members { members: self.published_members(), ..Members::default() };
        let members = report.and_then(|report| report.members).unwrap_or_else(published);
        let lacks_quorum = match obstacle {
            Error::NoLeader => true,
            Error::NoAnswer { .. } => !has_quorum_answered && members.voters() > 1 && !is_behind,
            _ => false,
        };
        if lacks_quorum || is_leaderless {
            return Error::NoQuorum { why: describe_silent_quorum(self.id, &members) };
        }
        obstacle
    }

    /// Waits until the node has applied the index `committed`, which a quorum has confirmed, and fails unless `goal` is
    /// then reached.
    async fn try_ready(&self, goal: Goal, committed: u64) -> Result<()> {
        while self.status().await?.applied.0 < committed {
            sleep(APPLIED_INDEX_POLL_INTERVAL).await;
        }

        // A private map has no other member that could depend on it.
        if self.clerk.is_private() {
            return Ok(());
        }
        let report = self.report().await?;
        match report.readiness(Some(committed)) {
            Readiness::Ready if goal == Goal::Cluster => self.check_next_stop().await,
            Readiness::Ready => Ok(()),
            Readiness::NoLeader => Err(Error::NoLeader),
            verdict @ (Readiness::NotAMember { .. }
            | Readiness::CatchingUp { .. }
            | Readiness::NoMemberMayStop { .. }) => Err(Error::NotReady { why: verdict.to_string() }),
        }
    }

    /// Fails unless the next member may stop.
    async fn check_next_stop(&self) -> Result<()> {
        let of_leader = self.clerk.members().await?;
        match self.report().await?.stop_obstacle(&of_leader) {
            None => Ok(()),
            Some(why) => Err(Error::NotReady { why }),
        }
    }

    /// Returns whether a wait goes on after `error`.
    fn may_become_ready_after(&self, error: &Error) -> bool {
        // The client also reports `Stopped` if the last member that it has tried was stopping.
        let is_stopping = match &self.access {
            NodeAccess::Own(link) => link.shared.is_stopping.load(Ordering::Acquire),
            NodeAccess::Host | NodeAccess::SharedMember(_) => false,
        };
        !self.clerk.is_private() && !is_stopping && self.clerk.is_outage(error)
    }

    /// Returns why this node is not ready, if its own report shows that: it is not a member, or knows no leader. Returns
    /// `None` if neither is the case, or if the node does not report in time.
    #[doc(hidden)]
    pub async fn why_not_serving(&self) -> Option<Error> {
        let report = match self.report_in_time().await {
            Ok(report) => report,
            Err(silence) => return silence,
        };

        match known_obstacle(&report) {
            None if report.status.leader.is_none() => Some(Error::NoLeader),
            known => known,
        }
    }

    /// Returns this node's report. Otherwise fails with the reason for the node's silence, if that is known.
    async fn report_in_time(&self) -> Result<NodeReport, Option<Error>> {
        match timeout(NOT_READY_REASON_TIMEOUT, self.request_report()).await {
            Ok(report) => report.map_err(|_| None),
            Err(_) => match &self.access {
                NodeAccess::SharedMember(access) => Err(Some(access.silence_error())),
                NodeAccess::Own(_) | NodeAccess::Host => Err(None),
            },
        }
    }
}

/// Returns the error for a node whose `report` shows that it is not a member, or that it reaches too few voters.
fn known_obstacle(report: &NodeReport) -> Option<Error> {
    match report.readiness(None) {
        verdict @ Readiness::NotAMember { .. } => Some(Error::NotReady { why: verdict.to_string() }),
        Readiness::Ready
        | Readiness::NoLeader
        | Readiness::CatchingUp { .. }
        | Readiness::NoMemberMayStop { .. } => {
            report.describe_missing_quorum().map(|why| Error::NoQuorum { why })
        }
    }
}
