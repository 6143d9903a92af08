//! The `wipe` and `replace` faults, in which a member loses all its data and the cluster must rebuild it without help.
//!
//! Both faults kill a member, delete its data directory and start it again. `replace` simulates a new machine, so the
//! member also gets a new address.
//!
//! Every data directory has a random *disk id*, which the membership lists next to the node id. The fault ends, and
//! counts as having taken effect, once the member is a voter again with a new disk id.
//!
//! The methods here extend the fault injector of the parent module. Its field `rebuild` holds the fault in progress.
//! Its set `active` contains the fault's kind until the fault ends, which keeps any other member from losing its data.

use std::fs;
use std::io;
use std::time::Duration;

use raftmap::cluster::{MemberRole, Members};
use raftmap::{Clerk, ConnectOptions};
use tokio::time::{Instant, sleep};

use super::{FaultInjector, FaultStep};
use crate::cli::torture::catalogue::{FaultKind, FaultVariant};
use crate::cli::torture::plan::PlannedFault;
use crate::cli::torture::stats::Problem;

/// The interval between two checks whether the member is a voter again.
const REBUILD_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The deadline of a `members` request.
const MEMBER_LIST_TIMEOUT: Duration = Duration::from_secs(2);
/// The time that a rebuild may take after all other faults are healed. It includes the ten seconds for which the
/// cluster waits for the lost data directory to return.
const REBUILD_TIMEOUT: Duration = Duration::from_secs(60);

/// A member that has restarted with an empty data directory, and is being rebuilt.
#[derive(Clone, Debug)]
pub(super) struct MemberRebuild {
    pub(super) node: u64,
    variant: FaultVariant,
    /// The time of the restart.
    since: Instant,
    /// The membership before the loss.
    before: Members,
}

impl MemberRebuild {
    /// Returns whether the membership `now` has the same voters as before the loss, no other members, and a new disk id
    /// for the rebuilt node.
    fn is_done(&self, now: &Members) -> bool {
        let old_disk = self.before.get(self.node).and_then(|member| member.disk);
        let disk = now.get(self.node).and_then(|member| member.disk);
        let has_new_disk = disk.is_some() && disk != old_disk;

        let has_only_voters = now.members.iter().all(|member| member.role == MemberRole::Voter);
        has_only_voters && now.voters() == self.before.voters() && has_new_disk
    }
}

/// Returns whether every member is a voter with a known disk id, so that no member is joining, leaving or being
/// replaced.
pub(super) fn are_all_voters(members: &Members) -> bool {
    members.members.iter().all(|member| member.role == MemberRole::Voter && member.disk.is_some())
}

impl FaultInjector<'_> {
    /// Returns whether a fault of this `variant` may take a member's data now. All members must be voters, and a fault
    /// that is aimed at the leader needs a `leader`.
    pub(super) async fn tolerates_member_loss(&self, variant: FaultVariant, leader: Option<u64>) -> bool {
        variant.is_target_available(leader)
            && self.members().await.is_some_and(|members| are_all_voters(&members))
    }

    /// Kills a member, deletes its data directory, and restarts it: at a new address if the fault is a `replace`. Ends
    /// the fault without effect if the membership cannot be read.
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
        if let Err(error) = fs::remove_dir_all(&dir)
            && error.kind() != io::ErrorKind::NotFound
        {
            return Err(format!("cannot empty {}: {error}", dir.display()));
        }

        // The node comes back like a newly installed machine, with a new amount of memory and the current addresses of
        // the others.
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

    /// Ends and counts the fault if the rebuilt member is a voter again, or else schedules another check.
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

    /// Returns the membership according to the leader, or `None` if no leader responds in time.
    pub(super) async fn members(&self) -> Option<Members> {
        let clerk = Clerk::connect(&self.nodes.addresses(), &ConnectOptions::default()).ok()?;
        clerk.with_deadline(MEMBER_LIST_TIMEOUT).members().await.ok()
    }
}
