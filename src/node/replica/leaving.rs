//! An orderly stop. A membership change is finished first: during joint consensus the old voters are still needed, so the others
//! may have no quorum without this node, although they are a majority of the new ones. A leader then transfers leadership.

use std::time::Duration;

use super::Replica;
use crate::raft::RoleKind;

/// Maximum ticks that a stopping node waits for a membership change, which takes three round trips and two syncs.
const CHANGE_TICKS: u32 = 200;
/// Maximum ticks that a stopping leader waits for its successor: a supervisor may give the node no more than a second.
const TRANSFER_TICKS: u32 = 50;

/// How many more ticks a stopping node waits.
#[derive(Clone, Copy, Debug)]
pub(super) struct Leaving {
    /// For a membership change to end.
    change: u32,
    /// For another leader; `None` until the transfer is due.
    transfer: Option<u32>,
}

impl Leaving {
    pub(super) const BEGUN: Self = Self { change: CHANGE_TICKS, transfer: None };

    pub(super) fn tick(self) -> Self {
        let transfer = self.transfer.map(|ticks| ticks.saturating_sub(1));
        Self { change: self.change.saturating_sub(1), transfer }
    }
}

impl Replica {
    /// Begins the leadership transfer of a stopping node, as soon as no membership change is left to finish.
    pub(super) fn hand_over(&mut self, now: Duration) {
        let Some(leaving @ Leaving { transfer: None, .. }) = self.leaving else { return };
        if !self.finishes_change(leaving) {
            self.write_log_time(now);
            let ticks = if self.raft.transfer_leadership() { TRANSFER_TICKS } else { 0 };
            self.leaving = Some(Leaving { transfer: Some(ticks), ..leaving });
        }
    }

    fn finishes_change(&self, leaving: Leaving) -> bool {
        leaving.change > 0 && self.raft.is_changing_members()
    }

    /// Whether this node was asked to stop and need not wait: no membership change needs it, and another node leads or the
    /// leadership transfer has failed.
    pub fn may_leave(&self) -> bool {
        let Some(leaving @ Leaving { transfer: Some(ticks), .. }) = self.leaving else { return false };
        let succeeded = match self.soft.role {
            RoleKind::Leader => !self.raft.is_transferring_leadership(),
            RoleKind::Follower | RoleKind::PreCandidate | RoleKind::Candidate => self.soft.leader.is_some(),
        };
        (ticks == 0 || succeeded) && !self.finishes_change(leaving) && !self.has_last_writes()
    }
}
