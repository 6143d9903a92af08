//! Keeps the state file `CLUSTER`, which records that a cluster exists, and the cluster's id once that is known.
//!
//! The file outlasts the log entries that it was learned from. A node that has the file never begins a new cluster,
//! even if its log is empty.
//!
//! [`ClusterFile`] holds the content in memory. A change is written at once. If the disk is full, the node carries on
//! with the content in memory, and a later tick writes the file.

use super::Membership;
use super::files::{ClusterRecord, StateFileError, StateFileWrite};
use crate::raft::Raft;
use crate::raft::membership::configuration::ClusterUuid;
use crate::replica::effects::MembershipEffects;
use crate::replica::stop::StopReason;

/// The content of `CLUSTER`, and whether the disk has that content.
#[derive(Debug)]
pub(super) struct ClusterFile {
    /// The content, or `None` if there is no such file.
    record: Option<ClusterRecord>,
    /// Whether the disk lacks the latest change of `record`.
    needs_storing: bool,
}

impl ClusterFile {
    /// Wraps the content that the disk has, which is `None` if there is no such file.
    pub(super) fn new(record: Option<ClusterRecord>) -> Self {
        Self { record, needs_storing: false }
    }

    /// Returns whether the file exists, or is about to be written.
    pub(super) fn exists(&self) -> bool {
        self.record.is_some()
    }

    /// Returns the content, or `None` if there is no such file.
    pub(super) fn record(&self) -> Option<&ClusterRecord> {
        self.record.as_ref()
    }

    /// Returns the cluster id, if the file has an id.
    #[inline]
    pub(super) fn cluster_id(&self) -> Option<ClusterUuid> {
        self.record.as_ref()?.id
    }

    /// Returns whether the disk lacks the latest change.
    pub(super) fn needs_storing(&self) -> bool {
        self.needs_storing
    }

    /// Replaces the content with `record`, which the caller has written to the disk.
    pub(super) fn set_stored(&mut self, record: ClusterRecord) {
        self.record = Some(record);
    }
}

impl Membership {
    /// Returns whether the data directory shows that a cluster exists: it has the file `CLUSTER`, or a `quarantine`,
    /// the files of a corrupt or stale log that were set aside.
    pub(super) fn has_heard_of_cluster(&self) -> bool {
        self.cluster_file.exists() || self.quarantine.is_some()
    }

    /// Creates `CLUSTER` if this node is empty, and a peer has a log. A node with this file takes no part in an `init`.
    pub(super) fn note_existing_cluster(&mut self, raft: &Raft, effects: &mut impl MembershipEffects) {
        if !raft.is_bootstrapped() && self.admission.peers.connected().any(|peer| peer.hello().has_log) {
            self.update_cluster_record(effects, |_| {});
        }
    }

    /// Applies `change` to the content of `CLUSTER`, and writes the file if it is new or has changed.
    pub(super) fn update_cluster_record(
        &mut self,
        effects: &mut impl MembershipEffects,
        change: impl FnOnce(&mut ClusterRecord),
    ) {
        let mut record = self.cluster_file.record.clone().unwrap_or_default();
        change(&mut record);

        if self.cluster_file.record.as_ref() != Some(&record) {
            self.cluster_file.record = Some(record);
            self.cluster_file.needs_storing = true;
            self.store_cluster_record(effects);
        }
    }

    /// Writes `CLUSTER` if the file is out of date. After a full disk, a later tick tries again.
    pub(super) fn store_cluster_record(&mut self, effects: &mut impl MembershipEffects) {
        let Some(record) = self.cluster_file.record.clone() else { return };
        if !self.cluster_file.needs_storing {
            return;
        }

        match effects.store_state_file(StateFileWrite::Cluster(record)) {
            Ok(()) => self.cluster_file.needs_storing = false,
            // A full disk is no reason to stop: the log has the same id.
            Err(StateFileError::NoSpace) => {}
            Err(StateFileError::Failed(why)) => self.fault = Some(StopReason::Storage(why)),
        }
    }
}
