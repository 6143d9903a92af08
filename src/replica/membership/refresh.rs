//! Keeps this node's handshakes up to date with Raft.
//!
//! The network builds and checks handshakes without access to Raft. It uses a copy of the *admission state*, which
//! includes a *summary* of the log: its configurations, its leader, and the id of its cluster.
//! [`Membership::refresh_from_raft`] renews the summary, draws the consequences, and gives the network a new copy.
//!
//! For example, a new node has admitted a peer while neither had a cluster id. Then its own id commits. The refresh
//! stores the id in the file `CLUSTER`, checks the connection again, and sends the peer a handshake with the id.

use std::sync::Arc;

use raftmap_storage::types::Position;

use super::Membership;
use super::admission::AdmissionLogSummary;
use crate::raft::Raft;
use crate::raft::membership::configuration::ClusterUuid;
use crate::replica::effects::MembershipEffects;

/// The facts for the summary that Raft does not know.
pub(super) struct LogHistory {
    /// The cluster id in the file `CLUSTER`, if the file has an id.
    pub(super) recorded_cluster_id: Option<ClusterUuid>,
    /// Whether the data directory shows that a cluster exists, even if the log is empty.
    pub(super) has_heard_of_cluster: bool,
    /// Whether this process has begun the log, with no other voter.
    pub(super) bootstrapped_alone: bool,
}

impl LogHistory {
    /// Combines these facts with Raft's into a summary. `configuration_positions` is the result of
    /// [`Raft::configuration_positions`].
    #[inline]
    pub(super) fn summarize(
        &self,
        raft: &Raft,
        configuration_positions: [Position; 2],
    ) -> AdmissionLogSummary {
        let committed = raft.newest_irrevocable_configuration();
        let has_log = raft.is_bootstrapped();

        AdmissionLogSummary {
            newest: raft.configuration().clone(),
            committed: committed.clone(),
            configuration_positions,
            cluster_id: if has_log { committed.cluster_id().or(self.recorded_cluster_id) } else { None },
            awaits_leader: !has_log && self.has_heard_of_cluster,
            bootstrapped_alone: self.bootstrapped_alone,
            leader: raft.soft_state().leader,
            is_in_startup_check: raft.is_in_startup_check(),
            restored_copy: None,
        }
    }
}

impl Membership {
    /// Catches up with changes in Raft, such as a new configuration or leader, and gives the network the updated
    /// admission state.
    pub fn refresh_from_raft(&mut self, raft: &Raft, effects: &mut impl MembershipEffects) {
        // Renew the summary.
        let summary = self.current_log_summary(raft);
        let has_new_identity = has_identity_changed(&self.admission.log, &summary);
        self.admission.set_log(summary);
        self.record_committed_cluster_id(effects);

        // A peer may have reported a copy of this node, which suspends this node: it takes no part in Raft.
        let was_suspended = self.admission.is_suspended_cached();
        self.admission.update_suspension();
        let is_newly_suspended = self.admission.is_suspended_cached() && !was_suspended;

        // Some connected peers may no longer be admissible, and the others need this node's new handshake.
        if has_new_identity || is_newly_suspended {
            self.recheck_connections(effects);
        }
        if has_new_identity {
            for peer in self.admission.peers.connected() {
                self.resend_handshake(peer, effects);
            }
        }

        self.admission.publish(effects);
    }

    /// Summarizes the log as it is now.
    pub(super) fn current_log_summary(&self, raft: &Raft) -> AdmissionLogSummary {
        let before = &self.admission.log;
        if self.holds_restored_copy() {
            return before.clone();
        }

        // Look up the positions only if a configuration has changed.
        let is_unchanged = Arc::ptr_eq(&before.newest, raft.configuration())
            && Arc::ptr_eq(&before.committed, raft.newest_irrevocable_configuration());
        let positions =
            if is_unchanged { before.configuration_positions } else { raft.configuration_positions() };

        let history = LogHistory {
            recorded_cluster_id: self.cluster_file.cluster_id(),
            has_heard_of_cluster: self.has_heard_of_cluster(),
            bootstrapped_alone: self.bootstrapped_alone,
        };
        history.summarize(raft, positions)
    }

    /// Stores the summary's cluster id in `CLUSTER`, unless the file has that id already.
    fn record_committed_cluster_id(&mut self, effects: &mut impl MembershipEffects) {
        if let Some(id) = self.cluster_id()
            && self.cluster_file.cluster_id() != Some(id)
        {
            self.update_cluster_record(effects, |record| {
                record.id = Some(id);
                record.id_entry = None;
            });
        }
    }
}

/// Returns whether this node's *identity* has changed: its cluster id, or whether it has or awaits a log.
#[inline]
fn has_identity_changed(before: &AdmissionLogSummary, after: &AdmissionLogSummary) -> bool {
    before.cluster_id != after.cluster_id
        || before.has_log() != after.has_log()
        || before.awaits_leader != after.awaits_leader
}
