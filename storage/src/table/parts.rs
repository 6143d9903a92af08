//! The key spaces of a map, and the parts of a table that store them.
//!
//! A map keeps three independently sorted sets of keys, its *key spaces*: one for the key-value pairs, and two for
//! TTLs. For each key space, a table has two *parts* with separate indexes. One part holds the keys that exist, and the
//! other holds [tombstones](crate::table).

/// A set of keys that are sorted and looked up together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum KeySpace {
    /// The map's keys, with their values.
    #[default]
    Pairs,
    /// The keys that have a TTL, each with its expiry time as the value.
    Expiries,
    /// The keys that have a TTL, each prefixed with its expiry time and without a value. The first key is thus the next
    /// to expire.
    ExpiryQueue,
}

/// A sorted part of a table. Each key space has one part for records and one for tombstones, and no key is in both.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TablePart {
    /// The records of [`KeySpace::Pairs`]: keys with their values and versions.
    Pairs,
    /// The tombstones of [`KeySpace::Pairs`]. The version of a tombstone is the log index of the removal.
    Tombstones,
    /// The records of [`KeySpace::Expiries`].
    Expiries,
    /// The tombstones of [`KeySpace::Expiries`].
    ExpiryTombstones,
    /// The records of [`KeySpace::ExpiryQueue`].
    ExpiryQueue,
    /// The tombstones of [`KeySpace::ExpiryQueue`].
    ExpiryQueueTombstones,
}

impl KeySpace {
    /// All key spaces, in the order in which a table lists them and a leader sends them.
    pub const ALL: [Self; 3] = [Self::Pairs, Self::Expiries, Self::ExpiryQueue];

    /// Returns the part that holds the existing keys of this key space.
    #[inline]
    pub const fn records(self) -> TablePart {
        TablePart::ALL[2 * self as usize]
    }

    /// Returns the part that holds the removed keys of this key space.
    #[inline]
    pub const fn tombstones(self) -> TablePart {
        TablePart::ALL[2 * self as usize + 1]
    }

    /// Returns the key space at position `number` in [`ALL`](Self::ALL), if there is one.
    pub fn from_number(number: u64) -> Option<Self> {
        Self::ALL.get(usize::try_from(number).ok()?).copied()
    }
}

impl TablePart {
    /// All parts, in the order of a table's footer. The records of each key space are followed by its tombstones, and
    /// the conversions between parts and key spaces rely on that.
    pub const ALL: [Self; 6] = [
        Self::Pairs,
        Self::Tombstones,
        Self::Expiries,
        Self::ExpiryTombstones,
        Self::ExpiryQueue,
        Self::ExpiryQueueTombstones,
    ];

    /// Returns the key space to which this part belongs.
    pub const fn space(self) -> KeySpace {
        KeySpace::ALL[self as usize / 2]
    }

    /// Returns whether this part holds tombstones.
    pub const fn is_tombstones(self) -> bool {
        self as usize % 2 == 1
    }
}

/// The versions of the table file format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum TableFormat {
    /// Holds only pairs and their tombstones.
    First = 1,
    /// Adds the key spaces for TTLs, compression, and hints that let scans skip removed records.
    Second = 2,
    /// Adds a label to each data block, and a second copy of the footer and the roots.
    #[default]
    Third = 3,
}

impl TableFormat {
    /// Returns the length of the [label](super::label) with which a data block, or any packed bytes, begin.
    pub(super) const fn label_bytes(self) -> usize {
        if matches!(self, Self::Third) { super::label::LABEL_BYTES } else { 0 }
    }
}
