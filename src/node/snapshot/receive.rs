//! Incoming snapshots, independent of the transport: resuming an interrupted transfer, storing its bytes, and handling failures.

use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use raftmap_storage::DirGuard;
use raftmap_storage::fs::Fs;
use raftmap_storage::snapshot::{CHUNK, Reader, Receiver, SnapshotError};
use raftmap_storage::table::TableDir;
use raftmap_storage::types::{ClusterId, NodeId, SnapshotId};

use super::jobs::{self, LoadError};
use super::load::Building;
use super::tables::Spilling;
use crate::node::format;
use crate::node::host::Arrived;
use crate::node::shared::lock;
use crate::node::stop::{StopReason, chain};
use crate::raft::membership::configuration::Configuration;
use crate::wire::peer::Announcement;

/// Maximum size of a snapshot that a leader may send.
const SNAPSHOT_MAX: u64 = 1 << 40;

/// Receives a node's snapshots.
pub struct Arrivals<F: Fs> {
    fs: F,
    dir: PathBuf,
    cluster: ClusterId,
    guard: Option<DirGuard<F>>,
    /// Where the pairs of a snapshot go that has more than this many bytes.
    tables: Option<(Arc<TableDir<F>>, u64)>,
    /// An interrupted transfer. A new transfer with the same digest resumes it.
    broken_off: Arc<Mutex<Option<Receiver<F>>>>,
    progress: Gauge,
}

/// A shared view of the progress of an incoming snapshot.
#[derive(Clone, Debug, Default)]
pub struct Gauge(Arc<Mutex<Option<Progress>>>);

impl Gauge {
    /// The progress of the current transfer, if there is one.
    pub fn read(&self) -> Option<Progress> {
        *lock(&self.0)
    }
}

/// How much of a snapshot has been received.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// Bytes received.
    pub here: u64,
    /// Total bytes.
    pub of: u64,
}

/// Why a snapshot is refused.
#[derive(Debug)]
pub struct Refused {
    /// The message for the sender.
    pub why: String,
    /// Set if the disk itself has failed: its content is unknown, and the node must stop.
    pub fault: Option<StopReason>,
}

impl From<String> for Refused {
    fn from(why: String) -> Self {
        Self { why, fault: None }
    }
}

impl From<SnapshotError> for Refused {
    fn from(error: SnapshotError) -> Self {
        let why = chain(&error);
        let fault = error.is_final().then(|| StopReason::Storage(why.clone()));
        Self { why, fault }
    }
}

impl From<LoadError> for Refused {
    fn from(error: LoadError) -> Self {
        match error {
            LoadError::File(error) => error.into(),
            error @ (LoadError::Content(_)
            | LoadError::Configuration(_)
            | LoadError::OtherCluster { .. }
            | LoadError::OtherPosition { .. }) => chain(&error).into(),
        }
    }
}

impl<F: Fs> Clone for Arrivals<F> {
    fn clone(&self) -> Self {
        Self {
            fs: self.fs.clone(),
            dir: self.dir.clone(),
            cluster: self.cluster,
            guard: self.guard.clone(),
            tables: self.tables.clone(),
            broken_off: self.broken_off.clone(),
            progress: self.progress.clone(),
        }
    }
}

impl<F: Fs> Arrivals<F> {
    /// Receives snapshots of `cluster` into `dir`.
    pub fn new(fs: F, dir: PathBuf, cluster: ClusterId) -> Self {
        Self {
            fs,
            dir,
            cluster,
            guard: None,
            tables: None,
            broken_off: Arc::default(),
            progress: Gauge::default(),
        }
    }

    /// Publishes only in the directory that `guard` holds.
    pub fn guarded(self, guard: DirGuard<F>) -> Self {
        Self { guard: Some(guard), ..self }
    }

    /// Builds a table instead of a map in memory from a snapshot of more than `bytes`, if its cluster version allows that.
    pub fn with_tables(self, tables: Arc<TableDir<F>>, bytes: u64) -> Self {
        Self { tables: Some((tables, bytes)), ..self }
    }

    /// The gauge for all transfers to this receiver.
    pub fn progress(&self) -> Gauge {
        self.progress.clone()
    }

    /// Accepts an announced snapshot of `length` bytes, and resumes its last transfer if that was interrupted.
    ///
    /// # Errors
    /// The announcement is invalid, or the snapshot cannot be accepted.
    pub fn accept(&self, from: NodeId, announcement: &[u8], length: u64) -> Result<Arriving<F>, Refused> {
        let announcement = Announcement::decode(announcement).map_err(|error| error.to_string())?;
        let snapshot = announcement.snapshot;
        if snapshot.length != length {
            return Err(
                format!("the announcement says {} bytes, the stream {length}", snapshot.length).into()
            );
        }
        let kept = lock(&self.broken_off).take().filter(|kept| *kept.id() == snapshot);
        let mut receiver = match kept {
            Some(receiver) => receiver,
            None => self.begin(snapshot)?,
        };
        // The partial map is not kept for a transfer that may never resume, so it is rebuilt from the file.
        receiver.rewind();
        let work = Some((receiver, None));
        let arriving = Arriving { arrivals: self.clone(), from, announcement, work };
        // Check for space first: otherwise every retry would fill the disk for nothing.
        self.find_room(length.saturating_sub(arriving.offset()))?;
        Ok(arriving)
    }

    fn begin(&self, snapshot: SnapshotId) -> Result<Receiver<F>, SnapshotError> {
        let receiver = Receiver::create(self.fs.clone(), &self.dir, snapshot, SNAPSHOT_MAX)?;
        Ok(match &self.guard {
            Some(guard) => receiver.guarded(guard.clone()),
            None => receiver,
        })
    }

    /// Passes the next chunk to the map, if it has arrived. Where the map is built is decided at the first.
    fn load_next(
        &self,
        receiver: &mut Receiver<F>,
        loading: &mut Option<Loading<F>>,
    ) -> Result<bool, Refused> {
        if loading.is_none() && receiver.read_back()?.is_some() {
            let (SnapshotId { position, length, .. }, configuration) =
                (*receiver.id(), Configuration::decode(receiver.roster()));
            let is_allowed = configuration.is_ok_and(|it| it.cluster_version.has_tables());
            *loading = Some(match self.tables.as_ref().filter(|(_, bytes)| length > *bytes && is_allowed) {
                Some((tables, _)) => {
                    self.find_room(length - receiver.offset() + length + length / 8)?;
                    Loading::OnDisk(Spilling::new(tables, position.index.0).into())
                }
                None => Loading::InMemory(Building::new(length)),
            });
            receiver.rewind();
        }
        match (loading, receiver.read_back()?) {
            (Some(Loading::InMemory(building)), Some(content)) => building.feed(content),
            (Some(Loading::OnDisk(spilling)), Some(content)) => spilling.feed(content),
            (None, _) | (_, None) => return Ok(false),
        }
        Ok(true)
    }

    /// Whether the disk has room for the remaining `left` bytes.
    fn find_room(&self, left: u64) -> Result<(), String> {
        match self.fs.available_space(&self.dir) {
            Ok(space) if space < left => {
                Err(format!("the snapshot needs {left} more bytes, the disk has room for {space}"))
            }
            // If the free space is unknown, the writes will find out, and a failing disk stops the node there.
            Ok(_) | Err(_) => Ok(()),
        }
    }
}

/// The map of an incoming snapshot.
enum Loading<F: Fs> {
    InMemory(Building),
    OnDisk(Box<Spilling<F>>),
}

/// An incoming snapshot. Dropping it early interrupts the transfer: the received bytes are kept for the next transfer if the disk
/// has room for the rest.
pub struct Arriving<F: Fs> {
    arrivals: Arrivals<F>,
    from: NodeId,
    announcement: Announcement,
    /// `None` once it has ended, or failed: a receiver that failed once takes nothing more.
    work: Option<(Receiver<F>, Option<Loading<F>>)>,
}

impl<F: Fs> Arriving<F> {
    /// The number of bytes received.
    pub fn offset(&self) -> u64 {
        self.work.as_ref().map_or(0, |(receiver, _)| receiver.offset())
    }

    /// Takes its next bytes.
    ///
    /// # Errors
    /// The transfer is over.
    pub fn chunk(&mut self, bytes: &[u8]) -> Result<(), Refused> {
        let (mut receiver, mut building) = self.take_work()?;
        receiver.write(bytes)?;
        // After a resume the map catches up at twice the transfer's pace. Catching up at once would make the sender time out.
        for _ in 0..2 * bytes.len().div_ceil(CHUNK) {
            if !self.arrivals.load_next(&mut receiver, &mut building)? {
                break;
            }
        }
        *lock(&self.arrivals.progress.0) =
            Some(Progress { here: receiver.offset(), of: receiver.id().length });
        self.work = Some((receiver, building));
        Ok(())
    }

    /// Publishes the file and completes its map, so that the replica only has to swap maps.
    ///
    /// # Errors
    /// The snapshot does not match its announcement, or cannot be stored.
    pub fn finish(mut self) -> Result<Arrived, Refused> {
        let (mut receiver, mut building) = self.take_work()?;
        while self.arrivals.load_next(&mut receiver, &mut building)? {}
        receiver.publish()?;
        let Arrivals { fs, dir, cluster, .. } = &self.arrivals;
        let Announcement { term, snapshot, membership } = self.announcement.clone();
        let reader = Reader::open_verified(fs, dir, &snapshot)?;
        let configuration = jobs::own_configuration(&reader, *cluster)?;
        if configuration.membership() != membership {
            return Err("the snapshot and its announcement list different members".to_owned().into());
        }
        let map = match building.unwrap_or_else(|| Loading::InMemory(Building::new(0))) {
            Loading::InMemory(building) => {
                jobs::as_named(building.finish().map_err(LoadError::from)?, &reader)?
            }
            Loading::OnDisk(spilling) => spilling.finish(&reader)?,
        };
        format::require(self.arrivals.guard.as_ref(), &configuration)?;
        Ok(Arrived { from: self.from, term, snapshot, configuration, map })
    }

    fn take_work(&mut self) -> Result<(Receiver<F>, Option<Loading<F>>), Refused> {
        self.work.take().ok_or_else(|| "the transfer has ended".to_owned().into())
    }
}

impl<F: Fs> Drop for Arriving<F> {
    fn drop(&mut self) {
        *lock(&self.arrivals.progress.0) = None;
        let Some((receiver, _)) = self.work.take() else { return };
        let left = receiver.id().length.saturating_sub(receiver.offset());
        // On a full disk the partial file would take space that the log needs.
        if self.arrivals.find_room(left).is_ok() {
            *lock(&self.arrivals.broken_off) = Some(receiver);
        }
    }
}
