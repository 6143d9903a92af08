//! The `wipe` and `replace` faults: a member loses its data directory or its machine, restarts empty, is rebuilt from the others,
//! and becomes a voter again. No other member loses data until then.

use std::fs;
use std::io;
use std::time::Duration;

use raftmap::{Clerk, ConnectOptions, MemberRole, Members};
use tokio::time::{Instant, sleep};

use super::{FaultInjector, FaultStep};
use crate::cli::torture::catalogue::{FaultKind, FaultVariant};
use crate::cli::torture::plan::PlannedFault;
use crate::cli::torture::stats::Problem;

/// The interval of checks whether the member is a voter again.
const REBUILD_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The deadline of a `members` request.
const MEMBER_LIST_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout of a rebuild. It includes the ten seconds that the cluster waits for the lost data directory to return.
const REBUILD_TIMEOUT: Duration = Duration::from_secs(60);

/// A member that restarted with an empty data directory.
#[derive(Clone, Debug)]
pub(super) struct MemberRebuild {
    pub(super) node: u64,
    variant: FaultVariant,
    since: Instant,
    /// The membership before the loss.
    before: Members,
}

impl MemberRebuild {
    /// Whether a new incarnation of this node is a voter, and no membership change is in progress.
    fn is_done(&self, now: &Members) -> bool {
        let disk = |members: &Members| members.get(self.node).and_then(|member| member.disk);
        let are_all_voters = now.members.iter().all(|member| member.role == MemberRole::Voter);
        are_all_voters
            && now.voters() == self.before.voters()
            && disk(now).is_some()
            && disk(now) != disk(&self.before)
    }
}

pub(super) fn are_all_voters(members: &Members) -> bool {
    members.members.iter().all(|member| member.role == MemberRole::Voter && member.disk.is_some())
}

impl FaultInjector<'_> {
    /// Whether the cluster can lose a member: all members are voters, and none is joining or leaving.
    pub(super) async fn tolerates_member_loss(&self, variant: FaultVariant, leader: Option<u64>) -> bool {
        variant.is_target_available(leader)
            && self.members().await.is_some_and(|members| are_all_voters(&members))
    }

    /// Deletes a member's data directory, moves it to a new address for `replace`, and restarts it empty.
    ///
    /// # Errors
    /// The node could not be killed, emptied or started.
    pub(super) async fn begin_data_loss(
        &mut self,
        fault: PlannedFault,
        leader: Option<u64>,
    ) -> Result<(), Problem> {
        let variant = fault.variant;
        let victim = fault.victims(leader).first().copied();
        let (Some(node), Some(before)) = (victim, self.members().await) else {
            self.active.remove(&variant.kind());
            return Ok(());
        };
        self.kill(&[node]).await?;
        let dir = self.nodes.directory(node);
        match fs::remove_dir_all(&dir) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(format!("cannot empty {}: {error}", dir.display()));
            }
            Ok(()) | Err(_) => {}
        }
        self.nodes.pick_new_memory_limit(node);
        if variant.kind() == FaultKind::Replace {
            self.nodes
                .move_to_new_address(node)
                .map_err(|error| format!("cannot replace node {node}: {error}"))?;
        }
        let told = self.network.readdress_wiped_node(self.nodes, node).await;
        told.map_err(|error| format!("cannot tell node {node} where the others are: {error}"))?;
        self.start(&[node])?;
        self.rebuild = Some(MemberRebuild { node, variant, since: Instant::now(), before });
        self.schedule(Instant::now() + REBUILD_POLL_INTERVAL, FaultStep::CheckRebuilt);
        Ok(())
    }

    /// Counts the fault if the rebuilt member is a voter again, or else schedules another check.
    ///
    /// # Errors
    /// Never fails: `await_rebuilt` enforces the timeout.
    pub(super) async fn poll_rebuilt_member_votes(&mut self) -> Result<(), Problem> {
        let Some(rebuild) = self.rebuild.clone() else { return Ok(()) };
        let MemberRebuild { node, variant, since, .. } = rebuild;
        if self.members().await.is_some_and(|members| rebuild.is_done(&members)) {
            self.shared
                .print_event(&format!("node {node} votes again after {} ms", since.elapsed().as_millis()));
            self.rebuild = None;
            self.active.remove(&variant.kind());
            self.count_fault(variant);
        } else {
            self.schedule(Instant::now() + REBUILD_POLL_INTERVAL, FaultStep::CheckRebuilt);
        }
        Ok(())
    }

    /// Waits until the rebuilt member is a voter again, which must happen once all other faults are healed.
    ///
    /// # Errors
    /// The member is not a voter in time, or a node exited unexpectedly.
    pub(super) async fn await_rebuilt(&mut self) -> Result<(), Problem> {
        let until = Instant::now() + REBUILD_TIMEOUT;
        while let Some(MemberRebuild { node, .. }) = self.rebuild {
            if Instant::now() > until {
                return Err(format!(
                    "node {node} lost its data directory, and is still not a voter {REBUILD_TIMEOUT:?} after healing"
                ));
            }
            sleep(REBUILD_POLL_INTERVAL).await;
            self.check_exits()?;
            self.poll_rebuilt_member_votes().await?;
        }
        Ok(())
    }

    /// The membership according to the leader.
    pub(super) async fn members(&self) -> Option<Members> {
        let clerk = Clerk::connect(&self.nodes.addresses(), &ConnectOptions::default()).ok()?;
        clerk.with_deadline(MEMBER_LIST_TIMEOUT).members().await.ok()
    }
}
