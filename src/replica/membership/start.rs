//! Builds the [`Membership`] of a starting node, the state that decides which cluster the node belongs to.
//!
//! [`MembershipSettings`] come from the node's options, and [`RecoveredMembership`] from its data directory. The
//! startup code fills in both, so that `Membership` itself needs no I/O and no randomness.
//!
//! A node *bootstraps* by writing the first entry of a new cluster's log. A *restored* cluster was made from a backup.
//! Names in capitals, such as `CLUSTER`, are small state files beside the log. A *tick* is 10 ms.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use raftmap_storage::boots::Boot;
use raftmap_storage::types::NodeId;

use super::addresses::AddressProbeTracker;
use super::admission::{AdmissionLogSummary, LocalHandshake, PeerAdmission, SharedAdmission};
use super::cluster_file::ClusterFile;
use super::commit_mark::CommitMarkTracker;
use super::files::{ClusterRecord, PeerStartRecords};
use super::join::JoinState;
use super::peers::PeerTable;
use super::records::StoredRecords;
use super::refresh::LogHistory;
use super::repair::QuarantinedFiles;
use super::restored::WaitingCopy;
use super::roster::Roster;
use super::{Membership, NewCluster};
use crate::raft::membership::request::JoinerWantedRole;
use crate::raft::{Incarnation, Leaderships, NodeRunId, Raft, Witnessed};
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
    /// The cluster that the node begins, if it bootstraps.
    pub new_cluster: NewCluster,
    /// Whether the node bootstraps by itself if its directory is new.
    pub is_standalone: bool,
}

/// The state that a node finds in its data directory at startup, besides the log.
#[derive(Clone, Debug, Default)]
pub struct RecoveredMembership {
    /// This start, as the file `BOOT` has counted it.
    pub boot: Boot,
    /// The content of `RAFTMAP-SEEN`: how far each member's data directory is known to have come.
    pub witnessed: Vec<(Incarnation, Witnessed)>,
    /// The content of `RAFTMAP-LEADERS`, which reaches further back than a snapshot.
    pub leaderships: Option<Leaderships>,
    /// The content of `CLUSTER`, which exists once the node has heard of a cluster.
    pub cluster_record: Option<ClusterRecord>,
    /// The committed entry that the file `COMMIT` names, if the log has that entry.
    pub commit_mark: Option<CommittedEntryFingerprint>,
    /// The content of `PEERS`: the data directory that each peer used when it was last met.
    pub last_starts: PeerStartRecords,
    /// The files that were set aside so that the leader could rebuild this node, if any.
    pub quarantine: Option<QuarantinedFiles>,
    /// The content of `RAFTMAP-RESTORED`, if the node must not serve yet.
    pub restored: Option<WaitingCopy>,
}

impl Membership {
    /// Creates the membership state of a starting node from its settings, its state files and its log. Bootstraps the log
    /// of a new standalone node.
    pub fn new(settings: MembershipSettings, found: RecoveredMembership, raft: &mut Raft) -> Self {
        // Collect what the data directory says about the cluster.
        let cluster_file = ClusterFile::new(found.cluster_record);
        let history = LogHistory {
            recorded_cluster_id: cluster_file.cluster_id(),
            has_heard_of_cluster: cluster_file.exists() || found.quarantine.is_some(),
            bootstrapped_alone: false,
        };

        // A node that has ever heard of a cluster must not start a second cluster.
        let is_empty = !raft.is_bootstrapped();
        let begins_alone = is_empty && settings.is_standalone && !history.has_heard_of_cluster;
        let joins = is_empty && !begins_alone;

        raft.add_witnessed(found.witnessed);

        // `PEERS` knows of starts too, also of those under release 0.8.0. It does not say whether a start was counted on
        // its own disk, so it proves only the one before.
        raft.add_witnessed(found.last_starts.iter().map(|(id, start)| {
            let run = NodeRunId { count: start.boot.saturating_sub(1), mark: 0 };
            (Incarnation { id: *id, disk: start.disk }, Witnessed { run, ..Witnessed::default() })
        }));

        // Build the state from which handshakes are made and checked.
        let log = match found.restored {
            Some(_) => AdmissionLogSummary::for_restored_copy(raft.configuration()),
            None => history.summarize(raft, raft.configuration_positions()),
        };
        let admission = PeerAdmission::new(settings.local, log, PeerTable::new(found.last_starts));

        let mut membership = Self {
            admission: SharedAdmission::new(admission),
            dir: settings.dir,
            now_tick: 0,
            fault: None,
            cluster_file,
            quarantine: found.quarantine,
            new_cluster: settings.new_cluster,
            bootstrapped_alone: false,
            restored: found.restored,
            has_listened: false,
            namesake_dialled_at: None,
            join: JoinState::new(settings.wanted_role, joins),
            addresses: AddressProbeTracker::new(settings.listen),
            roster: Roster::new(settings.listed, joins),
            commit_marks: CommitMarkTracker::new(found.commit_mark),
            records: StoredRecords::new(found.boot.is_suspect, raft.highest_boot_count()),
        };

        // A crash may have come between storing the request of `init` and writing the log.
        if begins_alone || (is_empty && membership.pending_init().is_some()) {
            membership.bootstrap(raft);
            let summary = membership.current_log_summary(raft);
            membership.admission.set_log(summary);
        }

        membership.log_restored_copy();

        raft.set_cluster_id(membership.cluster_id());
        raft.set_start_record(found.boot.is_suspect, found.boot.is_stored);
        raft.add_earlier_leaderships(&found.leaderships.unwrap_or_default());
        if let Some(mark) = found.commit_mark {
            raft.set_earlier_commit(mark.position.index);
        }
        membership
    }
}
