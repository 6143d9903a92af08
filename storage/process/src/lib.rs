//! How raftmap behaves in a process that belongs to another program. This package is internal, and its API may change at any time.
//!
//! The program may fork, close every descriptor once its maps are closed, and wait for signals on a thread of its choice. So the
//! library makes all of its descriptors, threads and runtimes here:
//!
//! | module | rule |
//! |---|---|
//! | [`fork`] | a forked child has none of the library's descriptors, and none of them is a standard stream |
//! | [`threads`] | a thread of the library takes none of the program's signals |
//! | `runtime`, `socket` | a runtime of the library needs no descriptor that outlives it |
//!
//! The program may also end with one of the library's errors, which then shows its message: see [`error`].

#[cfg(feature = "runtime")]
mod async_io;
pub mod error;
pub mod fork;
mod peer;
#[cfg(feature = "runtime")]
mod reactor;
#[cfg(feature = "runtime")]
pub mod runtime;
#[cfg(feature = "runtime")]
pub mod socket;
pub mod threads;

use std::sync::{Mutex, MutexGuard, PoisonError};

pub use fork::{ParentOnly, without_forks};
pub use peer::peer_user;

/// No code of this package leaves a value half changed when it panics, so poison is ignored.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
