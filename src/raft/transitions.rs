//! Changes of a node's role.
//!
//! A role cannot replace itself. Its handlers return a [`RoleTransition`] instead, which this module carries out:
//!
//! ```text
//!            timeout               pre-vote won            election won
//! follower ----------> pre-candidate ----------> candidate ----------> leader
//! ```
//!
//! A follower that the leader asks to take over skips the pre-vote. Every role becomes a follower when it adopts a
//! higher term. A candidate also does so when it loses, and a leader when it loses its quorum.

use raftmap_storage::types::{NodeId, Term};

use super::role::candidate::ElectionCampaign;
use super::role::follower::Follower;
use super::role::leader::Leader;
use super::{Raft, RaftRole, RoleTransition};

impl Raft {
    /// Carries out `next`, and any transitions that follow from it at once. For example, a sole voter wins its pre-vote
    /// and its election without waiting for a message.
    pub(super) fn apply_role_transition(&mut self, mut next: RoleTransition) {
        loop {
            next = match next {
                RoleTransition::Stay => return,
                RoleTransition::Follow { term, leader } => self.become_follower(term, leader),
                RoleTransition::PreCampaign => self.pre_campaign(),
                RoleTransition::Campaign => self.campaign(false),
                RoleTransition::TakeOver => self.campaign(true),
                RoleTransition::Lead => {
                    self.role = RaftRole::Leader(Leader::new(&mut self.core));
                    RoleTransition::Stay
                }
            };
        }
    }

    /// Starts a pre-vote, and returns the transition that follows at once.
    fn pre_campaign(&mut self) -> RoleTransition {
        let campaign = ElectionCampaign::start_pre_vote(&mut self.core);
        let next = campaign.outcome(&self.core, RoleTransition::Campaign);
        self.role = RaftRole::PreCandidate(campaign);
        next
    }

    /// Starts an election in the next term, and returns the transition that follows at once. `transfer` says that the
    /// leader asked for this election.
    fn campaign(&mut self, transfer: bool) -> RoleTransition {
        let campaign = ElectionCampaign::start_election(&mut self.core, transfer);
        let next = campaign.outcome(&self.core, RoleTransition::Lead);
        self.role = RaftRole::Candidate(campaign);
        next
    }

    /// Makes this node a follower in `term`, of `leader` if the leader is known.
    fn become_follower(&mut self, term: Term, leader: Option<NodeId>) -> RoleTransition {
        // Save what a leader knows about its followers before that state is dropped.
        self.remember_progress();

        // Only a new term clears the vote. Within its term a vote stays, whatever becomes of the candidate.
        if term > self.core.term() {
            self.core.set_hard_state(term, None);
        }
        let timer = self.core.new_timer(leader);
        let follower = Follower::new(&self.core, leader, timer);
        let previous_role = std::mem::replace(&mut self.role, RaftRole::Follower(follower));

        match previous_role {
            // Only hearing a leader or granting a vote resets the election timer; a higher term does not (Raft paper,
            // Figure 2).
            RaftRole::Follower(previous) => {
                self.role = RaftRole::Follower(Follower::new(&self.core, leader, previous.into_timer()));
            }
            RaftRole::PreCandidate(_) | RaftRole::Candidate(_) => {}
            RaftRole::Leader(leader) => {
                // Stop keeping entries for followers, and fail the reads that were not confirmed.
                self.core.log.set_retained_from(None);
                self.core.ready.reads_failed.extend(leader.abandon_reads());
            }
        }

        RoleTransition::Stay
    }
}
