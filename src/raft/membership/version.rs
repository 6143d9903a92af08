//! Protocol and cluster versions, which let members of different releases run together during an upgrade.
//!
//! Each member supports a range of *protocol versions*. The cluster has a single *cluster version*, which decides what
//! features its log may use. The leader raises the cluster version once all members support a higher protocol version,
//! and the cluster version never decreases. The two share their numbering: cluster version 2 needs protocol version 2.
//!
//! This module is the one place that knows which version allows which feature.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A protocol version that a member supports, or the version of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Version(pub u32);

impl Version {
    /// The version of release 0.1.0. Every new log begins at this cluster version.
    pub const V1: Self = Self(1);
    /// The version of release 0.2.0.
    pub const V2: Self = Self(2);
    /// The version of release 0.3.0.
    pub const V3: Self = Self(3);
    /// The version of release 0.4.0.
    pub const V4: Self = Self(4);
    /// The version of releases 0.5.0 and 0.6.0.
    pub const V5: Self = Self(5);
    /// The version of release 0.7.0 and later.
    pub const V6: Self = Self(6);
    /// The newest version that this build supports.
    pub const NEWEST: Self = Self::V6;
    /// The newest version to which a private map rises. Later versions concern only members with peers, and would keep
    /// the processes of earlier releases from taking over a shared map.
    pub(crate) const NEWEST_FOR_PRIVATE_MAPS: Self = Self::V5;
    /// The newest version that a backup states, because nothing in a backup needs a later one. Releases up to 0.6.0
    /// restore a cluster at whatever version they find, and no member could join it at one that they do not support.
    pub(crate) const NEWEST_IN_BACKUPS: Self = Self::V5;

    /// Returns whether the members are fixed by the log's first entry, which names node ids but no data directories.
    pub fn has_static_membership(self) -> bool {
        self < Self::V2
    }

    /// Returns whether configurations name data directories and may change, so that a member can be replaced or
    /// rebuilt.
    pub fn has_dynamic_membership(self) -> bool {
        !self.has_static_membership()
    }

    /// Returns whether entries may hold transactions, on which TTLs and locks are built.
    pub fn has_transactions(self) -> bool {
        self >= Self::V2
    }

    /// Returns whether the log may contain *spans*: entries that carry several writes, with a log index for each.
    pub fn has_multi_write_spans(self) -> bool {
        self >= Self::V3
    }

    /// Returns whether an entry with several writes may hold transactions.
    pub fn has_transaction_spans(self) -> bool {
        self >= Self::V4
    }

    /// Returns whether a member of a cluster may move its map from memory to tables on disk, which release 0.3.0 cannot
    /// open.
    pub fn allows_tables(self) -> bool {
        self >= Self::V4
    }

    /// Returns whether tables hold TTLs, and are compressed.
    pub fn allows_ttls_in_tables(self) -> bool {
        self >= Self::V5
    }

    /// Returns whether a transaction may have more than
    /// [`NARROW_TRANSACTION_PARTS_MAX`](crate::kv::NARROW_TRANSACTION_PARTS_MAX) parts.
    pub fn has_wide_transactions(self) -> bool {
        self >= Self::V5
    }

    /// Returns whether a leader may remove expired keys a few at a time, with entries that look like transactions.
    pub(crate) fn allows_short_ticks(self) -> bool {
        self >= Self::V5
    }

    /// Returns whether each leader writes a random id into the log, by which members compare their histories.
    pub fn names_leaderships(self) -> bool {
        self >= Self::V6
    }

    /// Returns whether members tell each other what they cannot do.
    pub(crate) fn has_health_notes(self) -> bool {
        self >= Self::V6
    }

    /// Returns the version that clients see in
    /// [`Members::client_visible_version`](crate::cluster::Members::client_visible_version). It is capped at 2, because released
    /// programs wait for it to equal 2, and later versions add nothing for them.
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
