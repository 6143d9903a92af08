//! Opening and closing a blocking [`Map`].
//!
//! The constructor decides where the data lives:
//!
//! - `open` and `temporary` run a [private map](crate::Node::open) in this process.
//! - `start` and `start_member` run one member of a cluster in this process.
//! - `connect` creates only a client, for a cluster that runs elsewhere.
//!
//! Each constructor runs its async counterpart on a new [`BlockingRuntime`], which owns the client and the node from
//! then on.

use std::fmt::Display;
use std::path::PathBuf;
use std::pin::{Pin, pin};
use std::time::Duration;

use raftmap_process::runtime::IoDriver;

use super::Map;
use super::runtime::{BlockingRuntime, NodeStopMode};
use crate::admin::{InitError, Initialized};
use crate::clerk::connection::inline;
use crate::cluster::Fault;
use crate::errors::{ConnectError, StartError};
use crate::node::member::NO_LIST_OF_MEMBERS;
use crate::{Address, Clerk, ConnectOptions, Node, NodeOptions, OpenOptions};

/// # Opening and closing
impl Map {
    /// Opens or creates the map in `dir`, and returns once the map accepts calls. Only this process can use the map,
    /// because it has no socket and the directory is locked. [`Node::open`] has the details.
    ///
    /// For forks and signals, see [`Node::open`].
    ///
    /// ```
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// use raftmap::blocking::Map;
    ///
    /// let map = Map::open(dir.path())?;
    /// map.put("color", "green")?;
    /// map.close()?;
    ///
    /// let map = Map::open(dir.path())?;
    /// assert_eq!(map.get("color")?.ok_or("lost")?.value, "green");
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`Node::open`].
    pub fn open(dir: impl Into<PathBuf>) -> Result<Self, StartError> {
        Self::open_with(dir, OpenOptions::new())
    }

    /// Opens or creates the map in `dir` as [`open`](Self::open) does, with other settings than the defaults.
    ///
    /// # Errors
    /// As [`Node::open_with`].
    pub fn open_with(dir: impl Into<PathBuf>, options: OpenOptions) -> Result<Self, StartError> {
        Self::open_private(dir.into(), options)
    }

    /// Returns a new private map for a test, whose files are removed with its last handle: see [`Node::temporary`].
    ///
    /// # Errors
    /// As [`open`](Self::open).
    pub fn temporary() -> Result<Self, StartError> {
        Self::from_node_future(std::env::temp_dir(), pin!(Node::temporary()))
    }

    /// Implements [`Self::open_with`] without generics.
    fn open_private(dir: PathBuf, options: OpenOptions) -> Result<Self, StartError> {
        // The open of a shared map has timeouts, so it must leave the disk to other threads.
        let is_shared = options.is_shared;
        let open = || Self::from_node_future(dir.clone(), pin!(Node::open_with(dir, options)));
        if is_shared { open() } else { inline::run_as_blocking_caller(open) }
    }

    /// Runs a member of a cluster in this process, and returns once it runs, perhaps before it has a leader or has
    /// caught up. [`node`](Self::node) tells when it is ready, and if it stops. [`Node::start`] has the details.
    ///
    /// # Errors
    /// As [`Node::start`].
    pub fn start(options: impl Into<NodeOptions>) -> Result<Self, StartError> {
        Self::start_with_options(options.into())
    }

    /// Runs member `id` of a cluster, with its data in `dir`.
    ///
    /// `members` has the id and the `host:port` of each member. `secret` is the directory with the cluster's
    /// certificate authority, from which the node issues its own certificate.
    ///
    /// Returns once the node runs, which may be before the cluster serves: see [`wait_serving`](Self::wait_serving).
    /// [`Node::start_member`] has the details.
    ///
    /// ```
    /// # fn main() -> raftmap::Result<()> { let dir = tempfile::tempdir()?; let dir = dir.path();
    /// use raftmap::blocking::Map;
    ///
    /// let secret = dir.join("secret");
    /// raftmap::net::identity::new_cluster(&secret)?;
    /// let members = raftmap::free_addresses(2)?; // or [(1, "db-1:7001"), (2, "db-2:7001")]
    /// let first = Map::start_member(dir.join("1"), 1, members.clone(), &secret)?;
    /// let second = Map::start_member(dir.join("2"), 2, members, &secret)?; // on another machine
    ///
    /// let minute = std::time::Duration::from_secs(60);
    /// first.init_cluster(minute)?; // once
    /// second.wait_serving(minute)?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`Node::start_member`].
    pub fn start_member(
        dir: impl Into<PathBuf>,
        id: u64,
        members: impl IntoIterator<Item = (u64, impl Display)>,
        secret: impl Into<PathBuf>,
    ) -> Result<Self, StartError> {
        Self::start_with_options(NodeOptions::for_member(dir, id, members, secret)?)
    }

    /// Bootstraps a cluster from the members that this map was [started with](Self::start_member), and returns once the
    /// cluster serves. Call this method once, on any one member, and not at every start. [`Node::init_cluster`]
    /// explains why.
    ///
    /// # Errors
    /// As [`Node::init_cluster`]. [`InitError::Refused`] if the map is closed.
    #[inline]
    pub fn init_cluster(&self, timeout: Duration) -> Result<Initialized, InitError> {
        // A map from `connect` has no node, and therefore no list of members.
        if self.runtime.monitor().is_none() {
            return Err(InitError::Members(NO_LIST_OF_MEMBERS.into()));
        }

        let node = self.runtime.node().map_err(|closed| InitError::Refused(closed.to_string()))?;
        self.runtime.wait_with_timers(node.init_cluster(timeout))
    }

    /// Implements [`Self::start`] without generics.
    fn start_with_options(options: NodeOptions) -> Result<Self, StartError> {
        Self::from_node_future(options.config.dir.clone(), pin!(Node::start(options)))
    }

    /// Starts a runtime, waits on it for the future `node`, and returns a map that owns the new node. `path` is named
    /// in the error if the runtime cannot start.
    fn from_node_future(
        path: PathBuf,
        node: Pin<&mut (dyn Future<Output = Result<Node, StartError>> + Send)>,
    ) -> Result<Self, StartError> {
        let open = async { node.await.map(|node| (node.clerk(), Some(node))) };
        let started = BlockingRuntime::start(IoDriver::Own, pin!(open))
            .map_err(|source| StartError::Io { path, source })?;
        let runtime = started?;

        Ok(runtime.wrap_as_blocking(runtime.clerk().clone()))
    }

    /// Creates a client of a cluster that runs elsewhere, and returns at once: the first call connects. One server is
    /// enough, but it is better to list all. [`Clerk::connect_by_name`] has the details.
    ///
    /// # Errors
    /// As [`Clerk::connect_by_name`]. Fails with [`ConnectError::Runtime`] if the system is out of threads or file
    /// descriptors.
    #[inline]
    pub fn connect(servers: &[Address], options: &ConnectOptions) -> Result<Self, ConnectError> {
        let connect = async { Clerk::connect_by_name(servers, options).map(|clerk| (clerk, None)) };
        let started =
            BlockingRuntime::start(IoDriver::Callers, pin!(connect)).map_err(ConnectError::Runtime)?;
        let runtime = started?;

        Ok(runtime.wrap_as_blocking(runtime.clerk().clone()))
    }

    /// Closes the map for all its handles. If the map's node runs in this process, returns once the node has [shut
    /// down](Node::shutdown) and its directory is unlocked. If several threads close the map at once, each of them
    /// waits.
    ///
    /// Writes that were already sent get their result, unless a cluster takes more than a second to answer, or they
    /// wait for space on a full disk. Every other call, waiting or later, fails with
    /// [`Error::Stopped`](crate::Error::Stopped), and iterators end after that error.
    ///
    /// Locks and registrations are no longer renewed, so they expire after their TTL. Those of a private map are gone
    /// at its next open.
    ///
    /// Closing a private map waits for a snapshot that is being written, and for a merge of tables of up to 256 MiB. A
    /// larger merge is left to the next run that writes, and the close of that run waits for it.
    ///
    /// The host of a [shared](OpenOptions::shared) map, which is the process that runs the map for all others, waits
    /// for the same work. The host also waits up to two seconds for the counts of the other processes, and
    /// serves those processes meanwhile.
    ///
    /// # Errors
    /// Fails with the node's fault if the node had stopped by itself. Also fails in a forked child, and then leaves the
    /// map open.
    pub fn close(self) -> Result<(), Fault> {
        self.runtime.close(NodeStopMode::Gracefully)
    }

    /// Ends the map at once, as SIGKILL would: nothing is flushed, and the client's session stays open. Returns once
    /// the directory is unlocked. Other handles fail as after [`close`](Self::close).
    ///
    /// This method is for testing code that uses the map: see [`Node::crash`].
    pub fn crash(self) {
        let _logged_already = self.runtime.close(NodeStopMode::AtOnce);
    }
}
