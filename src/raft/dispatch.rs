//! Message dispatch: term handling (Raft paper 5.1), routing to the current role, and granting votes.

use raftmap_storage::types::{NodeId, Position, Term};

use super::core::Core;
use super::membership::configuration::Incarnation;
use super::message::{Append, AppendOutcome, Body};
use super::role::follower::Follower;
use super::{Next, Raft, Role};

/// Terms.
impl Raft {
    /// Whether this node adopts the higher term of a message. It does not for a pre-vote, whose term may never start, nor for a
    /// vote request while it hears a leader or is the leader (thesis 4.2.3).
    pub(super) fn should_adopt_term(&self, term: Term, body: &Body) -> bool {
        match body {
            Body::PreVote { .. } | Body::PreVoteReply { granted: true } => false,
            Body::Vote { transfer, .. } => *transfer || !self.has_recent_leader(),
            Body::PreVoteReply { granted: false }
            | Body::VoteReply { .. }
            | Body::Append(_)
            | Body::AppendReply(_)
            | Body::Heartbeat { .. }
            | Body::HeartbeatReply { .. }
            | Body::InstallSnapshot { .. }
            | Body::TimeoutNow => term > self.core.term(),
            Body::Call { .. } | Body::Greeting(_) => false,
        }
    }

    fn has_recent_leader(&self) -> bool {
        match &self.role {
            Role::Follower(follower) => follower.has_recent_leader(&self.core),
            Role::PreCandidate(_) | Role::Candidate(_) => false,
            Role::Leader(_) => true, // a leader steps down when it loses its quorum
        }
    }

    /// Responds to a message of an old term with our term, so that a deposed leader steps down and a lagging member catches up.
    pub(super) fn respond_to_stale_term(&mut self, from: NodeId, body: &Body) {
        let core = &mut self.core;
        match body {
            Body::PreVote { .. } => core.send(from, Body::PreVoteReply { granted: false }),
            Body::Vote { .. } => core.send(from, Body::VoteReply { granted: false }),
            Body::Append(Append { prev, .. }) => {
                // The sender may lead again and have reused the append's number, so respond with a number that is never assigned.
                let (number, prev, last) = (u64::MAX, prev.index, core.log.last().index);
                let outcome = AppendOutcome::Rejected { number, prev, last, conflict: None };
                core.send(from, Body::AppendReply(outcome));
            }
            Body::Heartbeat { .. } => {
                let stuck = core.is_stuck();
                core.send(from, Body::HeartbeatReply { round: 0, stuck });
            }
            Body::PreVoteReply { .. }
            | Body::VoteReply { .. }
            | Body::AppendReply(_)
            | Body::HeartbeatReply { .. }
            | Body::InstallSnapshot { .. }
            | Body::TimeoutNow
            | Body::Call { .. }
            | Body::Greeting(_) => {}
        }
    }
}

/// Routing by role. These messages are of our term, or about votes in a term that we did not adopt.
impl Raft {
    pub(super) fn dispatch_to_role(&mut self, incarnation: Incarnation, term: Term, body: Body) -> Next {
        let from = incarnation.id;
        match body {
            Body::PreVote { last } => self.on_pre_vote(from, term, last),
            Body::PreVoteReply { granted } => self.on_pre_vote_reply(from, term, granted),
            Body::Vote { last, transfer: _ } => self.on_vote(incarnation, term, last),
            Body::VoteReply { granted } => match &mut self.role {
                Role::Candidate(campaign) => {
                    if granted {
                        self.core.greetings.others.on_vote(incarnation, term);
                    }
                    campaign.on_vote_response(&self.core, from, granted, Next::Lead)
                }
                Role::Follower(_) | Role::PreCandidate(_) | Role::Leader(_) => Next::Stay,
            },
            Body::Append(append) => {
                if let Some((follower, core)) = self.follow_leader(from) {
                    follower.on_append(core, from, append);
                }
                Next::Stay
            }
            Body::Heartbeat { commit, round } => {
                if let Some((follower, core)) = self.follow_leader(from) {
                    core.remember_leader(incarnation, commit);
                    follower.on_heartbeat(core, from, commit, round);
                }
                Next::Stay
            }
            Body::InstallSnapshot { snapshot, configuration } => {
                if let Some((follower, core)) = self.follow_leader(from) {
                    follower.on_install_snapshot(core, from, snapshot, configuration);
                }
                Next::Stay
            }
            Body::AppendReply(outcome) => self.on_append_reply(incarnation, outcome),
            Body::HeartbeatReply { round, stuck } => self.on_heartbeat_reply(incarnation, round, stuck),
            Body::TimeoutNow => match &self.role {
                Role::Follower(follower) => follower.on_timeout_now(&self.core, from),
                Role::PreCandidate(_) | Role::Candidate(_) | Role::Leader(_) => Next::Stay,
            },
            Body::Call { .. } | Body::Greeting(_) => Next::Stay, // see `greeting`
        }
    }

    /// Follows `from`, the leader of our term. `None` if this node follows another leader or leads, which Election Safety rules
    /// out.
    fn follow_leader(&mut self, from: NodeId) -> Option<(&mut Follower, &mut Core)> {
        if matches!(self.role, Role::PreCandidate(_) | Role::Candidate(_)) {
            sometimes!("a candidate found that another leads");
            self.become_next(Next::Follow { term: self.core.term(), leader: Some(from) });
        }
        match &mut self.role {
            Role::Follower(follower) if follower.leader.is_none_or(|leader| leader == from) => {
                follower.leader = Some(from);
                follower.timed_out = false;
                Some((follower, &mut self.core))
            }
            Role::Follower(_) | Role::PreCandidate(_) | Role::Candidate(_) | Role::Leader(_) => {
                self.core.dropped += 1;
                None
            }
        }
    }

    /// Whether a log that ends in `last` is at least as up to date as ours (Raft paper 5.4.1): by term first, then by length.
    fn is_up_to_date(&self, last: Position) -> bool {
        let ours = self.core.log.last();
        (last.term, last.index) >= (ours.term, ours.index) && self.core.covers_longest_log(last)
    }

    fn on_pre_vote(&mut self, from: NodeId, term: Term, last: Position) -> Next {
        // A node with a stuck disk could not grant the real vote either.
        let willing = !self.has_recent_leader() && !self.core.is_stuck();
        if !willing {
            sometimes!("a pre-vote was refused near a leader or by a stuck disk");
        }
        let granted = willing && term > self.core.term() && self.is_up_to_date(last);
        if granted {
            // The response carries the candidate's next term; our term does not change.
            self.core.send_now(from, term, Body::PreVoteReply { granted });
        } else {
            self.core.send(from, Body::PreVoteReply { granted });
        }
        Next::Stay
    }

    fn on_pre_vote_reply(&mut self, from: NodeId, term: Term, granted: bool) -> Next {
        match &mut self.role {
            Role::PreCandidate(campaign) if !granted || term == self.core.term().next() => {
                campaign.on_vote_response(&self.core, from, granted, Next::Campaign)
            }
            Role::Follower(_) | Role::PreCandidate(_) | Role::Candidate(_) | Role::Leader(_) => Next::Stay,
        }
    }

    fn on_vote(&mut self, from: Incarnation, term: Term, last: Position) -> Next {
        if term > self.core.term() {
            return Next::Stay; // not adopted: we hear a leader
        }
        let free = match self.core.hard_state.vote {
            Some(_) => self.core.has_our_vote(from),
            None => self.leader().is_none(),
        };
        let granted = free && self.core.is_vote_known() && self.is_up_to_date(last);
        if free && !granted {
            sometimes!("a vote was refused for an older log");
        }
        if granted {
            self.core.set_hard_state(term, Some(from.id));
            self.core.voted_for = Some(from);
            self.restart_timer_after_vote();
        }
        let from = from.id;
        self.core.send_after_sync(from, Body::VoteReply { granted });
        Next::Stay
    }

    /// After granting its vote, a member waits a full election timeout for the winner.
    fn restart_timer_after_vote(&mut self) {
        match &mut self.role {
            Role::Follower(follower) => follower.restart_timer(&mut self.core),
            Role::PreCandidate(_) | Role::Candidate(_) | Role::Leader(_) => {
                self.become_next(Next::Follow { term: self.core.term(), leader: None });
            }
        }
    }

    fn on_append_reply(&mut self, from: Incarnation, outcome: AppendOutcome) -> Next {
        if let Role::Leader(leader) = &mut self.role {
            leader.on_append_reply(&mut self.core, from, outcome);
        }
        Next::Stay
    }

    fn on_heartbeat_reply(&mut self, from: Incarnation, round: u64, stuck: bool) -> Next {
        if let Role::Leader(leader) = &mut self.role {
            leader.on_heartbeat_reply(&mut self.core, from, round, stuck);
        }
        Next::Stay
    }
}
