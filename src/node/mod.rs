//! A running member: the one place where the Raft core, the map, the disk and the network meet.
//!
//! A node has two halves. [`core`] makes every decision, and has no thread, socket or clock, so the simulator runs that very code.
//! [`io`] has the threads, the connections and the files, and carries the decisions out. [`start`] assembles both from a data
//! directory, [`sharing`] lets several processes use one node, and [`Node`] is the handle that a program holds.
//!
//! ```text
//! clients ── serve ──┐                     ┌── log threads ── log writer ── disk
//!                    ├── inbox ── replica ─┼── peers ── other members
//! members ── peers ──┘    (one task)       └── jobs (snapshots, digests, tables)
//! ```
//!
//! One task owns the [replica](core::replica), and nothing else touches the protocol's state or the map. Every queue has a bound,
//! and says what happens there.

mod authority;
mod compact;
pub mod core;
mod error;
pub mod io;
pub mod monitor;
mod open_options;
mod options;
pub mod sharing;
mod shutdown;
pub mod start;
#[cfg(test)]
mod tests;

use std::ops::Deref;
use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use raftmap_net::{IdentityError, PeerTransport};
use raftmap_process::runtime::spawn_blocking;
use raftmap_storage::fs::Fs;
use raftmap_storage::types::{ClusterId, Index};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinError;

pub use self::authority::authority_for;
pub use self::core::cluster_view::ClusterView;
use self::core::replica::ReplicaInput;
pub use self::core::stop::{Fault, StopReason};
pub use self::error::StartError;
use self::io::inbox::InboxLane;
use self::io::node_state::{SharedNodeState, lock};
use self::io::renewal::IdentityReloader;
use self::io::runtime::{NodeRuntime, SHUTDOWN_FLUSH_DELAY};
pub use self::monitor::{ClusterChanges, Monitor};
pub use self::open_options::OpenOptions;
pub use self::options::{NodeOptions, OptionsError, Repair};
use self::sharing::SharingHandle;
use self::start::assemble;
use self::start::assemble::BoundNetwork;
use self::start::directory;
use self::start::open;
use self::start::open::OpenedNode;
use self::start::preflight;
use self::start::repair;
use self::start::restored;
use crate::clerk::Clerk;
use crate::clerk::error::{Error, Result};
use crate::raft::SoftState;
use crate::wire::client::{Metrics, NodeStatus, RequestBody, ResponseBody};
use crate::wire::cluster::BootstrapState;

/// A start in progress. An `async fn` is compiled in the crate that awaits it, and with it the whole node; behind this type, the
/// node is compiled once, in this crate.
type StartFuture = Pin<Box<dyn Future<Output = Result<Node, StartError>> + Send>>;

/// A member of a cluster, running in this process. It is also a client ([`Clerk`]): calls go to its own replica if that is the
/// leader, and to the leader otherwise.
///
/// Dropping it stops it abruptly and returns at once, so its data directory may stay locked for a moment. Use
/// [`shutdown`](Self::shutdown) for a graceful stop. A [private map](Self::open) first finishes the writes in its log, in the
/// background.
#[derive(Debug)]
pub struct Node {
    clerk: Clerk,
    monitor: Monitor,
    shared: Arc<SharedNodeState>,
    /// `None` once it stops, and for a private map.
    peers: Mutex<Option<Arc<PeerTransport>>>,
    identity_reloader: Option<Arc<IdentityReloader>>,
    has_stopped: watch::Receiver<bool>,
    soft_state: watch::Receiver<SoftState>,
    /// The node is from [`open`](Self::open), and so the only server that its client will ever have.
    is_private: bool,
    /// `Some` for a shared map, whose node is another one: in this process while it hosts, and otherwise in the host.
    sharing: Option<SharingHandle>,
    options: Box<NodeOptions>,
    /// Dropped after all fields above.
    _runtime: NodeRuntime,
}

impl Node {
    /// Opens or creates the data directory, locks it, recovers the log, and connects to the other members. Returns once the node
    /// runs, even if it is still catching up; [`wait_ready`](Self::wait_ready) tells when it can serve. Takes a
    /// [`NodeConfig`](crate::NodeConfig), or [`NodeOptions`] for more settings. The network has its own runtime; calls wait on
    /// the caller's. If the address or the directory is still in use, waits up to ten seconds for each. A single node that other
    /// machines can reach listens for three seconds before it bootstraps: its directory may have been wiped. A [restored](crate::restore)
    /// sole voter asks its other addresses for up to five seconds, and joins a restored node that outranks it.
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
    /// node.put("color", "green").await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// See [`StartError`]; nothing runs then, and nothing acknowledged is touched.
    ///
    /// # Panics
    /// If the runtime was built without its time or I/O driver (`enable_all`), before anything is touched.
    pub fn start(options: impl Into<NodeOptions>) -> impl Future<Output = Result<Self, StartError>> {
        Self::start_boxed(options.into())
    }

    #[inline(never)]
    fn start_boxed(options: NodeOptions) -> StartFuture {
        let first = directory::start_in_directory(options, Self::start_on);
        Box::pin(async move {
            let node = first.await?;
            if !restored::yields_to_sibling_cluster(&node).await {
                return Ok(node);
            }
            let options = NodeOptions::clone(&node.options);
            drop(node);
            directory::start_in_directory(options, Self::start_on).await
        })
    }

    /// As [`start`](Self::start), on another file system than the operating system's.
    #[doc(hidden)]
    pub async fn start_on<F: Fs>(fs: F, options: impl Into<NodeOptions>) -> Result<Self, StartError> {
        let mut options = options.into();
        options.validate()?;
        preflight::check_peers_reachable(&options)?;
        Handle::try_current().map_err(|_| StartError::NoRuntime)?;
        let identity = preflight::load_identity(&options)?;
        let port = preflight::bind_port(&fs, &options.config).await?;
        if let Ok(listen) = port.local_addr() {
            // With port 0, advertise the port that was actually bound.
            options.config.listen.set_port(listen.port());
        }
        let mut forgot = None;
        let opened = match open_on_blocking_thread(
            &fs,
            &options,
            preflight::cluster_name(&options, &identity),
        )
        .await
        {
            Ok(opened) => opened,
            Err(error) => {
                let Some(members) = repair::members_to_rebuild_from(&fs, &error, &options, &identity).await
                else {
                    return Err(error);
                };
                repair::quarantine_files(&fs, &options).await?;
                forgot = repair::as_damage(&error).map(ToString::to_string);
                options = options.join(members);
                open_on_blocking_thread(&fs, &options, preflight::cluster_name(&options, &identity)).await?
            }
        };
        let network = BoundNetwork { port, identity };
        let awaits_peers = opened.replica.membership().cluster_info(opened.replica.raft()).state
            == BootstrapState::AwaitsPeers;
        let listens_alone = awaits_peers && options.members().len() == 1;
        let node = assemble::start_node(fs, options, Some(network), opened)?;
        lock(&node.shared.node_info).forgot = forgot;
        if !node.options.listed_members.is_empty() {
            node.follow_identity_files();
        }
        if listens_alone {
            preflight::wait_for_leader(node.soft_state.clone()).await;
        }
        Ok(node)
    }

    /// Waits until there is a leader, this node has applied everything that was committed before the call, and requests are
    /// served.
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
    /// The deadline passed first: [`Error::NotReady`] if this node is not a member yet, as before [`init`](crate::admin::init) or
    /// while it joins; otherwise a quorum may not be up. Or, at once, the node is stopping, or [`Error::Busy`].
    pub async fn wait_ready(&self, deadline: Duration) -> Result<()> {
        self.check_usable()?;
        let ready = async {
            let wanted = self.clerk.with_deadline(deadline).read_index().await?;
            while self.node_status().await?.applied < Index(wanted) {
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
            Ok(())
        };
        match tokio::time::timeout(deadline, ready).await.unwrap_or(Err(Error::NoAnswer { deadline })) {
            Err(late) if self.may_know_better_cause(&late) => {
                Err(self.monitor.not_ready_error().await.unwrap_or(late))
            }
            ended => ended,
        }
    }

    /// Returns whether this node's own state may explain a failed wait better than the client's `error` does.
    fn may_know_better_cause(&self, error: &Error) -> bool {
        if self.clerk.is_private() {
            return false;
        }

        // The client also reports `Stopped` if the last member that it has tried was stopping.
        let is_running = !self.shared.is_stopping.load(Ordering::Acquire);
        matches!(error, Error::NoAnswer { .. } | Error::NoLeader | Error::NotReady { .. })
            || matches!(error, Error::Stopped) && is_running
    }

    /// This node's status: role, log positions, sizes and fsync latencies.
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
    /// The node has stopped, or [`Error::Busy`]: too many requests are queued.
    pub async fn node_status(&self) -> Result<NodeStatus> {
        self.monitor.status().await
    }

    /// A handle for health checks and metrics: see [`Monitor`].
    pub fn monitor(&self) -> Monitor {
        self.monitor.clone()
    }

    /// This node's metrics since it started, by name.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// let metrics = map.metrics().await?;
    /// assert_eq!(metrics.counters["net_rivals"], 0); // no other process runs as this member
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// The node has stopped, or [`Error::Busy`]: too many requests are queued.
    pub async fn metrics(&self) -> Result<Metrics> {
        match self.monitor.request(RequestBody::Metrics).await? {
            ResponseBody::Metrics(metrics) => Ok(metrics),
            other => Err(Error::Protocol(format!("unexpected response to a metrics request: {other:?}"))),
        }
    }

    /// The transport's counters; `None` once the node has stopped, and for a private map.
    #[doc(hidden)]
    pub fn net_stats(&self) -> Option<raftmap_net::TransportStats> {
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
    /// The node has stopped, or [`Error::Busy`]: too many requests, or 16 digests, are queued.
    pub async fn digest(&self) -> Result<(u64, [u8; 32])> {
        match self.monitor.request(RequestBody::Digest).await? {
            ResponseBody::Digest { applied, digest } => Ok((applied.0, digest)),
            other => Err(Error::Protocol(format!("unexpected response to a digest request: {other:?}"))),
        }
    }

    /// Reloads the files in [`NodeConfig::identity`](crate::NodeConfig::identity), and returns whether they changed. If so, all
    /// new connections use them: members are reconnected, and clients stay connected if their CA is still trusted.
    /// `raftmap serve` and a node from [`start_member`](Self::start_member) reload every ten seconds by themselves.
    /// Without an identity directory this does nothing.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let node = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// match node.reload_identity().await {
    ///     Ok(renewed) => assert!(!renewed),
    ///     Err(error) => eprintln!("{}", raftmap::chain(&error)),
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// The files are incomplete, do not belong together, or are not for this node of this cluster. The current identity stays in
    /// use. This may happen once while the files are being replaced.
    ///
    /// Or a connected member, which the error names, has not got the files of a CA rotation yet. The node then uses as much of its
    /// new identity as keeps that member connected, and takes the rest by itself once the member has its files too.
    pub async fn reload_identity(&self) -> Result<bool, IdentityError> {
        if self.is_forked() {
            return Ok(false);
        }
        let peers = lock(&self.peers).as_ref().map(Arc::downgrade);
        match peers.zip(self.identity_reloader.as_ref()) {
            Some((peers, renewal)) => renewal.reload(peers).await,
            None => Ok(false),
        }
    }

    /// Has the node reload its identity by itself from now on.
    fn follow_identity_files(&self) {
        let peers = lock(&self.peers).as_ref().map(Arc::downgrade);
        if let Some((peers, reloader)) = peers.zip(self.identity_reloader.clone()) {
            self._runtime.handle().spawn(reloader.follow_files(peers));
        }
    }

    /// The id of the leader, as far as this node knows.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// assert_eq!(map.leader(), Some(1)); // it is alone
    /// # Ok(()) }
    /// ```
    pub fn leader(&self) -> Option<u64> {
        self.check_usable().ok()?;
        self.soft_state.borrow().leader.map(|leader| leader.0)
    }

    /// The options with which [`start`](Self::start) runs this node again, with the port that it has bound. `None` for a private
    /// map, which is [opened](Self::open) again.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// let mut nodes = raftmap::local_cluster(3, dir.path()).await?;
    /// let options = nodes[2].options().ok_or("a private map")?;
    /// nodes.remove(2).crash();
    /// nodes.push(raftmap::Node::start(options).await?);
    /// # Ok(()) }
    /// ```
    pub fn options(&self) -> Option<NodeOptions> {
        self.options.private.is_none().then(|| NodeOptions::clone(&self.options))
    }

    /// A handle to this node's own client, which shares the node's session and connections. It outlives a member of a cluster,
    /// as a client of the other members: its locks stay held until they are dropped. The client of a private map ends with it.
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

    /// Resolves when the node has stopped, with the reason if it stopped by itself because continuing would have put data at
    /// risk.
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
        self.monitor.stop_reason().await
    }

    /// As [`stop_reason`](Self::stop_reason), with the coarser type that [`shutdown`](Self::shutdown) returns.
    pub async fn stopped(&self) -> Option<Fault> {
        self.stop_reason().await.map(Fault::from)
    }

    /// Stops gracefully: a membership change is finished first, for two seconds at most, and a leader transfers leadership, for
    /// half a second at most. Then the node responds to all pending requests, syncs the log's last witness, and unlocks the data
    /// directory.
    ///
    /// A `Clerk` from a member's `Node` outlives it as a client of the other members, and its locks stay held until they are
    /// dropped. `Map::close` ends all handles of its map; their locks then expire after their TTL.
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
        self.stop().await
    }

    /// As [`shutdown`](Self::shutdown), for a node that other threads still use.
    pub(crate) async fn stop(&self) -> Result<(), Fault> {
        if self.is_forked() {
            return Err(StopReason::Forked.into());
        }
        if let Some(sharing) = &self.sharing {
            sharing.close();
            return self.stopped().await.map_or(Ok(()), Err);
        }
        self.mark_stopping();
        if self.is_private {
            // Sessions do not age while the map is closed, so those of a short-lived program would fill the table.
            let _expires_otherwise = self.clerk.close_session().await;
            self.compact_if_wasteful().await;
        }
        let peers = lock(&self.peers).take();
        let _ended_already = self.shared.inbox.push(InboxLane::Internal, ReplicaInput::BeginShutdown);
        let fault = self.stopped().await;
        if let Some(peers) = peers {
            // Closing a connection drops its send queue, so give the last responses time to leave.
            tokio::time::sleep(SHUTDOWN_FLUSH_DELAY).await;
            peers.shutdown().await;
        }
        fault.map_or(Ok(()), Err)
    }

    /// Stops at once, as SIGKILL would: nothing is flushed, and no peer or client is notified. The data directory is unlocked on
    /// return. Blocks until a running sync or snapshot ends. For testing code that uses the map.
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
        self.stop_abruptly();
        while !self.monitor.has_stopped() {
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    /// From now on another open in this process waits for the directory.
    pub(crate) fn mark_stopping(&self) {
        self.shared.is_stopping.store(true, Ordering::Release);
    }

    pub(crate) fn stop_abruptly(&self) {
        // After a graceful shutdown there is nothing left to stop.
        if self.is_forked() || *self.has_stopped.borrow() {
            return;
        }
        if let Some(sharing) = &self.sharing {
            return sharing.crash();
        }
        self.shared.crashed.store(true, Ordering::Release);
        drop(lock(&self.peers).take());
        self.shared.close();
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
        if self.is_forked() {
            // One leaked reference to each keeps the parent's sockets and threads from being ended.
            let peers = self.peers.get_mut().map(Option::take).ok();
            return std::mem::forget((
                peers,
                self.sharing.take(),
                self.monitor.clone(),
                self.soft_state.clone(),
                self._runtime.clone(),
            ));
        }
        if let Some(sharing) = &self.sharing {
            return sharing.close();
        }
        if !self.is_private {
            return self.stop_abruptly();
        }
        // Other handles may have writes in flight, and no other member could tell their outcome.
        self.clerk.refuse_new_calls();
        let _ended_already = self.shared.inbox.push(InboxLane::Internal, ReplicaInput::BeginShutdown);
    }
}

async fn open_on_blocking_thread<F: Fs>(
    fs: &F,
    options: &NodeOptions,
    cluster: ClusterId,
) -> Result<OpenedNode<F>, StartError> {
    let fs = fs.clone();
    let options = options.clone();
    spawn_blocking(move || open::open_node(&fs, &options, cluster)).await.map_err(open_task_error)?
}

/// The error for a task that panicked or was cancelled while it opened the directory.
fn open_task_error(error: JoinError) -> StartError {
    match error.is_panic() {
        true => StartError::Panicked(error),
        false => StartError::NoRuntime,
    }
}
