//! What each data directory of a fixture must have in its files since 0.4.0, so that the tests that open it prove something.

use std::fs;
use std::path::Path;

use raftmap::raft::entry;
use raftmap::storage::os::OsFs;
use raftmap::storage::table::TablePart::{self, Pairs, Tombstones};
use raftmap::storage::table::{BlockCache, DiskWaitPolicy, Table, TableDir};

use super::fixtures::contents::Contents;
use super::fixtures::v0_3::span_entries;
use super::fixtures::v0_4::{REMOVED_IN_LOG, REMOVED_IN_SNAPSHOT};

/// This build verifies the directory, which has this disk format, TTLs in its snapshot and in its log, and transactions in a span.
/// Returns its tables, the oldest first.
pub(super) fn check_directory(dir: &Path, format: u8, written: &Contents, has_tables: bool) -> Vec<Table> {
    let start_of_node_file = [b"RAFTNODE".as_slice(), &[format, 0, 0, 0]].concat();
    assert!(fs::read(dir.join("NODE")).unwrap().starts_with(&start_of_node_file), "{dir:?}");
    let summary = raftmap::storage::verify(OsFs, dir, |_| {}).unwrap();
    let snapshot = summary.snapshot.unwrap().position.index.0;

    let ttl_prefixes = if has_tables { &["ttl", "expiring"][..] } else { &["ttl"] };
    for prefix in ttl_prefixes {
        for (place, is_in_snapshot) in [("snapshot", true), ("tail", false)] {
            let key = format!("{prefix}/{place}");
            assert!(written.ttls.contains_key(&key), "{dir:?}: {key}");
            assert_eq!(written.pairs[&key].version <= snapshot, is_in_snapshot, "{dir:?}: {key}");
        }
    }

    let span = span_entries(dir).pop().expect("a span");
    let last = span.position.index.0;
    let indexes = last + 1 - entry::log_indexes_spanned(&span.payload)..=last;
    let sums = written.pairs.iter().filter(|(key, _)| key.starts_with("span/"));
    assert!(sums.filter(|(_, sum)| indexes.contains(&sum.version)).count() > 1, "{dir:?}: {indexes:?}");

    let disk = raftmap::storage::disk_of(&OsFs, dir).unwrap();
    let files = TableDir::new(OsFs, dir, disk, BlockCache::new(1 << 20));
    if !has_tables {
        assert_eq!(files.list().unwrap(), [], "{dir:?}");
        return Vec::new();
    }
    let tables = files.open_snapshot_tables(snapshot).unwrap();
    check_tables(dir, &tables);
    tables
}

/// Later tables hide pairs of the oldest one, by tombstones and by newer pairs.
fn check_tables(dir: &Path, tables: &[Table]) {
    assert!(tables.len() >= 3, "{dir:?}: {} tables", tables.len());
    let (oldest, later) = tables.split_at(1);
    for key in REMOVED_IN_SNAPSHOT {
        assert!(has_record(oldest, Pairs, key) && has_record(later, Tombstones, key), "{dir:?}: {key}");
    }
    assert!(
        has_record(oldest, Pairs, REMOVED_IN_LOG) && !has_record(later, Tombstones, REMOVED_IN_LOG),
        "{dir:?}"
    );
    assert!(has_record(oldest, Pairs, "overwritten") && has_record(later, Pairs, "overwritten"), "{dir:?}");
}

pub(super) fn has_record(tables: &[Table], part: TablePart, key: &str) -> bool {
    tables.iter().any(|table| table.get(part, key.as_bytes(), DiskWaitPolicy::Blocking).unwrap().is_some())
}

pub(super) fn has_tables(dir: &Path) -> bool {
    fs::read_dir(dir).unwrap().any(|file| file.unwrap().file_name().to_string_lossy().starts_with("table-"))
}

/// The cluster version that an encoded configuration states.
pub(super) fn cluster_version_in(configuration: &[u8]) -> u32 {
    u16::from_le_bytes([configuration[2], configuration[3]]).into()
}
