//! Builds the [`Membership`] of a starting node, the state that decides which cluster the node belongs to.
//!
//! The constructor combines the node's settings with what was found in its data directory, and settles two questions:
//!
//! - May this node *bootstrap*, that is, write the first entry of a new cluster's log? Only if it has no log, was not
//!   told to join, and has never heard of a cluster.
//! - May it propose the *cluster id*, the random number that tells clusters apart? Only the log's first command can
//!   carry that id, so only if no command has been applied yet.
//!
//! # Inputs
//!
//! The inputs from which a starting node builds its [`Membership`], the state that decides which
//! cluster the node belongs to.
//!
//! [`MembershipSettings`] come from the node's options, and [`RecoveredMembership`] from its data directory. The
//! startup code fills in both, so that `Membership` itself needs no I/O and no randomness.
//!
//! A node *bootstraps* by writing the first entry of a new cluster's log. A *restored* cluster was made from a backup.
//! Names in capitals, such as `CLUSTER`, are small state files beside the log. A *tick* is 10 ms.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use raftmap_storage::types::NodeId;

use super::addresses::AddressProbeTracker;
use super::admission::{LocalHandshake, PeerAdmission, SharedAdmission, without_id};
use super::cluster_file::ClusterFile;
use super::commit_mark::CommitMarkTracker;
use super::downgrade::VersionWatch;
use super::files::{ClusterRecord, PeerStartRecords};
use super::join::JoinState;
use super::lineage::RestoreLineage;
use super::peers::PeerTable;
use super::refresh::LogHistory;
use super::repair::QuarantinedFiles;
use super::roster::Roster;
use super::siblings::Siblings;
use super::{Membership, bootstrap, id_entry};
use crate::kv::StateMachine;
use crate::raft::entry::BootstrapEntry;
use crate::raft::membership::configuration::ClusterUuid;
use crate::raft::membership::request::JoinerWantedRole;
use crate::raft::{Raft, Version};
use crate::wire::cluster::CommittedEntryFingerprint;

/// The membership settings that a node starts with.
#[derive(Clone, Debug)]
pub struct MembershipSettings {
    /// The parts of this node's handshake that come from its settings.
    pub local: LocalHandshake,
    /// The address of this node's socket, or `None` if the node has no network.
    pub listen: Option<SocketAddr>,
    /// The ids in the list of members that the node was started with. Empty if it has no such list.
    pub listed: BTreeSet<NodeId>,
    /// The data directory's path, for messages.
    pub dir: String,
    /// The role that this node requests when it joins: voter or learner.
    pub wanted_role: JoinerWantedRole,
    /// The first log entry, if the node bootstraps from its command line.
    pub bootstrap: BootstrapEntry,
    /// The unit of the wait for missing initial members. Outside tests, the longest election timeout.
    pub wait_unit_ticks: u32,
    /// A random cluster id, in case this node is the one to propose it.
    pub random_cluster_id: ClusterUuid,
    /// The ticks for which the only voter of a restored cluster waits for answers from its peers' addresses before it
    /// serves.
    pub startup_wait_ticks: u32,
}

/// The state that a node finds in its data directory at startup, besides the log.
#[derive(Clone, Debug, Default)]
pub struct RecoveredMembership {
    /// The content of `CLUSTER`, which exists once the node has heard of a cluster.
    pub cluster_record: Option<ClusterRecord>,
    /// The committed entry that the file `COMMIT` names, if the log has that entry.
    pub commit_mark: Option<CommittedEntryFingerprint>,
    /// The content of `PEERS`: the data directory that each peer used when it was last met.
    pub last_starts: PeerStartRecords,
    /// The files that were set aside so that the leader could rebuild this node, if any.
    pub quarantine: Option<QuarantinedFiles>,
    /// Whether the entries that are not applied yet hold a client's command.
    pub has_writes: bool,
    /// Whether this start has bootstrapped the log, with no other voter.
    pub bootstrapped_alone: bool,
    /// How new the backup was from which this log was restored, and whether the log has had a write since. This is the
    /// file `LINEAGE`, brought up to date with the log. Only a member of a restored cluster has that file.
    pub lineage: Option<RestoreLineage>,
}

impl Membership {
    /// Creates the membership state of a starting node from its settings, its state files, its log and its map.
    pub fn new(
        settings: MembershipSettings,
        found: RecoveredMembership,
        raft: &mut Raft,
        map: &StateMachine,
    ) -> Self {
        // Collect what the data directory says about the cluster.
        let cluster_file = ClusterFile::new(found.cluster_record);
        let history = LogHistory {
            recorded_cluster_id: cluster_file.cluster_id(),
            has_heard_of_cluster: cluster_file.exists() || found.quarantine.is_some(),
            has_writes: found.has_writes || id_entry::has_applied_client_command(map),
            bootstrapped_alone: found.bootstrapped_alone,
        };

        // A node that has ever heard of a cluster must not start a second cluster.
        let is_empty = !raft.is_bootstrapped();
        let joins = !settings.local.join.is_empty();
        let may_bootstrap = is_empty && !joins && !history.has_heard_of_cluster;
        let bootstrap_deadline_tick = may_bootstrap
            .then(|| bootstrap::majority_bootstrap_tick(&settings.bootstrap, settings.wait_unit_ticks));

        // Build the state from which handshakes are made and checked.
        let has_id = history.recorded_cluster_id.is_some();
        let peers = PeerTable::new(without_id::initial_start_records(found.last_starts, has_id, raft));
        let log = history.summarize(raft, raft.configuration_positions());
        let admission = PeerAdmission::new(settings.local, log, peers, found.lineage);

        // A node that is limited to the protocol of release 0.1.0 has no handshake extension, and uses no cluster id.
        let may_propose_id = admission.uses_handshake_extension() && id_entry::has_applied_nothing(map);
        let siblings = Siblings::new(&admission, settings.startup_wait_ticks.into());

        let mut membership = Self {
            admission: SharedAdmission::new(admission),
            dir: settings.dir,
            now_tick: 0,
            fault: None,
            cluster_file,
            quarantine: found.quarantine,
            has_writes: history.has_writes,
            bootstrap: settings.bootstrap,
            bootstrap_deadline_tick,
            bootstrapped_alone: history.bootstrapped_alone,
            proposed_cluster_id: may_propose_id.then_some(settings.random_cluster_id),
            join: JoinState::new(settings.wanted_role, is_empty && joins),
            has_advised_join: false,
            addresses: AddressProbeTracker::new(settings.listen),
            roster: Roster::new(settings.listed, is_empty && joins),
            commit_marks: CommitMarkTracker::new(found.commit_mark),
            siblings,
            versions: VersionWatch::new(raft.configuration()),
        };

        // A node that was restored from a backup may have to wait for its peers before it serves.
        membership.update_sibling_wait();

        raft.set_cluster_id(membership.cluster_id().or(membership.proposed_cluster_id));

        if let Some(mark) = found.commit_mark {
            raft.set_earlier_commit(mark.position.index);
        }

        skip_needless_upgrade_wait(&history, raft);
        membership
    }
}

/// Lets a log in the oldest format, version 1, move to the newest format at once, unless release 0.1.0 may have written
/// that log.
///
/// A sole member normally waits before it raises the format, so that the operator can still go back to the older
/// release. But a later release also begins its log at version 1. If it was stopped before it could raise the version,
/// there is no older release to go back to.
fn skip_needless_upgrade_wait(history: &LogHistory, raft: &mut Raft) {
    let is_version_1 = raft.configuration().cluster_version.has_static_membership();

    // Release 0.1.0 leaves writes, but no cluster id.
    let may_be_from_old_release = history.has_writes && history.recorded_cluster_id.is_none();
    if is_version_1 && !may_be_from_old_release {
        raft.skip_upgrade_wait(Version::NEWEST);
    }
}
