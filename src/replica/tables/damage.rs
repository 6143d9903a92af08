//! Describes damage in a table, and the position of the search for damage.
//!
//! Each block of a [table](crate::replica::tables) is checked whenever it is read. Any job or read may therefore find
//! damage. [`TableDamage`] turns the storage error into a value from which the replica decides on a repair. The
//! [scrub](crate::replica::tables::scrub) stores its position as a [`ScrubResumeMark`].

use raftmap_storage::snapshot::SnapshotError;
use raftmap_storage::table::{TableError, TableName};

use crate::wire::client::Refusal;

/// What to do about a damaged table that no other member can replace.
const SALVAGE_ADVICE: &str = "keep the directory; once the map is closed, save its intact pairs \
    with `raftmap::restore`, from that directory and any backup";

/// A position in a table's file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TableFileOffset {
    /// The table.
    pub table: TableName,
    /// The offset in the table's file, in bytes.
    pub offset: u64,
}

/// The position of the scrub, which is stored so that a restart can continue from there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScrubResumeMark {
    /// The current pass reads the tables that end at or below this log index. 0 if no pass is under way.
    pub through_index: u64,
    /// The next byte to read. The pass has read all older tables, and this table up to the offset.
    pub next: TableFileOffset,
    /// A block that was damaged when it was last read. After a restart, the scrub reads this block first.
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

/// Bytes of a table that are lost. A read never skips them, because it could then return an outdated value from an
/// older table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableDamage {
    /// The start of the damaged block. For missing files, the table's name is the range of log indexes that no file
    /// covers.
    pub location: TableFileOffset,
    /// Whether the file is gone from the directory. An open table can still be read, but the next start would fail.
    pub is_missing: bool,
    /// A description for the operator, with the path of the file.
    pub description: String,
}

impl TableDamage {
    /// Returns the damage that `error` describes. Returns `None` if the error is about a file that is not a table, or
    /// does not show that bytes are lost.
    pub fn from_error(error: &SnapshotError) -> Option<Self> {
        let (path, offset, problem) = match error {
            SnapshotError::Damaged { path, offset, what } => {
                (path, *offset, format!("is damaged at byte {offset}: {what}"))
            }
            SnapshotError::Unreadable { path, offset, source } => {
                (path, *offset, format!("cannot be read at byte {offset}: {source}"))
            }
            SnapshotError::Missing { path } => (path, 0, String::from("is missing")),
            _ => return None,
        };

        // Snapshot files fail with the same errors. Only the file's name tells them from tables.
        let table = TableName::parse(path.file_name()?.to_str()?)?;
        Some(Self {
            location: TableFileOffset { table, offset },
            is_missing: matches!(error, SnapshotError::Missing { .. }),
            description: format!("{} {problem}", path.display()),
        })
    }

    /// Returns the damage that a failed read of the map describes, as [`from_error`](Self::from_error) does.
    pub fn from_read_error(error: &TableError) -> Option<Self> {
        match error {
            TableError::File(error) => Self::from_error(error),
            TableError::NotCached | TableError::Announced | TableError::NotInView => None,
        }
    }

    /// Describes the damage and its `effect`, for a map that no other member can repair.
    pub fn with_salvage_advice(&self, effect: &str) -> String {
        format!("{}; {effect}; {SALVAGE_ADVICE}", self.description)
    }

    /// Returns a refusal with that description.
    pub fn refusal(&self, effect: &str) -> Refusal {
        Refusal::Damaged { why: self.with_salvage_advice(effect) }
    }

    /// Returns the refusal for a call that needs the damaged block.
    pub fn refusal_of_call(&self) -> Refusal {
        self.refusal("this call needs that block, and other keys still work")
    }

    /// Returns whether the damage affects the table called `name`.
    pub fn is_in_table(&self, name: TableName) -> bool {
        if name == self.location.table {
            return true;
        }

        // A missing range of log indexes may span several tables. It affects each table that ends within the range.
        let TableName { after, through } = self.location.table;
        self.is_missing && after < name.through && name.through <= through
    }
}
