//! What a job or a read has found wrong with a table, and how far the search for that has come.

use std::path::Path;

use raftmap_storage::snapshot::SnapshotError;
use raftmap_storage::table::{TableError, TableName};

/// A byte of a table's file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Place {
    /// The table.
    pub table: TableName,
    /// The offset in its file.
    pub offset: u64,
}

/// What a restart keeps of the scrub.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScrubMark {
    /// The pass takes the tables that end at or below this index. 0: no pass is under way.
    pub until: u64,
    /// It has read all up to here.
    pub next: Place,
    /// A block that was damaged when it was last read. A start reads it first.
    pub suspect: Option<Place>,
}

impl Default for ScrubMark {
    fn default() -> Self {
        Self { until: 0, next: Place { table: TableName { after: 0, through: 0 }, offset: 0 }, suspect: None }
    }
}

/// Bytes of a table that are lost. They are never skipped: older values would return.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Damage {
    /// Where the block begins. Of missing files, the range of log indexes that no table covers.
    pub place: Place,
    /// Whether the file is gone from the directory. An open table can still be read, but the next start would fail.
    pub is_missing: bool,
    /// The finding in words, with the path of the file.
    pub what: String,
}

impl Damage {
    /// `None`: the error is about another file, or says nothing about the table's bytes.
    pub fn of(error: &SnapshotError) -> Option<Self> {
        let at = |path: &Path, offset, what: String| {
            let place = Place { table: TableName::parse(path.file_name()?.to_str()?)?, offset };
            let is_missing = matches!(error, SnapshotError::Missing { .. });
            Some(Self { place, is_missing, what: format!("{} {what}", path.display()) })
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

    /// As [`of`](Self::of), for a read of the map.
    pub fn of_read(error: &TableError) -> Option<Self> {
        match error {
            TableError::File(error) => Self::of(error),
            TableError::NotCached => None,
        }
    }

    /// Whether it is in the table of this name.
    pub fn is_in(&self, name: TableName) -> bool {
        let TableName { after, through } = self.place.table;
        name == self.place.table || self.is_missing && after < name.through && name.through <= through
    }
}
