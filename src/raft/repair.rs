//! Raft's part in repairing a *damaged* member: a member whose log is intact, but whose map (the state machine) is
//! corrupt.
//!
//! The repair replaces the map with a snapshot from the leader. The member applies nothing meanwhile, but it keeps
//! voting and replicating, because the quorum may need it. The [driver](crate::raft) detects the damage and sends the
//! snapshot.
//!
//! Only an intact leader can repair others, so a damaged leader transfers leadership to an intact voter. That transfer
//! can keep failing for as long as the term lasts, in three ways:
//!
//! - The voter's log is full of uncommitted entries, so it cannot catch up. A full log does accept entries of an
//!   earlier term, which these entries become in a new term.
//! - The voter needs entries that this leader has compacted. A damaged leader cannot send a snapshot instead, but
//!   another damaged voter may still have the entries.
//! - So many damaged voters are asked first that each transfer times out. In an election the intact voter goes first,
//!   because damaged followers let their first timeout pass.
//!
//! An election can resolve each of these, so a damaged leader that cannot transfer leadership steps down.

use raftmap_storage::types::{Index, NodeId};

use super::{Raft, RaftRole, RoleTransition, entry};

/// The maximum number of times that a damaged leader doubles its wait for a successor.
///
/// The wait grows because elections may be futile. If no voter still has the entries that the intact voter lacks, each
/// election only adds a no-op to logs that cannot be compacted.
const HANDOVER_DOUBLINGS_MAX: u32 = 6;

/// The state of a damaged node's attempts to leave leadership to an intact voter.
#[derive(Debug, Default)]
pub(super) struct Handover {
    /// The tick since which this node, as leader, has had an intact voter that responds. `None` while there is no such
    /// voter.
    successor_since: Option<u64>,
    /// The number of times that this node has stepped down since it was damaged.
    step_downs: u32,
    /// The tick before which this node does not campaign, because it has just stepped down.
    pub(super) campaigns_from: u64,
}

impl Raft {
    /// Reports whether the driver's map is damaged. While it is, the driver must apply nothing.
    ///
    /// A damaged node installs any snapshot above its applied index, keeps the entries after the snapshot, and delivers
    /// them again. It takes leadership only if no other voter does.
    pub fn set_needs_snapshot(&mut self, needs_snapshot: bool) {
        self.core.needs_snapshot = needs_snapshot;
        if !needs_snapshot {
            self.core.handover = Handover::default();
        }
    }

    /// Makes a damaged leader pass on its leadership. Call this on every tick while the node [needs a
    /// snapshot](Self::set_needs_snapshot). `is_damaged` says whether a peer is damaged too.
    ///
    /// The leader starts a leadership transfer. It steps down if an intact voter has responded for an election timeout
    /// without taking over.
    pub fn hand_over_for_repair(&mut self, is_damaged: impl Fn(NodeId) -> bool) {
        let RaftRole::Leader(leader) = &mut self.role else { return };
        let core = &mut self.core;
        leader.transfer_leadership(core, None);

        // Without an intact voter, the next leader would be damaged too.
        let has_successor = core
            .other_voters()
            .into_iter()
            .any(|id| !is_damaged(id) && leader.peers.get(&id).is_some_and(|peer| peer.is_recently_active()));
        if !has_successor {
            core.handover.successor_since = None;
            return;
        }

        // Give the transfer time to succeed. The recorded tick may be from an earlier term, so count from this term's
        // start at the earliest.
        let successor_since = *core.handover.successor_since.get_or_insert(core.now);
        let since = successor_since.max(leader.began);
        let (_, election_timeout_max) = core.config.election_ticks;
        let timeout = u64::from(election_timeout_max);
        let patience = timeout << core.handover.step_downs.min(HANDOVER_DOUBLINGS_MAX);
        if core.now - since <= patience {
            return;
        }

        // Damaged followers campaign at their second timeout. This node waits longer, so that each of them gets its
        // chance.
        sometimes!("a damaged leader stepped down for an intact voter");
        core.handover.campaigns_from = core.now + 2 * timeout;
        core.handover.step_downs = core.handover.step_downs.saturating_add(1);
        let term = core.term();
        self.apply_role_transition(RoleTransition::Follow { term, leader: None });
    }

    /// Appends a no-op if this node leads and its log ends at `index`, the applied index of a damaged member. The
    /// repair needs a snapshot above that index, which an idle cluster would never produce.
    pub fn extend_log_beyond(&mut self, index: Index) {
        // A leader's log contains everything that any member has applied, so an index beyond its end is a false report.
        if let RaftRole::Leader(leader) = &mut self.role
            && self.core.log.last().index == index
        {
            sometimes!("a leader appended a no-op for a repair");
            leader.append(&mut self.core, entry::no_op_payload());
        }
    }

    /// Replaces the unapplied entries by one no-op, because the driver cannot apply them, and returns the no-op's index.
    /// The driver must drop the entries that it holds. No [`Ready`](super::Ready) reports the truncation.
    ///
    /// Only the sole voter of a cluster may take back committed entries, and only its own commands.
    /// Otherwise another member or an earlier run may have applied them, so this returns `None`, and changes nothing. Its
    /// learners get no entry before it has applied that entry.
    pub fn retract_unapplied(&mut self) -> Option<Index> {
        let RaftRole::Leader(leader) = &mut self.role else { return None };
        let core = &mut self.core;
        let applied = core.log.position_at(core.applied)?;
        let is_alone = core.is_sole_voter() && core.configurations.newest().0 <= applied.index;
        if !is_alone || applied.term != core.term() {
            return None;
        }

        core.committed = applied.index;
        core.delivered = applied.index;
        core.awaits_evicted = None;
        core.truncate(applied);
        core.ready.truncated_from = None;

        leader.on_retracted(core);
        leader.append(core, entry::no_op_payload());
        Some(core.log.last().index)
    }

    /// Reports that the driver is sending a follower the snapshot at `index`, although no [`Ready`](super::Ready) has
    /// asked for it. The leader then accepts the follower's acknowledgement of that snapshot.
    pub fn on_unrequested_snapshot_sent(&mut self, to: NodeId, index: Index) {
        if let RaftRole::Leader(leader) = &mut self.role
            && let Some(peer) = leader.peers.get_mut(&to)
        {
            peer.on_unrequested_snapshot_sent(index.min(self.core.committed));
        }
    }
}
