//! A leader that is about to go names the next one, so that nobody has to notice its silence (thesis 3.10).
//!
//! The leader takes no more proposals, lets everything commit, and then asks a member that answers and holds
//! the whole log to campaign at once. Until somebody is elected it leads on. A member that does not campaign
//! within a heartbeat's time may be of a version that does not know how: another one is asked. Once all were
//! asked in vain, the leader gives up.

use std::collections::BTreeSet;

use raftmap_storage::types::NodeId;

use crate::raft::config::Config;

#[derive(Debug)]
pub(in crate::raft) struct LeadershipTransfer {
    /// The tick at which it began.
    began: u64,
    /// Who is to lead; `None`: whoever can.
    to: Option<NodeId>,
    /// Members that have answered since: one whose log is complete may have gone by now.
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

    /// Whether nobody is going to take over: every member that answers was asked and had its time, or an
    /// election timeout is over.
    pub(in crate::raft) fn is_in_vain(&self, now: u64, config: &Config) -> bool {
        let heartbeat = u64::from(config.heartbeat_ticks);
        let lasted = now.saturating_sub(self.began);
        // A member whose first answer was lost has the next heartbeat to answer.
        let all_asked =
            lasted >= 2 * heartbeat && !self.asked.is_empty() && self.alive.is_subset(&self.asked);
        let had_time = now.saturating_sub(self.asked_at) >= heartbeat;
        (all_asked && had_time) || lasted >= u64::from(config.patience())
    }

    pub(in crate::raft) fn answered(&mut self, member: NodeId) {
        if self.to.is_none_or(|to| to == member) {
            self.alive.insert(member);
        }
    }

    /// The next member to ask among those that hold everything; `None` while the one asked last has its
    /// `patience` ticks.
    pub(in crate::raft) fn next(
        &mut self,
        now: u64,
        patience: u32,
        holds_all: impl Fn(NodeId) -> bool,
    ) -> Option<NodeId> {
        if !self.asked.is_empty() && now.saturating_sub(self.asked_at) < u64::from(patience) {
            return None;
        }
        let next = self.alive.difference(&self.asked).copied().find(|member| holds_all(*member))?;
        self.asked.insert(next);
        self.asked_at = now;
        Some(next)
    }
}
