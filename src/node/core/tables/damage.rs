//! What a job or a read has found wrong with a table, and how far the search for that has come.

use std::path::Path;

use raftmap_storage::snapshot::SnapshotError;
use raftmap_storage::table::{TableError, TableName};

/// A byte of a table's file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TableFileOffset {
    /// The table.
    pub table: TableName,
    /// The offset in its file.
    pub offset: u64,
}

/// What a restart keeps of the scrub.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScrubResumeMark {
    /// The pass takes the tables that end at or below this index. 0: no pass is under way.
    pub through_index: u64,
    /// It has read all up to here.
    pub next: TableFileOffset,
    /// A block that was damaged when it was last read. A start reads it first.
    pub suspect: Option<TableFileOffset>,
}

impl Default for ScrubResumeMark {
    fn default() -> Self {
        Self {
            through_index: 0,
            next: TableFileOffset { table: TableName { after: 0, through: 0 }, offset: 0 },
            suspect: None,
        }
    }
}

/// Bytes of a table that are lost. They are never skipped: older values would return.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableDamage {
    /// Where the block begins. Of missing files, the range of log indexes that no table covers.
    pub location: TableFileOffset,
    /// Whether the file is gone from the directory. An open table can still be read, but the next start would fail.
    pub is_missing: bool,
    /// The finding in words, with the path of the file.
    pub description: String,
}

impl TableDamage {
    /// `None`: the error is about another file, or says nothing about the table's bytes.
    pub fn from_error(error: &SnapshotError) -> Option<Self> {
        let at = |path: &Path, offset, what: String| {
            let location = TableFileOffset { table: TableName::parse(path.file_name()?.to_str()?)?, offset };
            let is_missing = matches!(error, SnapshotError::Missing { .. });
            Some(Self { location, is_missing, description: format!("{} {what}", path.display()) })
        };
        match error {
            SnapshotError::Damaged { path, offset, what } => {
                at(path, *offset, format!("is damaged at byte {offset}: {what}"))
            }
            SnapshotError::Unreadable { path, offset, source } => {
                at(path, *offset, format!("cannot be read at byte {offset}: {source}"))
            }
            SnapshotError::Missing { path } => at(path, 0, "is missing".into()),
            _ => None,
        }
    }

    /// As [`from_error`](Self::from_error), for a read of the map.
    pub fn from_read_error(error: &TableError) -> Option<Self> {
        match error {
            TableError::File(error) => Self::from_error(error),
            TableError::NotCached | TableError::Announced => None,
        }
    }

    /// Whether it is in the table of this name.
    pub fn is_in_table(&self, name: TableName) -> bool {
        let TableName { after, through } = self.location.table;
        name == self.location.table || self.is_missing && after < name.through && name.through <= through
    }
}
