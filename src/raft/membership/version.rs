//! Versions: the one place that knows what each of them allows.
//!
//! A member has a range of protocol versions. A cluster has one cluster version, which its leader raises once all members support
//! the next one, and which never decreases. The two share their numbering: cluster version 2 needs protocol version 2.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A protocol version of members, or a cluster version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Version(pub u32);

impl Version {
    /// Release 0.1.0. Every new log begins at this cluster version.
    pub const V1: Self = Self(1);
    /// Release 0.2.0.
    pub const V2: Self = Self(2);
    /// Release 0.3.0.
    pub const V3: Self = Self(3);
    /// Release 0.4.0.
    pub const V4: Self = Self(4);
    /// Releases 0.5.0 and later.
    pub const V5: Self = Self(5);
    /// The newest version that this build supports.
    pub const NEWEST: Self = Self::V5;

    /// Whether the bootstrap entry is the only configuration: it names node ids, and no data directories.
    pub fn has_static_membership(self) -> bool {
        self < Self::V2
    }

    /// Whether configurations name data directories and may change, so that a member can be replaced or rebuilt.
    pub fn has_dynamic_membership(self) -> bool {
        !self.has_static_membership()
    }

    /// Whether entries may hold transactions, and so TTLs and locks.
    pub fn has_transactions(self) -> bool {
        self >= Self::V2
    }

    /// Whether an entry may span several indexes.
    pub fn has_multi_write_spans(self) -> bool {
        self >= Self::V3
    }

    /// Whether a span may hold transactions.
    pub fn has_transaction_spans(self) -> bool {
        self >= Self::V4
    }

    /// Whether a member of a cluster may move its map to tables, which release 0.3.0 cannot open.
    pub fn allows_tables(self) -> bool {
        self >= Self::V4
    }

    /// Whether tables hold TTLs, and are compressed.
    pub fn allows_ttls_in_tables(self) -> bool {
        self >= Self::V5
    }

    /// Whether a transaction may be [wide](crate::kv::NARROW_TRANSACTION_PARTS_MAX).
    pub fn has_wide_transactions(self) -> bool {
        self >= Self::V5
    }

    /// [`Members::client_visible_version`](crate::Members::client_visible_version). Released programs wait for it to equal 2, and later versions add nothing for them.
    pub fn client_visible_version(self) -> u16 {
        self.min(Self::V2).to_u16()
    }

    /// The version as the `u16` that configurations store.
    pub fn to_u16(self) -> u16 {
        u16::try_from(self.0).unwrap_or(u16::MAX)
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
