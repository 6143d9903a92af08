//! Who has a data directory open, as far as its [locks](super::lock) tell. The answer may be out of date at once, so it serves for
//! messages and for reading, and never lets a process write.

use std::path::Path;

use super::base::BaseDir;
use super::file_lock::{LockMode, is_blocked};
use super::lock::read_holder_pid;
use crate::fs::LOCK;
use crate::names::HOST_LOCK_FILE;

/// The processes that have a data directory open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Occupant {
    /// The host of a shared map, and perhaps its guests.
    Host,
    /// A host that reaches the same files through another directory: by hard links, or by another mount of the volume.
    HostByOtherPath,
    /// A private map that is not shared, a member of a cluster, or a restore.
    UnsharedWriter,
    /// Read-only opens. Guests of a shared map may be waiting for them to close.
    Readers,
    /// Guests that may write, and have no host.
    Guests,
    /// No process, or only guests that may not write.
    Nobody,
}

impl Occupant {
    /// Looks at the locks of `dir`.
    pub(super) fn of(base: &BaseDir, dir: &Path) -> Self {
        let is_held = |path: &Path| is_blocked(base, path, LockMode::Exclusive);
        let is_held_exclusively = |path: &Path| is_blocked(base, path, LockMode::Shared);
        let lock_file = &dir.join(LOCK);

        if is_host_file_locked(base, dir) {
            return if is_held_exclusively(dir) { Self::Host } else { Self::HostByOtherPath };
        }
        if is_held_exclusively(lock_file) {
            return Self::UnsharedWriter;
        }
        // That is how a host of 0.5.0 holds the directory.
        if is_held_exclusively(dir) {
            return Self::Host;
        }

        match is_held(lock_file) {
            true if is_held(dir) => Self::Readers,
            true => Self::Guests,
            false => Self::Nobody,
        }
    }

    /// Whether one of these processes may change the files.
    pub(super) fn writes(self) -> bool {
        matches!(self, Self::Host | Self::HostByOtherPath | Self::UnsharedWriter)
    }
}

/// Whether the files of `dir` have a host, by this path or by another. A host of 0.5.0 does not show here.
pub(super) fn is_host_file_locked(base: &BaseDir, dir: &Path) -> bool {
    is_blocked(base, &dir.join(HOST_LOCK_FILE), LockMode::Shared)
}

/// The id of the process that writes to `dir`, unless it would mislead: readers and guests do not record theirs, and this
/// process's own id stands for a process in another PID namespace.
pub(super) fn writer_pid(base: &BaseDir, dir: &Path) -> Option<u32> {
    let recorded = read_holder_pid(base, &dir.join(LOCK)).filter(|pid| *pid != std::process::id());
    recorded.filter(|_| Occupant::of(base, dir).writes())
}

/// Whether the latest writer of `dir` was a host that took `RAFTMAP-HOST`. Only such a host records its id in both lock files.
pub(super) fn has_latest_writer_taken_host_file(base: &BaseDir, dir: &Path) -> bool {
    let recorded = |name| read_holder_pid(base, &dir.join(name));
    recorded(HOST_LOCK_FILE).is_some_and(|host| recorded(LOCK) == Some(host))
}
