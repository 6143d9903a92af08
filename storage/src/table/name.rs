//! The names of tables, and which tables make up a snapshot.

use std::cmp::Reverse;
use std::fmt;

/// The range of log indexes whose changes a table holds. Displayed, it is the file's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TableName {
    /// The table has every key that changed after this index.
    pub after: u64,
    /// It has them as of this index, which is above `after`.
    pub through: u64,
}

impl TableName {
    /// The inverse of `to_string`; `None` for any name that it does not produce.
    pub fn parse(name: &str) -> Option<Self> {
        let (after, through) = name.strip_prefix("table-")?.split_once('-')?;
        let number = |digits| u64::from_str_radix(digits, 16).ok();
        let parsed = Self { after: number(after)?, through: number(through)? };
        (parsed.after < parsed.through && parsed.to_string() == name).then_some(parsed)
    }

    /// Whether a table of this name makes one of the other superfluous.
    pub fn contains(self, other: Self) -> bool {
        self.after <= other.after && other.through <= self.through
    }
}

impl fmt::Display for TableName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "table-{:016x}-{:016x}", self.after, self.through)
    }
}

/// The tables of the snapshot at `index`, oldest first: those that end at or below it, and that no other of these contains.
///
/// # Errors
/// The first range of indexes that no table covers.
pub fn tables_covering_index(names: &[TableName], index: u64) -> Result<Vec<TableName>, TableName> {
    let mut candidates: Vec<_> = names.iter().copied().filter(|name| name.through <= index).collect();
    candidates.sort_by_key(|name| (name.after, Reverse(name.through)));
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

/// These tables, without each whose range the others within it cover: the result of a merge whose inputs are all still there.
pub(super) fn without_merge_results(names: &[TableName]) -> Vec<TableName> {
    let is_result = |outer: &TableName| {
        let inner = names.iter().copied().filter(|name| name != outer && name.after >= outer.after);
        let below = TableName { after: 0, through: outer.after };
        tables_covering_index(&inner.chain([below]).collect::<Vec<_>>(), outer.through).is_ok()
    };
    names.iter().copied().filter(|name| !is_result(name)).collect()
}
