//! Lets a blocking caller run the in-process replica on its own thread, which saves a lone write two thread switches.
//!
//! A hung disk then holds the caller. So this is only for calls without a deadline, and never for async callers.

use std::cell::Cell;
use std::panic::RefUnwindSafe;

/// The replica of a private map.
pub(crate) trait CallerThreadReplica: Send + Sync + RefUnwindSafe {
    /// Calls `submit`, which sends a request. If the replica is idle, it then serves that request on this thread.
    fn submit_and_serve(&self, submit: &mut dyn FnMut());
}

thread_local! {
    /// This thread is within a blocking call that has not sent a request yet.
    static MAY_BLOCK: Cell<bool> = const { Cell::new(false) };
}

/// Runs a blocking call. Only its first request may block the thread: a call with more of them sends them side by side.
#[inline]
pub(crate) fn run_as_blocking_caller<T>(call: impl FnOnce() -> T) -> T {
    struct BlockingScope(bool);
    impl Drop for BlockingScope {
        fn drop(&mut self) {
            MAY_BLOCK.set(self.0);
        }
    }
    let _outer_call = BlockingScope(MAY_BLOCK.replace(true));
    call()
}

/// Whether this thread is within a blocking call, and so may read the tables of a lent map itself.
pub(in crate::clerk) fn may_block() -> bool {
    MAY_BLOCK.get()
}

/// Uses up this thread's permission to block.
pub(super) fn take_block_permission() -> bool {
    MAY_BLOCK.take()
}
