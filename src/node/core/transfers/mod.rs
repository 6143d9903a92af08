//! What a leader sends to a member that needs a snapshot. [`Transfers`] decides that from the members' [`MemberTableReport`]s,
//! without a clock or a socket, and returns each [`Transfer`] for a job to send.
//!
//! | leader      | member                                              | is sent                                                      |
//! |-------------|-----------------------------------------------------|--------------------------------------------------------------|
//! | in memory   | any                                                 | the snapshot file                                            |
//! | with tables | with tables that reach the leader's horizon         | a [stream](OutgoingSnapshotStream) of the changes since then |
//! | with tables | with older tables, or too little memory for the map | a stream of the whole map                                    |
//! | with tables | with memory for the map, or of an earlier release   | a temporary snapshot file with all pairs                     |
//!
//! Until a member has caught up, the leader keeps what its next round needs: tombstones after a stream, and log after a file. If
//! that log outgrows the leader's disk or memory all the same, the member is sent a stream, and moves to tables.

mod repairs;
pub mod stream;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use raftmap_storage::table::{MergedTableView, Table};
use raftmap_storage::types::{Index, NodeId, SnapshotId};

pub use self::repairs::RepairStep;
use self::repairs::Repairs;
use self::stream::OutgoingSnapshotStream;
use crate::node::core::backoff::Backoff;
use crate::raft::Incarnation;
use crate::raft::membership::configuration::Configuration;
use crate::wire::table_report::MemberTableReport;

/// Ticks for which an interrupted stream is kept without any progress. It holds the space of replaced tables.
const RESUME_TIMEOUT_TICKS: u32 = 6_000;
/// Ticks for which the next transfer waits until a member has reported the stream that it was sent.
const REPORT_TIMEOUT_TICKS: u32 = 500;
/// A leader keeps what a member's next round needs for this long after the last one. It may first have to merge its tables.
const NEXT_ROUND_TIMEOUT_TICKS: u32 = 60_000;

/// A leader's snapshot transfers, and the reports that members exchange for them.
#[derive(Debug, Default)]
pub struct Transfers {
    /// The latest report that this node has sent.
    own_report: MemberTableReport,
    /// The latest report of each connected member.
    reports: BTreeMap<NodeId, MemberTableReport>,
    /// The members whose first report on their connection is on its way. A transfer waits for it once.
    unreported: BTreeSet<NodeId>,
    /// The members that wait for a new snapshot, from which an empty log can start.
    waiting: Vec<Incarnation>,
    /// The members to which a snapshot is on its way, and whether each awaited repair when that began.
    sending: BTreeMap<Incarnation, bool>,
    /// The streams that are being sent, or were interrupted.
    streams: BTreeMap<NodeId, Stream>,
    /// The snapshot index of the stream that each member has just received, and the ticks since. Its report may come later than
    /// the request for the next snapshot, which would then repeat the whole stream.
    delivered: BTreeMap<NodeId, (Index, u32)>,
    /// The members that were sent a snapshot, and are still behind the leader's latest one.
    /// Each has the ticks since.
    catching_up: BTreeMap<NodeId, (TransferForm, u32)>,
    /// The members to which a file could not be sent on their current connection.
    failed_files: BTreeMap<NodeId, Backoff>,
    repairs: Repairs,
    whole_maps_sent: u64,
    changes_sent: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TransferForm {
    File,
    Stream,
}

/// One run of a member. A restart loses what has arrived of a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Recipient {
    /// The member.
    pub peer: Incarnation,
    /// How often it has started.
    pub boot_count: u64,
}

/// The tables beneath a snapshot.
#[derive(Debug)]
pub struct TableSource {
    /// Those that it needs, oldest first.
    pub tables: Vec<Table>,
    /// Their live bytes. `None`: the snapshot's file has the pairs too.
    pub live_bytes: Option<u64>,
}

/// A snapshot for a job to send.
#[derive(Debug)]
pub struct Transfer {
    /// The file.
    pub snapshot: SnapshotId,
    /// The configuration at that point.
    pub configuration: Arc<Configuration>,
    /// The tables that it may need, unless it is streamed.
    pub tables: Vec<Table>,
    /// What is sent with the file. `None`: one file with all pairs is sent.
    pub stream: Option<Arc<OutgoingSnapshotStream>>,
}

#[derive(Debug)]
struct Stream {
    to: Recipient,
    /// The member's base when the stream began.
    base: u64,
    snapshot: SnapshotId,
    configuration: Arc<Configuration>,
    outgoing: Arc<OutgoingSnapshotStream>,
    is_being_sent: bool,
    /// How far its attempts have come.
    furthest_offset: u64,
    /// The ticks since one has come further.
    stalled_ticks: u32,
}

impl Stream {
    /// Whether the member's tables still end where this stream began, as far as its `report` tells.
    fn continues(&self, report: Option<&MemberTableReport>) -> bool {
        report.is_none_or(|report| report.base == self.base)
    }
}

impl Transfers {
    /// Lets one tick pass.
    pub fn tick(&mut self) {
        self.streams.retain(|peer, stream| {
            stream.stalled_ticks = stream.stalled_ticks.saturating_add(1);
            let may_resume =
                stream.stalled_ticks < RESUME_TIMEOUT_TICKS && stream.continues(self.reports.get(peer));
            stream.is_being_sent || may_resume
        });
        self.catching_up.retain(|_, (_, ticks)| {
            *ticks += 1;
            *ticks < NEXT_ROUND_TIMEOUT_TICKS
        });
        self.delivered.retain(|_, (_, ticks)| {
            *ticks += 1;
            *ticks < REPORT_TIMEOUT_TICKS
        });
        for failures in self.failed_files.values_mut() {
            failures.tick();
        }
    }

    /// Sets this node's report. Returns whether it has changed, so that the connected members must be told.
    pub fn set_own_report(&mut self, report: MemberTableReport) -> bool {
        std::mem::replace(&mut self.own_report, report) != report
    }

    /// A connection to `peer` has begun or ended. A new one may be to another data directory.
    pub fn on_connection_changed(&mut self, peer: NodeId, expects_report: bool) {
        self.reports.remove(&peer);
        self.delivered.remove(&peer);
        self.catching_up.remove(&peer);
        self.failed_files.remove(&peer);
        if expects_report {
            self.unreported.insert(peer);
        } else {
            self.unreported.remove(&peer);
        }
    }

    /// A connected member has sent its report.
    pub fn on_report(&mut self, peer: NodeId, report: MemberTableReport) {
        self.delivered.retain(|id, (index, _)| *id != peer || report.base < index.0);
        self.reports.insert(peer, report);
        self.unreported.remove(&peer);
    }

    /// The latest report of each connected member that has sent one.
    pub fn reports(&self) -> &BTreeMap<NodeId, MemberTableReport> {
        &self.reports
    }

    fn report_of(&self, peer: NodeId) -> MemberTableReport {
        self.reports.get(&peer).copied().unwrap_or_default()
    }

    /// Whether every member can keep a map of this size in memory.
    pub fn fits_all_memories(&self, map_bytes: u64) -> bool {
        self.reports.values().all(|report| report.map_bytes.is_none_or(|most| map_bytes <= most))
    }

    /// Has `peer` wait for the next snapshot.
    pub fn wait_for_snapshot(&mut self, peer: Incarnation) {
        self.waiting.push(peer);
    }

    /// Whether a member waits for the next snapshot.
    pub fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Those members.
    pub fn take_waiting(&mut self) -> Vec<Incarnation> {
        std::mem::take(&mut self.waiting)
    }

    /// Whether a stream is under way, or another may have to follow one. One that its member refuses at once is not under way.
    pub fn is_streaming(&self) -> bool {
        self.streams.values().any(|stream| stream.is_being_sent || stream.furthest_offset > 0)
            || self.catching_up.values().any(|(form, _)| *form == TransferForm::Stream)
    }

    /// Whether a file with all pairs is under way, or its member needs the log after it.
    pub fn is_sending_file(&self) -> bool {
        self.sending.keys().any(|peer| !self.streams.contains_key(&peer.id))
            || self.catching_up.values().any(|(form, _)| *form == TransferForm::File)
    }

    /// Forgets the transfers of the members that have caught up.
    pub fn retain_catching_up(&mut self, is_behind: impl Fn(NodeId) -> bool) {
        self.catching_up.retain(|peer, _| is_behind(*peer));
    }

    /// Frees the tables of the streams that wait to be resumed.
    pub fn drop_interrupted_streams(&mut self) {
        self.streams.retain(|_, stream| stream.is_being_sent);
    }

    /// The file of this snapshot cannot be read.
    pub fn drop_streams_of(&mut self, snapshot: SnapshotId) {
        self.streams.retain(|_, stream| stream.snapshot != snapshot);
    }

    /// This node no longer leads, or a stream may have a damaged table.
    pub fn drop_streams(&mut self) {
        self.streams.clear();
    }

    /// The stream that was interrupted, if the member can still have its beginning.
    pub fn resume(&mut self, to: Recipient) -> Option<Transfer> {
        let stream = self.streams.remove(&to.peer.id)?;
        (stream.to == to && stream.continues(self.reports.get(&to.peer.id))).then(|| self.send_stream(stream))
    }

    /// A transfer of the latest snapshot; `source` is `None` for a map in memory. Returns `None` while a report of the member is
    /// on its way, which may make the transfer smaller, and during the pause after a file that the member has not taken.
    pub fn begin(
        &mut self,
        to: Recipient,
        snapshot: SnapshotId,
        configuration: Arc<Configuration>,
        source: Option<TableSource>,
    ) -> Option<Transfer> {
        let id = to.peer.id;
        if source.is_some() && self.unreported.remove(&id) || self.awaits_report_of_delivery(id) {
            return None;
        }
        let TableSource { tables, live_bytes } =
            source.unwrap_or(TableSource { tables: Vec::new(), live_bytes: None });
        let MemberTableReport { base, map_bytes, .. } = self.report_of(id);
        // The log has not lasted through a file, and would not through the next. Changes can follow only a stream.
        let has_missed_log = matches!(self.catching_up.get(&id), Some((TransferForm::File, _)));
        let is_streamed = configuration.cluster_version.allows_tables()
            && live_bytes.zip(map_bytes).is_some_and(|(live, most)| live >= most || has_missed_log);
        // A member may have a later snapshot than the leader knows of. It then ignores this one, which must still be valid.
        let after = base.min(snapshot.position.index.0.saturating_sub(1));
        if is_streamed && let Some(changes) = MergedTableView::changes_since(&tables, after) {
            return Some(self.send_stream(Stream {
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

        // Each attempt writes the whole map from the tables to a file, also for a member that has no space for that file.
        if live_bytes.is_some() && self.failed_files.get(&id).is_some_and(|failures| failures.is_pausing()) {
            return None;
        }
        self.mark_sending(to.peer);
        Some(Transfer { snapshot, configuration, tables, stream: None })
    }

    fn awaits_report_of_delivery(&self, peer: NodeId) -> bool {
        let MemberTableReport { base, damaged_at, .. } = self.report_of(peer);
        self.delivered.get(&peer).is_some_and(|(index, _)| damaged_at.unwrap_or(base) < index.0)
    }

    fn send_stream(&mut self, stream: Stream) -> Transfer {
        let peer = stream.to.peer;
        let transfer = Transfer {
            snapshot: stream.snapshot,
            configuration: stream.configuration.clone(),
            tables: Vec::new(),
            stream: Some(stream.outgoing.clone()),
        };
        self.streams.insert(peer.id, Stream { is_being_sent: true, ..stream });
        self.mark_sending(peer);
        transfer
    }

    fn mark_sending(&mut self, peer: Incarnation) {
        self.sending.insert(peer, self.is_damaged(peer.id));
    }

    /// A transfer has ended, with the snapshot that `peer` has received.
    pub fn on_sent(&mut self, peer: Incarnation, result: Result<SnapshotId, ()>) {
        self.sending.remove(&peer);
        match (result, self.streams.remove(&peer.id)) {
            (Ok(snapshot), Some(stream)) => {
                self.delivered.insert(peer.id, (snapshot.position.index, 0));
                self.catching_up.insert(peer.id, (TransferForm::Stream, 0));
                match stream.outgoing.base_index() {
                    0 => self.whole_maps_sent += 1,
                    _ => self.changes_sent += 1,
                }
            }
            (Ok(_), None) => {
                self.catching_up.insert(peer.id, (TransferForm::File, 0));
                self.failed_files.remove(&peer.id);
                self.whole_maps_sent += 1;
            }
            // One that was not even opened has nothing to resume.
            (Err(()), Some(mut stream)) if stream.outgoing.length().is_some() => {
                stream.is_being_sent = false;
                let offset = stream.outgoing.furthest_offset();
                if offset > stream.furthest_offset {
                    stream.furthest_offset = offset;
                    stream.stalled_ticks = 0;
                }
                self.streams.insert(peer.id, stream);
            }
            (Err(()), Some(_)) => {}
            (Err(()), None) => self.failed_files.entry(peer.id).or_default().begin_pause(),
        }
    }

    /// The whole maps that members have received from this run.
    pub fn whole_maps_sent(&self) -> u64 {
        self.whole_maps_sent
    }

    /// The transfers of changes alone that they have received.
    pub fn changes_sent(&self) -> u64 {
        self.changes_sent
    }
}
