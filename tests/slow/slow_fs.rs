//! A slow file system, and nodes on it. The suite `timed` uses this too.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use bytes::Bytes;
use raftmap::settings::Timing;
use raftmap::storage::fs::{File, Fs, LockError};
use raftmap::storage::os::{OsFile, OsFs, OsLock, OsTemp};
use raftmap::{Clerk, Node};
use support::{Nodes, pause_blocking};
use tokio::task::JoinSet;

/// "Too many open files".
const EMFILE: i32 = 24;

/// The operating system's disk with a delay in each sync, and with calls that find no file descriptor.
#[derive(Clone, Default)]
pub(crate) struct SlowFs {
    /// Of files that bear their names: the log's own.
    pub(crate) log_sync_delay: Duration,
    /// Of files in the making.
    pub(crate) temp_sync_delay: Duration,
    /// Of the check for free space, with which the creation of a segment begins.
    pub(crate) free_space_delay: Duration,
    /// So many calls still open something,
    pub(crate) opens_left: Arc<AtomicU32>,
    /// and so many fail then.
    pub(crate) opens_to_fail: Arc<AtomicU32>,
}

impl SlowFs {
    fn check_descriptor_available(&self) -> io::Result<()> {
        let less = |left: u32| left.checked_sub(1);
        if self.opens_left.try_update(Ordering::SeqCst, Ordering::SeqCst, less).is_ok() {
            return Ok(());
        }
        match self.opens_to_fail.try_update(Ordering::SeqCst, Ordering::SeqCst, less) {
            Ok(_) => Err(io::Error::from_raw_os_error(EMFILE)),
            Err(_) => Ok(()),
        }
    }
}

pub(crate) struct SlowFile<T>(T, Duration);

impl<T: File> File for SlowFile<T> {
    fn len(&self) -> io::Result<u64> {
        self.0.len()
    }
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        self.0.read_at(buf, offset)
    }
    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<usize> {
        self.0.write_at(buf, offset)
    }
    /// Nothing here survives a power cut, and need not.
    fn sync_data(&self) -> io::Result<()> {
        pause_blocking(self.1);
        Ok(())
    }
    fn map(&self) -> io::Result<Bytes> {
        self.0.map()
    }
}

impl Fs for SlowFs {
    type File = SlowFile<OsFile>;
    type Temp = SlowFile<OsTemp>;
    type Lock = OsLock;
    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        OsFs.create_dir_all(dir)
    }
    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.check_descriptor_available()?;
        OsFs.list(dir)
    }
    fn open(&self, path: &Path, writable: bool) -> io::Result<Self::File> {
        self.check_descriptor_available()?;
        Ok(SlowFile(OsFs.open(path, writable)?, self.log_sync_delay))
    }
    fn temp(&self, dir: &Path) -> io::Result<Self::Temp> {
        self.check_descriptor_available()?;
        Ok(SlowFile(OsFs.temp(dir)?, self.temp_sync_delay))
    }
    fn persist(&self, temp: Self::Temp, to: &Path) -> io::Result<Self::File> {
        Ok(SlowFile(OsFs.persist(temp.0, to)?, self.log_sync_delay))
    }
    fn remove(&self, path: &Path) -> io::Result<()> {
        OsFs.remove(path)
    }
    fn sync_dir(&self, _: &Path) -> io::Result<()> {
        self.check_descriptor_available()
    }
    fn lock(&self, path: &Path) -> Result<Self::Lock, LockError> {
        OsFs.lock(path)
    }
    fn available_space(&self, dir: &Path) -> io::Result<u64> {
        pause_blocking(self.free_space_delay);
        OsFs.available_space(dir)
    }
    fn entropy(&self) -> io::Result<[u8; 16]> {
        OsFs.entropy()
    }
}

/// So many nodes on this file system, which all serve. The bound is the log's: a quarter of it is a segment.
pub(crate) async fn start_nodes_on(fs: &impl Fs, count: u64, bound: u64, timing: Timing) -> Nodes {
    let mut nodes = Nodes::prepare(count);
    for id in 1..=count {
        let config = nodes.configs.get_mut(&id).unwrap();
        (config.max_raft_state, config.timing) = (Some(bound), timing);
        spawn_on(fs, &mut nodes, id).await;
    }
    nodes.init().await;
    nodes.wait_all_applied().await;
    nodes
}

pub(crate) async fn spawn_on(fs: &impl Fs, nodes: &mut Nodes, id: u64) {
    let node = Node::start_on(fs.clone(), nodes.configs[&id].clone()).await.unwrap();
    nodes.running.insert(id, node.into());
}

/// So many values of so many bytes at once; how many were written.
pub(crate) async fn put_all(clerk: &Clerk, values: usize, bytes: usize) -> usize {
    let mut puts = JoinSet::new();
    for at in 0..values {
        let clerk = clerk.clone();
        puts.spawn(async move { clerk.put(format!("key-{at}"), vec![7; bytes]).await.is_ok() });
    }
    puts.join_all().await.into_iter().filter(|written| *written).count()
}
