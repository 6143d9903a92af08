//! Decides when a leader raises the [cluster version](super::version), which says what features the log may use.
//!
//! Each member announces the newest version that it supports in its *hello*, the handshake that opens a connection.
//! Once the cluster version has risen, no member can return to an older release. So the leader waits until each
//! member's upgrade is *final*: the member has supported the new version for a minute, and is still reachable.
//!
//! For example, three members are restarted with a new release at seconds 0, 20 and 45. Until second 105 the operator
//! can roll any of them back. Then the leader appends a configuration with the new cluster version. A new cluster has
//! no old release to return to, and waits only for initial members that have not connected.
//!
//! # Leaving version 1
//!
//! At version 1 the membership is *static*: the log's first entry, the *bootstrap entry*, lists the voters by node id
//! alone. The first *dynamic* configuration must add each voter's address and *disk id*, the id of its data directory,
//! which the leader knows only of voters that have connected.
//!
//! Three kinds of voter matter for this step:
//!
//! - An *older* voter supports only version 1, and blocks the step.
//! - A *lost* voter is one that the caller is willing to go on without. It blocks nothing, provided that it is
//!   *replaceable*: silent for long enough, 10 s by default.
//! - An *overdue* voter has not connected in the first minute of a new cluster. The automatic step passes it as lost.
//!
//! `all_ready_for_v2` and `first_dynamic_configuration` serve this step. `upgraded_configuration` serves all later
//! upgrades.
//!
//! This module only builds the configurations. The [`change`](super::change) module appends them.

use raftmap_storage::types::{DiskId, Index, NodeId};

use super::configuration::{Address, Configuration, LOST_MEMBER_PLACEHOLDER_DISK_ID, WILDCARD_DISK_ID};
use super::request::AdminError;
use crate::raft::Version;
use crate::raft::core::RaftCore;
use crate::raft::role::leader::Leader;
use crate::raft::role::progress::FollowerProgress;

impl Leader {
    /// Checks that the newest configuration has cluster version 2 or later, which allows both membership changes and
    /// transactions. The error says what the cluster is waiting for.
    pub(in crate::raft) fn check_dynamic_membership(&self, core: &RaftCore) -> Result<(), AdminError> {
        // Transactions and dynamic membership both came with version 2, so one test covers both.
        if core.configuration().cluster_version.has_transactions() {
            return Ok(());
        }

        // Build the configuration only for its error, which names any voter that is too old or not connected.
        self.first_dynamic_configuration(core, &[])?;
        let waits_for = if self.all_ready_for_v2(core) {
            "the next heartbeat"
        } else {
            "the upgrade to become final, a minute after the last member was upgraded"
        };
        Err(AdminError::UnderWay { waits_for: waits_for.into() })
    }

    /// Returns whether the cluster may leave version 1. Every voter must be reachable and support version 2, except for
    /// initial members that never came. Unless the cluster is new, the upgrades must also be final.
    ///
    /// An unreachable voter blocks the step, because it may be in the middle of a rollback.
    pub(super) fn all_ready_for_v2(&self, core: &RaftCore) -> bool {
        // A cluster is new if it has had no other leader, or if this process bootstrapped it with peers that all
        // support version 2. (`bootstrapped_with` is the version that those nodes had in common.) A new cluster has no
        // older release to roll back to, so its upgrades are final at once.
        let is_new = self.is_first_leader() || core.bootstrapped_with.has_dynamic_membership();
        let overdue = self.overdue_initial_members(core);
        let is_ready = |id| self.supports_version(core, id, Version::V2, is_new) || overdue.contains(&id);
        core.configuration().members.keys().copied().all(is_ready)
    }

    /// Returns the initial members that have never connected, once a new cluster has stopped waiting for them.
    ///
    /// A new cluster stays at version 1 for a while, so that a member that arrives in time votes at once, even if it
    /// runs release 0.1.0. A member that arrives later must install a snapshot first.
    pub(super) fn overdue_initial_members(&self, core: &RaftCore) -> Vec<NodeId> {
        // `self.began` is the tick at which this node became leader.
        let has_waited = core.now.saturating_sub(self.began) >= core.config.upgrade_wait_ticks();
        if !self.is_first_leader() || !has_waited {
            return Vec::new();
        }
        core.other_voters().into_iter().filter(|id| !core.hellos.contains_key(id)).collect()
    }

    /// Returns whether no other leader has written to this log, so that this term's no-op directly follows the
    /// bootstrap entry.
    fn is_first_leader(&self) -> bool {
        // The bootstrap entry has index 1, and `self.first` is the index of the no-op that began this term.
        self.first == Index(2)
    }

    /// Builds the first configuration with disk ids (cluster version 2 or later), or returns what prevents that.
    ///
    /// Every voter must support version 2, and its disk id must be known. Long-silent voters in `lost` are exempt. If
    /// their disk id is unknown they get [`LOST_MEMBER_PLACEHOLDER_DISK_ID`], which no data directory has.
    pub(in crate::raft) fn first_dynamic_configuration(
        &self,
        core: &RaftCore,
        lost: &[NodeId],
    ) -> Result<Configuration, AdminError> {
        let is_lost = |id: NodeId| lost.contains(&id) && self.is_replaceable(core, id);

        let voters = core.configuration().members.keys().copied();
        let older: Vec<NodeId> =
            voters.filter(|id| supports_only_version_1(core, *id) && !is_lost(*id)).collect();
        if !older.is_empty() {
            return Err(AdminError::Older { ids: older });
        }

        let mut next = core.configuration().clone();
        next.cluster_version = self.highest_common_version(core).unwrap_or(Version::V2);
        for (id, member) in &mut next.members {
            member.disk = match self.initial_voter_disk_id(core, *id) {
                Some(disk) => disk,
                None if is_lost(*id) => LOST_MEMBER_PLACEHOLDER_DISK_ID,
                None => return Err(AdminError::UnderWay { waits_for: format!("node {id} to be connected") }),
            };

            // A leader that was started with only a join address has no list of peer addresses, and uses the address of
            // the connection instead.
            member.address = match core.config.addresses.get(id) {
                Some(address) => Some(address.clone()),
                None => core.hellos.get(id).map(|hello| Address::from(hello.address)),
            };
        }

        Ok(next)
    }

    /// Returns the disk id of a voter of the bootstrap configuration, if known. It comes from the voter's recent
    /// messages, or else from its *hello* (connection handshake).
    fn initial_voter_disk_id(&self, core: &RaftCore, id: NodeId) -> Option<DiskId> {
        if id == core.id() {
            return Some(core.config.disk);
        }

        let peer = if self.is_replaceable(core, id) { None } else { self.peers.get(&id) };
        let heard_disk = peer.and_then(FollowerProgress::last_heard_disk_id);
        let disk = heard_disk.or_else(|| core.hellos.get(&id).map(|hello| hello.disk));
        disk.filter(|disk| *disk != WILDCARD_DISK_ID)
    }

    /// Returns the newest configuration with a higher cluster version, or `None` if no upgrade is final.
    pub(super) fn upgraded_configuration(&self, core: &RaftCore) -> Option<Configuration> {
        let cluster_version = self.highest_common_version(core)?;
        Some(Configuration { cluster_version, ..Configuration::clone(core.configuration()) })
    }

    /// Returns the highest version, from 3 on, to which the cluster can be raised now. The upgrade of every member to
    /// that version must be final, whether or not the member has a vote.
    ///
    /// Returns `None` if there is no such version, or while a new cluster is still adding its initial members.
    fn highest_common_version(&self, core: &RaftCore) -> Option<Version> {
        // `initial_voters` is filled only while an operator's `init` request adds the founding members.
        if !core.initial_voters.is_empty() {
            return None;
        }

        let lowest = Version::V3.0.max(core.configuration().cluster_version.0.saturating_add(1));
        let mut newest_first = (lowest..=Version::NEWEST.0).rev().map(Version);
        newest_first.find(|version| self.all_support_version(core, *version))
    }

    /// Returns whether every node of the newest configuration is reachable, and has finally upgraded to `version`.
    fn all_support_version(&self, core: &RaftCore, version: Version) -> bool {
        // A cluster that was founded with this version has no older release to roll back to.
        let skips_wait = core.bootstrapped_with >= version;
        let mut nodes = core.configuration().members_and_leaving_voters();
        nodes.all(|(id, _)| self.supports_version(core, *id, version, skips_wait))
    }

    /// Returns whether member `id` is reachable and supports `version`. Unless `skips_wait` is set, the member must
    /// have supported the version for long enough that its upgrade is final.
    fn supports_version(&self, core: &RaftCore, id: NodeId, version: Version, skips_wait: bool) -> bool {
        let is_final =
            |since: u64| skips_wait || core.now.saturating_sub(since) >= core.config.upgrade_wait_ticks();

        // This node has supported its version since it started, at tick 0.
        if id == core.id() {
            return core.config.max_protocol >= version && is_final(0);
        }

        let Some(heard_at) = self.peers.get(&id).and_then(FollowerProgress::heard_at) else { return false };
        if core.now.saturating_sub(heard_at) > u64::from(core.config.election_timeout_min()) {
            return false;
        }

        // A peer announces its version in its hello, the handshake that opens a connection.
        let Some(hello) = core.hellos.get(&id) else { return false };
        hello.max_protocol >= version && is_final(hello.since)
    }
}

/// Returns whether node `id` is known to support only protocol version 1.
fn supports_only_version_1(core: &RaftCore, id: NodeId) -> bool {
    if id == core.id() {
        return core.config.max_protocol.has_static_membership();
    }
    core.hellos.get(&id).is_some_and(|hello| hello.max_protocol.has_static_membership())
}
