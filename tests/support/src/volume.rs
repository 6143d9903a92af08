//! One folder that is reached through two FUSE mounts, which `bindfs` makes. A test that uses this belongs in a module
//! `second_mounts`, which `.ci/full` leaves out by name where there is no FUSE.

use std::path::PathBuf;
use std::process::Command;

use tempfile::TempDir;

/// Two mounts of one new folder.
pub struct Volume {
    pub mounts: [PathBuf; 2],
    pub folder: PathBuf,
    _home: TempDir,
}

impl Volume {
    pub fn mount_twice(bindfs_options: &[&str]) -> Self {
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
