//! Infers written, merged and unlinked tables from directory listings.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Read;
use std::path::Path;

use crate::ledger::Moment;

/// A table, by the log indexes in its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Table {
    after: u64,
    through: u64,
}

impl Table {
    fn parse(name: &str) -> Option<Self> {
        let (after, through) = name.strip_prefix("table-")?.split_once('-')?;
        let index = |digits| u64::from_str_radix(digits, 16).ok();
        Some(Self { after: index(after)?, through: index(through)? })
    }

    fn supersedes(self, other: Self) -> bool {
        self != other && self.after <= other.after && other.through <= self.through
    }
}

fn names(dir: &Path) -> impl Iterator<Item = String> {
    fs::read_dir(dir).into_iter().flatten().flatten().filter_map(|entry| entry.file_name().into_string().ok())
}

pub(super) fn tables(dir: &Path) -> BTreeSet<Table> {
    names(dir).filter_map(|name| Table::parse(&name)).collect()
}

/// Whether a merge's result lies beside one of its inputs.
pub(super) fn has_superseded(tables: &BTreeSet<Table>) -> bool {
    tables.iter().any(|table| tables.iter().any(|other| table.supersedes(*other)))
}

/// Whether `dir` has a temporary file other than a segment that is kept for reuse.
pub(super) fn has_unfinished(dir: &Path) -> bool {
    let magic = |name: String| {
        let mut magic = [0; 8];
        File::open(dir.join(name)).and_then(|mut file| file.read_exact(&mut magic)).ok().map(|()| magic)
    };
    let of_segments = names(dir).filter(|name| name.starts_with("seg-")).min().and_then(magic);
    names(dir).filter(|name| name.starts_with("tmp-")).any(|name| magic(name) != of_segments)
}

/// A change of the tables.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Change {
    Written,
    Merged,
    Unlinked,
}

/// The changes between successive listings. It misses a table that comes and goes between two of them.
#[derive(Debug, Default)]
pub(super) struct Changes {
    listed: BTreeSet<Table>,
    pub(super) seen: Vec<(Moment, Change)>,
}

impl Changes {
    pub(super) fn new(listed: BTreeSet<Table>) -> Self {
        Self { listed, seen: Vec::new() }
    }

    pub(super) fn note(&mut self, listed: BTreeSet<Table>, at: Moment) {
        for table in listed.difference(&self.listed) {
            let is_merged = self.listed.union(&listed).any(|other| table.supersedes(*other));
            self.seen.push((at, if is_merged { Change::Merged } else { Change::Written }));
        }
        self.seen.extend(self.listed.difference(&listed).map(|_| (at, Change::Unlinked)));
        self.listed = listed;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listings_show_tables_merges_and_unlinks() {
        let list = |names: &[&str]| names.iter().filter_map(|name| Table::parse(name)).collect();
        let mut changes = Changes::new(list(&["table-00-09", "NODE"]));
        changes.note(list(&["table-00-09", "table-09-1f"]), 1);
        assert!(!has_superseded(&changes.listed));
        changes.note(list(&["table-00-1f", "table-09-1f"]), 2);
        assert!(has_superseded(&changes.listed));
        assert_eq!(changes.seen, [(1, Change::Written), (2, Change::Merged), (2, Change::Unlinked)]);
    }

    #[test]
    fn a_segment_kept_for_reuse_is_not_unfinished() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name, bytes| fs::write(dir.path().join(name), bytes).unwrap();
        write("seg-2.wal", "RAFTMAP\x01 two");
        write("tmp-1", "RAFTMAP\x01 one");
        assert!(!has_unfinished(dir.path()));
        write("tmp-2", "");
        assert!(has_unfinished(dir.path()));
    }
}
