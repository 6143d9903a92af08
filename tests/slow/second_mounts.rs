//! One folder that is reached through two FUSE mounts, which `bindfs` makes. Such a mount keeps the lock of a directory to itself.
//! It passes on the locks of files only if it is told to.

#![cfg(target_os = "linux")]

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use raftmap::OpenOptions;
use raftmap::blocking::Map;
use support::{CommandOutput, DEADLINE, raftmap_command};
use tempfile::TempDir;

/// Two mounts of one new folder.
struct Volume {
    mounts: [PathBuf; 2],
    folder: PathBuf,
    _home: TempDir,
}

impl Volume {
    fn mount_twice(bindfs_options: &[&str]) -> Self {
        let home = tempfile::tempdir().unwrap();
        let [folder, first, second] = ["folder", "first", "second"].map(|name| home.path().join(name));
        let volume = Self { mounts: [first, second], folder, _home: home };

        std::fs::create_dir(&volume.folder).unwrap();
        for mount in &volume.mounts {
            std::fs::create_dir(mount).unwrap();
            let mut bindfs = Command::new("bindfs");
            bindfs.arg("--no-allow-other").args(bindfs_options).arg(&volume.folder).arg(mount);
            assert!(bindfs.status().expect("bindfs is installed").success());
        }
        volume
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        for mount in &self.mounts {
            let _may_not_be_mounted = Command::new("fusermount3").args(["-u", "-z"]).arg(mount).status();
        }
    }
}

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
fn a_mount_that_keeps_its_locks_is_refused_unless_it_is_promised_to_be_the_only_one() {
    let volume = Volume::mount_twice(&[]);
    let mount = &volume.mounts[0];
    Map::open(&volume.folder).unwrap().close().unwrap();

    for options in [OpenOptions::new(), OpenOptions::new().shared()] {
        let refusal = refusal(mount, options);
        assert!(
            refusal.contains("keeps file locks to itself") && refusal.contains("RAFTMAP_SINGLE_MOUNT=1"),
            "{refusal}"
        );
    }
    let put = || {
        let mut put = raftmap_command(&["put", "key", "after", "--dir"]);
        put.arg(mount);
        put
    };
    CommandOutput::run(&mut put()).expect_code(5);
    CommandOutput::run(put().env("RAFTMAP_SINGLE_MOUNT", "1")).expect_code(0);

    let reader = Map::open_with(mount, OpenOptions::new().read_only()).unwrap();
    assert_eq!(reader.get("key").unwrap().unwrap().value, "after");
}
