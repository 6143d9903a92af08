//! Reads and writes the *state files*, the small files beside the log.
//!
//! | file      | content                                                | written                       |
//! |-----------|--------------------------------------------------------|-------------------------------|
//! | `CLUSTER` | the cluster id, and that this node has heard of one    | durably                       |
//! | `FENCED`  | why this node refuses to start                         | durably                       |
//! | `COMMIT`  | the *commit mark*: an entry known to be committed      | in place; a failure is logged |
//! | `SCRUB`   | how far the background check of the tables has come    | in place; a failure is logged |
//! | `PEERS`   | each peer's data directory and its count of starts     | replaced; a failure is logged |
//!
//! A member also keeps the files that `membership::records` lists. A restore leaves `RAFTMAP-RESTORED`, which is written durably.
//!
//! A file is either *replaced*, by renaming a synced temporary file, or *overwritten* in place, which needs no disk
//! space. All files but `PEERS` name the disk id (see `replica::membership::peers`) of their data directory. A file
//! that was copied to another directory is therefore ignored there.
//!
//! [`membership::files`](crate::replica::membership::files) encodes the content. The module `member_note` adds a
//! file for members. Two more files belong
//! to storage, and are only written through this module: `NODE`, which names the directory's node and cluster, and
//! `FORGOT`, which marks a directory that has lost data.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use raftmap_storage::fs::{File, Fs, read_exact_at, write_all_at};
use raftmap_storage::names::{
    CHANGED_KEYS_FILE, CLUSTER, COMMIT, FENCED, LEADERSHIPS_FILE, LOG_CLOCK_FILE, MEMBER_NOTE_FILE, PEERS,
    RESTORED_FILE, SCRUB_PROGRESS_FILE, WITNESS_FILE,
};
use raftmap_storage::types::{ClusterId, DiskId};
use raftmap_storage::{DirGuard, boots, disk_of};

use crate::kv::ChangedKeys;
use crate::raft::membership::configuration::ClusterUuid;
use crate::raft::{Incarnation, Leaderships, Witnessed};
use crate::replica::membership::files::{
    self, COMMIT_MARK_BYTES, ClusterRecord, PeerStartRecords, STATE_FILE_BYTES_MAX, StateFileError,
    StateFileWrite,
};
use crate::replica::membership::restored::RestoreRecord;
use crate::replica::stop::chain;
use crate::replica::tables::damage::ScrubResumeMark;
use crate::server::directory_use::read_member_note;
use crate::server::io::node_state::lock;
use crate::server::member_note::MemberNote;
use crate::wire::cluster::CommittedEntryFingerprint;

/// The files that cannot be rebuilt after their loss. The node *holds* them: it keeps their content in memory, and
/// writes a file again if another program deletes it. None of them is overwritten in place.
const HELD_FILES: [&str; 3] = [boots::FILE_NAME, CLUSTER, RESTORED_FILE];

/// Access to the state files of one open data directory. Every read and write blocks on the disk.
#[derive(Clone)]
pub struct StateFiles<F: Fs> {
    fs: F,
    dir: PathBuf,
    /// The id of the data directory.
    disk: DiskId,
    /// Keeps the data directory locked while a file is written. Its `check` fails if another program has put a
    /// different directory at the path, and it keeps the content of the [`HELD_FILES`].
    guard: DirGuard<F>,
    /// `COMMIT`, which a leader keeps open because it writes there before each acknowledgement.
    open_commit: Arc<Mutex<Option<Box<dyn File>>>>,
}

impl<F: Fs> StateFiles<F> {
    /// Creates the access to the files in the data directory `dir`, whose id is `disk`.
    pub fn new(fs: F, dir: &Path, disk: DiskId, guard: DirGuard<F>) -> Self {
        Self { fs, dir: dir.into(), disk, guard, open_commit: Arc::default() }
    }

    /// Starts to hold those of the [`HELD_FILES`] that exist, because a later start depends on them.
    pub(crate) fn hold(&self) -> io::Result<()> {
        for name in HELD_FILES {
            if let Some(content) = read_state_file(&self.fs, &self.dir, name)? {
                self.guard.hold_small_file(name, content);
            }
        }
        Ok(())
    }

    /// Reads `CLUSTER`. Returns `None` if the file is missing or belongs to another directory. A corrupt file yields an
    /// empty record, because it still shows that this node has heard of a cluster.
    pub(crate) fn read_cluster_record(&self) -> io::Result<Option<ClusterRecord>> {
        let Some(bytes) = read_state_file(&self.fs, &self.dir, CLUSTER)? else { return Ok(None) };
        let Some((disk, record)) = ClusterRecord::decode(&bytes) else {
            tracing::warn!(
                dir = %self.dir.display(),
                "{CLUSTER} cannot be decoded: the cluster id is taken from the log"
            );
            return Ok(Some(ClusterRecord::default()));
        };
        Ok((disk == self.disk).then_some(record))
    }

    /// Reads the marks in `COMMIT`, latest first. There are none if the file is missing, belongs to another directory, or
    /// was torn by a power cut.
    pub(crate) fn read_commit_marks(&self) -> io::Result<Vec<CommittedEntryFingerprint>> {
        read_commit_marks(&self.fs, &self.dir, self.disk)
    }

    /// Reads `RAFTMAP-SEEN`. Returns no records if the file is missing or torn.
    pub(crate) fn read_witnessed(&self) -> io::Result<Vec<(Incarnation, Witnessed)>> {
        let bytes = read_state_file(&self.fs, &self.dir, WITNESS_FILE)?;
        Ok(bytes.and_then(|bytes| files::decode_witness_file(&bytes, self.disk)).unwrap_or_default())
    }

    /// Reads `PEERS`. Returns no records if the file is missing or corrupt.
    pub(crate) fn read_peer_start_records(&self) -> io::Result<PeerStartRecords> {
        let Some(bytes) = read_state_file(&self.fs, &self.dir, PEERS)? else {
            return Ok(PeerStartRecords::new());
        };
        Ok(files::decode_peers_file(&bytes).unwrap_or_else(|| {
            tracing::warn!(
                dir = %self.dir.display(),
                "{PEERS} cannot be read: it is rebuilt from new handshakes"
            );
            PeerStartRecords::new()
        }))
    }

    /// Reads `SCRUB`. If the file is unusable for any reason, returns the default mark, with which the check starts
    /// over.
    pub(crate) fn read_scrub_mark(&self) -> ScrubResumeMark {
        let Ok(Some(bytes)) = read_state_file(&self.fs, &self.dir, SCRUB_PROGRESS_FILE) else {
            return ScrubResumeMark::default();
        };
        content_if_of_disk(files::decode_scrub_file(&bytes), self.disk).unwrap_or_default()
    }

    /// Reads `RAFTMAP-CHANGED`. Returns `None` if the file is unusable for any reason.
    pub(crate) fn read_changed_keys(&self) -> Option<ChangedKeys> {
        files::decode_changed_keys_file(&read_state_file(&self.fs, &self.dir, CHANGED_KEYS_FILE).ok()??)
    }

    /// Writes one file, in the way that its kind requires.
    ///
    /// # Errors
    /// `CLUSTER`, `FENCED` or `RAFTMAP-RESTORED` was not written: see [`StateFileError`]. The node can do without the other
    /// files, so a failure to write them is only logged.
    pub fn store(&self, file: &StateFileWrite) -> Result<(), StateFileError> {
        match file {
            StateFileWrite::Cluster(record) => self.replace_durably(CLUSTER, &record.encode(self.disk))?,
            StateFileWrite::Fenced(why) => {
                self.replace_durably(FENCED, &files::encode_fenced_file(self.disk, why))?
            }
            StateFileWrite::Restored(record) => {
                self.replace_durably(RESTORED_FILE, &record.encode(self.disk))?
            }
            StateFileWrite::Commit { mark, sync } => {
                // The replica decides whether this mark must be synced.
                let bytes = files::encode_commit_file(self.disk, *mark);
                self.warn_unless_written(COMMIT, self.overwrite(COMMIT, &bytes, *sync));
            }
            // A failure is not logged, as it would be for every write. The first mark follows, and reports it.
            StateFileWrite::Acknowledged(mark) => drop(self.write_second_mark(*mark)),
            StateFileWrite::Boot { count, is_suspect } => {
                let content = |temp: &F::Temp| boots::encode(*count, *is_suspect, temp.birth());
                self.sync_replaced(boots::FILE_NAME, self.replace_with(boots::FILE_NAME, content))?;
            }
            StateFileWrite::Witnessed(records) => {
                let bytes = files::encode_witness_file(self.disk, records);
                self.warn_unless_written(WITNESS_FILE, self.overwrite(WITNESS_FILE, &bytes, false));
            }
            StateFileWrite::Leaderships(list) => {
                let bytes = files::encode_leaderships_file(self.disk, list);
                self.warn_unless_written(LEADERSHIPS_FILE, self.overwrite(LEADERSHIPS_FILE, &bytes, false));
            }
            StateFileWrite::Scrub(mark) => {
                // Lost progress only repeats some work, but a suspicion that a table is damaged must survive a crash.
                let sync = mark.suspect.is_some();
                let bytes = files::encode_scrub_file(self.disk, mark);
                self.warn_unless_written(
                    SCRUB_PROGRESS_FILE,
                    self.overwrite(SCRUB_PROGRESS_FILE, &bytes, sync),
                );
            }
            StateFileWrite::RemoveClock => {
                let _removed_at_the_next_open =
                    self.guard.check().and_then(|()| self.fs.remove(&self.dir.join(LOG_CLOCK_FILE)));
            }
            StateFileWrite::ChangedKeys(summary) => {
                self.replace_or_warn(CHANGED_KEYS_FILE, &files::encode_changed_keys_file(summary));
            }
            // The directory is not synced. The system reports an I/O error only once, and the log writer must be the
            // one to see it.
            StateFileWrite::Peers(peers) => self.replace_or_warn(PEERS, &files::encode_peers_file(peers)),
        }
        Ok(())
    }

    /// Writes `mark` after the first mark of `COMMIT`, with a single call once the file is open.
    fn write_second_mark(&self, mark: CommittedEntryFingerprint) -> io::Result<()> {
        let mut open = lock(&self.open_commit);
        let file = match &mut *open {
            Some(file) => file,
            None => open.insert(Box::new(self.fs.open(&self.dir.join(COMMIT), true)?)),
        };
        file.write_at(&files::encode_commit_file(self.disk, mark), COMMIT_MARK_BYTES as u64).map(drop)
    }

    /// Writes a new cluster name to `NODE`. Returns `false` if disk space or file descriptors are short at the moment.
    pub(super) fn store_cluster_name(&self, name: ClusterId) -> Result<bool, String> {
        let stored = self.guard.set_cluster(name);
        stored.map_err(|error| format!("cannot write NODE in {}: {error}", self.dir.display()))
    }

    /// Logs a failure to write the file `name`, unless the cause is a full disk.
    fn warn_unless_written(&self, name: &str, written: io::Result<()>) {
        if let Err(error) = written
            && !is_no_space(&error)
        {
            tracing::warn!(
                dir = %self.dir.display(),
                %error,
                "{name} was not written"
            );
        }
    }

    pub(crate) fn disk_id(&self) -> DiskId {
        self.disk
    }

    /// Replaces a file that the node can do without, and only logs a failure. Does not sync the directory.
    pub(super) fn replace_or_warn(&self, name: &str, bytes: &[u8]) {
        self.warn_unless_written(name, self.replace(name, bytes));
    }

    /// Writes a member's note, unless the directory has the same already.
    pub(crate) fn store_member_note(&self, note: &MemberNote) {
        if read_member_note(&self.fs, &self.dir).as_ref() != Some(note) {
            self.replace_or_warn(MEMBER_NOTE_FILE, &note.encode());
        }
    }

    /// Removes the note of a member that has run in this directory before.
    pub(crate) fn remove_member_note(&self) {
        if read_member_note(&self.fs, &self.dir).is_some() {
            let _only_messages_suffer = self.fs.remove(&self.dir.join(MEMBER_NOTE_FILE));
        }
    }

    fn write_error(&self, name: &str, error: &io::Error) -> StateFileError {
        let advice = raftmap_storage::advice_unless_explained(error, "");
        StateFileError::Failed(format!("cannot write {}: {error}{advice}", self.dir.join(name).display()))
    }

    /// Records why this data directory has lost state that peers remember, so that the next start treats it as damaged.
    pub fn record_stale_directory(&self, why: &str) {
        if let Err(error) = raftmap_storage::forgot::write_stale_marker(&self.fs, &self.dir, why) {
            tracing::warn!(
                dir = %self.dir.display(),
                %error,
                "cannot record the rollback, so the peers will have to report it again: {why}"
            );
        }
    }

    /// Returns the size and the free space of the directory's disk, or `None` if they are unknown.
    pub fn read_disk(&self) -> Option<raftmap_storage::table::DiskUsage> {
        raftmap_storage::measure_disk(&self.fs, &self.dir)
    }

    /// Deletes the files that were set aside in `damaged/` when this node was rebuilt.
    pub fn delete_quarantine(&self) {
        if let Err(error) = raftmap_storage::clear_aside(&self.fs, &self.dir) {
            tracing::warn!(
                dir = %self.dir.display(),
                error = chain(&error),
                "cannot delete the quarantined files"
            );
        }
    }

    /// Marks the files in `damaged/` as needed. After a failure, the node's next start tries again.
    pub fn keep_quarantine(&self) {
        if let Err(error) = raftmap_storage::keep_aside(&self.fs, &self.dir) {
            tracing::error!(
                dir = %self.dir.display(),
                error = chain(&error),
                "cannot protect the quarantined files from another rebuild: move them elsewhere"
            );
        }
    }

    /// Replaces a file, and syncs the directory so that the new content survives a crash.
    fn replace_durably(&self, name: &str, bytes: &[u8]) -> Result<(), StateFileError> {
        self.sync_replaced(name, self.replace(name, bytes))
    }

    /// Syncs the directory if the file `name` was `replaced`.
    fn sync_replaced(&self, name: &str, replaced: io::Result<()>) -> Result<(), StateFileError> {
        let failed = |error| self.write_error(name, &error);
        match replaced {
            Err(error) if is_no_space(&error) => Err(StateFileError::NoSpace),
            replaced => replaced.and_then(|()| self.fs.sync_dir(&self.dir)).map_err(failed),
        }
    }

    /// Replaces a file atomically, by renaming a synced temporary file. Does not sync the directory.
    fn replace(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        self.replace_with(name, |_| bytes.to_vec())
    }

    /// Like [`Self::replace`], for `content` that depends on the new file.
    fn replace_with(&self, name: &str, content: impl FnOnce(&F::Temp) -> Vec<u8>) -> io::Result<()> {
        let temp = self.fs.temp(&self.dir)?;
        let bytes = &content(&temp);
        write_all_at(&temp, bytes, 0)?;
        temp.sync_data()?;

        self.guard.check()?;
        let rename = || self.fs.persist(temp, &self.dir.join(name)).map(drop);
        if HELD_FILES.contains(&name) { self.guard.replace_small_file(name, bytes, rename) } else { rename() }
    }

    /// Overwrites a file of a fixed length in place, and syncs it if `sync` is set. A missing file is created.
    fn overwrite(&self, name: &str, bytes: &[u8], sync: bool) -> io::Result<()> {
        let file = match self.fs.open(&self.dir.join(name), true) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                // Another program may have deleted the file that a leader has open.
                drop(lock(&self.open_commit).take());
                return self.replace(name, bytes);
            }
            file => file?,
        };

        self.guard.check()?;
        write_all_at(&file, bytes, 0)?;
        if sync { file.sync_data() } else { Ok(()) }
    }
}

/// Returns the cluster id that `CLUSTER` records for the data directory `dir`, which may be damaged and need not be
/// open. If the directory's own disk id is unreadable, the file is trusted.
pub fn read_cluster_id(fs: &impl Fs, dir: &Path) -> Option<ClusterUuid> {
    let Ok(Some(bytes)) = read_state_file(fs, dir, CLUSTER) else { return None };
    let (named_disk, record) = ClusterRecord::decode(&bytes)?;
    let id = record.id?;

    match disk_of(fs, dir) {
        Some(own_disk) if own_disk != named_disk => None,
        _ => Some(id),
    }
}

/// Reads the marks in the `COMMIT` of the data directory `dir`, whose id is `disk`. The latest comes first.
pub(crate) fn read_commit_marks(
    fs: &impl Fs,
    dir: &Path,
    disk: DiskId,
) -> io::Result<Vec<CommittedEntryFingerprint>> {
    let bytes = read_state_file(fs, dir, COMMIT)?.unwrap_or_default();
    let mut marks: Vec<_> =
        files::decode_commit_marks(&bytes).filter_map(|mark| content_if_of_disk(Some(mark), disk)).collect();
    marks.sort_by_key(|mark| std::cmp::Reverse(mark.position.index));
    Ok(marks)
}

/// Reads `RAFTMAP-LEADERS` in the data directory `dir`, whose id is `disk`. Returns `None` if the file is missing or torn.
pub(crate) fn read_stored_leaderships(
    fs: &impl Fs,
    dir: &Path,
    disk: DiskId,
) -> io::Result<Option<Leaderships>> {
    let bytes = read_state_file(fs, dir, LEADERSHIPS_FILE)?;
    Ok(bytes.and_then(|bytes| files::decode_leaderships_file(&bytes, disk)))
}

/// Reads `RAFTMAP-RESTORED` in the data directory `dir`, whose id is `disk`. Returns `None` if the file is missing, corrupt or
/// of another directory.
pub(crate) fn read_restore_record(
    fs: &impl Fs,
    dir: &Path,
    disk: DiskId,
) -> io::Result<Option<RestoreRecord>> {
    let Some(bytes) = read_state_file(fs, dir, RESTORED_FILE)? else { return Ok(None) };
    Ok(content_if_of_disk(RestoreRecord::decode(&bytes), disk))
}

/// Returns why the node in `dir` was *fenced*, or `None` if it was not. A fenced node refuses to start, because its log
/// conflicts with the cluster's.
pub fn read_fence_reason(fs: &impl Fs, dir: &Path) -> io::Result<Option<String>> {
    let Some(disk) = disk_of(fs, dir) else { return Ok(None) };
    Ok(read_state_file(fs, dir, FENCED)?.and_then(|bytes| files::decode_fenced_file(&bytes, disk)))
}

/// Returns the content of a decoded file if the file names `disk`, and so belongs to that data directory.
fn content_if_of_disk<T>(decoded: Option<(DiskId, T)>, disk: DiskId) -> Option<T> {
    let (named_disk, content) = decoded?;
    (named_disk == disk).then_some(content)
}

/// Returns the content of a state file, or `None` if the file does not exist. An oversized file is cut off at the
/// limit, and then fails its checksum.
fn read_state_file(fs: &impl Fs, dir: &Path, name: &str) -> io::Result<Option<Vec<u8>>> {
    read_up_to(fs, dir, name, STATE_FILE_BYTES_MAX)
}

/// Returns at most the first `bytes_max` bytes of a file, or `None` if the file does not exist.
fn read_up_to(fs: &impl Fs, dir: &Path, name: &str, bytes_max: usize) -> io::Result<Option<Vec<u8>>> {
    let file = match fs.open(&dir.join(name), false) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        file => file?,
    };

    let mut bytes = vec![0; file.len()?.min(bytes_max as u64) as usize];
    read_exact_at(&file, &mut bytes, 0)?;
    Ok(Some(bytes))
}

fn is_no_space(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

#[cfg(test)]
mod tests {
    use raftmap_storage::Wal;
    use raftmap_storage::model::{FsOperation, ModelFs};
    use raftmap_storage::types::{NodeId, Position};

    use super::*;
    use crate::replica::membership::files::PeerStartRecord;

    const DIR: &str = "/ours";
    const ID: ClusterUuid = ClusterUuid::from_bytes([7; 16]);

    fn open(fs: &ModelFs) -> (StateFiles<ModelFs>, Wal<ModelFs>) {
        let identity = raftmap_storage::DataDirIdentity { cluster: ClusterId([1; 16]), node: NodeId(1) };
        let options = raftmap_storage::WalOptions::new(Some(1_000), 512);
        let (wal, _) = raftmap_storage::open(fs.clone(), Path::new(DIR), identity, options).unwrap();
        (StateFiles::new(fs.clone(), Path::new(DIR), wal.disk_id(), wal.guard()), wal)
    }

    fn sample_record() -> ClusterRecord {
        ClusterRecord { id: Some(ID), ..ClusterRecord::default() }
    }

    fn mark(index: u64) -> CommittedEntryFingerprint {
        CommittedEntryFingerprint { position: Position::new(index, 2), checksum: 3 }
    }

    fn peers() -> PeerStartRecords {
        [(NodeId(3), PeerStartRecord { disk: DiskId([3; 16]), boot: 5, memory: None, disk_space: None })]
            .into()
    }

    fn sample_files() -> [(&'static str, StateFileWrite); 4] {
        [
            (CLUSTER, StateFileWrite::Cluster(sample_record())),
            (FENCED, StateFileWrite::Fenced("why".into())),
            (COMMIT, StateFileWrite::Commit { mark: mark(9), sync: false }),
            (PEERS, StateFileWrite::Peers(peers())),
        ]
    }

    /// A directory sync for the other two could consume an I/O error that the log writer must see.
    #[test]
    fn state_files_are_read_back_and_only_the_cluster_and_fenced_files_sync_the_directory() {
        let fs = ModelFs::new(1);
        let (files, _wal) = open(&fs);
        for (name, file) in sample_files() {
            let before = fs.call_count_of(FsOperation::SyncDir);
            assert_eq!(files.store(&file), Ok(()));
            assert_eq!(
                fs.call_count_of(FsOperation::SyncDir) > before,
                [CLUSTER, FENCED].contains(&name),
                "{name}"
            );
        }
        assert_eq!(
            (files.read_cluster_record().unwrap(), read_cluster_id(&fs, Path::new(DIR))),
            (Some(sample_record()), Some(ID))
        );
        assert_eq!(read_fence_reason(&fs, Path::new(DIR)).unwrap().as_deref(), Some("why"));
        assert_eq!(
            (files.read_commit_marks().unwrap().pop(), files.read_peer_start_records().unwrap()),
            (Some(mark(9)), peers())
        );
    }

    #[test]
    fn the_commit_mark_is_overwritten_in_place_and_synced_only_on_request() {
        let fs = ModelFs::new(1);
        let (files, _wal) = open(&fs);
        files.store(&StateFileWrite::Commit { mark: mark(1), sync: false }).unwrap();
        for (index, sync) in [(2, false), (3, true)] {
            let renames = fs.call_count_of(FsOperation::Persist);
            let syncs = fs.call_count_of(FsOperation::SyncData);
            files.store(&StateFileWrite::Commit { mark: mark(index), sync }).unwrap();
            assert_eq!(
                (fs.call_count_of(FsOperation::Persist), fs.call_count_of(FsOperation::SyncData) > syncs),
                (renames, sync)
            );
            assert_eq!(files.read_commit_marks().unwrap(), [mark(index)]);
        }
    }

    #[test]
    fn state_files_of_another_data_directory_are_ignored_and_a_corrupt_cluster_file_is_not() {
        let fs = ModelFs::new(1);
        let dir = Path::new(DIR);
        let other = DiskId([8; 16]);
        let (files, _wal) = open(&fs);
        fs.put(&dir.join(CLUSTER), sample_record().encode(other));
        fs.put(&dir.join(COMMIT), files::encode_commit_file(other, mark(9)));
        fs.put(&dir.join(FENCED), files::encode_fenced_file(other, "why"));
        assert_eq!((files.read_cluster_record().unwrap(), read_cluster_id(&fs, dir)), (None, None));
        assert_eq!(
            (files.read_commit_marks().unwrap().pop(), read_fence_reason(&fs, dir).unwrap()),
            (None, None)
        );
        fs.put(&dir.join(CLUSTER), b"torn".to_vec());
        assert_eq!(files.read_cluster_record().unwrap(), Some(ClusterRecord::default()));
    }

    #[test]
    fn no_state_file_is_written_after_the_data_directory_was_swapped() {
        let fs = ModelFs::new(1);
        let theirs = ModelFs::new(2);
        let (files, _wal) = open(&fs);
        drop(open(&theirs));
        for path in theirs.files().iter() {
            fs.put(path, theirs.peek(path).unwrap());
        }
        for (name, file) in sample_files() {
            assert_eq!(files.store(&file).is_err(), [CLUSTER, FENCED].contains(&name), "{name}");
            assert_eq!(fs.peek(&Path::new(DIR).join(name)), None);
        }
    }
}
