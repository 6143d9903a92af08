//! Stops a restored node in favour of a *sibling*, another cluster that was restored from the same original.
//!
//! The node stops in one of two ways:
//!
//! - It *gives way* if no data can be lost. It records that decision in its [`RestoreLineage`], the file that describes
//!   its restore. At its next start it moves its files to the folder `damaged`, the *quarantine*, and joins the
//!   sibling. The quarantine is deleted once the sibling is known to have all of its entries.
//! - Otherwise it is *fenced*: it keeps its files, and refuses to start until an operator steps in.

use raftmap_storage::types::Index;

use super::sightings::Conflict;
use super::verdict::{Stop, Verdict};
use crate::node::core::effects::MembershipEffects;
use crate::node::core::membership::Membership;
use crate::node::core::membership::lineage::RestoreLineage;
use crate::node::core::stop::StopReason;
use crate::raft::Raft;

impl Membership {
    /// Stops this node if a sibling goes on in its place.
    pub(super) fn stop_if_outranked(&mut self, raft: &Raft, effects: &mut impl MembershipEffects) {
        // Stop only once the whole log is applied, because an entry that is not applied yet may be a write.
        let last_index = raft.last_index();
        if self.commit_marks.own_term_applied_index() != Some(last_index) {
            return;
        }

        let Some(Conflict { verdict, description: sibling }) = self.most_severe_conflict() else { return };
        let Verdict::Stop(stop) = verdict else { return };

        // Giving way moves this node's files to the quarantine, which must not hold earlier files.
        if stop == Stop::GiveWay
            && self.quarantine.is_none()
            && let Some(lineage) = self.admission.lineage
        {
            self.give_way_to(&sibling, lineage, last_index, effects);
        } else {
            self.fence_in_favour_of(&sibling, stop, effects);
        }
    }

    /// Records that this node gives way, and then stops it. `sibling` describes the sibling for the operator. The log
    /// ends at `last_index`, and is fully applied.
    fn give_way_to(
        &mut self,
        sibling: &str,
        mut lineage: RestoreLineage,
        last_index: Index,
        effects: &mut impl MembershipEffects,
    ) {
        // A log without writes is now known to have none up to its end.
        lineage.has_yielded = true;
        if let Some(checked_index) = &mut lineage.no_writes_through {
            *checked_index = last_index;
        }

        // On a full disk, a later tick tries again.
        let is_stored = self.store_lineage(lineage, effects);
        if !is_stored {
            return;
        }

        let own = self.admission.incarnation().id;
        self.fault = Some(StopReason::GaveWay(format!(
            "{sibling}, and goes on: node {own} has no writes of its own, so at its next start it sets its copy aside and \
             joins that cluster"
        )));
    }

    /// Fences this node, and tells the operator why it cannot give way. `sibling` describes the sibling.
    fn fence_in_favour_of(&mut self, sibling: &str, stop: Stop, effects: &mut impl MembershipEffects) {
        let own = self.admission.incarnation().id;
        let why = match stop {
            Stop::GiveWay => {
                format!("the files in `damaged` of node {own} leave no room to set its copy aside")
            }
            Stop::KeepNewerSource => {
                format!(
                    "node {own} was restored from a newer source, and may have writes that the other cluster lacks"
                )
            }
            Stop::KeepWrites => {
                format!("node {own} has writes of its own, which the other cluster lacks")
            }
        };

        let message = format!(
            "{sibling}, and goes on, but {why}; to join that cluster, keep this data directory, and start node {own} with a new one \
             and `NodeOptions::join`"
        );
        self.fence(&message, effects);
    }

    /// Returns whether the quarantine holds a restored copy that has given way, and this node's cluster has every entry
    /// of that copy.
    pub(in crate::node::core::membership) fn cluster_covers_quarantine(&self) -> bool {
        let Some(quarantine) = self.quarantine else { return false };
        let (Some(ours), Some(copy)) = (self.admission.lineage, quarantine.lineage) else { return false };
        copy.has_yielded && ours.includes_entries_of(&copy)
    }
}
