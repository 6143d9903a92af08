//! Infers from a data directory's [locks](super::lock) who has the directory open.
//!
//! A map that several processes share has one [host](crate::os::lock), and guests. Each kind of process holds a
//! different combination of three locks: those of the directory and of its files `RAFTMAP-HOST` and `LOCK`. Probing the
//! locks therefore reveals the kind.
//!
//! The answer can be out of date at once. It is good enough for error messages and for readers, but must never be the
//! reason why a process starts to write.

use std::path::Path;

use super::base::BaseDir;
use super::file_lock::{LockMode, is_blocked};
use super::lock::read_holder_pid;
use super::tenure;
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
    /// A writer that shares the directory with nobody: an unshared map, a member of a cluster, or a restore.
    UnsharedWriter,
    /// Guests that may write, and currently have no host.
    Guests,
    /// No process, or only processes that may not write.
    Nobody,
}

impl Occupant {
    /// Determines the occupant of `dir`, a path relative to `base`, by probing its locks.
    pub(super) fn of(base: &BaseDir, dir: &Path) -> Self {
        // Any holder blocks an exclusive lock, but only an exclusive holder blocks a shared lock.
        let is_held = |path: &Path| is_blocked(base, path, LockMode::Exclusive);
        let is_held_exclusively = |path: &Path| is_blocked(base, path, LockMode::Shared);
        let lock_file = &dir.join(LOCK);

        // A host locks the directory through which it came. If this directory is free, it came through another.
        if is_host_file_locked(base, dir) {
            return if is_held_exclusively(dir) { Self::Host } else { Self::HostByOtherPath };
        }

        if is_held_exclusively(lock_file) {
            return Self::UnsharedWriter;
        }

        // A host on a full disk may have no `RAFTMAP-HOST`. It holds the directory exclusively, and shares `LOCK`.
        if is_held_exclusively(dir) {
            return Self::Host;
        }

        if is_held(lock_file) { Self::Guests } else { Self::Nobody }
    }

    /// Returns whether the occupant may change the directory's files.
    pub(super) fn writes(self) -> bool {
        matches!(self, Self::Host | Self::HostByOtherPath | Self::UnsharedWriter)
    }
}

/// Returns whether a host holds `RAFTMAP-HOST` in `dir`, by this path or by another. A host that found no space for
/// that file goes unnoticed.
pub(super) fn is_host_file_locked(base: &BaseDir, dir: &Path) -> bool {
    is_blocked(base, &dir.join(HOST_LOCK_FILE), LockMode::Shared)
}

/// Returns whether `LOCK` is held only through another directory, which has a link to that file.
pub(super) fn is_held_through_link(base: &BaseDir, dir: &Path) -> bool {
    let lock_file = &dir.join(LOCK);
    base.has_other_name(lock_file)
        && is_blocked(base, lock_file, LockMode::Exclusive)
        && !is_blocked(base, dir, LockMode::Exclusive)
}

/// Returns the process id in `LOCK`, unless a writer on another mount has recorded it. The locks of this mount may then
/// still be held by the process that was replaced, whose id is lost.
pub(super) fn latest_writer_pid(base: &BaseDir, dir: &Path) -> Option<u32> {
    if tenure::was_written_elsewhere(base, dir) {
        return None;
    }
    read_holder_pid(base, &dir.join(LOCK))
}

/// Returns the id of the process that writes to `dir`, or `None` if the id recorded in `LOCK` would mislead.
///
/// Readers and guests do not record their ids, so the id is stale unless a writer is present. And the caller asks about
/// another process, so an id equal to its own must come from another PID namespace.
pub(super) fn writer_pid(base: &BaseDir, dir: &Path) -> Option<u32> {
    let pid = latest_writer_pid(base, dir)?;
    if pid == std::process::id() || !Occupant::of(base, dir).writes() {
        return None;
    }
    Some(pid)
}

/// Returns whether the latest writer of `dir` was a host that took `RAFTMAP-HOST`. Only that kind of writer records the
/// same id in both lock files.
pub(super) fn has_latest_writer_taken_host_file(base: &BaseDir, dir: &Path) -> bool {
    let Some(host_pid) = read_holder_pid(base, &dir.join(HOST_LOCK_FILE)) else { return false };
    read_holder_pid(base, &dir.join(LOCK)) == Some(host_pid)
}
