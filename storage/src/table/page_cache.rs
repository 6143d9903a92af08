//! Decides whether a read that must not wait for the disk tries the operating system's page cache.
//!
//! When such a read misses the block cache, it is normally repeated on a thread that may block. If the page cache has
//! the block, reading it right away saves that detour. An attempt that misses only wastes time, however. After several
//! misses in a row the map therefore counts as *cold*, and few reads try until one of them hits.

use std::cell::Cell;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

/// The length of the longest block or value that is looked up in the page cache. Longer values are left to a thread
/// that may block, because copying them would delay the reader's other work.
const TRIED_BYTES_MAX: u32 = 64 << 10;

/// The number of consecutive misses after which the map counts as cold.
const MISSES_UNTIL_COLD: u32 = 8;

/// While the map is cold, one read in this many tries the page cache.
const READS_PER_TRY_WHILE_COLD: u32 = 16;

thread_local! {
    /// Whether a `PageCacheBan` is in force on this thread.
    static IS_FORBIDDEN: Cell<bool> = const { Cell::new(false) };
}

/// A guard that keeps the reads of this thread from trying the page cache. A hung disk may block such an attempt, and
/// with it the timers that the thread runs.
#[derive(Debug)]
#[must_use]
pub struct PageCacheBan {
    /// The state to restore on drop, so that bans can be nested.
    was_forbidden: bool,
}

impl PageCacheBan {
    /// Begins a ban, which lasts until the returned guard is dropped.
    pub fn begin() -> Self {
        Self { was_forbidden: IS_FORBIDDEN.replace(true) }
    }
}

impl Drop for PageCacheBan {
    fn drop(&mut self) {
        IS_FORBIDDEN.set(self.was_forbidden);
    }
}

/// Tracks the attempts to read from the page cache, for all tables of a directory.
#[derive(Debug, Default)]
pub(super) struct PageCacheTries {
    /// Whether reads with [`DiskWaitPolicy::Cached`](super::DiskWaitPolicy::Cached) also try the page cache.
    pub(super) is_default: AtomicBool,
    /// The number of reads since the last hit, including reads that made no attempt.
    misses: AtomicU32,
}

impl PageCacheTries {
    /// Calls `read` to fetch `length` bytes from the page cache, and returns its result. Returns `None` without calling
    /// it if the bytes are too long, a ban is in force, or a miss is likely.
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
