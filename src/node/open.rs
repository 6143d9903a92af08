//! The constructors of a [`Node`]: they choose, by the options, whether it owns a running node or follows a host.

use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use raftmap_storage::OpenError;
use raftmap_storage::fs::Fs;
use raftmap_storage::os::{Occupant, SharedDir, absolute_path_if_accessible};

use super::{Backing, Node};
use crate::hosting::{shared_member, sharing};
use crate::server::running::RunningNode;
use crate::server::start::directory::{self, StartFuture};
use crate::server::start::offline::private_map_node_options;
use crate::server::{NodeOptions, OpenOptions, StartError};

impl Node {
    /// Opens or creates the data directory, locks it, recovers the log, and connects to the other members. Takes a
    /// [`NodeConfig`](crate::NodeConfig), or [`NodeOptions`] for more settings.
    ///
    /// Returns once the node runs, even if it is still catching up; [`wait_serving`](Self::wait_serving) tells when it can
    /// serve. The network has its own runtime, and calls wait on the caller's runtime. The node has its own threads, so
    /// busy tasks in the program cannot stall it. It stops when the tokio runtime that started it ends.
    ///
    /// A node with an empty directory never creates a cluster by itself, because its volume may just be missing. It joins the
    /// cluster of its [peers](crate::NodeConfig::peers) or [join addresses](NodeOptions::join), or waits for
    /// [`init_cluster`](Self::init_cluster), even if it lists no other node. For tests, [`local_cluster`](crate::local_cluster)
    /// takes both steps.
    ///
    /// A node that listens beyond loopback refuses a directory in memory or in a container's writable layer, unless that is
    /// [allowed](NodeOptions::allow_ephemeral_storage).
    ///
    /// The start may have to wait:
    ///
    /// - If the address or the directory is still in use, it waits up to ten seconds for each.
    ///
    /// Relative paths start at the current directory of the moment of this call. The node stays in the directory that it has opened,
    /// whatever becomes of the path.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// use raftmap::{Node, NodeConfig};
    ///
    /// let config = NodeConfig::new(1, dir.path(), raftmap::free_addresses(1)?[&1]);
    /// let node = Node::start(config).await?;
    /// node.init_cluster(std::time::Duration::from_secs(60)).await?; // only once
    /// node.put("color", "green").await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// See [`StartError`]. After an error, no part of the node runs, and no acknowledged data has been changed.
    ///
    /// # Panics
    /// If the runtime was built without its time or I/O driver (`enable_all`), before anything is touched.
    pub fn start(options: impl Into<NodeOptions>) -> impl Future<Output = Result<Self, StartError>> {
        Self::start_boxed(options.into())
    }

    /// Opens or creates a *private map*, a single node without a network that only this process can use. Returns once
    /// the map serves. The node has no socket, unless it is [shared](OpenOptions::shared) with other processes. Its
    /// data directory is that of node 1, so it can later be [started](Self::start) as the first member of a cluster.
    ///
    /// Its calls have no deadline unless one is set. The sessions, locks, claims and registrations of earlier private runs are gone
    /// when it returns. So are the keys whose TTLs have ended while the map was closed.
    ///
    /// An open takes a few milliseconds at any size: a map above 4 MiB lies in tables on disk, and is loaded into memory only
    /// once the run has read much of it. After a crash, the open first replays the latest writes.
    /// A kill or a power cut at any point of an open, even the first, leaves a map that opens with every acknowledged write.
    ///
    /// The node keeps a long log, which makes writes faster. Without tables, its bound is eight times the map, from
    /// 64 MiB to 256 MiB; for a map above 192 MiB it is four thirds of the map, up to 2 GiB. The log stays below twice its bound.
    /// [`OpenOptions::max_raft_state`] sets another bound.
    ///
    /// A relative path starts at the current directory of the moment of the call. The map then holds the directory itself: a
    /// `chdir`, a repointed link or a rename does not affect it.
    ///
    /// Disk space comes back by itself, also at an open or a close. A run begins no snapshot and no merge before its first write,
    /// unless the directory is several times as large as its pairs, the map must move to tables, or its log would slow the next
    /// open. Any other run that only reads writes less than 256 KiB.
    ///
    /// A write that is in the log already waits for space when the disk fills, or when a user's disk quota refuses the next file.
    /// If snapshots keep failing for any other reason, which is logged, the log fills, and writes wait until one succeeds. On a
    /// full disk the removal of earlier runs' locks waits, and precedes the next write.
    ///
    /// Leases follow the clock: after a pause longer than its TTL, the holder of a lock counts it as lost.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// let map = raftmap::Node::open(dir.path()).await?;
    /// map.put("color", "green").await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Large maps
    ///
    /// A map with tables is loaded into memory once the run has made one read for every sixteen pairs.
    /// It is loaded only if it fits in about a third of the memory that remains after the reserve for the process.
    /// A bulk load of more than about 48 MiB in key order drops that copy, and later reads load it again.
    ///
    /// A large map from release 0.7.0 or earlier is loaded in full, and then moved to tables. A read-only open, such as that of
    /// `raftmap get --dir`, changes no file. It therefore repeats this load every time, and likewise the replay after a crash.
    ///
    /// If the disk has too little space to create the tables, the map stays without them, and every open loads all its
    /// data.
    ///
    /// # Writes with an unknown outcome
    ///
    /// A call that cannot succeed, for example after a close, fails at once. Without a deadline, the outcome of a write stays unknown
    /// only in these cases:
    ///
    /// - The map is closed while the write waits for disk space.
    /// - The disk fails during the write.
    /// - The map is stopped with [`crash`](Self::crash).
    /// - The process has had no free file descriptor for ten seconds.
    /// - The tokio runtime that opened the map ends first.
    ///
    /// # Locks of earlier runs
    ///
    /// Fencing tokens keep rising from one run to the next. Restoring a backup releases the locks and registrations in it, as an open
    /// does. The following ones are not released, and expire by their TTL instead:
    ///
    /// - Those beyond the first 576 in a restored backup.
    /// - Those that were taken while the directory was served to the network.
    /// - Those of a writer that used the directory through another mount.
    ///
    /// # Forks
    ///
    /// Open the map after a `fork`. In the child, inherited handles fail with [`Error::Forked`](crate::Error::Forked), and the map's
    /// files, locks and sockets are closed. The child keeps only these descriptors:
    ///
    /// - The event queues of an async member and of `Map::block_on`.
    /// - The files of a MapReduce task.
    /// - A descriptor that was just being opened for a name lookup, a pipe, a certificate or a password.
    ///
    /// A daemon may close all its descriptors and then open a map again. It may do so in the child, or once `blocking::Map::close` has
    /// returned. A standard stream that it leaves closed becomes `/dev/null`.
    ///
    /// # Signals
    ///
    /// raftmap's threads block signals such as `SIGTERM`, so the program can handle them as usual, even with `sigwait`.
    ///
    /// # Errors
    /// As [`start`](Self::start). [`StartError::NotAlone`]: the directory belongs to a cluster with other members,
    /// whether or not its member runs.
    /// [`StartError::ForeignFile`]: another program's file has a name that the map needs. A second open of a directory in one
    /// process fails at once.
    ///
    /// # Panics
    /// If the runtime was built without its time driver, before anything is touched.
    pub fn open(dir: impl Into<PathBuf>) -> impl Future<Output = Result<Self, StartError>> {
        Self::open_with(dir, OpenOptions::new())
    }

    /// Opens or creates a private map like [`open`](Self::open), with the given options.
    ///
    /// # Errors
    /// As [`open`](Self::open). [`StartError::Config`]: an option is out of range.
    ///
    /// # Panics
    /// As [`open`](Self::open).
    pub fn open_with(
        dir: impl Into<PathBuf>,
        options: OpenOptions,
    ) -> impl Future<Output = Result<Self, StartError>> {
        Self::open_boxed(dir.into(), options)
    }

    /// Creates a private map for a test, in the directory for temporary files. Its files are removed once it is closed
    /// and all its handles are dropped.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> raftmap::Result<()> {
    /// let map = raftmap::Node::temporary().await?;
    /// assert_eq!(map.len().await?, 0);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`open`](Self::open).
    pub async fn temporary() -> Result<Self, StartError> {
        let failed = |source| StartError::Io { path: std::env::temp_dir(), source };
        let dir = tempfile::Builder::new().prefix("raftmap-").tempdir().map_err(failed)?;

        // The node's state owns the directory, which is therefore removed after the last handle is dropped.
        let node = RunningNode::open_unshared(dir.path().into(), OpenOptions::new()).await?;
        node.link.shared.temporary_dir.get_or_init(|| dir);
        Ok(Self::owning(node))
    }

    /// Starts a node whose disk seems full once its directory has `bytes`.
    #[doc(hidden)]
    #[inline(never)]
    pub fn start_with_disk_quota(options: NodeOptions, bytes: u64) -> StartFuture<Self> {
        let start = directory::start_in_directory(options, move |dir, options| {
            RunningNode::start_on(dir.quota(bytes), options)
        });
        handle_of(start, Backing::Owns)
    }

    /// Starts a node like [`start`](Self::start), on the file system `fs`.
    #[doc(hidden)]
    pub async fn start_on<F: Fs>(fs: F, options: impl Into<NodeOptions>) -> Result<Self, StartError> {
        RunningNode::start_on(fs, options.into()).await.map(Self::owning)
    }

    /// Opens a private map like [`open_with`](Self::open_with), on the file system `fs`.
    #[doc(hidden)]
    pub async fn open_on<F: Fs>(fs: F, dir: PathBuf, options: OpenOptions) -> Result<Self, StartError> {
        RunningNode::open_private(fs, private_map_node_options(dir, options)).await.map(Self::owning)
    }

    fn owning(node: RunningNode) -> Self {
        Self::new(Backing::Owns(node))
    }

    /// Begins the kind of start that the options ask for. See [`StartFuture`] for why the future is boxed.
    #[inline(never)]
    fn start_boxed(options: NodeOptions) -> StartFuture<Self> {
        if options.is_shared {
            handle_of(shared_member::start(options), Backing::Follows)
        } else {
            handle_of(RunningNode::start(options), Backing::Owns)
        }
    }

    /// Begins the kind of open that the options ask for. See [`StartFuture`] for why the future is boxed.
    #[inline(never)]
    fn open_boxed(dir: PathBuf, private: OpenOptions) -> StartFuture<Self> {
        let path = absolute_path_if_accessible(&dir);
        let open: StartFuture<Self> = if private.is_shared {
            handle_of(sharing::open(dir, private), Backing::Follows)
        } else if private.is_read_only && private.command_timeout.is_none() {
            let dir = absolute_path_if_accessible(&dir);
            Box::pin(async move { open_to_read(dir, private).await.map(Self::new) })
        } else {
            handle_of(RunningNode::open_unshared(dir, private), Backing::Owns)
        };

        Box::pin(async move {
            let node = open.await?;
            if let Ok(directory) = path.metadata() {
                node.set_directory(directory.dev(), directory.ino());
            }
            Ok(node)
        })
    }
}

/// Returns a future that puts the result of `start` behind a handle.
fn handle_of<T: 'static>(start: StartFuture<T>, backing: fn(T) -> Backing) -> StartFuture<Node> {
    Box::pin(async move { start.await.map(backing).map(Node::new) })
}

/// Opens the map in `dir` read-only, for a program that does not know whether a process hosts it: as a guest if one does,
/// and otherwise from its files.
async fn open_to_read(dir: PathBuf, options: OpenOptions) -> Result<Backing, StartError> {
    let is_hosted = || SharedDir::new(&dir).occupant() == Occupant::Host;
    if is_hosted() {
        match sharing::visit(dir.clone(), options.clone()).await {
            // The host has hung up, as the command's stand-in does. The open below waits for that one.
            Err(StartError::Storage(OpenError::InUse { .. })) => {}
            opened => return opened.map(Backing::Follows),
        }
    }

    match RunningNode::open_unshared(dir.clone(), options.clone()).await {
        // A host has started meanwhile.
        Err(StartError::Storage(OpenError::InUse { .. })) if is_hosted() => {
            sharing::visit(dir, options).await.map(Backing::Follows)
        }
        opened => opened.map(Backing::Owns),
    }
}
