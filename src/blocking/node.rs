//! Observing and maintaining the node that runs in this process: readiness, status, metrics, and why it stopped.
//!
//! The blocking [`Node`] wraps a [`Monitor`], which only observes. The real node belongs to the map's runtime, and
//! methods that need it borrow it for one call through `self.runtime.node()`. That call fails once the map is closed.

use std::time::Duration;

use super::Map;
use crate::cluster::{self, ClusterView, Metrics, Monitor, NodeReport, NodeStatus, Readiness, StopReason};
use crate::errors::StartError;
use crate::net::IdentityError;
use crate::{NodeOptions, Result};

wrapper! {
    /// Observes the node behind a [`Map`]: see [`Map::node`]. Cheap to clone. Unlike other handles, it does not keep
    /// the map open.
    #[derive(Clone)]
    Node(Monitor)
}

wrapper! {
    /// An iterator over views of the cluster's leader and members. It yields the current view first, and a new view
    /// after each change. `next` waits without a time limit, and a slow reader skips to the latest view. Ends when the
    /// node has stopped.
    ClusterChanges(cluster::ClusterChanges)
}

/// # The node in this process
impl Map {
    /// Returns the node that runs in this process, or `None` for a map from [`connect`](Self::connect). Its
    /// status, readiness and metrics have this handle's deadline.
    ///
    /// ```
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let config = raftmap::NodeConfig::new(1, dir.path(), raftmap::free_addresses(1)?[&1]);
    /// let map = raftmap::blocking::Map::start(config)?;
    /// # map.init_cluster(std::time::Duration::from_secs(60))?;
    /// let node = map.node().ok_or("no node")?;
    /// node.wait_ready(std::time::Duration::from_secs(60))?;
    /// let watchdog = std::thread::spawn(move || {
    ///     if let Some(reason) = node.stop_reason() {
    ///         eprintln!("the node has stopped by itself: {reason}");
    ///         std::process::exit(1);
    ///     }
    /// });
    /// map.close()?;
    /// assert!(watchdog.join().is_ok());
    /// # Ok(()) }
    /// ```
    pub fn node(&self) -> Option<Node> {
        let runtime = self.runtime.weak_handle();
        let monitor = self.runtime.monitor()?.with_deadline(self.inner.deadline());
        Some(runtime.wrap_as_blocking(monitor))
    }

    /// Waits until calls work, which is as soon as a majority has a leader. Call it when the application starts.
    ///
    /// # Errors
    /// As [`crate::Node::wait_serving`].
    #[inline]
    pub fn wait_serving(&self, deadline: Duration) -> Result<()> {
        match self.node() {
            Some(node) => node.wait_serving(deadline),
            // A client has no node to ask. A linearizable read shows that the cluster serves.
            None => self.with_deadline(deadline).read_index().map(drop),
        }
    }

    /// Waits until the next member may be stopped: see [`crate::Node::wait_ready`]. A map from
    /// [`connect`](Self::connect) has no member, and waits only until calls work.
    ///
    /// # Errors
    /// As [`crate::Node::wait_ready`], whose message says what the member was still waiting for.
    #[inline]
    pub fn wait_ready(&self, deadline: Duration) -> Result<()> {
        match self.node() {
            Some(node) => node.wait_ready(deadline),
            None => self.wait_serving(deadline),
        }
    }

    /// Frees disk space now: writes a snapshot of the map, and returns once the older files are deleted. Other calls
    /// continue meanwhile. [`Node::compact`](crate::Node::compact) says when this happens automatically.
    ///
    /// ```
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// let map = raftmap::blocking::Map::open(dir.path())?;
    /// map.put("draft", vec![0; 500_000])?;
    /// map.delete("draft")?;
    /// map.compact()?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`Node::compact`](crate::Node::compact). Fails with [`Error::Protocol`](crate::Error::Protocol) for a map
    /// from [`connect`](Self::connect), which has no directory.
    #[doc(alias("vacuum", "shrink", "defragment"))]
    #[inline]
    pub fn compact(&self) -> Result<()> {
        self.runtime.wait_with_timers(self.runtime.node()?.compact())
    }
}

impl Node {
    /// Waits until this node's calls work.
    ///
    /// # Errors
    /// As [`crate::Node::wait_serving`].
    #[inline]
    pub fn wait_serving(&self, deadline: Duration) -> Result<()> {
        self.runtime.wait_with_timers(self.runtime.node()?.wait_serving(deadline))
    }

    /// Waits until this node is ready, and the next member may be stopped.
    ///
    /// # Errors
    /// As [`crate::Node::wait_ready`].
    #[inline]
    pub fn wait_ready(&self, deadline: Duration) -> Result<()> {
        self.runtime.wait_with_timers(self.runtime.node()?.wait_ready(deadline))
    }

    /// Bootstraps a cluster of `nodes` if all of them are empty.
    pub(super) fn init_in_process(nodes: &[Self]) -> Result<(), StartError> {
        let Some(first) = nodes.first() else { return Ok(()) };
        let monitors = nodes.iter().map(|node| node.inner.clone()).collect();
        first.runtime.wait_with_timers(crate::node::local::init_in_process(monitors))
    }

    /// Waits until the node has stopped. Returns the reason if it stopped by itself, and `None` if the map was closed.
    #[inline]
    pub fn stop_reason(&self) -> Option<StopReason> {
        self.runtime.wait_with_timers(self.inner.stop_reason())
    }

    /// Waits up to `timeout` for the node to stop by itself, and returns the reason. Returns `None` if the node still
    /// runs or the map was closed; [`has_stopped`](Self::has_stopped) tells the two apart.
    #[inline]
    pub fn stop_reason_timeout(&self, timeout: Duration) -> Option<StopReason> {
        self.runtime.wait_with_timeout(timeout, self.inner.stop_reason()).flatten()
    }

    /// Returns the id of the leader, as far as this node knows. Does not wait.
    pub fn leader(&self) -> Option<u64> {
        self.runtime.node().ok()?.leader()
    }

    /// Returns the options with which [`Map::start`] runs this member again: see
    /// [`local_cluster`](super::local_cluster). Returns `None` for a private map (from [`Map::open`]), and once the map
    /// is closed.
    pub fn options(&self) -> Option<NodeOptions> {
        self.runtime.node().ok()?.options()
    }

    /// Returns this node's role, log positions, sizes and fsync latencies.
    ///
    /// # Errors
    /// As [`crate::Node::node_status`].
    #[inline]
    pub fn node_status(&self) -> Result<NodeStatus> {
        self.runtime.wait_with_timers(self.inner.status())
    }

    /// Returns this node's metrics since it started, by name.
    ///
    /// # Errors
    /// As [`crate::Node::metrics`].
    #[inline]
    pub fn metrics(&self) -> Result<Metrics> {
        self.runtime.wait_with_timers(self.inner.metrics())
    }

    /// Returns the log index up to which this node has applied entries, and a hash of its map at that index. The hash
    /// is equal on all nodes that have applied the same entries.
    ///
    /// # Errors
    /// As [`crate::Node::digest`].
    #[inline]
    pub fn digest(&self) -> Result<(u64, [u8; 32])> {
        self.runtime.wait_with_timers(self.runtime.node()?.digest())
    }

    /// Reads the node's certificate files again, and returns whether they changed. If so, all new connections use the
    /// new files. Does nothing if the node has no certificate directory, or once the map is closed.
    ///
    /// # Errors
    /// As [`crate::Node::reload_identity`].
    #[inline]
    pub fn reload_identity(&self) -> Result<bool, IdentityError> {
        let Ok(node) = self.runtime.node() else { return Ok(false) };
        self.runtime.wait_with_timers(node.reload_identity())
    }

    /// Returns the async handle for health checks and metrics, for code that takes a [`Monitor`]. This type offers the
    /// same calls in blocking form.
    pub fn monitor(&self) -> Monitor {
        self.inner.clone()
    }

    forward! { Monitor;
        /// Returns whether the node has stopped, for any reason. Does not wait.
        direct fn has_stopped() -> bool;
        /// Returns whether this process runs the member at the moment, and not another that shares it. Does not wait.
        direct fn runs_member() -> bool;
        /// Returns whether this node can serve, and if not, why. Costs one linearizable read, and takes about a second
        /// if the node cannot serve.
        timed fn readiness() -> Result<Readiness>;
        /// Returns whether this node is ready and the next member may be stopped, and if not, why.
        timed fn cluster_readiness() -> Result<Readiness>;
        /// Returns all that this node reports about itself: its status, its metrics, and its view of the members.
        timed fn report() -> Result<NodeReport>;
        /// Returns this node's metrics in the Prometheus text format. Needs the feature `metrics`.
        #[cfg(feature = "metrics")]
        timed fn metrics_text() -> Result<String>;
        /// Returns an iterator over the changes of the leader and of the members.
        wrap fn changes() -> ClusterChanges;
    }
}

impl Iterator for ClusterChanges {
    type Item = ClusterView;

    #[inline]
    fn next(&mut self) -> Option<ClusterView> {
        // A forked child has no node that could report a change.
        if self.runtime.clerk().is_forked() {
            return None;
        }

        self.runtime.wait_with_timers(self.inner.next())
    }
}
