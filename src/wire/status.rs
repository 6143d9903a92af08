//! A node's status and counters, as clients get them.

use std::collections::BTreeMap;

use raftmap_storage::types::{Index, NodeId, Term};
use serde::{Deserialize, Serialize};

use crate::codec::{named_numbers, text};

/// The status of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStatus {
    /// Which node.
    pub id: NodeId,
    /// `leader`, `follower`, `candidate` or `pre-candidate`.
    #[serde(with = "text")]
    pub role: String,
    /// Its term.
    pub term: Term,
    /// The leader, as far as this node knows.
    pub leader: Option<NodeId>,
    /// Last entry of its log.
    pub last: Index,
    /// Its commit index.
    pub committed: Index,
    /// The highest index applied to its map.
    pub applied: Index,
    /// The highest index that is durable on its disk.
    pub durable: Index,
    /// Bytes of log above the last durable snapshot, and one hard state: what `max_raft_state` bounds.
    pub raft_state_bytes: u64,
    /// The limit on `raft_state_bytes`; `None`: no limit.
    pub max_raft_state: Option<u64>,
    /// Bytes of all its segments and snapshots.
    pub disk_bytes: u64,
    /// The last index covered by its last durable snapshot; 0 if there is none.
    pub snapshot: Index,
    /// Median latency of its recent fsyncs, in microseconds.
    pub fsync_p50_us: u64,
    /// 99th percentile latency of its recent fsyncs, in microseconds.
    pub fsync_p99_us: u64,
    /// Syncs since it started.
    pub syncs: u64,
    /// Pairs in its map.
    pub pairs: u64,
    /// Sessions in its table.
    pub sessions: u64,
    /// Its disk has no room for more log.
    pub no_space: bool,
}

/// A node's counters since it started, for monitoring. [`NodeStatus`] has fixed fields, so that every version can read it; new
/// values are added here by name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Metrics {
    /// The counters by name. They only increase, except the gauges, whose names end in `_now`. The set differs between versions.
    #[serde(with = "named_numbers")]
    pub counters: BTreeMap<String, u64>,
}

impl<N: Into<String>> FromIterator<(N, u64)> for Metrics {
    fn from_iter<I: IntoIterator<Item = (N, u64)>>(counters: I) -> Self {
        Self { counters: counters.into_iter().map(|(name, count)| (name.into(), count)).collect() }
    }
}
