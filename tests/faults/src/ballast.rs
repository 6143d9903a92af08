//! Another program that takes all free space of a disk, and keeps taking what becomes free.

use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;

use crate::error::{Result, ScriptError, SetupContext};
use crate::tools;

const REFILL_INTERVAL: Duration = Duration::from_millis(100);
/// The free bytes that a disk may still show when it refuses a write. btrfs and xfs keep some for their own use.
const FULL_DISK_FREE_BYTES_MAX: u64 = 1 << 20;
/// The part of the free bytes that is written. The rest is only allocated, which is quick and does not slow other disks.
const WRITTEN_BYTES: u64 = 2 << 20;

/// The files that fill one disk. They stop growing when this is dropped.
pub(crate) struct Ballast {
    paths: [PathBuf; 2],
    stop: Sender<()>,
    refilling: JoinHandle<()>,
}

impl Ballast {
    /// Fills the disk that is mounted at `disk`. Fails unless it then refuses a write, and shows next to no free bytes.
    pub(crate) fn fill(disk: &Path) -> Result<Self> {
        let (allocated, written) = (disk.join("ballast-allocated"), disk.join("ballast-written"));
        let mut file = File::create(&written).or_broken("making the ballast")?;
        File::create(&allocated).or_broken("making the ballast")?;

        // The file system needs some of the free bytes to record an allocation, so each takes only half of them.
        loop {
            let length = free_bytes(disk)?.saturating_sub(WRITTEN_BYTES) / 2;
            let end = fs::metadata(&allocated).or_broken("measuring the ballast")?.len();
            let arguments = [&format!("-o{end}"), &format!("-l{length}"), &allocated.display().to_string()];
            if length < WRITTEN_BYTES || tools::run("fallocate", &arguments.map(String::as_str)).is_err() {
                break;
            }
        }
        write_until_full(&mut file).or_broken("filling the disk")?;

        // A member may free a file at any moment.
        let mut free = free_bytes(disk)?;
        for _ in 0..20 {
            if free <= FULL_DISK_FREE_BYTES_MAX {
                return Ok(Self::keep_filling(file, [allocated, written]));
            }
            std::thread::sleep(REFILL_INTERVAL);
            write_until_full(&mut file).or_broken("filling the disk")?;
            free = free_bytes(disk)?;
        }
        Err(ScriptError::SetupFailed(format!("the disk refuses writes, but shows {free} free bytes")))
    }

    fn keep_filling(mut file: File, paths: [PathBuf; 2]) -> Self {
        let (stop, stopped) = channel();
        let refilling = std::thread::spawn(move || {
            while stopped.recv_timeout(REFILL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let _tried_again = write_until_full(&mut file);
            }
        });
        Self { paths, stop, refilling }
    }

    /// Gives the space back.
    pub(crate) fn remove(self) -> Result<()> {
        drop(self.stop);
        self.refilling.join().map_err(|_| "its thread has panicked").or_broken("removing the ballast")?;
        for path in &self.paths {
            // On a full btrfs even an unlink needs space, so the file is truncated first.
            File::create(path).and_then(|_| fs::remove_file(path)).or_broken("removing the ballast")?;
        }
        Ok(())
    }
}

/// Appends to `file` until not even a block fits on the disk.
fn write_until_full(file: &mut File) -> std::io::Result<()> {
    for length in [256 << 10, 4 << 10] {
        // The disk may compress.
        let piece = Vec::from_iter((0..length / 8).flat_map(scrambled));
        let refusal = loop {
            if let Err(error) = file.write_all(&piece).and_then(|()| file.sync_data()) {
                break error;
            }
        };
        if refusal.kind() != ErrorKind::StorageFull {
            return Err(refusal);
        }
    }
    Ok(())
}

fn scrambled(number: u64) -> [u8; 8] {
    use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
    BuildHasherDefault::<DefaultHasher>::new().hash_one(number).to_le_bytes()
}

fn free_bytes(disk: &Path) -> Result<u64> {
    let table = tools::output_of("df", &["--block-size=1", "--output=avail", &disk.display().to_string()])?;
    table.lines().next_back().unwrap_or_default().trim().parse().or_broken("reading the free space")
}
