//! The fixture of 0.8.0 has what its tests are meant to cover. A fixture that is made again must pass this too.

use std::fs;

use super::super::fixtures::v0_5::{IN_MEMORY, IN_TABLES, SHARED_CLOSED, SHARED_KILLED};
use super::super::fixtures::v0_7::{RESTARTED, TOKEN_HELD, token_of};
use super::super::fixtures::v0_8::{self, PRIVATE_IN_TABLES};
use super::super::shapes::{check_directory, has_tables};

/// The version of the file `NODE` that the release writes for a member.
const MEMBERS_FORMAT: u8 = 6;
/// The same for a private map, which stays at cluster version 5.
const PRIVATE_FORMAT: u8 = 5;

#[test]
fn the_fixtures_have_snapshots_logs_and_tables_and_each_member_has_its_note() {
    let folder = v0_8::unpack();
    for (kind, has_tables) in [(IN_MEMORY, false), (IN_TABLES, true)] {
        let cluster = kind.cluster(folder.path());
        for dir in cluster.ids().into_iter().map(|id| cluster.node_dir(id)) {
            check_directory(&dir, MEMBERS_FORMAT, &v0_8::contents_of(kind.name), has_tables);
            assert!(dir.join("RAFTMAP-MEMBER").exists(), "{dir:?}");
        }
    }
    let killed = folder.path().join(SHARED_KILLED);
    check_directory(&killed, PRIVATE_FORMAT, &v0_8::contents_of(SHARED_KILLED), true);
}

#[test]
fn the_closed_maps_have_version_5_and_the_one_above_4_mib_has_tables() {
    let folder = v0_8::unpack();
    for (name, is_large) in [(SHARED_CLOSED, false), (PRIVATE_IN_TABLES, true)] {
        let dir = folder.path().join(name);
        assert_eq!(fs::read(dir.join("NODE")).unwrap()[b"RAFTNODE".len()], PRIVATE_FORMAT, "{name}");
        assert_eq!(has_tables(&dir), is_large, "{name}");
    }
}

#[test]
fn one_token_is_released_and_the_other_is_held() {
    let folder = v0_8::unpack();
    let dirs = [RESTARTED.cluster(folder.path()).node_dir(1), folder.path().join(TOKEN_HELD)];
    assert_eq!(dirs.map(|dir| token_of(&dir).ends_with("-free")), [true, false]);
}
