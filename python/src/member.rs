//! What a program can learn about the node behind its map: its status, readiness, stop reason and metrics.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use pyo3::prelude::*;
use raftmap::cluster::{ListMismatch, MemberRole, Monitor, NodeReport};
use raftmap::{Clerk, Error};

use crate::arguments::Seconds;
use crate::call::{Call, Length};
use crate::failure::Failure;
use crate::runtime::{Runtime, on_runtime};

/// How long a status waits for the leader, which alone knows how many voters may fail.
pub(crate) const LEADER_TIMEOUT: Duration = Duration::from_secs(1);

/// Observes the node of a connection, whichever process runs it.
#[pyclass(frozen, module = "raftmap._native")]
pub(crate) struct Observer {
    pub(crate) monitor: Monitor,
    pub(crate) clerk: Clerk,
    pub(crate) runtime: Arc<Runtime>,
}

/// The fields of Python's `Status`.
#[derive(IntoPyObject)]
struct Status {
    id: u64,
    role: String,
    leader: Option<u64>,
    term: u64,
    applied: u64,
    /// The id, the role and the address of each member.
    members: Vec<(u64, &'static str, Option<String>)>,
    tolerates: Option<u32>,
    runs_here: bool,
    unlisted_voters: Vec<u64>,
    warnings: Vec<String>,
}

impl Status {
    fn new(report: NodeReport, tolerates: Option<u32>, runs_here: bool) -> Self {
        let mismatches = report.list_mismatches();
        let unlisted =
            mismatches.iter().filter(|mismatch| matches!(mismatch, ListMismatch::UnlistedVoter(_)));
        let wrong_addresses = report.wrong_addresses.iter().map(ToString::to_string);

        let members = report.members.into_iter().flat_map(|members| members.members);
        let members = members
            .map(|member| (member.id, role_name(member.role), member.address.map(|at| at.to_string())));
        Self {
            id: report.status.id.0,
            role: report.status.role,
            leader: report.status.leader.map(|leader| leader.0),
            term: report.status.term.0,
            applied: report.status.applied.0,
            members: members.collect(),
            tolerates,
            runs_here,
            unlisted_voters: unlisted.map(|mismatch| mismatch.node()).collect(),
            warnings: mismatches.iter().map(ToString::to_string).chain(wrong_addresses).collect(),
        }
    }
}

fn role_name(role: MemberRole) -> &'static str {
    match role {
        MemberRole::Voter => "voter",
        MemberRole::Joining => "joining",
        MemberRole::Leaving => "leaving",
        _ => "learner",
    }
}

impl Observer {
    /// Returns a call that runs `work` with a clone of the monitor.
    fn call<T, F>(&self, work: impl FnOnce(Monitor) -> F) -> Call
    where
        T: for<'py> IntoPyObject<'py> + Send + 'static,
        F: Future<Output = Result<T, Failure>> + Send + 'static,
    {
        let work = work(self.monitor.clone());
        Call::new(&self.runtime, Length::Short, async { on_runtime(work).await? })
    }
}

#[pymethods]
impl Observer {
    fn status(&self) -> Call {
        let clerk = self.clerk.clone();
        self.call(async move |monitor| {
            let report = monitor.report().await?;
            let of_leader = if report.status.leader.is_some() { clerk.members().await.ok() } else { None };
            Ok(Status::new(report, of_leader.and_then(|members| members.tolerates), monitor.runs_member()))
        })
    }

    /// The call returns `None` if the node is ready, and otherwise the reason.
    fn why_not_ready(&self) -> Call {
        self.call(async |monitor| match monitor.readiness().await {
            Ok(verdict) if verdict.is_ready() => Ok(None),
            Ok(verdict) => match monitor.why_not_serving().await {
                Some(missing @ Error::NoQuorum { .. }) => Ok(Some(missing.to_string())),
                _ => Ok(Some(verdict.to_string())),
            },
            Err(error) => Ok(Some(raftmap::chain(&error))),
        })
    }

    /// The call waits up to `timeout` for the node to stop by itself for good, and returns the reason.
    fn stop_reason(&self, timeout: Option<Seconds>) -> Call {
        let monitor = self.monitor.clone();
        let timeout = timeout.map_or(Duration::MAX, |timeout| timeout.0);
        Call::new(&self.runtime, Length::Long, async move {
            let reason = tokio::time::timeout(timeout, monitor.stop_reason()).await.ok().flatten();
            Ok(reason.map(|reason| raftmap::chain(&reason)))
        })
    }

    fn metrics(&self) -> Call {
        self.call(async |monitor| {
            let metrics = monitor.report().await?.metrics;
            Ok(metrics.map_or_else(BTreeMap::new, |metrics| metrics.counters))
        })
    }

    fn metrics_text(&self) -> Call {
        self.call(async |monitor| Ok(monitor.metrics_text().await?))
    }
}

/// Adds to the failure of a call that has found no leader what the member behind `monitor` knows about that.
pub(crate) async fn explain(failure: Failure, monitor: Option<&Monitor>) -> Failure {
    let Some(monitor) = monitor.filter(|_| failure.lacks_leader()).cloned() else { return failure };
    match on_runtime(async move { monitor.why_not_serving().await }).await {
        Ok(Some(Error::NoQuorum { why, .. } | Error::NotReady { why, .. })) => {
            Failure::timeout(format!("no leader was found in time: {why}"))
        }
        Ok(_) | Err(_) => failure,
    }
}
