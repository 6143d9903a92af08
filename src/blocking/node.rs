//! The node in this process: its readiness, its state, and its end.

use std::time::Duration;

use super::Map;
use crate::cluster::{self, ClusterView, Metrics, Monitor, NodeReport, NodeStatus, Readiness, StopReason};
use crate::net::IdentityError;
use crate::{NodeOptions, Result};

wrapper! {
    /// Observes the node behind a [`Map`]: see [`Map::node`]. Cheap to clone. Unlike other handles, it does not keep the map open.
    #[derive(Clone)]
    Node(Monitor)
}

wrapper! {
    /// An iterator over the leader and the members: as they are now, and after each change. `next` waits without a time limit, and
    /// a slow reader skips to the latest view. Ends when the node has stopped.
    ClusterChanges(cluster::ClusterChanges)
}

impl Map {
    /// The node that runs in this process. `None` for a map from [`connect`](Self::connect).
    ///
    /// ```
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let config = raftmap::NodeConfig::new(1, dir.path(), raftmap::free_addresses(1)?[&1]);
    /// let map = raftmap::blocking::Map::start(config)?;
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
        Some(self.runtime.weak_handle().wrap_as_blocking(self.runtime.monitor()?))
    }

    /// Waits until the cluster serves. A member also waits until it has applied everything that was committed before the call.
    ///
    /// # Errors
    /// As [`crate::Node::wait_ready`], whose message says what the member was still waiting for.
    pub fn wait_ready(&self, deadline: Duration) -> Result<()> {
        match self.node() {
            Some(node) => node.wait_ready(deadline),
            None => self.with_deadline(deadline).read_index().map(drop),
        }
    }

    /// Gives disk space back now: writes a snapshot of the map, and returns once the older files are deleted. Other calls continue
    /// meanwhile. [`Node::compact`](crate::Node::compact) says when this happens by itself.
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
    /// As [`Node::compact`](crate::Node::compact). [`Error::Protocol`](crate::Error::Protocol): the map is from
    /// [`connect`](Self::connect), and has no directory.
    #[doc(alias("vacuum", "shrink", "defragment"))]
    pub fn compact(&self) -> Result<()> {
        self.runtime.wait_with_timers(self.runtime.node()?.compact())
    }
}

impl Node {
    /// Waits until there is a leader, and this node has applied everything that was committed before the call.
    ///
    /// # Errors
    /// As [`crate::Node::wait_ready`].
    pub fn wait_ready(&self, deadline: Duration) -> Result<()> {
        self.runtime.wait_with_timers(self.runtime.node()?.wait_ready(deadline))
    }

    /// Waits until the node has stopped. Returns the reason if it stopped by itself, and `None` if the map was closed.
    pub fn stop_reason(&self) -> Option<StopReason> {
        self.runtime.wait_with_timers(self.inner.stop_reason())
    }

    /// Waits up to `timeout` for the node to stop by itself, and returns the reason. `None`: it still runs, or the map was closed;
    /// [`has_stopped`](Self::has_stopped) tells which.
    pub fn stop_reason_timeout(&self, timeout: Duration) -> Option<StopReason> {
        self.runtime.wait_with_timeout(timeout, self.inner.stop_reason()).flatten()
    }

    /// The id of the leader, as far as this node knows. Does not wait.
    pub fn leader(&self) -> Option<u64> {
        self.runtime.node().ok()?.leader()
    }

    /// The options with which [`Map::start`] runs this member again: see [`local_cluster`](super::local_cluster). `None` for a
    /// private map, and once the map is closed.
    pub fn options(&self) -> Option<NodeOptions> {
        self.runtime.node().ok()?.options()
    }

    /// This node's role, log positions, sizes and fsync latencies.
    ///
    /// # Errors
    /// As [`crate::Node::node_status`].
    pub fn node_status(&self) -> Result<NodeStatus> {
        self.runtime.wait_with_timers(self.inner.status())
    }

    /// This node's metrics since it started, by name.
    ///
    /// # Errors
    /// As [`crate::Node::metrics`].
    pub fn metrics(&self) -> Result<Metrics> {
        self.runtime.wait_with_timers(self.runtime.node()?.metrics())
    }

    /// This node's applied index, and a hash of its map there: equal on all nodes that have applied the same entries.
    ///
    /// # Errors
    /// As [`crate::Node::digest`].
    pub fn digest(&self) -> Result<(u64, [u8; 32])> {
        self.runtime.wait_with_timers(self.runtime.node()?.digest())
    }

    /// Reads the node's certificate files again, and returns whether they changed. If so, all new connections use them. Does
    /// nothing without an identity directory, or once the map is closed.
    ///
    /// # Errors
    /// As [`crate::Node::reload_identity`].
    pub fn reload_identity(&self) -> Result<bool, IdentityError> {
        self.runtime.node().map_or(Ok(false), |node| self.runtime.wait_with_timers(node.reload_identity()))
    }

    /// The async handle for health checks and metrics, for code that takes one. This type has its calls without async.
    pub fn monitor(&self) -> Monitor {
        self.inner.clone()
    }

    forward! { Monitor;
        /// Whether the node has stopped, for any reason. Does not wait.
        direct fn has_stopped() -> bool;
        /// Whether this node can serve, and if not, why. Costs one linearizable read, and takes about a second if it cannot.
        timed fn readiness() -> Result<Readiness>;
        /// All that this node reports about itself: its status, its metrics, and its view of the members.
        timed fn report() -> Result<NodeReport>;
        /// This node's metrics in the Prometheus text format. Needs the feature `metrics`.
        #[cfg(feature = "metrics")]
        timed fn metrics_text() -> Result<String>;
        /// An iterator over the changes of the leader and of the members.
        wrap fn changes() -> ClusterChanges;
    }
}

impl Iterator for ClusterChanges {
    type Item = ClusterView;

    fn next(&mut self) -> Option<ClusterView> {
        if self.runtime.clerk().is_forked() {
            return None;
        }
        self.runtime.wait_with_timers(self.inner.next())
    }
}
