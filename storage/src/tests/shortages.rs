//! Calls that fail for lack of file descriptors or memory, errors that the model disk does not have.

use std::io;
use std::sync::Mutex;

use rustix::io::Errno;

use super::*;
use crate::fs::LockError;
use crate::model::{ModelFile, ModelLock, ModelTempFile};
use crate::table::{BlockCache, TableDir};

/// A model disk that refuses one call with an error of the operating system. The refused call has no effect.
#[derive(Clone)]
struct RefusingFs {
    inner: ModelFs,
    refusal: Arc<Mutex<Option<(&'static str, Errno)>>>,
    /// The error of every `open`.
    open_refusal: Option<Errno>,
    is_volatile: bool,
}

impl RefusingFs {
    fn new() -> Self {
        Self { inner: ModelFs::new(1), refusal: Arc::default(), open_refusal: None, is_volatile: false }
    }

    /// Schedules `errno` for the next call of `method`: `open`, `temp`, `retire` or `sync_dir`.
    fn refuse(&self, method: &'static str, errno: Errno) {
        *self.refusal.lock().unwrap() = Some((method, errno));
    }

    fn fail_if_due(&self, method: &str) -> io::Result<()> {
        let due = self.refusal.lock().unwrap().take_if(|(refused, _)| *refused == method);
        due.map_or(Ok(()), |(_, errno)| Err(errno.into()))
    }
}

impl Fs for RefusingFs {
    type File = ModelFile;
    type Temp = ModelTempFile;
    type Lock = ModelLock;

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.inner.create_dir_all(dir)
    }
    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.inner.list(dir)
    }
    fn open(&self, path: &Path, writable: bool) -> io::Result<Self::File> {
        self.fail_if_due("open")?;
        self.open_refusal.map_or_else(|| self.inner.open(path, writable), |errno| Err(errno.into()))
    }
    fn temp(&self, dir: &Path) -> io::Result<Self::Temp> {
        self.fail_if_due("temp")?;
        self.inner.temp(dir)
    }
    fn persist(&self, temp: Self::Temp, to: &Path) -> io::Result<Self::File> {
        self.inner.persist(temp, to)
    }
    fn retire(&self, path: &Path) -> io::Result<Self::Temp> {
        self.fail_if_due("retire")?;
        self.inner.retire(path)
    }
    fn remove(&self, path: &Path) -> io::Result<()> {
        self.inner.remove(path)
    }
    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.fail_if_due("sync_dir")?;
        self.inner.sync_dir(dir)
    }
    fn lock(&self, path: &Path) -> Result<Self::Lock, LockError> {
        self.inner.lock(path)
    }
    fn fleeting(&self, _dir: &Path) -> Option<String> {
        self.is_volatile.then(|| "it is in memory".to_owned())
    }
    fn hidden_quota(&self, _dir: &Path) -> Option<String> {
        Some("the user has a quota".to_owned())
    }
    fn available_space(&self, dir: &Path) -> io::Result<u64> {
        self.inner.available_space(dir)
    }
    fn entropy(&self) -> io::Result<[u8; 16]> {
        self.inner.entropy()
    }
}

/// A new log without a spare, with a hard state in its queue.
fn new_log() -> (RefusingFs, Log<RefusingFs>) {
    let fs = RefusingFs::new();
    let mut log = Log::open(&fs, Path::new(DIR), options()).unwrap();
    log.hard_state(1, None);
    (fs, log)
}

#[test]
fn segment_maintenance_is_postponed_when_descriptors_or_memory_run_out() {
    for errno in [Errno::MFILE, Errno::NFILE, Errno::NOMEM] {
        let (fs, mut log) = new_log();
        fs.refuse("temp", errno);
        let done = log.wal.next_maintenance_job().unwrap().run().unwrap();
        assert!(done.is_put_off() && !done.no_space(), "{errno}");
        log.wal.finish_maintenance_job(done).unwrap();
        assert!(log.wal.next_maintenance_job().is_none() && !log.wal.no_space(), "{errno}");
        assert_eq!(log.sync().unwrap().through, Some(1), "the log still accepts writes");
        assert_eq!(segments(&fs.inner), [1]);
        log.wal.retry_maintenance();
        log.run_all_maintenance_jobs();
        assert_eq!(segments(&fs.inner), [1, 2], "{errno}");
    }
}

/// The effect of such a sync is unknown.
#[test]
fn a_directory_sync_that_fails_with_enomem_fails_the_log() {
    let (fs, mut log) = new_log();
    fs.refuse("sync_dir", Errno::NOMEM);
    assert!(matches!(log.wal.next_maintenance_job().unwrap().run(), Err(StoreError::Io { op: "sync", .. })));
    assert!(matches!(log.sync(), Err(StoreError::Failed { .. })));
}

#[test]
fn a_purged_segment_that_cannot_be_kept_is_unlinked() {
    for (refusal, kept) in [(None, 2), (Some(Errno::MFILE), 1), (Some(Errno::NOSPC), 1)] {
        let (fs, mut log) = new_log();
        log.wal.recycle_segments(u64::MAX);
        log.entries(120, 1, 60);
        log.sync_all();
        log.snapshot(100, 1, false);
        let _ = log.sync().unwrap();
        if let Some(errno) = refusal {
            fs.refuse("retire", errno);
        }
        let done = log.wal.next_maintenance_job().unwrap().run().unwrap();
        assert!(!done.is_put_off() && !done.no_space(), "{refusal:?}");
        log.wal.finish_maintenance_job(done).unwrap();
        assert_eq!(segments(&fs.inner)[0], 3, "{refusal:?}");
        assert_eq!(log.wal.kept_bytes(), kept * options().segment_bytes, "{refusal:?}");
        assert_eq!(open_model(&fs.inner.fork_after_process_kill()).unwrap().all(), entries(101..=120, 1, 60));
    }
}

#[test]
fn a_requested_rotation_without_a_free_descriptor_is_put_off() {
    let (fs, mut log) = new_log();
    log.entries(3, 1, 60);
    let _ = log.sync().unwrap();
    log.wal.begin_space_reclaim(crate::SpaceReclaimStep::Rotate);
    fs.refuse("temp", Errno::MFILE);
    log.run_all_maintenance_jobs();
    assert_eq!(log.wal.take_space_reclaim_outcome(), Some(crate::SpaceReclaimOutcome::PutOff));
}

#[test]
fn a_file_that_lacks_permission_or_a_descriptor_is_not_called_foreign() {
    let path = Path::new(DIR).join("NODE");
    for (errno, is_foreign) in [(Errno::ACCESS, false), (Errno::MFILE, false), (Errno::LOOP, true)] {
        let fs = RefusingFs { open_refusal: Some(errno), ..RefusingFs::new() };
        fs.inner.put(&path, b"RAFTNODE".to_vec());
        match crate::find_conflicting_foreign_file(&fs, Path::new(DIR)) {
            Ok(found) => assert!(is_foreign && found.as_ref() == Some(&path), "{errno}"),
            Err(error) => {
                assert!(!is_foreign && matches!(error, OpenError::Io { op: "open", .. }), "{errno}")
            }
        }
    }
}

#[test]
fn a_log_on_volatile_storage_opens_and_accepts_writes() {
    let fs = RefusingFs { is_volatile: true, ..RefusingFs::new() };
    let mut log = Log::open(&fs, Path::new(DIR), options()).unwrap();
    log.hard_state(1, None);
    assert_eq!(log.sync().unwrap().through, Some(1));
}

#[test]
fn a_refused_temporary_file_for_the_marker_of_dropped_tables_is_retryable() {
    let (fs, log) = new_log();
    let tables = TableDir::new(fs.clone(), Path::new(DIR), log.wal.disk_id(), BlockCache::new(0));
    fs.refuse("temp", Errno::NOMEM);
    let error = tables.drop_tables(0).unwrap_err();
    assert!(!error.is_final(), "{error}");
}

#[test]
fn a_directory_quota_passes_on_the_hidden_quota_of_its_file_system() {
    let fs = crate::quota::QuotaFs::new(RefusingFs::new(), 100);
    assert_eq!(fs.hidden_quota(Path::new(DIR)).as_deref(), Some("the user has a quota"));
}

#[test]
fn a_lack_of_descriptors_refuses_writes_only_while_a_file_is_known_to_be_lost() {
    let (fs, mut log) = new_log();
    log.wal.hold_files(&[]);
    let mut refuses_writes_after_failed = |method| {
        fs.refuse(method, Errno::MFILE);
        log.wal.rewrite_missing_files().unwrap();
        log.wal.no_space()
    };
    assert!(!refuses_writes_after_failed("open"));
    fs.remove(&segment(1)).unwrap();
    assert!(refuses_writes_after_failed("temp"));
    assert!(refuses_writes_after_failed("open"));

    log.wal.rewrite_missing_files().unwrap();
    assert!(!log.wal.no_space());
    assert_eq!(segments(&fs.inner), [1]);
}

#[test]
fn a_change_of_cluster_that_meets_a_shortage_changes_nothing_and_can_be_repeated() {
    let other = ClusterId([0xC2; 16]);
    for errno in [Errno::NOSPC, Errno::MFILE] {
        let (fs, log) = new_log();
        let cluster = || crate::read_data_dir_identity(&fs, Path::new(DIR)).unwrap().cluster;
        fs.refuse("temp", errno);
        assert_eq!((log.wal.guard().set_cluster(other).unwrap(), cluster()), (false, CLUSTER), "{errno}");
        assert_eq!((log.wal.guard().set_cluster(other).unwrap(), cluster()), (true, other), "{errno}");
    }
}

#[test]
fn a_change_of_cluster_fails_on_a_disk_error_and_on_a_shortage_after_its_rename() {
    for (method, errno) in [("temp", Errno::IO), ("sync_dir", Errno::MFILE)] {
        let (fs, log) = new_log();
        fs.refuse(method, errno);
        let error = log.wal.guard().set_cluster(ClusterId([0xC2; 16])).unwrap_err();
        assert_eq!(Errno::from_io_error(&error), Some(errno));
    }
}
