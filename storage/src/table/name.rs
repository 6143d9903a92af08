//! Names tables, and selects the tables that make up a snapshot.
//!
//! A table's file name is the range of log indexes whose changes it holds. The snapshot at some index needs a *cover*:
//! tables whose ranges reach from 0 to that index without a gap. The ranges may overlap. The names alone determine the
//! cover, so the directory needs no manifest.
//!
//! For example, take the tables `0-100`, `100-200`, `0-200`, `200-300` and `300-400`. The cover of index 300 is `0-200`
//! and `200-300`. The first two tables are contained in `0-200`, and the last one ends too late.

use std::cmp::Reverse;
use std::fmt;

/// The range of log indexes whose changes a table holds. Its `Display` form is the table's file name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TableName {
    /// The table has every key that changed after this index.
    pub after: u64,
    /// The table has the state of those keys as of this index, which is above `after`.
    pub through: u64,
}

impl TableName {
    /// Parses a file name. Returns `None` for any name that `to_string` does not produce.
    pub fn parse(name: &str) -> Option<Self> {
        let (after, through) = name.strip_prefix("table-")?.split_once('-')?;
        let number = |digits| u64::from_str_radix(digits, 16).ok();
        let parsed = Self { after: number(after)?, through: number(through)? };

        // The round trip rejects signs, capitals and other widths, which would give one table several names.
        (parsed.after < parsed.through && parsed.to_string() == name).then_some(parsed)
    }

    /// Returns whether this range includes all of `other`, so that this table makes the other one superfluous.
    pub fn contains(self, other: Self) -> bool {
        self.after <= other.after && other.through <= self.through
    }
}

impl fmt::Display for TableName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "table-{:016x}-{:016x}", self.after, self.through)
    }
}

/// Returns the cover of the snapshot at `index`, oldest table first. It consists of the tables that end at or below
/// `index`, except those that another such table contains.
///
/// # Errors
/// The first range of indexes that no table covers.
pub fn tables_covering_index(names: &[TableName], index: u64) -> Result<Vec<TableName>, TableName> {
    // Among tables that begin at the same index, the longest comes first.
    let mut candidates: Vec<_> = names.iter().copied().filter(|name| name.through <= index).collect();
    candidates.sort_by_key(|name| (name.after, Reverse(name.through)));

    // Choose each table that extends the covered range.
    let mut chosen = Vec::new();
    let mut covered = 0;
    for name in candidates {
        if name.after > covered {
            return Err(TableName { after: covered, through: name.after });
        }
        if name.through > covered {
            covered = name.through;
            chosen.push(name);
        }
    }

    if covered < index { Err(TableName { after: covered, through: index }) } else { Ok(chosen) }
}

/// Returns `names` without the results of merges whose inputs all still exist. A table counts as such a result if
/// smaller tables within its range cover that whole range.
pub(super) fn without_merge_results(names: &[TableName]) -> Vec<TableName> {
    names.iter().copied().filter(|name| !is_covered_by_smaller_tables(*name, names)).collect()
}

/// Returns whether other tables in `names`, all within the range of `outer`, cover that whole range.
fn is_covered_by_smaller_tables(outer: TableName, names: &[TableName]) -> bool {
    let mut others: Vec<TableName> =
        names.iter().copied().filter(|name| *name != outer && name.after >= outer.after).collect();

    // A cover starts at 0, so an imaginary table fills the range below `outer`.
    others.push(TableName { after: 0, through: outer.after });
    tables_covering_index(&others, outer.through).is_ok()
}
