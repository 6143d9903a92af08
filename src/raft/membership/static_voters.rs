//! Gives disk ids to the voters of a log whose configuration is still [static](Configuration::is_static).
//!
//! Such a log has only its *bootstrap entry*, which lists the voters by node id alone. A founder leaves one if it crashes
//! before its second entry, and the first release wrote no other kind. The members must meet to learn each other's
//! [disk ids](crate::raft::Incarnation), so no [migration](crate::migrate) of a single directory can add them.
//!
//! The leader refuses all proposals, and appends a configuration with disk ids as soon as its no-op has committed. It knows
//! only the ids of voters that have connected. So it waits for the *missing* voters, until they connect or an operator
//! gives them up.

use std::net::SocketAddr;

use raftmap_storage::types::{DiskId, NodeId};

use super::configuration::{Configuration, LOST_MEMBER_PLACEHOLDER_DISK_ID, WILDCARD_DISK_ID};
use super::request::{AdminError, AdminRequest, JoinRequest};
use crate::raft::Leadership;
use crate::raft::core::RaftCore;
use crate::raft::role::leader::Leader;

/// Stands for the address of a voter that was given up before it had connected.
const NO_ADDRESS: ([u8; 4], u16) = ([0; 4], 0);

impl Leader {
    /// Builds the configuration that follows the static one.
    ///
    /// Fails if this node's disk takes no entry. Also fails if a voter is missing, unless that voter is in `lost` and has
    /// long been silent. It then gets [`LOST_MEMBER_PLACEHOLDER_DISK_ID`], and so can return only with a new data directory.
    pub(super) fn with_disk_ids(
        &self,
        core: &RaftCore,
        lost: &[NodeId],
    ) -> Result<Configuration, AdminError> {
        // An entry that cannot become durable would end this leadership, and with it the reads, which need no disk ids.
        if core.is_disk_exhausted() {
            let waits_for = format!("free space on the disk of node {}", core.id());
            return Err(AdminError::UnderWay { waits_for });
        }

        let mut next = core.configuration().clone();
        for (id, member) in &mut next.members {
            member.disk = match self.disk_of_static_voter(core, *id) {
                Some(disk) => disk,
                None if lost.contains(id) && self.is_replaceable(core, *id) => {
                    LOST_MEMBER_PLACEHOLDER_DISK_ID
                }
                None => return Err(AdminError::UnderWay { waits_for: format!("node {id} to be connected") }),
            };

            // A leader that was started with only join addresses uses the address of the connection.
            let connected = core.hellos.get(id).map_or(SocketAddr::from(NO_ADDRESS), |hello| hello.address);
            member.address = Some(core.config.addresses.get(id).cloned().unwrap_or(connected.into()));
        }

        Ok(next)
    }

    /// Returns the voters for which a static configuration waits.
    pub(in crate::raft) fn missing_static_voters(&self, core: &RaftCore) -> Vec<NodeId> {
        let configuration = core.configuration();
        if configuration.has_disk_ids() {
            return Vec::new();
        }

        let voters = configuration.members.keys().copied();
        voters.filter(|id| self.disk_of_static_voter(core, *id).is_none()).collect()
    }

    /// Returns the disk id of a static voter, if it is known.
    ///
    /// A hello may come from an empty directory, which sends no responses. So it counts only once the voter has been
    /// silent for so long that it may be replaced.
    fn disk_of_static_voter(&self, core: &RaftCore, id: NodeId) -> Option<DiskId> {
        if id == core.id() {
            return Some(core.config.disk);
        }

        let disk = if self.is_replaceable(core, id) {
            core.hellos.get(&id)?.disk
        } else {
            self.peers.get(&id)?.last_heard_disk_id()?
        };
        (disk != WILDCARD_DISK_ID).then_some(disk)
    }

    /// Completes `next`, which follows the static configuration, with what that lacks. Returns `None` if it is too early.
    pub(super) fn with_origin_and_leadership(
        &self,
        core: &mut RaftCore,
        next: &Configuration,
    ) -> Option<Configuration> {
        // An earlier leader may have logged a cluster id in an ordinary entry, and the origin must keep that id.
        // `core.cluster_id` shows it only once the entry is applied, so wait until this term's no-op is applied.
        if core.applied < self.first {
            return None;
        }

        // This term's no-op has no id, because a snapshot of a static configuration could not keep one.
        let leadership = Leadership { first: core.log.last().index.next(), id: core.random.random_id() };
        let origin = match core.cluster_id {
            Some(id) => id.concat_with_parent_id(None),
            None => core.random.random_cluster_origin(),
        };
        Some(Configuration { origin, leaderships: Some(leadership.into()), ..next.clone() })
    }

    /// Returns the voters that `admin_request` gives up. Only one voter can be removed at a time, and none before all have
    /// disk ids, so the removal of one missing voter gives up all of them.
    pub(super) fn voters_given_up_by(&self, core: &RaftCore, admin_request: &AdminRequest) -> Vec<NodeId> {
        let missing = self.missing_static_voters(core);
        let removes_missing = matches!(admin_request, AdminRequest::Remove(id) if missing.contains(id));
        if removes_missing { missing } else { Vec::new() }
    }

    /// Handles a join request. Returns `None` if the joiner is one of the static voters, and otherwise the configuration
    /// with disk ids, to which a later request can add the joiner.
    pub(super) fn with_joiner_among_static_voters(
        &self,
        core: &RaftCore,
        joiner: &JoinRequest,
    ) -> Result<Option<Configuration>, AdminError> {
        // A joiner with an origin has a log. It is either an initial member, or belongs to another cluster.
        let incarnation = joiner.incarnation;
        if joiner.origin.is_some() {
            if core.configuration().contains_incarnation(incarnation) {
                return Ok(None);
            }
            return Err(AdminError::Foreign);
        }

        // The joiner takes the place of the voter with its own id, and of the voter that it asks to replace. Both may
        // be gone for good, so pass them as `lost`: the configuration is then built even without their disk ids.
        self.check_id_is_free(core, incarnation.id)?;
        let replacing = joiner.wanted_role.member_to_replace();
        let lost: Vec<NodeId> = replacing.into_iter().chain([incarnation.id]).collect();
        self.with_disk_ids(core, &lost).map(Some)
    }
}
