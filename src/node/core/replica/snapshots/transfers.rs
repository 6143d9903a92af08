//! Connects [`Transfers`](crate::node::core::transfers::Transfers) to the rest of the replica: exchanges the reports of tables, starts
//! the jobs that send snapshots, and tells the Raft core of them.

use raftmap_storage::types::NodeId;

use crate::node::core::replica::{BackgroundJob, Replica, ReplicaHost};
use crate::node::core::transfers::{Recipient, RepairStep, Transfer};
use crate::raft::{Incarnation, RoleKind};
use crate::wire::handshake::PeerNote;
use crate::wire::table_report::MemberTableReport;

impl Replica {
    /// Tells the connected members if this node's report has changed.
    pub(in crate::node::core::replica) fn broadcast_table_report(&mut self, host: &mut impl ReplicaHost) {
        let report = self.tables.report(&self.map, self.view());
        if self.transfers.set_own_report(report) {
            for peer in self.membership.peers_accepting_table_reports() {
                host.send_peer_control_message(peer, PeerNote::Tables(report));
            }
        }
    }

    /// A connection to `peer` has begun or ended.
    pub(in crate::node::core::replica) fn reset_table_reports(
        &mut self,
        peer: NodeId,
        host: &mut impl ReplicaHost,
    ) {
        let is_connected = self.membership.accepts_table_reports(peer);
        self.transfers
            .on_connection_changed(peer, is_connected && self.membership.memory_limit_of(peer).is_some());
        let report = self.tables.report(&self.map, self.view());
        // A member with a memory limit may have reported a disk in an earlier run.
        if is_connected
            && (report != MemberTableReport::default() || self.membership.own_memory_limit().is_some())
        {
            host.send_peer_control_message(peer, PeerNote::Tables(report));
        }
        self.broadcast_table_report(host);
    }

    /// Sends the latest snapshot, or one that is taken for this member.
    pub(in crate::node::core::replica) fn send_snapshot(
        &mut self,
        peer: Incarnation,
        host: &mut impl ReplicaHost,
    ) {
        // An empty data directory that replaces a lost one must first be added to the configuration. With a log before that, it
        // would be mistaken for a former member, and be told that it was removed.
        if self.raft.is_superseded_incarnation(peer) {
            return self.raft.on_snapshot_transfer_result(peer, Err(()));
        }
        // The core learns the result of a repair's transfer as if it had asked for it.
        if self.transfers.is_repairing(peer) {
            return;
        }
        let to = Recipient { peer, boot_count: self.membership.boot_count_of(peer.id) };
        if let Some(transfer) = self.transfers.resume(to) {
            return self.start_transfer(peer, transfer, host);
        }
        let Some(snapshot) =
            self.snapshot.latest_undamaged().filter(|latest| self.snapshot_can_seed(latest.position.index))
        else {
            sometimes!("a snapshot was taken for a member that waits for one");
            return self.transfers.wait_for_snapshot(peer);
        };
        let index = snapshot.position.index;
        let source = self.tables.transfer_source(&self.map, index);
        match self.transfers.begin(to, snapshot, self.configuration_at(index), source) {
            Some(transfer) => self.start_transfer(peer, transfer, host),
            None => self.raft.on_snapshot_transfer_result(peer, Err(())),
        }
    }

    fn start_transfer(&mut self, peer: Incarnation, transfer: Transfer, host: &mut impl ReplicaHost) {
        let Transfer { snapshot, configuration, tables, stream } = transfer;
        if self.transfers.is_repairing(peer) {
            self.raft.on_unrequested_snapshot_sent(peer.id, snapshot.position.index);
        }
        self.update_trailing_log();
        let term = self.soft_state.term;
        host.start_job(BackgroundJob::SendSnapshot { peer, term, snapshot, tables, stream, configuration });
    }

    /// Lets go of what was kept for members that have caught up, and of what the disk cannot spare.
    pub(in crate::node::core::replica) fn tick_transfers(&mut self) {
        self.transfers.tick();
        self.transfers.retain_catching_up(|peer| self.raft.is_behind_snapshot(peer));
        if self.tables.retired_tables_block(&self.map, self.view()) {
            self.transfers.drop_interrupted_streams();
        }
        self.update_trailing_log();
    }

    /// Sends the snapshot just written to the members that waited for it, or reports their transfers as failed.
    pub(in crate::node::core::replica) fn resume_waiting_transfers(
        &mut self,
        is_written: bool,
        host: &mut impl ReplicaHost,
    ) {
        for peer in self.transfers.take_waiting() {
            match is_written && self.soft_state.role == RoleKind::Leader {
                true => self.send_snapshot(peer, host),
                false => self.raft.on_snapshot_transfer_result(peer, Err(())),
            }
        }
    }

    /// Takes the next step for each member that awaits repair. For each tick.
    pub(in crate::node::core::replica) fn serve_repairs(&mut self, host: &mut impl ReplicaHost) {
        if self.soft_state.role != RoleKind::Leader || self.tables.awaits_repair() {
            return self.transfers.cancel_repairs();
        }
        for step in self.transfers.repair_steps(self.raft.configuration(), self.snapshot.latest_index()) {
            match step {
                RepairStep::ExtendLog(index) => self.raft.extend_log_beyond(index),
                RepairStep::Send(peer) => self.send_snapshot(peer, host),
            }
        }
    }
}
