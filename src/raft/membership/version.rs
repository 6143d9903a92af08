//! Protocol and cluster versions, which say what a member can read and what a log may hold.
//!
//! Each member announces the newest *protocol version* that it supports. The cluster has a single *cluster version*,
//! which decides what features its log may use, and which never decreases. The two share their numbering.
//!
//! A cluster takes writes only from [`Version::OLDEST_RUNNING`] on. The earlier versions occur in stored data, which a
//! leader [raises](super::upgrade) first.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A protocol version that a member supports, or the version of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Version(pub u32);

impl Version {
    /// A log that has only a bootstrap entry to name its members.
    pub const V1: Self = Self(1);
    /// Adds configurations, transactions and TTLs.
    pub const V2: Self = Self(2);
    /// Adds entries with several writes.
    pub const V3: Self = Self(3);
    /// Adds tables.
    pub const V4: Self = Self(4);
    /// Adds TTLs in tables, and their compression.
    pub const V5: Self = Self(5);
    /// Adds the ids of leaderships.
    pub const V6: Self = Self(6);
    /// The oldest version at which a cluster takes writes, and that a peer must support.
    pub const OLDEST_RUNNING: Self = Self::V6;
    /// Adds what members have witnessed of each other, TTLs that run through an outage, and the internal key space.
    pub const V7: Self = Self(7);
    /// The newest protocol version that this build speaks.
    pub const PROTOCOL: Self = Self::V7;
    /// The newest cluster version that this build supports.
    pub const NEWEST: Self = Self::V7;

    /// Returns whether this version is below [`Self::OLDEST_RUNNING`].
    #[inline]
    pub fn is_outdated(self) -> bool {
        self < Self::OLDEST_RUNNING
    }

    /// Returns whether the members are fixed by the log's first entry, which names node ids but no data directories.
    pub fn has_static_membership(self) -> bool {
        self < Self::V2
    }

    /// Returns whether configurations name data directories and may change, so that a member can be replaced or
    /// rebuilt.
    pub fn has_dynamic_membership(self) -> bool {
        !self.has_static_membership()
    }

    /// Returns whether a member of a cluster may move its map from memory to tables on disk.
    pub fn allows_tables(self) -> bool {
        self >= Self::V4
    }

    /// Returns whether tables hold TTLs, and are compressed.
    pub fn allows_ttls_in_tables(self) -> bool {
        self >= Self::V5
    }

    /// Returns whether each leader writes a random id into the log, by which members compare their histories.
    pub fn names_leaderships(self) -> bool {
        self >= Self::V6
    }

    /// Returns whether a peer of this protocol reads what others have witnessed.
    pub fn has_witnesses(self) -> bool {
        self >= Self::V7
    }

    /// Returns whether TTLs run on through an outage, and writes never meet a key whose TTL has long ended.
    pub fn has_deadlines(self) -> bool {
        self >= Self::V7
    }

    /// Returns whether the map may have internal keys, which the user's ranges do not reach.
    pub fn has_internal_space(self) -> bool {
        self >= Self::V7
    }

    /// Returns the version that clients see in
    /// [`Members::level`](crate::cluster::Members::level). It is capped at 2, as the
    /// manual promises.
    pub fn client_visible_version(self) -> u16 {
        self.min(Self::V2).to_u16()
    }

    /// Returns the version as the `u16` that configurations store.
    pub fn to_u16(self) -> u16 {
        u16::try_from(self.0).unwrap_or(u16::MAX)
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
