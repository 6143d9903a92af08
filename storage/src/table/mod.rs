//! Tables: the immutable sorted files (SSTables) in which a large map keeps its pairs, even if it also has a copy in
//! memory.
//!
//! Such a map keeps its latest changes in memory, and flushes them to a new table whenever it takes a Raft snapshot. A
//! table is immutable, and is named after a range of log indexes. It holds every key that changed within that range, as
//! of the end of the range: either with its value, or as a *tombstone*, which records that the key was removed. A
//! lookup asks the tables from the newest to the oldest, and the first record that it finds decides.
//!
//! Each table is therefore a true statement about the committed log, and any set of tables whose ranges reach from 0 to
//! a snapshot's index without a gap gives the same map. Such a set is a *cover* of that index.
//! [`tables_covering_index`] finds the cover from the file names alone, so there is no manifest.
//!
//! For example, with table names shortened to their ranges:
//!
//! 1. Snapshots at the indexes 100 and 200 flush the tables `0-100` and `100-200`. Together they cover index 200.
//! 2. A merge writes the newest record of each key in both tables to a new table, `0-200`.
//! 3. The cover of index 200 now consists of `0-200` alone, and the two inputs are unlinked.
//!
//! Start with [`TableDir`], which manages the tables of a data directory. `FORMAT.md` specifies the bytes.
//!
//! | file         | job                                                                |
//! |--------------|--------------------------------------------------------------------|
//! | `directory`  | [`TableDir`]: opens, creates, merges and unlinks in the safe order |
//! | `name`       | [`TableName`], and which tables make up a snapshot                 |
//! | `parts`      | [`KeySpace`], [`TablePart`] and [`TableFormat`]                    |
//! | `write`      | [`TableWriter`]: turns sorted records into a durable file          |
//! | `read`       | [`Table`]: checked reads of blocks, and lookups                    |
//! | `search`     | [`TableSearch`]: a lookup in several tables that can be resumed    |
//! | `cursor`     | [`TableCursor`]: the records in order, in either direction         |
//! | `merge`      | the newest record of each key in several tables                    |
//! | `block`      | the bytes of a block and of its Bloom filter                       |
//! | `footer`     | the bytes at the end of a table                                    |
//! | `label`      | the bytes by which a salvage finds a data block                    |
//! | `packing`    | the compression of data blocks and values                          |
//! | `cache`      | [`BlockCache`]: recently read blocks                               |
//! | `lookups`    | [`CacheLookupCounts`]: the block cache's hits and misses           |
//! | `buffers`    | holds the memory of a block                                        |
//! | `page_cache` | decides whether a read that must not wait tries the page cache     |
//! | `removed`    | [`ScanSkipHint`]: lets a scan jump over removed records            |
//! | `scrub`      | [`Table::scrub`]: checks a range of the file, bypassing all caches |
//! | `salvage`    | [`SalvagedTable`]: the intact records of a damaged table           |
//! | `sort`       | [`KeySorter`]: sorts more keys than memory holds                   |
//! | `dropped`    | marks a directory whose tables were unlinked to free disk space    |

mod allowance;
mod block;
mod buffers;
mod cache;
mod capacity;
mod cursor;
mod directory;
pub(crate) mod dropped;
mod footer;
mod label;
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
mod search;
mod sort;
#[cfg(test)]
mod tests;
mod write;

#[doc(hidden)]
pub use self::allowance::ReadAllowance;
pub use self::cache::BlockCache;
#[doc(hidden)]
pub use self::capacity::DiskUsage;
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
pub use self::salvage::{
    LostRecords, SalvagedTable, SalvagedTableItem, TableSalvageCursor, next_possible_key,
};
pub use self::search::TableSearch;
pub use self::sort::KeySorter;
pub use self::write::TableWriter;
use raftmap_process::error::{apply, debug_with_message};

use crate::snapshot::SnapshotError;

/// The size in bytes at which the writer aims for a block: one page of the operating system.
pub const TABLE_BLOCK_BYTES: usize = 4_096;

/// The maximum length of a key in a table, in bytes: the longest key of a map (64 KiB), plus the 8 bytes of expiry time
/// that precede it in the [expiry queue](KeySpace::ExpiryQueue).
pub const TABLE_KEY_BYTES_MAX: usize = (64 << 10) + 8;

/// The bytes that [`Table::record_bytes`] counts for each record in addition to its key and its value.
pub const RECORD_OVERHEAD_BYTES: u64 = 12;

/// Returns whether a snapshot keeps its key-value pairs in tables instead of in its own file. `start` is the beginning
/// of the snapshot's content, whose other bytes only the map can interpret.
pub const fn snapshot_needs_tables(start: &[u8]) -> bool {
    // The first byte is the content's version, 1 or 2. It has 128 added if the pairs are in tables, or 192 if the TTLs
    // are in tables too.
    matches!(start, [129..=130 | 193..=194, ..])
}

/// One record of a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TableRecord<'a> {
    /// The part of the table that holds the record. The part tells whether the record is a tombstone.
    pub part: TablePart,
    /// The key, of at most [`TABLE_KEY_BYTES_MAX`] bytes.
    pub key: &'a [u8],
    /// The value, of at most 1 MiB. It is empty in a tombstone.
    pub value: &'a [u8],
    /// The log index at which the key was written or removed.
    pub version: u64,
}

/// What a read does when a block is missing from the block cache. Only `Blocking` waits for the disk. The other
/// policies return an error, and the caller repeats the read on a thread that may block.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DiskWaitPolicy {
    /// Uses only the block cache, unless the cache is [configured](BlockCache::try_page_cache_by_default) to try the
    /// page cache too. A long scan gives up early, even if its blocks are cached.
    #[default]
    Cached,
    /// Also tries the operating system's page cache. A hung disk may block that attempt: see
    /// [`File::read_if_cached`](crate::fs::File::read_if_cached).
    PageCached,
    /// Like `PageCached`, but also *announces* a data block that is in neither cache: the operating system starts to
    /// read the block in the background.
    Announcing,
    /// Reads the block from the file, and waits for the disk.
    Blocking,
}

/// The reason why a read has no result. An error never means that the key is absent.
#[apply(debug_with_message)]
#[derive(thiserror::Error)]
pub enum TableError {
    /// The read would have to wait for the disk. Repeat it with [`DiskWaitPolicy::Blocking`], which never returns this
    /// error.
    #[error("the read needs blocks that are not in the cache; repeat it on a thread that may block")]
    NotCached,
    /// The disk has started to read the missing block. Repeat the read later with a blocking policy. Only
    /// [`DiskWaitPolicy::Announcing`] returns this error.
    #[error("the read needs a block that the disk is still reading; repeat it on a thread that may block")]
    Announced,
    /// A guest's [view](crate::view) has no answer, or only a slow one. Ask its host.
    #[error("the shared memory of this map cannot answer the read")]
    NotInView,
    /// The file is damaged, or a file system call has failed.
    #[error(transparent)]
    File(Box<SnapshotError>),
}

impl TableError {
    /// Returns whether the table is damaged, so that no retry can succeed.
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
            TableError::NotCached | TableError::Announced | TableError::NotInView => Self::Io {
                op: crate::snapshot::READ_OPERATION_TEXT,
                path: "a table".into(),
                source: std::io::ErrorKind::WouldBlock.into(),
            },
        }
    }
}
