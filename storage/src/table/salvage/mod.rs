//! Reads the intact records of a damaged table, for restoring a map when no sound copy is left.
//!
//! Only data blocks and long values hold anything that cannot be derived. So a salvage does without the rest where it
//! must. It returns a record only if the checksum of its block has matched.
//!
//! | damage | remedy | cost |
//! |---|---|---|
//! | the magic | it is not read | none |
//! | one footer | the other one is read | none |
//! | an index block | the data blocks are [found by their labels](walk) | none |
//! | both footers | the same | any part may have had more records after its last intact block |
//! | a data block, or a long value | none | its records |
//!
//! A table of format 1 or 2 has one footer, and no labels:
//!
//! | damage | remedy | cost |
//! |---|---|---|
//! | one byte of the footer or of an index block | it is [mended](crate::mend), and the blocks below confirm the fix | none |
//! | more of an index block | its intact handles are [searched](search::find_children) | the blocks whose handles are gone |
//! | more of the footer | the file is [searched](search::find_indexes_of_pairs) for the index blocks of its pairs | the deletes and the TTLs |

mod cursor;
mod search;
mod walk;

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
    /// The blocks at which the cursor of each part begins, if the footer is lost. `None` stands for any that were not found.
    found: Option<[Vec<Option<BlockHandle>>; TablePart::ALL.len()]>,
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

        let read_first = || TableFooter::read_first(&*file, &path, length).map_err(TableError::from);
        let footer = match read_footer(&*file)? {
            None => none_if_damaged(read_first())?.map(|(first, _)| first),
            last => last,
        };
        if let Some(table) = footer.map(open) {
            return Ok(is_own(&table).then_some(SalvagedTable { table, found: None }));
        }

        for fix in TableFooter::possible_fixes(&*file, length) {
            if let Some(table) = read_footer(&MendedFile { file: file.clone(), length, fix })?.map(open)
                && is_own(&table)
                && are_intact(
                    &table,
                    TablePart::ALL.iter().filter_map(|part| Some(table.part_footer(*part)?.root)),
                )?
            {
                return Ok(Some(SalvagedTable { table, found: None }));
            }
        }

        let mut found = TablePart::ALL.map(|_| vec![None]);
        let mut table = open(TableFooter::new(TableFormat::Third, self.disk, name, 0));
        if walk::has_labels(&table)? {
            for part in TablePart::ALL {
                found[part as usize] = walk::blocks_in(&table, part, 0..length)?;
            }
        } else {
            table = open(TableFooter::new(TableFormat::Second, self.disk, name, 0));
            found[TablePart::Pairs as usize] = search::find_indexes_of_pairs(&table)?;
        }
        Ok(Some(SalvagedTable { table, found: Some(found) }))
    }
}

impl SalvagedTable {
    /// Returns the range of log indexes whose changes the table has held.
    pub fn name(&self) -> TableName {
        self.table.name()
    }

    /// Returns the format of the table's file, or the second for a table without a footer and without labels.
    pub fn format(&self) -> TableFormat {
        self.table.format()
    }

    /// Returns the intact records and the lost ranges of `part`, in key order.
    pub fn cursor(&self, part: TablePart) -> TableSalvageCursor {
        let table = self.table.clone();
        match &self.found {
            None => TableSalvageCursor::from_root(table, part),
            Some(found) => TableSalvageCursor::from_found(table, part, found[part as usize].clone()),
        }
    }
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
