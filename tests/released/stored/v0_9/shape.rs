//! The fixture of 0.9.0 has what its tests are meant to cover. A fixture that is made again must pass this too.

use std::fs;

use raftmap::storage::os::OsFs;

use super::super::fixtures::v0_5::{IN_MEMORY, IN_TABLES, SHARED_CLOSED, SHARED_KILLED};
use super::super::fixtures::v0_8::PRIVATE_IN_TABLES;
use super::super::fixtures::v0_9::{self, ENTRIES, RESTORED_PRIVATE, RESTORED_SERVED, RESTORED_UNSTARTED};
use super::super::shapes::{check_directory, has_tables};

/// The version of the file `NODE` that the release writes.
const FORMAT: u8 = 7;

#[test]
fn the_maps_have_their_features_in_their_snapshots_and_in_their_logs() {
    let folder = v0_9::unpack();
    let mut dirs = vec![(folder.path().join(SHARED_KILLED), SHARED_KILLED, true)];
    for (kind, has_tables) in [(IN_MEMORY, false), (IN_TABLES, true)] {
        let cluster = kind.cluster(folder.path());
        dirs.extend(kind.ids.iter().map(|id| (cluster.node_dir(*id), kind.name, has_tables)));
    }

    for (dir, name, has_tables) in dirs {
        let written = v0_9::contents_of(name);
        check_directory(&dir, FORMAT, &written, has_tables);

        let snapshot =
            raftmap::storage::verify(OsFs, &dir, |_| {}).unwrap().snapshot.unwrap().position.index.0;
        assert_eq!(written.features, ["snapshot", "tail"]);
        assert!(written.pairs["snapshot-token"].version < snapshot, "{dir:?}");
        assert!(written.pairs["tail-token"].version > snapshot, "{dir:?}");
    }
}

#[test]
fn the_directories_have_the_state_files_of_the_release() {
    let folder = v0_9::unpack();
    for (dir, files) in [
        (format!("{}/node-1", IN_TABLES.name), "CLOCK PEERS RAFTMAP-LEADERS RAFTMAP-LEASES RAFTMAP-SEEN"),
        (SHARED_KILLED.into(), "CLOCK LEASES"),
        (PRIVATE_IN_TABLES.into(), "CLOCK RAFTMAP-CHANGED"),
        (format!("{}/node-1", RESTORED_UNSTARTED.name), "LINEAGE"),
        (format!("{}/node-1", RESTORED_SERVED.name), "LINEAGE"),
        (RESTORED_PRIVATE.into(), "LEASES"),
    ] {
        for file in files.split(' ') {
            assert!(folder.path().join(&dir).join(file).exists(), "{dir}/{file}");
        }
    }
    assert_eq!(
        [SHARED_CLOSED, PRIVATE_IN_TABLES].map(|name| has_tables(&folder.path().join(name))),
        [false, true]
    );
}

#[test]
fn a_log_has_a_cancellation_and_a_short_tick_as_transactions() {
    let folder = v0_9::unpack();
    let dir = ENTRIES.cluster(folder.path()).node_dir(1);
    assert_eq!(raftmap::storage::verify(OsFs, &dir, |_| {}).unwrap().snapshot, None);

    let files = fs::read_dir(&dir).unwrap().map(|file| file.unwrap().path());
    let segments = files.filter(|path| path.extension() == Some("wal".as_ref()));
    let log = Vec::from_iter(segments.flat_map(|path| fs::read(path).unwrap()));
    let has = |bytes: &[u8]| log.windows(bytes.len()).any(|found| found == bytes);

    // A condition on the impossible version of a key, and no step.
    assert!(has(b"cancelled\xfd\xff\xff\xff\xff\xff\xff\xff\xff\x00"));
    // Deletes of the empty key, of which the shortest tick has 15.
    assert!(has(&[2, 0].repeat(15)));
}
