//! Incoming snapshots, independent of the transport: resuming an interrupted transfer, storing its bytes, and handling failures.

use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use raftmap_storage::DirGuard;
use raftmap_storage::fs::Fs;
use raftmap_storage::snapshot::{CHUNK, Reader, Receiver, SnapshotError};
use raftmap_storage::table::TableDir;
use raftmap_storage::types::{ClusterId, Index, NodeId, SnapshotId};

use super::jobs::{self, LoadError};
use super::load::Building;
use super::stream::Incoming;
use super::tables::Spilling;
use crate::kv::StateMachine;
use crate::node::format;
use crate::node::host::Arrived;
use crate::node::shared::lock;
use crate::node::stop::{StopReason, chain};
use crate::raft::membership::configuration::Configuration;
use crate::wire::peer::{Announcement, Offer};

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
    /// An interrupted transfer. A new transfer of the same content resumes it.
    broken_off: Arc<Mutex<Option<Interrupted<F>>>>,
    progress: Gauge,
}

type Interrupted<F> = (Content, Work<F>);

/// What identifies the bytes of a transfer.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Content {
    snapshot: SnapshotId,
    changes_after: Option<u64>,
    length: u64,
}

/// What has arrived of a transfer.
enum Work<F: Fs> {
    /// A snapshot file with all pairs, and its map so far.
    File(Box<Receiver<F>>, Option<Loading<F>>),
    Stream(Box<Incoming<F>>),
}

impl<F: Fs> Work<F> {
    fn offset(&self) -> u64 {
        match self {
            Self::File(receiver, _) => receiver.offset(),
            Self::Stream(incoming) => incoming.offset(),
        }
    }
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

    /// Builds a table instead of a map in memory from a snapshot of more than `bytes`, and from any once the directory has
    /// tables, if the snapshot's cluster version allows that.
    pub fn with_tables(self, tables: Arc<TableDir<F>>, bytes: u64) -> Self {
        Self { tables: Some((tables, bytes)), ..self }
    }

    /// The gauge for all transfers to this receiver.
    pub fn progress(&self) -> Gauge {
        self.progress.clone()
    }

    /// Frees the space of an interrupted transfer that has nothing beyond `index`, which this node has applied.
    pub fn drop_obsolete(&self, index: Index) {
        let obsolete =
            lock(&self.broken_off).take_if(|(content, _)| content.snapshot.position.index <= index);
        drop(obsolete);
    }

    /// Accepts an announced snapshot of `length` bytes, and resumes its last transfer if that was interrupted.
    ///
    /// # Errors
    /// The announcement is invalid, or the snapshot cannot be accepted.
    pub fn accept(&self, from: NodeId, announcement: &[u8], length: u64) -> Result<Arriving<F>, Refused> {
        let Offer { announcement, changes_after } =
            Offer::decode(announcement).map_err(|error| error.to_string())?;
        let snapshot = announcement.snapshot;
        if changes_after.is_none() && snapshot.length != length {
            return Err(
                format!("the announcement says {} bytes, the stream {length}", snapshot.length).into()
            );
        }
        let content = Content { snapshot, changes_after, length };
        let kept = lock(&self.broken_off).take().filter(|(kept, _)| *kept == content);
        let work = Some(kept.map_or_else(|| self.begin(content), |(_, work)| Ok(work))?);
        let arriving = Arriving { arrivals: self.clone(), from, announcement, content, work };
        // Check for space first: otherwise every retry would fill the disk for nothing.
        self.find_room(length.saturating_sub(arriving.offset()))?;
        Ok(arriving)
    }

    fn begin(&self, Content { snapshot, changes_after, length }: Content) -> Result<Work<F>, Refused> {
        let mut receiver = Receiver::create(self.fs.clone(), &self.dir, snapshot, SNAPSHOT_MAX)?;
        if let Some(guard) = &self.guard {
            receiver = receiver.guarded(guard.clone());
        }
        match (changes_after, &self.tables) {
            (None, _) => Ok(Work::File(receiver.into(), None)),
            (Some(after), Some((dir, _))) => {
                Ok(Work::Stream(Incoming::new(receiver, dir, after, length)?.into()))
            }
            (Some(_), None) => Err("this node takes no tables".to_owned().into()),
        }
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
            let is_for_tables = |(dir, bytes): &(Arc<TableDir<F>>, u64)| {
                length > *bytes || dir.covered().is_ok_and(|through| through > 0)
            };
            *loading =
                Some(match self.tables.as_ref().filter(|tables| is_allowed && is_for_tables(tables)) {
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
    content: Content,
    /// `None` once it has ended, or failed: a receiver that failed once takes nothing more.
    work: Option<Work<F>>,
}

impl<F: Fs> Arriving<F> {
    /// The number of bytes received.
    pub fn offset(&self) -> u64 {
        self.work.as_ref().map_or(0, Work::offset)
    }

    /// Whether the sender reads the bytes from its tables, and so may fall silent while it passes unchanged ones.
    pub fn is_stream(&self) -> bool {
        self.content.changes_after.is_some()
    }

    /// Takes its next bytes.
    ///
    /// # Errors
    /// The transfer is over.
    pub fn chunk(&mut self, bytes: &[u8]) -> Result<(), Refused> {
        let mut work = self.take_work()?;
        match &mut work {
            Work::Stream(incoming) => incoming.feed(bytes)?,
            Work::File(receiver, loading) => {
                receiver.write(bytes)?;
                // After a resume the map catches up at twice the transfer's pace. Catching up at once would make the sender time
                // out.
                for _ in 0..2 * bytes.len().div_ceil(CHUNK) {
                    if !self.arrivals.load_next(receiver, loading)? {
                        break;
                    }
                }
            }
        }
        *lock(&self.arrivals.progress.0) = Some(Progress { here: work.offset(), of: self.content.length });
        self.work = Some(work);
        Ok(())
    }

    /// Publishes the file and completes its map, so that the replica only has to swap maps.
    ///
    /// # Errors
    /// The snapshot does not match its announcement, or cannot be stored.
    pub fn finish(mut self) -> Result<Arrived, Refused> {
        let (configuration, map) = match self.take_work()? {
            Work::File(receiver, loading) => self.finish_file(*receiver, loading)?,
            Work::Stream(incoming) => incoming
                .finish((&self.arrivals.fs, &self.arrivals.dir), |reader| self.configuration_of(reader))?,
        };
        format::require(self.arrivals.guard.as_ref(), &configuration)?;
        let Announcement { term, snapshot, .. } = self.announcement;
        let streamed_bytes = self.is_stream().then_some(self.content.length);
        Ok(Arrived { from: self.from, term, snapshot, configuration, map, streamed_bytes })
    }

    fn finish_file(
        &self,
        mut receiver: Receiver<F>,
        mut loading: Option<Loading<F>>,
    ) -> Result<(Arc<Configuration>, StateMachine), Refused> {
        while self.arrivals.load_next(&mut receiver, &mut loading)? {}
        receiver.publish()?;
        let reader = Reader::open_verified(&self.arrivals.fs, &self.arrivals.dir, &self.content.snapshot)?;
        let configuration = self.configuration_of(&reader)?;
        let map = match loading.unwrap_or_else(|| Loading::InMemory(Building::new(0))) {
            Loading::InMemory(building) => {
                jobs::as_named(building.finish().map_err(LoadError::from)?, &reader)?
            }
            Loading::OnDisk(spilling) => spilling.finish(&reader)?,
        };
        Ok((configuration, map))
    }

    /// The configuration in the file, if that is of this cluster and as announced.
    fn configuration_of(&self, reader: &Reader) -> Result<Arc<Configuration>, Refused> {
        let configuration = jobs::own_configuration(reader, self.arrivals.cluster)?;
        if configuration.membership() != self.announcement.membership {
            return Err("the snapshot and its announcement list different members".to_owned().into());
        }
        if self.is_stream() && !configuration.cluster_version.has_tables() {
            return Err("the snapshot's cluster version allows no tables".to_owned().into());
        }
        Ok(configuration)
    }

    fn take_work(&mut self) -> Result<Work<F>, Refused> {
        self.work.take().ok_or_else(|| "the transfer has ended".to_owned().into())
    }
}

impl<F: Fs> Drop for Arriving<F> {
    fn drop(&mut self) {
        *lock(&self.arrivals.progress.0) = None;
        let Some(mut work) = self.work.take() else { return };
        // The partial map is not kept for a transfer that may never resume, so it is rebuilt from the file.
        if let Work::File(receiver, loading) = &mut work {
            receiver.rewind();
            *loading = None;
        }
        // On a full disk the partial file would take space that the log needs.
        if self.arrivals.find_room(self.content.length.saturating_sub(work.offset())).is_ok() {
            *lock(&self.arrivals.broken_off) = Some((self.content, work));
        }
    }
}
