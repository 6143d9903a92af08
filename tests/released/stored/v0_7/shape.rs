//! The fixture of 0.7.0 has what its tests are meant to cover. A fixture that is made again must pass this too.

use std::collections::BTreeSet;
use std::fs;

use raftmap::raft::entry;
use raftmap::raft::membership::configuration::Configuration;
use raftmap::storage::os::OsFs;
use raftmap::storage::snapshot::SnapshotFileReader;
use raftmap::storage::types::Index;

use super::super::fixtures::v0_5::{BACKUP_OF_SHARED, IN_MEMORY, IN_TABLES, SHARED_KILLED};
use super::super::fixtures::v0_6::BACKUP_OF_PYTHON;
use super::super::fixtures::v0_7::{self, RESTARTED, STARTS, TOKEN_HELD, token_of};
use super::super::shapes::check_directory;

/// The version of the file `NODE` that the release writes for a member.
const MEMBERS_FORMAT: u8 = 6;
/// The same for a private map.
const PRIVATE_FORMAT: u8 = 5;

#[test]
fn the_fixtures_have_snapshots_logs_and_tables_and_each_members_snapshot_lists_leaderships() {
    let folder = v0_7::unpack();
    for (kind, has_tables) in [(IN_MEMORY, false), (IN_TABLES, true)] {
        let cluster = kind.cluster(folder.path());
        for id in cluster.ids() {
            let dir = cluster.node_dir(id);
            check_directory(&dir, MEMBERS_FORMAT, &v0_7::contents_of(kind.name), has_tables);

            let id = raftmap::storage::verify(OsFs, &dir, |_| {}).unwrap().snapshot.unwrap();
            let snapshot = SnapshotFileReader::open(&OsFs, &dir, &id).unwrap();
            assert!(Configuration::decode(snapshot.roster()).unwrap().leaderships.is_some(), "{dir:?}");
        }
    }
    check_directory(
        &folder.path().join(SHARED_KILLED),
        PRIVATE_FORMAT,
        &v0_7::contents_of(SHARED_KILLED),
        true,
    );
}

#[test]
fn the_log_of_the_restarted_member_has_the_ids_of_its_later_leaderships() {
    let folder = v0_7::unpack();
    let dir = RESTARTED.cluster(folder.path()).node_dir(1);
    let last = raftmap::storage::verify(OsFs, &dir, |_| {}).unwrap().last.index.0;
    let mut log = raftmap::storage::salvage(OsFs, &dir, entry::CONFIGURATION).unwrap();

    let ids = (1..=last).filter_map(|index| entry::leadership_id(&log.entry(Index(index)).unwrap().payload));
    assert!(BTreeSet::from_iter(ids).len() as i64 >= STARTS - 1);
}

#[test]
fn one_token_is_released_and_the_other_is_held() {
    let folder = v0_7::unpack();
    let dirs = [RESTARTED.cluster(folder.path()).node_dir(1), folder.path().join(TOKEN_HELD)];
    let [released, held] = dirs.map(|dir| token_of(&dir));
    assert!(released.starts_with("token-1-") && released.ends_with("-free"), "{released}");
    assert!(held.starts_with("token-1-") && held.len() == "token-1".len() + 3 * 17, "{held}");
}

#[test]
fn the_backups_of_the_private_maps_mark_the_keys_of_leases() {
    let folder = v0_7::unpack();
    for name in [BACKUP_OF_SHARED, BACKUP_OF_PYTHON] {
        let bytes = fs::read(folder.path().join(name)).unwrap();
        assert!(bytes.windows(8).any(|mark| mark == b"RAFTLSD\x01"), "{name}");
    }
}
