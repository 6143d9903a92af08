//! Protects the state that a forked child process inherits and must not touch.
//!
//! The child has none of the parent's threads. A mutex that one of those threads held stays locked for ever, and files,
//! sockets and event queues are still in use by the parent. So in the child, an inherited handle only returns errors,
//! and dropping it frees nothing.

use std::ops::{Deref, DerefMut};

use forkguard::atfork::Guard;

/// Remembers the process in which it was created. The guard is `None` if the system had no memory to register a fork
/// handler, and no fork is detected then.
#[derive(Clone, Debug)]
pub(crate) struct ForkDetector(Option<Guard>);

impl ForkDetector {
    /// Creates a detector for the current process.
    pub(crate) fn current_process() -> Self {
        Self(Guard::try_new().ok())
    }

    /// Returns whether this process is a forked child of the process that created the detector. Costs one atomic load.
    #[inline]
    pub(crate) fn is_forked(&self) -> bool {
        // A guard reports each fork only once, so ask a clone.
        self.0.clone().is_some_and(|mut guard| guard.detected_fork())
    }
}

/// A value that is dropped only in the process that created it. A forked child leaks the value.
#[derive(Clone, Debug)]
pub(crate) struct ForkGuarded<T> {
    /// The value, which is `None` only during the drop.
    value: Option<T>,
    /// The process that created the value.
    origin: ForkDetector,
}

impl<T> ForkGuarded<T> {
    pub(crate) fn new(value: T) -> Self {
        Self { value: Some(value), origin: ForkDetector::current_process() }
    }

    /// Returns whether this process is a forked child of the process that created the value.
    #[inline]
    pub(crate) fn is_forked(&self) -> bool {
        self.origin.is_forked()
    }
}

impl<T> Deref for ForkGuarded<T> {
    type Target = T;

    #[inline]
    fn deref(&self) -> &T {
        self.value.as_ref().unwrap_or_else(|| unreachable!("only the drop takes the value"))
    }
}

impl<T> DerefMut for ForkGuarded<T> {
    fn deref_mut(&mut self) -> &mut T {
        self.value.as_mut().unwrap_or_else(|| unreachable!("only the drop takes the value"))
    }
}

impl<T> Drop for ForkGuarded<T> {
    fn drop(&mut self) {
        if self.is_forked() {
            std::mem::forget(self.value.take());
        }
    }
}
