//! Message dispatch: term handling (Raft paper 5.1), routing to the current role, and granting votes.

use raftmap_storage::types::{NodeId, Position, Term};

use super::core::RaftCore;
use super::membership::configuration::Incarnation;
use super::message::{Append, AppendOutcome, MessageBody};
use super::role::follower::Follower;
use super::{Raft, RaftRole, RoleTransition};

/// Terms.
impl Raft {
    /// Whether this node adopts the higher term of a message. It does not for a pre-vote, whose term may never start, nor for a
    /// vote request while it hears a leader or is the leader (thesis 4.2.3).
    pub(super) fn should_adopt_term(&self, term: Term, body: &MessageBody) -> bool {
        match body {
            MessageBody::PreVote { .. } | MessageBody::PreVoteReply { granted: true } => false,
            MessageBody::Vote { transfer, .. } => *transfer || !self.has_recent_leader(),
            MessageBody::PreVoteReply { granted: false }
            | MessageBody::VoteReply { .. }
            | MessageBody::Append(_)
            | MessageBody::AppendReply(_)
            | MessageBody::Heartbeat { .. }
            | MessageBody::HeartbeatReply { .. }
            | MessageBody::InstallSnapshot { .. }
            | MessageBody::TimeoutNow => term > self.core.term(),
            MessageBody::GreetingRequest { .. } | MessageBody::Greeting(_) => false,
        }
    }

    fn has_recent_leader(&self) -> bool {
        match &self.role {
            RaftRole::Follower(follower) => follower.has_recent_leader(&self.core),
            RaftRole::PreCandidate(_) | RaftRole::Candidate(_) => false,
            RaftRole::Leader(_) => true, // a leader steps down when it loses its quorum
        }
    }

    /// Responds to a message of an old term with our term, so that a deposed leader steps down and a lagging member catches up.
    pub(super) fn respond_to_stale_term(&mut self, from: NodeId, body: &MessageBody) {
        let core = &mut self.core;
        match body {
            MessageBody::PreVote { .. } => core.send(from, MessageBody::PreVoteReply { granted: false }),
            MessageBody::Vote { .. } => core.send(from, MessageBody::VoteReply { granted: false }),
            MessageBody::Append(Append { prev, .. }) => {
                // The sender may lead again and have reused the append's number, so respond with a number that is never assigned.
                let number = u64::MAX;
                let prev = prev.index;
                let last = core.log.last().index;
                let outcome = AppendOutcome::Rejected { number, prev, last, conflict: None };
                core.send(from, MessageBody::AppendReply(outcome));
            }
            MessageBody::Heartbeat { .. } => {
                let stuck = core.is_disk_sync_stuck();
                core.send(from, MessageBody::HeartbeatReply { round: 0, stuck });
            }
            MessageBody::PreVoteReply { .. }
            | MessageBody::VoteReply { .. }
            | MessageBody::AppendReply(_)
            | MessageBody::HeartbeatReply { .. }
            | MessageBody::InstallSnapshot { .. }
            | MessageBody::TimeoutNow
            | MessageBody::GreetingRequest { .. }
            | MessageBody::Greeting(_) => {}
        }
    }
}

/// Routing by role. These messages are of our term, or about votes in a term that we did not adopt.
impl Raft {
    pub(super) fn dispatch_to_role(
        &mut self,
        incarnation: Incarnation,
        term: Term,
        body: MessageBody,
    ) -> RoleTransition {
        let from = incarnation.id;
        match body {
            MessageBody::PreVote { last } => self.on_pre_vote(from, term, last),
            MessageBody::PreVoteReply { granted } => self.on_pre_vote_reply(from, term, granted),
            MessageBody::Vote { last, transfer: _ } => self.on_vote(incarnation, term, last),
            MessageBody::VoteReply { granted } => match &mut self.role {
                RaftRole::Candidate(campaign) => {
                    if granted {
                        self.core.greetings.others.on_vote(incarnation, term);
                    }
                    campaign.on_vote_response(&self.core, from, granted, RoleTransition::Lead)
                }
                RaftRole::Follower(_) | RaftRole::PreCandidate(_) | RaftRole::Leader(_) => {
                    RoleTransition::Stay
                }
            },
            MessageBody::Append(append) => {
                if let Some((follower, core)) = self.follow_leader(from) {
                    follower.on_append(core, from, append);
                }
                RoleTransition::Stay
            }
            MessageBody::Heartbeat { commit, round } => {
                if let Some((follower, core)) = self.follow_leader(from) {
                    core.remember_leader_log(incarnation, commit);
                    follower.on_heartbeat(core, from, commit, round);
                }
                RoleTransition::Stay
            }
            MessageBody::InstallSnapshot { snapshot, configuration } => {
                if let Some((follower, core)) = self.follow_leader(from) {
                    follower.on_install_snapshot(core, from, snapshot, configuration);
                }
                RoleTransition::Stay
            }
            MessageBody::AppendReply(outcome) => self.on_append_reply(incarnation, outcome),
            MessageBody::HeartbeatReply { round, stuck } => {
                self.on_heartbeat_reply(incarnation, round, stuck)
            }
            MessageBody::TimeoutNow => match &self.role {
                RaftRole::Follower(follower) => follower.on_timeout_now(&self.core, from),
                RaftRole::PreCandidate(_) | RaftRole::Candidate(_) | RaftRole::Leader(_) => {
                    RoleTransition::Stay
                }
            },
            MessageBody::GreetingRequest { .. } | MessageBody::Greeting(_) => RoleTransition::Stay, // see `greeting`
        }
    }

    /// Follows `from`, the leader of our term. `None` if this node follows another leader or leads, which Election Safety rules
    /// out.
    fn follow_leader(&mut self, from: NodeId) -> Option<(&mut Follower, &mut RaftCore)> {
        if matches!(self.role, RaftRole::PreCandidate(_) | RaftRole::Candidate(_)) {
            sometimes!("a candidate found that another leads");
            self.apply_role_transition(RoleTransition::Follow { term: self.core.term(), leader: Some(from) });
        }
        match &mut self.role {
            RaftRole::Follower(follower) if follower.leader.is_none_or(|leader| leader == from) => {
                follower.leader = Some(from);
                follower.timed_out = false;
                Some((follower, &mut self.core))
            }
            RaftRole::Follower(_)
            | RaftRole::PreCandidate(_)
            | RaftRole::Candidate(_)
            | RaftRole::Leader(_) => {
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

    fn on_pre_vote(&mut self, from: NodeId, term: Term, last: Position) -> RoleTransition {
        // A node with a stuck disk could not grant the real vote either.
        let willing = !self.has_recent_leader() && !self.core.is_disk_sync_stuck();
        if !willing {
            sometimes!("a pre-vote was refused due to a live leader or a stuck disk");
        }
        let granted = willing && term > self.core.term() && self.is_up_to_date(last);
        if granted {
            // The response carries the candidate's next term; our term does not change.
            self.core.send_now(from, term, MessageBody::PreVoteReply { granted });
        } else {
            self.core.send(from, MessageBody::PreVoteReply { granted });
        }
        RoleTransition::Stay
    }

    fn on_pre_vote_reply(&mut self, from: NodeId, term: Term, granted: bool) -> RoleTransition {
        match &mut self.role {
            RaftRole::PreCandidate(campaign) if !granted || term == self.core.term().next() => {
                campaign.on_vote_response(&self.core, from, granted, RoleTransition::Campaign)
            }
            RaftRole::Follower(_)
            | RaftRole::PreCandidate(_)
            | RaftRole::Candidate(_)
            | RaftRole::Leader(_) => RoleTransition::Stay,
        }
    }

    fn on_vote(&mut self, from: Incarnation, term: Term, last: Position) -> RoleTransition {
        if term > self.core.term() {
            return RoleTransition::Stay; // not adopted: we hear a leader
        }
        let free = match self.core.hard_state.vote {
            Some(_) => self.core.has_voted_for(from),
            None => self.leader().is_none(),
        };
        let granted = free && self.core.is_vote_certain() && self.is_up_to_date(last);
        if free && !granted {
            sometimes!("a vote was refused for an older log");
        }
        if granted {
            self.core.set_hard_state(term, Some(from.id));
            self.core.voted_for = Some(from);
            self.restart_timer_after_vote();
        }
        let from = from.id;
        self.core.send_after_sync(from, MessageBody::VoteReply { granted });
        RoleTransition::Stay
    }

    /// After granting its vote, a member waits a full election timeout for the winner.
    fn restart_timer_after_vote(&mut self) {
        match &mut self.role {
            RaftRole::Follower(follower) => follower.restart_timer(&mut self.core),
            RaftRole::PreCandidate(_) | RaftRole::Candidate(_) | RaftRole::Leader(_) => {
                self.apply_role_transition(RoleTransition::Follow { term: self.core.term(), leader: None });
            }
        }
    }

    fn on_append_reply(&mut self, from: Incarnation, outcome: AppendOutcome) -> RoleTransition {
        if let RaftRole::Leader(leader) = &mut self.role {
            leader.on_append_reply(&mut self.core, from, outcome);
        }
        RoleTransition::Stay
    }

    fn on_heartbeat_reply(&mut self, from: Incarnation, round: u64, stuck: bool) -> RoleTransition {
        if let RaftRole::Leader(leader) = &mut self.role {
            leader.on_heartbeat_reply(&mut self.core, from, round, stuck);
        }
        RoleTransition::Stay
    }
}
