//! Runs the membership work that depends on time, and tells the replica when that work can be skipped.
//!
//! The replica calls [`Membership::tick`] once per *tick* of 10 ms. A tick does two kinds of work:
//!
//! - Upkeep at fixed intervals, such as forgetting old refusals and retrying a failed write.
//! - The next step on the node's way into a cluster. A node without a log asks a leader to add it.
//!   Each step returns at once unless it has work to do.
//!
//! An idle node should not wake up a hundred times a second, so the replica asks [`Membership::needs_next_tick`] and
//! [`Membership::is_quiescent`] before it skips ticks.

use super::{CLUSTER_FILE_RETRY_TICKS, Membership};
use crate::raft::Raft;
use crate::replica::effects::{MeasurementEffects, MembershipEffects};

/// The ticks between two rounds of upkeep. Each round retries a failed write of the file `CLUSTER`.
const UPKEEP_INTERVAL_TICKS: u64 = CLUSTER_FILE_RETRY_TICKS;

/// The ticks between two checks of this node's memory limit (3 s). The limit may change while the node runs.
const MEMORY_CHECK_INTERVAL_TICKS: u64 = 300;

impl Membership {
    /// Advances time by one tick, and runs the checks that are due.
    pub fn tick(&mut self, raft: &mut Raft, effects: &mut (impl MembershipEffects + MeasurementEffects)) {
        if self.now_tick.is_multiple_of(MEMORY_CHECK_INTERVAL_TICKS) {
            self.set_own_memory_limit(effects.usable_memory(), effects);
        }

        self.now_tick += 1;
        if self.now_tick.is_multiple_of(UPKEEP_INTERVAL_TICKS) {
            self.run_upkeep(effects);
        }

        self.end_listening_if_due(raft, effects);
        self.note_existing_cluster(raft, effects);
        self.refresh_from_raft(raft, effects);

        // Probe doubtful addresses, and continue an `init` command, which adds the first members one step at a time.
        self.check_addresses(effects);
        self.add_initial_members(raft, effects);

        // Ask the leader to add this node if necessary.
        self.check_own_membership(raft, effects);
        if self.roster.is_joining && self.join.has_reached_role && self.reason_not_dependable(raft).is_none()
        {
            self.roster.is_joining = false;
        }

        // Note a recent committed entry on disk, so that no leader can truncate that entry after a restart.
        self.maybe_store_commit_mark(raft, effects);
        self.store_records(raft, effects);
    }

    /// Forgets old evidence about peers, retries a failed write, and logs a list of members that differs from the cluster.
    fn run_upkeep(&mut self, effects: &mut impl MembershipEffects) {
        self.expire_handshake_refusals();
        self.admission.expire_dialled_clusters(self.now_tick);
        self.store_cluster_record(effects);
        for mismatch in self.roster.check(&self.admission.log.newest) {
            tracing::warn!("{mismatch}");
        }
    }

    /// Returns whether the next tick may have work to do, so that the replica must not skip it.
    pub fn needs_next_tick(&self) -> bool {
        self.pending_init().is_some()
    }

    /// Returns whether ticks have no effect until the next input: no other node is known, and the configuration and the
    /// state files are up to date.
    pub fn is_quiescent(&self) -> bool {
        // A state file is still to be written.
        if !self.commit_marks.is_latest_mark_stored() || self.cluster_file.needs_storing() {
            return false;
        }

        let is_alone =
            self.admission.peers.iter().next().is_none() && self.admission.seed_addresses().is_empty();
        if !is_alone {
            return false;
        }

        // Such a node may still have to change its address, or delete files that were set aside.
        !self.admission.advertises_new_address() && self.quarantine.is_none()
    }

    /// Returns whether Raft must not be ticked. While another process runs from a copy of this data directory, no
    /// timeout may end the *startup check*, in which a starting node asks the voters whether its directory is stale.
    /// A restored copy must not elect itself.
    pub fn is_held_at_startup(&self, raft: &Raft) -> bool {
        self.holds_restored_copy() || (self.admission.is_suspended_cached() && raft.is_in_startup_check())
    }
}
