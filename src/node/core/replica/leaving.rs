//! An orderly stop. A membership change is finished first: during joint consensus the old voters are still needed, so the others
//! may have no quorum without this node, although they are a majority of the new ones. A leader then transfers leadership.

use std::time::Duration;

use super::{Replica, ReplicaHost};
use crate::raft::RoleKind;

/// Maximum ticks that a stopping node waits for a membership change, which takes three round trips and two syncs.
const SHUTDOWN_MEMBERSHIP_WAIT_TICKS: u32 = 200;
/// Maximum ticks that a stopping leader waits for its successor: a supervisor may give the node no more than a second.
const SHUTDOWN_LEADER_TRANSFER_TICKS: u32 = 50;

/// How many more ticks a stopping node waits.
#[derive(Clone, Copy, Debug)]
pub(super) struct ShutdownTimers {
    /// For a membership change to end.
    membership_change_ticks: u32,
    /// For another leader; `None` until the transfer is due.
    transfer_ticks: Option<u32>,
}

impl ShutdownTimers {
    const INITIAL: Self =
        Self { membership_change_ticks: SHUTDOWN_MEMBERSHIP_WAIT_TICKS, transfer_ticks: None };

    pub(super) fn tick(self) -> Self {
        let transfer_ticks = self.transfer_ticks.map(|ticks| ticks.saturating_sub(1));
        Self { membership_change_ticks: self.membership_change_ticks.saturating_sub(1), transfer_ticks }
    }
}

impl Replica {
    pub(super) fn begin_shutdown(&mut self, now: Duration, host: &mut impl ReplicaHost) {
        self.begin_write_round(now, host);
        self.shutdown = Some(ShutdownTimers::INITIAL);
        self.transfer_leadership_if_stopping(now);
    }

    /// Begins the shutdown of a shared map's host that hands over, once it has finished its work. A node that shuts down refuses
    /// writes, so the guests would otherwise wait for that work too.
    #[inline]
    pub(super) fn advance_hand_over(&mut self, now: Duration, host: &mut impl ReplicaHost) {
        if !self.tables.is_handing_over() || self.shutdown.is_some() {
            return;
        }

        // The job that has just ended may call for another.
        self.maintain_tables(host);
        if self.must_finish_work() {
            return;
        }

        // The next host has no history from before the latest snapshot. A waiting watch that learns how far it has come needs
        // none of that, and so reports no gap.
        self.watches.wake_all(self.map.applied_index().0);
        self.begin_shutdown(now, host);
    }

    /// Begins the leadership transfer of a stopping node, as soon as no membership change is left to finish.
    pub(super) fn transfer_leadership_if_stopping(&mut self, now: Duration) {
        let Some(leaving @ ShutdownTimers { transfer_ticks: None, .. }) = self.shutdown else { return };
        if !self.awaits_membership_change(leaving) {
            self.propose_final_log_time(now);
            let ticks = if self.raft.transfer_leadership() { SHUTDOWN_LEADER_TRANSFER_TICKS } else { 0 };
            self.shutdown = Some(ShutdownTimers { transfer_ticks: Some(ticks), ..leaving });
        }
    }

    fn awaits_membership_change(&self, leaving: ShutdownTimers) -> bool {
        leaving.membership_change_ticks > 0 && self.raft.is_changing_members()
    }

    /// Whether this node was asked to stop and need not wait: no membership change needs it, and another node leads or the
    /// leadership transfer has failed.
    pub fn is_ready_to_stop(&self) -> bool {
        let Some(leaving @ ShutdownTimers { transfer_ticks: Some(ticks), .. }) = self.shutdown else {
            return false;
        };
        let succeeded = match self.soft_state.role {
            RoleKind::Leader => !self.raft.is_transferring_leadership(),
            RoleKind::Follower | RoleKind::PreCandidate | RoleKind::Candidate => {
                self.soft_state.leader.is_some()
            }
        };
        (ticks == 0 || succeeded)
            && !self.awaits_membership_change(leaving)
            && !self.must_finish_writes()
            && !self.must_finish_work()
    }

    /// Whether a private map has [work](crate::node::core::tables) that its next run would begin again, and that nothing holds up.
    fn must_finish_work(&self) -> bool {
        let must_finish_snapshot = self.snapshot.is_writing() && self.tables.awaits_next_snapshot();
        self.private_time.is_some()
            && (must_finish_snapshot || self.tables.has_work_to_finish(&self.map))
            && !self.is_disk_full()
            && !self.descriptors.has_timed_out
    }
}
