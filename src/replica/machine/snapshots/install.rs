//! Installs a snapshot that has arrived from a leader.
//!
//! By the time the replica hears of a snapshot, a background job has stored its file and loaded it into a new map.
//! Then:
//!
//! 1. [`Replica::on_snapshot_received`] checks the sender, and keeps the new map.
//! 2. [`ReceivedSnapshots::offer`] tells the Raft core, in the form of an `InstallSnapshot` message.
//! 3. If the Raft core accepts the snapshot, [`Replica::install_snapshot`] replaces the map. Otherwise the snapshot is
//!    discarded.
//!
//! The snapshot of a map with [tables](crate::replica::tables) may hold only the *changes* since an index that this
//! node already has. It is then *stacked* on top of this node's older tables.

use raftmap_storage::types::{Position, SnapshotId};

use crate::kv::StateMachine;
use crate::raft::membership::configuration::WILDCARD_DISK_ID;
use crate::raft::{Incarnation, Message, MessageBody, Raft, RoleKind, SoftState};
use crate::replica::machine::{BackgroundJob, ReceivedSnapshot, Replica, ReplicaEnvironment};
use crate::replica::stop::StopReason;
use crate::replica::tables::Tables;

/// The snapshots that have arrived since the last `advance`, or while there was no leader. The Raft core installs at most
/// one of them.
#[derive(Default)]
pub(in crate::replica::machine) struct ReceivedSnapshots(Vec<ReceivedSnapshot>);

impl ReceivedSnapshots {
    pub(in crate::replica::machine) fn count(&self) -> usize {
        self.0.len()
    }

    /// Offers each received snapshot to the Raft core.
    pub(in crate::replica::machine) fn offer(&self, current: &StateMachine, raft: &mut Raft) {
        for ReceivedSnapshot { from, term, snapshot, configuration, map, .. } in &self.0 {
            // A snapshot of changes needs older tables beneath it. The current map must have those tables
            // (`can_stack_on_tables_of`). Another received snapshot may be installed first, so none of them may be a
            // map without tables (`can_follow`). Comparing a snapshot with itself is harmless.
            let can_install =
                map.can_stack_on_tables_of(current) && self.0.iter().all(|other| map.can_follow(&other.map));
            if !can_install {
                continue;
            }

            // Say that the leader of term 5 sent the snapshot, and another was elected in term 6 during the transfer.
            // The Raft core would ignore a message of term 5, and the transfer would be wasted. But everything in a
            // snapshot is committed, so the new leader has it too. Offer the snapshot in that leader's name.
            let mut from = *from;
            let mut term = *term;
            if let SoftState { term: current_term, leader: Some(leader), role: RoleKind::Follower } =
                raft.soft_state()
                && current_term > term
            {
                sometimes!("a snapshot arrived under a later leader");
                from = leader;
                term = current_term;
            }

            // The sender is already checked, so the message names no particular data directory (`WILDCARD_DISK_ID`).
            let body =
                MessageBody::InstallSnapshot { snapshot: *snapshot, configuration: configuration.clone() };
            raft.step(Incarnation { id: from, disk: WILDCARD_DISK_ID }, Message { term, body });
        }
    }

    /// Discards the snapshots that the Raft core has not accepted. While there is no leader, the newest is kept for the
    /// next leader.
    pub(in crate::replica::machine) fn discard_late(
        &mut self,
        raft: &Raft,
        tables: &mut Tables,
        effects: &mut impl ReplicaEnvironment,
    ) {
        self.0.sort_by_key(|arrived| arrived.snapshot.position.index);
        let kept = if raft.soft_state().leader.is_none() { self.0.pop() } else { None };

        for late in std::mem::take(&mut self.0) {
            discard(late, tables, effects);
        }
        self.0.extend(kept);
    }
}

/// Drops a received snapshot's map in the background, because freeing a large map is slow. `tables` keeps its
/// table files, which may later replace this node's own tables for the same indexes.
fn discard(arrived: ReceivedSnapshot, tables: &mut Tables, effects: &mut impl ReplicaEnvironment) {
    tables.on_snapshot_discarded(&arrived.map);
    effects.start_job(BackgroundJob::DropMap { map: arrived.map });
}

impl Replica {
    /// Offers a snapshot that has just arrived to the Raft core, unless its sender or its limits rule it out.
    pub(in crate::replica::machine) fn on_snapshot_received(
        &mut self,
        arrived: ReceivedSnapshot,
        effects: &mut impl ReplicaEnvironment,
    ) {
        self.tables.on_snapshot_received(&arrived.map);
        self.raft.on_snapshot_arrived(arrived.from, arrived.snapshot.position.index, &arrived.configuration);

        // Do not follow a sender that is not admitted to the cluster.
        if !self.membership.accepts_messages_from(arrived.from) {
            return discard(arrived, &mut self.tables, effects);
        }

        // A sender may first have to confirm that its log has the entry of this node's commit mark, or its snapshot
        // could belong to a conflicting history.
        let awaits_confirmation = self.membership.request_commit_mark_confirmation(arrived.from, effects);
        if awaits_confirmation {
            return discard(arrived, &mut self.tables, effects);
        }

        // All members must have the same limits on keys and values. A node with an empty log has none yet. Such a
        // snapshot is simply dropped. `discard` would keep its tables for use in this node's map.
        if arrived.map.limits() != self.map.limits() && self.map.applied() != Position::ZERO {
            tracing::warn!(
                from = %arrived.from,
                "ignored a snapshot whose limits differ from this node's"
            );
            return effects.start_job(BackgroundJob::DropMap { map: arrived.map });
        }

        self.counters.count_received_snapshot(&arrived);
        self.received_snapshots.0.push(arrived);
        self.received_snapshots.offer(&self.map, &mut self.raft);
    }

    /// Replaces the map by the received `snapshot`, which the Raft core has accepted.
    pub(in crate::replica::machine) fn install_snapshot(
        &mut self,
        snapshot: SnapshotId,
        effects: &mut impl ReplicaEnvironment,
    ) -> Result<(), StopReason> {
        let found = self.received_snapshots.0.iter().position(|arrived| {
            arrived.snapshot == snapshot && arrived.map.can_stack_on_tables_of(&self.map)
        });
        let Some(place) = found else {
            return Err(StopReason::Storage(format!(
                "snapshot {} was accepted but never arrived",
                snapshot.position
            )));
        };
        let mut arrived = self.received_snapshots.0.swap_remove(place);

        // Swap the maps. The history of changes and the past states of the old map end here.
        self.watches.on_snapshot_installed(self.map.applied().index.0, snapshot.position.index.0);
        self.read_snapshots.clear();
        arrived.map.stack_on_tables_of(&self.map);
        let old = std::mem::replace(&mut self.map, arrived.map);
        effects.start_job(BackgroundJob::DropMap { map: old });

        // The received snapshot becomes this node's latest, on which the limit of the log's size depends.
        self.snapshot.set_latest(snapshot);
        self.recompute_log_retention();

        // Forget the images of the old map that waited to be written as a snapshot, and the committed entries that
        // waited to be applied. The received snapshot covers them all.
        self.snapshot.next.discard_images();
        self.backlog.clear();

        // Record the new tables. An earlier snapshot that found the disk full no longer needs a retry.
        self.tables.on_snapshot_installed(&self.map, arrived.streamed_bytes.is_some());
        self.snapshot.set_lacked_space(false);

        // The snapshot may be the first that this node learns of the cluster's id.
        self.membership.adopt_snapshot_cluster_id(arrived.from, &self.map, &mut self.raft, effects);

        // The snapshot does not show the outcome of the writes that it covers, so their clients are told `Lost`.
        self.pending.fail_writes_through(snapshot.position.index, effects);
        Ok(())
    }
}
