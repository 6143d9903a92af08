//! Tracks whether a restored node has served clients, and whether its log has gained a write.
//!
//! If one backup is restored on several machines, only one of the resulting clusters may go on. The choice depends on
//! these two facts, and only a node without writes may discard its copy. Both facts must survive a restart, so they are
//! part of the node's *lineage*: a [`RestoreLineage`], kept in the file `LINEAGE`.
//!
//! The lineage's field `no_writes_through` has two states:
//!
//! - `Some(index)`: the log has no write. The file vouches for the entries up to `index`, and a starting node checks
//!   the later entries itself.
//! - `None`: the log has a write, or must be treated as if it had.
//!
//! For example, a restored log starts at index 100, with `Some(100)`. Before a snapshot replaces the entries up to 105,
//! the file is rewritten with `Some(105)`. A write at index 108 sets `None` in memory only, because the next start
//! finds that write in the log.

use raftmap_storage::types::{Entry, Index};

use super::SiblingWait;
use crate::kv::StateMachine;
use crate::node::core::effects::MembershipEffects;
use crate::node::core::membership::admission::PeerAdmission;
use crate::node::core::membership::files::{StateFileError, StateFileWrite};
use crate::node::core::membership::lineage::{self, RestoreLineage};
use crate::node::core::membership::peers::PeerHandshake;
use crate::node::core::membership::{CLUSTER_FILE_RETRY_TICKS, Membership};
use crate::node::core::stop::StopReason;
use crate::raft::membership::configuration::Configuration;

impl PeerAdmission {
    /// Returns what is known about the restore that this log began with, if there was a restore.
    pub fn restore_lineage(&self) -> Option<RestoreLineage> {
        self.lineage
    }

    /// Returns whether the log may hold a write since its restore. Also returns true for a log without a lineage.
    pub(in crate::node::core::membership) fn may_have_writes_since_restore(&self) -> bool {
        self.lineage_without_writes().is_none()
    }

    /// Returns the lineage of a restored log that has no write yet, or `None` for any other log.
    fn lineage_without_writes(&self) -> Option<RestoreLineage> {
        self.lineage.filter(|lineage| lineage.no_writes_through.is_some())
    }
}

impl Membership {
    /// Inspects a command that is about to be applied to a restored log without writes, and records whether it is the
    /// first write.
    pub(in crate::node::core::membership) fn note_client_write(&mut self, entry: &Entry, map: &StateMachine) {
        if lineage::is_client_write(entry, map.limits()) {
            self.mark_written();
        }
    }

    /// Counts a new voter, or an operator's change of the configuration, as a write.
    pub(super) fn note_configuration_change(&mut self, newest: &Configuration) {
        let Some(lineage) = self.admission.lineage_without_writes() else { return };
        if !lineage.has_restored_configuration(newest) {
            self.mark_written();
        }
    }

    /// Records in memory that the restored log has a write. The file `LINEAGE` needs no update, because it only covers
    /// earlier entries.
    fn mark_written(&mut self) {
        if let Some(lineage) = &mut self.admission_mut().lineage {
            lineage.no_writes_through = None;
        }
    }

    /// Records that this node has served, once it has nothing left to wait for.
    pub(super) fn record_if_serving(&mut self, effects: &mut impl MembershipEffects) {
        let serves = self.admission.sibling_wait == SiblingWait::Nothing && self.fault.is_none();
        if serves
            && let Some(mut lineage) = self.admission.lineage_without_writes()
            && !lineage.has_served
        {
            lineage.has_served = true;
            self.store_lineage(lineage, effects);
        }
    }

    /// Prepares for a snapshot at the applied index `index`. Returns `false` if the disk is full, and the snapshot must
    /// wait.
    ///
    /// The snapshot replaces the entries which show that a restored log has no write, so `LINEAGE` must record that
    /// fact first.
    pub fn prepare_for_snapshot(&mut self, index: Index, effects: &mut impl MembershipEffects) -> bool {
        let Some(mut lineage) = self.admission.lineage_without_writes() else { return true };
        // The file already vouches for all the entries that the snapshot replaces.
        if lineage.no_writes_through >= Some(index) {
            return true;
        }

        lineage.no_writes_through = Some(index);
        self.store_lineage(lineage, effects)
    }

    /// Gives a lineage to a member that has joined after the restore, from the handshake of a peer of its cluster.
    ///
    /// The member needs the lineage's `base`, the log position that shows how new the backup was, to report it to a
    /// cluster that is restored later.
    pub(in crate::node::core::membership) fn learn_restore_base(
        &mut self,
        contact: &PeerHandshake,
        effects: &mut impl MembershipEffects,
    ) {
        if self.admission.lineage.is_some() || self.admission.is_same_cluster(contact) != Some(true) {
            return;
        }
        let Some(info) = contact.hello().restored_info() else { return };
        let Some(base) = info.base else { return };

        let lineage = RestoreLineage::for_joined_cluster(&self.admission.log.newest, base);
        self.admission_mut().lineage = Some(lineage);
        self.store_lineage(lineage, effects);
    }

    /// Writes `LINEAGE`, and returns whether that succeeded. Handshakes report the new content only after it is
    /// durable.
    pub(super) fn store_lineage(
        &mut self,
        lineage: RestoreLineage,
        effects: &mut impl MembershipEffects,
    ) -> bool {
        if self.now_tick < self.siblings.next_store_tick {
            return false;
        }

        let stored = effects.store_state_file(StateFileWrite::Lineage(lineage));
        match &stored {
            Ok(()) => self.admission_mut().lineage = Some(lineage),
            Err(StateFileError::NoSpace) => {
                self.siblings.next_store_tick = self.now_tick + CLUSTER_FILE_RETRY_TICKS
            }
            Err(StateFileError::Failed(why)) => self.fault = Some(StopReason::Storage(why.clone())),
        }
        stored.is_ok()
    }
}
