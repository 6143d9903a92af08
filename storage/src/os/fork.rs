//! Descriptors that a forked child must not keep: the locks and sockets of a shared map. Otherwise they would outlive a killed
//! host, and no guest could take over.
//!
//! A fork handler puts a placeholder in the place of each. It closes nothing, so the numbers that the child has inherited stay
//! taken, and it unlocks nothing, because that would release the parent's lock.

#![allow(unsafe_code)] // a fork handler cannot be had without it; the argument stands beside each call

use std::cell::Cell;
use std::collections::BTreeSet;
use std::io;
use std::mem::ManuallyDrop;
use std::ops::Deref;
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::net::UnixDatagram;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use super::holders::{self, HoldersGuard};

struct Registry {
    descriptors: BTreeSet<RawFd>,
    /// Exists while there are descriptors. A socket, because that needs no path.
    placeholder: Option<UnixDatagram>,
}

/// Locked while a listed descriptor is opened or closed, and during a fork. So the list is exact in the child.
static REGISTRY: Mutex<Registry> = Mutex::new(Registry { descriptors: BTreeSet::new(), placeholder: None });

type Guards = (MutexGuard<'static, Registry>, HoldersGuard);

thread_local! {
    /// The locks that this thread holds while it forks. Without a destructor, so it can be used until the thread's very end.
    static HELD: Cell<Option<ManuallyDrop<Guards>>> = const { Cell::new(None) };
}

fn registry() -> MutexGuard<'static, Registry> {
    REGISTRY.lock().unwrap_or_else(PoisonError::into_inner)
}

extern "C" fn before_fork() {
    let lock = || ManuallyDrop::new((registry(), holders::local_lock_holders()));
    HELD.set(Some(HELD.take().unwrap_or_else(lock)));
}

extern "C" fn after_fork_in_parent() {
    drop(HELD.take().map(ManuallyDrop::into_inner));
}

extern "C" fn after_fork_in_child() {
    let Some((mut registry, _holders)) = HELD.take().map(ManuallyDrop::into_inner) else { return };
    let Some(placeholder) = registry.placeholder.take() else { return };
    // Leaked: the allocator may not be usable yet.
    let descriptors = ManuallyDrop::new(std::mem::take(&mut registry.descriptors));
    for &descriptor in descriptors.iter() {
        // SAFETY: the descriptor is open and stays open, so its owner's number remains valid. Both calls are async-signal-safe.
        unsafe {
            libc::dup2(placeholder.as_raw_fd(), descriptor);
            libc::fcntl(descriptor, libc::F_SETFD, libc::FD_CLOEXEC);
        }
    }
}

/// Two threads may both install them. A lock here could be inherited by a child, which would wait for it for ever.
fn install_handlers() -> io::Result<()> {
    static ARE_INSTALLED: AtomicBool = AtomicBool::new(false);
    if ARE_INSTALLED.load(Ordering::Acquire) {
        return Ok(());
    }
    // SAFETY: the handlers take no arguments, do not unwind, and live as long as the code of this crate.
    let code = unsafe {
        libc::pthread_atfork(Some(before_fork), Some(after_fork_in_parent), Some(after_fork_in_child))
    };
    if code != 0 {
        return Err(io::Error::from_raw_os_error(code));
    }
    ARE_INSTALLED.store(true, Ordering::Release);
    Ok(())
}

/// A file or socket that no forked child inherits.
#[derive(Debug)]
pub struct ParentOnly<T: AsRawFd> {
    /// `None` only during the drop.
    value: Option<T>,
    /// The process in whose list it is.
    pid: u32,
}

impl<T: AsRawFd> ParentOnly<T> {
    /// Calls `open`, during which no thread of this process forks. It must not wait.
    ///
    /// # Errors
    /// That of `open`, or the process is out of descriptors or memory.
    pub fn open(open: impl FnOnce() -> io::Result<T>) -> io::Result<Self> {
        install_handlers()?;
        let mut registry = registry();
        let value = open()?;
        if registry.placeholder.is_none() {
            registry.placeholder = Some(UnixDatagram::unbound()?);
        }
        registry.descriptors.insert(value.as_raw_fd());
        Ok(Self { value: Some(value), pid: std::process::id() })
    }
}

impl<T: AsRawFd> Deref for ParentOnly<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.value.as_ref().unwrap_or_else(|| unreachable!("only the drop takes the value"))
    }
}

impl<T: AsRawFd> Drop for ParentOnly<T> {
    fn drop(&mut self) {
        let Some(value) = self.value.take() else { return };
        if self.pid != std::process::id() {
            return std::mem::forget(value);
        }
        let mut registry = registry();
        registry.descriptors.remove(&value.as_raw_fd());
        drop(value);
        if registry.descriptors.is_empty() {
            registry.placeholder = None;
        }
    }
}
