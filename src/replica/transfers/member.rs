//! What [`Transfers`](super::Transfers) knows of one other member: the member's latest report of its tables, the
//! snapshot that is being sent to it, and how the previous transfer ended.
//!
//! A snapshot travels as one *file* with all pairs, or as a *stream* of records that are read from the leader's tables.
//! A member's *base* is the log index up to which it has tables. A stream needs to carry only the changes after the
//! base.
//!
//! A transfer leaves the member's record in one of these states:
//!
//! - An *interrupted* stream is kept for up to a minute without progress, so that the next attempt can resume it.
//! - A *delivered* stream holds up the next transfer until the member reports its new base, for up to five seconds.
//! - After any successful transfer the member *catches up*. For up to ten minutes, the leader keeps what the member
//!   needs next.
//! - After a failed file, or a stream that a full member keeps refusing, the next attempt waits for a pause.

use std::collections::BTreeMap;
use std::sync::Arc;

use raftmap_storage::types::{Index, SnapshotId};

use super::repairs::RepairAttempts;
use super::stream::OutgoingSnapshotStream;
use super::{Recipient, Transfer};
use crate::raft::Incarnation;
use crate::raft::membership::configuration::Configuration;
use crate::replica::backoff::Backoff;
use crate::wire::table_report::MemberTableReport;

/// The ticks for which an interrupted stream is kept while it makes no progress: one minute. A stream keeps its tables
/// open, so their disk space cannot be freed even after a merge has replaced them.
const RESUME_TIMEOUT_TICKS: u32 = 6_000;

/// The ticks without progress after which a member that is low on space counts as refusing its stream: five seconds.
/// Until then it may be merging or dropping its tables to make space.
const REFUSAL_TICKS: u32 = 500;

/// The most ticks for which a transfer waits for a member's report, after a connection has begun or a stream has
/// arrived: five seconds.
pub(super) const REPORT_TIMEOUT_TICKS: u32 = 500;

/// The most ticks after a transfer for which the leader keeps the tombstones or the log that the member needs next: ten
/// minutes. The member may have to merge its tables before it can take more.
const CATCH_UP_TIMEOUT_TICKS: u32 = 60_000;

/// The state of the transfers to one member.
#[derive(Debug, Default)]
pub(super) struct MemberRecord {
    /// The state that is forgotten whenever a connection to the member begins or ends.
    pub(super) connection: ConnectionState,
    /// The transfers that a job is sending. A job may outlast the member's data directory, so each
    /// [incarnation](crate::replica::membership::peers) has its own entry.
    pub(super) sending: BTreeMap<Incarnation, TransferPurpose>,
    /// The stream that is being sent, or that was interrupted and may be resumed.
    pub(super) stream: Option<Stream>,
    /// The attempts to repair the member, if it has reported damage.
    pub(super) repair: Option<RepairAttempts>,
}

/// What is known of a member on its current connection. The default describes a member that is not connected.
#[derive(Debug, Default)]
pub(super) struct ConnectionState {
    /// Whether the member is connected.
    is_open: bool,
    /// The member's latest report, if it has sent any.
    pub(super) report: Option<MemberTableReport>,
    /// The ticks for which transfers still wait for the member's first report.
    first_report_ticks_left: u32,
    /// The stream that the member has received, but has not yet confirmed in a report.
    delivery: Option<Delivery>,
    /// Set while the member has received a snapshot, but is still behind the leader's latest snapshot.
    pub(super) catch_up: Option<CatchUp>,
    /// The pause after a file that has failed, or a stream that the member has no space for.
    pub(super) backoff: Backoff,
}

/// A stream that has arrived completely.
#[derive(Clone, Copy, Debug)]
struct Delivery {
    /// The last log index that the stream's snapshot covers.
    index: Index,
    /// The ticks since the stream arrived.
    elapsed_ticks: u32,
}

/// The time after a transfer, in which the member still needs what was written during that transfer.
#[derive(Clone, Copy, Debug)]
pub(super) struct CatchUp {
    /// The form in which the snapshot was sent.
    form: TransferForm,
    /// The ticks since the transfer ended.
    elapsed_ticks: u32,
}

/// The form in which a snapshot is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TransferForm {
    /// One file with all pairs.
    File,
    /// A stream of records from the leader's tables.
    Stream,
}

/// The reason for which a snapshot is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TransferPurpose {
    /// The member needs log entries that the leader has compacted.
    CatchUp,
    /// The member awaited repair when the transfer began.
    Repair,
}

/// A snapshot that is streamed from tables. It is kept after a failed attempt, so that the next attempt can resume.
#[derive(Debug)]
pub(super) struct Stream {
    /// The member that holds the part of the stream that has arrived. It loses that part if it restarts.
    pub(super) to: Recipient,
    /// The member's base when the stream began.
    pub(super) base: u64,
    /// The snapshot that the stream carries.
    pub(super) snapshot: SnapshotId,
    /// The cluster's configuration at the snapshot's index.
    pub(super) configuration: Arc<Configuration>,
    /// The state that is shared with the sending job.
    pub(super) outgoing: Arc<OutgoingSnapshotStream>,
    /// Whether a job is sending the stream. If not, the stream waits to be resumed.
    pub(super) is_being_sent: bool,
    /// The furthest byte offset that a failed attempt has reached.
    pub(super) furthest_offset: u64,
    /// The ticks since the stream began, or since `furthest_offset` last grew.
    pub(super) stalled_ticks: u32,
}

impl Stream {
    /// Returns whether the member's base is still the base for which this stream was made. Without a `report`, the base
    /// is assumed to be unchanged.
    pub(super) fn matches_base(&self, report: Option<MemberTableReport>) -> bool {
        report.is_none_or(|report| report.base == self.base)
    }
}

impl MemberRecord {
    /// Advances the member's timers by one tick, and forgets whatever has timed out.
    pub(super) fn tick(&mut self) {
        if let Some(stream) = &mut self.stream {
            stream.stalled_ticks = stream.stalled_ticks.saturating_add(1);

            let may_resume =
                stream.stalled_ticks < RESUME_TIMEOUT_TICKS && stream.matches_base(self.connection.report);
            if !stream.is_being_sent && !may_resume {
                if stream.stalled_ticks < RESUME_TIMEOUT_TICKS {
                    sometimes!("an interrupted stream was dropped because its member had gone on");
                }
                self.stream = None;
            }
        }

        self.connection.tick();
    }

    /// Returns whether the record holds no information, so that it can be removed.
    pub(super) fn is_empty(&self) -> bool {
        self.connection.is_empty()
            && self.sending.is_empty()
            && self.stream.is_none()
            && self.repair.is_none()
    }

    /// Returns whether the member is receiving a stream, or is catching up after a stream. A stream that the member has
    /// refused at its first byte does not count.
    pub(super) fn is_streaming(&self) -> bool {
        let is_under_way = match &self.stream {
            Some(stream) => stream.is_being_sent || stream.furthest_offset > 0,
            None => false,
        };
        is_under_way || self.connection.is_catching_up_after(TransferForm::Stream)
    }

    /// Returns whether the member is receiving a file, or is catching up after a file.
    pub(super) fn is_sending_file(&self) -> bool {
        let is_under_way = !self.sending.is_empty() && self.stream.is_none();
        is_under_way || self.connection.is_catching_up_after(TransferForm::File)
    }

    /// Records that a job begins to send a snapshot to `peer`, an incarnation of this member.
    pub(super) fn mark_sending(&mut self, peer: Incarnation) {
        let purpose = match self.connection.damaged_at() {
            Some(_) => TransferPurpose::Repair,
            None => TransferPurpose::CatchUp,
        };
        self.sending.insert(peer, purpose);
    }

    /// Records that `stream` is being sent, and returns the transfer for the sending job.
    pub(super) fn send_stream(&mut self, stream: Stream) -> Transfer {
        let transfer = Transfer {
            snapshot: stream.snapshot,
            configuration: stream.configuration.clone(),
            tables: Vec::new(),
            stream: Some(stream.outgoing.clone()),
        };

        self.mark_sending(stream.to.peer);
        self.stream = Some(Stream { is_being_sent: true, ..stream });
        transfer
    }

    /// Keeps `stream` after a failed attempt, so that the next attempt can resume it. A stream that the member keeps
    /// refusing is dropped with its tables, and a pause begins.
    pub(super) fn on_stream_interrupted(&mut self, mut stream: Stream) {
        // A stream that the job could not even open has nothing to resume.
        if stream.outgoing.length().is_none() {
            return;
        }

        let offset = stream.outgoing.furthest_offset();
        if offset > stream.furthest_offset {
            stream.furthest_offset = offset;
            stream.stalled_ticks = 0;
        }

        let is_low = self.connection.report.is_some_and(|report| report.is_low_on_space);
        if is_low && (stream.stalled_ticks >= REFUSAL_TICKS || self.connection.backoff.has_attempts()) {
            sometimes!("a stream paused because its member had no space");
            return self.connection.backoff.begin_pause();
        }

        stream.is_being_sent = false;
        self.stream = Some(stream);
    }
}

impl ConnectionState {
    /// Returns the state of a connection that has just begun.
    pub(super) fn opened(expects_report: bool) -> Self {
        let first_report_ticks_left = if expects_report { REPORT_TIMEOUT_TICKS } else { 0 };
        Self { is_open: true, first_report_ticks_left, ..Self::default() }
    }

    fn tick(&mut self) {
        self.first_report_ticks_left = self.first_report_ticks_left.saturating_sub(1);

        if let Some(catch_up) = &mut self.catch_up {
            catch_up.elapsed_ticks += 1;
            if catch_up.elapsed_ticks >= CATCH_UP_TIMEOUT_TICKS {
                self.catch_up = None;
            }
        }

        if let Some(delivery) = &mut self.delivery {
            delivery.elapsed_ticks += 1;
            if delivery.elapsed_ticks >= REPORT_TIMEOUT_TICKS {
                self.delivery = None;
            }
        }

        self.backoff.tick();
    }

    fn is_empty(&self) -> bool {
        !self.is_open
            && self.report.is_none()
            && self.delivery.is_none()
            && self.catch_up.is_none()
            && !self.backoff.has_attempts()
    }

    /// Records the member's report. A base that reaches the delivered stream confirms that stream.
    pub(super) fn on_report(&mut self, report: MemberTableReport) {
        self.delivery.take_if(|delivery| report.base >= delivery.index.0);
        // The member has got space, or asks for another snapshot.
        if self
            .report
            .is_some_and(|old| old.base != report.base || (old.is_low_on_space && !report.is_low_on_space))
        {
            self.backoff = Backoff::default();
        }
        self.report = Some(report);
        self.first_report_ticks_left = 0;
    }

    /// Records that the member has received a stream of the snapshot at `index`.
    pub(super) fn on_stream_delivered(&mut self, index: Index) {
        self.delivery = Some(Delivery { index, elapsed_ticks: 0 });
        self.catch_up = Some(CatchUp { form: TransferForm::Stream, elapsed_ticks: 0 });
        self.backoff = Backoff::default();
    }

    /// Records that the member has received a file with all pairs.
    pub(super) fn on_file_delivered(&mut self) {
        self.catch_up = Some(CatchUp { form: TransferForm::File, elapsed_ticks: 0 });
        self.backoff = Backoff::default();
    }

    /// Returns the applied index at which the member awaits repair, or `None` if it has reported no damage.
    pub(super) fn damaged_at(&self) -> Option<Index> {
        self.report?.damaged_at.map(Index)
    }

    /// Returns whether the member's first report is still expected, on this connection or on the next.
    pub(super) fn awaits_first_report(&self) -> bool {
        !self.is_open || self.first_report_ticks_left > 0
    }

    /// Returns whether the member has received a stream that its latest report does not reflect yet.
    pub(super) fn awaits_report_of_delivery(&self) -> bool {
        let Some(delivery) = self.delivery else { return false };

        // A member that awaits repair reports a base of 0, so its applied index shows how far it has come.
        let report = self.report.unwrap_or_default();
        report.damaged_at.unwrap_or(report.base) < delivery.index.0
    }

    /// Returns whether a map of `live_bytes` must be sent to this member as a stream, and not as a file.
    pub(super) fn needs_stream(&self, live_bytes: u64) -> bool {
        // A member that never moves to tables can load only a file.
        let Some(in_memory_bytes_max) = self.report.unwrap_or_default().map_bytes else { return false };

        // If the member needs another snapshot after a file, the leader's log did not last through that transfer, and
        // would not last through the next. After a stream, the member can be sent changes in place of the log.
        let has_missed_log = self.is_catching_up_after(TransferForm::File);
        live_bytes >= in_memory_bytes_max || has_missed_log
    }

    fn is_catching_up_after(&self, form: TransferForm) -> bool {
        self.catch_up.is_some_and(|catch_up| catch_up.form == form)
    }
}
