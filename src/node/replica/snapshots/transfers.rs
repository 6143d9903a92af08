//! What a leader sends to a member that needs a snapshot, and the [`MemberTableReport`]s from which it knows.
//!
//! | leader      | member                                            | is sent                                          |
//! |-------------|---------------------------------------------------|--------------------------------------------------|
//! | in memory   | any                                               | the snapshot file                                |
//! | with tables | with tables that reach the leader's horizon       | a [stream](OutgoingSnapshotStream) of the changes since then   |
//! | with tables | with older tables, or too little memory for the map | a stream of the whole map                      |
//! | with tables | with memory for the map, or of an earlier release | a temporary snapshot file with all pairs         |

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use raftmap_storage::table::{MergedTableView, Table};
use raftmap_storage::types::{Index, NodeId, SnapshotId};

use crate::node::replica::{BackgroundJob, Replica, ReplicaHost};
use crate::node::snapshot::stream::OutgoingSnapshotStream;
use crate::raft::membership::configuration::Configuration;
use crate::raft::{Incarnation, RoleKind};
use crate::wire::handshake::PeerNote;
use crate::wire::table_report::MemberTableReport;

/// Ticks for which an interrupted stream is kept without any progress. It holds the space of replaced tables.
const SNAPSHOT_STREAM_RESUME_TIMEOUT_TICKS: u32 = 6_000;
/// Ticks for which the next transfer waits until a member has reported the stream that it was sent.
const DELIVERED_STREAM_REPORT_TIMEOUT_TICKS: u32 = 500;

#[derive(Debug, Default)]
pub(in crate::node::replica) struct SnapshotTransfers {
    /// The latest report that this node has sent.
    last_sent_report: MemberTableReport,
    /// The latest report of each connected member.
    reports: BTreeMap<NodeId, MemberTableReport>,
    /// The members whose first report on their connection is on its way. A transfer waits for it once.
    unreported: BTreeSet<NodeId>,
    /// The streams that are being sent, or were interrupted.
    streams: BTreeMap<NodeId, SnapshotStreamTransfer>,
    /// The snapshot index of the stream that each member has just received, and the ticks since. Its report may come later than
    /// the request for the next snapshot, which would then repeat the whole stream.
    delivered: BTreeMap<NodeId, (Index, u32)>,
    /// The members to which a snapshot is on its way, and whether each awaited repair when that began.
    sending: BTreeMap<Incarnation, bool>,
}

#[derive(Debug)]
struct SnapshotStreamTransfer {
    /// The run of the member that it is for: a restart loses what has arrived.
    peer: (Incarnation, u64),
    /// The member's base when the stream began.
    base: u64,
    snapshot: SnapshotId,
    configuration: Arc<Configuration>,
    outgoing: Arc<OutgoingSnapshotStream>,
    is_being_sent: bool,
    /// How far its attempts have come, and the ticks since one has come further.
    progress: (u64, u32),
}

impl SnapshotTransfers {
    pub(in crate::node::replica) fn table_report_of_peer(&self, peer: NodeId) -> MemberTableReport {
        self.reports.get(&peer).copied().unwrap_or_default()
    }

    pub(in crate::node::replica) fn has_any_member_reported_low_disk_space(&self) -> bool {
        self.reports.values().any(|report| report.is_low_on_space)
    }

    /// The connected members that await repair, and their applied indexes.
    pub(in crate::node::replica) fn damaged_peers(&self) -> impl Iterator<Item = (NodeId, Index)> {
        self.reports.iter().filter_map(|(peer, report)| Some((*peer, Index(report.damaged_at?))))
    }

    pub(in crate::node::replica) fn is_damaged(&self, peer: NodeId) -> bool {
        self.table_report_of_peer(peer).damaged_at.is_some()
    }

    /// Whether a stream is under way. One that its member refuses at once is not.
    pub(in crate::node::replica) fn has_streams(&self) -> bool {
        self.streams.values().any(|stream| stream.is_being_sent || stream.progress.0 > 0)
    }

    pub(in crate::node::replica) fn is_sending_to(&self, peer: Incarnation) -> bool {
        self.sending.contains_key(&peer)
    }

    pub(super) fn is_repairing(&self, peer: Incarnation) -> bool {
        self.sending.get(&peer) == Some(&true)
    }

    /// Whether a member cannot keep a map of this size in memory.
    pub(super) fn any_peer_lacks_memory_for(&self, map_bytes: u64) -> bool {
        self.reports.values().any(|report| report.map_bytes.is_some_and(|most| most < map_bytes))
    }

    pub(in crate::node::replica) fn tick(&mut self) {
        self.streams.retain(|_, stream| {
            stream.progress.1 = stream.progress.1.saturating_add(1);
            stream.is_being_sent || stream.progress.1 < SNAPSHOT_STREAM_RESUME_TIMEOUT_TICKS
        });
        self.delivered.retain(|_, (_, ticks)| {
            *ticks += 1;
            *ticks < DELIVERED_STREAM_REPORT_TIMEOUT_TICKS
        });
    }

    fn awaits_report_of_delivered_stream(&self, peer: NodeId) -> bool {
        let MemberTableReport { base, damaged_at, .. } = self.table_report_of_peer(peer);
        self.delivered.get(&peer).is_some_and(|(index, _)| damaged_at.unwrap_or(base) < index.0)
    }

    /// The file of this snapshot cannot be read.
    pub(in crate::node::replica) fn drop_streams_of(&mut self, snapshot: SnapshotId) {
        self.streams.retain(|_, stream| stream.snapshot != snapshot);
    }

    /// This node no longer leads, or a stream may have a damaged table.
    pub(in crate::node::replica) fn drop_streams(&mut self) {
        self.streams.clear();
    }
}

impl Replica {
    fn table_report(&self) -> MemberTableReport {
        let map_bytes = self.tables.sizes.map_bytes;
        let may_move = self.config.max_raft_state.is_some() && map_bytes < u64::MAX;
        let is_allowed = self.raft.newest_irrevocable_configuration().cluster_version.has_tables();
        let is_sound = self.map.has_tables() && self.damage().is_none();
        MemberTableReport {
            base: self
                .tables
                .recorded_snapshot_index_if_in_tables()
                .filter(|_| is_sound)
                .map_or(0, |index| index.0),
            map_bytes: if self.map.has_tables() { Some(0) } else { may_move.then_some(map_bytes) },
            disk_space: self.rounded_disk_bytes_for_tables().filter(|_| is_allowed && self.may_have_tables()),
            is_low_on_space: self.map.has_tables() && self.lacks_space_for_full_merge(),
            damaged_at: self.awaits_repair().then(|| self.map.applied_index().0),
        }
    }

    /// Tells the connected members if this node's report has changed.
    pub(in crate::node::replica) fn broadcast_table_report_if_changed(
        &mut self,
        host: &mut impl ReplicaHost,
    ) {
        let report = self.table_report();
        if std::mem::replace(&mut self.transfers.last_sent_report, report) != report {
            self.membership
                .peers_accepting_table_reports()
                .for_each(|peer| host.send_peer_control_message(peer, PeerNote::Tables(report)));
        }
    }

    /// A connection to `peer` has begun or ended. A new one may be to another data directory.
    pub(in crate::node::replica) fn reset_table_reports(
        &mut self,
        peer: NodeId,
        host: &mut impl ReplicaHost,
    ) {
        self.transfers.reports.remove(&peer);
        self.transfers.delivered.remove(&peer);
        self.transfers.unreported.remove(&peer);
        let (report, is_connected) = (
            self.table_report(),
            self.membership.peers_accepting_table_reports().any(|connected| connected == peer),
        );
        if is_connected && self.membership.memory_limit_of(peer).is_some() {
            self.transfers.unreported.insert(peer);
        }
        // A member with a memory limit may have reported a disk in an earlier run.
        if is_connected
            && (report != MemberTableReport::default() || self.membership.own_memory_limit().is_some())
        {
            host.send_peer_control_message(peer, PeerNote::Tables(report));
        }
        self.broadcast_table_report_if_changed(host);
    }

    pub(in crate::node::replica) fn on_table_report(&mut self, peer: NodeId, report: MemberTableReport) {
        if self.membership.peers_accepting_table_reports().any(|connected| connected == peer) {
            self.transfers.reports.insert(peer, report);
            self.transfers.unreported.remove(&peer);
        }
    }

    /// Sends the stream that was interrupted, if `peer` can still have its beginning. Returns whether there is one.
    pub(super) fn resume_stream(&mut self, peer: Incarnation, host: &mut impl ReplicaHost) -> bool {
        let run = (peer, self.membership.boot_count_of(peer.id));
        let base = self.transfers.reports.get(&peer.id).map(|report| report.base);
        let SnapshotTransfers { streams, .. } = &mut self.transfers;
        let is_for_peer = |stream: &SnapshotStreamTransfer| {
            stream.peer == run && base.is_none_or(|base| base == stream.base)
        };
        let Some(mut stream) = streams.remove(&peer.id).filter(is_for_peer) else { return false };
        stream.is_being_sent = true;
        host.start_job(BackgroundJob::SendSnapshot {
            peer,
            term: self.soft_state.term,
            snapshot: stream.snapshot,
            tables: Vec::new(),
            stream: Some(stream.outgoing.clone()),
            configuration: stream.configuration.clone(),
        });
        let snapshot = stream.snapshot;
        streams.insert(peer.id, stream);
        self.record_transfer_start(peer, snapshot);
        true
    }

    fn record_transfer_start(&mut self, peer: Incarnation, snapshot: SnapshotId) {
        let is_repair = self.transfers.is_damaged(peer.id);
        self.transfers.sending.insert(peer, is_repair);
        if is_repair {
            self.raft.on_unrequested_snapshot_sent(peer.id, snapshot.position.index);
        }
    }

    /// Sends `snapshot`, which is the latest.
    pub(super) fn begin_transfer(
        &mut self,
        peer: Incarnation,
        snapshot: SnapshotId,
        configuration: Arc<Configuration>,
        host: &mut impl ReplicaHost,
    ) {
        if self.map.has_tables() && self.transfers.unreported.remove(&peer.id)
            || self.transfers.awaits_report_of_delivered_stream(peer.id)
        {
            return self.raft.on_snapshot_transfer_result(peer, Err(()));
        }
        let is_needed = |table: &&Table| table.name().through <= snapshot.position.index.0;
        let tables: Vec<_> = self.map.tables().iter().filter(is_needed).cloned().collect();
        let MemberTableReport { base, map_bytes, .. } = self.transfers.table_report_of_peer(peer.id);
        let is_streamed = configuration.cluster_version.has_tables()
            && self
                .tables
                .latest_live_bytes_if_in_tables()
                .zip(map_bytes)
                .is_some_and(|(live, most)| live >= most);
        // A member may have a later snapshot than the leader knows of. It then ignores this one, which must still be valid.
        let after = base.min(snapshot.position.index.0.saturating_sub(1));
        let Some(changes) = MergedTableView::changes_since(&tables, after).filter(|_| is_streamed) else {
            let term = self.soft_state.term;
            self.record_transfer_start(peer, snapshot);
            return host.start_job(BackgroundJob::SendSnapshot {
                peer,
                term,
                snapshot,
                tables,
                stream: None,
                configuration,
            });
        };
        let stream = SnapshotStreamTransfer {
            peer: (peer, self.membership.boot_count_of(peer.id)),
            base,
            snapshot,
            configuration,
            outgoing: OutgoingSnapshotStream::new(changes).into(),
            is_being_sent: false,
            progress: (0, 0),
        };
        self.transfers.streams.insert(peer.id, stream);
        self.resume_stream(peer, host);
    }

    pub(in crate::node::replica) fn on_snapshot_sent(
        &mut self,
        peer: Incarnation,
        result: Result<SnapshotId, ()>,
    ) {
        self.transfers.sending.remove(&peer);
        let stream = self.transfers.streams.remove(&peer.id);
        if let (Ok(snapshot), Some(_)) = (result, &stream) {
            self.transfers.delivered.insert(peer.id, (snapshot.position.index, 0));
        }
        match (result, stream) {
            (Ok(_), Some(stream)) if stream.outgoing.base_index() > 0 => self.counters.changes_sent += 1,
            (Ok(_), _) => self.counters.whole_maps_sent += 1,
            // One that was not even opened has nothing to resume.
            (Err(()), Some(stream)) if stream.outgoing.length().is_some() => {
                let furthest = stream.outgoing.furthest_offset();
                let progress = if furthest > stream.progress.0 { (furthest, 0) } else { stream.progress };
                self.transfers
                    .streams
                    .insert(peer.id, SnapshotStreamTransfer { is_being_sent: false, progress, ..stream });
            }
            (Err(()), _) => {}
        }
        self.raft.on_snapshot_transfer_result(peer, result);
    }
}

impl Replica {
    /// Sends the latest snapshot, or one that is taken for this member.
    pub(in crate::node::replica) fn send_snapshot(&mut self, peer: Incarnation, host: &mut impl ReplicaHost) {
        // An empty data directory that replaces a lost one must first be added to the configuration. With a log before that, it
        // would be mistaken for a former member, and be told that it was removed.
        if self.raft.is_superseded_incarnation(peer) {
            return self.raft.on_snapshot_transfer_result(peer, Err(()));
        }
        // The core learns the result of a repair's transfer as if it had asked for it.
        if self.transfers.is_repairing(peer) || self.resume_stream(peer, host) {
            return;
        }
        let Some(snapshot) = self
            .snapshot
            .latest_undamaged()
            .filter(|latest| self.can_snapshot_seed_empty_member(latest.position.index))
        else {
            sometimes!("a snapshot was taken for a member that waits for one");
            return self.snapshot.awaited_by.push(peer);
        };
        self.begin_transfer(peer, snapshot, self.configuration_at(snapshot.position.index), host);
    }

    /// Sends the snapshot just written to the members that waited for it, or reports their transfers as failed.
    pub(in crate::node::replica) fn send_snapshot_to_waiting_peers(
        &mut self,
        is_written: bool,
        host: &mut impl ReplicaHost,
    ) {
        for peer in std::mem::take(&mut self.snapshot.awaited_by) {
            match is_written && self.soft_state.role == RoleKind::Leader {
                true => self.send_snapshot(peer, host),
                false => self.raft.on_snapshot_transfer_result(peer, Err(())),
            }
        }
    }
}
