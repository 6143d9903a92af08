//! Infers written, merged and unlinked tables from directory listings.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Read;
use std::path::Path;

use crate::ledger::BlockLogPosition;

/// A table, by the log indexes in its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TableRange {
    after: u64,
    through: u64,
}

impl TableRange {
    fn parse(name: &str) -> Option<Self> {
        let (after, through) = name.strip_prefix("table-")?.split_once('-')?;
        let index = |digits| u64::from_str_radix(digits, 16).ok();
        Some(Self { after: index(after)?, through: index(through)? })
    }

    fn supersedes(self, other: Self) -> bool {
        self != other && self.after <= other.after && other.through <= self.through
    }
}

fn file_names(dir: &Path) -> impl Iterator<Item = String> {
    fs::read_dir(dir).into_iter().flatten().flatten().filter_map(|entry| entry.file_name().into_string().ok())
}

pub(super) fn list_tables(dir: &Path) -> BTreeSet<TableRange> {
    file_names(dir).filter_map(|name| TableRange::parse(&name)).collect()
}

/// Whether a merge's result lies beside one of its inputs.
pub(super) fn has_superseded(tables: &BTreeSet<TableRange>) -> bool {
    tables.iter().any(|table| tables.iter().any(|other| table.supersedes(*other)))
}

/// Whether `dir` has a temporary file other than a segment that is kept for reuse.
pub(super) fn has_temporary_file(dir: &Path) -> bool {
    let magic = |name: String| {
        let mut magic = [0; 8];
        File::open(dir.join(name)).and_then(|mut file| file.read_exact(&mut magic)).ok().map(|()| magic)
    };
    let of_segments = file_names(dir).filter(|name| name.starts_with("seg-")).min().and_then(magic);
    file_names(dir).filter(|name| name.starts_with("tmp-")).any(|name| magic(name) != of_segments)
}

/// A change of the tables.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TableChange {
    Written,
    Merged,
    Unlinked,
}

/// The changes between successive listings. It misses a table that comes and goes between two of them.
#[derive(Debug, Default)]
pub(super) struct TableChanges {
    listed: BTreeSet<TableRange>,
    pub(super) seen: Vec<(BlockLogPosition, TableChange)>,
}

impl TableChanges {
    pub(super) fn new(listed: BTreeSet<TableRange>) -> Self {
        Self { listed, seen: Vec::new() }
    }

    pub(super) fn record_listing(&mut self, listed: BTreeSet<TableRange>, at: BlockLogPosition) {
        for table in listed.difference(&self.listed) {
            let is_merged = self.listed.union(&listed).any(|other| table.supersedes(*other));
            self.seen.push((at, if is_merged { TableChange::Merged } else { TableChange::Written }));
        }
        self.seen.extend(self.listed.difference(&listed).map(|_| (at, TableChange::Unlinked)));
        self.listed = listed;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listings_show_tables_merges_and_unlinks() {
        let list = |names: &[&str]| names.iter().filter_map(|name| TableRange::parse(name)).collect();
        let mut changes = TableChanges::new(list(&["table-00-09", "NODE"]));
        changes.record_listing(list(&["table-00-09", "table-09-1f"]), 1);
        assert!(!has_superseded(&changes.listed));
        changes.record_listing(list(&["table-00-1f", "table-09-1f"]), 2);
        assert!(has_superseded(&changes.listed));
        assert_eq!(
            changes.seen,
            [(1, TableChange::Written), (2, TableChange::Merged), (2, TableChange::Unlinked)]
        );
    }

    #[test]
    fn a_segment_kept_for_reuse_is_not_unfinished() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name, bytes| fs::write(dir.path().join(name), bytes).unwrap();
        write("seg-2.wal", "RAFTMAP\x01 two");
        write("tmp-1", "RAFTMAP\x01 one");
        assert!(!has_temporary_file(dir.path()));
        write("tmp-2", "");
        assert!(has_temporary_file(dir.path()));
    }
}
