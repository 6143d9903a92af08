//! Leadership transfer: the leader picks its successor, so that the cluster need not wait for an election timeout (thesis 3.10).
//!
//! The leader refuses proposals, waits until all entries are committed, and then sends `TimeoutNow` to a responsive member that
//! has the whole log. It keeps leading until another node is elected. A member that does not campaign within a heartbeat interval
//! may run a version without `TimeoutNow`, so the leader tries another. When all have been tried, the leader gives up.
//!
//! A voter that does not keep leadership would only cause a second election, so it is asked last.

use std::collections::BTreeSet;

use raftmap_storage::types::NodeId;

use crate::raft::config::RaftConfig;

#[derive(Debug)]
pub(in crate::raft) struct LeadershipTransfer {
    /// The tick at which it began.
    began: u64,
    /// The target; `None`: any eligible member.
    to: Option<NodeId>,
    /// Voters that have responded since the transfer began. A member with a complete log may be down by now.
    alive: BTreeSet<NodeId>,
    /// Members that were asked to campaign.
    asked: BTreeSet<NodeId>,
    /// The tick at which the latest of them was asked.
    asked_at: u64,
}

impl LeadershipTransfer {
    pub(in crate::raft) fn new(now: u64, to: Option<NodeId>) -> Self {
        Self { began: now, to, alive: BTreeSet::new(), asked: BTreeSet::new(), asked_at: 0 }
    }

    /// Whether to give up: every responsive member was asked and had time to campaign, or an election timeout has passed.
    pub(in crate::raft) fn should_give_up(&self, now: u64, config: &RaftConfig) -> bool {
        let heartbeat = u64::from(config.heartbeat_ticks);
        let lasted = now.saturating_sub(self.began);
        // A member whose first response was lost gets the next heartbeat to respond to.
        let all_asked =
            lasted >= 2 * heartbeat && !self.asked.is_empty() && self.alive.is_subset(&self.asked);
        let had_time = now.saturating_sub(self.asked_at) >= heartbeat;
        (all_asked && had_time) || lasted >= u64::from(config.election_timeout_min())
    }

    pub(in crate::raft) fn on_voter_response(&mut self, member: NodeId) {
        if self.to.is_none_or(|to| to == member) {
            self.alive.insert(member);
        }
    }

    /// Whether this member still has precedence over voters that do not keep leadership. It has two heartbeat intervals to respond
    /// and catch up.
    pub(in crate::raft) fn is_still_preferred(&self, member: NodeId, now: u64, config: &RaftConfig) -> bool {
        let is_early = now.saturating_sub(self.began) < 2 * u64::from(config.heartbeat_ticks);
        is_early && self.to.is_none() && !self.asked.contains(&member)
    }

    /// The next member to ask, among those that are able to take over. `None` until the member asked last has had `timeout` ticks.
    pub(in crate::raft) fn next_transfer_target(
        &mut self,
        now: u64,
        timeout: u32,
        is_able: impl Fn(NodeId) -> bool,
        has_no_lead: impl Fn(NodeId) -> bool,
    ) -> Option<NodeId> {
        if !self.asked.is_empty() && now.saturating_sub(self.asked_at) < u64::from(timeout) {
            return None;
        }
        let able = self.alive.difference(&self.asked).copied().filter(|member| is_able(*member));
        let next = able.min_by_key(|member| has_no_lead(*member))?;
        self.asked.insert(next);
        self.asked_at = now;
        Some(next)
    }
}
