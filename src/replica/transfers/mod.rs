//! Decides what a leader sends to a member that needs a snapshot.
//!
//! A member needs a snapshot if the leader has compacted the log entries that the member lacks, or if the member's map
//! is damaged. Sending all [tables](crate::replica::tables) of a large map may take hours. So each member sends a
//! [`MemberTableReport`] with its *base*, the log index up to which it has tables, and the leader sends only the
//! changes after that base where it can. The base must be proven to lie in the leader's history (`raft::history`), or
//! the member is sent the whole map.
//!
//! The changes must include every delete, as a tombstone. The leader's *horizon* is the log index above which its
//! tables still have all tombstones. Depending on both sides, a snapshot travels as a file, or as a *stream* of records
//! that are read straight from the leader's tables:
//!
//! | leader      | member                                              | is sent                                                      |
//! |-------------|-----------------------------------------------------|--------------------------------------------------------------|
//! | in memory   | any                                                 | the snapshot file                                            |
//! | with tables | with tables that reach the leader's horizon         | a [stream](OutgoingSnapshotStream) of the changes since then |
//! | with tables | with older tables, or too little memory for the map | a stream of the whole map                                    |
//! | with tables | with memory for the map                             | a temporary snapshot file with all pairs                     |
//!
//! More is written during a transfer, so the member may still be behind afterwards. Until the member has caught up, the
//! leader keeps what the member needs next: tombstones after a stream, and log entries after a file. If that log
//! outgrows the leader's disk or memory, the member is sent a stream, and moves to tables.
//!
//! [`Transfers`] has no clock and no socket. The replica calls [`Transfers::resume`] or [`Transfers::begin`] when the
//! Raft core asks for a snapshot, gives the returned [`Transfer`] to a background job, and passes the job's result to
//! [`Transfers::on_sent`].

mod member;
mod repairs;
pub mod stream;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;

use raftmap_storage::table::{MergedTableView, Table};
use raftmap_storage::types::{Index, NodeId, SnapshotId};

use self::member::{ConnectionState, MemberRecord, Stream};
pub use self::repairs::RepairStep;
use self::stream::OutgoingSnapshotStream;
use crate::raft::Incarnation;
use crate::raft::membership::configuration::Configuration;
use crate::wire::table_report::MemberTableReport;

/// The state of a leader's snapshot transfers, and the table reports that all members exchange.
#[derive(Debug, Default)]
pub struct Transfers {
    /// The latest report that this node has sent.
    own_report: MemberTableReport,
    /// A record for each other member of which anything is known.
    members: BTreeMap<NodeId, MemberRecord>,
    /// The members that cannot use the latest snapshot and wait for the next, in the order of their requests.
    waiting: Vec<Incarnation>,
    /// See [`repair_index`](Self::repair_index).
    repair_index: Option<Index>,
    whole_maps_sent: u64,
    changes_sent: u64,
}

/// One run of the member to which a snapshot is sent. A member that restarts loses the part of a stream that has
/// arrived, so a stream can be resumed only for the same run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Recipient {
    /// The member's node id and the id of its data directory.
    pub peer: Incarnation,
    /// The number of times that the member has started.
    pub boot_count: u64,
}

/// The tables that belong to a snapshot.
#[derive(Debug, Default)]
pub struct TableSource {
    /// The tables that the snapshot needs, oldest first.
    pub tables: Vec<Table>,
    /// The bytes of the map's current records in these tables. `None` if the snapshot's file holds all pairs itself.
    pub live_bytes: Option<u64>,
}

/// A snapshot for a background job to send.
#[derive(Debug)]
pub struct Transfer {
    /// The snapshot's file.
    pub snapshot: SnapshotId,
    /// The cluster's configuration at the snapshot's index.
    pub configuration: Arc<Configuration>,
    /// The tables from which the job may have to build a file with all pairs. Empty for a stream.
    pub tables: Vec<Table>,
    /// The stream to send. `None` if one file with all pairs is sent.
    pub stream: Option<Arc<OutgoingSnapshotStream>>,
}

impl Transfers {
    /// Advances the timers by one tick, and forgets whatever has timed out.
    pub fn tick(&mut self) {
        self.members.values_mut().for_each(MemberRecord::tick);
        self.members.retain(|_, member| !member.is_empty());
    }

    /// Sets this node's report. Returns whether the report has changed, so that the connected members must be told.
    pub fn set_own_report(&mut self, report: MemberTableReport) -> bool {
        std::mem::replace(&mut self.own_report, report) != report
    }

    /// Records a new connection to `peer`, which replaces any earlier one. `expects_report` tells whether `peer` will
    /// send a report on this connection.
    pub fn on_connected(&mut self, peer: NodeId, expects_report: bool) {
        self.members.entry(peer).or_default().connection = ConnectionState::opened(expects_report);
    }

    /// Forgets what was learned on the connection to `peer`, because the next connection may lead to another data
    /// directory.
    pub fn on_disconnected(&mut self, peer: NodeId) {
        self.members.entry(peer).or_default().connection = ConnectionState::default();
    }

    /// Records the report that a connected member has sent.
    pub fn on_report(&mut self, peer: NodeId, report: MemberTableReport) {
        self.members.entry(peer).or_default().connection.on_report(report);
    }

    /// Returns the latest report of `peer` on its current connection. Without such a report, returns the default, which
    /// describes a member that keeps every map in memory.
    pub fn report_of(&self, peer: NodeId) -> MemberTableReport {
        self.members.get(&peer).and_then(|member| member.connection.report).unwrap_or_default()
    }

    /// Queues `peer` until this node has written its next snapshot.
    pub fn wait_for_snapshot(&mut self, peer: Incarnation) {
        self.waiting.push(peer);
    }

    /// Returns whether any member waits for the next snapshot.
    pub fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Removes and returns the members that wait for the next snapshot.
    pub fn take_waiting(&mut self) -> Vec<Incarnation> {
        std::mem::take(&mut self.waiting)
    }

    /// Returns whether any member is receiving a stream, or is still behind after a stream and may need another.
    pub fn is_streaming(&self) -> bool {
        self.members.values().any(MemberRecord::is_streaming)
    }

    /// Returns whether any member is receiving a file with all pairs, or still needs the log that follows such a file.
    pub fn is_sending_file(&self) -> bool {
        self.members.values().any(MemberRecord::is_sending_file)
    }

    /// Forgets the finished transfers of the members for which `is_behind` is false, because they have caught up.
    pub fn retain_catching_up(&mut self, is_behind: impl Fn(NodeId) -> bool) {
        for (id, member) in &mut self.members {
            member.connection.catch_up.take_if(|_| !is_behind(*id));
        }
    }

    /// Drops the streams that wait to be resumed, so that the disk space of their tables can be freed.
    pub fn drop_interrupted_streams(&mut self) {
        for member in self.members.values_mut() {
            member.stream.take_if(|stream| !stream.is_being_sent);
        }
    }

    /// Drops the streams of `snapshot`, because its file cannot be read.
    pub fn drop_streams_of(&mut self, snapshot: SnapshotId) {
        for member in self.members.values_mut() {
            member.stream.take_if(|stream| stream.snapshot == snapshot);
        }
    }

    /// Drops all streams, because this node has lost its leadership, or because a stream may read a damaged table.
    pub fn drop_streams(&mut self) {
        for member in self.members.values_mut() {
            member.stream = None;
        }
    }

    /// Returns the transfer that continues the interrupted stream to a member. Returns `None` if there is no such
    /// stream, or if the member has restarted or changed its base since. The stream is then dropped.
    pub fn resume(&mut self, to: Recipient) -> Option<Transfer> {
        let member = self.members.get_mut(&to.peer.id)?;
        let stream = member.stream.take()?;
        if stream.to != to || !stream.matches_base(member.connection.report) {
            return None;
        }

        Some(member.send_stream(stream))
    }

    /// Begins a transfer of `snapshot`, the leader's latest, as a stream or as a file. `source` holds the snapshot's
    /// tables, and is `None` for a map in memory. The member is proven to have this node's history up to `shared`.
    ///
    /// Returns `None` if the transfer should not begin yet. The Raft core then asks again later.
    pub fn begin(
        &mut self,
        to: Recipient,
        shared: Index,
        snapshot: SnapshotId,
        configuration: Arc<Configuration>,
        source: Option<TableSource>,
    ) -> Option<Transfer> {
        let member = self.members.entry(to.peer.id).or_default();

        // The member's report may allow a smaller transfer. The Raft core may ask before that report has arrived, or
        // after the end of a connection has erased it.
        if source.is_some() && member.connection.awaits_first_report() {
            return None;
        }

        // The member has not reported the previous stream yet. A transfer from its old base would repeat that stream.
        if member.connection.awaits_report_of_delivery() {
            return None;
        }

        let TableSource { tables, live_bytes } = source.unwrap_or_default();

        // An attempt holds the tables, and may copy the whole map to a file, even if the member has no space for it.
        if live_bytes.is_some() && member.connection.backoff.is_pausing() {
            return None;
        }

        let is_streamed = live_bytes.is_some_and(|live_bytes| member.connection.needs_stream(live_bytes));

        // The member's base may be at or beyond this snapshot. The member then ignores the stream, but the stream must
        // still be valid, so it begins below the snapshot's index.
        let base = member.connection.report.unwrap_or_default().base;
        let proven_base = if base <= shared.0 { base } else { 0 };
        let after = proven_base.min(snapshot.position.index.0.saturating_sub(1));
        if is_streamed && let Some(changes) = MergedTableView::changes_since(&tables, after) {
            return Some(member.send_stream(Stream {
                to,
                base,
                snapshot,
                configuration,
                outgoing: OutgoingSnapshotStream::new(changes).into(),
                is_being_sent: false,
                furthest_offset: 0,
                stalled_ticks: 0,
            }));
        }

        member.mark_sending(to.peer);
        Some(Transfer { snapshot, configuration, tables, stream: None })
    }

    /// Records the end of a transfer. `result` is the snapshot that `peer` has received, or an error if the transfer
    /// has failed.
    pub fn on_sent(&mut self, peer: Incarnation, result: Result<SnapshotId, ()>) {
        let member = self.members.entry(peer.id).or_default();
        member.sending.remove(&peer);

        // A transfer without a stream was a file.
        match (result, member.stream.take()) {
            (Ok(snapshot), Some(stream)) => {
                member.connection.on_stream_delivered(snapshot.position.index);
                match stream.outgoing.base_index() {
                    0 => self.whole_maps_sent += 1,
                    _ => self.changes_sent += 1,
                }
            }
            (Ok(_), None) => {
                member.connection.on_file_delivered();
                self.whole_maps_sent += 1;
            }
            (Err(()), Some(stream)) => member.on_stream_interrupted(stream),
            (Err(()), None) => member.connection.backoff.begin_pause(),
        }
    }

    /// Returns the number of whole maps that this node has delivered since it started.
    pub fn whole_maps_sent(&self) -> u64 {
        self.whole_maps_sent
    }

    /// Returns the number of streams with only changes that this node has delivered since it started.
    pub fn changes_sent(&self) -> u64 {
        self.changes_sent
    }
}
