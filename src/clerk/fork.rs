//! What a forked child inherits and must leave alone.
//!
//! The child has none of the parent's threads. A mutex that one of them held stays locked for ever, and files, sockets and event
//! queues are still the parent's. So an inherited handle only returns errors, and its drop frees nothing.

use std::ops::{Deref, DerefMut};

use forkguard::atfork::Guard;

/// The process in which something was made. `None`: the system had no memory to register a fork handler.
#[derive(Clone, Debug)]
pub(crate) struct ForkDetector(Option<Guard>);

impl ForkDetector {
    pub(crate) fn current_process() -> Self {
        Self(Guard::try_new().ok())
    }

    /// Whether this process is a fork of that one. Costs one atomic load.
    #[inline]
    pub(crate) fn is_forked(&self) -> bool {
        self.0.clone().is_some_and(|mut guard| guard.detected_fork())
    }
}

/// A value that only the process that made it drops. A forked child leaks it.
#[derive(Clone, Debug)]
pub(crate) struct ForkGuarded<T> {
    /// `None` only during the drop.
    value: Option<T>,
    origin: ForkDetector,
}

impl<T> ForkGuarded<T> {
    pub(crate) fn new(value: T) -> Self {
        Self { value: Some(value), origin: ForkDetector::current_process() }
    }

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
