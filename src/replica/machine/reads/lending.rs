//! Lends the map to the in-process client, so that reads can run directly on their callers' threads.
//!
//! The client receives the lent map as a [`LentMap`]. The replica keeps only a description of that [`Loan`], whose
//! [`LentMapConditions`] are the part that must stay true.
//!
//! A node lends its map whenever it would serve a stale read. A linearizable read normally needs a quorum to confirm
//! that this node still leads. So the loan is *linearizable* only while no other node has a say, which is when this
//! node:
//!
//! - leads, and is a quorum by itself;
//! - has applied an entry of its own term;
//! - has applied all committed entries. A sole member is exempt, because no client can have seen an entry that this
//!   member has not applied.
//!
//! When the conditions of a loan no longer hold, the loan is withdrawn before the node sends, writes or acknowledges
//! anything.
//!
//! The map is also withdrawn while entries are applied to it. A write to a map that has a clone must copy a page and
//! the branches above it, which halves the write rate. The replica never waits for a reader: one that still holds the
//! clone only causes such copies.
//!
//! But a reader that finds no loan sends a request, which may wait while the replica syncs its next few writes. Once
//! that has happened, the loan is *contended* for a while. It then outlasts the applying of a few writes, whose copies
//! cost little beside their sync.

use raftmap_storage::table::DiskWaitPolicy;
use raftmap_storage::types::Index;

use crate::kv::StateMachine;
use crate::kv::{LentClock, LentMap};
use crate::raft::RoleKind;
use crate::replica::machine::{Replica, ReplicaEnvironment};

/// The most writes that are applied together while a contended loan goes on.
pub(in crate::replica::machine) const WRITES_APPLIED_BESIDE_LOAN_MAX: u64 = 8;
/// The number of writes for which a loan stays contended.
const CONTENDED_WRITES: u64 = 65_536;

/// The loan of the map to the in-process client.
#[derive(Debug, Default)]
pub(in crate::replica::machine) struct Loan {
    /// `Some` while the client holds a clone of the map.
    current: Option<LentMapState>,
    /// The log index up to which the map stays lent while a few writes are applied.
    contended_through: Index,
}

/// Describes the current loan. The map is lent anew whenever any of this changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct LentMapState {
    conditions: LentMapConditions,
    /// A counter that changes when a read snapshot is opened or released. The snapshots are lent with the map.
    read_snapshots_revision: u64,
    /// The clock by which readers compute remaining TTLs. `Some` on a leader whose map has keys with a TTL.
    clock: Option<LentClock>,
    /// See [`LentMap::counts_table_reads`].
    counts_table_reads: bool,
}

/// What a loan promises to its readers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct LentMapConditions {
    /// The applied index of the lent map.
    applied: Index,
    /// Whether linearizable reads may use the lent map.
    is_linearizable: bool,
}

impl Loan {
    /// Notes that a read has come as a request while writes were under way, with the map at the index `applied`. If the
    /// loan could have served the read, it becomes contended.
    #[inline]
    pub(super) fn on_read_beside_writes(&mut self, applied: Index) {
        if self.current.is_some_and(|loan| loan.conditions.is_linearizable) {
            self.contended_through = Index(applied.0.saturating_add(CONTENDED_WRITES));
        }
    }

    /// Withdraws the loan before the entries after `applied`, up to `last`, are applied to the map itself, unless it is
    /// contended and they are few. The caller must renew or withdraw the loan before it responds to any of them.
    pub(in crate::replica::machine) fn withdraw_unless_contended(
        &mut self,
        applied: Index,
        last: Index,
        effects: &mut impl ReplicaEnvironment,
    ) {
        let writes = last.0.saturating_sub(applied.0);
        if last > self.contended_through || writes > WRITES_APPLIED_BESIDE_LOAN_MAX {
            self.withdraw(effects);
        }
    }

    /// Ends the loan, if there is one.
    pub(in crate::replica::machine) fn withdraw(&mut self, effects: &mut impl ReplicaEnvironment) {
        if self.current.take().is_some() {
            effects.lend_map(None);
        }
    }
}

impl Replica {
    /// Returns the conditions on which the map could be lent now, or `None` if it must not be lent.
    fn lent_map_conditions(&self) -> Option<LentMapConditions> {
        let applied = self.map.applied();
        let state = self.raft.soft_state();
        // The map must not be lent in these cases, in the order of the conditions:
        //
        // - The node must stop.
        // - Its cluster is not initialized yet, or is a restored copy that waits for `init`.
        // - It has yet to apply the log that it found at startup.
        // - It still holds locks or expired keys that a cleanup is about to remove, or does not know the time.
        // - Its queues may lack their old jobs.
        // - One of its tables is damaged.
        if self.check_fault().is_err()
            || !self.is_in_serving_cluster()
            || applied.index < self.recovered_last_index
            || self.holds_back_reads()
            || self.is_converting_jobs()
            || self.tables.awaits_repair()
        {
            return None;
        }

        // These are the three conditions at the top of this file. Membership must also allow this leader to serve.
        let is_linearizable = state.role == RoleKind::Leader
            && self.raft.configuration().is_quorum(|voter| Some(voter.id) == state.leader)
            && applied.term == state.term
            && (applied.index == self.raft.commit_index() || self.applies_alone())
            && self.membership.why_not_serving(&self.raft).is_none();
        Some(LentMapConditions { applied: applied.index, is_linearizable })
    }

    /// Returns whether no other node can have shown a client the committed entries that this node has yet to apply.
    /// Reads may then ignore those entries.
    ///
    /// It is not enough that this node is the sole member. Say that entry 10 is a put, and entry 11 removes the only
    /// other member. That member may have shown the put to a client, while this node has applied only entry 9. So the
    /// entry with the newest configuration must be applied too.
    fn applies_alone(&self) -> bool {
        self.is_sole_member()
            // The first position is that of the newest configuration.
            && self.raft.configuration_positions()[0].index <= self.map.applied_index()
    }

    /// Returns whether a read of the applied state is linearizable without any confirmation.
    pub(super) fn applied_state_is_linearizable(&self) -> bool {
        self.lent_map_conditions().is_some_and(|conditions| conditions.is_linearizable)
    }

    /// Brings the loan up to date: lends the current map, or withdraws the loan if the map must not be lent.
    pub(in crate::replica::machine) fn lend_map(&mut self, effects: &mut impl ReplicaEnvironment) {
        // Only a leader's clock runs between entries, and only TTLs need it.
        let needs_clock = self.is_leader() && self.map.keys_with_ttl_count() > 0;
        let clock = needs_clock.then(|| self.clock_for_loan());
        let read_snapshots_revision = self.read_snapshots.open_and_release_counter();
        let loan = self.lent_map_conditions().map(|conditions| LentMapState {
            conditions,
            read_snapshots_revision,
            clock,
            counts_table_reads: self.tables.is_counting_reads(),
        });
        if loan == self.loan.current {
            return;
        }

        self.loan.current = loan;
        effects.lend_map(loan.map(|loan| LentMap {
            map: map_for_callers(&self.map),
            snapshots: self.read_snapshots.clone_held_states(),
            is_linearizable: loan.conditions.is_linearizable,
            clock,
            counts_table_reads: loan.counts_table_reads,
        }));
    }

    /// Ends the loan if its conditions no longer hold.
    pub(in crate::replica::machine) fn withdraw_outdated_loan(
        &mut self,
        effects: &mut impl ReplicaEnvironment,
    ) {
        let Some(loan) = self.loan.current else { return };
        if Some(loan.conditions) != self.lent_map_conditions() {
            self.loan.withdraw(effects);
        }
    }
}

/// Returns the clone to lend. Its reads may try the operating system's page cache, because blocking a caller's
/// thread delays no heartbeat.
fn map_for_callers(map: &StateMachine) -> StateMachine {
    let mut map = map.without_sessions();
    map.set_disk_wait_policy(DiskWaitPolicy::PageCached);
    map
}
