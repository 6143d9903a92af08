//! Describes what a membership change is waiting for, in words for an operator.
//!
//! A change takes several steps on the leader, and each can be held up: a configuration must commit, joint consensus
//! must end, and a *joiner*, a member that waits for its vote, must catch up. The description names the first obstacle.
//! It appears in the answer to a request that is not finished yet, and in the node's status.

use raftmap_storage::types::NodeId;

use super::configuration::Role;
use super::request::{AdminError, WAITING_FOR_COMMIT_TEXT, WAITING_FOR_TRANSFER_TEXT};
use crate::raft::core::RaftCore;
use crate::raft::role::leader::Leader;
use crate::raft::role::progress::{FollowerProgress, ReplicationMode};

impl Leader {
    /// Builds the error that tells a client to repeat its request, and what the leader is waiting for.
    pub(super) fn change_in_progress_error(&self, core: &RaftCore) -> AdminError {
        let waits_for =
            self.describe_membership_change_wait(core).unwrap_or_else(|| "the next heartbeat".into());
        AdminError::UnderWay { waits_for }
    }

    /// Describes what the membership change in progress is waiting for, or returns `None` if there is no such change.
    /// The text completes the phrase "waiting for".
    pub(in crate::raft) fn describe_membership_change_wait(&self, core: &RaftCore) -> Option<String> {
        if self.is_transferring_leadership() {
            return Some(WAITING_FOR_TRANSFER_TEXT.into());
        }

        // Both the newest configuration and this term's no-op, which is at index `first`, must commit before the next
        // step.
        let (index, configuration) = core.configurations.newest();
        if core.committed < index {
            return Some(format!("{WAITING_FOR_COMMIT_TEXT} {index}"));
        }
        if core.committed < self.first {
            return Some(format!("{WAITING_FOR_COMMIT_TEXT} {}", self.first));
        }
        if configuration.is_joint() {
            return Some("joint consensus to end".into());
        }
        if let Some(voter) = self.missing_static_voters(core).first() {
            return Some(format!("node {voter} to be connected"));
        }

        let mut members = configuration.members.iter();
        let (joiner, _) = members.find(|(_, member)| matches!(member.role, Role::Joining { .. }))?;
        Some(self.describe_joiner_promotion_wait(core, *joiner))
    }

    /// Describes why the joining member `id` has not been promoted to voter yet.
    fn describe_joiner_promotion_wait(&self, core: &RaftCore, id: NodeId) -> String {
        let mode = self.peers.get(&id).map(FollowerProgress::replication_mode);
        if matches!(mode, Some(ReplicationMode::Snapshot(_))) {
            return format!("node {id} to install a snapshot");
        }

        let is_silent = |id: &NodeId| !self.peers.get(id).is_some_and(FollowerProgress::is_recently_active);
        if is_silent(&id) {
            return format!("node {id} to answer");
        }
        if !self.is_caught_up(core, id) {
            return format!("node {id} to catch up");
        }

        match core.other_voters().into_iter().find(is_silent) {
            Some(silent) => format!(
                "node {silent}, which is unreachable: start or remove it; until then another voter adds no fault tolerance"
            ),
            None => format!("a quorum to respond before node {id} is promoted"),
        }
    }
}
