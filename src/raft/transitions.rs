//! Transitions between roles.

use raftmap_storage::types::{NodeId, Term};

use super::role::candidate::ElectionCampaign;
use super::role::follower::Follower;
use super::role::leader::Leader;
use super::{Raft, RaftRole, RoleTransition};

impl Raft {
    /// The only place where the role changes.
    pub(super) fn apply_role_transition(&mut self, mut next: RoleTransition) {
        loop {
            next = match next {
                RoleTransition::Stay => return,
                RoleTransition::Follow { term, leader } => self.become_follower(term, leader),
                RoleTransition::PreCampaign => {
                    let campaign = ElectionCampaign::start_pre_vote(&mut self.core);
                    let then = campaign.outcome(&self.core, RoleTransition::Campaign);
                    self.role = RaftRole::PreCandidate(campaign);
                    then
                }
                RoleTransition::Campaign => self.campaign(false),
                RoleTransition::TakeOver => self.campaign(true),
                RoleTransition::Lead => {
                    self.role = RaftRole::Leader(Leader::new(&mut self.core));
                    RoleTransition::Stay
                }
            };
        }
    }

    fn campaign(&mut self, transfer: bool) -> RoleTransition {
        let campaign = ElectionCampaign::start_election(&mut self.core, transfer);
        let then = campaign.outcome(&self.core, RoleTransition::Lead);
        self.role = RaftRole::Candidate(campaign);
        then
    }

    fn become_follower(&mut self, term: Term, leader: Option<NodeId>) -> RoleTransition {
        self.remember_progress();
        if term > self.core.term() {
            self.core.set_hard_state(term, None);
        }
        // Within its term a vote stays, whatever becomes of the candidate.
        let timer = self.core.new_timer(leader);
        let waiting = Follower::new(&self.core, leader, timer);
        match std::mem::replace(&mut self.role, RaftRole::Follower(waiting)) {
            // Only hearing a leader or granting a vote resets the election timer; a higher term does not (Raft paper, Figure 2).
            RaftRole::Follower(before) => {
                self.role = RaftRole::Follower(Follower::new(&self.core, leader, before.into_timer()));
            }
            RaftRole::PreCandidate(_) | RaftRole::Candidate(_) => {}
            RaftRole::Leader(leader) => {
                self.core.log.set_retained_from(None);
                self.core.ready.reads_failed.extend(leader.abandon_reads());
            }
        }
        RoleTransition::Stay
    }
}
