//! The locks that this process holds. `flock` does not say who holds a lock, and a process id cannot: two containers may have the
//! same one.

use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Answers whether a holder means to keep its lock. If not, the lock is worth waiting for.
pub(super) type Stays = Arc<dyn Fn() -> bool + Send + Sync>;

pub(super) struct LocalLockHolder {
    number: u64,
    /// Device and inode of what is locked.
    file: (u64, u64),
    /// A forked child inherits the list, and holds none of it.
    pid: u32,
    stays: Option<Stays>,
}

pub(super) type HoldersGuard = MutexGuard<'static, Vec<LocalLockHolder>>;

pub(super) fn local_lock_holders() -> HoldersGuard {
    static HOLDERS: Mutex<Vec<LocalLockHolder>> = Mutex::new(Vec::new());
    HOLDERS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// An entry in the list, until this is dropped.
#[derive(Debug)]
pub(super) struct LockHolderRegistration {
    number: u64,
    pid: u32,
}

impl LockHolderRegistration {
    pub(super) fn new(file: &Metadata, stays: Option<Stays>) -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let pid = std::process::id();
        local_lock_holders().push(LocalLockHolder { number, file: (file.dev(), file.ino()), pid, stays });
        Self { number, pid }
    }
}

impl Drop for LockHolderRegistration {
    fn drop(&mut self) {
        // In a forked child the list may be locked by a thread that does not exist there.
        if self.pid == std::process::id() {
            local_lock_holders().retain(|holder| holder.number != self.number);
        }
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
    let wanted = ((file.dev(), file.ino()), std::process::id());
    // Asked outside the list's mutex: an answer may drop a lock.
    let found: Vec<Option<Stays>> = local_lock_holders()
        .iter()
        .filter(|it| (it.file, it.pid) == wanted)
        .map(|it| it.stays.clone())
        .collect();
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
    fn a_forked_child_leaves_the_list_of_holders_alone() {
        let file = tempfile::tempfile().unwrap();
        let inode = file.metadata().unwrap();
        let parent = LockHolderRegistration::new(&inode, None);
        drop(LockHolderRegistration { number: parent.number, pid: parent.pid + 1 });
        assert_eq!(local_lock_state(&inode), LocalLockState::MayRelease);
        drop(parent);
        assert_eq!(local_lock_state(&inode), LocalLockState::No);
    }
}
