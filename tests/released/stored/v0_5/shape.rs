//! The fixture of 0.5.0 has what its tests are meant to cover. A fixture that is made again must pass this too.

use std::fs;
use std::path::Path;

use raftmap::storage::table::TablePart::{Expiries, ExpiryQueue, ExpiryQueueTombstones, ExpiryTombstones};
use raftmap::storage::table::{KeySpace, Table, TableFormat};

use super::super::fixtures::contents::Contents;
use super::super::fixtures::v0_5::{
    self, CLAIMED, ENDED_TTLS, GUESTS_LOCK, HINTED_PREFIX, IN_MEMORY, IN_TABLES, SHARED_CLOSED,
    SHARED_KILLED, TOUCHED, WIDE_SUM,
};
use super::super::shapes::{check_directory, has_record};

/// The version of the file `NODE` at cluster version 5.
const DISK_FORMAT: u8 = 5;

#[test]
fn the_fixture_of_each_member_has_version_5_and_one_cluster_has_tables_with_ttls() {
    let folder = v0_5::unpack();
    for (kind, has_tables) in [(IN_MEMORY, false), (IN_TABLES, true)] {
        let cluster = kind.cluster(folder.path());
        let written = v0_5::contents_of(kind.name);
        for id in cluster.ids() {
            let dir = cluster.node_dir(id);
            let tables = check_directory(&dir, DISK_FORMAT, &written, has_tables);
            if has_tables {
                check_tables(&dir, &tables, &written);
            }
        }
    }
}

#[test]
fn two_members_of_the_fixture_have_the_secret_and_one_has_a_certificate() {
    let folder = v0_5::unpack();
    let has_file = |id: u64, name: &str| folder.path().join(format!("secrets/node-{id}/{name}")).exists();
    assert_eq!([1, 2, 3].map(|id| has_file(id, "ca-key.pem")), [true, true, false]);
    assert_eq!([1, 2, 3].map(|id| has_file(id, "cert.pem")), [false, false, true]);
}

#[test]
fn the_fixture_of_the_killed_shared_map_has_tables_with_ttls_and_the_leases_of_its_host_and_its_guest() {
    let folder = v0_5::unpack();
    let dir = folder.path().join(SHARED_KILLED);
    let written = v0_5::contents_of(SHARED_KILLED);

    let tables = check_directory(&dir, DISK_FORMAT, &written, true);
    check_tables(&dir, &tables, &written);

    let leases = fs::read(dir.join("LEASES")).unwrap();
    for held in [CLAIMED, GUESTS_LOCK] {
        assert!(leases.windows(held.len()).any(|key| key == held.as_bytes()), "{held}");
    }
}

#[test]
fn only_the_fixture_of_the_closed_shared_map_has_a_stop_mark() {
    let folder = v0_5::unpack();
    let has_stop_mark = |name: &str| {
        let mut files = fs::read_dir(folder.path().join(name)).unwrap();
        files.any(|file| file.unwrap().file_name().to_string_lossy().starts_with("end-"))
    };
    assert!(has_stop_mark(SHARED_CLOSED) && !has_stop_mark(SHARED_KILLED));
}

/// The tables have what format 2 added: packed blocks, records and tombstones in the two key spaces of TTLs, and a hint. The wide
/// transaction is in the log.
fn check_tables(dir: &Path, tables: &[Table], written: &Contents) {
    let (oldest, later) = tables.split_at(1);
    assert!(tables.iter().all(|table| table.format() == TableFormat::Second), "{dir:?}");
    assert!(oldest[0].file_bytes() < oldest[0].unpacked_bytes() / 2, "{dir:?}");

    for key in ENDED_TTLS {
        assert!(
            has_record(oldest, Expiries, key) && has_record(later, ExpiryTombstones, key),
            "{dir:?}: {key}"
        );
    }
    assert!(has_record(oldest, Expiries, TOUCHED) && has_record(later, Expiries, TOUCHED), "{dir:?}");
    assert!(has_record(later, Expiries, "expiring/snapshot"), "{dir:?}");
    for part in [ExpiryQueue, ExpiryQueueTombstones] {
        assert!(later.iter().any(|table| table.record_bytes_of(part) > 0), "{dir:?}: {part:?}");
    }

    let hinted = format!("{HINTED_PREFIX}10");
    let hint = oldest[0].scan_skip_hint_containing(KeySpace::Pairs, hinted.as_bytes(), u64::MAX);
    assert!(hint.is_some(), "{dir:?}");

    let snapshot = later[later.len() - 1].name().through;
    assert!(written.pairs[WIDE_SUM].version > snapshot, "{dir:?}");
}
