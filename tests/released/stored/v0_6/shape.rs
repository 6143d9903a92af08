//! The fixture of 0.6.0 has what its tests are meant to cover. A fixture that is made again must pass this too.

use std::fs;

use super::super::fixtures::v0_5::{IN_MEMORY, IN_TABLES, SHARED_CLOSED, SHARED_KILLED};
use super::super::fixtures::v0_6::{self, PYTHON_KILLED};
use super::super::shapes::check_directory;

/// The version of the file `NODE` that the release writes.
const DISK_FORMAT: u8 = 5;

#[test]
fn the_fixtures_have_snapshots_logs_and_tables() {
    let folder = v0_6::unpack();
    for (kind, has_tables) in [(IN_MEMORY, false), (IN_TABLES, true)] {
        let cluster = kind.cluster(folder.path());
        for id in cluster.ids() {
            check_directory(&cluster.node_dir(id), DISK_FORMAT, &v0_6::contents_of(kind.name), has_tables);
        }
    }
    check_directory(&folder.path().join(SHARED_KILLED), DISK_FORMAT, &v0_6::contents_of(SHARED_KILLED), true);
}

#[test]
fn the_shared_maps_have_the_file_of_their_host_and_that_of_python_has_the_longer_clock_and_a_lock() {
    let folder = v0_6::unpack();
    for name in [SHARED_KILLED, SHARED_CLOSED, PYTHON_KILLED] {
        assert!(folder.path().join(name).join("RAFTMAP-HOST").exists(), "{name}");
    }

    let dir = folder.path().join(PYTHON_KILLED);
    let clock = fs::read(dir.join("CLOCK")).unwrap();
    assert!(clock.len() == 288 && clock[84..].starts_with(b"RAFTCLCK\x02"));
    let locks = raftmap::restore::look(&[dir])
        .unwrap()
        .scan(&raftmap::results::Scan::prefix(b"\xffnightly/"))
        .unwrap();
    assert_eq!(locks.pairs.len(), 1);
}
