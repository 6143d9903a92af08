//! One folder that is reached through two FUSE mounts, which `bindfs` makes. Such a mount keeps the lock of a directory to itself.
//! It passes on the locks of files only if it is told to.

#![cfg(target_os = "linux")]

use std::path::Path;
use std::time::Duration;

use raftmap::OpenOptions;
use raftmap::blocking::Map;
use support::{CommandOutput, DEADLINE, Volume, free_address, raftmap_command};

const PASSES_LOCKS_ON: [&str; 2] = ["--multithreaded", "--enable-lock-forwarding"];
/// Outlasts a test, so that the holder of a lock writes no renewal.
const LONG_TTL: Duration = Duration::from_secs(3_600);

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
    let local = Map::start(raftmap::NodeOptions::of(config).standalone()).unwrap().with_deadline(DEADLINE);
    local.put("key", "value").unwrap();

    let refusal = refusal(&volume.mounts[0], OpenOptions::new());
    assert!(refusal.contains("is in use"), "{refusal}");
    local.put("key", "later").unwrap();
}

#[test]
fn a_busy_map_on_the_local_disk_keeps_out_writers_that_come_together() {
    let volume = Volume::mount_twice(&[]);
    let local = Map::open(&volume.folder).unwrap();

    std::thread::scope(|scope| {
        let insist = |mount| {
            for _ in 0..50 {
                let refusal = refusal(mount, OpenOptions::new());
                assert!(refusal.contains("is in use"), "{refusal}");
            }
        };
        let newcomers = volume.mounts.each_ref().map(|mount| scope.spawn(move || insist(mount)));
        while !newcomers.iter().all(|newcomer| newcomer.is_finished()) {
            local.add("sum", 1).unwrap();
        }
    });
    local.add("sum", 1).unwrap();
}

/// Returns whether an open of `dir` gets the lock `job`.
fn gets_lock(dir: &Path, options: OpenOptions) -> bool {
    let map = Map::open_with(dir, options).unwrap();
    let is_free = map.lease(LONG_TTL).unwrap().try_lock("job").unwrap().is_some();
    map.close().unwrap();
    is_free
}

#[test]
fn no_later_open_ends_the_lock_of_a_process_that_was_replaced_while_it_was_idle() {
    // Any other map with a TTL keeps writing the time into its log, and so is not idle.
    let kinds = [OpenOptions::new(), OpenOptions::new().shared()].map(OpenOptions::wall_clock_ttls);
    for first in &kinds {
        let volume = Volume::mount_twice(&[]);
        let idle = Map::open_with(&volume.folder, first.clone()).unwrap();
        let _lock = idle.lease(LONG_TTL).unwrap().lock("job").unwrap();

        let reader = Map::open_with(&volume.mounts[0], OpenOptions::new().read_only()).unwrap();
        assert_eq!(reader.len().unwrap(), 1, "a reader must see the lock");
        reader.close().unwrap();

        Map::open_with(&volume.mounts[0], first.clone()).unwrap().crash();
        for mount in &volume.mounts {
            for options in &kinds {
                assert!(!gets_lock(mount, options.clone()));
            }
        }
    }
}

#[test]
fn a_command_between_two_hosts_leaves_a_guests_lock_to_no_other_mount() {
    let volume = Volume::mount_twice(&[]);
    let [here, there] = &volume.mounts;
    let host = Map::open_with(here, OpenOptions::new().shared()).unwrap();
    let guest = Map::open_with(here, OpenOptions::new().guest()).unwrap();
    let lock = guest.lease(LONG_TTL).unwrap().lock("job").unwrap();
    host.close().unwrap();

    CommandOutput::run(raftmap_command(&["put", "key", "value", "--dir"]).arg(here)).expect_code(0);
    assert!(!gets_lock(there, OpenOptions::new().shared()));
    assert!(lock.is_held());

    let _host_for_the_release = Map::open_with(here, OpenOptions::new().shared()).unwrap();
    drop(lock);
}

#[test]
fn the_processes_of_a_mount_that_has_lost_the_map_are_told_why() {
    let volume = Volume::mount_twice(&[]);
    let shared = || OpenOptions::new().shared();
    let host = Map::open_with(&volume.folder, shared()).unwrap();
    let guest = Map::open_with(&volume.folder, shared().lock_timeout(LONG_TTL)).unwrap();

    // The host keeps the command out until it is idle.
    support::eventually_blocking("the command to replace the host", || {
        let put =
            CommandOutput::run(raftmap_command(&["put", "key", "value", "--dir"]).arg(&volume.mounts[0]));
        if put.code == Some(0) { Ok(()) } else { Err(put) }
    });

    // The command has ended, and is not the process that keeps a further open out.
    let refusal = refusal(&volume.folder, shared());
    assert!(refusal.contains("another process"), "{refusal}");

    let elsewhere = Map::open(&volume.mounts[0]).unwrap();
    host.put("key", "refused").unwrap_err();
    support::eventually_blocking("a call to name the other mount", || {
        let late = guest.with_deadline(Duration::from_millis(100)).len();
        late.is_err_and(|error| raftmap::chain(&error).contains("on another mount"))
    });

    elsewhere.close().unwrap();
    assert_eq!(guest.with_deadline(DEADLINE).len().unwrap(), 1);
}

#[test]
fn the_lock_of_a_process_that_has_ended_on_the_same_mount_is_free_at_once() {
    let volume = Volume::mount_twice(&[]);
    Map::open(&volume.mounts[1]).unwrap().close().unwrap();

    let map = Map::open(&volume.mounts[0]).unwrap();
    let _lock = map.lease(LONG_TTL).unwrap().lock("job").unwrap();
    map.crash();
    assert!(gets_lock(&volume.mounts[0], OpenOptions::new()));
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
