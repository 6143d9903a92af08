//! Stops a restored node in favour of a [sibling](crate::replica::membership::siblings).
//!
//! The node stops in one of two ways:
//!
//! - It *gives way* if no data can be lost. It records that decision in its [`RestoreLineage`], the file that describes
//!   its restore. At its next start it moves its files to the folder `damaged`, the *quarantine*, and joins the
//!   sibling. The quarantine is deleted once the sibling is known to have all of its entries.
//! - Otherwise it is *fenced*: it keeps its files, and refuses to start until an operator steps in.

use raftmap_storage::types::{Index, NodeId};

use super::Siblings;
use super::sightings::Conflict;
use super::verdict::{Stop, Verdict};
use crate::replica::membership::QuarantinedFiles;
use crate::replica::membership::admission::PeerAdmission;
use crate::replica::membership::lineage::RestoreLineage;

/// How a node stops in favour of a sibling. Each `message` is for the operator.
#[derive(Debug)]
pub(in crate::replica::membership) enum SiblingStop {
    /// The node gives way. It may stop only once `lineage` is durable.
    GiveWay { lineage: RestoreLineage, message: String },
    /// The node is fenced.
    Fence { message: String },
}

impl Siblings {
    /// Returns how this node must stop, or `None` unless a sibling goes on in its place. The log ends at `last_index`,
    /// and must be fully applied.
    pub(in crate::replica::membership) fn decide_stop(
        &self,
        admission: &PeerAdmission,
        last_index: Index,
        quarantine: Option<&QuarantinedFiles>,
    ) -> Option<SiblingStop> {
        let Conflict { verdict, description: sibling } = self.most_severe_conflict(admission)?;
        let Verdict::Stop(stop) = verdict else { return None };
        let own = admission.incarnation().id;

        // Giving way moves this node's files to the quarantine, which must not hold earlier files.
        if stop == Stop::GiveWay
            && quarantine.is_none()
            && let Some(lineage) = admission.restore_lineage()
        {
            Some(give_way(own, &sibling, lineage, last_index))
        } else {
            Some(SiblingStop::Fence { message: explain_fence(own, &sibling, stop) })
        }
    }
}

/// Returns the decision that node `own`, whose log ends at `last_index`, gives way. `sibling` describes the sibling.
fn give_way(own: NodeId, sibling: &str, mut lineage: RestoreLineage, last_index: Index) -> SiblingStop {
    // A log without writes is now known to have none up to its end.
    lineage.has_yielded = true;
    if let Some(checked_index) = &mut lineage.no_writes_through {
        *checked_index = last_index;
    }

    let message = format!(
        "{sibling}, and goes on: node {own} has no writes of its own, so at its next start it sets its copy aside and \
         joins that cluster"
    );
    SiblingStop::GiveWay { lineage, message }
}

/// Tells the operator why node `own` cannot give way. `sibling` describes the sibling.
fn explain_fence(own: NodeId, sibling: &str, stop: Stop) -> String {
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

    format!(
        "{sibling}, and goes on, but {why}; to join that cluster, keep this data directory, and start node {own} with a new one \
         and `NodeOptions::join`"
    )
}

impl PeerAdmission {
    /// Returns whether the quarantine holds a restored copy that has given way, and this node's cluster has every entry
    /// of that copy.
    pub(in crate::replica::membership) fn covers_quarantine(&self, quarantine: &QuarantinedFiles) -> bool {
        let (Some(ours), Some(copy)) = (self.restore_lineage(), quarantine.lineage) else { return false };
        copy.has_yielded && ours.includes_entries_of(&copy)
    }
}
