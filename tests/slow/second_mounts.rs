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
fn an_idle_map_on_the_local_disk_keeps_every_open_on_another_mount_out_until_it_is_closed() {
    let kinds = [OpenOptions::new(), OpenOptions::new().shared()];
    for first in &kinds {
        let volume = Volume::mount_twice(&[]);
        let there = &volume.mounts[0];
        Map::open(&volume.folder).unwrap().close().unwrap();
        let idle = Map::open_with(&volume.folder, first.clone()).unwrap();

        for options in kinds.iter().cloned().chain([OpenOptions::new().read_only()]) {
            let refusal = refusal(there, options);
            assert!(refusal.contains("is in use") && refusal.contains("close it there"), "{refusal}");
        }
        let get = CommandOutput::run(raftmap_command(&["get", "key", "--timeout", "1s", "--dir"]).arg(there));
        assert!(get.code != Some(0) && get.stderr.contains("close it there"), "{get:?}");

        idle.put("key", "value").unwrap();
        idle.close().unwrap();
        assert_eq!(Map::open(there).unwrap().len().unwrap(), 1);
    }
}

#[test]
fn a_member_that_has_written_nothing_since_its_start_keeps_another_mount_out() {
    let volume = Volume::mount_twice(&[]);
    let config = raftmap::NodeConfig::new(1, &volume.folder, free_address());
    Map::start(config.clone()).unwrap().close().unwrap();

    let _awaits_init = Map::start(config).unwrap();
    let refusal = refusal(&volume.mounts[0], OpenOptions::new());
    assert!(refusal.contains("is in use"), "{refusal}");
}

#[test]
fn after_a_crash_on_the_local_disk_each_remedy_lets_another_mount_in() {
    for is_promised in [false, true] {
        let volume = Volume::mount_twice(&[]);
        let there = &volume.mounts[0];
        let map = Map::open(&volume.folder).unwrap();
        map.put("key", "value").unwrap();
        map.crash();
        assert!(refusal(there, OpenOptions::new()).contains("RAFTMAP_SINGLE_MOUNT=1"));

        if is_promised {
            let mut put = raftmap_command(&["put", "key", "value", "--dir"]);
            CommandOutput::run(put.arg(there).env("RAFTMAP_SINGLE_MOUNT", "1")).expect_code(0);
        } else {
            Map::open(&volume.folder).unwrap().close().unwrap();
        }
        assert_eq!(Map::open(there).unwrap().len().unwrap(), 1);
    }
}

#[test]
fn a_read_only_open_gives_no_old_value_after_a_write_on_another_mount() {
    for (reading, writing) in [(0, 1), (1, 0), (1, 2)] {
        let volume = Volume::mount_twice(&[]);
        let paths = [&volume.folder, &volume.mounts[0], &volume.mounts[1]];
        let put = |path, value| {
            let map = Map::open(path).unwrap();
            map.put("key", value).unwrap();
            map.close().unwrap();
        };

        put(paths[0], "old");
        let reader = Map::open_with(paths[reading], OpenOptions::new().read_only()).unwrap();
        assert_eq!(reader.get("key").unwrap().unwrap().value, "old");
        put(paths[writing], "new");
        let failure = raftmap::chain(&reader.get("key").unwrap_err());
        assert!(failure.contains("another mount"), "{failure}");
    }
}

/// Returns a guest on the local disk, whose host has closed the map, and a lock that the guest holds.
fn guest_without_host(volume: &Volume) -> (Map, raftmap::blocking::Lock) {
    let host = Map::open_with(&volume.folder, OpenOptions::new().shared()).unwrap();
    let guest = Map::open_with(&volume.folder, OpenOptions::new().guest()).unwrap();
    let lock = guest.lease(LONG_TTL).unwrap().lock("job").unwrap();
    host.close().unwrap();
    (guest, lock)
}

#[test]
fn no_later_open_ends_the_lock_of_a_guest_whose_map_has_gone_to_another_mount() {
    let kinds = [OpenOptions::new(), OpenOptions::new().shared()];
    for first in kinds.iter().map(Some).chain([None]) {
        let volume = Volume::mount_twice(&[]);
        let (_guest, lock) = guest_without_host(&volume);

        let reader = Map::open_with(&volume.mounts[0], OpenOptions::new().read_only()).unwrap();
        assert!(reader.holder("job").unwrap().is_some(), "a reader must see the lock");
        reader.close().unwrap();

        if let Some(first) = first {
            Map::open_with(&volume.mounts[0], first.clone()).unwrap().crash();
        } else {
            let config = raftmap::NodeConfig::new(1, &volume.mounts[0], free_address());
            let served = Map::start(config).unwrap().with_deadline(DEADLINE);
            served.put("key", "value").unwrap();
            served.close().unwrap();
        }
        for mount in &volume.mounts {
            for options in &kinds {
                assert!(!gets_lock(mount, options.clone()));
            }
        }

        let _host_for_the_release = Map::open_with(&volume.folder, OpenOptions::new().shared()).unwrap();
        drop(lock);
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

    // Only a paused host is replaced. A token that appears while the host is idle has the same effect.
    let record = volume.folder.join("RAFTMAP-OWNER");
    let challenge = record.join("token-1-00000000000000ab-challenge");
    support::eventually_blocking("the host to leave a challenge unanswered", || {
        std::fs::create_dir_all(&record).and_then(|()| std::fs::write(&challenge, ""))?;
        support::pause_blocking(Duration::from_secs(3));
        std::fs::rename(&challenge, record.join("token-1-00000000000000ab-0000000000000007-free"))
    });
    CommandOutput::run(raftmap_command(&["put", "key", "value", "--dir"]).arg(&volume.mounts[0]))
        .expect_code(0);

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
