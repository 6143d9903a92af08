//! Leader election: first the pre-vote (thesis 9.6), then the real vote (Raft paper 5.2).
//!
//! One struct serves both rounds. A pre-vote persists nothing and changes no node's term, so a partitioned member rejoins without
//! disrupting the leader.

use std::collections::BTreeMap;

use raftmap_storage::types::NodeId;

use crate::raft::RoleTransition;
use crate::raft::core::RaftCore;
use crate::raft::membership::configuration::VoteTally;
use crate::raft::message::{MessageBody, TERM_MAX};
use crate::raft::timer::ElectionTimer;

#[derive(Debug)]
pub(in crate::raft) struct ElectionCampaign {
    timer: ElectionTimer,
    /// The voters that responded, including this node, and whether each granted its vote.
    votes: BTreeMap<NodeId, bool>,
}

impl ElectionCampaign {
    /// Starts a pre-vote for the next term.
    pub(in crate::raft) fn start_pre_vote(core: &mut RaftCore) -> Self {
        let last = core.log.last();
        let term = core.term().next();
        for other in core.other_voters() {
            core.send_now(other, term, MessageBody::PreVote { last });
        }
        Self::with_own_vote(core)
    }

    /// Enters the next term, votes for this node and requests votes. The requests are sent after our own vote is durable, so it
    /// can be counted already. With `transfer`, the leader asked for this election, and voters grant it even if they hear that
    /// leader.
    pub(in crate::raft) fn start_election(core: &mut RaftCore, transfer: bool) -> Self {
        core.set_hard_state(core.term().next(), Some(core.id()));
        let last = core.log.last();
        for other in core.other_voters() {
            core.send_after_sync(other, MessageBody::Vote { last, transfer });
        }
        Self::with_own_vote(core)
    }

    fn with_own_vote(core: &mut RaftCore) -> Self {
        Self { timer: core.new_timer(None), votes: BTreeMap::from([(core.id(), true)]) }
    }

    /// On a timeout, starts again with a pre-vote.
    pub(in crate::raft) fn tick(&mut self, core: &RaftCore) -> RoleTransition {
        if !self.timer.tick() {
            return RoleTransition::Stay;
        }
        if core.is_disk_stuck() || core.term() >= TERM_MAX {
            return RoleTransition::Follow { term: core.term(), leader: None };
        }
        RoleTransition::PreCampaign
    }

    /// Counts a response. Only each voter's first response counts.
    pub(in crate::raft) fn on_vote_response(
        &mut self,
        core: &RaftCore,
        from: NodeId,
        granted: bool,
        won: RoleTransition,
    ) -> RoleTransition {
        self.votes.entry(from).or_insert(granted);
        self.outcome(core, won)
    }

    /// Returns `won` if a quorum granted its votes, and reverts to follower if a quorum is no longer possible.
    pub(in crate::raft) fn outcome(&self, core: &RaftCore, won: RoleTransition) -> RoleTransition {
        match core.configuration().tally(|incarnation| self.votes.get(&incarnation.id).copied()) {
            VoteTally::Won => won,
            VoteTally::Lost => RoleTransition::Follow { term: core.term(), leader: None },
            VoteTally::Open => RoleTransition::Stay,
        }
    }
}
