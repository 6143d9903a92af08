//! Receives snapshots from a leader. This module knows no transport, so the simulator runs it too.
//!
//! A *transfer* has one of two forms:
//!
//! - A *file* is a snapshot file with all pairs. The map is built from it in memory or, if it is too large, as a
//!   [table](crate::replica::tables).
//! - A [*stream*](super::stream) is a snapshot file without pairs, followed by records that go into a table. The
//!   records are the *whole* map, or only the *changes* after a log index up to which this node has tables.
//!
//! The leader begins with an *offer*. It contains an *announcement* (the id of the snapshot file, the members, and the
//! leader's term), and the field `changes_after`, which tells the form:
//!
//! | `changes_after` | form   | content                        | destination       |
//! |-----------------|--------|--------------------------------|-------------------|
//! | `None`          | file   | the whole map                  | memory or a table |
//! | `Some(0)`       | stream | the whole map                  | a table           |
//! | `Some(n)`       | stream | the changes after log index n  | a table           |
//!
//! Both forms take the same steps:
//!
//! 1. [`SnapshotReceiver::accept`] decodes the leader's offer, and checks that the disk has enough free space.
//! 2. [`IncomingSnapshot::write_chunk`] stores the bytes as they arrive, and builds the map at the same time.
//! 3. [`IncomingSnapshot::finish`] verifies the snapshot, *publishes* its files under their final names, and returns
//!    the map for the replica to install.
//!
//! If the connection breaks in step 2, the [`IncomingSnapshot`] is dropped. Its `Drop` hands what has arrived back to
//! the receiver. An offer of the same bytes then resumes there, and any other offer discards it.
//!
//! # Who owns what
//!
//! ```text
//! SnapshotReceiver               one for each node
//! └─ InterruptedTransfer         a PartialSnapshotTransfer that waits to be resumed
//! IncomingSnapshot               one for each accepted offer
//! └─ PartialSnapshotTransfer     what has arrived so far, either:
//!    ├─ File                     the temporary file, and the IncomingMap that is built from it
//!    └─ Stream                   an IncomingSnapshotStream, which writes the file and the table
//! ```

use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use raftmap_storage::DirGuard;
use raftmap_storage::fs::Fs;
use raftmap_storage::snapshot::{CHUNK, SnapshotFileReader, SnapshotFileReceiver};
use raftmap_storage::table::TableDir;
use raftmap_storage::types::{Index, NodeId, SnapshotId};

use super::load::SnapshotMapBuilder;
pub use super::load::SnapshotReceiveError;
use super::load::{self, SnapshotLoadError};
use super::stream::incoming::IncomingSnapshotStream;
use super::tables::{TableConverter, bytes_needed_to_convert_snapshot};
use crate::kv::StateMachine;
use crate::raft::membership::configuration::Configuration;
use crate::replica::disk::budget::{DiskBudget, with_margin};
use crate::replica::effects::{ReceivedSnapshot, ReplicaInput};
use crate::replica::tables::intake::RefusedSnapshot;
use crate::server::io::cluster_name::ClusterName;
use crate::server::io::node_state::lock;
use crate::wire::peer::{SnapshotAnnouncement, SnapshotTransferOffer};

/// The maximum size in bytes of a snapshot file that a leader may send.
const SNAPSHOT_BYTES_MAX: u64 = 1 << 40;

/// The maximum number of chunks that are loaded into the map for each chunk that arrives.
const LOADED_CHUNKS_PER_RECEIVED_CHUNK: usize = 2;

/// Accepts the snapshots that are offered to one node. Clones share the interrupted transfer and the progress.
pub struct SnapshotReceiver<F: Fs> {
    fs: F,
    dir: PathBuf,
    cluster: ClusterName,
    /// The lock on the data directory. If set, files are published only while `dir` is still the locked directory.
    guard: Option<DirGuard<F>>,
    /// `None` if this node takes no tables.
    tables: Option<TableDestination<F>>,
    /// The transfer that was last interrupted, if it can be resumed.
    interrupted: Arc<Mutex<Option<InterruptedTransfer<F>>>>,
    progress: SnapshotProgressGauge,
}

/// Where a receiver writes tables, and for which snapshot files.
#[derive(Clone)]
struct TableDestination<F: Fs> {
    dir: Arc<TableDir<F>>,
    /// The size in bytes of the largest snapshot file that is loaded into memory.
    in_memory_bytes_max: u64,
}

impl<F: Fs> TableDestination<F> {
    /// Returns whether a snapshot file of `length` bytes belongs in a table: it is too large for memory, or this node
    /// already keeps its map in tables.
    fn takes_file(&self, length: u64) -> bool {
        // Tables that cover any log index above 0 show that the map is in tables.
        length > self.in_memory_bytes_max
            || self.dir.highest_index_covered_without_gap().is_ok_and(|through| through > 0)
    }
}

/// A transfer that has ended early, and can be resumed by an offer with the same id.
struct InterruptedTransfer<F: Fs> {
    id: SnapshotTransferId,
    partial: PartialSnapshotTransfer<F>,
}

/// Identifies the bytes of a transfer. Two transfers with equal ids have the same bytes.
#[derive(Clone, Copy, PartialEq, Eq)]
struct SnapshotTransferId {
    /// The snapshot file.
    snapshot: SnapshotId,
    /// For a stream, the log index after which its changes begin, or 0 for the whole map. `None` for a file.
    changes_after: Option<u64>,
    /// The length of the transfer in bytes, including a stream's records.
    length: u64,
}

impl SnapshotTransferId {
    /// Returns whether the transfer has the whole map, and not only changes.
    fn is_whole(&self) -> bool {
        self.changes_after.is_none_or(|after| after == 0)
    }

    /// Returns the disk space that the rest of the transfer needs once `offset` bytes have arrived. A stream needs a
    /// margin for its table's indexes.
    fn bytes_left(&self, offset: u64) -> u64 {
        let left = self.length.saturating_sub(offset);
        if self.changes_after.is_some() { with_margin(left) } else { left }
    }
}

/// What has arrived of a transfer.
enum PartialSnapshotTransfer<F: Fs> {
    /// A snapshot file with all pairs, and the map that is being built from it. The map is `None` until the file's
    /// first chunk has been read back.
    File(Box<SnapshotFileReceiver<F>>, Option<IncomingMap<F>>),
    /// A snapshot file without pairs, and the table that is being written.
    Stream(Box<IncomingSnapshotStream<F>>),
}

impl<F: Fs> PartialSnapshotTransfer<F> {
    /// Returns the number of bytes that have arrived.
    fn offset(&self) -> u64 {
        match self {
            Self::File(file, _) => file.offset(),
            Self::Stream(incoming) => incoming.offset(),
        }
    }
}

/// A shared view of the progress of an incoming snapshot.
#[derive(Clone, Debug, Default)]
pub struct SnapshotProgressGauge(Arc<Mutex<Option<SnapshotReceiveProgress>>>);

impl SnapshotProgressGauge {
    /// Returns the progress of the current transfer, or `None` if no snapshot is arriving.
    pub fn read(&self) -> Option<SnapshotReceiveProgress> {
        *lock(&self.0)
    }
}

/// How much of a snapshot has been received.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SnapshotReceiveProgress {
    /// The bytes that have arrived.
    pub received_bytes: u64,
    /// The length of the whole transfer in bytes.
    pub total_bytes: u64,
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
    /// Creates a receiver that stores snapshots of `cluster` in `dir`.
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

    /// Makes the receiver publish files only in the directory that `guard` has locked.
    pub fn with_guard(self, guard: DirGuard<F>) -> Self {
        Self { guard: Some(guard), ..self }
    }

    /// Lets the receiver write to the directory `tables`, and so accept streams.
    ///
    /// `bytes` is the size above which a snapshot file is loaded into a table instead of memory. A node that already
    /// has tables loads every file into a table.
    pub fn with_tables_above(self, tables: Arc<TableDir<F>>, bytes: u64) -> Self {
        Self { tables: Some(TableDestination { dir: tables, in_memory_bytes_max: bytes }), ..self }
    }

    /// Returns a gauge that shows the progress of every transfer to this receiver.
    pub fn progress(&self) -> SnapshotProgressGauge {
        self.progress.clone()
    }

    /// Deletes the interrupted transfer if its snapshot ends at or before `index`, which this node has applied.
    pub fn drop_obsolete_transfer(&self, index: Index) {
        let obsolete =
            lock(&self.interrupted).take_if(|transfer| transfer.id.snapshot.position.index <= index);

        // The files are deleted here, after the lock has been released.
        drop(obsolete);
    }

    /// Accepts a transfer of `length` bytes from the member `from`. `offer` is the leader's encoded offer. The
    /// sender must continue at [`IncomingSnapshot::offset`], which is above 0 if an interrupted transfer is resumed.
    ///
    /// # Errors
    /// The offer is invalid, or the snapshot cannot be accepted.
    pub fn accept(
        &self,
        from: NodeId,
        offer: &[u8],
        length: u64,
    ) -> Result<IncomingSnapshot<F>, SnapshotReceiveError> {
        let SnapshotTransferOffer { announcement, changes_after } =
            SnapshotTransferOffer::decode(offer).map_err(|error| error.to_string())?;
        let snapshot = announcement.snapshot;

        // A file is the whole transfer, whereas a stream has its records besides.
        if changes_after.is_none() && snapshot.length != length {
            return Err(
                format!("the announcement says {} bytes, the stream {length}", snapshot.length).into()
            );
        }

        // Resume the interrupted transfer if it has the same bytes, and discard it otherwise.
        let transfer_id = SnapshotTransferId { snapshot, changes_after, length };
        let interrupted = lock(&self.interrupted).take().filter(|transfer| transfer.id == transfer_id);
        let resumed = interrupted.map(|transfer| transfer.partial);

        // Check for space before taking any bytes. Otherwise every retry would fill the disk for nothing.
        let offset = resumed.as_ref().map_or(0, PartialSnapshotTransfer::offset);
        self.check_free_space(transfer_id, transfer_id.bytes_left(offset))?;

        let partial = match resumed {
            Some(partial) => partial,
            None => self.begin_transfer(transfer_id)?,
        };
        Ok(IncomingSnapshot {
            receiver: self.clone(),
            from,
            announcement,
            transfer_id,
            partial: Some(partial),
        })
    }

    /// Creates the temporary files for a transfer that starts at its first byte.
    fn begin_transfer(
        &self,
        SnapshotTransferId { snapshot, changes_after, length }: SnapshotTransferId,
    ) -> Result<PartialSnapshotTransfer<F>, SnapshotReceiveError> {
        let mut file =
            SnapshotFileReceiver::create(self.fs.clone(), &self.dir, snapshot, SNAPSHOT_BYTES_MAX)?;
        if let Some(guard) = &self.guard {
            file = file.guarded(guard.clone());
        }

        // Only a stream has a table from its first byte on.
        let Some(after) = changes_after else {
            return Ok(PartialSnapshotTransfer::File(Box::new(file), None));
        };
        let Some(tables) = &self.tables else {
            return Err("this node takes no tables".to_owned().into());
        };
        let stream = IncomingSnapshotStream::new(file, &tables.dir, after, length)?;
        Ok(PartialSnapshotTransfer::Stream(Box::new(stream)))
    }

    /// Passes one more chunk of the partly received file to the map in `incoming_map`. Returns `false` if no further
    /// chunk has arrived.
    ///
    /// The file has a read cursor of its own. `read_back` verifies and returns the next complete chunk, and `rewind`
    /// moves the cursor to the first chunk.
    fn load_next_chunk(
        &self,
        file: &mut SnapshotFileReceiver<F>,
        incoming_map: &mut Option<IncomingMap<F>>,
    ) -> Result<bool, SnapshotReceiveError> {
        // The first chunk decides where the map is built. After that decision, the chunk is read again.
        if incoming_map.is_none()
            && let Some(start) = file.read_back()?.map(|content| content.to_vec())
        {
            *incoming_map = Some(self.begin_map(file, &start)?);
            file.rewind();
        }

        match (incoming_map, file.read_back()?) {
            (Some(IncomingMap::InMemory(builder)), Some(content)) => builder.feed(content),
            (Some(IncomingMap::OnDisk(converter)), Some(content)) => converter.feed(content),
            (None, _) | (_, None) => return Ok(false),
        }
        Ok(true)
    }

    /// Starts the map for a snapshot file whose content begins with `start`, either in memory or as a table.
    fn begin_map(
        &self,
        file: &SnapshotFileReceiver<F>,
        start: &[u8],
    ) -> Result<IncomingMap<F>, SnapshotReceiveError> {
        let snapshot = *file.id();
        let SnapshotId { position, length, .. } = snapshot;

        let tables = match &self.tables {
            Some(tables) if tables.takes_file(length) => tables,
            _ => return Ok(IncomingMap::InMemory(SnapshotMapBuilder::new(length))),
        };

        // The disk must hold the rest of the file, and the table beside it.
        let needed = length - file.offset() + bytes_needed_to_convert_snapshot(start, length);
        self.check_free_space(SnapshotTransferId { snapshot, changes_after: None, length }, needed)?;

        let converter = TableConverter::new(&tables.dir, position.index.0);
        Ok(IncomingMap::OnDisk(Box::new(converter)))
    }

    /// Checks that the disk has space for a stream of changes, of which `offset` bytes have arrived. The space must
    /// also suffice to merge all tables later, which writes the map's `live_bytes` again, and for the log in the
    /// meantime. Without that check, this node could take changes that it can never merge.
    fn check_free_space_for_merge(
        &self,
        transfer: SnapshotTransferId,
        offset: u64,
        live_bytes: u64,
    ) -> Result<(), SnapshotReceiveError> {
        let change_bytes = transfer.length.saturating_sub(offset);
        self.check_free_space(transfer, DiskBudget::needed_for_changes(change_bytes, live_bytes))
    }

    /// Checks that the disk has `needed` free bytes for a transfer. The error includes an input that tells the replica
    /// how much is lacking.
    fn check_free_space(
        &self,
        transfer: SnapshotTransferId,
        needed: u64,
    ) -> Result<(), SnapshotReceiveError> {
        match raftmap_storage::free_space_for(&self.fs, &self.dir, needed) {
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
            // If the free space is unknown, go ahead. The writes will find a full disk, and a failing disk stops the
            // node there.
            Ok(_) | Err(_) => Ok(()),
        }
    }
}

/// The map that is being built from a snapshot file with all pairs.
enum IncomingMap<F: Fs> {
    InMemory(SnapshotMapBuilder),
    /// The pairs go into a table.
    OnDisk(Box<TableConverter<F>>),
}

/// A transfer in progress. Dropping it unfinished interrupts the transfer: the received bytes are kept for the next
/// offer, if the disk has space for the rest.
pub struct IncomingSnapshot<F: Fs> {
    receiver: SnapshotReceiver<F>,
    /// The sender.
    from: NodeId,
    /// What the sender has said about the snapshot: its id and members, and the sender's term.
    announcement: SnapshotAnnouncement,
    transfer_id: SnapshotTransferId,
    /// What has arrived so far. `None` once the transfer has finished or failed, so that a failed transfer takes no
    /// more bytes and is never resumed.
    partial: Option<PartialSnapshotTransfer<F>>,
}

impl<F: Fs> IncomingSnapshot<F> {
    /// Returns the number of bytes that have arrived.
    pub fn offset(&self) -> u64 {
        self.partial.as_ref().map_or(0, PartialSnapshotTransfer::offset)
    }

    /// Returns whether the transfer is a stream. The sender of a stream may fall silent for long, while it skips
    /// unchanged records in its tables.
    pub fn is_stream(&self) -> bool {
        self.transfer_id.changes_after.is_some()
    }

    /// Stores the next bytes of the transfer.
    ///
    /// # Errors
    /// The bytes are invalid or cannot be stored, or the transfer has already ended. No further bytes are taken after
    /// an error.
    pub fn write_chunk(&mut self, bytes: &[u8]) -> Result<(), SnapshotReceiveError> {
        // `partial` is put back only at the end, so any early return ends the transfer for good.
        let mut partial = self.take_partial()?;
        match &mut partial {
            PartialSnapshotTransfer::Stream(incoming) => {
                incoming.feed(bytes)?;

                // The size of the leader's map is known as soon as the start of the stream has arrived.
                if !self.transfer_id.is_whole()
                    && let Some(live_bytes) = incoming.take_live_bytes()
                {
                    self.receiver.check_free_space_for_merge(
                        self.transfer_id,
                        incoming.offset(),
                        live_bytes,
                    )?;
                }
            }
            PartialSnapshotTransfer::File(file, incoming_map) => {
                file.write(bytes)?;
                // Build the map from the chunks in the file. Normally each new chunk is loaded at once. After a resume
                // the map starts again at the first chunk, and loading the whole backlog here would make the sender
                // time out. So load at most two chunks for each chunk that arrives, until the map has caught up.
                for _ in 0..LOADED_CHUNKS_PER_RECEIVED_CHUNK * bytes.len().div_ceil(CHUNK) {
                    let has_loaded = self.receiver.load_next_chunk(file, incoming_map)?;
                    if !has_loaded {
                        break;
                    }
                }
            }
        }

        *lock(&self.receiver.progress.0) = Some(SnapshotReceiveProgress {
            received_bytes: partial.offset(),
            total_bytes: self.transfer_id.length,
        });
        self.partial = Some(partial);
        Ok(())
    }

    /// Verifies and publishes the snapshot, and completes its map, so that the replica only has to swap maps.
    ///
    /// # Errors
    /// The snapshot does not match its announcement, or cannot be stored.
    pub fn finish(mut self) -> Result<ReceivedSnapshot, SnapshotReceiveError> {
        let (configuration, map) = match self.take_partial()? {
            PartialSnapshotTransfer::File(file, incoming_map) => self.finish_file(*file, incoming_map)?,
            PartialSnapshotTransfer::Stream(incoming) => {
                incoming.finish(&self.receiver.fs, &self.receiver.dir, |reader| {
                    self.checked_configuration(reader)
                })?
            }
        };

        let SnapshotAnnouncement { term, snapshot, .. } = self.announcement;
        let streamed_bytes = self.is_stream().then_some(self.transfer_id.length);
        Ok(ReceivedSnapshot { from: self.from, term, snapshot, configuration, map, streamed_bytes })
    }

    /// Publishes a file with all pairs, and returns its configuration and its map.
    fn finish_file(
        &self,
        mut file: SnapshotFileReceiver<F>,
        mut incoming_map: Option<IncomingMap<F>>,
    ) -> Result<(Arc<Configuration>, StateMachine), SnapshotReceiveError> {
        // Load the chunks that the map still lacks.
        while self.receiver.load_next_chunk(&mut file, &mut incoming_map)? {}

        file.publish()?;
        let reader = SnapshotFileReader::open_verified(
            &self.receiver.fs,
            &self.receiver.dir,
            &self.transfer_id.snapshot,
        )?;
        let configuration = self.checked_configuration(&reader)?;

        // No map was begun if the file has no content. An empty builder then reports the error.
        let map = match incoming_map.unwrap_or_else(|| IncomingMap::InMemory(SnapshotMapBuilder::new(0))) {
            IncomingMap::InMemory(builder) => {
                load::complete_loaded_map(builder.finish().map_err(SnapshotLoadError::from)?, &reader)?
            }
            IncomingMap::OnDisk(converter) => converter.finish(&reader)?,
        };
        Ok((configuration, map))
    }

    /// Returns the configuration in the snapshot file, after checking that the file belongs to this cluster and agrees
    /// with the offer.
    fn checked_configuration(
        &self,
        reader: &SnapshotFileReader,
    ) -> Result<Arc<Configuration>, SnapshotReceiveError> {
        // A node's cluster name can change until a snapshot uses it. `settle` makes the name final, and returns it.
        let configuration = load::read_configuration_of_cluster(reader, self.receiver.cluster.settle())?;
        if configuration.membership() != self.announcement.membership {
            return Err("the snapshot and its announcement list different members".to_owned().into());
        }
        Ok(configuration)
    }

    /// Takes out what has arrived. Unless the caller puts it back, the transfer has ended.
    fn take_partial(&mut self) -> Result<PartialSnapshotTransfer<F>, SnapshotReceiveError> {
        self.partial.take().ok_or_else(|| "the transfer has ended".to_owned().into())
    }
}

impl<F: Fs> Drop for IncomingSnapshot<F> {
    fn drop(&mut self) {
        *lock(&self.receiver.progress.0) = None;
        let Some(mut partial) = self.partial.take() else { return };

        // A half-built map is too large to keep for a transfer that may never resume. It can be rebuilt from the file.
        if let PartialSnapshotTransfer::File(file, incoming_map) = &mut partial {
            file.rewind();
            *incoming_map = None;
        }

        // If the rest does not fit on the disk, delete the partial files, which take space that the log needs.
        let needed = self.transfer_id.bytes_left(partial.offset());
        if self.receiver.check_free_space(self.transfer_id, needed).is_ok() {
            *lock(&self.receiver.interrupted) = Some(InterruptedTransfer { id: self.transfer_id, partial });
        }
    }
}
