//! Leadership transfer: the leader picks its successor, so that the cluster need not wait for an election timeout
//! (thesis 3.10). A transfer takes these steps:
//!
//! 1. The leader refuses proposals, and sends heartbeats to learn which voters are alive.
//! 2. Once all entries are committed, it sends `TimeoutNow` to a live voter that holds the whole log. That voter starts
//!    an election at once.
//! 3. A voter that does not campaign within a heartbeat interval may have missed the message, or be unable to lead, so
//!    the leader asks the next voter.
//! 4. The leader keeps leading until a new term begins. If it has asked every voter in vain, or an election timeout has
//!    passed, it gives up and accepts proposals again.
//!
//! A voter can *decline leadership*, which means that it transfers leadership whenever it is elected. Such a voter
//! would only cause a second election, so it is asked last.
//!
//! This module keeps track of whom to ask, and when. The `leader` module sends the messages.

use std::collections::BTreeSet;

use raftmap_storage::types::NodeId;

use crate::raft::config::RaftConfig;

/// The heartbeat intervals that voters get to respond to a transfer. The second allows for a lost response.
const RESPONSE_WAIT_HEARTBEATS: u64 = 2;

/// A leadership transfer in progress.
#[derive(Debug)]
pub(in crate::raft) struct LeadershipTransfer {
    /// The tick at which the transfer began.
    began: u64,
    /// The requested successor, or `None` if any eligible voter will do.
    to: Option<NodeId>,
    /// The possible successors that have responded since the transfer began. Earlier responses do not count, because a
    /// voter may have gone down since.
    alive: BTreeSet<NodeId>,
    /// The voters that were asked to campaign.
    asked: BTreeSet<NodeId>,
    /// The tick at which a voter was last asked.
    asked_at: u64,
}

impl LeadershipTransfer {
    /// Starts a transfer at tick `now` to the voter `to`, or to any voter if `to` is `None`.
    pub(in crate::raft) fn new(now: u64, to: Option<NodeId>) -> Self {
        Self { began: now, to, alive: BTreeSet::new(), asked: BTreeSet::new(), asked_at: 0 }
    }

    /// Returns whether to give up, because every live voter was asked and has had time to campaign, or because an
    /// election timeout has passed.
    pub(in crate::raft) fn should_give_up(&self, now: u64, config: &RaftConfig) -> bool {
        let elapsed = now.saturating_sub(self.began);
        if elapsed >= u64::from(config.election_timeout_min()) {
            return true;
        }

        // More voters may still turn out to be alive.
        let heartbeat = u64::from(config.heartbeat_ticks);
        if elapsed < RESPONSE_WAIT_HEARTBEATS * heartbeat {
            return false;
        }

        let all_were_asked = !self.asked.is_empty() && self.alive.is_subset(&self.asked);
        let last_had_time = now.saturating_sub(self.asked_at) >= heartbeat;
        all_were_asked && last_had_time
    }

    /// Records that a voter is alive. If the transfer has a requested successor, other voters are ignored.
    pub(in crate::raft) fn on_voter_response(&mut self, member: NodeId) {
        if self.to.is_none_or(|to| to == member) {
            self.alive.insert(member);
        }
    }

    /// Returns whether `member` still has precedence over the voters that decline leadership. It has two heartbeat
    /// intervals to respond and catch up.
    pub(in crate::raft) fn is_still_preferred(&self, member: NodeId, now: u64, config: &RaftConfig) -> bool {
        let is_early =
            now.saturating_sub(self.began) < RESPONSE_WAIT_HEARTBEATS * u64::from(config.heartbeat_ticks);
        is_early && self.to.is_none() && !self.asked.contains(&member)
    }

    /// Chooses the next voter to ask among those that can take over, and records it as asked. Returns `None` if there
    /// is no such voter, or if the previous voter has not had `timeout` ticks yet.
    pub(in crate::raft) fn next_transfer_target(
        &mut self,
        now: u64,
        timeout: u32,
        can_take_over: impl Fn(NodeId) -> bool,
        declines_leadership: impl Fn(NodeId) -> bool,
    ) -> Option<NodeId> {
        if !self.asked.is_empty() && now.saturating_sub(self.asked_at) < u64::from(timeout) {
            return None;
        }

        // `false` sorts first, so a voter that declines leadership is the last choice.
        let candidates = self.alive.difference(&self.asked).copied().filter(|member| can_take_over(*member));
        let next = candidates.min_by_key(|member| declines_leadership(*member))?;

        self.asked.insert(next);
        self.asked_at = now;
        Some(next)
    }
}
