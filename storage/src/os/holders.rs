//! The locks that this process holds. `flock` does not say who holds a lock, and a process id cannot: two containers may have the
//! same one.

use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Answers whether a holder means to keep its lock. If not, the lock is worth waiting for.
pub(super) type Stays = Arc<dyn Fn() -> bool + Send + Sync>;

struct Holder {
    number: u64,
    /// Device and inode of what is locked.
    file: (u64, u64),
    /// A forked child inherits the list, and holds none of it.
    pid: u32,
    stays: Option<Stays>,
}

fn holders() -> MutexGuard<'static, Vec<Holder>> {
    static HOLDERS: Mutex<Vec<Holder>> = Mutex::new(Vec::new());
    HOLDERS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// An entry in the list, until this is dropped.
#[derive(Debug)]
pub(super) struct HolderRegistration {
    number: u64,
    pid: u32,
}

impl HolderRegistration {
    pub(super) fn new(file: &Metadata, stays: Option<Stays>) -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let (number, pid) = (NEXT.fetch_add(1, Ordering::Relaxed), std::process::id());
        holders().push(Holder { number, file: (file.dev(), file.ino()), pid, stays });
        Self { number, pid }
    }
}

impl Drop for HolderRegistration {
    fn drop(&mut self) {
        // In a forked child the list may be locked by a thread that does not exist there.
        if self.pid == std::process::id() {
            holders().retain(|holder| holder.number != self.number);
        }
    }
}

/// How this process holds a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LocalHold {
    No,
    /// Every holder is stopping, or does not say.
    MayRelease,
    Stays,
}

pub(super) fn local_hold(file: &Metadata) -> LocalHold {
    let wanted = ((file.dev(), file.ino()), std::process::id());
    // Asked outside the list's mutex: an answer may drop a lock.
    let found: Vec<Option<Stays>> =
        holders().iter().filter(|it| (it.file, it.pid) == wanted).map(|it| it.stays.clone()).collect();
    match found.iter().flatten().any(|stays| stays()) {
        true => LocalHold::Stays,
        false if found.is_empty() => LocalHold::No,
        false => LocalHold::MayRelease,
    }
}
