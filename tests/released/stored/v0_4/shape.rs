//! The fixture of 0.4.0 has what its tests are meant to cover. A fixture that is made again must pass this too.

use std::fs;
use std::path::Path;

use raftmap::node::membership::files::decode_scrub_file;
use raftmap::raft::entry;
use raftmap::storage::os::OsFs;
use raftmap::storage::table::TablePart::{self, Pairs, Tombstones};
use raftmap::storage::table::{BlockCache, DiskWaitPolicy, Table, TableDir};

use super::super::fixtures::contents::Contents;
use super::super::fixtures::v0_3::span_entries;
use super::super::fixtures::v0_4::{
    self, CLAIMED, IN_MEMORY, IN_TABLES, PRIVATE_IN_MEMORY, PRIVATE_IN_TABLES, REMOVED_IN_LOG,
    REMOVED_IN_SNAPSHOT, SCRUBBED_BYTES,
};

#[test]
fn the_fixture_of_each_member_has_version_4_and_one_cluster_has_tables_under_a_scrub() {
    let folder = v0_4::unpack();
    for (kind, has_tables) in [(IN_MEMORY, false), (IN_TABLES, true)] {
        let cluster = kind.cluster(folder.path());
        let written = v0_4::contents_of(kind.name);
        for id in cluster.ids() {
            let dir = cluster.node_dir(id);
            check_directory(&dir, &written, has_tables);
            assert!(fs::read(dir.join("PEERS")).unwrap().starts_with(b"RAFTPEER\x02"), "{dir:?}");
        }
    }
}

#[test]
fn the_fixture_of_each_private_map_has_a_lease_and_one_has_tables_under_a_scrub() {
    let folder = v0_4::unpack();
    for (name, has_tables) in [(PRIVATE_IN_MEMORY, false), (PRIVATE_IN_TABLES, true)] {
        let dir = folder.path().join(name);
        check_directory(&dir, &v0_4::contents_of(name), has_tables);
        let leases = fs::read(dir.join("LEASES")).unwrap();
        assert!(leases.windows(CLAIMED.len()).any(|key| key == CLAIMED.as_bytes()), "{name}");
    }
}

/// This build verifies the directory, which has disk format 4, TTLs in its snapshot and in its log, and transactions in a span.
fn check_directory(dir: &Path, written: &Contents, has_tables: bool) {
    assert!(fs::read(dir.join("NODE")).unwrap().starts_with(b"RAFTNODE\x04\0\0\0"), "{dir:?}");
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
    let indexes = last + 1 - entry::span(&span.payload)..=last;
    let sums = written.pairs.iter().filter(|(key, _)| key.starts_with("span/"));
    assert!(sums.filter(|(_, sum)| indexes.contains(&sum.version)).count() > 1, "{dir:?}: {indexes:?}");

    let disk = raftmap::storage::disk_of(&OsFs, dir).unwrap();
    let files = TableDir::new(OsFs, dir, disk, BlockCache::new(1 << 20));
    if has_tables {
        let tables = files.open_snapshot_tables(snapshot).unwrap();
        check_tables(dir, &tables);
        check_scrub_mark(dir, &tables);
    } else {
        assert_eq!(files.list().unwrap(), [], "{dir:?}");
    }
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

fn has_record(tables: &[Table], part: TablePart, key: &str) -> bool {
    tables.iter().any(|table| table.get(part, key.as_bytes(), DiskWaitPolicy::Blocking).unwrap().is_some())
}

/// A pass over several tables has stopped inside the oldest one.
fn check_scrub_mark(dir: &Path, tables: &[Table]) {
    let (disk, mark) = decode_scrub_file(&fs::read(dir.join("SCRUB")).unwrap()).unwrap();
    let oldest = &tables[0];
    assert_eq!(
        (disk, mark.next.table, mark.next.offset),
        (oldest.disk(), oldest.name(), SCRUBBED_BYTES),
        "{dir:?}"
    );
    assert!(SCRUBBED_BYTES < oldest.file_bytes(), "{dir:?}");
    assert!(mark.through_index >= tables[1].name().through, "{dir:?}: {mark:?}");
}
