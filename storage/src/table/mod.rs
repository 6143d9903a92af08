//! Tables: the sorted files (SSTables) of a map that is larger than memory.
//!
//! A table is immutable. It holds every key that changed within a range of log indexes, as of the end of that range: either as a
//! pair, or as a tombstone. So each table is a true statement about the committed log, and any tables that
//! [`tables_covering_index`] the indexes up to a snapshot's give the same map. There is no manifest.
//!
//! | file        | job                                                                |
//! |-------------|--------------------------------------------------------------------|
//! | `block`     | the bytes of a block and of its Bloom filter                       |
//! | `parts`     | [`KeySpace`], [`TablePart`] and [`TableFormat`]                    |
//! | `packing`   | the compression of data blocks and values                          |
//! | `footer`    | the bytes at the end of a table                                    |
//! | `write`     | [`TableWriter`]: sorted records in, a durable file out                  |
//! | `read`      | [`Table`]: checked reads of blocks, and lookups                    |
//! | `cursor`    | [`TableCursor`]: the records in order, in either direction              |
//! | `cache`     | [`BlockCache`]                                                     |
//! | `page_cache`| when a read that must not wait tries the page cache                |
//! | `lookups`   | [`CacheLookupCounts`]: its hits and misses                                   |
//! | `buffers`   | the memory of its blocks                                           |
//! | `removed`   | [`ScanSkipHint`]: notes that let a scan jump over removed pairs    |
//! | `scrub`     | [`Table::scrub`]: checks a range of the file, past all caches      |
//! | `salvage`   | [`TableSalvageCursor`]: what a damaged table still has                       |
//! | `merge`     | the newest record of each key in several tables                    |
//! | `sort`      | [`KeySorter`]: sorts more keys than memory holds                   |
//! | `name`      | [`TableName`], and which tables make up a snapshot                 |
//! | `directory` | [`TableDir`]: opens, creates, merges and unlinks in the safe order |

mod block;
mod buffers;
mod cache;
mod cursor;
mod directory;
pub(crate) mod dropped;
mod footer;
mod lookups;
mod merge;
mod name;
mod packing;
mod page_cache;
mod parts;
mod read;
mod removed;
mod salvage;
mod scrub;
mod sort;
#[cfg(test)]
mod tests;
mod write;

pub use self::cache::BlockCache;
pub use self::cursor::{Direction, TableCursor};
pub use self::directory::TableDir;
pub use self::lookups::CacheLookupCounts;
pub use self::merge::{MergedRecordCursor, MergedTableView, TombstonePolicy};
pub use self::name::{TableName, tables_covering_index};
#[doc(hidden)]
pub use self::page_cache::PageCacheBan;
pub use self::parts::{KeySpace, TableFormat, TablePart};
pub use self::read::{FoundRecord, Table};
pub use self::removed::ScanSkipHint;
pub use self::salvage::{SalvagedTableItem, TableSalvageCursor, next_possible_key};
pub use self::sort::KeySorter;
pub use self::write::TableWriter;
use raftmap_process::error::{apply, debug_with_message};

use crate::snapshot::SnapshotError;

/// The usual size of a block in bytes.
pub const TABLE_BLOCK_BYTES: usize = 4_096;
/// The longest key of a map, after an expiry time.
pub const TABLE_KEY_BYTES_MAX: usize = (64 << 10) + 8;
/// What [`Table::record_bytes`] counts for a record besides its key and its value.
pub const RECORD_OVERHEAD_BYTES: u64 = 12;

/// Whether a snapshot whose content begins with `start` leaves its pairs to tables. Only the map knows the rest of the content.
pub const fn snapshot_needs_tables(start: &[u8]) -> bool {
    matches!(start, [129..=130 | 193..=194, ..])
}

/// One record of a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TableRecord<'a> {
    /// The part that holds it.
    pub part: TablePart,
    /// At most [`TABLE_KEY_BYTES_MAX`].
    pub key: &'a [u8],
    /// At most 1 MiB; empty in a tombstone.
    pub value: &'a [u8],
    /// The log index of the change.
    pub version: u64,
}

/// Whether a read may wait for the disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DiskWaitPolicy {
    /// It uses the block cache alone, unless that [allows](BlockCache::try_page_cache_by_default) more, and gives up early if it
    /// is long.
    #[default]
    Cached,
    /// It also tries the page cache. A hung disk may block that: see [`File::read_if_cached`](crate::fs::File::read_if_cached).
    PageCached,
    /// As `PageCached`, and it has the disk begin to read a data block that is in neither cache.
    Announcing,
    /// It reads the file.
    Blocking,
}

/// Why a read has no result. No case says that a key is absent.
#[apply(debug_with_message)]
#[derive(thiserror::Error)]
pub enum TableError {
    /// Not with [`DiskWaitPolicy::Blocking`]: repeat the read on a thread that may block.
    #[error("the read needs blocks that are not in the cache; repeat it on a thread that may block")]
    NotCached,
    /// Only with [`DiskWaitPolicy::Announcing`]: the block is on its way, so repeat the read later, and block.
    #[error("the read needs a block that the disk is still reading; repeat it on a thread that may block")]
    Announced,
    /// The file is damaged, or a call on it has failed.
    #[error(transparent)]
    File(Box<SnapshotError>),
}

impl TableError {
    /// Whether the table is damaged, so that no retry can succeed.
    pub fn is_damage(&self) -> bool {
        let Self::File(error) = self else { return false };
        matches!(**error, SnapshotError::Damaged { .. } | SnapshotError::Unreadable { .. })
    }
}

impl From<SnapshotError> for TableError {
    #[cold]
    fn from(error: SnapshotError) -> Self {
        Self::File(Box::new(error))
    }
}

impl From<TableError> for SnapshotError {
    fn from(error: TableError) -> Self {
        match error {
            TableError::File(error) => *error,
            TableError::NotCached | TableError::Announced => Self::Io {
                op: crate::snapshot::READ_OPERATION_TEXT,
                path: "a table".into(),
                source: std::io::ErrorKind::WouldBlock.into(),
            },
        }
    }
}
