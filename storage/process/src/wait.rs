//! Waits that are safe on a thread of the program, which may have forked.
//!
//! On macOS, `std::thread::park` waits on a semaphore of the kernel that belongs to the thread. A forked child inherits
//! the thread but not the semaphore, and crashes when it parks. The standard library also parks in `RwLock`, in its
//! channels, and at the end of a `scope`. `Mutex`, `Condvar`, `sleep` and `join` do not park.
//!
//! So a thread of the program waits only on what it has made for that wait. This holds on every system, so that the
//! tests on Linux run the same code.
//!
//! A `OnceLock` and tokio's `watch` still park a thread that loses a race for them. The semaphore is made at the first
//! park, so that harms a child only if the same thread has also parked in the parent.

use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{RwLock, RwLockReadGuard, RwLockWriteGuard, TryLockError, TryLockResult};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use parking::Parker;

/// The pause between two attempts to take a [`PollingRwLock`]. Most holders make one system call.
const LOCK_RETRY_PAUSE: Duration = Duration::from_micros(100);

/// Polls `future` on this thread until it is ready.
pub fn block_on<T>(future: impl Future<Output = T>) -> T {
    let mut future = pin!(future);
    let mut output = None;
    poll_until_ready(&mut |context| future.as_mut().poll(context).map(|ready| output = Some(ready)));
    output.unwrap_or_else(|| unreachable!("the wait ends only with the future"))
}

/// Calls `poll` whenever it is woken, until it is ready.
fn poll_until_ready(poll: &mut dyn FnMut(&mut Context<'_>) -> Poll<()>) {
    // Unlike the thread's own parker, this one is a new mutex and condition variable.
    let parker = Parker::new();
    let waker = Waker::from(parker.unparker());

    while poll(&mut Context::from_waker(&waker)).is_pending() {
        parker.park();
    }
}

/// A read-write lock for a value that is rarely written. A thread that cannot have it sleeps, and tries again. A waiting
/// writer keeps new readers out, and poison is ignored.
#[derive(Debug, Default)]
pub struct PollingRwLock<T> {
    lock: RwLock<T>,
    waiting_writers: AtomicUsize,
}

impl<T> PollingRwLock<T> {
    /// Creates an unlocked lock.
    pub fn new(value: T) -> Self {
        Self { lock: RwLock::new(value), waiting_writers: AtomicUsize::new(0) }
    }

    /// Locks the value for reading. The thread must not hold the lock already.
    #[inline]
    pub fn read(&self) -> RwLockReadGuard<'_, T> {
        retry(|| if self.has_waiting_writer() { Err(TryLockError::WouldBlock) } else { self.lock.try_read() })
    }

    pub(crate) fn has_waiting_writer(&self) -> bool {
        self.waiting_writers.load(Ordering::Relaxed) > 0
    }

    /// Locks the value for writing.
    pub fn write(&self) -> RwLockWriteGuard<'_, T> {
        self.waiting_writers.fetch_add(1, Ordering::Relaxed);
        let guard = retry(|| self.lock.try_write());
        self.waiting_writers.fetch_sub(1, Ordering::Relaxed);
        guard
    }
}

#[inline]
fn retry<G>(try_lock: impl Fn() -> TryLockResult<G>) -> G {
    loop {
        match try_lock() {
            Ok(guard) => return guard,
            Err(TryLockError::Poisoned(poisoned)) => return poisoned.into_inner(),
            Err(TryLockError::WouldBlock) => std::thread::sleep(LOCK_RETRY_PAUSE),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    #[test]
    fn a_waiting_writer_goes_before_a_new_reader() {
        let lock = PollingRwLock::new("old");
        thread::scope(|scope| {
            let first_reader = lock.read();
            scope.spawn(|| *lock.write() = "new");
            while !lock.has_waiting_writer() {
                thread::yield_now();
            }

            let second_reader = scope.spawn(|| *lock.read());
            thread::sleep(Duration::from_millis(20));
            drop(first_reader);
            assert_eq!(second_reader.join().unwrap(), "new");
        });
    }
}
