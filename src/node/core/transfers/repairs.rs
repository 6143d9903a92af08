//! A leader's side of a repair: a member reports the index at which its damaged map stands still, and is sent the whole map at a
//! later one. The Raft core does not wait for that transfer, and goes on sending the member entries.

use std::collections::BTreeMap;

use raftmap_storage::types::{Index, NodeId};

use super::Transfers;
use crate::node::core::backoff::Backoff;
use crate::raft::Incarnation;
use crate::raft::membership::configuration::Configuration;

#[derive(Debug, Default)]
pub(super) struct Repairs {
    /// The requests for which a transfer has begun, by member and index.
    attempts: BTreeMap<(NodeId, Index), Backoff>,
    /// A snapshot above this index is missing.
    needs_snapshot_beyond: Option<Index>,
}

/// What a leader does next for a member that awaits repair.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RepairStep {
    /// Make sure that the log has an entry above this index, for a snapshot to cover.
    ExtendLog(Index),
    /// Send the latest snapshot.
    Send(Incarnation),
}

impl Transfers {
    /// The connected members that await repair, and their applied indexes.
    pub fn damaged_peers(&self) -> impl Iterator<Item = (NodeId, Index)> {
        self.reports.iter().filter_map(|(peer, report)| Some((*peer, Index(report.damaged_at?))))
    }

    /// Whether `peer` is one of them.
    pub fn is_damaged(&self, peer: NodeId) -> bool {
        self.report_of(peer).damaged_at.is_some()
    }

    /// Whether a snapshot is on its way to `peer` for a repair.
    pub fn is_repairing(&self, peer: Incarnation) -> bool {
        self.sending.get(&peer) == Some(&true)
    }

    /// Whether a snapshot is on its way to any member.
    pub fn is_sending(&self) -> bool {
        !self.sending.is_empty()
    }

    /// The index above which a repair needs a snapshot, and had none at the last tick.
    pub fn repair_index(&self) -> Option<Index> {
        self.repairs.needs_snapshot_beyond
    }

    /// This node cannot repair others: it does not lead, or is damaged itself.
    pub fn cancel_repairs(&mut self) {
        self.repairs = Repairs::default();
    }

    /// The next step for each member that awaits repair, given the index of the latest snapshot. For each tick.
    pub fn repair_steps(&mut self, configuration: &Configuration, latest: Index) -> Vec<RepairStep> {
        let requests: Vec<_> = self.damaged_peers().collect();
        self.repairs.attempts.retain(|request, _| requests.contains(request));
        self.repairs.needs_snapshot_beyond = None;
        let mut steps = Vec::new();
        for (id, applied) in requests {
            let Some(disk) = configuration.disk_of(id) else { continue };
            let peer = Incarnation { id, disk };
            if latest <= applied {
                let needed = self.repairs.needs_snapshot_beyond.get_or_insert(applied);
                *needed = applied.min(*needed);
                steps.push(RepairStep::ExtendLog(applied));
                continue;
            }
            if self.sending.contains_key(&peer) || self.waiting.contains(&peer) {
                continue;
            }

            // The pause counts from the end of a transfer.
            let attempts = self.repairs.attempts.entry((id, applied)).or_default();
            if attempts.is_pausing() {
                attempts.tick();
            } else {
                attempts.begin_pause();
                sometimes!("a snapshot was sent for a repair");
                tracing::info!(node = %id, "a member cannot go on with its tables, and is sent the whole map");
                steps.push(RepairStep::Send(peer));
            }
        }
        steps
    }
}
