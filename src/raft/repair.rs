//! Replacing the state of a member whose log is intact. Replication goes on beside the transfer: the quorum may need that member.
//!
//! Only a leader with intact state can repair others, so a damaged leader hands over to an intact voter. That transfer can fail for
//! as long as the term lasts:
//!
//! - the voter's log is full of uncommitted entries, and a full log takes more entries only of an earlier term;
//! - the voter needs entries that this leader has compacted, and that another damaged voter still has;
//! - so many damaged voters are asked first that each transfer times out.
//!
//! A new term ends all three, so a damaged leader that cannot hand over steps down.

use raftmap_storage::types::{Index, NodeId};

use super::{Raft, RaftRole, RoleTransition, entry};

/// How often a damaged leader doubles its wait for a successor. If no log reaches back to the intact voter, no election helps, and
/// each one adds a no-op to logs that cannot be compacted.
const HANDOVER_DOUBLINGS_MAX: u32 = 6;

/// The attempts of a damaged node to leave leadership to an intact voter.
#[derive(Debug, Default)]
pub(super) struct Handover {
    /// The tick since which an intact voter responds to this node as its leader.
    successor_since: Option<u64>,
    /// How often this node has stepped down since it was damaged.
    step_downs: u32,
    /// The tick before which this node does not campaign, because it has just stepped down.
    pub(super) campaigns_from: u64,
}

impl Raft {
    /// Reports whether the host's state is damaged. It must then apply nothing. This node installs any snapshot above its applied
    /// index, keeps the entries after it, and hands them out again. It takes leadership only if no other voter does.
    pub fn set_needs_snapshot(&mut self, needs_snapshot: bool) {
        self.core.needs_snapshot = needs_snapshot;
        if !needs_snapshot {
            self.core.handover = Handover::default();
        }
    }

    /// For each tick of a node that [needs a snapshot](Self::set_needs_snapshot). A leader transfers leadership, and steps down if
    /// an intact voter responds for an election timeout without taking over. `is_damaged` tells which peers need a snapshot too.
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

        // The recorded tick may be from an earlier term.
        let since = leader.began.max(*core.handover.successor_since.get_or_insert(core.now));
        let timeout = u64::from(core.config.election_ticks.1);
        let patience = timeout << core.handover.step_downs.min(HANDOVER_DOUBLINGS_MAX);
        if core.now - since <= patience {
            return;
        }

        // Damaged followers campaign at their second timeout. This node waits longer, so that each of them gets its chance.
        sometimes!("a damaged leader stepped down for an intact voter");
        core.handover.campaigns_from = core.now + 2 * timeout;
        core.handover.step_downs = core.handover.step_downs.saturating_add(1);
        let term = core.term();
        self.apply_role_transition(RoleTransition::Follow { term, leader: None });
    }

    /// Appends a no-op, if this node leads and its log ends at `index`, so that there can be a snapshot above that.
    pub fn extend_log_beyond(&mut self, index: Index) {
        // A leader's log has all that any member has applied, so a higher index is no true report.
        if let RaftRole::Leader(leader) = &mut self.role
            && self.core.log.last().index == index
        {
            sometimes!("a leader appended a no-op for a repair");
            leader.append(&mut self.core, entry::no_op_payload());
        }
    }

    /// Reports that the host sends a follower the snapshot at `index`, which no [`Ready`](super::Ready) has asked for.
    pub fn on_unrequested_snapshot_sent(&mut self, to: NodeId, index: Index) {
        if let RaftRole::Leader(leader) = &mut self.role
            && let Some(peer) = leader.peers.get_mut(&to)
        {
            peer.on_unrequested_snapshot_sent(index.min(self.core.committed));
        }
    }
}
