//! The leader's side of a repair, which replaces the map of a member whose tables are damaged or too large to merge.
//!
//! Such a member [awaits repair](crate::replica::tables::repair), and reports its applied index. The leader then takes
//! these steps:
//!
//! 1. If its latest snapshot does not reach beyond that index, the leader makes sure that its log does, and takes a new
//!    snapshot.
//! 2. It sends the member the whole map of that snapshot.
//! 3. If the member still reports the same index afterwards, the leader sends the map again, after pauses that double.
//!
//! The member's log is intact, so the Raft core does not ask for this transfer, and keeps sending the member entries
//! meanwhile.

use raftmap_storage::types::{Index, NodeId};

use super::Transfers;
use super::member::TransferPurpose;
use crate::raft::Incarnation;
use crate::raft::membership::configuration::Configuration;
use crate::replica::backoff::Backoff;

/// The transfers that have begun for one member's request for repair.
#[derive(Debug)]
pub(super) struct RepairAttempts {
    /// The applied index that the member has reported. A report with another index is a new request.
    applied: Index,
    /// The pause before the next transfer.
    backoff: Backoff,
}

/// What a leader does next for a member that awaits repair.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RepairStep {
    /// Make sure that the log has an entry above this index, for a snapshot to cover.
    ExtendLog(Index),
    /// Send the latest snapshot to this member.
    Send(Incarnation),
}

impl Transfers {
    /// Returns the connected members that await repair, each with its applied index.
    pub fn damaged_peers(&self) -> impl Iterator<Item = (NodeId, Index)> {
        self.members.iter().filter_map(|(id, member)| Some((*id, member.connection.damaged_at()?)))
    }

    /// Returns whether `peer` is connected and awaits repair.
    pub fn is_damaged(&self, peer: NodeId) -> bool {
        self.report_of(peer).damaged_at.is_some()
    }

    /// Returns whether a snapshot is being sent to `peer` for a repair.
    pub fn is_repairing(&self, peer: Incarnation) -> bool {
        let Some(member) = self.members.get(&peer.id) else { return false };
        member.sending.get(&peer) == Some(&TransferPurpose::Repair)
    }

    /// Returns whether a snapshot is being sent to any member, for any reason.
    pub fn is_sending(&self) -> bool {
        self.members.values().any(|member| !member.sending.is_empty())
    }

    /// Returns the index beyond which this node must take a snapshot before it can repair a member, as of the last
    /// tick. With several such members, returns the lowest index. Returns `None` if no repair waits for a snapshot.
    pub fn repair_index(&self) -> Option<Index> {
        self.repair_index
    }

    /// Forgets all attempts at repair, because this node does not lead, or awaits repair itself.
    pub fn cancel_repairs(&mut self) {
        self.repair_index = None;
        for member in self.members.values_mut() {
            member.repair = None;
        }
    }

    /// Returns the steps that are due for the members that await repair. `latest` is the index of this node's latest
    /// snapshot. A leader calls this once per tick.
    pub fn repair_steps(&mut self, configuration: &Configuration, latest: Index) -> Vec<RepairStep> {
        self.repair_index = None;
        let mut steps = Vec::new();

        for (&id, member) in &mut self.members {
            // Forget the attempts for a request that the member has withdrawn or replaced.
            let damaged_at = member.connection.damaged_at();
            member.repair.take_if(|attempts| Some(attempts.applied) != damaged_at);

            let Some(applied) = damaged_at else { continue };
            let Some(disk) = configuration.disk_of(id) else { continue };
            let peer = Incarnation { id, disk };

            // The member can install only a snapshot beyond its applied index.
            if latest <= applied {
                let lowest = self.repair_index.unwrap_or(applied).min(applied);
                self.repair_index = Some(lowest);
                steps.push(RepairStep::ExtendLog(applied));
                continue;
            }

            // The pause does not run during a transfer, so it counts from the end of that transfer.
            if member.sending.contains_key(&peer) || self.waiting.contains(&peer) {
                continue;
            }

            let attempts =
                member.repair.get_or_insert(RepairAttempts { applied, backoff: Backoff::default() });
            if attempts.backoff.is_pausing() {
                attempts.backoff.tick();
                continue;
            }

            attempts.backoff.begin_pause();
            sometimes!("a snapshot was sent for a repair");
            tracing::info!(
                node = %id,
                "a member cannot go on with its tables, and is sent the whole map"
            );
            steps.push(RepairStep::Send(peer));
        }

        steps
    }
}
