//! Reads and writes the small files that a node keeps beside its log. What they say is in
//! [`membership::files`](super::membership::files).

use std::io;
use std::path::{Path, PathBuf};

use raftmap_storage::fs::{File, Fs, read_exact_at, write_all_at};
use raftmap_storage::names::{CLUSTER, COMMIT, FENCED, PEERS};
use raftmap_storage::types::DiskId;
use raftmap_storage::{DirGuard, disk_of};

use super::fault::chain;
use super::membership::files::{self, ClusterRecord, FILE_BYTES_MAX, Incarnations, NotStored, StateFile};
use crate::raft::roster::ClusterUuid;
use crate::wire::cluster::CommitMark;

/// The files of one open data directory. Every call blocks on the disk.
#[derive(Clone)]
pub struct StateFiles<F: Fs> {
    fs: F,
    dir: PathBuf,
    disk: DiskId,
    /// Nobody else opens the directory while a file is written.
    guard: DirGuard<F>,
}

impl<F: Fs> StateFiles<F> {
    /// The files in `dir`, whose id is `disk`.
    pub fn new(fs: F, dir: &Path, disk: DiskId, guard: DirGuard<F>) -> Self {
        Self { fs, dir: dir.into(), disk, guard }
    }

    /// The content of `CLUSTER`. A corrupt file still says that this node has heard of a cluster.
    pub(super) fn cluster(&self) -> io::Result<Option<ClusterRecord>> {
        let Some(bytes) = read(&self.fs, &self.dir, CLUSTER)? else { return Ok(None) };
        let Some((disk, record)) = ClusterRecord::decode(&bytes) else {
            tracing::warn!(dir = %self.dir.display(), "{CLUSTER} is corrupt: the cluster id is taken from the log");
            return Ok(Some(ClusterRecord::default()));
        };
        Ok((disk == self.disk).then_some(record))
    }

    /// The mark in `COMMIT`, which a power cut may have torn.
    pub(super) fn commit(&self) -> io::Result<Option<CommitMark>> {
        let found = read(&self.fs, &self.dir, COMMIT)?.and_then(|bytes| files::decode_commit(&bytes));
        Ok(found.filter(|(disk, _)| *disk == self.disk).map(|(_, mark)| mark))
    }

    /// The content of `PEERS`.
    pub(super) fn peers(&self) -> io::Result<Incarnations> {
        let Some(bytes) = read(&self.fs, &self.dir, PEERS)? else { return Ok(Incarnations::new()) };
        Ok(files::decode_peers(&bytes).unwrap_or_else(|| {
            tracing::warn!(dir = %self.dir.display(), "{PEERS} cannot be read: the other members are met anew");
            Incarnations::new()
        }))
    }

    /// Writes one file.
    ///
    /// # Errors
    /// See [`NotStored`]. Nothing depends on `COMMIT` and `PEERS`: a failure there is only logged.
    pub fn store(&self, file: &StateFile) -> Result<(), NotStored> {
        let (name, written) = match file {
            StateFile::Cluster(record) => return self.replace_durably(CLUSTER, &record.encode(self.disk)),
            StateFile::Fenced(why) => {
                return self.replace_durably(FENCED, &files::encode_fenced(self.disk, why));
            }
            StateFile::Commit { mark, sync } => (COMMIT, self.mark_commit(*mark, *sync)),
            // Without a sync of the directory: one that fails says so only once, and the log must hear of it.
            StateFile::Peers(peers) => (PEERS, self.replace(PEERS, &files::encode_peers(peers))),
        };
        match written {
            Err(error) if !is_no_space(&error) => {
                tracing::warn!(dir = %self.dir.display(), %error, "{name} was not written");
            }
            Ok(()) | Err(_) => {}
        }
        Ok(())
    }

    /// Notes why this data directory lacks something: the next start takes it for damaged.
    pub fn note_rollback(&self, why: &str) {
        if let Err(error) = raftmap_storage::forgot::note(&self.fs, &self.dir, why) {
            tracing::warn!(dir = %self.dir.display(), %error, "the others will have to say it again: {why}");
        }
    }

    /// Deletes the files in `damaged/`.
    pub fn delete_quarantine(&self) {
        if let Err(error) = raftmap_storage::clear_aside(&self.fs, &self.dir) {
            tracing::warn!(dir = %self.dir.display(), error = chain(&error), "the damaged files stay where they are");
        }
    }

    fn replace_durably(&self, name: &str, bytes: &[u8]) -> Result<(), NotStored> {
        let failed =
            |error| NotStored::Failed(format!("cannot write {}: {error}", self.dir.join(name).display()));
        match self.replace(name, bytes) {
            Err(error) if is_no_space(&error) => Err(NotStored::NoSpace),
            replaced => replaced.and_then(|()| self.fs.sync_dir(&self.dir)).map_err(failed),
        }
    }

    fn replace(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        let temp = self.fs.temp(&self.dir)?;
        write_all_at(&temp, bytes, 0)?;
        temp.sync_data()?;
        self.guard.check()?;
        self.fs.persist(temp, &self.dir.join(name)).map(drop)
    }

    fn mark_commit(&self, mark: CommitMark, sync: bool) -> io::Result<()> {
        let bytes = files::encode_commit(self.disk, mark);
        let file = match self.fs.open(&self.dir.join(COMMIT), true) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return self.replace(COMMIT, &bytes),
            file => file?,
        };
        self.guard.check()?;
        write_all_at(&file, &bytes, 0)?;
        if sync { file.sync_data() } else { Ok(()) }
    }
}

/// The cluster id that `CLUSTER` records for the data directory `dir`, which may be damaged and need not be open.
pub fn cluster_id_of(fs: &impl Fs, dir: &Path) -> Option<ClusterUuid> {
    let (disk, record) = ClusterRecord::decode(&read(fs, dir, CLUSTER).ok()??)?;
    record.id.filter(|_| disk_of(fs, dir).is_none_or(|own| own == disk))
}

/// Why the node in `dir` was fenced, if it was.
pub fn fenced(fs: &impl Fs, dir: &Path) -> io::Result<Option<String>> {
    let Some(disk) = disk_of(fs, dir) else { return Ok(None) };
    Ok(read(fs, dir, FENCED)?.and_then(|bytes| files::decode_fenced(&bytes, disk)))
}

/// The content of a file, if it exists. What is cut off at the limit fails its checksum.
fn read(fs: &impl Fs, dir: &Path, name: &str) -> io::Result<Option<Vec<u8>>> {
    let file = match fs.open(&dir.join(name), false) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        file => file?,
    };
    let mut bytes = vec![0; file.len()?.min(FILE_BYTES_MAX as u64) as usize];
    read_exact_at(&file, &mut bytes, 0)?;
    Ok(Some(bytes))
}

fn is_no_space(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}
