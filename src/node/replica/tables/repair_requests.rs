//! A leader's side of a [repair](super::repair): a member reports the index at which its damaged map stands still, and is sent
//! the whole map at a later one. The Raft core does not wait for that transfer, and goes on sending the member entries.

use std::collections::BTreeMap;

use raftmap_storage::types::{Index, NodeId};

use crate::node::replica::{Replica, ReplicaHost};
use crate::raft::{Incarnation, RoleKind};

/// Ticks from the end of a transfer to the next for the same request, and how often they double.
const REPAIR_SNAPSHOT_RESEND_BACKOFF_TICKS: u32 = 100;
const REPAIR_SNAPSHOT_RESEND_DOUBLINGS_MAX: u32 = 4;

#[derive(Debug, Default)]
pub(in crate::node::replica) struct PeerRepairRequests {
    /// The requests for which a transfer has begun, by member and index.
    attempts: BTreeMap<(NodeId, Index), PeerRepairAttempts>,
    /// A snapshot above this index is missing.
    pub(in crate::node::replica) needs_snapshot_beyond: Option<Index>,
}

#[derive(Debug, Default)]
struct PeerRepairAttempts {
    count: u32,
    backoff_ticks: u32,
}

impl Replica {
    /// The members that await repair, this one included. Their logs fill up, and their maps are no copy to rely on.
    pub(in crate::node::replica) fn damaged_members(&self) -> Vec<NodeId> {
        let own = self.awaits_repair().then(|| self.membership.node_id());
        self.transfers.damaged_peers().map(|(id, _)| id).chain(own).collect()
    }

    /// Takes the next step for each member that awaits repair. For each tick.
    pub(in crate::node::replica) fn serve_repair_requests(&mut self, host: &mut impl ReplicaHost) {
        let may_serve = self.soft_state.role == RoleKind::Leader && !self.awaits_repair();
        let requests: Vec<_> = self.transfers.damaged_peers().filter(|_| may_serve).collect();
        self.repair_requests.attempts.retain(|request, _| requests.contains(request));
        self.repair_requests.needs_snapshot_beyond = None;
        for (id, applied) in requests {
            let Some(disk) = self.raft.configuration().disk_of(id) else { continue };
            let peer = Incarnation { id, disk };
            if self.snapshot.latest_index() <= applied {
                self.raft.extend_log_beyond(applied);
                let needed = &mut self.repair_requests.needs_snapshot_beyond;
                *needed = Some(needed.map_or(applied, |other| other.min(applied)));
            } else if !self.transfers.is_sending_to(peer) && !self.snapshot.is_awaited_by(peer) {
                let attempts = self.repair_requests.attempts.entry((id, applied)).or_default();
                if let Some(pause) = attempts.backoff_ticks.checked_sub(1) {
                    attempts.backoff_ticks = pause;
                    continue;
                }
                attempts.backoff_ticks = REPAIR_SNAPSHOT_RESEND_BACKOFF_TICKS
                    << attempts.count.min(REPAIR_SNAPSHOT_RESEND_DOUBLINGS_MAX);
                attempts.count = attempts.count.saturating_add(1);
                sometimes!("a snapshot was sent for a repair");
                tracing::info!(node = %id, "a member has a damaged table, and is sent the whole map");
                self.send_snapshot(peer, host);
            }
        }
    }
}
