//! The data of every release is read whole by the ways that change no file: a read-only open of a private map, and an export of a
//! member's directory.

use std::collections::BTreeMap;
use std::path::Path;

use raftmap::OpenOptions;
use serde_json::Value as Json;
use support::{read_data_files, run};

use super::checks::{field_bytes, open_private_map};
use super::fixtures::contents::{Contents, Value, escape_bytes};
use super::fixtures::v0_2::EXPIRING_PREFIX;
use super::fixtures::v0_4::{CLAIMED, IN_MEMORY, IN_TABLES, PRIVATE_IN_MEMORY, PRIVATE_IN_TABLES};
use super::fixtures::v0_5::{GUESTS_LOCK, SHARED_CLOSED, SHARED_KILLED};
use super::fixtures::v0_9::{ENTRIES, RESTORED_PRIVATE, RESTORED_SERVED, RESTORED_UNSTARTED};
use super::fixtures::{self, contents_of, v0_1, v0_2, v0_3, v0_9};
use super::operate::{read_all_pairs, read_ttls};

/// The releases whose fixtures have the two clusters of 0.4.0.
const SINCE_0_4: [&str; 6] = ["v0_4", "v0_5", "v0_6", "v0_7", "v0_8", "v0_9"];

#[test]
fn a_read_only_open_of_each_released_private_map_serves_everything_and_changes_no_file() {
    for release in [v0_3::RELEASE].into_iter().chain(SINCE_0_4) {
        let folder = fixtures::unpack(release);
        let names: &[&str] = match release {
            "v0_3" => &[v0_3::PRIVATE_MAP_DIR],
            "v0_4" => &[PRIVATE_IN_MEMORY, PRIVATE_IN_TABLES],
            "v0_5" | "v0_6" | "v0_7" => &[SHARED_KILLED, SHARED_CLOSED],
            _ => &[SHARED_KILLED, SHARED_CLOSED, PRIVATE_IN_TABLES],
        };
        for name in names {
            let mut written = contents_of(release, name);
            if (release, *name) == ("v0_4", PRIVATE_IN_MEMORY) {
                // This map follows the clock, and the key had 2,000 hours left.
                written.ttls.insert("ttl/tail".into(), 0);
            }
            check_open(&folder.path().join(name), &written);
        }
        if release == v0_9::RELEASE {
            check_open(&folder.path().join(RESTORED_PRIVATE), &contents_of(release, SHARED_KILLED));
        }
    }
}

#[test]
fn an_export_of_a_member_of_each_release_has_everything_and_changes_no_file() {
    let mut releases = vec![
        (v0_1::RELEASE, v0_1::KINDS.to_vec()),
        (v0_2::RELEASE, vec![v0_2::MEMBERS]),
        (v0_3::RELEASE, vec![v0_3::MEMBERS]),
        (v0_9::RELEASE, vec![ENTRIES, RESTORED_SERVED, RESTORED_UNSTARTED]),
    ];
    releases.extend(SINCE_0_4.map(|release| (release, vec![IN_MEMORY, IN_TABLES])));

    for (release, kinds) in releases {
        let folder = fixtures::unpack(release);
        for kind in kinds {
            let name = if kind.name == RESTORED_UNSTARTED.name { IN_MEMORY.name } else { kind.name };
            check_export(&kind.cluster(folder.path()).node_dir(1), &contents_of(release, name));
        }
    }
}

fn check_open(dir: &Path, written: &Contents) {
    let before = read_data_files(dir);
    let map = open_private_map(dir, OpenOptions::new().read_only());
    let pairs = map.block_on(read_all_pairs(map.clerk()));
    let ttls = map.block_on(read_ttls(map.clerk()));
    map.close().unwrap();

    assert_has_lasting_pairs(dir, &Contents { pairs, ttls, ..Contents::default() }, written);
    assert!(read_data_files(dir) == before, "{dir:?}");
}

fn check_export(dir: &Path, written: &Contents) {
    let before = read_data_files(dir);
    let export = run(&["export", "--from", dir.to_str().unwrap()]).expect_code(0).stdout;

    let mut found = Contents::default();
    for line in serde_json::Deserializer::from_slice(&export).into_iter::<Json>().map(Result::unwrap) {
        let Some(key) = field_bytes(&line, "key").filter(|key| !raftmap::is_internal(key)) else { continue };
        let value = Value::new(line["version"].as_u64().unwrap(), &field_bytes(&line, "value").unwrap());
        found.pairs.insert(escape_bytes(&key), value);
        found.ttls.extend(line["for_ms"].as_u64().map(|left| (escape_bytes(&key), left)));
    }

    assert_has_lasting_pairs(dir, &found, written);
    assert!(read_data_files(dir) == before, "{dir:?}");
}

/// A reader may or may not see the keys that a writer would remove: those that expire soon, and those of a dead process.
#[track_caller]
fn assert_has_lasting_pairs(dir: &Path, found: &Contents, written: &Contents) {
    let lasts = |key: &String| {
        let is_short = key.starts_with(EXPIRING_PREFIX) || written.ttls.get(key) == Some(&0);
        !is_short && key != CLAIMED && !key.starts_with(GUESTS_LOCK)
    };
    let lasting = |contents: &Contents| {
        let pairs = contents.pairs.iter().filter(|(key, _)| lasts(key));
        BTreeMap::from_iter(
            pairs.map(|(key, value)| (key.clone(), (value.clone(), contents.ttls.contains_key(key)))),
        )
    };
    assert_eq!(lasting(found), lasting(written), "{dir:?}");
}
