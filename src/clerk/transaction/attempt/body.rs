//! Keeps the body of a transaction from reading or writing its map past its [`Attempt`].
//!
//! Such a read is no condition of the commit, so updates would get lost. Such a write would be repeated with the body.
//!
//! While a thread runs or polls a body, a thread-local names it. Every read and write looks there first. A thread or task
//! that the body starts is not seen.
//!
//! A client learns the id of its cluster from its first response. Until then, its calls are only noted, and the transaction
//! compares the maps when its body has ended.

use std::cell::RefCell;
use std::mem::ManuallyDrop;
use std::sync::Arc;

use super::Attempt;
use crate::clerk::Clerk;
use crate::clerk::error::{Error, Result};

thread_local! {
    /// The body that this thread is in. The value has no destructor, so it can be used until the thread's very end.
    static RUNNING: RefCell<ManuallyDrop<Option<Arc<Body>>>> = const { RefCell::new(ManuallyDrop::new(None)) };
}

/// One run of a transaction's body.
pub(crate) struct Body {
    attempt: Attempt,
    /// The body that has begun this transaction, which belongs to another map.
    outer: Option<Arc<Body>>,
}

impl Body {
    pub(crate) fn of(attempt: &Attempt) -> Arc<Self> {
        Arc::new(Self { attempt: attempt.clone(), outer: Self::running() })
    }

    fn running() -> Option<Arc<Self>> {
        RUNNING.with_borrow(|running| Option::clone(running))
    }

    /// Runs `part` as a part of this body.
    pub(crate) fn run<T>(self: &Arc<Self>, part: impl FnOnce() -> T) -> T {
        /// Puts the earlier body back, also after a panic.
        struct Earlier(Option<Arc<Body>>);

        impl Drop for Earlier {
            fn drop(&mut self) {
                RUNNING.with_borrow_mut(|running| std::mem::swap(&mut **running, &mut self.0));
            }
        }

        let _earlier = Earlier(RUNNING.with_borrow_mut(|running| running.replace(self.clone())));
        part()
    }
}

impl Clerk {
    /// Fails if the caller is in the body of a transaction of this client's map.
    #[inline]
    pub(in crate::clerk) fn check_outside_body(&self) -> Result<()> {
        if RUNNING.with_borrow(|running| running.is_none()) { Ok(()) } else { self.check_bodies() }
    }

    #[cold]
    fn check_bodies(&self) -> Result<()> {
        let mut bodies = std::iter::successors(Body::running(), |body| body.outer.clone());
        if bodies.any(|body| body.attempt.forbids(self)) { Err(Error::InsideTransaction) } else { Ok(()) }
    }

    /// Returns a handle that works in the body of a transaction too.
    pub(crate) fn allowed_in_bodies(self) -> Self {
        Self { is_allowed_in_bodies: true, ..self }
    }
}

impl Attempt {
    /// Returns whether this attempt's body must not make calls through `clerk`.
    #[doc(hidden)]
    pub fn forbids(&self, clerk: &Clerk) -> bool {
        if clerk.is_allowed_in_bodies || self.clerk.is_forked() || clerk.is_forked() {
            return false;
        }
        if let Some(is_same) = self.clerk.has_map_of(clerk) {
            return is_same;
        }

        let unidentified = &mut self.lock_state().unidentified;
        if !unidentified.iter().any(|known| Arc::ptr_eq(&known.shared, &clerk.shared)) {
            unidentified.push(clerk.clone());
        }
        false
    }

    /// Fails if the body has used a client that has since turned out to have the attempt's map.
    pub(super) async fn check_unidentified_clients(&self) -> Result<()> {
        let unidentified = std::mem::take(&mut self.lock_state().unidentified);
        if !unidentified.is_empty() && self.clerk.cluster_id().is_none() {
            Box::pin(self.clerk.with_deadline(self.next_request_deadline()?).read_index()).await?;
        }

        let has_same_map = |other| self.clerk.has_map_of(other) == Some(true);
        if unidentified.iter().any(has_same_map) { Err(Error::InsideTransaction) } else { Ok(()) }
    }
}
