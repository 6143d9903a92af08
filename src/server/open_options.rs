//! The options of a [private map](crate::Node::open).
//!
//! A few options are hidden from the documentation, because only the `raftmap` command or the simulator sets them.
//!
//! These terms occur:
//!
//! - A *lease* is a key with a TTL that its client keeps renewing, such as a lock.
//! - A *turn* gives a transaction its keys to itself for a moment.
//! - In a *takeover*, a [guest](crate::hosting::sharing) becomes the host after the previous host has exited.

use std::time::Duration;

use raftmap_storage::os::Access;

/// How long an open waits for the directory by default. A killed process frees its memory before it releases its locks,
/// which can take seconds.
const DEFAULT_LOCK_TIMEOUT: Duration = Duration::from_secs(10);

/// The options of [`Node::open_with`](crate::Node::open_with) and [`Map::open_with`](crate::blocking::Map::open_with).
/// They are not stored in the data directory, so each open may use different options.
///
/// ```
/// # fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
/// use raftmap::{OpenOptions, blocking::Map};
///
/// let map = Map::open_with(dir.path(), OpenOptions::new().memory(1 << 30).max_raft_state(4 << 20))?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct OpenOptions {
    /// The bytes of memory that the map may use. `None` if it shares the memory of its process.
    pub(crate) memory: Option<u64>,
    /// The bound of the log in bytes. `None` if the bound grows with the map.
    pub(crate) max_raft_state: Option<u64>,
    /// How long the open waits for the directory. `None` for the default.
    pub(crate) lock_timeout: Option<Duration>,
    pub(crate) is_read_only: bool,
    pub(crate) is_shared: bool,
    /// Whether this process may only be a guest of a shared map.
    pub(crate) never_hosts: bool,
    /// The timeout of the `raftmap` command, if the command is what opens the map. See
    /// [`for_command`](Self::for_command).
    pub(crate) command_timeout: Option<Duration>,
}

impl OpenOptions {
    /// Returns the default options, which [`Node::open`](crate::Node::open) uses.
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets the bytes of memory that the map may use, like [`NodeOptions::memory`](crate::NodeOptions::memory). The
    /// minimum is 1 MiB. A map above 4 MiB lies in tables on disk, and a long run keeps a copy of it in memory while it fits.
    ///
    /// Maps that were given no `memory` share the memory of their process. Each map after the first takes 4 MiB of it
    /// for its buffers, and under `ulimit -d` or `-v` another 14 MiB for its threads. With N such maps:
    ///
    /// - A private map leaves memory once all maps together exceed the size at which a single map would do so, and it
    ///   has more than an Nth of that size. So a large map stays in memory beside a tiny one. Each map counts with its
    ///   largest size in memory in this run, and a map with tables with its size, up to an Nth.
    /// - A private map's cache, its latest changes and its queues get an Nth of their usual size. A map with tables is
    ///   loaded into memory only if it fits in an Nth.
    /// - A member of a cluster counts in the sum, but gives up none of its memory.
    /// - Under `ulimit -d` or `-v`, an open fails with `StartError::Memory` if the threads and buffers of all maps
    ///   would not fit.
    ///
    /// The program's own memory is not counted. A warning is logged when the process has reached nine tenths of its
    /// limit. If that happens, give each map its own `memory`.
    ///
    /// The [view](Self::shared) of a shared map takes one file descriptor in the host. A guest may hold one for each table.
    ///
    /// Each table holds a file descriptor. A private map holds six more, and a shared map twelve. The maps divide
    /// up to a quarter of the open-file limit among their tables, from 1 to 96 for each map. A map with more tables
    /// than its part merges them, even in a run that only reads, and an open may wait for that. With a limit of 256
    /// open files, one private map may keep 64 tables, and ten may keep 6 each. That limit is just enough for 34
    /// private maps with tables, or for 16 shared ones. With one table, a map rewrites all its pairs each time that it
    /// saves its latest changes. A read-only map merges nothing. A program that embeds a map of gigabytes on macOS must
    /// raise the default limit of 256.
    ///
    /// After ten seconds without a free descriptor, writes fail with `Error::Busy`, whose limit is
    /// `Limit::Descriptors`, and writes that are in the log already end as `Error::Unknown`. Writes resume by
    /// themselves.
    #[must_use]
    pub fn memory(self, bytes: u64) -> Self {
        Self { memory: Some(bytes), ..self }
    }

    /// Bounds the log at this many bytes, as [`NodeConfig::max_raft_state`](crate::NodeConfig::max_raft_state). The default
    /// is 64 MiB, and grows with a map that has no tables. A lower one means a smaller directory and a faster open after a
    /// crash, but more writing.
    #[doc(alias("log_bound"))]
    #[must_use]
    pub fn max_raft_state(self, bytes: u64) -> Self {
        Self { max_raft_state: Some(bytes), ..self }
    }

    /// Sets how long the open waits for another process to release the directory. The default is ten seconds, because a
    /// killed process first frees its memory. Zero does not wait, and [`Duration::MAX`] waits without a limit. A map
    /// that is open in this process is waited for only while it closes.
    ///
    /// For a [shared](Self::shared) map, this is the longest time without a host. It applies first to the open, and
    /// later to calls, for which it is at least a second. A takeover that is under way is waited for, and its time
    /// counts only if it fails. An open also fails if the host has been suspended for this long.
    ///
    /// A `raftmap` command that is writing to the map, such as `import --dir`, normally gives way to an open at once. The open
    /// waits for the command, up to this timeout, if the command is suspended.
    ///
    /// ```
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # use raftmap::{OpenOptions, blocking::Map};
    /// let options = OpenOptions::new().lock_timeout(std::time::Duration::ZERO);
    /// let map = Map::open_with(dir.path(), options.clone())?;
    /// assert!(Map::open_with(dir.path(), options).is_err());
    /// # Ok(()) }
    /// ```
    #[doc(alias("busy_timeout"))]
    #[must_use]
    pub fn lock_timeout(self, timeout: Duration) -> Self {
        Self { lock_timeout: Some(timeout), ..self }
    }

    /// Opens an existing map without changing its directory, which may be on a read-only mount, or as a kill left it. Every write
    /// fails with [`Error::ReadOnly`](crate::Error::ReadOnly). Without a map in the directory, the open fails with
    /// [`StartError::NoMap`](crate::errors::StartError::NoMap).
    ///
    /// The open never keeps a writer out, and never gives an old value. Once a writer has opened the map, every call fails with
    /// [`Error::NodeFailed`](crate::Error::NodeFailed): open the map again. The open itself waits for a writer that does not share
    /// the map. Keys expire as usual, but only for this open. The locks and registrations of a shared map's running processes stay.
    ///
    /// If a process hosts the map as a [shared](Self::shared) one, the open reads through that host instead, and sees its
    /// writes. Once the map has had no host for half a second, and no guest that may write awaits one, the open reads the
    /// files, until the next writer comes. A reader that must outlast restarts adds `shared`: it is then always a guest, and
    /// needs a host.
    ///
    /// A read-only open never moves a map to tables. With too little `memory` for a map that has no tables, the open fails with
    /// `StartError::Memory`.
    ///
    /// ```
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # use raftmap::{Error, OpenOptions, blocking::Map};
    /// Map::open(dir.path())?.put("color", "green")?;
    ///
    /// let map = Map::open_with(dir.path(), OpenOptions::new().read_only())?;
    /// assert!(map.get("color")?.is_some());
    /// assert!(matches!(map.put("color", "red"), Err(Error::ReadOnly)));
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn read_only(self) -> Self {
        Self { is_read_only: true, ..self }
    }

    /// Lets any number of processes on this machine open the directory at once. Each needs this option, and each can
    /// make every call. One of them, the *host*, runs the map, and the others, its *guests*, reach it through a Unix
    /// socket in the directory. When the host closes or is killed, another process of the files' owner takes over.
    /// Calls wait meanwhile, and each write is applied exactly once.
    ///
    /// A process that may only read the files gets [`Error::ReadOnly`](crate::Error::ReadOnly) for its writes. Locks
    /// and registrations outlast their process by up to their TTL, unless it was the last process. Read snapshots
    /// expire as in a cluster, and end with their host unless they are read from the view. [`memory`](Self::memory) and
    /// [`max_raft_state`](Self::max_raft_state) apply while this process is the host.
    ///
    /// The host bounds what each guest may use:
    ///
    /// | item | limit |
    /// |---|---|
    /// | a guest's requests without a response | 4 MiB, each counted as at least 1 KiB; further ones wait |
    /// | responses that a guest has not read | 4 MiB; its requests then wait |
    /// | a guest's turns | 256; further transactions pause and retry |
    /// | a guest's waiting watches and mirrors | 4 MiB, counted in the same way; further ones pause and retry |
    /// | a guest's read snapshots | 1,024; further ones fail with `Error::Busy` |
    /// | a guest's sessions | 16; a further one closes the oldest |
    /// | guests that may write | 3/8 of the host's limit on open files, up to 4,096 |
    /// | read-only guests | 1/16 of that limit, up to 682 |
    ///
    /// ```
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # use raftmap::{OpenOptions, blocking::Map};
    /// let open = || Map::open_with(dir.path(), OpenOptions::new().shared());
    /// let first = open()?;
    /// let second = open()?; // usually in another process
    /// first.add("visits", 1)?;
    /// first.close()?;
    /// assert_eq!(second.add("visits", 1)?, 2);
    /// # Ok(()) }
    /// ```
    ///
    /// # When a process ends or stalls
    ///
    /// - A count starts again after a takeover. A guest's backup goes on, because it reads the map's files.
    /// - A guest closes promptly. It abandons its own takeover, and waits at most a second for its writes in flight.
    /// - If a guest is killed, its write in flight is applied once or not at all. Only the data shows which.
    /// - If the host's disk fails, the host stops and a guest tries to take over.
    /// - If there is no host for [`lock_timeout`](Self::lock_timeout), unanswered writes end with an unknown outcome. This also
    ///   happens if takeovers keep failing.
    /// - A slow sync in the host can delay scans, `len`, and the open of a new guest.
    /// - Running processes keep their locks through a takeover, unless it lasts so long that they cannot renew them in
    ///   time.
    ///
    /// # The view
    ///
    /// On Linux, the host keeps a *view* of the map in shared memory, from which guests read without a request. The
    /// host's metrics do not count those reads. If the host is suspended, they go on until half a second after the next
    /// key expires. The view's pages count in the resident size of each process that reads them, but exist only once.
    ///
    /// The view's size is a quarter of `memory`, up to 256 MiB. Entries may fill 80 % of it, and each takes 76 bytes
    /// besides its key and value. If the map is too large for the view, each guest reads the rest from the map's files,
    /// with a cache of 2 MiB.
    ///
    /// The host replaces a view that is full. A guest's open ranges and snapshots keep the old one, also after that host has
    /// exited. All views together are at most 32, and take at most twice the view's size. While no further one fits,
    /// guests read through the host.
    ///
    /// These reads go to the host although there is a view:
    ///
    /// - The first few reads of a guest, because a short run would not gain from a view.
    /// - Watches, and reads of TTLs. That includes `raftmap scan --json-lines`, which may therefore fail if the host
    ///   exits.
    /// - Gets and short ranges with a deadline, if they need the map's files. A hanging disk could otherwise hold them
    ///   for longer.
    ///
    /// There is no view if the file system is not known to be local, or if the host runs under `ulimit -f` or `ulimit -l 0`.
    /// A process under `ulimit -v` neither makes nor reads one. A guest whose map has more tables than a sixteenth of its limit
    /// on open files reads only a view of the whole map.
    ///
    /// # The directory
    ///
    /// - `shared()` creates the map if there is none. While a process that may write shares the map, an open for writing without
    ///   `shared()` is refused.
    /// - If the file system does not support sockets, or has no space for one, the first process works as usual. On Linux, processes
    ///   in the same network namespace can still join it. All other processes are refused.
    ///   exFAT has no sockets, and neither do some shared folders of virtual machines.
    /// - If `SOCKET` is deleted, no new guest can join until the next host starts.
    /// - While the map has a host, an open through a second FUSE or NFS mount is refused. So is an open of a copy that consists of
    ///   hard links. The exception is an idle host on the local disk, which an open through such a mount replaces.
    /// - Root can host another user's map only if the directory belongs to that user too. Root then gives that user every file
    ///   that it creates.
    /// - The limit on backups in progress is the only limit that all guests share.
    /// - All processes need releases with the same protocol. Another release is refused.
    ///
    /// # The `raftmap` command
    ///
    /// With `--dir`, the command joins the map as a guest, and waits up to its `--timeout` for a takeover. If the map has no
    /// host, the command opens the map itself, within its own memory limit. For example, during such an `import`:
    ///
    /// - Other commands wait for the import.
    /// - If your program opens the map with `shared()`, the import hands the map over and continues as a guest.
    /// - If your program opens the map without `shared()`, the import waits for the program to close the map. It gives up after
    ///   three quarters of its `--timeout`, which is 3.75 s by default.
    ///
    /// `export --from` and `restore` are different: the program must wait while they read the directory.
    /// `export --from` unlocks it when it begins to print.
    #[doc(alias("multiprocess", "multi_process"))]
    #[must_use]
    pub fn shared(self) -> Self {
        Self { is_shared: true, ..self }
    }

    /// Opens the map like [`shared`](Self::shared), for a process that never hosts, such as one with little memory or a
    /// short life.
    ///
    /// Without a host, the open fails with [`StartError::NoHost`](crate::errors::StartError::NoHost) after
    /// [`lock_timeout`](Self::lock_timeout). If an open map is without a host for that long, calls fail with
    /// [`Error::NotReady`](crate::Error::NotReady) until there is a host again.
    ///
    /// ```
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # use raftmap::{OpenOptions, blocking::Map};
    /// let host = Map::open_with(dir.path(), OpenOptions::new().shared())?;
    /// Map::open_with(dir.path(), OpenOptions::new().guest())?.put("color", "green")?;
    /// assert!(host.get("color")?.is_some());
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn guest(self) -> Self {
        Self { is_shared: true, never_hosts: true, ..self }
    }

    /// Marks the open as that of the `raftmap` command, which must never keep a program out of its directory.
    ///
    /// | with | the command |
    /// |---|---|
    /// | `shared()` | runs the map for itself while it has no host, and gives way to any program |
    /// | `shared().read_only()` | continues as with `read_only()` alone if its host exits and no other host follows |
    /// | `read_only()` alone | goes on reading the moment of its open after a program has started |
    ///
    /// The command waits up to `timeout` for a host that does not answer the open, and for a takeover.
    #[doc(hidden)]
    #[must_use]
    pub fn for_command(self, timeout: Duration) -> Self {
        Self { command_timeout: Some(timeout), ..self }
    }

    /// Returns the access to the map's files that this process asks for.
    pub(crate) fn access(&self) -> Access {
        if self.is_read_only { Access::Read } else { Access::Write }
    }

    /// Returns how long the open waits for the directory, or for a host.
    pub(crate) fn lock_timeout_or_default(&self) -> Duration {
        self.lock_timeout.unwrap_or(DEFAULT_LOCK_TIMEOUT)
    }
}
