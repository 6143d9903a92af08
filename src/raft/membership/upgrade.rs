//! Decides when a leader raises the [cluster version](super::version), which says what features the log may use.
//!
//! **Old data is raised first, and written to afterwards.** A leader whose log is below [`Version::OLDEST_RUNNING`]
//! refuses all proposals, and appends the raise as soon as its no-op has committed. A quorum is enough, because no peer
//! that lacks that version is admitted. Applying an entry does not depend on the version, so no file is converted.
//!
//! **Any later version needs all members.** Each announces the newest version that it supports in its
//! [hello](crate::raft). The leader raises the version once all members respond and support it.
//!
//! # Leaving version 1
//!
//! At version 1 the log's first entry, the *bootstrap entry*, lists the voters by node id alone. The raise must add each
//! voter's [disk id](crate::raft::Incarnation), which the leader knows only of voters that have connected. So it waits
//! for the *missing* voters, until they connect or an operator gives them up.
//!
//! This module only builds the configurations. The [`change`](super::change) module appends them.

use std::net::SocketAddr;

use raftmap_storage::types::{DiskId, NodeId};

use super::configuration::{Configuration, LOST_MEMBER_PLACEHOLDER_DISK_ID, WILDCARD_DISK_ID};
use super::request::AdminError;
use crate::raft::Version;
use crate::raft::core::RaftCore;
use crate::raft::role::leader::Leader;

/// Stands for the address of a voter that was given up before it had connected.
const NO_ADDRESS: ([u8; 4], u16) = ([0; 4], 0);

impl Leader {
    /// Builds the configuration that raises an outdated log to [`Version::OLDEST_RUNNING`].
    ///
    /// Fails if this node's disk takes no entry. Also fails if a voter of version 1 is missing, unless that voter is in
    /// `lost` and has long been silent. It then gets [`LOST_MEMBER_PLACEHOLDER_DISK_ID`], and so can return only with a
    /// new data directory.
    pub(super) fn raised_configuration(
        &self,
        core: &RaftCore,
        lost: &[NodeId],
    ) -> Result<Configuration, AdminError> {
        // A raise that cannot become durable would end this leadership, and with it the reads, which need no raise.
        if core.is_disk_exhausted() {
            let waits_for = format!("free space on the disk of node {}", core.id());
            return Err(AdminError::UnderWay { waits_for });
        }

        let mut next = core.configuration().clone();
        next.cluster_version = Version::OLDEST_RUNNING;
        if core.configuration().cluster_version.has_dynamic_membership() {
            return Ok(next);
        }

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

    /// Returns the voters for which a log of version 1 waits before it is raised.
    pub(in crate::raft) fn missing_static_voters(&self, core: &RaftCore) -> Vec<NodeId> {
        let configuration = core.configuration();
        if configuration.cluster_version.has_dynamic_membership() {
            return Vec::new();
        }

        let voters = configuration.members.keys().copied();
        voters.filter(|id| self.disk_of_static_voter(core, *id).is_none()).collect()
    }

    /// Returns the disk id of a voter of version 1, if it is known.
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

    /// Returns the newest configuration with the highest version that all its nodes support, whether or not they vote.
    /// Returns `None` if that version is in effect already, if a node does not respond, or if this node's disk takes no
    /// entry.
    pub(super) fn upgraded_configuration(&self, core: &RaftCore) -> Option<Configuration> {
        if core.is_disk_exhausted() {
            return None;
        }

        let configuration = core.configuration();
        let mut cluster_version = core.config.max_protocol;
        for (id, peer) in &self.peers {
            // A member that is down may return with an earlier release. A new leader takes every member for active at
            // first, so only a response shows that the hello is not that of a process that has ended.
            let hello = core.hellos.get(id)?;
            if !peer.is_recently_active() || peer.responding_disk_id() != Some(hello.disk) {
                return None;
            }
            cluster_version = cluster_version.min(hello.max_protocol);
        }

        let rises = cluster_version > configuration.cluster_version;
        rises.then(|| Configuration { cluster_version, ..configuration.clone() })
    }
}
