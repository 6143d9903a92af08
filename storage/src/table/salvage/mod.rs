//! Reads the intact records of a damaged table, for restoring a map when no sound copy is left.
//!
//! Only data blocks and long values hold anything that cannot be derived. So a salvage does without the rest where it
//! must. It returns a record only if the checksum of its block has matched.
//!
//! | damage | remedy | cost |
//! |---|---|---|
//! | the magic | it is not read | none |
//! | one byte of the footer or of an index block | it is [mended](crate::mend), and the blocks below confirm the fix | none |
//! | more of an index block | its intact handles are [searched](search::find_children) | the blocks whose handles are gone |
//! | more of the footer | the file is [searched](search::find_indexes_of_pairs) for the index blocks of its pairs | the deletes and the TTLs |
//! | a data block, or a long value | none | its records |

mod cursor;
mod search;

use std::sync::Arc;

use bytes::Bytes;

pub use self::cursor::{LostRecords, SalvagedTableItem, TableSalvageCursor};
use super::block::BlockHandle;
use super::footer::TableFooter;
use super::read::Table;
use super::{TableDir, TableError, TableFormat, TableName, TablePart};
use crate::fs::{File, Fs};
use crate::mend::MendedFile;
use crate::snapshot::{READ_OPERATION_TEXT, SnapshotError};

/// What is left of one table.
#[derive(Clone, Debug)]
pub struct SalvagedTable {
    /// The table without its roots. If the footer is lost, it has no parts.
    table: Table,
    /// If the footer is lost, the lowest index blocks of the pairs. `None` stands for any that were not found.
    found_indexes: Option<Vec<Option<BlockHandle>>>,
}

/// Returns the lowest key that sorts after `key`, which is `key` followed by a zero byte.
pub fn next_possible_key(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

impl<F: Fs> TableDir<F> {
    /// Opens what is left of the tables that end at or below `index`. Leaves out a file that is another table, or is
    /// of another directory.
    ///
    /// # Errors
    /// A file system call has failed, or a table has a later format.
    pub fn salvage_tables(&self, index: u64) -> Result<Vec<SalvagedTable>, SnapshotError> {
        let names = self.list()?.into_iter().filter(|name| name.through <= index);
        names.filter_map(|name| self.salvage_table(name).transpose()).collect()
    }

    fn salvage_table(&self, name: TableName) -> Result<Option<SalvagedTable>, SnapshotError> {
        let path = self.path_of(name);
        let file: Arc<dyn File> = Arc::new(self.open_file(name)?);
        let length = file.len().map_err(|error| SnapshotError::io(READ_OPERATION_TEXT, &path, error))?;
        let read_footer = |file: &dyn File| {
            none_if_damaged(TableFooter::read_end(file, &path, length).map_err(TableError::from))
        };
        let open = |footer| Table::without_roots(file.clone(), &path, length, footer, &self.cache);
        let is_own = |table: &Table| table.name() == name && table.disk() == self.disk;

        if let Some(table) = read_footer(&*file)?.map(open) {
            return Ok(is_own(&table).then_some(SalvagedTable { table, found_indexes: None }));
        }

        for fix in TableFooter::possible_fixes(&*file, length) {
            if let Some(table) = read_footer(&MendedFile { file: file.clone(), length, fix })?.map(open)
                && is_own(&table)
                && are_intact(&table, TablePart::ALL.iter().filter_map(|part| root_of(&table, *part)))?
            {
                return Ok(Some(SalvagedTable { table, found_indexes: None }));
            }
        }

        let table = open(TableFooter::new(TableFormat::Second, self.disk, name, 0));
        let found_indexes = Some(search::find_indexes_of_pairs(&table)?);
        Ok(Some(SalvagedTable { table, found_indexes }))
    }
}

impl SalvagedTable {
    /// Returns the range of log indexes whose changes the table has held.
    pub fn name(&self) -> TableName {
        self.table.name()
    }

    /// Returns the format of the table's file, or the latest format if the footer is lost.
    pub fn format(&self) -> TableFormat {
        self.table.format()
    }

    /// Returns the intact records and the lost ranges of `part`, in key order.
    pub fn cursor(&self, part: TablePart) -> TableSalvageCursor {
        let table = self.table.clone();
        match &self.found_indexes {
            None => TableSalvageCursor::from_root(table, part),
            Some(found) if part == TablePart::Pairs => TableSalvageCursor::from_indexes(table, found.clone()),
            Some(_) => TableSalvageCursor::from_indexes(table, vec![None]),
        }
    }
}

fn root_of(table: &Table, part: TablePart) -> Option<BlockHandle> {
    Some(table.part_footer(part)?.root)
}

/// Returns whether all these blocks match their checksums.
fn are_intact(table: &Table, handles: impl Iterator<Item = BlockHandle>) -> Result<bool, TableError> {
    for handle in handles {
        if none_if_damaged(table.read_bypassing_cache(handle))?.is_none() {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Turns an error that reports damage into `None`, and passes on all other results.
fn none_if_damaged<T>(read: Result<T, TableError>) -> Result<Option<T>, TableError> {
    match read {
        Err(error) if error.is_damage() => Ok(None),
        read => read.map(Some),
    }
}
