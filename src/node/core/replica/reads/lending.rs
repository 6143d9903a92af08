//! When the map is lent to the in-process client, whose reads then run on their callers' threads.
//!
//! A node lends its map once it would serve a stale read. The loan is *linearizable* while ReadIndex would need no message: this
//! node leads, is a quorum by itself, and has applied an entry of its term and all that is committed. Without
//! other members, the entries that wait for the disk do not count: no client has seen them. When the terms of a loan no
//! longer hold, it is withdrawn before the node sends, writes or acknowledges anything.
//!
//! The map is also withdrawn while entries are applied: a write to a shared map copies a page and the branches above it, which
//! halves the write rate. The replica never waits for a reader. One that still holds the map only causes such copies.

use raftmap_storage::table::DiskWaitPolicy;
use raftmap_storage::types::Index;

use crate::clerk::machine::{LentClock, LentMap};
use crate::kv::StateMachine;
use crate::node::core::replica::expiry::LOG_CLOCK_STEP_MAX;
use crate::node::core::replica::{Replica, ReplicaHost};
use crate::raft::RoleKind;

/// What the replica remembers of the current loan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::node::core::replica) struct LentMapState {
    conditions: LentMapConditions,
    /// The revision of the read snapshots.
    read_snapshots_revision: u64,
    clock: Option<LentClock>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct LentMapConditions {
    applied: Index,
    is_linearizable: bool,
}

impl Replica {
    /// The terms on which the map could be lent now.
    fn lent_map_conditions(&self) -> Option<LentMapConditions> {
        let applied = self.map.applied();
        let state = self.raft.soft_state();
        if self.check_fault().is_err()
            || !self.is_in_serving_cluster()
            || applied.index < self.recovered_last_index
            || self.awaits_cleanup()
            || self.tables.awaits_repair()
        {
            return None;
        }
        let is_linearizable = state.role == RoleKind::Leader
            && self.raft.configuration().is_quorum(|voter| Some(voter.id) == state.leader)
            && applied.term == state.term
            && (applied.index == self.raft.commit_index() || self.has_unshared_backlog())
            && self.membership.why_not_serving(&self.raft).is_none();
        Some(LentMapConditions { applied: applied.index, is_linearizable })
    }

    /// Whether entries wait for the disk that no other node has. A member that was just removed may have shown some.
    fn has_unshared_backlog(&self) -> bool {
        !self.backlog.is_empty()
            && self.is_sole_member()
            && self.raft.configuration_positions()[0].index <= self.map.applied_index()
    }

    /// Whether the applied state is linearizable as it is.
    pub(super) fn applied_state_is_linearizable(&self) -> bool {
        self.lent_map_conditions().is_some_and(|terms| terms.is_linearizable)
    }

    /// Lends the map if it may be lent, or brings the loan up to date.
    pub(in crate::node::core::replica) fn lend_map(&mut self, host: &mut impl ReplicaHost) {
        let has_clock = self.soft_state.role == RoleKind::Leader && self.map.keys_with_ttl_count() > 0;
        let clock = has_clock.then(|| LentClock {
            log_time: self.expiry.latest(),
            runs_for: self.private_time.as_ref().and(self.time_until_expiry_check()).unwrap_or_default()
                + LOG_CLOCK_STEP_MAX,
            deadline: self.loan_deadline(),
        });
        let read_snapshots_revision = self.read_snapshots.open_and_release_counter();
        let loan = self.lent_map_conditions().map(|conditions| LentMapState {
            conditions,
            read_snapshots_revision,
            clock,
        });
        if std::mem::replace(&mut self.map_loan, loan) != loan {
            host.lend_map(loan.map(|loan| LentMap {
                map: self.map_for_callers(),
                snapshots: self.read_snapshots.clone_held_states(),
                is_linearizable: loan.conditions.is_linearizable,
                clock,
            }));
        }
    }

    /// No heartbeat waits for a caller's thread, so its reads try the page cache.
    fn map_for_callers(&self) -> StateMachine {
        let mut map = self.map.without_sessions();
        map.set_disk_wait_policy(DiskWaitPolicy::PageCached);
        map
    }

    pub(in crate::node::core::replica) fn withdraw_lent_map(&mut self, host: &mut impl ReplicaHost) {
        if self.map_loan.take().is_some() {
            host.lend_map(None);
        }
    }

    /// Withdraws a loan whose terms no longer hold.
    pub(in crate::node::core::replica) fn withdraw_outdated_loan(&mut self, host: &mut impl ReplicaHost) {
        if self.map_loan.is_some_and(|loan| Some(loan.conditions) != self.lent_map_conditions()) {
            self.withdraw_lent_map(host);
        }
    }
}
