//! Sends snapshots to the members that need them.
//!
//! A member needs a snapshot if the entries that it lacks have been compacted, or if one of its
//! [tables](crate::replica::tables) is damaged and it awaits a *repair*. [`Transfers`] decides what such a member is
//! sent. This module connects it to the rest of the replica: it starts the jobs that send, and keeps the Raft core
//! informed.
//!
//! Members exchange *table reports*, which say how far their tables reach, whether they are damaged, and how much disk
//! space they have. With a report, a leader can send only the changes that a member lacks, as a *stream* of records
//! from its tables.
//!
//! A member is identified by its [incarnation](crate::replica::membership::peers).
//!
//! The Raft core waits for the result of each transfer that it has asked for. `on_snapshot_transfer_result` with
//! `Err(())` reports a failure, after which the core asks again later. `sometimes!` only marks a case that the
//! simulation tests must reach.
//!
//! # Snapshots with static voters
//!
//! Once the configuration has disk ids, an earlier snapshot without them cannot *seed* a member with an empty log. The receiver
//! could mistake a former directory with its node id for its own, so it waits for a newer snapshot.

use raftmap_storage::types::{Index, NodeId};

use super::configuration_at;
use crate::raft::{Incarnation, Raft};
use crate::replica::machine::{BackgroundJob, Replica, ReplicaEnvironment};
use crate::replica::transfers::{Recipient, RepairStep, Transfer};
use crate::wire::notes::PeerNote;
use crate::wire::table_report::MemberTableReport;

impl Replica {
    /// Sends this node's table report to the connected members, if the report has changed.
    pub(in crate::replica::machine) fn broadcast_table_report(
        &mut self,
        effects: &mut impl ReplicaEnvironment,
    ) {
        let report = self.tables.report(&self.map, self.view(), self.disk.is_reported_low());
        let has_changed = self.transfers.set_own_report(report);
        if has_changed {
            for peer in self.membership.connected_peers() {
                effects.send_peer_control_message(peer, PeerNote::Tables(report));
            }
        }
    }

    /// Restarts the exchange of table reports with `peer`, whose connection has just begun or ended.
    pub(in crate::replica::machine) fn reset_table_reports(
        &mut self,
        peer: NodeId,
        effects: &mut impl ReplicaEnvironment,
    ) {
        let is_connected = self.membership.is_connected_peer(peer);
        // A node without a memory limit may never use tables, and so may have nothing to report. Only a peer with a
        // limit is sure to send a report, which its first transfer then waits for.
        let expects_report = self.membership.memory_limit_of(peer).is_some();
        if is_connected {
            self.transfers.on_connected(peer, expects_report);
        } else {
            self.transfers.on_disconnected(peer);
        }

        let report = self.tables.report(&self.map, self.view(), self.disk.is_reported_low());
        // A peer assumes the default report, so that one need not be sent. But a node with a memory limit may have
        // reported a disk in an earlier run, and must correct that.
        if is_connected
            && (report != MemberTableReport::default() || self.membership.own_memory_limit().is_some())
        {
            effects.send_peer_control_message(peer, PeerNote::Tables(report));
        }

        // The report may also have changed since the last broadcast, and then all peers need it. `peer` may get it
        // twice.
        self.broadcast_table_report(effects);
    }

    /// Sends `peer` the latest snapshot, at the request of the Raft core or for a repair. The first of these cases
    /// applies:
    ///
    /// 1. The peer's directory is not in the configuration yet: the transfer fails.
    /// 2. A repair is already sending a snapshot: nothing happens.
    /// 3. An interrupted transfer can be resumed: it continues.
    /// 4. No snapshot is suitable: the peer waits for a new one.
    /// 5. Otherwise a new transfer begins, unless it must wait for the peer's table report.
    pub(in crate::replica::machine) fn send_snapshot(
        &mut self,
        peer: Incarnation,
        effects: &mut impl ReplicaEnvironment,
    ) {
        // An empty data directory that replaces a lost one must first be added to the configuration. If it got a log
        // before that, it would be mistaken for a former member, and be told that it was removed.
        if self.raft.is_superseded_incarnation(peer) {
            return self.raft.on_snapshot_transfer_result(peer, Err(()));
        }

        // A repair is already sending a snapshot. The Raft core learns its result as if it had asked for it.
        if self.transfers.is_repairing(peer) {
            return;
        }

        // Continue an interrupted transfer where it stopped. `boot_count`, the number of the peer's starts, shows
        // whether the peer has restarted since.
        let to = Recipient { peer, boot_count: self.membership.boot_count_of(peer.id) };
        if let Some(transfer) = self.transfers.resume(to) {
            return self.start_transfer(peer, transfer, effects);
        }

        let suitable = self.snapshot.latest_undamaged().filter(|latest| {
            can_seed(&self.raft, latest.position.index) && self.tables.can_send_latest(&self.map)
        });
        let Some(snapshot) = suitable else {
            sometimes!("a snapshot was taken for a member that waits for one");
            return self.transfers.wait_for_snapshot(peer);
        };

        let index = snapshot.position.index;
        let source = self.tables.transfer_source(&self.map, index);
        let shared = self.raft.shared_history_with(peer, Index(self.transfers.report_of(peer.id).base));
        match self.transfers.begin(to, shared, snapshot, configuration_at(&self.raft, index), source) {
            Some(transfer) => self.start_transfer(peer, transfer, effects),
            None => self.raft.on_snapshot_transfer_result(peer, Err(())),
        }
    }

    /// Starts the job that sends `transfer` to `peer`.
    fn start_transfer(
        &mut self,
        peer: Incarnation,
        transfer: Transfer,
        effects: &mut impl ReplicaEnvironment,
    ) {
        let Transfer { snapshot, configuration, tables, stream } = transfer;

        // The Raft core has not asked for a repair's snapshot, and must be told to accept its acknowledgement.
        if self.transfers.is_repairing(peer) {
            self.raft.on_unrequested_snapshot_sent(peer.id, snapshot.position.index);
        }

        // Keep more of the compacted log during the transfer, because the receiver will need the entries after the
        // snapshot.
        self.update_trailing_log();
        let term = self.soft_state.term;
        effects.start_job(BackgroundJob::SendSnapshot {
            peer,
            term,
            snapshot,
            tables,
            stream,
            configuration,
        });
    }

    /// Releases what was kept for transfers, if their members have caught up or the disk needs the space. Called at
    /// each tick.
    pub(in crate::replica::machine) fn tick_transfers(&mut self) {
        self.transfers.tick();
        self.transfers.retain_catching_up(|peer| self.raft.is_behind_snapshot(peer));
        // An interrupted stream keeps *retired* tables open, which merges have replaced. Give it up if the next merge
        // needs their disk space.
        if self.tables.retired_tables_block(&self.map, self.view()) {
            self.transfers.drop_interrupted_streams();
        }
        self.update_trailing_log();
    }

    /// Sends a new snapshot to the members that waited for it. If it was not written, or this node no longer leads,
    /// reports their transfers as failed.
    pub(in crate::replica::machine) fn resume_waiting_transfers(
        &mut self,
        is_written: bool,
        effects: &mut impl ReplicaEnvironment,
    ) {
        for peer in self.transfers.take_waiting() {
            if is_written && self.is_leader() {
                self.send_snapshot(peer, effects);
            } else {
                self.raft.on_snapshot_transfer_result(peer, Err(()));
            }
        }
    }

    /// Takes the next step for each member that awaits repair. Called at each tick.
    pub(in crate::replica::machine) fn serve_repairs(&mut self, effects: &mut impl ReplicaEnvironment) {
        if !self.is_leader() || self.tables.awaits_repair() {
            return self.transfers.cancel_repairs();
        }

        for step in self.transfers.repair_steps(self.raft.configuration(), self.snapshot.latest_index()) {
            match step {
                // A repair needs a snapshot beyond the member's applied `index`. An idle cluster would never produce
                // one, so append an entry without effect.
                RepairStep::ExtendLog(index) => self.raft.extend_log_beyond(index),
                RepairStep::Send(peer) => {
                    // A member without room for the snapshot needs these records to drop its tables, and may have missed them.
                    self.membership.send_witnessed(peer.id, effects);
                    self.send_snapshot(peer, effects);
                }
            }
        }
    }
}

/// Returns whether a member with an empty log could start from a snapshot at `index`.
pub(super) fn can_seed(raft: &Raft, index: Index) -> bool {
    // Disk ids that are not committed do not count. Their commit may need the member that waits for the snapshot, and no
    // newer snapshot can be taken before that.
    configuration_at(raft, index).has_disk_ids() || raft.newest_irrevocable_configuration().is_static()
}
