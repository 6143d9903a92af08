//! [`Node`], the handle that a program holds: a client, a [`Monitor`], and a way to stop the node.
//!
//! A handle either owns a node that runs in this process, or follows whichever process runs it:
//!
//! | | with a network | without a network |
//! |---|---|---|
//! | owns a [running node](crate::server) | a *member*, from [`Node::start`] | a [private map](Node::open) |
//! | follows a [host](crate::hosting) | a *shared member* | a [shared map](crate::hosting::sharing) |
//!
//! | module | its job |
//! |---|---|
//! | `open` | the constructors, which choose between owning a node and following a host |
//! | `member` | [`Node::start_member`] and [`Node::init_cluster`], the simplest way to run a cluster |
//! | `local` | runs a whole cluster in one process, for experiments and tests |
//! | `monitor` | [`Monitor`], which reports on the node and its cluster |
//! | `compact` | writes a snapshot on request |
//! | `authority` | lets a map that was created without certificates grow into a cluster |

mod authority;
mod compact;
pub(crate) mod local;
pub(crate) mod member;
mod monitor;
mod open;

use std::ops::Deref;
use std::time::Duration;

use raftmap_net::IdentityError;

pub use self::authority::authority_for;
pub use self::monitor::{ClusterChanges, Monitor};
use crate::clerk::Clerk;
use crate::clerk::error::{Error, Result};
use crate::hosting::following::FollowedNode;
use crate::replica::stop::{Fault, StopReason};
use crate::server::NodeOptions;
use crate::server::running::{MemberNetwork, RunningNode};
use crate::wire::client::{Metrics, NodeStatus, RequestBody, ResponseBody};

/// How often [`Node::crash`] checks whether the node's threads have ended.
const CRASH_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// A member of a cluster, running in this process. It is also a client ([`Clerk`]): calls go to its own replica if that is the
/// leader, and to the leader otherwise.
///
/// **Keep it for as long as the member is to run:** a [clerk](Self::clerk) does not keep it alive. Dropping it logs a warning,
/// stops the member abruptly and returns at once, so its data directory may stay locked for a moment. Use
/// [`shutdown`](Self::shutdown) for a graceful stop. A [private map](Self::open) first finishes the writes in its log, in the
/// background.
#[derive(Debug)]
pub struct Node {
    /// Observes the node, and holds its client.
    monitor: Monitor,
    /// It has the runtime, and is the last field so that it is dropped last.
    backing: Backing,
}

/// What a [`Node`] stands for. Each kind does its own stopping when it is dropped.
#[derive(Debug)]
enum Backing {
    /// A member or a private map that belongs to this handle.
    Owns(RunningNode),
    /// A shared member or a shared map, which runs in whichever process holds the directory.
    Follows(FollowedNode),
}

impl Backing {
    fn options(&self) -> &NodeOptions {
        match self {
            Self::Owns(node) => &node.options,
            Self::Follows(node) => &node.options,
        }
    }

    /// Returns the network of the member, if one runs in this process.
    fn network(&self) -> Option<MemberNetwork> {
        match self {
            Self::Owns(node) => node.network.clone(),
            Self::Follows(node) => node.member.as_ref()?.node_in_this_process()?.network.clone(),
        }
    }
}

impl Node {
    fn new(backing: Backing) -> Self {
        let monitor = Monitor::new(&backing);
        let is_temporary =
            matches!(&backing, Backing::Owns(node) if node.link.shared.temporary_dir.get().is_some());
        if !is_temporary && !backing.options().allows_ephemeral_storage {
            monitor.clerk().dir_that_must_last().get_or_init(|| backing.options().config.dir.clone());
        }
        Self { monitor, backing }
    }

    /// Waits until this node's calls work, which is as soon as a majority has a leader. Call it when the application starts.
    /// It does not wait for this node's own copy of the map, whose disk may be full or new.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let node = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// node.wait_serving(std::time::Duration::from_secs(60)).await?;
    /// assert!(node.get("color").await?.is_none());
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`wait_ready`](Self::wait_ready).
    pub async fn wait_serving(&self, deadline: Duration) -> Result<()> {
        self.monitor.wait_serving(deadline).await
    }

    /// Waits until the next member of a rollout may be stopped or replaced. This node is then
    /// [ready](crate::cluster::Readiness::Ready): it has applied everything that was committed before the call, and it votes
    /// unless it was started [without a vote](NodeOptions::without_vote). And the cluster
    /// [tolerates](crate::cluster::Members::tolerates) a failure, which two voters never do. A sole voter is exempt.
    ///
    /// At the application's start, call [`wait_serving`](Self::wait_serving) instead. This call fails while another voter is
    /// down, and an application that then exits takes a second member out.
    ///
    /// If this node has a new id and replaces a lost voter, it might not become ready until you [remove](Clerk::remove_member)
    /// that voter.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let node = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// node.wait_ready(std::time::Duration::from_secs(60)).await?;
    /// assert!(node.leader().is_some());
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// If the deadline passes first, [`Error::NotReady`] says what this node waits for, such as
    /// [`init`](crate::admin::init), its vote or another member, and [`Error::NoQuorum`] names the voters that it does not
    /// reach. Any other error at the deadline also means that a quorum may not be up.
    ///
    /// The call fails at once if the node is stopping, or with [`Error::Busy`].
    pub async fn wait_ready(&self, deadline: Duration) -> Result<()> {
        self.monitor.wait_ready(deadline).await
    }

    /// Returns this node's status: its role, log positions, sizes and fsync latencies.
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
    /// As [`Monitor::report`].
    pub async fn node_status(&self) -> Result<NodeStatus> {
        self.monitor.status().await
    }

    /// Returns a handle for health checks and metrics: see [`Monitor`].
    pub fn monitor(&self) -> Monitor {
        self.monitor.clone()
    }

    /// Returns this node's metrics since it started, by name.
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
    /// As [`Monitor::report`].
    pub async fn metrics(&self) -> Result<Metrics> {
        self.monitor.metrics().await
    }

    /// Returns the transport's counters, or `None` for a private map and once the node has stopped.
    #[doc(hidden)]
    pub fn net_stats(&self) -> Option<raftmap_net::TransportStats> {
        self.backing.network()?.stats()
    }

    /// Returns this node's applied index, and the BLAKE3 digest of its map and sessions at that index. The digest is
    /// equal on all nodes that have applied the same entries.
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
    /// The call also fails if a connected member, which the error names, does not have the files of a CA rotation yet.
    /// The node then uses as much of its new identity as keeps that member connected, and takes the rest by itself once
    /// the member has its files too.
    ///
    /// Only a running node waits for the other members in this way. A node that restarts with the final `ca.pem` of a rotation
    /// stops trusting the old CA immediately, even if other members still use it.
    pub async fn reload_identity(&self) -> Result<bool, IdentityError> {
        if self.is_forked() {
            return Ok(false);
        }

        match self.backing.network() {
            Some(network) => network.reload_identity().await,
            None => Ok(false),
        }
    }

    /// Returns whether this process runs the member at the moment. Only a [shared](NodeOptions::shared) member may be run
    /// by another process. Returns `false` once the node has stopped, and for a private map.
    pub fn runs_member(&self) -> bool {
        self.monitor.runs_member()
    }

    /// Returns the id of the leader, or `None` if this node knows no leader.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// assert_eq!(map.leader(), Some(1)); // it is alone
    /// # Ok(()) }
    /// ```
    pub fn leader(&self) -> Option<u64> {
        self.check_usable().ok()?;
        match &self.backing {
            Backing::Owns(node) => node.soft_state.borrow().leader.map(|leader| leader.0),
            Backing::Follows(node) => node.signals.views.borrow().leader,
        }
    }

    /// Returns the options with which [`start`](Self::start) runs this node again, including the port that it has
    /// bound. Returns `None` for a private map, which is [opened](Self::open) again instead.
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
        let options = self.backing.options();
        options.kind.is_member().then(|| options.clone())
    }

    /// Returns a handle to this node's own client, which shares the node's session and connections.
    ///
    /// The handle outlives a member of a cluster, as a client of the other members, and its locks stay held until they
    /// are dropped. The client of a private map ends with the map.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// let clerk = map.clerk();
    /// tokio::spawn(async move { clerk.put("color", "green").await }).await??;
    /// # Ok(()) }
    /// ```
    pub fn clerk(&self) -> Clerk {
        self.monitor.clerk().clone()
    }

    /// Waits until the node has stopped. Returns the reason if the node stopped by itself, because continuing would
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
        self.monitor.stop_reason().await
    }

    /// Waits like [`stop_reason`](Self::stop_reason), but returns the coarser type that [`shutdown`](Self::shutdown)
    /// returns.
    pub async fn stopped(&self) -> Option<Fault> {
        self.stop_reason().await.map(Fault::from)
    }

    /// Stops the node gracefully.
    ///
    /// The node first finishes a membership change, for two seconds at most, and a leader transfers leadership, for
    /// half a second at most. Then the node responds to all pending requests, syncs the log's record of how far it is
    /// durable, and unlocks the data directory.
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

    /// Stops the node like [`shutdown`](Self::shutdown), but by reference, for a node that other threads still use.
    pub(crate) async fn stop(&self) -> Result<(), Fault> {
        // A forked child has none of the node's threads, and must not disturb its parent's node.
        if self.is_forked() {
            return Err(StopReason::Forked.into());
        }

        let reason = match &self.backing {
            Backing::Owns(node) => node.stop().await,
            Backing::Follows(node) => {
                node.close();
                node.signals.stop_reason().await
            }
        };

        // A read-only open has nothing to save, so its close succeeds even if a writer has ended it.
        let reason = reason.filter(|_| !self.backing.options().is_read_only());
        reason.map_or(Ok(()), |reason| Err(reason.into()))
    }

    /// Stops at once, as SIGKILL would: nothing is flushed, and no peer or client is notified. The data directory is unlocked on
    /// return. Blocks until a running sync or snapshot ends. For testing code that uses the map.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # use raftmap::{Node, NodeConfig};
    /// # let config = NodeConfig::new(1, dir.path(), raftmap::free_addresses(1)?[&1]);
    /// let node = Node::start(config.clone()).await?;
    /// node.init_cluster(std::time::Duration::from_secs(60)).await?;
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
            std::thread::sleep(CRASH_POLL_INTERVAL);
        }
    }

    /// Records that the node is about to stop. See [`RunningNode::mark_stopping`].
    pub(crate) fn mark_stopping(&self) {
        if let Backing::Owns(node) = &self.backing {
            node.mark_stopping();
        }
    }

    /// Makes the node stop without flushing anything or notifying anybody. Returns without waiting for its threads.
    pub(crate) fn stop_abruptly(&self) {
        // A forked child must not stop its parent's node.
        if self.is_forked() {
            return;
        }

        match &self.backing {
            Backing::Owns(node) => node.stop_abruptly(),
            Backing::Follows(node) => node.crash(),
        }
    }
}

impl Deref for Node {
    type Target = Clerk;

    fn deref(&self) -> &Clerk {
        self.monitor.clerk()
    }
}
