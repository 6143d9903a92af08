//! Handles a valid incoming message: compares its term, routes it to the current role, and grants votes.
//!
//! [`Raft::step`] calls into this module in three cases (Raft paper 5.1):
//!
//! 1. A message of an older term gets at most a response that carries the current term
//!    ([`Raft::respond_to_stale_term`]).
//! 2. A message of a newer term usually makes this node a follower in that term ([`Raft::should_adopt_term`]).
//! 3. Every message that is not stale then goes to [`Raft::dispatch_to_role`], which ignores a message that the current
//!    role has no use for.
//!
//! Requests for votes are answered here, because the rules are the same in every role. A message's sender is an
//! [`Incarnation`]: a node id together with the id of one data directory.

use raftmap_storage::types::{NodeId, Position, Term};

use super::core::RaftCore;
use super::membership::configuration::Incarnation;
use super::message::{Append, AppendOutcome, MessageBody};
use super::role::follower::Follower;
use super::{Raft, RaftRole, RoleTransition};

/// Handling of terms that differ from this node's term.
impl Raft {
    /// Returns whether this node adopts `term`, the higher term of a message.
    pub(super) fn should_adopt_term(&self, term: Term, body: &MessageBody) -> bool {
        match body {
            // The term of a pre-vote may never start.
            MessageBody::PreVote { .. } | MessageBody::PreVoteReply { granted: true } => false,
            // A candidate must not depose a live leader, unless that leader asked for the election (thesis 4.2.3).
            MessageBody::Vote { transfer, .. } => *transfer || !self.has_recent_leader(),
            MessageBody::PreVoteReply { granted: false }
            | MessageBody::VoteReply { .. }
            | MessageBody::Append(_)
            | MessageBody::AppendReply(_)
            | MessageBody::Heartbeat { .. }
            | MessageBody::HeartbeatReply { .. }
            | MessageBody::InstallSnapshot { .. }
            | MessageBody::CompareLog { .. }
            | MessageBody::LogCompared { .. }
            | MessageBody::TimeoutNow => term > self.core.term(),
            MessageBody::GreetingRequest { .. } | MessageBody::Greeting(_) => false,
        }
    }

    /// Returns whether this node leads, or has heard from a leader within the minimum election timeout.
    fn has_recent_leader(&self) -> bool {
        match &self.role {
            RaftRole::Follower(follower) => follower.has_recent_leader(&self.core),
            RaftRole::PreCandidate(_) | RaftRole::Candidate(_) => false,
            RaftRole::Leader(_) => true, // a leader steps down when it loses its quorum
        }
    }

    /// Responds to a request of an old term with the current term, so that a deposed leader steps down and a lagging
    /// member catches up.
    pub(super) fn respond_to_stale_term(&mut self, from: NodeId, body: &MessageBody) {
        let core = &mut self.core;
        match body {
            MessageBody::PreVote { .. } => core.send(from, MessageBody::PreVoteReply { granted: false }),
            MessageBody::Vote { .. } => core.send(from, MessageBody::VoteReply { granted: false }),
            MessageBody::Append(Append { prev, .. }) => {
                // The sender may lead again and have reused the append's number, so respond with a number that is never
                // assigned.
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
            | MessageBody::CompareLog { .. }
            | MessageBody::LogCompared { .. }
            | MessageBody::TimeoutNow
            | MessageBody::GreetingRequest { .. }
            | MessageBody::Greeting(_) => {}
        }
    }
}

/// Routing by role. The messages are of the current term, or concern votes in a higher term that this node did not
/// adopt.
impl Raft {
    /// Passes a message to its handler, and returns the change of role that results.
    pub(super) fn dispatch_to_role(
        &mut self,
        incarnation: Incarnation,
        term: Term,
        body: MessageBody,
    ) -> RoleTransition {
        let from = incarnation.id;

        match body {
            // Elections.
            MessageBody::PreVote { last } => self.on_pre_vote(from, term, last),
            MessageBody::PreVoteReply { granted } => self.on_pre_vote_reply(from, term, granted),
            MessageBody::Vote { last, transfer: _ } => self.on_vote(incarnation, term, last),
            MessageBody::VoteReply { granted } => self.on_vote_reply(incarnation, term, granted),

            // From a leader to its followers.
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
            MessageBody::LogCompared { nonce, leadership } => {
                if let Some((follower, core)) = self.follow_leader(from) {
                    follower.on_log_compared(core, from, nonce, leadership);
                }
                RoleTransition::Stay
            }

            // From a follower to its leader.
            MessageBody::CompareLog { nonce, index, leadership } => {
                if matches!(self.role, RaftRole::Leader(_)) {
                    self.core.answer_comparison(incarnation, nonce, index, leadership);
                }
                RoleTransition::Stay
            }
            MessageBody::AppendReply(outcome) => self.on_append_reply(incarnation, outcome),
            MessageBody::HeartbeatReply { round, stuck } => {
                self.on_heartbeat_reply(incarnation, round, stuck)
            }

            // Leadership transfer, and the startup check.
            MessageBody::TimeoutNow => match &self.role {
                RaftRole::Follower(follower) => follower.on_timeout_now(&self.core, from),
                RaftRole::PreCandidate(_) | RaftRole::Candidate(_) | RaftRole::Leader(_) => {
                    RoleTransition::Stay
                }
            },
            MessageBody::GreetingRequest { .. } | MessageBody::Greeting(_) => RoleTransition::Stay, // handled in `step`
        }
    }

    /// Makes this node a follower of `from`, which has sent a leader's message in the current term, and returns the
    /// state for handling that message.
    ///
    /// Returns `None` and counts the message as dropped if this node leads or follows another leader. Election Safety
    /// rules both cases out.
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

    /// Returns whether a candidate's log that ends in `last` is at least as up to date as this node's log (Raft paper
    /// 5.4.1).
    ///
    /// A restarted node may have lost entries, so for a while the candidate must also match the longest log that the
    /// peers reported in the [startup check](super::startup_check).
    fn is_up_to_date(&self, last: Position) -> bool {
        let ours = self.core.log.last();
        (last.term, last.index) >= (ours.term, ours.index) && self.core.covers_longest_log(last)
    }

    /// Tells `from` whether this node would vote for it in `term`. Changes no state (thesis 9.6).
    fn on_pre_vote(&mut self, from: NodeId, term: Term, last: Position) -> RoleTransition {
        // A node with a stuck disk could not grant the real vote either.
        let is_willing = !self.has_recent_leader() && !self.core.is_disk_sync_stuck();
        if !is_willing {
            sometimes!("a pre-vote was refused due to a live leader or a stuck disk");
        }

        let granted = is_willing && term > self.core.term() && self.is_up_to_date(last);
        if granted {
            // The response carries the candidate's next term. This node's term does not change.
            self.core.send_now(from, term, MessageBody::PreVoteReply { granted });
        } else {
            self.core.send(from, MessageBody::PreVoteReply { granted });
        }

        RoleTransition::Stay
    }

    /// Counts a response to this node's pre-vote. A grant counts only if it is for the term that this node is about to
    /// start.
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

    /// Grants or refuses a vote to a candidate whose log ends in `last` (Raft paper 5.2).
    fn on_vote(&mut self, from: Incarnation, term: Term, last: Position) -> RoleTransition {
        if term > self.core.term() {
            return RoleTransition::Stay; // the term was not adopted, because this node hears a leader
        }

        // A node has one vote per term, and casts none once it knows the term's leader.
        let is_vote_available = match self.core.hard_state.vote {
            Some(_) => self.core.has_voted_for(from),
            None => self.leader().is_none(),
        };

        // A restarted node also refuses if it may have lost the record of a vote in this term.
        let granted = is_vote_available && self.core.is_vote_certain() && self.is_up_to_date(last);
        if is_vote_available && !granted {
            sometimes!("a vote was refused for an older log");
        }
        if granted {
            self.core.set_hard_state(term, Some(from.id));
            self.core.voted_for = Some(from);
            self.restart_timer_after_vote();
        }

        // The vote must be durable before the candidate can count it.
        self.core.send_after_sync(from.id, MessageBody::VoteReply { granted });
        RoleTransition::Stay
    }

    /// Counts a response to this node's request for votes.
    fn on_vote_reply(&mut self, from: Incarnation, term: Term, granted: bool) -> RoleTransition {
        let RaftRole::Candidate(campaign) = &mut self.role else { return RoleTransition::Stay };

        // Remember the vote, so that the voter can be told if it restarts without it.
        if granted {
            self.core.greetings.others.on_vote(from, term);
        }
        campaign.on_vote_response(&self.core, from.id, granted, RoleTransition::Lead)
    }

    /// Restarts the election timer after a vote was granted, which gives the candidate a full timeout to win. This node
    /// abandons any campaign of its own.
    fn restart_timer_after_vote(&mut self) {
        match &mut self.role {
            RaftRole::Follower(follower) => follower.restart_timer(&mut self.core),
            RaftRole::PreCandidate(_) | RaftRole::Candidate(_) | RaftRole::Leader(_) => {
                self.apply_role_transition(RoleTransition::Follow { term: self.core.term(), leader: None });
            }
        }
    }

    /// Passes a response to an append to the leader role. Other roles ignore the response.
    fn on_append_reply(&mut self, from: Incarnation, outcome: AppendOutcome) -> RoleTransition {
        if let RaftRole::Leader(leader) = &mut self.role {
            leader.on_append_reply(&mut self.core, from, outcome);
        }
        RoleTransition::Stay
    }

    /// Passes a response to a heartbeat to the leader role. Other roles ignore the response.
    fn on_heartbeat_reply(&mut self, from: Incarnation, round: u64, stuck: bool) -> RoleTransition {
        if let RaftRole::Leader(leader) = &mut self.role {
            leader.on_heartbeat_reply(&mut self.core, from, round, stuck);
        }
        RoleTransition::Stay
    }
}
