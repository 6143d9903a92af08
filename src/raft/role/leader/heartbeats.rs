//! Sends the leader's heartbeats, and handles the responses.
//!
//! A heartbeat keeps a follower from starting an election, and tells it the commit index. It also carries a *round*
//! number, which the response repeats. A response thus proves that the follower still accepted this leader after that
//! round began.
//!
//! Three things wait for the responses: the periodic check that a quorum is alive, linearizable reads, and a leadership
//! transfer. A response also says whether the follower's disk is *stuck*, which means that a write to it hangs.

use super::Leader;
use super::succession::is_eligible_successor;
use crate::raft::core::RaftCore;
use crate::raft::membership::configuration::Incarnation;
use crate::raft::message::MessageBody;
use crate::raft::role::progress::FollowerProgress;

impl Leader {
    /// Advances the heartbeat timer by one tick, and sends the heartbeats that are due.
    pub(super) fn tick_heartbeats(&mut self, core: &mut RaftCore) {
        let previous_commit = self.commit_at_last_tick;
        // Heartbeats carry the commit index only as far as this node's own disk has synced it.
        self.commit_at_last_tick = core.durable_commit_index(core.committed);
        self.heartbeat_elapsed = self.heartbeat_elapsed.saturating_add(1);

        // Between periodic heartbeats, appends usually carry the commit index. A follower gets an extra heartbeat
        // only if it still lacks the commit index of the previous tick, or if the running round of reads has spared it.
        let asks_spared = self.reads.take_spared_followers();
        if self.heartbeat_elapsed < core.config.heartbeat_ticks {
            self.send_heartbeats(core, |peer| {
                peer.lacks_commit_index(previous_commit) || (asks_spared && !peer.is_prompt)
            });
            return;
        }

        self.heartbeat_elapsed = 0;
        for peer in self.peers.values_mut() {
            peer.end_heartbeat_interval();
        }
        self.send_heartbeats(core, |_| true);
    }

    /// Sends a new round of heartbeats to all followers, and returns the round number that their responses will carry.
    pub(in crate::raft) fn broadcast_heartbeat_round(&mut self, core: &mut RaftCore) -> u64 {
        let round = self.reads.begin_empty_round();
        self.send_heartbeats(core, |_| true);
        round
    }

    /// Sends a heartbeat with the current round number to each follower that `is_recipient` selects.
    pub(super) fn send_heartbeats(
        &mut self,
        core: &mut RaftCore,
        is_recipient: impl Fn(&FollowerProgress) -> bool,
    ) {
        let round = self.reads.round();
        for (id, peer) in self.peers.iter_mut().filter(|(_, peer)| is_recipient(peer)) {
            let commit = peer.heartbeat_commit(core.durable_commit_index(core.committed));
            peer.heartbeat_sent(commit);
            core.send(*id, MessageBody::Heartbeat { commit, round });
        }
    }

    /// Handles a follower's response to the heartbeats of `round`. `stuck` is set if the follower's disk hangs.
    pub(in crate::raft) fn on_heartbeat_reply(
        &mut self,
        core: &mut RaftCore,
        incarnation: Incarnation,
        round: u64,
        stuck: bool,
    ) {
        // Drop a response from an unknown node, or for a round that this leader has not begun.
        let from = incarnation.id;
        let peer = match self.peers.get_mut(&from) {
            Some(peer) if round <= self.reads.round() => peer,
            _ => {
                core.dropped += 1;
                return;
            }
        };

        peer.on_response(incarnation.disk, core.now);
        peer.stuck = stuck;
        if !stuck {
            peer.recent_active = true;
        }

        // A follower with a stuck disk still knows its term, which is all that confirming a read requires.
        peer.round = peer.round.max(round);
        let (_, election_timeout_max) = core.config.election_ticks;
        peer.follow_up_if_overdue(core.now, election_timeout_max);
        self.confirm_reads(core);

        // Only a follower with a working disk can take over in a leadership transfer.
        if stuck {
            return;
        }
        if let Some(transfer) = &mut self.transfer
            && is_eligible_successor(core, from)
        {
            transfer.on_voter_response(from);
        }
        self.maybe_send_timeout_now(core);
    }
}
