//! The key spaces of a map, and the sorted parts that a table has for each.

/// Keys that are sorted and looked up together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum KeySpace {
    /// The map's keys, with their values.
    #[default]
    Pairs,
    /// The keys that have a TTL, each with its expiry time.
    Expiries,
    /// The same, with the expiry time before the key and without a value.
    ExpiryQueue,
}

/// A sorted part of a table. Each key space has two, and no key is in both.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TablePart {
    /// Keys with their values and versions.
    Pairs,
    /// Removed keys. The version of each is the log index of its removal.
    Tombstones,
    /// The records of [`KeySpace::Expiries`].
    Expiries,
    /// Their tombstones.
    ExpiryTombstones,
    /// The records of [`KeySpace::ExpiryQueue`].
    ExpiryQueue,
    /// Their tombstones.
    ExpiryQueueTombstones,
}

impl KeySpace {
    /// In the order of a table's parts, and of a stream.
    pub const ALL: [Self; 3] = [Self::Pairs, Self::Expiries, Self::ExpiryQueue];

    /// The part with the keys that exist.
    #[inline]
    pub const fn records(self) -> TablePart {
        TablePart::ALL[2 * self as usize]
    }

    /// The part with the keys that were removed.
    #[inline]
    pub const fn tombstones(self) -> TablePart {
        TablePart::ALL[2 * self as usize + 1]
    }

    /// The space with this number, which is its place in [`ALL`](Self::ALL).
    pub fn from_number(number: u64) -> Option<Self> {
        Self::ALL.get(usize::try_from(number).ok()?).copied()
    }
}

impl TablePart {
    /// In the order of the footer.
    pub const ALL: [Self; 6] = [
        Self::Pairs,
        Self::Tombstones,
        Self::Expiries,
        Self::ExpiryTombstones,
        Self::ExpiryQueue,
        Self::ExpiryQueueTombstones,
    ];

    /// The space of its keys.
    pub const fn space(self) -> KeySpace {
        KeySpace::ALL[self as usize / 2]
    }

    /// Whether its keys were removed.
    pub const fn is_tombstones(self) -> bool {
        self as usize % 2 == 1
    }
}

/// The versions of a table's file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum TableFormat {
    /// Pairs and their tombstones, which release 0.4.0 reads.
    #[default]
    First = 1,
    /// All key spaces, compressed blocks, and skip hints.
    Second = 2,
}
