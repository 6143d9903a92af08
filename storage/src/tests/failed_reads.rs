//! Reads that fail for a cause outside the file say nothing about its bytes.

use std::io;
use std::sync::Mutex;

use rustix::io::Errno;

use super::*;
use crate::fs::{File, LockError, MappedFile};
use crate::model::{ModelFile, ModelLock, ModelTempFile};

/// A model disk, or a file of it, on which some opens and reads fail.
#[derive(Clone)]
struct Failing<T> {
    inner: T,
    plan: Arc<Mutex<FailurePlan>>,
}

struct FailurePlan {
    errno: Errno,
    /// The numbers of the calls that fail.
    failing: std::ops::Range<u64>,
    calls: u64,
}

impl<T> Failing<T> {
    fn fail_if_due(&self) -> io::Result<()> {
        let mut plan = self.plan.lock().unwrap();
        plan.calls += 1;
        if plan.failing.contains(&(plan.calls - 1)) { Err(plan.errno.into()) } else { Ok(()) }
    }

    fn wrap<U>(&self, inner: U) -> Failing<U> {
        Failing { inner, plan: self.plan.clone() }
    }
}

impl MappedFile for Failing<Bytes> {
    fn len(&self) -> usize {
        self.inner.len()
    }
    fn read(&self, offset: usize, length: usize) -> io::Result<Bytes> {
        // The operating system's map reads the file when populating fails.
        self.fail_if_due().or_else(|_| self.fail_if_due())?;
        MappedFile::read(&self.inner, offset, length)
    }
}

impl File for Failing<ModelFile> {
    fn len(&self) -> io::Result<u64> {
        self.inner.len()
    }
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        self.fail_if_due()?;
        self.inner.read_at(buf, offset)
    }
    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<usize> {
        self.inner.write_at(buf, offset)
    }
    fn sync_data(&self) -> io::Result<()> {
        self.inner.sync_data()
    }
    fn map(&self) -> io::Result<Bytes> {
        self.inner.map()
    }
    fn mapped(self) -> io::Result<Arc<dyn MappedFile>> {
        Ok(Arc::new(self.wrap(self.inner.map()?)))
    }
}

impl Fs for Failing<ModelFs> {
    type File = Failing<ModelFile>;
    type Temp = ModelTempFile;
    type Lock = ModelLock;

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.inner.create_dir_all(dir)
    }
    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.inner.list(dir)
    }
    fn open(&self, path: &Path, writable: bool) -> io::Result<Self::File> {
        self.fail_if_due()?;
        Ok(self.wrap(self.inner.open(path, writable)?))
    }
    fn temp(&self, dir: &Path) -> io::Result<Self::Temp> {
        self.inner.temp(dir)
    }
    fn persist(&self, temp: Self::Temp, to: &Path) -> io::Result<Self::File> {
        Ok(self.wrap(self.inner.persist(temp, to)?))
    }
    fn remove(&self, path: &Path) -> io::Result<()> {
        self.inner.remove(path)
    }
    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.inner.sync_dir(dir)
    }
    fn lock(&self, path: &Path) -> Result<Self::Lock, LockError> {
        self.inner.lock(path)
    }
    fn available_space(&self, dir: &Path) -> io::Result<u64> {
        self.inner.available_space(dir)
    }
    fn entropy(&self) -> io::Result<[u8; 16]> {
        self.inner.entropy()
    }
}

/// A snapshot, sealed segments and a tail.
fn used_directory() -> ModelFs {
    let fs = ModelFs::new(1);
    let mut log = open_model(&fs).unwrap();
    log.hard_state(1, None);
    log.entries(100, 1, 60);
    log.sync_all();
    log.snapshot(5, 1, false);
    log.sync_all();
    fs.fork_after_process_kill()
}

/// Runs `read` with a failure at each of its calls in turn. `EIO` is the disk's own verdict only if it is repeated.
fn with_each_call_failing(fs: &ModelFs, read: impl Fn(Failing<ModelFs>)) {
    for (errno, times) in [(Errno::NOMEM, 1), (Errno::NOMEM, 1 << 32), (Errno::ACCESS, 1), (Errno::IO, 1)] {
        for first in 0.. {
            let plan = Arc::new(Mutex::new(FailurePlan { errno, failing: first..first + times, calls: 0 }));
            read(Failing { inner: fs.fork_after_process_kill(), plan: plan.clone() });
            if plan.lock().unwrap().calls <= first {
                break;
            }
        }
    }
}

#[test]
fn a_transient_read_error_is_not_reported_as_damage() {
    let dir = Path::new(DIR);
    let read = |fs: Failing<ModelFs>| -> Result<(), Box<dyn std::error::Error>> {
        let (_wal, recovered) = open(fs.clone(), dir, IDENTITY, options())?;
        let reader = snapshot::SnapshotFileReader::open_verified(&fs, dir, &recovered.snapshot.unwrap())?;
        reader.content().try_for_each(|chunk| chunk.map(drop))?;
        Ok(recovered.sealed[0].entry(Index(6)).map(drop)?)
    };
    with_each_call_failing(&used_directory(), |fs| {
        let text = read(fs).err().map(|error| error.to_string()).unwrap_or_default();
        assert!(!text.contains("damaged") && !text.contains("rebuil"), "{text}");
    });
}

#[test]
fn a_transient_read_error_does_not_silently_shorten_a_salvaged_log() {
    let fs = used_directory();
    assert!(fs.damage(&Path::new(DIR).join("NODE"), |bytes| {
        bytes[20] ^= 1;
        true
    }));
    with_each_call_failing(&fs, |fs| {
        let Ok(mut log) = crate::salvage(fs, Path::new(DIR), KEEP) else { return };
        let read = (1..=100).filter_map(|index| log.entry(Index(index))).count();
        assert!(read == 100 || log.take_non_corruption_error().is_some(), "{read} entries");
    });
}
