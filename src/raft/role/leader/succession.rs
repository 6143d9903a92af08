//! Hands the leadership to another voter, without waiting for an election timeout (thesis 3.10).
//!
//! During such a *transfer* the leader refuses proposals, so that a successor can catch up. It then sends `TimeoutNow`
//! to that successor, which starts an election at once. This file decides which voters can take over, and
//! [`LeadershipTransfer`] keeps track of whom to ask, and when.
//!
//! - A voter *declines leadership* if it is configured to transfer leadership whenever it is elected. Any other voter
//!   is *willing*.
//! - The state machine, or *map*, is *damaged* if its files are corrupt (`core.needs_snapshot`). A damaged leader
//!   cannot send snapshots, and tries to give up its leadership.

use std::collections::BTreeMap;

use raftmap_storage::types::NodeId;

use super::Leader;
use crate::raft::core::RaftCore;
use crate::raft::message::MessageBody;
use crate::raft::role::progress::FollowerProgress;
use crate::raft::role::transfer::LeadershipTransfer;

impl Leader {
    /// Starts a leadership transfer to the voter `to`, or to any voter if `to` is `None`. A transfer that is already
    /// in progress continues unchanged. Returns `false` if no transfer can start because there is no other voter.
    pub(in crate::raft) fn transfer_leadership(&mut self, core: &mut RaftCore, to: Option<NodeId>) -> bool {
        if self.is_transferring_leadership() {
            return true;
        }
        if core.other_voters().is_empty() {
            return false;
        }

        // The responses to the heartbeats show which voters are alive.
        self.transfer = Some(LeadershipTransfer::new(core.now, to));
        self.send_heartbeats(core, |_| true);
        true
    }

    pub(in crate::raft) fn is_transferring_leadership(&self) -> bool {
        self.transfer.is_some()
    }

    /// Advances a leadership transfer: once all entries are committed, sends `TimeoutNow` to a voter that holds the
    /// whole log, which makes that voter start an election (thesis 3.10).
    pub(in crate::raft) fn maybe_send_timeout_now(&mut self, core: &mut RaftCore) {
        let Some(transfer) = &mut self.transfer else { return };

        // A leader whose map is damaged does not wait for the commit. It cannot send snapshots, and the quorum may
        // need a snapshot before it accepts another entry.
        let last = core.log.last().index;
        if core.committed != last && !core.needs_snapshot {
            return;
        }

        // A voter that declines leadership would only cause a second election. Pass it over while a willing voter
        // may still catch up.
        let needs_willing_voter = awaits_willing_voter(core, &self.peers, transfer);
        let declines = |member: NodeId| core.declines_leadership(member);
        let can_take_over = |member: NodeId| {
            if needs_willing_voter && declines(member) {
                return false;
            }
            let Some(peer) = self.peers.get(&member) else { return false };
            peer.index_counted_for_commit() == last
        };

        let timeout = core.config.heartbeat_ticks;
        let successor = transfer.next_transfer_target(core.now, timeout, can_take_over, declines);
        if let Some(successor) = successor {
            sometimes!("a leader asked a follower to take over");
            core.send(successor, MessageBody::TimeoutNow);
        }
    }

    /// Abandons a leadership transfer that has found no successor in time.
    pub(super) fn expire_transfer(&mut self, core: &RaftCore) {
        let Some(transfer) = &self.transfer else { return };
        if transfer.should_give_up(core.now, &core.config) {
            self.transfer = None;
        }
    }
}

/// Returns whether leadership may be transferred to `member`.
pub(super) fn is_eligible_successor(core: &RaftCore, member: NodeId) -> bool {
    if core.is_voter(member) {
        return true;
    }

    // A leader whose map is damaged needs a snapshot, which perhaps only a voter that is being removed can send.
    core.needs_snapshot && core.other_voters().contains(&member)
}

/// Returns whether `transfer` still waits for an active voter that is willing to lead.
fn awaits_willing_voter(
    core: &RaftCore,
    peers: &BTreeMap<NodeId, FollowerProgress>,
    transfer: &LeadershipTransfer,
) -> bool {
    peers.iter().any(|(id, peer)| {
        let is_willing = core.is_voter(*id) && !core.declines_leadership(*id);
        is_willing && peer.is_recently_active() && transfer.is_still_preferred(*id, core.now, &core.config)
    })
}
