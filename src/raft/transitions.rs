//! Transitions between roles.

use raftmap_storage::types::{NodeId, Term};

use super::role::candidate::Campaign;
use super::role::follower::Follower;
use super::role::leader::Leader;
use super::{Next, Raft, Role};

impl Raft {
    /// The only place where the role changes.
    pub(super) fn become_next(&mut self, mut next: Next) {
        loop {
            next = match next {
                Next::Stay => return,
                Next::Follow { term, leader } => self.follow(term, leader),
                Next::PreCampaign => {
                    let campaign = Campaign::start_pre_vote(&mut self.core);
                    let then = campaign.outcome(&self.core, Next::Campaign);
                    self.role = Role::PreCandidate(campaign);
                    then
                }
                Next::Campaign => self.campaign(false),
                Next::TakeOver => self.campaign(true),
                Next::Lead => {
                    self.role = Role::Leader(Leader::new(&mut self.core));
                    Next::Stay
                }
            };
        }
    }

    fn campaign(&mut self, transfer: bool) -> Next {
        let campaign = Campaign::start_election(&mut self.core, transfer);
        let then = campaign.outcome(&self.core, Next::Lead);
        self.role = Role::Candidate(campaign);
        then
    }

    fn follow(&mut self, term: Term, leader: Option<NodeId>) -> Next {
        self.remember_followers();
        if term > self.core.term() {
            self.core.set_hard_state(term, None);
        }
        // Within its term a vote stays, whatever becomes of the candidate.
        let timer = self.core.new_timer(leader);
        let waiting = Follower::new(&self.core, leader, timer);
        match std::mem::replace(&mut self.role, Role::Follower(waiting)) {
            // Only hearing a leader or granting a vote resets the election timer; a higher term does not (Raft paper, Figure 2).
            Role::Follower(before) => {
                self.role = Role::Follower(Follower::new(&self.core, leader, before.into_timer()));
            }
            Role::PreCandidate(_) | Role::Candidate(_) => {}
            Role::Leader(leader) => {
                self.core.log.retain_from(None);
                self.core.ready.reads_failed.extend(leader.abandon_reads());
            }
        }
        Next::Stay
    }
}
