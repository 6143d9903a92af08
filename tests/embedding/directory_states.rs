//! Every way into a directory gives the same account of what it holds.

use std::fs;
use std::path::Path;
use std::time::Duration;

use raftmap::blocking::Map;
use raftmap::restore::{self, AcceptLostWrites};
use raftmap::{OpenOptions, chain};
use support::{DEADLINE, Program, assert_stays_pending};

use crate::shared_maps::{open, shared};

/// Every open that creates no map, and every command on a private map, refuses `dir` with these words.
#[track_caller]
fn assert_all_say(dir: &Path, words: &str, more_commands: &[&str]) {
    let at_once = || OpenOptions::new().lock_timeout(Duration::ZERO);
    for options in [at_once().read_only(), at_once().guest(), at_once().shared().read_only()] {
        let refused = chain(&Map::open_with(dir, options.clone()).unwrap_err());
        assert!(refused.contains(words), "{options:?}: {refused}");
    }

    for command in ["get a --dir", "put a b --dir", "status --dir", "export --dir", "watch a --dir"]
        .iter()
        .chain(more_commands)
    {
        let ended = Program::current().run(&Vec::from_iter(command.split(' ').chain(dir.to_str())));
        assert!(ended.code != Some(0) && ended.stderr.contains(words), "{command}: {}", ended.stderr);
    }
}

#[test]
fn an_older_copy_that_was_put_back_among_newer_files_is_refused() {
    let home = tempfile::tempdir().unwrap();
    let [dir, saved] = ["map", "saved"].map(|name| home.path().join(name));
    let map = Map::open(&dir).unwrap();
    map.put("schema", "old").unwrap();
    map.close().unwrap();
    support::copy_dir(&dir, &saved);

    let map = Map::open_with(&dir, OpenOptions::new().max_raft_state(1 << 20)).unwrap();
    for _ in 0..40 {
        map.put("schema", vec![7; 100_000]).unwrap();
    }
    map.close().unwrap();

    let names = Vec::from_iter(fs::read_dir(&saved).unwrap().map(|file| file.unwrap().file_name()));
    let old_segments = Vec::from_iter(names.iter().filter(|name| name.to_string_lossy().starts_with("seg-")));
    assert!(old_segments.iter().all(|name| !dir.join(name).exists()), "the log has not moved on");
    for name in &names {
        fs::copy(saved.join(name), dir.join(name)).unwrap();
    }
    for options in [OpenOptions::new(), shared(), OpenOptions::new().read_only()] {
        let refused = chain(&Map::open_with(&dir, options).unwrap_err());
        assert!(refused.contains("the files are from different moments"), "{refused}");
    }

    for name in old_segments {
        fs::remove_file(dir.join(name)).unwrap();
    }
    assert_eq!(Map::open(&dir).unwrap().get("schema").unwrap().unwrap().value.len(), 100_000);
}

#[test]
fn an_unfinished_restore_is_named_at_each_of_its_stages() {
    let home = tempfile::tempdir().unwrap();
    let [backup, marked, without_map] =
        ["backup", "marked", "without-map"].map(|name| home.path().join(name));
    Map::temporary().unwrap().backup(&backup).unwrap();
    // Without a clock, each restore gives its snapshot the same name.
    let restore_into = |dir: &Path| {
        let found = restore::read_sources_on(raftmap::storage::os::OsFs, std::slice::from_ref(&backup));
        found.unwrap().restore_alone(dir, AcceptLostWrites)
    };

    fs::create_dir(&marked).unwrap();
    fs::write(marked.join("RAFTMAP-RESTORING"), "").unwrap();

    // A folder with the snapshot's name makes the restore fail when it writes the map.
    restore_into(&without_map).unwrap();
    let mut files = fs::read_dir(&without_map).unwrap().map(|file| file.unwrap().path());
    let snapshot = files.find(|file| file.extension() == Some("snap".as_ref())).unwrap();
    fs::remove_dir_all(&without_map).unwrap();
    fs::create_dir_all(&snapshot).unwrap();
    restore_into(&without_map).unwrap_err();
    fs::remove_dir(&snapshot).unwrap();
    assert!(without_map.join("RAFTMAP-RESTORED").exists());

    for dir in [marked, without_map] {
        let on_files =
            ["log verify --dir", "log dump --dir", "export --from", "export --skip-damaged --from"];
        assert_all_say(&dir, "a restore into it has not finished", &on_files);
        restore_into(&dir).unwrap();
        assert_eq!(open(&dir).len().unwrap(), 0);
    }
}

#[test]
fn a_path_without_a_map_is_called_what_it_is() {
    let home = tempfile::tempdir().unwrap();
    let [backup, dir, repaired] = ["backup", "map", "repaired"].map(|name| home.path().join(name));
    Map::open(&dir).unwrap().backup(&backup).unwrap();
    assert_all_say(&backup, "it is a backup", &["log verify --dir"]);
    assert_all_say(home.path(), "it is the parent of data directories (map)", &["log verify --dir"]);

    fs::create_dir(&repaired).unwrap();
    fs::rename(&dir, repaired.join("damaged")).unwrap();
    assert_all_say(&repaired, "a repair has moved its files", &[]);
}

#[test]
fn a_guest_whose_directory_was_replaced_is_told_so_and_who_hosts_the_new_one() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("map");
    let host = open(&dir);
    let guest = Map::open_with(&dir, OpenOptions::new().guest().lock_timeout(Duration::ZERO)).unwrap();
    fs::rename(&dir, home.path().join("old")).unwrap();
    let _new_host = open(&dir);
    host.close().unwrap();

    let refused = guest.get("key").unwrap_err().to_string();
    let words = format!("moved or replaced while it was open, and process {} hosts", std::process::id());
    assert!(refused.contains(&words), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_open_that_waits_for_a_host_joins_that_of_the_directory_which_takes_the_path() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("map");
    fs::create_dir(&dir).unwrap();
    let mut guest = std::pin::pin!(raftmap::Node::open_with(&dir, shared().guest()));
    assert_stays_pending(Duration::from_millis(200), &mut guest).await;

    fs::rename(&dir, home.path().join("old")).unwrap();
    let host = raftmap::Node::open_with(&dir, shared()).await.unwrap();
    host.put("key", "new").await.unwrap();
    assert_eq!(guest.await.unwrap().with_deadline(DEADLINE).len().await.unwrap(), 1);
}
