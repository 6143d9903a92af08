//! A node's status and metrics, as it reports them to clients.
//!
//! [`NodeStatus`] has a fixed set of fields, because programs may construct it. [`Metrics`] is a map from names to
//! numbers, for counts and sizes. Any other new fact becomes a field of the [report](super::report).

use std::collections::BTreeMap;

use raftmap_storage::types::{Index, NodeId, Term};
use serde::{Deserialize, Serialize};

use crate::codec::{named_numbers, text};

/// The status of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStatus {
    /// The node's id.
    pub id: NodeId,
    /// The node's Raft role: `leader`, `follower`, `candidate` or `pre-candidate`.
    #[serde(with = "text")]
    pub role: String,
    /// The node's current term.
    pub term: Term,
    /// The leader, as far as this node knows.
    pub leader: Option<NodeId>,
    /// The index of the last entry in the node's log.
    pub last: Index,
    /// The node's commit index.
    pub committed: Index,
    /// The highest index that is applied to the node's map.
    pub applied: Index,
    /// The highest index that is durable on the node's disk.
    pub durable: Index,
    /// The size of the log above the last durable snapshot, plus one record of the term and vote. Snapshots keep this
    /// size within `max_raft_state`.
    pub raft_state_bytes: u64,
    /// The limit on `raft_state_bytes`, or `None` if there is no limit.
    pub max_raft_state: Option<u64>,
    /// The total size of the node's log segments and snapshots.
    pub disk_bytes: u64,
    /// The last index that the node's latest durable snapshot covers, or 0 if there is no snapshot.
    pub snapshot: Index,
    /// The median latency of recent fsyncs, in microseconds.
    pub fsync_p50_us: u64,
    /// The 99th percentile of the latency of recent fsyncs, in microseconds.
    pub fsync_p99_us: u64,
    /// The number of syncs since the node started.
    pub syncs: u64,
    /// The number of key-value pairs in the map, counted as in a [backup](crate::backup::Backup::pairs).
    pub pairs: u64,
    /// The number of open client sessions.
    pub sessions: u64,
    /// Whether the node's disk is too full for more log entries.
    pub no_space: bool,
}

/// A node's counters since it started, for monitoring.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Metrics {
    /// The counters by name. They only increase, except for the gauges, whose names end in `_now`. The set of names
    /// differs between releases.
    #[serde(with = "named_numbers")]
    pub counters: BTreeMap<String, u64>,
}

impl<N: Into<String>> FromIterator<(N, u64)> for Metrics {
    fn from_iter<I: IntoIterator<Item = (N, u64)>>(counters: I) -> Self {
        Self { counters: counters.into_iter().map(|(name, count)| (name.into(), count)).collect() }
    }
}
