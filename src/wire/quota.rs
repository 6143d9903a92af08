//! The quota of the map, as a node reports it.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

/// The size and quota of the map. All sizes are bytes of keys and values, plus the overhead of each pair and each TTL.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Quota {
    /// The map's size.
    pub used: u64,
    /// The quota in force: the one that is set, or else the automatic one. `None`: there is neither.
    pub limit: Option<u64>,
    /// The quota that an operator has set.
    pub set: Option<u64>,
    /// The default quota: from the smallest disk of a voter, or its memory where that allows more or the map cannot outgrow it.
    /// `None`: no voter's memory is known.
    pub automatic: Option<u64>,
    /// What determines `limit`. `None`: there is no quota, or the leader is of version 0.3.0 and does not say. Not serialized.
    #[serde(skip)]
    pub set_by: Option<QuotaSource>,
}

/// What determines the quota, and so what to change for a larger one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum QuotaSource {
    /// A call of [`Clerk::set_quota`](crate::Clerk::set_quota).
    Setting,
    /// The voter with the least memory. It counts while it is down too, until it is removed.
    #[non_exhaustive]
    Member {
        /// Its node id.
        id: u64,
        /// The bytes of memory that it may use.
        memory: u64,
    },
    /// The memory of a private map whose disk allows no more.
    #[non_exhaustive]
    Process {
        /// The bytes of memory that it may use.
        memory: u64,
    },
    /// The smallest disk of a voter, for a map that may be larger than memory. It counts while it is down too, until it is removed.
    #[non_exhaustive]
    Disk {
        /// Its node id. `None`: the node is alone.
        id: Option<u64>,
        /// The bytes that are free there, and those that the map's tables take.
        space: u64,
    },
    /// The memory for the TTLs of a map that is larger than memory. Only in an error, whose sizes are then those of the TTLs.
    Ttls,
    /// The room that a member's disk must keep for a merge of all tables. Only in an error, whose sizes are then these two.
    #[non_exhaustive]
    Merge {
        /// Its node id. `None`: the node is alone.
        id: Option<u64>,
        /// The bytes that are free there, and those that the map's tables take.
        space: u64,
        /// The bytes that the tables, their merge and the log need.
        needed: u64,
    },
}

/// The gauge with the id of the member that determines the quota; 0 if none does.
const QUOTA_MEMBER_GAUGE: &str = "map_quota_member_now";
/// The gauge with the memory that determines the quota; 0 if none does.
const QUOTA_MEMORY_GAUGE: &str = "map_quota_memory_bytes_now";
/// The gauge with the disk space that determines the quota; 0 if none does.
const QUOTA_DISK_GAUGE: &str = "map_quota_disk_bytes_now";

impl QuotaSource {
    /// The source as three gauges among a node's counters.
    pub(crate) fn counters(self) -> [(&'static str, u64); 3] {
        let (id, memory, space) = match self {
            Self::Setting | Self::Ttls | Self::Merge { .. } => (0, 0, 0),
            Self::Disk { id, space } => (id.unwrap_or(0), 0, space),
            Self::Member { id, memory } => (id, memory, 0),
            Self::Process { memory } => (0, memory, 0),
        };
        [(QUOTA_MEMBER_GAUGE, id), (QUOTA_MEMORY_GAUGE, memory), (QUOTA_DISK_GAUGE, space)]
    }

    /// The source that a node's counters report.
    #[doc(hidden)]
    pub fn from_counters(counters: &BTreeMap<String, u64>) -> Option<Self> {
        Some(match (*counters.get(QUOTA_MEMBER_GAUGE)?, *counters.get(QUOTA_MEMORY_GAUGE)?) {
            (id, 0) => counters
                .get(QUOTA_DISK_GAUGE)
                .filter(|space| **space > 0)
                .map_or(Self::Setting, |&space| Self::Disk { id: (id > 0).then_some(id), space }),
            (0, memory) => Self::Process { memory },
            (id, memory) => Self::Member { id, memory },
        })
    }
}

/// Completes the words "set by".
impl fmt::Display for QuotaSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Setting => f.write_str("an operator"),
            Self::Disk { id: Some(id), space } => {
                write!(f, "the space on the disk of node {id} ({} MiB)", space >> 20)
            }
            Self::Disk { id: None, space } => write!(f, "the space on the disk ({} MiB)", space >> 20),
            Self::Merge { id: Some(id), .. } => {
                write!(f, "the room for a merge of the tables on the disk of node {id}")
            }
            Self::Merge { id: None, .. } => f.write_str("the room for a merge of the tables on the disk"),
            Self::Ttls => f.write_str("the memory for TTLs below cluster version 5"),
            Self::Member { id, memory } => write!(f, "the memory of node {id} ({} MiB)", memory >> 20),
            Self::Process { memory } => write!(f, "the memory that the map may use ({} MiB)", memory >> 20),
        }
    }
}
