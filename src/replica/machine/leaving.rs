//! Gives up leadership without disrupting the cluster, on a node that stops or that [should not lead](super::no_lead).
//!
//! A node that is asked to stop takes these steps, each with a time limit:
//!
//! 1. It waits for a membership change in progress. Joint consensus needs a quorum of the old voters too, so the others
//!    may have no quorum without this node, even if they are a majority of the new voters.
//! 2. If it leads, it transfers leadership, so that the cluster need not wait for an election timeout.
//!
//! A sole member also answers the writes in its log. A [private map](crate::replica::machine::private) finishes the
//! snapshot and the merges of its [tables](crate::replica::tables). The task that runs the replica polls
//! [`Replica::is_ready_to_stop`] to learn when all of this is done.

use std::time::Duration;

use raftmap_storage::types::NodeId;

use super::{Replica, ReplicaEnvironment};
use crate::kv::ChangedKeys;
use crate::raft::membership::request::AdminRequest;
use crate::raft::{Raft, RoleKind};
use crate::replica::disk::DiskState;

/// The most ticks that a stopping node waits for a membership change, which takes three round trips and two syncs.
const SHUTDOWN_MEMBERSHIP_WAIT_TICKS: u32 = 200;
/// The most ticks that a stopping leader waits for its successor. A supervisor may give the node only a second to stop.
const SHUTDOWN_LEADER_TRANSFER_TICKS: u32 = 50;
/// A successor must have responded within this many milliseconds. Writes are refused during a transfer, so a transfer
/// to a silent member would only block them.
const SUCCESSOR_SILENCE_MS_MAX: u64 = 100;

/// How many more ticks a stopping node waits.
#[derive(Clone, Copy, Debug)]
pub(super) struct ShutdownTimers {
    /// The ticks left for a membership change to end.
    membership_change_ticks: u32,
    /// The ticks left for another node to become leader. `None` until the leadership transfer begins.
    transfer_ticks: Option<u32>,
}

impl ShutdownTimers {
    const INITIAL: Self =
        Self { membership_change_ticks: SHUTDOWN_MEMBERSHIP_WAIT_TICKS, transfer_ticks: None };

    pub(super) fn tick(self) -> Self {
        let transfer_ticks = self.transfer_ticks.map(|ticks| ticks.saturating_sub(1));
        Self { membership_change_ticks: self.membership_change_ticks.saturating_sub(1), transfer_ticks }
    }

    /// Returns whether a membership change is in progress and the time to wait for it has not run out.
    fn awaits_membership_change(self, raft: &Raft) -> bool {
        self.membership_change_ticks > 0 && raft.is_changing_members()
    }
}

impl Replica {
    /// Begins the orderly stop. Writes that are already queued are proposed first.
    pub(super) fn begin_shutdown(&mut self, now: Duration, effects: &mut impl ReplicaEnvironment) {
        self.begin_write_round(now, effects);
        self.shutdown = Some(ShutdownTimers::INITIAL);
        self.transfer_leadership_if_stopping(now);
    }

    /// Begins the shutdown of a shared map's host, once the work on its tables is done.
    ///
    /// When the [host](crate::hosting::sharing) closes the map, it hands over to one of its guests. A node that shuts
    /// down refuses writes, so it finishes its work first: otherwise the guests would have to wait for that work.
    #[inline]
    pub(super) fn advance_hand_over(&mut self, now: Duration, effects: &mut impl ReplicaEnvironment) {
        if !self.run.is_handing_over() || self.shutdown.is_some() {
            return;
        }

        // The job that has just ended may have made another job due.
        self.maintain_tables(effects);
        if self.must_finish_work() {
            return;
        }

        // The next host has no history of changes from before the latest snapshot. Tell each waiting watch the current
        // index, so that it needs none of that history and reports no gap.
        self.watches.wake_all(self.map.applied_index().0);
        self.begin_shutdown(now, effects);
    }

    /// Begins the leadership transfer of a stopping node, as soon as no membership change is left to finish.
    pub(super) fn transfer_leadership_if_stopping(&mut self, now: Duration) {
        let Some(timers) = self.shutdown else { return };
        let has_begun = timers.transfer_ticks.is_some();
        if has_begun || timers.awaits_membership_change(&self.raft) {
            return;
        }

        // Write down the clock for TTLs, so that the successor continues from it.
        self.propose_final_log_time(now);
        let is_transferring = self.raft.transfer_leadership();
        let ticks = if is_transferring { SHUTDOWN_LEADER_TRANSFER_TICKS } else { 0 };
        self.shutdown = Some(ShutdownTimers { transfer_ticks: Some(ticks), ..timers });
    }

    /// Returns whether this node was asked to stop and has nothing left to wait for.
    pub fn is_ready_to_stop(&self) -> bool {
        let Some(timers) = self.shutdown else { return false };
        let Some(ticks_left) = timers.transfer_ticks else { return false };

        // The transfer is over once it has been given up, or another node leads.
        let is_transfer_over = match self.soft_state.role {
            RoleKind::Leader => !self.raft.is_transferring_leadership(),
            RoleKind::Follower | RoleKind::PreCandidate | RoleKind::Candidate => {
                self.soft_state.leader.is_some()
            }
        };
        if !is_transfer_over && ticks_left > 0 {
            return false;
        }

        let must_wait = timers.awaits_membership_change(&self.raft)
            || self.must_finish_writes()
            || self.must_finish_work();
        !must_wait
    }

    /// Returns what the next run needs to resume watches without a gap, unless that is stored already.
    pub fn changed_keys_to_store(&self) -> Option<ChangedKeys> {
        let is_applied = self.snapshot.latest_index() <= self.map.applied_index();
        self.watches.summary(self.snapshot.latest_undamaged()).filter(|_| is_applied)
    }

    /// Takes over what [`changed_keys_to_store`](Self::changed_keys_to_store) has returned in an earlier run.
    pub fn resume_watches(&mut self, summary: ChangedKeys) {
        self.watches.resume(summary, self.snapshot.latest_undamaged());
    }

    /// Returns whether a private map must first finish [work on its tables](crate::replica::tables), which its next
    /// run would otherwise begin again. It does not wait if a lack of disk space or descriptors blocks the work.
    fn must_finish_work(&self) -> bool {
        self.run.private().is_some()
            && self.tables.has_work_to_finish(&self.map, self.view(), self.run.hands_over_at())
            && !self.is_disk_full()
            && !self.descriptors.has_timed_out()
    }

    /// Returns whether node `to` is known to decline leadership. Each node knows that of itself, and a leader also
    /// knows it of its peers.
    pub(super) fn target_declines_leadership(&self, to: NodeId) -> bool {
        if to == self.raft.status().id {
            return self.config.no_lead;
        }
        self.is_leader() && self.raft.declines_leadership(to)
    }

    /// Begins a leadership transfer if this node should not lead and a successor is available. Called at each tick.
    pub(super) fn maybe_decline_leadership(&mut self, now: Duration) {
        if !self.is_leader() {
            self.no_lead.on_following(now);
            return;
        }

        // A leader knows the commit index, which a successor must have reached, only once an entry of its term is
        // applied. One that cannot apply does not get that far, and serves no read.
        let declines = self.config.no_lead && self.has_applied_current_term();
        let is_stuck = self.apply_waits_for_space();
        // A transfer that is about to release tables would have to begin again under another leader.
        let awaits_transfer = self.disk.state() == DiskState::Low && self.transfers.is_streaming();
        let needed_disk = self.shortage.successor_state().filter(|_| !awaits_transfer);
        let is_short = needed_disk.is_some();
        let should_transfer = (declines || is_stuck || is_short)
            && !self.raft.is_transferring_leadership()
            && self.no_lead.is_transfer_due(now);
        if !should_transfer {
            return;
        }

        let candidates = self.possible_successors(needed_disk);
        let Some(to) = self.no_lead.choose_successor(now, &candidates) else { return };
        if is_short {
            sometimes!("a leader that was short of disk space began a leadership transfer");
            tracing::info!(
                %to,
                "this node is short of disk space, and hands over its leadership"
            );
        } else {
            sometimes!("a no-lead voter began a leadership transfer");
        }

        // Write down the clock for TTLs, so that the successor continues from it.
        if !is_stuck {
            self.propose_final_log_time(now);
        }
        let _under_way = self.membership.handle_admin_request(&AdminRequest::Lead(Some(to)), &mut self.raft);
    }

    /// Returns the voters that respond, have all committed entries, and would keep leadership. A leader that lacks disk
    /// space passes the worst state that it accepts in `needed_disk`, and if need be takes a voter that declines to lead.
    fn possible_successors(&self, needed_disk: Option<DiskState>) -> Vec<NodeId> {
        let status = self.raft.status();
        let configuration = self.raft.configuration();
        let own_disk = self.disk.lasting_state();

        let mut successors = Vec::new();
        for peer in &status.peers {
            let is_voter = configuration.voters().any(|voter| voter.id == peer.id);
            let responds = peer.heard_ms.is_some_and(|ms| ms <= SUCCESSOR_SILENCE_MS_MAX);
            let has_caught_up = peer.matched >= status.committed;
            let has_disk = match needed_disk {
                Some(needed) => self.disk_of(peer.id).is_some_and(|disk| disk <= needed),
                None => self.reported_disk_of(peer.id) <= own_disk.min(DiskState::Short),
            };
            if is_voter && responds && has_caught_up && has_disk && !self.transfers.is_damaged(peer.id) {
                successors.push(peer.id);
            }
        }

        let would_stay = |id: &NodeId| !self.raft.declines_leadership(*id);
        if needed_disk.is_none() || successors.iter().any(would_stay) {
            successors.retain(would_stay);
        }
        successors
    }
}
