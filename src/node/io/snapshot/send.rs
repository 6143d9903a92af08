//! Sends a snapshot to a member, as one file or as a [stream](super::stream), and reports the result to the inbox.

use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use raftmap_net::{PeerTransport, SnapshotBody, SnapshotReport};
use raftmap_process::runtime::spawn_blocking;
use raftmap_storage::fs::Fs;
use raftmap_storage::snapshot::{SnapshotError, SnapshotFileReader, verify};
use raftmap_storage::table::Table;

use super::load::SnapshotLoadError;
use super::stream::StreamSendError;
use super::tables::snapshot_with_all_pairs;
use crate::node::core::replica::ReplicaInput;
use crate::node::core::stop::chain;
use crate::node::core::tables::jobs::{TableJobContext, input_for_read_error};
use crate::node::core::transfers::stream::OutgoingSnapshotStream;
use crate::node::io::inbox::InboxLane;
use crate::node::io::node_state::SharedNodeState;
use crate::node::io::table_threads::TableThreads;
use crate::raft::Incarnation;
use crate::raft::membership::configuration::WILDCARD_DISK_ID;
use crate::wire::peer::{SnapshotAnnouncement, SnapshotTransferOffer};

/// One attempt to send a snapshot.
pub(in crate::node) struct SnapshotSendAttempt<F: Fs> {
    pub(in crate::node) fs: F,
    pub(in crate::node) dir: PathBuf,
    pub(in crate::node) shared: Arc<SharedNodeState>,
    pub(in crate::node) threads: TableThreads,
    pub(in crate::node) peer: Incarnation,
    /// Of this node's own snapshot file.
    pub(in crate::node) announcement: SnapshotAnnouncement,
}

/// What is read as it is sent.
enum OutgoingSnapshotBody<F: Fs> {
    File(Arc<SnapshotSendAttempt<F>>, SnapshotFileReader),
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
            Self::File(sending, reader) => reader
                .read_checked(offset, length)
                .map_err(|error| sending.report_if_snapshot_damaged(&error)),
            Self::Stream(sending, stream, _) => stream
                .read(offset, length, || sending.threads.is_cancelled())
                .map_err(|error| sending.report_read_failure(&error)),
        }
    }
}

impl<F: Fs> SnapshotSendAttempt<F> {
    /// Starts the transfer. Reads from disk, so call it where blocking is allowed.
    pub(in crate::node) fn start(
        self,
        peers: &PeerTransport,
        tables: Vec<Table>,
        stream: Option<Arc<OutgoingSnapshotStream>>,
    ) {
        let this = Arc::new(self);
        let report = Box::new({
            let this = this.clone();
            let is_file = stream.is_none();
            move |report: SnapshotReport| match report {
                SnapshotReport::Progress { .. } => {}
                // Only the receiver has checked the digest, so our file may be the corrupt one.
                SnapshotReport::Ended(Err(refused @ raftmap_net::SnapshotSendError::Refused(_)))
                    if is_file =>
                {
                    let this = this.clone();
                    spawn_blocking(move || {
                        let verified = verify(&this.fs, &this.dir, &this.announcement.snapshot);
                        this.report_result(
                            verified
                                .map_err(|error| this.report_if_snapshot_damaged(&error))
                                .and(Err(chain(&refused))),
                        );
                    });
                }
                SnapshotReport::Ended(result) => this.report_result(result.map_err(|error| chain(&error))),
            }
        });
        let begun = this.open_body(tables, stream).and_then(|(offer, body)| {
            let offer = offer.encode().map_err(|error| chain(&error))?;
            peers
                .send_streamed_snapshot(this.peer.id.0, offer, Arc::new(body), report)
                .map_err(|error| chain(&error))
        });
        if begun.is_err() {
            this.report_result(begun);
        }
    }

    fn open_body(
        self: &Arc<Self>,
        tables: Vec<Table>,
        stream: Option<Arc<OutgoingSnapshotStream>>,
    ) -> Result<(SnapshotTransferOffer, OutgoingSnapshotBody<F>), String> {
        let Self { fs, dir, shared, threads, peer, announcement } = &**self;
        // Another incarnation of this node id is not a member yet. With a log it would be mistaken for a former member.
        if peer.disk != WILDCARD_DISK_ID
            && shared.connected_peer(peer.id).map(|connected| connected.disk) != Some(peer.disk)
        {
            return Err("the peer is not connected with the expected disk id".into());
        }
        let streamed = |stream: Arc<OutgoingSnapshotStream>, length| {
            let offer = SnapshotTransferOffer {
                announcement: announcement.clone(),
                changes_after: Some(stream.base_index()),
            };
            Ok((offer, OutgoingSnapshotBody::Stream(self.clone(), stream, length)))
        };
        if let Some((stream, length)) = stream.clone().zip(stream.as_ref().and_then(|it| it.length())) {
            return streamed(stream, length);
        }
        let own = SnapshotFileReader::open_verified(fs, dir, &announcement.snapshot)
            .map_err(|error| self.report_if_snapshot_damaged(&error))?;
        let stream = if OutgoingSnapshotStream::lacks_pairs(&own) { stream } else { None };
        let Some(stream) = stream else {
            let whole = snapshot_with_all_pairs((fs, dir), own, tables, || threads.is_cancelled());
            let whole = whole
                .map_err(StreamSendError::from)
                .and_then(|whole| whole.ok_or(StreamSendError::Cancelled));
            let whole = whole.map_err(|error| self.report_read_failure(&error))?;
            let announcement = SnapshotAnnouncement { snapshot: *whole.id(), ..announcement.clone() };
            return Ok((
                SnapshotTransferOffer { announcement, changes_after: None },
                OutgoingSnapshotBody::File(self.clone(), whole),
            ));
        };
        let length =
            stream.open(own, || threads.is_cancelled()).map_err(|error| self.report_read_failure(&error))?;
        streamed(stream, length)
    }

    fn report_result(&self, result: Result<(), String>) {
        if let Err(error) = &result {
            tracing::info!(peer = %self.peer.id, error, "a snapshot was not delivered; trying again later");
        }
        let result = result.map(|()| self.announcement.snapshot).map_err(|_| ());
        let _stopping = self
            .shared
            .inbox
            .push(InboxLane::Internal, ReplicaInput::SnapshotSent { peer: self.peer, result });
    }

    /// The tables or the snapshot file beside them could not be read. Returns the error's text.
    fn report_read_failure(&self, error: &StreamSendError) -> String {
        match error {
            StreamSendError::Load(SnapshotLoadError::File(error)) if is_snapshot_file_damage(error) => {
                return self.report_if_snapshot_damaged(error);
            }
            StreamSendError::Load(SnapshotLoadError::File(error)) => {
                let _stopping = input_for_read_error(error)
                    .map(|input| self.shared.inbox.push(InboxLane::Internal, input));
            }
            StreamSendError::Load(_) | StreamSendError::Cancelled | StreamSendError::Miscounted => {}
        }
        chain(error)
    }

    /// Reports a damaged or missing local snapshot to the replica, because every retry would fail alike. Returns the error's text.
    fn report_if_snapshot_damaged(&self, error: &SnapshotError) -> String {
        let is_damaged = matches!(error, SnapshotError::Damaged { .. } | SnapshotError::Unreadable { .. });
        if is_damaged {
            tracing::error!(
                error = chain(error),
                "the snapshot of this node is damaged; it writes another one"
            );
        }
        if is_damaged || matches!(error, SnapshotError::Missing { .. }) {
            let _stopping = self
                .shared
                .inbox
                .push(InboxLane::Internal, ReplicaInput::SnapshotDamaged(self.announcement.snapshot));
        }
        chain(error)
    }
}

/// Whether the error is damage of a snapshot file, which can be written again, and not of a table.
fn is_snapshot_file_damage(error: &SnapshotError) -> bool {
    let (SnapshotError::Damaged { path, .. } | SnapshotError::Unreadable { path, .. }) = error else {
        return false;
    };
    path.file_name().and_then(|name| raftmap_storage::snapshot::parse_file_name(name.to_str()?)).is_some()
}
