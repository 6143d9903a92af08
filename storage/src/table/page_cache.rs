//! When a read that must not wait tries the operating system's page cache. A try that misses only costs time, so a map that is
//! mostly cold makes few of them.

use std::cell::Cell;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

/// Longer values are left to a thread that may block: copying them would delay the reader's other work.
const TRIED_BYTES_MAX: u32 = 64 << 10;
/// After this many misses in a row, one read in [`READS_PER_TRY_WHILE_COLD`] tries, until one hits.
const MISSES_UNTIL_COLD: u32 = 8;
const READS_PER_TRY_WHILE_COLD: u32 = 16;

thread_local! {
    static IS_FORBIDDEN: Cell<bool> = const { Cell::new(false) };
}

/// While this exists, no read of this thread tries the page cache. A hung disk may block a try, and with it the thread's timers.
#[derive(Debug)]
#[must_use]
pub struct PageCacheBan {
    was_forbidden: bool,
}

impl PageCacheBan {
    /// Begins the ban.
    pub fn begin() -> Self {
        Self { was_forbidden: IS_FORBIDDEN.replace(true) }
    }
}

impl Drop for PageCacheBan {
    fn drop(&mut self) {
        IS_FORBIDDEN.set(self.was_forbidden);
    }
}

/// The tries of all tables of a directory.
#[derive(Debug, Default)]
pub(super) struct PageCacheTries {
    /// Whether reads with [`DiskWaitPolicy::Cached`](super::DiskWaitPolicy::Cached) try too.
    pub(super) is_default: AtomicBool,
    /// The reads since the last hit, tried or not.
    misses: AtomicU32,
}

impl PageCacheTries {
    /// Calls `read`, unless a miss is likely. Returns what it has found.
    pub(super) fn attempt<T>(&self, length: u32, read: impl FnOnce() -> Option<T>) -> Option<T> {
        if length > TRIED_BYTES_MAX || IS_FORBIDDEN.get() {
            return None;
        }
        let misses = self.misses.load(Ordering::Relaxed);
        let is_due = misses < MISSES_UNTIL_COLD || misses.is_multiple_of(READS_PER_TRY_WHILE_COLD);
        let found = if is_due { read() } else { None };
        if found.is_none() {
            self.misses.fetch_add(1, Ordering::Relaxed);
        } else if misses > 0 {
            self.misses.store(0, Ordering::Relaxed);
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count_tries(tries: &PageCacheTries, reads: u32, length: u32, is_cached: bool) -> u32 {
        let mut count = 0;
        for _ in 0..reads {
            tries.attempt(length, || {
                count += 1;
                is_cached.then_some(())
            });
        }
        count
    }

    #[test]
    fn a_cold_map_seldom_tries_the_page_cache_and_resumes_at_the_first_hit() {
        let tries = PageCacheTries::default();
        assert_eq!(count_tries(&tries, 1_601, 4_096, false), 8 + 100);
        assert_eq!(count_tries(&tries, 100, 4_096, true), 100 - 15);
        assert_eq!(count_tries(&tries, 100, 1 << 20, true), 0);
    }

    #[test]
    fn no_read_tries_the_page_cache_during_a_ban() {
        let tries = PageCacheTries::default();
        let ban = PageCacheBan::begin();
        drop(PageCacheBan::begin());
        assert_eq!(count_tries(&tries, 10, 4_096, true), 0);
        drop(ban);
        assert_eq!(count_tries(&tries, 10, 4_096, true), 10);
    }
}
