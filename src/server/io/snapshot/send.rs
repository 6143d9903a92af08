//! Sends a snapshot to a member, and reports the result to the replica.
//!
//! The replica has already chosen the snapshot and its form. One attempt then goes like this:
//!
//! 1. Open the *body*, the bytes to send. That is a snapshot file with all pairs, or a [stream](super::stream) of
//!    records from [tables](crate::replica::tables).
//! 2. Hand the transport an *offer*. It consists of the *announcement* (the snapshot file's id, the members and this
//!    leader's term), and says whether the body is a file or a stream. The transport reads the body piece by piece,
//!    from the offset that the member asks for.
//! 3. Report `SnapshotSent` to the replica, with success or failure. After a failure, the replica starts a new attempt
//!    later.
//!
//! An attempt may also find that this node's own snapshot file or tables are damaged. It reports that too, because
//! every retry would otherwise fail in the same way.
//!
//! # Errors
//!
//! The transport takes errors as text, which `chain` makes from an error and all its causes. On the way to that text, a
//! read error passes through `report_read_failure` or `report_if_snapshot_damaged`. Both also send the replica a
//! message if they find damage.

use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use raftmap_net::{PeerTransport, SnapshotBody, SnapshotReport};
use raftmap_process::runtime::spawn_pooled;
use raftmap_storage::fs::Fs;
use raftmap_storage::snapshot::{SnapshotError, SnapshotFileReader, verify};
use raftmap_storage::table::Table;

use super::load::SnapshotLoadError;
use super::stream::StreamSendError;
use super::tables::snapshot_with_all_pairs;
use crate::raft::Incarnation;
use crate::raft::membership::configuration::WILDCARD_DISK_ID;
use crate::replica::machine::ReplicaInput;
use crate::replica::stop::chain;
use crate::replica::tables::jobs::{TableJobContext, input_for_read_error};
use crate::replica::transfers::stream::OutgoingSnapshotStream;
use crate::server::io::inbox::InboxLane;
use crate::server::io::node_state::SharedNodeState;
use crate::server::io::table_threads::TableThreads;
use crate::wire::peer::{SnapshotAnnouncement, SnapshotTransferOffer};

/// One attempt to send a snapshot.
pub(crate) struct SnapshotSendAttempt<F: Fs> {
    pub(crate) fs: F,
    /// The data directory, which holds the snapshot file.
    pub(crate) dir: PathBuf,
    pub(crate) shared: Arc<SharedNodeState>,
    /// Tells whether the node is stopping, so that a long read can give up.
    pub(crate) threads: TableThreads,
    /// The receiving member: its node id, and the disk id of its data directory.
    pub(crate) peer: Incarnation,
    /// Describes this node's own snapshot file.
    pub(crate) announcement: SnapshotAnnouncement,
}

/// The bytes of a transfer, which are read as they are sent. Each variant holds the attempt, to which it reports a
/// failed read.
enum OutgoingSnapshotBody<F: Fs> {
    /// A snapshot file with all pairs.
    File(Arc<SnapshotSendAttempt<F>>, Box<SnapshotFileReader>),
    /// A stream, and its length in bytes.
    Stream(Arc<SnapshotSendAttempt<F>>, Arc<OutgoingSnapshotStream>, u64),
}

impl<F: Fs> SnapshotBody for OutgoingSnapshotBody<F> {
    fn length(&self) -> u64 {
        match self {
            Self::File(_, reader) => reader.id().length,
            Self::Stream(_, _, length) => *length,
        }
    }

    fn read(&self, offset: u64, length: usize) -> Result<Bytes, String> {
        match self {
            Self::File(attempt, reader) => reader
                .read_checked(offset, length)
                .map_err(|error| attempt.report_if_snapshot_damaged(&error)),
            Self::Stream(attempt, stream, _) => stream
                .read(offset, length, || attempt.threads.is_cancelled())
                .map_err(|error| attempt.report_read_failure(&error)),
        }
    }
}

impl<F: Fs> SnapshotSendAttempt<F> {
    /// Starts the transfer, whose result goes to the replica's inbox. Sends `stream` if there is one, and otherwise a
    /// file, which is built from `tables` if necessary.
    ///
    /// This reads from the disk, so call it only where blocking is allowed.
    pub(crate) fn start(
        self,
        peers: &PeerTransport,
        tables: Vec<Table>,
        stream: Option<Arc<OutgoingSnapshotStream>>,
    ) {
        let attempt = Arc::new(self);

        // If the transfer does not begin, the transport reports nothing.
        let begun = attempt.open_body(tables, stream).and_then(|(offer, body)| {
            let is_file = matches!(body, OutgoingSnapshotBody::File(..));
            let reporter = attempt.clone();
            let on_report =
                Box::new(move |report: SnapshotReport| reporter.on_transport_report(report, is_file));

            let offer = offer.encode().map_err(|error| chain(&error))?;
            peers
                .send_streamed_snapshot(attempt.peer.id.0, offer, Arc::new(body), on_report)
                .map_err(|error| chain(&error))
        });
        if begun.is_err() {
            attempt.report_result(begun);
        }
    }

    /// Passes the end of the transfer on to the replica.
    ///
    /// `is_file` is whether the body is a file, which it may be even if a stream was planned.
    fn on_transport_report(self: &Arc<Self>, report: SnapshotReport, is_file: bool) {
        match report {
            SnapshotReport::Progress { .. } => {}
            // Only the receiver checks the digest of the whole file, so a refusal may mean that this node's file is
            // corrupt.
            SnapshotReport::Ended(Err(refused @ raftmap_net::SnapshotSendError::Refused(_))) if is_file => {
                let attempt = self.clone();
                spawn_pooled(move || {
                    let why = match verify(&attempt.fs, &attempt.dir, &attempt.announcement.snapshot) {
                        Ok(_) => chain(&refused),
                        Err(error) => attempt.report_if_snapshot_damaged(&error),
                    };
                    attempt.report_result(Err(why));
                });
            }
            SnapshotReport::Ended(result) => self.report_result(result.map_err(|error| chain(&error))),
        }
    }

    /// Opens the bytes to send, and returns them with the offer that describes them.
    ///
    /// | `stream`       | this node's snapshot file | body                                 |
    /// |----------------|---------------------------|--------------------------------------|
    /// | already open   | not read again            | the stream                           |
    /// | not open yet   | has no pairs              | the stream, which is opened here     |
    /// | not open yet   | has all pairs             | that file                            |
    /// | `None`         | has all pairs             | that file                            |
    /// | `None`         | has no pairs              | a temporary file built from `tables` |
    fn open_body(
        self: &Arc<Self>,
        tables: Vec<Table>,
        stream: Option<Arc<OutgoingSnapshotStream>>,
    ) -> Result<(SnapshotTransferOffer, OutgoingSnapshotBody<F>), String> {
        let Self { fs, dir, shared, threads, peer, announcement } = &**self;
        // A node that is connected with another data directory is not a member yet. If it got a log, it would be
        // mistaken for a former member. A static configuration records no disk ids, and has a wildcard that matches
        // any directory.
        if peer.disk != WILDCARD_DISK_ID
            && shared.connected_peer(peer.id).map(|connected| connected.disk) != Some(peer.disk)
        {
            return Err("the peer is not connected with the expected disk id".into());
        }

        // An earlier attempt may already have opened the stream.
        if let Some(stream) = &stream
            && let Some(length) = stream.length()
        {
            return Ok(self.stream_body(stream.clone(), length));
        }

        let own_file = SnapshotFileReader::open_verified(fs, dir, &announcement.snapshot)
            .map_err(|error| self.report_if_snapshot_damaged(&error))?;

        // If this node's file has all pairs, that file is sent even if a stream was planned.
        let usable_stream = if OutgoingSnapshotStream::lacks_pairs(&own_file) { stream } else { None };
        let opened = match usable_stream {
            Some(stream) => stream
                .open(own_file, || threads.is_cancelled())
                .map(|length| self.stream_body(stream, length)),
            None => self.open_file_body(own_file, tables),
        };
        opened.map_err(|error| self.report_read_failure(&error))
    }

    /// Returns the offer and the body for an open stream of `length` bytes.
    fn stream_body(
        self: &Arc<Self>,
        stream: Arc<OutgoingSnapshotStream>,
        length: u64,
    ) -> (SnapshotTransferOffer, OutgoingSnapshotBody<F>) {
        let offer = SnapshotTransferOffer {
            announcement: self.announcement.clone(),
            changes_after: Some(stream.base_index()),
        };
        (offer, OutgoingSnapshotBody::Stream(self.clone(), stream, length))
    }

    /// Returns the offer and the body for a file with all pairs: `own_file`, or a temporary file built from `tables`.
    fn open_file_body(
        self: &Arc<Self>,
        own_file: SnapshotFileReader,
        tables: Vec<Table>,
    ) -> Result<(SnapshotTransferOffer, OutgoingSnapshotBody<F>), StreamSendError> {
        let Self { fs, dir, threads, announcement, .. } = &**self;
        let file = snapshot_with_all_pairs(fs, dir, own_file, tables, || threads.is_cancelled())?;
        let Some(file) = file else { return Err(StreamSendError::Cancelled) };

        // A temporary file has another id than this node's own file.
        let announcement = SnapshotAnnouncement { snapshot: *file.id(), ..announcement.clone() };
        let offer = SnapshotTransferOffer { announcement, changes_after: None };
        Ok((offer, OutgoingSnapshotBody::File(self.clone(), Box::new(file))))
    }

    /// Tells the replica whether the snapshot was delivered.
    fn report_result(&self, result: Result<(), String>) {
        if let Err(error) = &result {
            tracing::info!(
                peer = %self.peer.id,
                error,
                "a snapshot was not delivered; trying again later"
            );
        }

        let result = result.map(|()| self.announcement.snapshot).map_err(|_| ());
        self.tell_replica(ReplicaInput::SnapshotSent { peer: self.peer, result });
    }

    fn tell_replica(&self, input: ReplicaInput) {
        let _stopping = self.shared.inbox.push(InboxLane::Internal, input);
    }

    /// Handles a failure to read the tables or the snapshot file: tells the replica of damage or of a failed disk.
    /// Returns the error's text.
    fn report_read_failure(&self, error: &StreamSendError) -> String {
        match error {
            // The snapshot file is damaged.
            StreamSendError::Load(SnapshotLoadError::File(error)) if is_snapshot_file_damage(error) => {
                return self.report_if_snapshot_damaged(error);
            }
            // Any other failed read, such as of a damaged table or a failing disk.
            StreamSendError::Load(SnapshotLoadError::File(error)) => {
                if let Some(input) = input_for_read_error(error) {
                    self.tell_replica(input);
                }
            }
            // The replica cannot act on the remaining errors.
            StreamSendError::Load(_) | StreamSendError::Cancelled | StreamSendError::Miscounted => {}
        }
        chain(error)
    }

    /// Tells the replica if this node's snapshot file is damaged or missing, so that it writes another. Returns the
    /// error's text.
    fn report_if_snapshot_damaged(&self, error: &SnapshotError) -> String {
        let is_damaged = matches!(error, SnapshotError::Damaged { .. } | SnapshotError::Unreadable { .. });
        if is_damaged {
            tracing::error!(
                error = chain(error),
                "the snapshot of this node is damaged; it writes another one"
            );
        }

        if is_damaged || matches!(error, SnapshotError::Missing { .. }) {
            self.tell_replica(ReplicaInput::SnapshotDamaged(self.announcement.snapshot));
        }

        chain(error)
    }
}

/// Returns whether `error` means that a snapshot file is damaged, as opposed to a table. A snapshot file can simply be
/// written again.
fn is_snapshot_file_damage(error: &SnapshotError) -> bool {
    let (SnapshotError::Damaged { path, .. } | SnapshotError::Unreadable { path, .. }) = error else {
        return false;
    };
    path.file_name().and_then(|name| raftmap_storage::snapshot::parse_file_name(name.to_str()?)).is_some()
}
