//! What the process uses: time, CPU, memory, disk traffic and disk space.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};

use crate::Figures;
use crate::pairs::Result;

pub const SHORT_REST: Duration = Duration::from_millis(300);
pub const LONG_REST: Duration = Duration::from_secs(3);

/// The counters at one moment. The bytes are those that reach the disk, not those of system calls.
pub struct Meter {
    at: Instant,
    cpu: Duration,
    read: u64,
    written: u64,
}

impl Meter {
    pub fn now() -> Result<Self> {
        Ok(Self {
            at: Instant::now(),
            cpu: cpu_time(),
            read: proc_field("/proc/self/io", "read_bytes:")?,
            written: proc_field("/proc/self/io", "write_bytes:")?,
        })
    }

    /// What `calls` have used since this moment.
    pub fn figures(&self, calls: u64) -> Result<Figures> {
        let now = Self::now()?;
        let seconds = (now.at - self.at).as_secs_f64();
        Ok(vec![
            ("calls".into(), calls as f64),
            ("seconds".into(), seconds),
            ("rate".into(), calls as f64 / seconds),
            ("cpu_seconds".into(), (now.cpu - self.cpu).as_secs_f64()),
            ("read".into(), (now.read - self.read) as f64),
            ("written".into(), (now.written - self.written) as f64),
        ])
    }
}

/// Waits until background work has ended: for `quiet`, the process has used next to no CPU, and has not waited for the disk.
/// Returns the seconds before that.
pub fn rest(quiet: Duration) -> Result<f64> {
    const STEP: Duration = Duration::from_millis(100);
    const PATIENCE: Duration = Duration::from_secs(600);
    let (begun, mut busy) = (Instant::now(), Instant::now());
    while busy.elapsed() < quiet {
        let before = Meter::now()?;
        std::thread::sleep(STEP);
        let after = Meter::now()?;
        if after.cpu - before.cpu > STEP / 50 || after.read > before.read || waits_for_disk()? {
            busy = after.at;
        }
        if begun.elapsed() > PATIENCE {
            return Err(format!("background work has not ended after {PATIENCE:?}").into());
        }
    }
    Ok((busy - begun).as_secs_f64())
}

fn waits_for_disk() -> Result<bool> {
    let threads = std::fs::read_dir("/proc/self/task")?.flatten();
    let mut states = threads.filter_map(|thread| std::fs::read_to_string(thread.path().join("stat")).ok());
    Ok(states.any(|state| state.contains(") D ")))
}

pub fn cpu_time() -> Duration {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

pub fn peak_resident() -> Result<u64> {
    Ok(proc_field("/proc/self/status", "VmHWM:")? * 1_024)
}

/// The disk space of the files below `dir`, and of the unlinked files that the process holds open.
pub fn disk_space(dir: &Path) -> u64 {
    let open = std::fs::read_dir("/proc/self/fd").into_iter().flatten().flatten();
    let open = open.filter_map(|link| link.path().metadata().ok());
    let mut files: Vec<_> = open.filter(|file| file.is_file() && file.nlink() == 0).collect();
    let mut dirs = vec![dir.to_owned()];
    while let Some(dir) = dirs.pop() {
        // A file may vanish at any step.
        for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
            match entry.metadata() {
                Ok(found) if found.is_dir() => dirs.push(entry.path()),
                found => files.extend(found),
            }
        }
    }
    files.sort_by_key(MetadataExt::ino);
    files.dedup_by_key(|file| file.ino());
    files.iter().map(|file| file.blocks() * 512).sum()
}

fn proc_field(path: &str, name: &str) -> Result<u64> {
    let text = std::fs::read_to_string(path)?;
    let field = text.lines().find_map(|line| line.strip_prefix(name)).ok_or("no such field")?;
    Ok(field.trim_end_matches("kB").trim().parse()?)
}
