//! The map's quota, as a node reports it.
//!
//! The [quota](Quota) limits the size of the map. An operator can set the quota. Otherwise it is derived from the
//! memory and the disks of the voters. A [`QuotaSource`] names the deciding factor, so that an error can tell the user
//! what to enlarge.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::codec::fields::tagged_fields;

/// The size of the map and its *quota*: a write that would grow the map beyond the quota is refused. All sizes are
/// bytes of keys and values, plus the overhead of each pair and each TTL.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Quota {
    /// The map's size.
    pub used: u64,
    /// The quota in force: `set` if there is one, or else `automatic`. `None` if there is neither.
    pub limit: Option<u64>,
    /// The quota that an operator has set, if any.
    pub set: Option<u64>,
    /// The default quota. It is derived from the smallest disk of a voter, or from the smallest memory if that allows
    /// more or if the map must stay in memory. `None` if no voter's memory is known.
    pub automatic: Option<u64>,
    /// What determines `limit`. `None` if there is no quota. This field is not serialized.
    #[serde(skip)]
    pub set_by: Option<QuotaSource>,
}

tagged_fields!(Quota {
    1 => used: u64,
    2 => limit: Option<u64> = None,
    3 => set: Option<u64> = None,
    4 => automatic: Option<u64> = None,
    5 => set_by: Option<QuotaSource> = None,
});

/// What determines the quota, and so what to change for a larger one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum QuotaSource {
    /// A call of [`Clerk::set_quota`](crate::Clerk::set_quota).
    Setting,
    /// The voter with the least memory. A voter counts even while it is down, until it is removed.
    #[non_exhaustive]
    Member {
        /// The voter's node id.
        id: u64,
        /// The bytes of memory that the voter may use.
        memory: u64,
    },
    /// The memory of the process that runs a private map (one without a network), if its disk allows no larger map.
    #[non_exhaustive]
    Process {
        /// The bytes of memory that the map may use.
        memory: u64,
    },
    /// The smallest disk of a voter, for a map that may be larger than memory. A voter counts even while it is down,
    /// until it is removed.
    #[non_exhaustive]
    Disk {
        /// The voter's node id, or `None` if it is the only member.
        id: Option<u64>,
        /// The size of the disk in bytes.
        space: u64,
    },
    /// The memory for TTLs. Never reported, because TTLs are in the tables.
    Ttls,
    /// The disk space that a member must keep free for another copy of the map: a merge of all its tables, or its next
    /// snapshot. This source appears only in an error, whose message names the members that lack that space.
    #[non_exhaustive]
    Merge {
        /// The node id of the first such member, or `None` if it is the only member.
        id: Option<u64>,
        /// That member's free bytes, plus the bytes that the map occupies. 0 if the leader does not know them.
        space: u64,
        /// The bytes that the map, its copy and the log need.
        needed: u64,
        /// The ids of further such members, filled up with zeros.
        #[doc(hidden)]
        #[serde(skip)]
        others: [u64; NAMED_MEMBERS_MAX - 1],
    },
    /// The part of the quota that a long work queue leaves to other writes. This source appears only in the error of a push.
    Backlog,
}

/// The most members that a refusal for disk space names. That many are a quorum of five voters.
pub const NAMED_MEMBERS_MAX: usize = 3;

/// The bytes in a mebibyte, the unit in which sizes are displayed.
const MIB: u64 = 1 << 20;

/// The gauge with the id of the member that determines the quota, or 0 if no member does.
const QUOTA_MEMBER_GAUGE: &str = "map_quota_member_now";
/// The gauge with the bytes of memory that determine the quota, or 0 if memory does not.
const QUOTA_MEMORY_GAUGE: &str = "map_quota_memory_bytes_now";
/// The gauge with the bytes of disk space that determine the quota, or 0 if the disk does not.
const QUOTA_DISK_GAUGE: &str = "map_quota_disk_bytes_now";

impl QuotaSource {
    /// Returns the source [`Merge`](Self::Merge) for one member.
    pub(crate) fn merge(id: Option<u64>, space: u64, needed: u64) -> Self {
        Self::Merge { id, space, needed, others: Default::default() }
    }

    /// Returns the source as three gauges for monitoring, each as a name and a value.
    pub(crate) fn counters(self) -> [(&'static str, u64); 3] {
        let (id, memory, space) = match self {
            Self::Setting | Self::Ttls | Self::Backlog | Self::Merge { .. } => (0, 0, 0),
            Self::Disk { id, space } => (id.unwrap_or(0), 0, space),
            Self::Member { id, memory } => (id, memory, 0),
            Self::Process { memory } => (0, memory, 0),
        };
        [(QUOTA_MEMBER_GAUGE, id), (QUOTA_MEMORY_GAUGE, memory), (QUOTA_DISK_GAUGE, space)]
    }
}

/// Describes the source as a phrase that completes "the quota is set by".
impl fmt::Display for QuotaSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Setting => f.write_str("an operator"),
            Self::Disk { id: Some(id), space } => {
                write!(f, "the size of the disk of node {id} ({} MiB)", space / MIB)
            }
            Self::Disk { id: None, space } => write!(f, "the size of the disk ({} MiB)", space / MIB),
            Self::Merge { id: Some(id), others, .. } => {
                let disks = if others[0] == 0 { "disk" } else { "disks" };
                write!(f, "the free space on the {disks} of node {id}")?;
                others.iter().filter(|id| **id != 0).try_for_each(|id| write!(f, " and node {id}"))
            }
            Self::Merge { id: None, .. } => f.write_str("the free space on the disk"),
            Self::Backlog => f.write_str("the room that a long queue leaves to other writes"),
            Self::Ttls => f.write_str("the memory for TTLs"),
            Self::Member { id, memory } => write!(f, "the memory of node {id} ({} MiB)", memory / MIB),
            Self::Process { memory } => write!(f, "the memory that the map may use ({} MiB)", memory / MIB),
        }
    }
}
