//! Makes raftmap a well-behaved library inside another program's process. This package is internal, and its API may
//! change at any time.
//!
//! The program may fork, may close every descriptor once its maps are closed, and may wait for signals on a thread of
//! its choice. To allow all that, the library creates its descriptors, threads and runtimes only through this package:
//!
//! | module | rule |
//! |---|---|
//! | [`fork`] | a forked child has none of the library's descriptors, and none of them is a standard stream |
//! | [`threads`] | a thread of the library takes none of the program's signals |
//! | [`wait`] | a forked child waits only on what it has made itself |
//! | `runtime`, `socket` | a runtime of the library needs no descriptor that outlives it |
//! | `caller_io`, `held` | a thread of the program that waits for a response may do the runtime's I/O meanwhile |
//!
//! In addition, [`error`] ensures that an error of the library shows its message when `main` returns it. And [`heap`]
//! keeps the memory of maps bounded without changing the settings of the program's allocator. [`shared_memory`] lets
//! other processes read a map.

#[cfg(feature = "runtime")]
mod async_io;
#[cfg(feature = "runtime")]
pub mod caller_io;
#[cfg(feature = "runtime")]
mod claim;
pub mod error;
pub mod fork;
pub mod heap;
#[cfg(feature = "runtime")]
pub mod held;
mod peer;
mod proc_files;
#[cfg(feature = "runtime")]
mod reactor;
#[cfg(feature = "runtime")]
mod relief;
#[cfg(feature = "runtime")]
pub mod runtime;
pub mod shared_memory;
#[cfg(feature = "runtime")]
pub mod socket;
pub mod threads;
pub mod wait;

use std::sync::{Mutex, MutexGuard, PoisonError};

pub use fork::{ParentOnly, without_forks};
pub use peer::{check_names_one_user, peer_user};
pub use proc_files::read_proc_file;

/// Locks `mutex`, ignoring poison. No code of this package leaves a value half changed when it panics.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
