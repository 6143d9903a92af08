//! One folder that is reached through two FUSE mounts, which `bindfs` makes. Such a mount keeps the lock of a directory to itself.
//! It passes on the locks of files only if it is told to.

#![cfg(target_os = "linux")]

use std::path::Path;
use std::time::Duration;

use raftmap::OpenOptions;
use raftmap::blocking::Map;
use support::{CommandOutput, DEADLINE, Volume, free_address, raftmap_command};

const PASSES_LOCKS_ON: [&str; 2] = ["--multithreaded", "--enable-lock-forwarding"];

fn refusal(dir: &Path, options: OpenOptions) -> String {
    raftmap::chain(&Map::open_with(dir, options.lock_timeout(Duration::ZERO)).unwrap_err())
}

#[test]
fn a_second_mount_gives_no_second_writer_and_takes_over_once_the_first_is_done() {
    let volume = Volume::mount_twice(&PASSES_LOCKS_ON);
    let shared = || OpenOptions::new().shared().lock_timeout(DEADLINE);

    let mut sum = 0;
    for round in 0..6 {
        let (here, there) = (&volume.mounts[round % 2], &volume.mounts[1 - round % 2]);
        let [host, guest] = [(); 2].map(|()| Map::open_with(here, shared()).unwrap());
        for other_path in [there, &volume.folder] {
            assert!(refusal(other_path, shared()).contains("through another path"));
            assert!(refusal(other_path, OpenOptions::new()).contains("is in use"));
        }

        sum += 1;
        assert_eq!(guest.add("sum", 1).unwrap(), sum);
        guest.close().unwrap();
        if round % 3 == 0 { host.crash() } else { host.close().unwrap() }
    }
}

#[test]
fn a_mount_that_keeps_its_locks_has_one_writer_at_a_time() {
    let volume = Volume::mount_twice(&[]);
    let kinds = [OpenOptions::new(), OpenOptions::new().shared()];

    for (round, options) in kinds.iter().enumerate() {
        let map = Map::open_with(&volume.mounts[round], options.clone()).unwrap();
        for other_path in [&volume.mounts[1 - round], &volume.folder] {
            for options in kinds.iter().cloned().chain([OpenOptions::new().read_only()]) {
                let refusal = refusal(other_path, options);
                assert!(refusal.contains("is in use"), "{refusal}");
            }
        }
        assert_eq!(map.add("sum", 1).unwrap(), round as i64 + 1);
        map.close().unwrap();
    }
}

#[test]
fn an_idle_node_on_the_local_disk_keeps_a_writer_on_another_mount_out() {
    let volume = Volume::mount_twice(&[]);
    let config = raftmap::NodeConfig::new(1, &volume.folder, free_address());
    let local = Map::start(config).unwrap().with_deadline(DEADLINE);
    local.put("key", "value").unwrap();

    let refusal = refusal(&volume.mounts[0], OpenOptions::new());
    assert!(refusal.contains("is in use"), "{refusal}");
    local.put("key", "later").unwrap();
}

#[test]
fn neither_a_local_disk_nor_a_mount_that_is_promised_to_be_the_only_one_gets_a_token() {
    let volume = Volume::mount_twice(&[]);
    Map::open(&volume.folder).unwrap().close().unwrap();

    for (promise, has_token) in [("1", false), ("", true)] {
        let mut put = raftmap_command(&["put", "key", "value", "--dir"]);
        CommandOutput::run(put.arg(&volume.mounts[0]).env("RAFTMAP_SINGLE_MOUNT", promise)).expect_code(0);
        assert_eq!(volume.folder.join("RAFTMAP-OWNER").exists(), has_token);
    }

    let token = volume.folder.join("RAFTMAP-OWNER").read_dir().unwrap().next().unwrap().unwrap().file_name();
    assert!(token.to_str().unwrap().ends_with("free"), "the command has kept {token:?}");
}
