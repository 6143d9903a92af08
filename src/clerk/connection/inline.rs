//! Lets a blocking caller run the replica of a [private map](crate::Node::open) on its own thread.
//!
//! Normally a caller hands its request to the node's thread and sleeps until the response arrives. A thread that uses
//! the blocking API has nothing else to do meanwhile, so it may as well do the node's work itself. That saves a lone
//! write two thread switches.
//!
//! The caller then waits for the disk directly, and a hung disk would hold it past any deadline. So this is only done
//! for calls without a deadline, and never for async callers. A thread-local flag marks the blocking callers.
//!
//! A guest of a shared map has no replica. Its blocking callers wait on the host's socket instead, for a moment at most.

use std::cell::Cell;
use std::panic::RefUnwindSafe;

/// The replica of a private map, as seen by a caller that may run it.
pub(crate) trait CallerThreadReplica: Send + Sync + RefUnwindSafe {
    /// Calls `submit`, which sends a request to the replica. If the replica is idle, then runs it on this thread to
    /// serve that request.
    fn submit_and_serve(&self, submit: &mut dyn FnMut());

    /// Runs the replica on this thread for the requests that are queued, if it is idle. This is for the thread on which
    /// a host has received a guest's request.
    fn serve_queued(&self);
}

/// A function that calls the short wait that it is given. It may release a lock meanwhile, such as Python's GIL.
pub type WaitRunner = fn(&mut (dyn FnMut() + Send));

thread_local! {
    /// How this thread may wait for the host of a shared map, although it may not wait for a disk.
    static WAIT_RUNNER: Cell<Option<WaitRunner>> = const { Cell::new(None) };
    /// Whether this thread is within a blocking call that has not sent a request yet.
    static MAY_BLOCK: Cell<bool> = const { Cell::new(false) };
}

/// Runs `call` with the permission to block this thread. Only its first request may use the permission, so that a call
/// with several requests can have them in flight together.
#[inline]
pub(crate) fn run_as_blocking_caller<T>(call: impl FnOnce() -> T) -> T {
    /// Restores the flag's previous value when the call ends or panics.
    struct BlockingScope(bool);
    impl Drop for BlockingScope {
        fn drop(&mut self) {
            MAY_BLOCK.set(self.0);
        }
    }

    let _outer_call = BlockingScope(MAY_BLOCK.replace(true));
    call()
}

/// Returns whether this thread has the permission to block, and so may wait for the disk when it reads the in-process
/// node's map.
pub(in crate::clerk) fn may_block() -> bool {
    MAY_BLOCK.get()
}

/// Uses up this thread's permission to block, and returns whether it had that permission. A call's first request
/// does so, and so does an open, which then recovers the map on this thread.
pub(crate) fn take_block_permission() -> bool {
    MAY_BLOCK.take()
}

/// Runs `poll`, in which a guest's first request may wait some milliseconds for its response, within `run_wait`. This is
/// for an executor that would block its thread anyway.
pub fn allow_short_wait<T>(run_wait: WaitRunner, poll: impl FnOnce() -> T) -> T {
    /// Ends the permission when `poll` ends or panics.
    struct WaitScope;
    impl Drop for WaitScope {
        fn drop(&mut self) {
            WAIT_RUNNER.set(None);
        }
    }

    WAIT_RUNNER.set(Some(run_wait));
    let _scope = WaitScope;
    poll()
}

/// Uses up this thread's permission to wait for a host, and returns how it may wait, if it had that permission.
pub(super) fn take_wait_permission() -> Option<WaitRunner> {
    if take_block_permission() { Some(|wait| wait()) } else { WAIT_RUNNER.take() }
}
