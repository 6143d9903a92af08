//! Reports on the [cluster version](crate::raft::membership::version).
//!
//! The leader raises the version once every member supports a later one, and the rise cannot be undone.

use raftmap_storage::types::NodeId;

use super::Membership;
use crate::raft::{Raft, Version};

impl Membership {
    /// Logs a cluster version that is new to this node's log, whether or not it is committed.
    pub(super) fn log_version_rise(&mut self, raft: &Raft) {
        let version = raft.configuration().cluster_version;
        let before = self.highest_version;
        self.highest_version =
            raft.is_bootstrapped().then(|| before.map_or(version, |before| before.max(version)));

        if before.is_some_and(|before| version > before) {
            tracing::info!("the cluster version has risen to {version}, which cannot be undone");
        }
    }

    /// Describes the voters without which this leader cannot raise a log of version 1, and so takes no writes. Returns
    /// `None` if there is no such voter.
    pub fn describe_wait_for_raise(&self, raft: &Raft) -> Option<String> {
        let missing = raft.missing_static_voters();
        let first = missing.first()?;
        let names = Vec::from_iter(missing.iter().map(|id| format!("node {id}"))).join(", ");
        Some(format!(
            "the data has cluster version 1, and takes no writes until all its voters have answered, but there is no answer \
             from {names}: start each with this release; if none of them will return, use `Clerk::remove_member` for {first}"
        ))
    }

    /// Returns the newest protocol version of each other member that was met in this run, even if that member is down
    /// now.
    pub fn known_peer_protocols(&self, raft: &Raft) -> impl Iterator<Item = (NodeId, Version)> {
        let members = raft.configuration().members_and_leaving_voters();
        members.filter_map(|(id, _)| {
            let contact = self.admission.peers.get(*id)?.contact.as_ref()?;
            Some((*id, contact.hello().protocol_max))
        })
    }
}
