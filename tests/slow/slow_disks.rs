//! Disks that are healthy and slow, and moments in which a system is short of something: nodes go on.

use std::error::Error;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use raftmap::storage::fs::{File, Fs, LockError};
use raftmap::storage::os::{OsFile, OsFs, OsLock, OsTemp};
use raftmap::storage::quota::Quota;
use raftmap::{Clerk, Node, NodeConfig, Timing};
use tokio::task::JoinSet;

type Outcome = Result<(), Box<dyn Error>>;

const READY: Duration = Duration::from_secs(60);
/// "Too many open files".
const EMFILE: i32 = 24;

/// The operating system's disk with a delay in each sync, and with calls that find no file descriptor.
#[derive(Clone, Default)]
struct Slow {
    /// Of files that bear their names: the log's own.
    log: Duration,
    /// Of files in the making.
    temp: Duration,
    /// Of the check for free space, with which the creation of a segment begins.
    space: Duration,
    /// So many calls still open something,
    opens_left: Arc<AtomicU32>,
    /// and so many fail then.
    no_descriptor: Arc<AtomicU32>,
}

impl Slow {
    fn opens(&self) -> io::Result<()> {
        let less = |left: u32| left.checked_sub(1);
        if self.opens_left.fetch_update(Ordering::SeqCst, Ordering::SeqCst, less).is_ok() {
            return Ok(());
        }
        match self.no_descriptor.fetch_update(Ordering::SeqCst, Ordering::SeqCst, less) {
            Ok(_) => Err(io::Error::from_raw_os_error(EMFILE)),
            Err(_) => Ok(()),
        }
    }
}

struct SlowFile<T>(T, Duration);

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
        std::thread::sleep(self.1);
        Ok(())
    }
    fn map(&self) -> io::Result<Bytes> {
        self.0.map()
    }
}

impl Fs for Slow {
    type File = SlowFile<OsFile>;
    type Temp = SlowFile<OsTemp>;
    type Lock = OsLock;
    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        OsFs.create_dir_all(dir)
    }
    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.opens()?;
        OsFs.list(dir)
    }
    fn open(&self, path: &Path, writable: bool) -> io::Result<Self::File> {
        self.opens()?;
        Ok(SlowFile(OsFs.open(path, writable)?, self.log))
    }
    fn temp(&self, dir: &Path) -> io::Result<Self::Temp> {
        self.opens()?;
        Ok(SlowFile(OsFs.temp(dir)?, self.temp))
    }
    fn persist(&self, temp: Self::Temp, to: &Path) -> io::Result<Self::File> {
        Ok(SlowFile(OsFs.persist(temp.0, to)?, self.log))
    }
    fn remove(&self, path: &Path) -> io::Result<()> {
        OsFs.remove(path)
    }
    fn sync_dir(&self, _: &Path) -> io::Result<()> {
        self.opens()
    }
    fn lock(&self, path: &Path) -> Result<Self::Lock, LockError> {
        OsFs.lock(path)
    }
    fn available_space(&self, dir: &Path) -> io::Result<u64> {
        std::thread::sleep(self.space);
        OsFs.available_space(dir)
    }
    fn entropy(&self) -> io::Result<[u8; 16]> {
        OsFs.entropy()
    }
}

/// Ready nodes on such disks, the leader first. The bound is the log's: a quarter of it is a segment.
async fn cluster<F: Fs>(fs: &F, dir: &Path, nodes: u64, bound: u64) -> Result<Vec<Node>, Box<dyn Error>> {
    cluster_timed(fs, dir, nodes, bound, Timing::default()).await
}

async fn cluster_timed<F: Fs>(
    fs: &F,
    dir: &Path,
    nodes: u64,
    bound: u64,
    timing: Timing,
) -> Result<Vec<Node>, Box<dyn Error>> {
    let peers = raftmap::free_addresses(nodes)?;
    let mut all = Vec::new();
    for (&id, &listen) in &peers {
        let mut config = NodeConfig::new(id, dir.join(id.to_string()), listen);
        (config.max_raft_state, config.timing) = (Some(bound), timing);
        if nodes > 1 {
            config.peers.clone_from(&peers);
        }
        all.push(Node::start_on(fs.clone(), config).await?);
    }
    for node in &all {
        node.wait_ready(READY).await?;
    }
    let leader = all[0].leader().expect("it is ready");
    all.swap(0, usize::try_from(leader)? - 1);
    Ok(all)
}

async fn term(node: &Node) -> Result<u64, Box<dyn Error>> {
    Ok(node.node_status().await?.term.0)
}

/// So many values of so many bytes at once; how many were written.
async fn put_all(clerk: &Clerk, values: usize, bytes: usize) -> usize {
    let mut puts = JoinSet::new();
    for at in 0..values {
        let clerk = clerk.clone();
        puts.spawn(async move { clerk.put(format!("key-{at}"), vec![7; bytes]).await.is_ok() });
    }
    puts.join_all().await.into_iter().filter(|written| *written).count()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_alone_goes_on_where_each_sync_takes_longer_than_an_election_timeout() -> Outcome {
    let dir = tempfile::tempdir()?;
    // In a cluster such a disk would be as bad as a stuck one: each sync takes ten election timeouts.
    let fs = Slow { log: Duration::from_millis(400), ..Slow::default() };
    let ms = Duration::from_millis;
    let timing = Timing { heartbeat: ms(10), election_min: ms(40), election_max: ms(80) };
    let nodes = cluster_timed(&fs, dir.path(), 1, 1 << 20, timing).await?;
    let before = term(&nodes[0]).await?;
    let clerk = nodes[0].with_deadline(READY);
    for at in 0..3 {
        clerk.put("key", vec![at]).await?;
    }
    assert_eq!(term(&nodes[0]).await?, before);
    Ok(())
}

/// A segment of 16 MiB is filled in a few syncs, and made in 17.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_stays_one_while_its_log_waits_for_the_next_file() -> Outcome {
    let dir = tempfile::tempdir()?;
    let fs = Slow { log: Duration::from_millis(5), temp: Duration::from_millis(300), ..Slow::default() };
    // Shorter than the making of a file, and longer than what a busy machine may hold up.
    let (election_min, election_max) = (Duration::from_millis(1_500), Duration::from_millis(3_000));
    let timing = Timing { election_min, election_max, ..Timing::default() };
    let nodes = cluster_timed(&fs, dir.path(), 2, 64 << 20, timing).await?;
    let before = term(&nodes[0]).await?;
    let clerk = nodes[0].with_deadline(READY);
    assert_eq!(put_all(&clerk, 56, 1 << 20).await, 56);
    assert_eq!(term(&nodes[0]).await?, before, "a healthy leader made way");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_elects_a_leader_and_keeps_it_where_each_sync_takes_longer_than_an_election_timeout()
-> Outcome {
    let dir = tempfile::tempdir()?;
    let fs = Slow { log: Duration::from_millis(300), ..Slow::default() };
    let nodes = cluster(&fs, dir.path(), 3, 1 << 20).await?;
    let clerk = nodes[0].with_deadline(READY);
    clerk.put("key", "0").await?;
    let before = term(&nodes[0]).await?;
    for _ in 0..5 {
        clerk.put("key", "1").await?;
    }
    assert_eq!(term(&nodes[0]).await?, before);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_moment_without_file_descriptors_passes() -> Outcome {
    let dir = tempfile::tempdir()?;
    let fs = Slow::default();
    let nodes = cluster(&fs, dir.path(), 1, 8 << 20).await?;
    for first in 0..12 {
        // One call is the first that fails: a look at the directory, the making of a file there, or a sync of
        // its name.
        fs.opens_left.store(first, Ordering::SeqCst);
        fs.no_descriptor.store(2, Ordering::SeqCst);
        while fs.no_descriptor.load(Ordering::SeqCst) > 0 {
            let written = put_all(&nodes[0].with_deadline(READY), 12, 100_000).await;
            let fault = tokio::time::timeout(Duration::from_millis(100), nodes[0].stopped()).await;
            assert!(
                written == 12 && fault.is_err(),
                "after {first} calls: {written} were written, {fault:?}"
            );
        }
    }
    Ok(())
}

/// Nodes of whom more was asked at once than their disks take, the leader first, and a clerk of that one.
async fn filled(fs: impl Fs, dir: &Path, nodes: u64) -> Result<(Vec<Node>, Clerk), Box<dyn Error>> {
    // Every file of a segment is a little more than a value may have.
    let fs = Quota::new(fs, 6 << 20);
    let nodes = cluster(&fs, dir, nodes, 4 << 20).await?;
    let clerk = nodes[0].with_deadline(Duration::from_secs(2));
    clerk.put("key", "value").await?;
    let written = put_all(&clerk, 300, 60_000).await;
    assert!(written < 300, "the disk took all of it");
    Ok((nodes, clerk))
}

/// A write that was accepted just before its deadline may still be on its way to the disk.
async fn all_entries_become_durable(node: &Node) -> Outcome {
    let end = Instant::now() + Duration::from_secs(10);
    loop {
        let status = node.node_status().await?;
        if status.durable == status.last {
            return Ok(());
        }
        assert!(Instant::now() < end, "entries were taken in that have no place: {status:?}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

async fn full(nodes: u64) -> Outcome {
    let dir = tempfile::tempdir()?;
    let (nodes, clerk) = filled(OsFs, dir.path(), nodes).await?;
    all_entries_become_durable(&nodes[0]).await?;
    for _ in 0..5 {
        // On a busy machine an election may come between.
        let found = clerk.with_deadline(Duration::from_secs(20)).get("key").await?.expect("it was written");
        assert_eq!(found.value, "value");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_go_on_where_the_only_disk_is_full() -> Outcome {
    full(1).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_go_on_where_all_disks_are_full() -> Outcome {
    full(3).await
}

/// Each segment is full before the attempt to create the next one has ended.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_entry_waits_for_a_file_that_finds_no_space() -> Outcome {
    let dir = tempfile::tempdir()?;
    let fs = Slow { space: Duration::from_millis(200), ..Slow::default() };
    let (nodes, _) = filled(fs, dir.path(), 1).await?;
    all_entries_become_durable(&nodes[0]).await
}

/// Votes and the next leader's first entry need their place on disks that are full.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_is_followed_by_another_where_all_disks_are_full() -> Outcome {
    let dir = tempfile::tempdir()?;
    let (mut nodes, _) = filled(OsFs, dir.path(), 3).await?;
    nodes.remove(0).crash();
    for node in &nodes {
        // Only a leader whose first entry is committed answers.
        let found = node.with_deadline(Duration::from_secs(20)).get("key").await?.expect("it was written");
        assert_eq!(found.value, "value");
    }
    Ok(())
}
