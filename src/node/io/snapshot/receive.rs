//! Incoming snapshots, independent of the transport: resuming an interrupted transfer, storing its bytes, and handling failures.

use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use raftmap_storage::DirGuard;
use raftmap_storage::fs::Fs;
use raftmap_storage::snapshot::{CHUNK, SnapshotError, SnapshotFileReader, SnapshotFileReceiver};
use raftmap_storage::table::TableDir;
use raftmap_storage::types::{Index, NodeId, SnapshotId};

use super::load::SnapshotMapBuilder;
use super::load::{self, SnapshotLoadError};
use super::stream::IncomingSnapshotStream;
use super::tables::{TableConverter, room_to_convert_snapshot, table_format_at};
use crate::kv::StateMachine;
use crate::node::core::effects::{ReceivedSnapshot, ReplicaInput};
use crate::node::core::stop::{StopReason, chain};
use crate::node::core::tables::budget::{DiskBudget, with_margin};
use crate::node::core::tables::intake::RefusedSnapshot;
use crate::node::io::cluster_name::ClusterName;
use crate::node::io::format;
use crate::node::io::node_state::lock;
use crate::raft::Version;
use crate::raft::membership::configuration::Configuration;
use crate::wire::peer::{SnapshotAnnouncement, SnapshotTransferOffer};

/// Maximum size of a snapshot that a leader may send.
const SNAPSHOT_BYTES_MAX: u64 = 1 << 40;

/// Receives a node's snapshots.
pub struct SnapshotReceiver<F: Fs> {
    fs: F,
    dir: PathBuf,
    cluster: ClusterName,
    guard: Option<DirGuard<F>>,
    /// Where the pairs of a snapshot go that has more than this many bytes.
    tables: Option<(Arc<TableDir<F>>, u64)>,
    /// An interrupted transfer. A new transfer of the same content resumes it.
    interrupted: Arc<Mutex<Option<Interrupted<F>>>>,
    progress: SnapshotProgressGauge,
}

type Interrupted<F> = (SnapshotTransferId, PartialSnapshotTransfer<F>);

/// What identifies the bytes of a transfer.
#[derive(Clone, Copy, PartialEq, Eq)]
struct SnapshotTransferId {
    snapshot: SnapshotId,
    changes_after: Option<u64>,
    length: u64,
}

impl SnapshotTransferId {
    fn is_whole(&self) -> bool {
        self.changes_after.is_none_or(|after| after == 0)
    }

    /// The bytes that are yet to be written once `offset` have arrived.
    fn bytes_left(&self, offset: u64) -> u64 {
        let left = self.length.saturating_sub(offset);
        if self.changes_after.is_some() { with_margin(left) } else { left }
    }
}

/// What has arrived of a transfer.
enum PartialSnapshotTransfer<F: Fs> {
    /// A snapshot file with all pairs, and its map so far.
    File(Box<SnapshotFileReceiver<F>>, Option<IncomingMap<F>>),
    Stream(Box<IncomingSnapshotStream<F>>),
}

impl<F: Fs> PartialSnapshotTransfer<F> {
    fn offset(&self) -> u64 {
        match self {
            Self::File(receiver, _) => receiver.offset(),
            Self::Stream(incoming) => incoming.offset(),
        }
    }
}

/// A shared view of the progress of an incoming snapshot.
#[derive(Clone, Debug, Default)]
pub struct SnapshotProgressGauge(Arc<Mutex<Option<SnapshotReceiveProgress>>>);

impl SnapshotProgressGauge {
    /// The progress of the current transfer, if there is one.
    pub fn read(&self) -> Option<SnapshotReceiveProgress> {
        *lock(&self.0)
    }
}

/// How much of a snapshot has been received.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SnapshotReceiveProgress {
    /// Bytes received.
    pub received_bytes: u64,
    /// Total bytes.
    pub total_bytes: u64,
}

/// Why a snapshot is refused.
#[derive(Debug)]
pub struct SnapshotReceiveError {
    /// The message for the sender.
    pub message: String,
    /// What the replica must learn: that the disk has failed, or has no room.
    pub input: Option<Box<ReplicaInput>>,
}

impl From<String> for SnapshotReceiveError {
    fn from(message: String) -> Self {
        Self { message, input: None }
    }
}

impl From<SnapshotError> for SnapshotReceiveError {
    fn from(error: SnapshotError) -> Self {
        let message = chain(&error);
        let input =
            error.is_final().then(|| ReplicaInput::Failed(StopReason::Storage(message.clone())).into());
        Self { message, input }
    }
}

impl From<SnapshotLoadError> for SnapshotReceiveError {
    fn from(error: SnapshotLoadError) -> Self {
        match error {
            SnapshotLoadError::File(error) => error.into(),
            error @ (SnapshotLoadError::Content(_)
            | SnapshotLoadError::Configuration(_)
            | SnapshotLoadError::Memory(_)
            | SnapshotLoadError::OtherCluster { .. }
            | SnapshotLoadError::OtherPosition { .. }) => chain(&error).into(),
        }
    }
}

impl<F: Fs> Clone for SnapshotReceiver<F> {
    fn clone(&self) -> Self {
        Self {
            fs: self.fs.clone(),
            dir: self.dir.clone(),
            cluster: self.cluster.clone(),
            guard: self.guard.clone(),
            tables: self.tables.clone(),
            interrupted: self.interrupted.clone(),
            progress: self.progress.clone(),
        }
    }
}

impl<F: Fs> SnapshotReceiver<F> {
    /// Receives snapshots of `cluster` into `dir`.
    pub fn new(fs: F, dir: PathBuf, cluster: impl Into<ClusterName>) -> Self {
        Self {
            fs,
            dir,
            cluster: cluster.into(),
            guard: None,
            tables: None,
            interrupted: Arc::default(),
            progress: SnapshotProgressGauge::default(),
        }
    }

    /// Publishes only in the directory that `guard` holds.
    pub fn with_guard(self, guard: DirGuard<F>) -> Self {
        Self { guard: Some(guard), ..self }
    }

    /// Builds a table instead of a map in memory from a snapshot of more than `bytes`, and from any once the directory has
    /// tables, if the snapshot's cluster version allows that.
    pub fn with_tables_above(self, tables: Arc<TableDir<F>>, bytes: u64) -> Self {
        Self { tables: Some((tables, bytes)), ..self }
    }

    /// The gauge for all transfers to this receiver.
    pub fn progress(&self) -> SnapshotProgressGauge {
        self.progress.clone()
    }

    /// Frees the space of an interrupted transfer that has nothing beyond `index`, which this node has applied.
    pub fn drop_obsolete_transfer(&self, index: Index) {
        let obsolete =
            lock(&self.interrupted).take_if(|(content, _)| content.snapshot.position.index <= index);
        drop(obsolete);
    }

    /// Accepts an announced snapshot of `length` bytes, and resumes its last transfer if that was interrupted.
    ///
    /// # Errors
    /// The announcement is invalid, or the snapshot cannot be accepted.
    pub fn accept(
        &self,
        from: NodeId,
        announcement: &[u8],
        length: u64,
    ) -> Result<IncomingSnapshot<F>, SnapshotReceiveError> {
        let SnapshotTransferOffer { announcement, changes_after } =
            SnapshotTransferOffer::decode(announcement).map_err(|error| error.to_string())?;
        let snapshot = announcement.snapshot;
        if changes_after.is_none() && snapshot.length != length {
            return Err(
                format!("the announcement says {} bytes, the stream {length}", snapshot.length).into()
            );
        }
        let transfer_id = SnapshotTransferId { snapshot, changes_after, length };
        let kept = lock(&self.interrupted).take().filter(|(kept, _)| *kept == transfer_id);
        let kept = kept.map(|(_, partial)| partial);
        // Check for space first: otherwise every retry would fill the disk for nothing.
        let offset = kept.as_ref().map_or(0, PartialSnapshotTransfer::offset);
        self.check_free_space(transfer_id, transfer_id.bytes_left(offset))?;
        let partial = Some(kept.map_or_else(|| self.begin_transfer(transfer_id), Ok)?);
        Ok(IncomingSnapshot { receiver: self.clone(), from, announcement, transfer_id, partial })
    }

    fn begin_transfer(
        &self,
        SnapshotTransferId { snapshot, changes_after, length }: SnapshotTransferId,
    ) -> Result<PartialSnapshotTransfer<F>, SnapshotReceiveError> {
        let mut receiver =
            SnapshotFileReceiver::create(self.fs.clone(), &self.dir, snapshot, SNAPSHOT_BYTES_MAX)?;
        if let Some(guard) = &self.guard {
            receiver = receiver.guarded(guard.clone());
        }
        match (changes_after, &self.tables) {
            (None, _) => Ok(PartialSnapshotTransfer::File(receiver.into(), None)),
            (Some(after), Some((dir, _))) => Ok(PartialSnapshotTransfer::Stream(
                IncomingSnapshotStream::new(receiver, dir, after, length)?.into(),
            )),
            (Some(_), None) => Err("this node takes no tables".to_owned().into()),
        }
    }

    /// Passes the next chunk to the map, if it has arrived. Where the map is built is decided at the first.
    fn load_next_chunk(
        &self,
        receiver: &mut SnapshotFileReceiver<F>,
        loading: &mut Option<IncomingMap<F>>,
    ) -> Result<bool, SnapshotReceiveError> {
        if loading.is_none()
            && let Some(start) = receiver.read_back()?.map(|content| content.to_vec())
        {
            let SnapshotId { position, length, .. } = *receiver.id();
            let configuration = Configuration::decode(receiver.roster());
            let version = configuration.map_or(Version::V1, |it| it.cluster_version);
            let is_for_tables = |(dir, bytes): &(Arc<TableDir<F>>, u64)| {
                length > *bytes || dir.highest_index_covered_without_gap().is_ok_and(|through| through > 0)
            };
            *loading = Some(
                match self.tables.as_ref().filter(|tables| version.allows_tables() && is_for_tables(tables)) {
                    Some((tables, _)) => {
                        let transfer =
                            SnapshotTransferId { snapshot: *receiver.id(), changes_after: None, length };
                        self.check_free_space(
                            transfer,
                            length - receiver.offset()
                                + room_to_convert_snapshot(&start, length, table_format_at(version)),
                        )?;
                        IncomingMap::OnDisk(
                            TableConverter::new(tables, position.index.0, table_format_at(version)).into(),
                        )
                    }
                    None => IncomingMap::InMemory(SnapshotMapBuilder::new(length)),
                },
            );
            receiver.rewind();
        }
        match (loading, receiver.read_back()?) {
            (Some(IncomingMap::InMemory(building)), Some(content)) => building.feed(content),
            (Some(IncomingMap::OnDisk(spilling)), Some(content)) => spilling.feed(content),
            (None, _) | (_, None) => return Ok(false),
        }
        Ok(true)
    }

    /// Whether the disk has room for changes, for the merge of a map of `live_bytes` after them, and for the log meanwhile.
    fn check_room_for_merge(
        &self,
        transfer: SnapshotTransferId,
        offset: u64,
        live_bytes: u64,
    ) -> Result<(), SnapshotReceiveError> {
        let change_bytes = transfer.length.saturating_sub(offset);
        self.check_free_space(transfer, DiskBudget::needed_for_changes(change_bytes, live_bytes))
    }

    /// Whether the disk has `needed` free bytes for a transfer.
    fn check_free_space(
        &self,
        transfer: SnapshotTransferId,
        needed: u64,
    ) -> Result<(), SnapshotReceiveError> {
        match self.fs.available_space(&self.dir) {
            Ok(free) if free < needed => {
                let SnapshotTransferId { snapshot, length, .. } = transfer;
                let refused = RefusedSnapshot {
                    index: snapshot.position.index,
                    is_whole: transfer.is_whole(),
                    length,
                    needed,
                    free,
                };
                Err(SnapshotReceiveError {
                    message: format!("the snapshot needs {needed} more bytes, the disk has room for {free}"),
                    input: Some(ReplicaInput::SnapshotRefused(refused).into()),
                })
            }
            // If the free space is unknown, the writes will find out, and a failing disk stops the node there.
            Ok(_) | Err(_) => Ok(()),
        }
    }
}

/// The map of an incoming snapshot.
enum IncomingMap<F: Fs> {
    InMemory(SnapshotMapBuilder),
    OnDisk(Box<TableConverter<F>>),
}

/// An incoming snapshot. Dropping it early interrupts the transfer: the received bytes are kept for the next transfer if the disk
/// has room for the rest.
pub struct IncomingSnapshot<F: Fs> {
    receiver: SnapshotReceiver<F>,
    from: NodeId,
    announcement: SnapshotAnnouncement,
    transfer_id: SnapshotTransferId,
    /// `None` once it has ended, or failed: a receiver that failed once takes nothing more.
    partial: Option<PartialSnapshotTransfer<F>>,
}

impl<F: Fs> IncomingSnapshot<F> {
    /// The number of bytes received.
    pub fn offset(&self) -> u64 {
        self.partial.as_ref().map_or(0, PartialSnapshotTransfer::offset)
    }

    /// Whether the sender reads the bytes from its tables, and so may fall silent while it passes unchanged ones.
    pub fn is_stream(&self) -> bool {
        self.transfer_id.changes_after.is_some()
    }

    /// Takes its next bytes.
    ///
    /// # Errors
    /// The transfer is over.
    pub fn write_chunk(&mut self, bytes: &[u8]) -> Result<(), SnapshotReceiveError> {
        let mut work = self.take_partial()?;
        match &mut work {
            PartialSnapshotTransfer::Stream(incoming) => {
                incoming.feed(bytes)?;
                if !self.transfer_id.is_whole()
                    && let Some(live_bytes) = incoming.take_live_bytes()
                {
                    self.receiver.check_room_for_merge(self.transfer_id, incoming.offset(), live_bytes)?;
                }
            }
            PartialSnapshotTransfer::File(receiver, loading) => {
                receiver.write(bytes)?;
                // After a resume the map catches up at twice the transfer's pace. Catching up at once would make the sender time
                // out.
                for _ in 0..2 * bytes.len().div_ceil(CHUNK) {
                    if !self.receiver.load_next_chunk(receiver, loading)? {
                        break;
                    }
                }
            }
        }
        *lock(&self.receiver.progress.0) = Some(SnapshotReceiveProgress {
            received_bytes: work.offset(),
            total_bytes: self.transfer_id.length,
        });
        self.partial = Some(work);
        Ok(())
    }

    /// Publishes the file and completes its map, so that the replica only has to swap maps.
    ///
    /// # Errors
    /// The snapshot does not match its announcement, or cannot be stored.
    pub fn finish(mut self) -> Result<ReceivedSnapshot, SnapshotReceiveError> {
        let (configuration, map) = match self.take_partial()? {
            PartialSnapshotTransfer::File(receiver, loading) => self.finish_file(*receiver, loading)?,
            PartialSnapshotTransfer::Stream(incoming) => incoming
                .finish((&self.receiver.fs, &self.receiver.dir), |reader| {
                    self.checked_configuration(reader)
                })?,
        };
        format::require_format_for(self.receiver.guard.as_ref(), &configuration)?;
        let SnapshotAnnouncement { term, snapshot, .. } = self.announcement;
        let streamed_bytes = self.is_stream().then_some(self.transfer_id.length);
        Ok(ReceivedSnapshot { from: self.from, term, snapshot, configuration, map, streamed_bytes })
    }

    fn finish_file(
        &self,
        mut receiver: SnapshotFileReceiver<F>,
        mut loading: Option<IncomingMap<F>>,
    ) -> Result<(Arc<Configuration>, StateMachine), SnapshotReceiveError> {
        while self.receiver.load_next_chunk(&mut receiver, &mut loading)? {}
        receiver.publish()?;
        let reader = SnapshotFileReader::open_verified(
            &self.receiver.fs,
            &self.receiver.dir,
            &self.transfer_id.snapshot,
        )?;
        let configuration = self.checked_configuration(&reader)?;
        let map = match loading.unwrap_or_else(|| IncomingMap::InMemory(SnapshotMapBuilder::new(0))) {
            IncomingMap::InMemory(building) => {
                load::complete_loaded_map(building.finish().map_err(SnapshotLoadError::from)?, &reader)?
            }
            IncomingMap::OnDisk(spilling) => spilling.finish(&reader)?,
        };
        Ok((configuration, map))
    }

    /// The configuration in the file, if that is of this cluster and as announced.
    fn checked_configuration(
        &self,
        reader: &SnapshotFileReader,
    ) -> Result<Arc<Configuration>, SnapshotReceiveError> {
        let configuration = load::read_configuration_of_cluster(reader, self.receiver.cluster.settle())?;
        if configuration.membership() != self.announcement.membership {
            return Err("the snapshot and its announcement list different members".to_owned().into());
        }
        if self.is_stream() && !configuration.cluster_version.allows_tables() {
            return Err("the snapshot's cluster version allows no tables".to_owned().into());
        }
        Ok(configuration)
    }

    fn take_partial(&mut self) -> Result<PartialSnapshotTransfer<F>, SnapshotReceiveError> {
        self.partial.take().ok_or_else(|| "the transfer has ended".to_owned().into())
    }
}

impl<F: Fs> Drop for IncomingSnapshot<F> {
    fn drop(&mut self) {
        *lock(&self.receiver.progress.0) = None;
        let Some(mut work) = self.partial.take() else { return };
        // The partial map is not kept for a transfer that may never resume, so it is rebuilt from the file.
        if let PartialSnapshotTransfer::File(receiver, loading) = &mut work {
            receiver.rewind();
            *loading = None;
        }
        // On a full disk the partial file would take space that the log needs.
        if self
            .receiver
            .check_free_space(self.transfer_id, self.transfer_id.bytes_left(work.offset()))
            .is_ok()
        {
            *lock(&self.receiver.interrupted) = Some((self.transfer_id, work));
        }
    }
}
