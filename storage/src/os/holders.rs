//! The locks that this process holds. `flock` does not say who holds a lock, and a process id cannot: two containers may have the
//! same one.

use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use raftmap_process::fork::PerProcess;

/// Answers whether a holder means to keep its lock. If not, the lock is worth waiting for.
pub(super) type Stays = Arc<dyn Fn() -> bool + Send + Sync>;

struct LocalLockHolder {
    number: u64,
    /// Device and inode of what is locked.
    file: (u64, u64),
    stays: Option<Stays>,
}

fn local_lock_holders() -> MutexGuard<'static, Vec<LocalLockHolder>> {
    static HOLDERS: PerProcess<Mutex<Vec<LocalLockHolder>>> = PerProcess::new();
    HOLDERS.get().lock().unwrap_or_else(PoisonError::into_inner)
}

/// An entry in the list, until this is dropped.
#[derive(Debug)]
pub(super) struct LockHolderRegistration {
    /// Unique also in a forked child, which has a list of its own but continues the count.
    number: u64,
}

impl LockHolderRegistration {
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

/// How this process holds a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LocalLockState {
    No,
    /// Every holder is stopping, or does not say.
    MayRelease,
    Stays,
}

pub(super) fn local_lock_state(file: &Metadata) -> LocalLockState {
    let wanted = (file.dev(), file.ino());
    // Asked outside the list's mutex: an answer may drop a lock.
    let found: Vec<Option<Stays>> =
        local_lock_holders().iter().filter(|it| it.file == wanted).map(|it| it.stays.clone()).collect();
    match found.iter().flatten().any(|stays| stays()) {
        true => LocalLockState::Stays,
        false if found.is_empty() => LocalLockState::No,
        false => LocalLockState::MayRelease,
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
        assert_eq!(local_lock_state(&inode), LocalLockState::No);
    }
}
