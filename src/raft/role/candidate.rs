//! The candidate role: collects votes to become leader.
//!
//! A follower whose election timer fires campaigns in two rounds:
//!
//! 1. In the *pre-vote* (thesis 9.6), it asks whether the voters would elect it. This persists nothing and changes no
//!    node's term, so a partitioned member can rejoin without disrupting the leader.
//! 2. If a quorum agrees, it enters the next term and requests real votes (Raft paper 5.2).
//!
//! [`ElectionCampaign`] serves both rounds. The voters' side of an election is in the `dispatch` module.

use std::collections::BTreeMap;

use raftmap_storage::types::NodeId;

use crate::raft::RoleTransition;
use crate::raft::core::RaftCore;
use crate::raft::membership::configuration::VoteTally;
use crate::raft::message::{MessageBody, TERM_MAX};
use crate::raft::timer::ElectionTimer;

/// One round of a campaign: either the pre-vote or the real election.
#[derive(Debug)]
pub(in crate::raft) struct ElectionCampaign {
    /// The timer after which an undecided round is abandoned.
    timer: ElectionTimer,
    /// The voters that have responded, including this node, and whether each has granted its vote.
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

    /// Enters the next term, votes for this node, and requests votes.
    ///
    /// `transfer` says that the leader asked for this election. Voters then consider the request even though they hear
    /// from that leader.
    pub(in crate::raft) fn start_election(core: &mut RaftCore, transfer: bool) -> Self {
        core.set_hard_state(core.term().next(), Some(core.id()));

        // The requests leave only after this node's own vote is durable, so that vote can be counted already.
        let last = core.log.last();
        for other in core.other_voters() {
            core.send_after_sync(other, MessageBody::Vote { last, transfer });
        }
        Self::with_own_vote(core)
    }

    /// Creates a round in which only this node has voted so far.
    fn with_own_vote(core: &mut RaftCore) -> Self {
        Self { timer: core.new_timer(None), votes: BTreeMap::from([(core.id(), true)]) }
    }

    /// Advances the timer by one tick. On a timeout the campaign starts again with a pre-vote, unless this node could
    /// not win.
    pub(in crate::raft) fn tick(&mut self, core: &RaftCore) -> RoleTransition {
        let has_fired = self.timer.tick();
        if !has_fired {
            return RoleTransition::Stay;
        }

        if core.is_disk_stuck() || core.term() >= TERM_MAX {
            return RoleTransition::Follow { term: core.term(), leader: None };
        }

        RoleTransition::PreCampaign
    }

    /// Counts a voter's response, and returns the [outcome](Self::outcome) so far. Only each voter's first response
    /// counts.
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

    /// Returns the change of role that the votes call for: `won` if a quorum has granted its votes, a return to
    /// follower if no quorum is possible any more, and no change otherwise.
    pub(in crate::raft) fn outcome(&self, core: &RaftCore, won: RoleTransition) -> RoleTransition {
        match core.configuration().tally(|incarnation| self.votes.get(&incarnation.id).copied()) {
            VoteTally::Won => won,
            VoteTally::Lost => RoleTransition::Follow { term: core.term(), leader: None },
            VoteTally::Open => RoleTransition::Stay,
        }
    }
}
