//! `restore` and `export` on a private map's backup and on its damaged directory.

use std::fs;
use std::process::Stdio;

use raftmap::blocking::Map;
use support::{CommandOutput, RottingMap, free_address, raftmap_command};

#[test]
fn a_private_map_is_restored_without_an_id_and_its_uncertain_keys_are_named() {
    let map = RottingMap::create();
    let run = |args: &str| {
        CommandOutput::run(raftmap_command(&Vec::from_iter(args.split(' '))).current_dir(&map.home))
    };
    let value_in = |dir: &str, key: &str| Map::open(map.home.path().join(dir)).unwrap().get(key).unwrap();

    // The backup alone undoes a delete.
    run("restore --from backup --dir undone").expect_code(2);
    run("restore --from backup --dir undone --id 1 --accept-lost-writes").expect_code(2);
    assert!(!map.home.path().join("undone").exists());
    run("restore --from backup --dir undone --accept-lost-writes").expect_code(0);
    assert!(value_in("undone", "key/0002").is_some());

    // The first block of the last table has a newer value of this key.
    let newest = map.files("table-").pop().unwrap();
    RottingMap::flip(&newest, 20, 1);
    let dry = run("restore --from map --dir saved --json").expect_code(2);
    let losses = dry.json()["losses"].as_array().unwrap().clone();
    assert!(
        losses.iter().any(|loss| loss["key"] == "key/0082") && losses[0]["from"].is_string(),
        "{losses:?}"
    );
    let done = run("restore --from map --dir saved --accept-lost-writes").expect_code(0);
    let report = run("restore --from map --dir other").expect_code(2);
    assert!(report.stdout_text().contains("to be restored: what is left up to"), "{report:?}");
    assert!(done.stderr.contains("the key \"key/0082\" may be outdated"), "{done:?}");
    assert!(value_in("saved", "key/0082").is_some() && value_in("saved", "new").is_some());

    assert!(run("export --from map").expect_code(1).stderr.contains("--skip-damaged"));
    let rest = run("export --from map --skip-damaged").expect_code(1);
    let lines = rest.stdout_text().lines().count();
    assert!(!rest.stdout_text().contains("key/0082") && lines + 20 > map.pairs.len(), "{lines}");

    // A hole that the backup fills leaves the export complete.
    RottingMap::flip(&newest, 20, 1);
    RottingMap::flip(&map.files("table-")[0], 20, 1);
    assert_eq!(
        run("export --from map backup").expect_code(0).stdout_text().lines().count(),
        map.pairs.len() + 1
    );
}

#[test]
fn a_damaged_single_node_does_not_blame_other_members() {
    let map = RottingMap::create();
    // The end of its standard input would stop a node, perhaps before it has found the damage.
    let run = |args: String| {
        let mut command = raftmap_command(&Vec::from_iter(args.split_whitespace()));
        CommandOutput::run(command.current_dir(&map.home).stdin(Stdio::piped()))
    };
    let address = free_address();
    let node = format!("--dir node --id 1 --listen {address}");
    run(format!("restore --from backup {node} --accept-lost-writes")).expect_code(0);
    let mut files = fs::read_dir(map.home.path().join("node")).unwrap().map(|file| file.unwrap().path());
    let snapshot = files.find(|path| path.extension().is_some_and(|extension| extension == "snap")).unwrap();
    fs::write(snapshot, "overwritten").unwrap();

    for join in [String::new(), format!("--join {address}")] {
        let log = run(format!("serve {node} {join}")).expect_code(5).stderr;
        assert!(log.contains("knows no other member") && !log.contains("no leader"), "{join}: {log}");
    }
}
