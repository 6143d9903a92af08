//! A node: the one place where protocol, map, disk and network meet.
//!
//! ```text
//! clients ── serve ──┐                     ┌── log_threads, log_writer ── disk
//!                    ├── inbox ── replica ─┼── links ── other members
//! members ── links ──┘    (one task)       └── jobs (snapshots, digests)
//! ```
//! One task owns the replica; nothing else touches protocol state, log positions or map. Every queue is
//! bounded and says what happens at its bound.

mod error;
pub mod host;
pub mod io;
pub mod log;
pub mod membership;
mod options;
pub mod replica;
pub mod shared;
mod shutdown;
pub mod snapshot;
pub mod start;
pub mod stop;
#[cfg(test)]
mod tests;

use std::ops::Deref;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use raftmap_net::{IdentityError, Peers};
use raftmap_storage::fs::Fs;
use raftmap_storage::os::OsFs;
use raftmap_storage::types::{ClusterId, Index};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinError;

pub use self::error::StartError;
use self::io::inbox::Lane;
use self::io::local::LocalClients;
use self::io::renewal::Renewal;
use self::io::runtime::{GOODBYE, OwnRuntime};
pub use self::options::{NodeOptions, OptionsError, Repair};
use self::replica::Input;
use self::shared::{Shared, lock};
use self::start::assemble;
use self::start::assemble::Network;
use self::start::open;
use self::start::open::Opened;
use self::start::preflight;
use self::start::repair;
pub use self::stop::{Fault, StopReason};
use crate::clerk::Clerk;
use crate::clerk::error::{Error, Result};
use crate::raft::SoftState;
use crate::wire::client::{Answer, Ask, Metrics, NodeStatus};
use crate::wire::cluster::BootstrapState;

/// A member of a cluster, running in this process. It is also a [`Clerk`]: calls go to its own replica where
/// that leads, and to the leader where it does not.
///
/// Dropping it stops it abruptly and returns at once, so that its directory may be in use for a moment
/// longer; [`shutdown`](Self::shutdown) is the orderly way.
#[derive(Debug)]
pub struct Node {
    clerk: Clerk,
    clients: LocalClients,
    shared: Arc<Shared>,
    /// `None` once it stops.
    peers: Mutex<Option<Arc<Peers>>>,
    renewal: Renewal,
    ended: watch::Receiver<bool>,
    soft: watch::Receiver<SoftState>,
    /// Ends after everything above.
    _runtime: OwnRuntime,
}

impl Node {
    /// Opens or makes the directory, takes its lock, recovers the log, and joins the others. Returns when the
    /// node runs, also while others still fill it; whether it can already serve,
    /// [`wait_ready`](Self::wait_ready) tells. Takes a [`NodeConfig`](crate::NodeConfig), or [`NodeOptions`] where
    /// more is to be said. Its network has a runtime of its own; calls wait on the one around them. An address or a
    /// directory that is still in use is waited for, ten seconds each. A node alone that other machines can reach
    /// listens for three seconds before it begins a log: its directory may have been emptied.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// use raftmap::{Node, NodeConfig};
    ///
    /// let config = NodeConfig::new(1, dir.path(), raftmap::free_addresses(1)?[&1]);
    /// let node = Node::start(config).await?;
    /// node.put("color", "green").await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// See [`StartError`]; nothing runs then, and nothing acknowledged is touched.
    ///
    /// # Panics
    /// Where the runtime was built without its time or I/O driver (`enable_all`), before anything is touched.
    pub async fn start(options: impl Into<NodeOptions>) -> Result<Self, StartError> {
        Self::start_on(OsFs, options).await
    }

    /// As [`start`](Self::start), on another disk than the operating system's.
    #[doc(hidden)]
    pub async fn start_on<F: Fs>(fs: F, options: impl Into<NodeOptions>) -> Result<Self, StartError> {
        let mut options = options.into();
        options.validate()?;
        preflight::check_reach(&options)?;
        Handle::try_current().map_err(|_| StartError::NoRuntime)?;
        let identity = preflight::identity(&options)?;
        let port = preflight::hold_port(&fs, &options.config).await?;
        if let Ok(listen) = port.local_addr() {
            // Others are told the port that it got where it asked for any.
            options.config.listen.set_port(listen.port());
        }
        preflight::warn_of_own_entry(&options);
        let cluster = ClusterId(identity.cluster().0);
        let mut forgot = None;
        let opened = match open_off_the_runtime(&fs, &options, cluster).await {
            Ok(opened) => opened,
            Err(error) => {
                let Some(members) = repair::who_fills(&fs, &error, &options, &identity).await else {
                    return Err(error);
                };
                repair::set_aside(&fs, &options).await?;
                forgot = repair::damage(&error).map(ToString::to_string);
                options = options.join(members);
                open_off_the_runtime(&fs, &options, cluster).await?
            }
        };
        let network = Network { port, identity };
        let awaits_peers =
            opened.replica.membership().info(opened.replica.raft()).state == BootstrapState::AwaitsPeers;
        let listens_alone = awaits_peers && options.members().len() == 1;
        let node = assemble::run(fs, options, network, opened)?;
        lock(&node.shared.node_info).forgot = forgot;
        if listens_alone {
            preflight::lead_alone(node.soft.clone()).await;
        }
        Ok(node)
    }

    /// Waits until there is a leader, this node has applied everything that was committed when it was asked,
    /// and calls are served.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # use raftmap::{Node, NodeConfig};
    /// # let node = Node::start(NodeConfig::new(1, dir.path(), raftmap::free_addresses(1)?[&1])).await?;
    /// node.wait_ready(std::time::Duration::from_secs(60)).await?;
    /// assert!(node.leader().is_some());
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// The deadline passed first: the majority may not be up. Or, at once, the node is stopping, or
    /// [`Error::Busy`].
    pub async fn wait_ready(&self, deadline: Duration) -> Result<()> {
        let ready = async {
            let wanted = self.clerk.with_deadline(deadline).read_index().await?;
            while self.node_status().await?.applied < Index(wanted) {
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
            Ok(())
        };
        tokio::time::timeout(deadline, ready).await.unwrap_or(Err(Error::NoAnswer { deadline }))
    }

    /// This node's status: role, positions, sizes, times of its disk.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// map.put("color", "green").await?;
    /// let status = map.node_status().await?;
    /// assert_eq!((status.pairs, status.no_space), (1, false));
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// The node has stopped, or [`Error::Busy`]: more requests wait than may.
    pub async fn node_status(&self) -> Result<NodeStatus> {
        match self.ask(Ask::Status).await? {
            Answer::Status(status) => Ok(*status),
            other => Err(Error::Protocol(format!("a status was asked for: {other:?}"))),
        }
    }

    /// What this node has counted since it started, by name.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// let metrics = map.metrics().await?;
    /// assert_eq!(metrics.counters["net_rivals"], 0); // nobody else runs as this member
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// The node has stopped, or [`Error::Busy`]: more requests wait than may.
    pub async fn metrics(&self) -> Result<Metrics> {
        match self.ask(Ask::Metrics).await? {
            Answer::Metrics(metrics) => Ok(metrics),
            other => Err(Error::Protocol(format!("figures were asked for: {other:?}"))),
        }
    }

    /// What its transport has counted; `None` once it has stopped.
    #[doc(hidden)]
    pub fn net_stats(&self) -> Option<raftmap_net::Stats> {
        lock(&self.peers).as_ref().map(|peers| peers.stats())
    }

    /// This node's applied index and the BLAKE3 of its map and sessions there: equal on all nodes that have
    /// applied the same entries.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// let nodes = raftmap::local_cluster(2, dir.path()).await?;
    /// let ((here, ours), (there, theirs)) = (nodes[0].digest().await?, nodes[1].digest().await?);
    /// assert!(here != there || ours == theirs);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// The node has stopped, or [`Error::Busy`]: more requests wait than may, or 16 digests do.
    pub async fn digest(&self) -> Result<(u64, [u8; 32])> {
        match self.ask(Ask::Digest).await? {
            Answer::Digest { applied, digest } => Ok((applied.0, digest)),
            other => Err(Error::Protocol(format!("a digest was asked for: {other:?}"))),
        }
    }

    /// Looks whether the files in [`NodeConfig::identity`](crate::NodeConfig::identity) are others than those in use, and returns whether
    /// they were: from then on they are shown to whoever connects, and to whom this node connects. Members
    /// are connected anew, and clients stay whose authority is still trusted. `raftmap serve` looks every ten
    /// seconds. Without such a directory there is nothing to look at.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let node = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// match node.reload_identity().await {
    ///     Ok(renewed) => assert!(!renewed),
    ///     Err(error) => eprintln!("the old certificate stays in use: {error}"),
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// The files are not whole, do not belong together, are not for this node of this cluster, or do not trust
    /// a member that is connected. Those in use stay so; while files are being exchanged this may happen once.
    pub async fn reload_identity(&self) -> Result<bool, IdentityError> {
        let peers = lock(&self.peers).clone();
        match peers {
            Some(peers) => self.renewal.look(&peers).await,
            None => Ok(false),
        }
    }

    async fn ask(&self, body: Ask) -> Result<Answer> {
        tokio::select! {
            answer = self.clients.ask(body) => answer,
            _ = self.stopped() => Err(Error::Stopped),
        }
    }

    /// The member that leads, as far as this node knows.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// assert_eq!(map.leader(), Some(1)); // it is alone
    /// # Ok(()) }
    /// ```
    pub fn leader(&self) -> Option<u64> {
        self.soft.borrow().leader.map(|leader| leader.0)
    }

    /// This node's own clerk, for others to hold: it shares the node's session and connections.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// let clerk = map.clerk();
    /// tokio::spawn(async move { clerk.put("color", "green").await }).await??;
    /// # Ok(()) }
    /// ```
    pub fn clerk(&self) -> Clerk {
        self.clerk.clone()
    }

    /// Resolves when the node has stopped: with the reason if it stopped by itself, because going on would
    /// have put data at risk.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// # async fn serve_requests(_: raftmap::Clerk) {}
    /// tokio::select! {
    ///     Some(reason) = map.stop_reason() => return Err(reason.into()), // so must what depends on it
    ///     () = serve_requests(map.clerk()) => {}
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn stop_reason(&self) -> Option<StopReason> {
        let mut ended = self.ended.clone();
        // The sender lives in the thread that sets it; if that is gone, the node is.
        let _gone = ended.wait_for(|ended| *ended).await;
        self.shared.fault()
    }

    /// As [`stop_reason`](Self::stop_reason), with the coarser type that [`shutdown`](Self::shutdown) returns.
    pub async fn stopped(&self) -> Option<Fault> {
        self.stop_reason().await.map(Fault::from)
    }

    /// Stops in order: hands over to another member if it leads, for half a second at most, answers everyone
    /// who waits, syncs the log's last witness, frees the directory.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// map.put("color", "green").await?;
    /// map.shutdown().await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// The node had stopped by itself, for this reason.
    pub async fn shutdown(self) -> Result<(), Fault> {
        let peers = lock(&self.peers).take();
        let _ended_already = self.shared.inbox.push(Lane::Own, Input::Leave);
        let fault = self.stopped().await;
        if let Some(peers) = peers {
            // Closing a connection drops what is still queued on it: the last answers are given time to
            // leave.
            tokio::time::sleep(GOODBYE).await;
            peers.shutdown().await;
        }
        fault.map_or(Ok(()), Err)
    }

    /// Stops at once, as SIGKILL would: nothing is flushed, nobody is told; the directory's lock is free when
    /// this returns. Blocks its thread for as long as a sync or a snapshot under way takes. For tests of what
    /// uses the map.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # use raftmap::{Node, NodeConfig};
    /// # let config = NodeConfig::new(1, dir.path(), raftmap::free_addresses(1)?[&1]);
    /// let node = Node::start(config.clone()).await?;
    /// node.put("color", "green").await?;
    /// node.crash();
    ///
    /// let node = Node::start(config).await?;
    /// assert_eq!(node.get("color").await?.ok_or("lost")?.value, "green");
    /// # Ok(()) }
    /// ```
    pub fn crash(self) {
        self.stop_at_once();
        while !*self.ended.borrow() && self.ended.has_changed().is_ok() {
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    fn stop_at_once(&self) {
        // After an orderly stop there is nothing left to end.
        if *self.ended.borrow() {
            return;
        }
        self.shared.crashed.store(true, Ordering::Release);
        drop(lock(&self.peers).take());
        self.shared.inbox.close();
    }
}

impl Deref for Node {
    type Target = Clerk;

    fn deref(&self) -> &Clerk {
        &self.clerk
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.stop_at_once();
    }
}

async fn open_off_the_runtime<F: Fs>(
    fs: &F,
    options: &NodeOptions,
    cluster: ClusterId,
) -> Result<Opened<F>, StartError> {
    let (fs, options) = (fs.clone(), options.clone());
    tokio::task::spawn_blocking(move || open::open(&fs, &options, cluster)).await.map_err(not_opened)?
}

/// The thread that opened the directory came to no result.
fn not_opened(error: JoinError) -> StartError {
    match error.is_panic() {
        true => StartError::Panicked(error),
        false => StartError::NoRuntime,
    }
}
