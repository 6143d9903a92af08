//! A *view*: a sorted map in [shared memory](raftmap_process::shared_memory), to which the host of a shared map appends, and
//! which its guests read without a lock or a system call.
//!
//! A view has a hash table for gets, a skip list for scans, and for each key a chain of *versions*, newest first. Nothing in
//! it is ever removed. A reader takes the [`Published`] state, and ignores all versions with a later log index. So a state
//! stays readable for as long as the reader keeps the view, even after its writer has died.
//!
//! A view may hold only a map's latest changes. Its [`Base`] then names the tables that have the rest.
//!
//! # Layout
//!
//! Keys and values lie in arenas of their own, so a count reads no values. All else consists of words of 32 bits. A pointer is
//! the number of a word, and 0 points nowhere. A long number takes two words, the low half first.
//!
//! ```text
//! header     published state, number of slots, two long seeds of the hash, length of the base, line in the ledger
//! head       a node without a key, which has all levels
//! slots      each: the high half of a key's hash, its node
//! node       newest version, offset of the key, length of the key, previous node, the next node on each level
//! version    older version, length of the value or `REMOVED`, offset of the value, long log index
//! state      the four long fields of `Published`
//! ```
//!
//! The arena of keys begins with the base: the id of the disk, and each table's two log indexes, in little-endian order.

mod read;
#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests;
mod write;

pub use self::read::{View, ViewCursor, ViewRecord};
pub use self::write::ViewWriter;
use crate::table::TableName;
use crate::types::DiskId;

/// The version of the layout and of its hash.
pub const VIEW_LAYOUT: u8 = 2;

// The words of the header.
const STATE: u32 = 0;
const SLOT_COUNT: u32 = 1;
const SEEDS: u32 = 2;
const BASE_LENGTH: u32 = 6;
const LEDGER_LINE: u32 = 7;
const HEAD: u32 = 16;
const SLOTS: u32 = 32;

// The words of a node, behind that of its newest version.
const KEY_AT: u32 = 1;
const KEY_LENGTH: u32 = 2;
const PREVIOUS: u32 = 3;
const LINKS: u32 = 4;
/// Each level links a quarter of the nodes of the level below.
const LEVELS: usize = 12;

// The words of a version, behind that of the older version.
const VALUE_LENGTH: u32 = 1;
const VALUE_AT: u32 = 2;
const INDEX: u32 = 3;
const VERSION_WORDS: usize = 5;
const REMOVED: u32 = u32::MAX;

/// One state of a view, with what its host knows of the whole map in that state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Published {
    /// The log index.
    pub index: u64,
    /// The host's uptime in milliseconds after which a key may have expired, or `u64::MAX`.
    pub deadline_ms: u64,
    /// The number of pairs.
    pub pairs: u64,
    /// How many of those pairs are internal.
    pub internal_pairs: u64,
}

/// The tables below a view. A view without tables has the whole map.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Base {
    /// The disk that the tables were written for.
    pub disk: DiskId,
    /// The tables, oldest first.
    pub tables: Vec<TableName>,
}

impl Base {
    fn encode(&self) -> Vec<u8> {
        let indexes = self.tables.iter().flat_map(|table| [table.after, table.through]);
        self.disk.0.into_iter().chain(indexes.flat_map(u64::to_le_bytes)).collect()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (disk, rest) = bytes.split_first_chunk()?;
        let name = |[after, through]: &[[u8; 8]; 2]| TableName {
            after: u64::from_le_bytes(*after),
            through: u64::from_le_bytes(*through),
        };
        Some(Self {
            disk: DiskId(*disk),
            tables: rest.as_chunks().0.as_chunks().0.iter().map(name).collect(),
        })
    }
}

/// Hashes `key`. Users choose the keys, so each view has random `seeds`.
#[inline]
fn hash(key: &[u8], seeds: [u64; 2]) -> u64 {
    let fold = |hash: u64, word: u64| {
        let product = u128::from(hash ^ word) * u128::from(seeds[1] | 1);
        (product >> 64) as u64 ^ product as u64
    };
    let (words, rest) = key.as_chunks();
    let hash = words
        .iter()
        .fold(fold(seeds[0], key.len() as u64), |hash, word| fold(hash, u64::from_le_bytes(*word)));
    let last = rest.iter().fold(0, |word, byte| word << 8 | u64::from(*byte));
    fold(fold(hash, last), seeds[0])
}
