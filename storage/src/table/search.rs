//! Searches a list of tables for the newest record of a key, and can resume that search.
//!
//! Most tables lack the key, and each costs a walk through its index. Tables never change, so a search that is repeated,
//! for example once the disk has fetched a block, begins at the table where it has stopped.

use std::sync::atomic::{AtomicUsize, Ordering};

use super::{DiskWaitPolicy, FoundRecord, Table, TableError, TablePart};

/// The progress of the search for one key in one part of one list of tables. Several threads may advance it at once.
#[derive(Debug, Default)]
pub struct TableSearch {
    /// The number of newest tables that are known to have no record of the key. Whichever thread stores last, the
    /// number is true.
    ruled_out: AtomicUsize,
}

impl TableSearch {
    /// Returns the newest record of `key`, and the position of its table in `tables`, which are sorted oldest first.
    /// Only `access` may differ between the calls on one search.
    ///
    /// # Errors
    /// As [`Table::get`]. The search keeps its progress.
    #[inline]
    pub fn find_newest(
        &self,
        tables: &[Table],
        part: TablePart,
        key: &[u8],
        access: DiskWaitPolicy,
    ) -> Result<Option<(usize, FoundRecord)>, TableError> {
        let ruled_out = self.ruled_out.load(Ordering::Relaxed);
        for (position, table) in tables.iter().enumerate().rev().skip(ruled_out) {
            if let Some(found) = table.get(part, key, access)? {
                return Ok(Some((position, found)));
            }
            self.ruled_out.store(tables.len() - position, Ordering::Relaxed);
        }
        Ok(None)
    }
}
