//! What a user is told who meets an occupied directory or gives a wrong number. Each test then follows the advice.
//!
//! `tests/slow/advice.rs` does the same for the members of a cluster.

use std::time::Duration;

use raftmap::OpenOptions;
use raftmap::blocking::Map;
use raftmap::errors::StartError;
use raftmap::restore::{self, AcceptLostWrites, RestoreError};
use support::{CommandOutput, run};

use crate::dir::{call, command};

#[test]
fn a_restore_onto_an_open_map_asks_for_an_empty_directory() {
    let home = tempfile::tempdir().unwrap();
    let [dir, file] = ["map", "backup"].map(|name| home.path().join(name));
    let closed = Map::open(&dir).unwrap();
    closed.put("color", "green").unwrap();
    closed.backup(&file).unwrap();
    closed.close().unwrap();
    let look = || restore::look(std::slice::from_ref(&file)).unwrap();

    for options in [OpenOptions::new(), OpenOptions::new().shared(), OpenOptions::new().read_only()] {
        let open = Map::open_with(&dir, options).unwrap();
        let refused = look().restore_alone(&dir, AcceptLostWrites).unwrap_err();
        assert!(matches!(refused, RestoreError::NotEmpty { .. }), "{refused}");
        open.close().unwrap();
    }

    let empty = home.path().join("empty");
    look().restore_alone(&empty, AcceptLostWrites).unwrap();
    assert_eq!(call(&empty, &["get", "color"]).stdout_text(), "green");
}

#[test]
fn a_guest_is_told_what_keeps_the_map_from_having_a_host() {
    let dir = tempfile::tempdir().unwrap();
    let as_guest = || Map::open_with(dir.path(), OpenOptions::new().guest().lock_timeout(Duration::ZERO));

    let open = Map::open(dir.path()).unwrap();
    let refused = as_guest().unwrap_err();
    assert!(matches!(refused, StartError::NoHost { .. }), "{refused}");
    assert!(refused.to_string().contains("has it open unshared"), "{refused}");
    let watch = CommandOutput::run(&mut command(dir.path(), "50ms", &["watch", ""])).expect_code(4);
    assert!(watch.stderr.contains("has it open unshared"), "{watch:?}");
    open.close().unwrap();

    let _host = Map::open_with(dir.path(), OpenOptions::new().shared()).unwrap();
    as_guest().unwrap();
}

#[test]
fn a_command_that_needs_the_files_of_a_shared_map_offers_a_backup_that_works() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("the map");
    let map = Map::open_with(&dir, OpenOptions::new().shared()).unwrap();
    map.put("color", "green").unwrap();

    let refused = run(&["log", "verify", "--dir", dir.to_str().unwrap()]).expect_code(5);
    assert!(refused.stderr.contains("hosts it; stop that program first"), "{refused:?}");
    refused.follow_advice(home.path()).expect_code(0);
    run(&["backup", "--check", home.path().join("map.backup").to_str().unwrap()]).expect_code(0);

    map.close().unwrap();
    run(&["log", "verify", "--dir", dir.to_str().unwrap()]).expect_code(0);
}

#[test]
fn a_seen_version_beyond_the_end_of_the_log_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let map = Map::open_with(dir.path(), OpenOptions::new().shared()).unwrap();
    let version = map.put("color", "green").unwrap();

    for reads in ["own", "within=1s", "newest", "any"] {
        let get =
            |key, seen: u64| call(dir.path(), &["get", key, "--reads", reads, "--seen", &seen.to_string()]);
        let refused = get("color", version + 1_000).expect_code(2);
        assert!(refused.stderr.contains("beyond the end") && refused.stdout.is_empty(), "{refused:?}");
        assert_eq!(get("color", version).expect_code(0).stdout_text(), "green");
        get("absent", version).expect_code(1);
    }
}

#[test]
fn a_log_bound_that_is_too_small_is_called_by_its_flag() {
    let dir = tempfile::tempdir().unwrap();
    let listen = support::free_address().to_string();
    let serve =
        ["serve", "--dir", dir.path().to_str().unwrap(), "--listen", &listen, "--max-raft-state", "100"];
    let refused = run(&serve).expect_code(2);
    assert!(refused.stderr.contains("--max-raft-state of 100 bytes"), "{refused:?}");
}
