//! `raftmap._native`, the part of the Python package that calls the Rust library. It uses only the public API.
//!
//! Every operation that may wait returns a `call::Call`, which holds the operation's future. Python then either blocks
//! on the call or polls it from asyncio. In both cases the caller's own thread polls the future, and no thread of Rust
//! ever takes the GIL.
//!
//! This module deals in `str` keys and `bytes` values. The Python code in `python/raftmap` encodes the values, shares
//! connections within a process, and handles forks and the exit. `_native.pyi` there has the types of this module.

mod arguments;
mod call;
/// The `raftmap` command, from the same source as the program.
#[path = "../../src/cli/mod.rs"]
mod cli;
mod connection;
mod cull;
mod exit;
mod failure;
mod getter;
mod handle;
mod listing;
mod lock;
mod logs;
mod member;
mod queue;
mod runtime;
mod transaction;
mod watch;

use std::ffi::OsString;
use std::sync::{Mutex, MutexGuard, PoisonError};

// The waits and the exit rely on the GIL, so a free-threaded Python must turn it on.
#[pyo3::pymodule(gil_used = true)]
mod _native {
    #[pymodule_export]
    use crate::call::{Call, Wakeups};
    #[pymodule_export]
    use crate::connection::{Connection, Connector, Options, new_secret};
    #[pymodule_export]
    use crate::exit::hold_other_threads;
    #[pymodule_export]
    use crate::getter::Getter;
    #[pymodule_export]
    use crate::glob_matches;
    #[pymodule_export]
    use crate::handle::Handle;
    #[pymodule_export]
    use crate::listing::Listing;
    #[pymodule_export]
    use crate::lock::Lock;
    #[pymodule_export]
    use crate::logs::LogReader;
    #[pymodule_export]
    use crate::member::Observer;
    #[pymodule_export]
    use crate::queue::{FailedJob, Job, Queue};
    #[pymodule_export]
    use crate::run_command;
    #[pymodule_export]
    use crate::runtime::Origin;
    #[pymodule_export]
    use crate::transaction::Attempt;
    #[pymodule_export]
    use crate::watch::Watch;

    #[pymodule_export]
    const VERSION: &str = env!("CARGO_PKG_VERSION");
}

/// Runs the `raftmap` command, and returns its exit code. `launcher` is the command line that starts the command again,
/// and `arguments` follow it. The command takes over the process's signals and its log.
#[pyo3::pyfunction]
fn run_command(py: pyo3::Python<'_>, launcher: Vec<OsString>, arguments: Vec<OsString>) -> u8 {
    py.detach(|| cli::run_within(launcher, arguments))
}

/// Returns whether a pattern in Redis's syntax matches all of `key`.
#[pyo3::pyfunction]
fn glob_matches(pattern: arguments::Key, key: arguments::Key) -> bool {
    raftmap::redis::glob_matches(&pattern.0, &key.0)
}

/// Locks `mutex`, ignoring poison. No code of this module leaves a value half changed when it panics.
fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
