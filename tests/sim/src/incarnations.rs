//! Quorums of configurations, checked on the disks themselves. A lost disk still counts for the entries that it acknowledged.

use std::collections::BTreeSet;
use std::sync::Arc;

use raftmap::raft::Incarnation;
use raftmap::raft::membership::configuration::{Configuration, WILDCARD_DISK_ID};
use raftmap::storage::types::Index;

use crate::node::SimNode;
use crate::shadow::{EntryFingerprint, ModelLog};

/// Lost disks, with their last durable logs.
pub type LostDisks = Vec<(Incarnation, ModelLog)>;

/// Whether `incarnation`, which a configuration may name without a disk id, matches `one`.
pub fn matches_incarnation(incarnation: Incarnation, one: Incarnation) -> bool {
    incarnation.id == one.id && (incarnation.disk == WILDCARD_DISK_ID || incarnation.disk == one.disk)
}

/// Whether a quorum of one of these configurations holds this entry. A leader may have appended another configuration since it
/// counted the quorum.
pub fn quorum_holds_entry(
    nodes: &[SimNode],
    lost: &LostDisks,
    configurations: &[&Arc<Configuration>],
    index: Index,
    mark: EntryFingerprint,
) -> bool {
    let holds = |incarnation: Incarnation| {
        nodes.iter().any(|node| node.is_incarnation(incarnation) && node.shadow.durable.holds(index, mark))
            || lost
                .iter()
                .any(|(gone, log)| matches_incarnation(incarnation, *gone) && log.holds(index, mark))
    };
    configurations.iter().any(|configuration| configuration.is_quorum(holds))
}

/// Committed configurations, in order. A disk that one of them dropped is in none that follows. A disk that never received an
/// entry cannot be distinguished from a new one.
#[derive(Debug, Default)]
pub struct CommittedConfigurations {
    newest: Option<(Index, Arc<Configuration>)>,
    dropped: BTreeSet<Incarnation>,
}

impl CommittedConfigurations {
    pub fn newest(&self) -> Option<&Arc<Configuration>> {
        self.newest.as_ref().map(|(_, configuration)| configuration)
    }

    /// Records `configuration`, which is in force at the committed `index`, and checks that it names no dropped disk.
    pub fn check_no_dropped_disk_returns(
        &mut self,
        nodes: &[SimNode],
        index: Index,
        configuration: &Arc<Configuration>,
    ) -> Result<(), String> {
        if self.newest.as_ref().is_some_and(|(at, newest)| *at >= index || **newest == **configuration) {
            return Ok(());
        }
        let incarnations = |configuration: &Configuration| -> BTreeSet<Incarnation> {
            let members =
                configuration.members.iter().map(|(id, member)| Incarnation { id: *id, disk: member.disk });
            members
                .chain(configuration.outgoing())
                .filter(|incarnation| incarnation.disk != WILDCARD_DISK_ID)
                .collect()
        };
        let named = incarnations(configuration);
        if let Some((_, before)) = &self.newest {
            let is_empty = |incarnation: Incarnation| {
                nodes
                    .iter()
                    .any(|node| node.is_incarnation(incarnation) && node.shadow.durable.last() == Index(0))
            };
            self.dropped.extend(
                incarnations(before).difference(&named).filter(|incarnation| !is_empty(**incarnation)),
            );
        }
        self.newest = Some((index, configuration.clone()));
        match named.intersection(&self.dropped).next() {
            None => Ok(()),
            Some(incarnation) => {
                Err(format!("{incarnation:?} was out, and the configuration at {index} names it again"))
            }
        }
    }
}
