//! Requests snapshots for the followers that the leader's log cannot bring up to date (Raft paper 7).
//!
//! A follower needs a snapshot if its next entry has been compacted, or if it has no log at all. The leader sends no
//! snapshot itself. It asks the [driver](crate::raft), and the driver reports the result. Meanwhile the leader keeps
//! the entries that the follower will need after the snapshot.
//!
//! A snapshot is meant for one [`Incarnation`]. A node that has lost its disk comes back as another incarnation, with
//! an empty log.

use raftmap_storage::types::{NodeId, SnapshotId};

use super::{Leader, inflight_limits};
use crate::raft::core::RaftCore;
use crate::raft::membership::configuration::{Incarnation, WILDCARD_DISK_ID};
use crate::raft::role::progress::FollowerProgress;

impl Leader {
    /// Requests a snapshot for a member that reports an empty log.
    pub(super) fn seed_empty_member(&mut self, core: &mut RaftCore, incarnation: Incarnation) {
        // A static configuration names members by node id alone. An empty node with a member's id may have lost
        // that member's votes, and must not take its place.
        let (configured_at, configuration) = core.configurations.newest();
        if configuration.is_static() {
            return;
        }

        // While the newest configuration is uncommitted, the member could end up with a log but no membership.
        if core.committed < configured_at {
            return;
        }

        // Progress that was recorded for another disk says nothing about this disk.
        let Some(peer) = self.peers.get_mut(&incarnation.id) else { return };
        if let Some(known_disk) = peer.last_heard_disk_id()
            && known_disk != incarnation.disk
        {
            peer.reset_progress(core.committed, inflight_limits(core), core.now);
        }

        peer.on_response(incarnation.disk, core.now);
        peer.on_empty_log();
        if peer.needs_initial_snapshot(core.now, &core.config) {
            sometimes!("a snapshot was requested for an empty member");
            request_snapshot(core, incarnation.id, peer);
        }
    }

    /// Records the result of sending a snapshot to a follower.
    pub(in crate::raft) fn on_snapshot_transfer_result(
        &mut self,
        core: &RaftCore,
        incarnation: Incarnation,
        result: Result<SnapshotId, ()>,
    ) {
        // The result for a removed incarnation says nothing about the incarnation that replaced it. The wildcard stands
        // for a member whose disk id is not recorded.
        let is_current =
            incarnation.disk == WILDCARD_DISK_ID || core.configuration().contains_incarnation(incarnation);
        if !is_current {
            return;
        }
        let Some(peer) = self.peers.get_mut(&incarnation.id) else { return };

        let last = core.log.last().index;
        let sent_through = result.map(|snapshot| snapshot.position.index.min(last));
        peer.on_snapshot_result(sent_through, core.now);
    }

    /// Requests another snapshot for each active follower whose last snapshot failed to arrive, once its backoff has
    /// passed.
    pub(super) fn retry_snapshots(&mut self, core: &mut RaftCore) {
        let now = core.now;
        let backoff = core.config.election_timeout_min();
        for (id, peer) in &mut self.peers {
            if peer.should_retry_snapshot(now, backoff) {
                request_snapshot(core, *id, peer);
            }
        }
    }

    /// Tells the log to keep the entries that responsive followers still need, unless the disk is full. Under heavy
    /// writes, a follower that is receiving a snapshot would otherwise need one snapshot after another.
    pub(super) fn retain_trailing_log(&self, core: &mut RaftCore) {
        if core.no_space {
            core.log.set_retained_from(None);
            return;
        }

        let first_needed = self.peers.values().filter_map(FollowerProgress::first_needed_index).min();
        core.log.set_retained_from(first_needed);
    }
}

/// Asks the driver to send a snapshot to a follower, and keeps the entries that the follower will need afterwards.
pub(super) fn request_snapshot(core: &mut RaftCore, to: NodeId, peer: &mut FollowerProgress) {
    peer.on_snapshot_requested(core.log.snapshot_index());
    core.log.lower_retained_from(peer.next());

    let disk = core.configuration().disk_of(to).unwrap_or(WILDCARD_DISK_ID);
    core.ready.snapshots_wanted.push(Incarnation { id: to, disk });
}
