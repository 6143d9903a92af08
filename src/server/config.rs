//! The basic settings of a node, and their validation.
//!
//! [`NodeConfig`] is a plain struct, which is validated once when the node starts. `NodeOptions` wraps it and adds the
//! less common settings. A [private map](crate::Node::open) has `OpenOptions` instead, from which its `NodeConfig` is
//! derived.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use raftmap_process::error::{apply, debug_with_message};
use raftmap_storage::types::NodeId;

pub use crate::kv::Limits;
use crate::raft::entry::VOTERS_MAX;
use crate::replica::ticks::RAFT_TICK;

/// A node's settings.
///
/// A node with an empty directory never creates a cluster by itself, because its volume may just be missing. It joins the
/// cluster of its [`peers`](Self::peers), or waits for [`Node::init_cluster`](crate::Node::init_cluster). The
/// [`limits`](Self::limits) of the member with the lowest id are then written to the log, and never change. For
/// membership changes, see [`NodeOptions`](crate::NodeOptions).
///
/// ```
/// let config = raftmap::NodeConfig::new(1, "data/1", "127.0.0.1:7001".parse()?);
/// assert!(config.validate().is_ok());
/// # Ok::<(), std::net::AddrParseError>(())
/// ```
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// This member's id, at least 1. Never start a member with a stale copy of its data directory.
    pub id: u64,
    /// The data directory, for the write-ahead log and snapshots: on a local disk, one directory per node. A relative path
    /// depends on the working directory; the node logs the resolved path.
    pub dir: PathBuf,
    /// The UDP address to listen on, for members and clients.
    pub listen: SocketAddr,
    /// All members including this one, with the addresses at which the others reach them, all of one address family. The node
    /// joins their cluster. If empty, the node is meant to run alone.
    pub peers: BTreeMap<u64, SocketAddr>,
    /// The *bound* of the Raft log: its size limit in bytes, at least 1,000. The default is 64 MiB. `None` disables
    /// compaction, and keeps the map in memory.
    ///
    /// A snapshot of the map is taken by the time the log reaches three quarters of the bound. The log stays below
    /// twice the bound, plus one entry of the largest size. Members may have different bounds, but after an election a
    /// member may have to hold as much log as another member's bound allowed.
    ///
    /// # A bound that grows
    ///
    /// The default bound [grows with the map](crate::NodeOptions::let_log_follow_map), which makes writes to a large
    /// map faster. Any other bound is fixed, and so is 64 MiB after
    /// [`NodeOptions::keep_log_bound`](crate::NodeOptions::keep_log_bound).
    ///
    /// Each snapshot writes the whole map, so two kinds of node let the bound grow with the map:
    ///
    /// | node | bound | map of 16 MiB | 100 MiB | 600 MiB | 6 GiB |
    /// |---|---|---|---|---|---|
    /// | a member with the default bound, or after `NodeOptions::let_log_follow_map` | half of the map | 64 MiB | 64 MiB | 300 MiB | 2 GiB, the most |
    /// | `Node::open`, `blocking::Map::open` | eight times the map, up to 256 MiB; or four thirds of it, if that is more | 128 MiB | 256 MiB | 800 MiB | 2 GiB |
    ///
    /// In the first row, the size of the map is that of the latest snapshot. In the second row, it is the largest size
    /// since that snapshot. A node whose disk may be too full for the next snapshot compacts as if the bound had not
    /// grown. On a small disk, the bound is at most a quarter of the space that two snapshots leave.
    ///
    /// If the map is kept in tables on disk, a snapshot writes only the changes. The bound then does not grow. It is at
    /// most 256 MiB, and at most two thirds of the node's *memory share*, the size of map that it keeps in memory.
    ///
    /// # When snapshots are written
    ///
    /// A node that starts with more log than its bound allows delays writes until it has written a snapshot. Members stagger
    /// their first snapshots, so that they do not all write at once. While writes arrive and the log is below the bound, a large
    /// snapshot pauses for up to three quarters of the time.
    ///
    /// # Disk space
    ///
    /// The data directory takes this much space:
    ///
    /// | on disk | size |
    /// |---|---|
    /// | log | below twice the bound, plus one write and a few bytes per election; if the leader has a larger bound, plus one entry of up to 64 KiB. A member that awaits repair of a table may hold a new leader's uncommitted entries besides |
    /// | partly used and spare log files | each a quarter of the bound, up to 16 MiB and a thirty-second of the memory; those of a private map start at 32 KiB and double up to that |
    /// | compacted log files, kept for reuse as `tmp-*` | no more than the log has needed at once; deleted after 10 s without reuse, or if the disk is nearly full |
    /// | snapshots | each as large as the map; two while one is written, more during a transfer |
    ///
    /// For 1 GB of data, the tables of an idle node take up to 1.55 GB plus 16 MiB after many overwrites, and up to
    /// 1.75 GB plus 40 MiB after many deletes.
    pub max_raft_state: Option<u64>,
    /// The directory with the node's credentials. This is either the cluster's secret, which
    /// [`new_cluster`](crate::net::identity::new_cluster) creates and from which the node issues its own certificate,
    /// or a directory with `ca.pem`, `cert.pem` and `key.pem`.
    ///
    /// `None` uses the development identity, which works on loopback addresses only and can open any cluster's log. The
    /// data does not depend on the development identity's files.
    ///
    /// Members ignore the dates of each other's certificates, so that a wrong clock cannot stop a cluster. A client with
    /// an expired certificate is refused by each node's own clock, unless a member still runs with that certificate.
    pub identity: Option<PathBuf>,
    /// The limits on keys, values and sessions, which are the same on all members.
    pub limits: Limits,
    /// The heartbeat interval and the election timeouts.
    pub timing: Timing,
}

/// Raft's timing. A shorter election timeout means faster failover, but more elections on a slow disk or network.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// Time between two heartbeats of a leader. Default 50 ms.
    pub heartbeat: Duration,
    /// The shortest election timeout: the time without a heartbeat after which a follower starts an election. At least four
    /// heartbeats. Default 250 ms.
    pub election_min: Duration,
    /// The longest election timeout. Each follower draws a new random timeout from the range each time. Default 500 ms.
    ///
    /// Two other waits grow in proportion: the startup check, and the silence after which a member can be replaced.
    /// Doubling this doubles both.
    pub election_max: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(50),
            election_min: Duration::from_millis(250),
            election_max: Duration::from_millis(500),
        }
    }
}

/// The fewest heartbeat intervals in an election timeout. With fewer, followers would time out on a healthy leader.
const HEARTBEATS_PER_ELECTION_TIMEOUT_MIN: u32 = 4;

/// The lowest size limit of the log, in bytes. One small entry, a hard state and a no-op must fit.
pub const MAX_RAFT_STATE_MIN: u64 = 1_000;

/// The least memory that a private map can be given, in bytes. A smaller number was probably meant as MiB or GiB.
pub(crate) const PRIVATE_MAP_MEMORY_MIN: u64 = 1 << 20;

/// The default size limit of the log, in bytes.
pub const MAX_RAFT_STATE_DEFAULT: u64 = 64 << 20;

impl NodeConfig {
    /// Returns the settings of a single node without peers, with defaults for everything else.
    pub fn new(id: u64, dir: impl Into<PathBuf>, listen: SocketAddr) -> Self {
        Self {
            id,
            dir: dir.into(),
            listen,
            peers: BTreeMap::new(),
            max_raft_state: Some(MAX_RAFT_STATE_DEFAULT),
            identity: None,
            limits: Limits::default(),
            timing: Timing::default(),
        }
    }

    /// Returns the addresses of the members by id, including this node.
    pub fn members(&self) -> BTreeMap<NodeId, SocketAddr> {
        let mut members: BTreeMap<_, _> =
            self.peers.iter().map(|(id, address)| (NodeId(*id), *address)).collect();
        members.entry(NodeId(self.id)).or_insert(self.listen);
        members
    }

    /// Checks every setting against its range and against related settings.
    ///
    /// # Errors
    /// The first invalid setting, with its value and limit.
    pub fn validate(&self) -> Result<(), ConfigError> {
        check_peer_ids(self.id, self.peers.keys().copied().collect())?;

        let mut by_address = BTreeMap::new();
        for (id, address) in &self.peers {
            if let Some(other) = by_address.insert(address, id) {
                return Err(ConfigError::SameAddress { address: *address, ids: (*other, *id) });
            }
        }

        if let Some(bound) = self.max_raft_state
            && bound < MAX_RAFT_STATE_MIN
        {
            return Err(ConfigError::LogTooSmall { bound, least: MAX_RAFT_STATE_MIN });
        }

        self.limits.validate().map_err(|error| ConfigError::Limits(error.to_string()))?;
        self.timing.validate()
    }
}

/// Checks the node's own `id` and the ids of its `peers`. The list must either be empty or include the node itself.
pub(crate) fn check_peer_ids(id: u64, peers: Vec<u64>) -> Result<(), ConfigError> {
    if id == 0 || peers.contains(&0) {
        return Err(ConfigError::ZeroId);
    }
    if !peers.is_empty() && !peers.contains(&id) {
        return Err(ConfigError::NotAMember { id, peers });
    }
    if peers.len() > VOTERS_MAX {
        return Err(ConfigError::TooManyMembers { count: peers.len() });
    }
    Ok(())
}

impl Timing {
    /// Checks that the times can be counted in ticks, and leave room for heartbeats and for random timeouts.
    fn validate(&self) -> Result<(), ConfigError> {
        if self.heartbeat < RAFT_TICK {
            return Err(ConfigError::HeartbeatTooShort { heartbeat: self.heartbeat, least: RAFT_TICK });
        }

        let least = self.heartbeat.saturating_mul(HEARTBEATS_PER_ELECTION_TIMEOUT_MIN);
        if self.election_min < least {
            return Err(ConfigError::ElectionTooShort { election: self.election_min, least });
        }

        if self.election_max < self.election_min.saturating_add(RAFT_TICK) {
            return Err(ConfigError::ElectionRange { min: self.election_min, max: self.election_max });
        }
        Ok(())
    }
}

/// An invalid setting.
#[apply(debug_with_message)]
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// A node id is 0. Ids begin at 1.
    #[error("node ids begin at 1, 0 means no node")]
    ZeroId,
    /// The node is not in its own list of peers.
    #[error("node {id} is not among its own peers {peers:?}: list all members, including this node")]
    NotAMember {
        /// The node's id.
        id: u64,
        /// The ids of the listed peers.
        peers: Vec<u64>,
    },
    /// More members than the log can record.
    #[error("the configuration lists {count} members: at most {VOTERS_MAX} are supported")]
    TooManyMembers {
        /// The number of listed members.
        count: usize,
    },
    /// Two members have the same address.
    #[error("nodes {} and {} have the same address {address}", ids.0, ids.1)]
    SameAddress {
        /// The address.
        address: SocketAddr,
        /// The ids of the two members.
        ids: (u64, u64),
    },
    /// The log's size limit is below the minimum.
    #[error("`max_raft_state` of {bound} bytes is below the minimum, {least}")]
    LogTooSmall {
        /// The configured limit.
        bound: u64,
        /// The minimum.
        least: u64,
    },
    /// A replicated limit is out of its range; [`Limits::validate`] has the numbers.
    #[error("{0}")]
    Limits(String),
    /// The heartbeat interval is shorter than one tick.
    #[error("a heartbeat of {heartbeat:?} is below the minimum, {least:?}")]
    HeartbeatTooShort {
        /// The configured interval.
        heartbeat: Duration,
        /// The minimum.
        least: Duration,
    },
    /// The election timeout is so short that followers would time out on a healthy leader.
    #[error("an election timeout of {election:?} is below four heartbeats, {least:?}")]
    ElectionTooShort {
        /// The configured timeout.
        election: Duration,
        /// The minimum.
        least: Duration,
    },
    /// The election timeouts leave no range to randomize in, so elections would collide.
    #[error(
        "election timeouts from {min:?} to {max:?}: the longest must be at least {RAFT_TICK:?} above the shortest"
    )]
    ElectionRange {
        /// The shortest timeout.
        min: Duration,
        /// The longest timeout.
        max: Duration,
    },
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config() -> NodeConfig {
        NodeConfig::new(1, "unused", ([127, 0, 0, 1], 7001).into())
    }

    #[track_caller]
    fn assert_refused(change: impl FnOnce(&mut NodeConfig), expected: &str) {
        let mut config = config();
        change(&mut config);
        let message = config.validate().expect_err("refused").to_string();
        assert!(message.contains(expected), "{message}");
    }

    #[test]
    fn each_invalid_or_contradictory_node_setting_is_refused() {
        assert_eq!(config().validate(), Ok(()));
        assert_refused(|config| config.id = 0, "begin at 1");
        assert_refused(|config| config.peers = [(2, config.listen)].into(), "not among its own peers [2]");
        assert_refused(
            |config| config.peers = [(1, config.listen), (2, config.listen)].into(),
            "nodes 1 and 2 have the same address",
        );
        let members = (1..=65).map(|id| (id, ([10, 0, 0, 1], id as u16).into()));
        assert_refused(
            |config| config.peers = members.collect(),
            "the configuration lists 65 members: at most 64 are supported",
        );
        assert_refused(|config| config.max_raft_state = Some(999), "999 bytes is below the minimum, 1000");
        assert_refused(|config| config.limits.key_bytes = 0, "key_bytes");
        assert_refused(|config| config.timing.heartbeat = Duration::ZERO, "heartbeat");
        assert_refused(
            |config| config.timing.election_min = Duration::from_millis(199),
            "four heartbeats, 200ms",
        );
        assert_refused(
            |config| config.timing.election_max = Duration::from_millis(250),
            "from 250ms to 250ms",
        );
    }

    #[test]
    fn a_node_without_peers_is_its_own_cluster() {
        assert_eq!(config().members().into_keys().collect::<Vec<_>>(), vec![NodeId(1)]);
    }
}
