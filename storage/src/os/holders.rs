//! A list of the data directories that this process has locked.
//!
//! When a lock is unavailable, it matters who holds it. Another process may be about to exit, so waiting makes sense. A
//! running node of this process will keep the lock, so a second open should fail quickly.
//!
//! `flock` does not reveal the holder. Nor does the process id in the lock file, because processes in two containers
//! can have the same id. Every holder in this process therefore registers here.

use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use raftmap_process::fork::PerProcess;

/// A callback that returns whether a holder intends to keep its lock. If not, the lock is worth waiting for.
pub(super) type Stays = Arc<dyn Fn() -> bool + Send + Sync>;

/// An entry in the list of holders.
struct LocalLockHolder {
    /// The number by which the entry's [`LockHolderRegistration`] finds it.
    number: u64,
    /// The device and inode of the locked file or directory.
    file: (u64, u64),
    /// `None` if the holder does not report its intention.
    stays: Option<Stays>,
}

/// Locks and returns this process's list of holders. A forked child starts with an empty list.
fn local_lock_holders() -> MutexGuard<'static, Vec<LocalLockHolder>> {
    static HOLDERS: PerProcess<Mutex<Vec<LocalLockHolder>>> = PerProcess::new();
    HOLDERS.get().lock().unwrap_or_else(PoisonError::into_inner)
}

/// A guard that keeps a holder in the list until it is dropped.
#[derive(Debug)]
pub(super) struct LockHolderRegistration {
    /// The number of the entry. A forked child continues its parent's count, so a guard that it has inherited matches
    /// none of the child's own entries.
    number: u64,
}

impl LockHolderRegistration {
    /// Lists a holder of the lock on `file`.
    pub(super) fn new(file: &Metadata, stays: Option<Stays>) -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        local_lock_holders().push(LocalLockHolder { number, file: (file.dev(), file.ino()), stays });
        Self { number }
    }
}

impl Drop for LockHolderRegistration {
    fn drop(&mut self) {
        local_lock_holders().retain(|holder| holder.number != self.number);
    }
}

/// Whether this process holds a lock, and whether it intends to keep the lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LocalLockState {
    /// This process does not hold the lock.
    NotHeld,
    /// This process holds the lock, but every holder is stopping or does not report its intention.
    MayRelease,
    /// A holder in this process intends to keep the lock.
    Stays,
}

/// Returns how this process holds the lock on `file`.
pub(super) fn local_lock_state(file: &Metadata) -> LocalLockState {
    let wanted = (file.dev(), file.ino());

    // Copy the callbacks, and call them after the list's mutex is released. A callback may drop a lock, whose
    // registration then needs that mutex.
    let callbacks: Vec<Option<Stays>> = local_lock_holders()
        .iter()
        .filter(|holder| holder.file == wanted)
        .map(|holder| holder.stays.clone())
        .collect();

    if callbacks.is_empty() {
        LocalLockState::NotHeld
    } else if callbacks.iter().flatten().any(|stays| stays()) {
        LocalLockState::Stays
    } else {
        LocalLockState::MayRelease
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_holder_is_listed_until_it_is_dropped() {
        let file = tempfile::tempfile().unwrap();
        let inode = file.metadata().unwrap();
        let holder = LockHolderRegistration::new(&inode, None);
        assert_eq!(local_lock_state(&inode), LocalLockState::MayRelease);
        drop(holder);
        assert_eq!(local_lock_state(&inode), LocalLockState::NotHeld);
    }
}
