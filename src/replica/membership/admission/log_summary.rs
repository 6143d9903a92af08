//! The facts about this node's log from which handshakes are built and checked.
//!
//! The network answers handshakes on its own task, and cannot look into Raft. `Membership` therefore copies the few
//! facts that matter into an [`AdmissionLogSummary`], and passes the summary on whenever it has changed.
//!
//! Most facts come from a *configuration*, the log entry that lists the members. The log may also have a
//! [cluster id](crate::replica::membership::cluster_id). To *bootstrap* is to write the first entry of a new log.

use std::sync::Arc;

use raftmap_storage::types::{NodeId, Position};

use crate::raft::membership::configuration::{ClusterUuid, Configuration};
use crate::wire::hello::ClusterIdLocation;

/// The facts about the log and about Raft on which admission depends.
#[derive(Clone, Debug)]
pub(in crate::replica::membership) struct AdmissionLogSummary {
    /// The newest configuration, committed or not.
    pub(crate) newest: Arc<Configuration>,
    /// The newest configuration that is known to be committed.
    pub(crate) committed: Arc<Configuration>,
    /// The log positions of `newest` and `committed`, in that order.
    pub(crate) configuration_positions: [Position; 2],
    /// The cluster id, once it is known to be committed.
    pub(crate) cluster_id: Option<ClusterUuid>,
    /// Whether the log is empty, and this node has heard of a cluster.
    pub(crate) awaits_leader: bool,
    /// Whether this process has bootstrapped the log, as the only voter.
    pub(crate) bootstrapped_alone: bool,
    /// The current leader, if this node knows it.
    pub(crate) leader: Option<NodeId>,
    /// Whether this node is still asking the voters if its data directory is stale, as it does after each start.
    pub(crate) is_in_startup_check: bool,
    /// The cluster id and the restore epoch of the node's [restored copy](crate::replica::membership::restored), if it holds
    /// one. The other fields then describe an empty log.
    pub(crate) restored_copy: Option<(ClusterUuid, u32)>,
}

impl AdmissionLogSummary {
    /// Returns the summary of a node that holds a restored copy with this `configuration`.
    pub(crate) fn for_restored_copy(configuration: &Configuration) -> Self {
        let empty = Arc::new(Configuration::from_bootstrap_voters(&[].into()));
        Self {
            newest: empty.clone(),
            committed: empty,
            configuration_positions: [Position::ZERO; 2],
            cluster_id: None,
            awaits_leader: false,
            bootstrapped_alone: false,
            leader: None,
            is_in_startup_check: false,
            restored_copy: Some((ClusterUuid::from_origin(&configuration.origin), configuration.era)),
        }
    }

    /// Returns whether the log has an entry or a snapshot. Only an empty log has a configuration without members.
    pub(crate) fn has_log(&self) -> bool {
        !self.newest.members.is_empty()
    }

    pub(crate) fn has_leader(&self) -> bool {
        self.leader.is_some()
    }

    /// Returns the log position of the newest configuration.
    pub(crate) fn newest_position(&self) -> Position {
        self.configuration_positions[0]
    }

    /// Returns the log position of the newest committed configuration.
    pub(super) fn committed_position(&self) -> Position {
        self.configuration_positions[1]
    }

    /// Returns whether the two summaries are equal. Configurations are compared by pointer, which is cheap.
    pub(crate) fn is_same_as(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.newest, &other.newest)
            && Arc::ptr_eq(&self.committed, &other.committed)
            && self.cluster_id == other.cluster_id
            && self.leader == other.leader
            && self.awaits_leader == other.awaits_leader
            && self.bootstrapped_alone == other.bootstrapped_alone
            && self.is_in_startup_check == other.is_in_startup_check
    }

    /// Returns the cluster id, even if this node does not know yet that the configuration with the id is committed.
    pub(crate) fn tentative_cluster_id(&self) -> Option<ClusterUuid> {
        self.cluster_id.or(self.newest.cluster_id())
    }

    /// Returns the committed cluster id, and where the log stores it.
    pub(super) fn cluster_id_with_location(&self) -> Option<(ClusterUuid, ClusterIdLocation)> {
        let id = self.cluster_id?;
        let location = if self.newest.cluster_id() != Some(id) {
            // The oldest log format keeps the id in an ordinary entry.
            ClusterIdLocation::Entry
        } else if self.newest.origin_ignores_v1_id() {
            // The leader that upgraded the format overlooked that entry, and put a new id into the configuration.
            ClusterIdLocation::Replacement
        } else {
            ClusterIdLocation::Configuration
        };
        Some((id, location))
    }
}
