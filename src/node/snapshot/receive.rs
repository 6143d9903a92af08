//! Snapshots on their way in, whatever carries them: where a transfer goes on that broke off, what becomes of
//! its bytes, and what a failure means to the node.

use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use raftmap_storage::DirGuard;
use raftmap_storage::fs::Fs;
use raftmap_storage::snapshot::{CHUNK, Reader, Receiver, SnapshotError};
use raftmap_storage::types::{ClusterId, NodeId, SnapshotId};

use super::jobs::{self, LoadError};
use super::load::Building;
use crate::node::host::Arrived;
use crate::node::shared::lock;
use crate::node::stop::{StopReason, chain};
use crate::wire::peer::Announcement;

/// Most bytes of a snapshot that a leader may send.
const SNAPSHOT_MAX: u64 = 1 << 40;

/// Where a node takes snapshots in.
pub struct Arrivals<F: Fs> {
    fs: F,
    dir: PathBuf,
    cluster: ClusterId,
    guard: Option<DirGuard<F>>,
    /// A snapshot whose transfer broke off: another one of the same digest goes on where it stopped.
    broken_off: Arc<Mutex<Option<Receiver<F>>>>,
    progress: Gauge,
}

/// Shows others how far a snapshot is.
#[derive(Clone, Debug, Default)]
pub struct Gauge(Arc<Mutex<Option<Progress>>>);

impl Gauge {
    /// Of the snapshot that is coming in, if there is one.
    pub fn read(&self) -> Option<Progress> {
        *lock(&self.0)
    }
}

/// How much of a snapshot is here.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// Bytes that have come.
    pub here: u64,
    /// Bytes in all.
    pub of: u64,
}

/// Why a snapshot is not taken.
#[derive(Debug)]
pub struct Refused {
    /// In words for the sender.
    pub why: String,
    /// The disk itself has failed, what it holds is unknown, and the node must stop.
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
            broken_off: self.broken_off.clone(),
            progress: self.progress.clone(),
        }
    }
}

impl<F: Fs> Arrivals<F> {
    /// Into this directory, of this cluster.
    pub fn new(fs: F, dir: PathBuf, cluster: ClusterId) -> Self {
        Self { fs, dir, cluster, guard: None, broken_off: Arc::default(), progress: Gauge::default() }
    }

    /// Publishes only in the directory that `guard` holds.
    pub fn guarded(self, guard: DirGuard<F>) -> Self {
        Self { guard: Some(guard), ..self }
    }

    /// Of each snapshot that comes in here.
    pub fn progress(&self) -> Gauge {
        self.progress.clone()
    }

    /// Takes an announced snapshot of `length` bytes up, where its last transfer broke off or anew.
    ///
    /// # Errors
    /// The announcement is none, or the snapshot cannot be taken.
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
        // Half a map is not kept for a transfer that may never go on.
        receiver.rewind();
        let work = Some((receiver, Building::new(length)));
        let arriving = Arriving { arrivals: self.clone(), from, announcement, work };
        // Found out at the end, it would have filled the disk for nothing, again and again.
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

    /// Whether `left` bytes that are to come have room.
    fn find_room(&self, left: u64) -> Result<(), String> {
        match self.fs.available_space(&self.dir) {
            Ok(space) if space < left => {
                Err(format!("{left} bytes are to come, the disk has room for {space}"))
            }
            // Where the room cannot be told, writing finds out, and a disk that fails stops the node there.
            Ok(_) | Err(_) => Ok(()),
        }
    }
}

/// A snapshot on its way in. Dropped before its end, it has broken off: what came is kept for the next
/// transfer if the disk has room for the rest.
pub struct Arriving<F: Fs> {
    arrivals: Arrivals<F>,
    from: NodeId,
    announcement: Announcement,
    /// `None` once it has ended, or failed: a receiver that failed once takes nothing more.
    work: Option<(Receiver<F>, Building)>,
}

impl<F: Fs> Arriving<F> {
    /// How many of its bytes are here.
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
        // After a break the map catches up at twice the file's pace: all at once, the sender would give up meanwhile.
        for _ in 0..2 * bytes.len().div_ceil(CHUNK) {
            let Some(content) = receiver.read_back()? else { break };
            building.feed(content);
        }
        *lock(&self.arrivals.progress.0) =
            Some(Progress { here: receiver.offset(), of: receiver.id().length });
        self.work = Some((receiver, building));
        Ok(())
    }

    /// Publishes the file and ends its map, so that the replica only has to exchange its own.
    ///
    /// # Errors
    /// It is not what was announced, or cannot be kept.
    pub fn finish(mut self) -> Result<Arrived, Refused> {
        let (mut receiver, mut building) = self.take_work()?;
        while let Some(content) = receiver.read_back()? {
            building.feed(content);
        }
        receiver.publish()?;
        let Arrivals { fs, dir, cluster, .. } = &self.arrivals;
        let Announcement { term, snapshot, membership } = self.announcement.clone();
        let reader = Reader::open_verified(fs, dir, &snapshot)?;
        let map = jobs::as_named(building.finish().map_err(LoadError::from)?, &reader)?;
        let configuration = jobs::own_configuration(&reader, *cluster)?;
        if configuration.membership() != membership {
            return Err("the snapshot and its announcement name other members".to_owned().into());
        }
        Ok(Arrived { from: self.from, term, snapshot, configuration, map })
    }

    fn take_work(&mut self) -> Result<(Receiver<F>, Building), Refused> {
        self.work.take().ok_or_else(|| "the transfer has ended".to_owned().into())
    }
}

impl<F: Fs> Drop for Arriving<F> {
    fn drop(&mut self) {
        *lock(&self.arrivals.progress.0) = None;
        let Some((receiver, _)) = self.work.take() else { return };
        let left = receiver.id().length.saturating_sub(receiver.offset());
        // On a full disk its bytes are in the way of the log.
        if self.arrivals.find_room(left).is_ok() {
            *lock(&self.arrivals.broken_off) = Some(receiver);
        }
    }
}
