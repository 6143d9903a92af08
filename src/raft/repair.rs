//! Replacing the state of a member whose log is intact. Replication goes on beside the transfer: the quorum may need that member.

use raftmap_storage::types::{Index, NodeId};

use super::{Raft, RaftRole, entry};

impl Raft {
    /// Reports whether the host's state is damaged. It must then apply nothing. This node installs any snapshot above its applied
    /// index, keeps the entries after it, and hands them out again. It takes leadership only if no other voter does.
    pub fn set_needs_snapshot(&mut self, needs_snapshot: bool) {
        self.core.needs_snapshot = needs_snapshot;
    }

    /// Appends a no-op, if this node leads and its log ends at `index`, so that there can be a snapshot above that.
    pub fn extend_log_beyond(&mut self, index: Index) {
        // A leader's log has all that any member has applied, so a higher index is no true report.
        if let RaftRole::Leader(leader) = &mut self.role
            && self.core.log.last().index == index
        {
            sometimes!("a leader appended a no-op for a repair");
            leader.append(&mut self.core, entry::no_op_payload());
        }
    }

    /// Reports that the host sends a follower the snapshot at `index`, which no [`Ready`](super::Ready) has asked for.
    pub fn on_unrequested_snapshot_sent(&mut self, to: NodeId, index: Index) {
        if let RaftRole::Leader(leader) = &mut self.role
            && let Some(peer) = leader.peers.get_mut(&to)
        {
            peer.on_unrequested_snapshot_sent(index.min(self.core.committed));
        }
    }
}
