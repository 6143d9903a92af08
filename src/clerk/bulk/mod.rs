//! Calls that write any number of keys, in many requests.
//!
//! None of these calls is atomic. `load` stores rows in order, in large transactions. `put_many` keeps many independent
//! puts in flight, and returns a version for each. `delete_all` removes a range page by page.

// rustdoc lists the methods of `Clerk` in the order of these modules. The blank lines keep rustfmt from sorting them.
pub(super) mod load;

pub(super) mod put_many;

mod delete_all;

use super::{CallGuard, Clerk, StartedCall};

/// A write that a bulk call has started and is not waiting for yet. Dropping it abandons the write, so that a
/// cancelled bulk call leaves nothing in the client's state machine.
struct GuardedWrite<'a> {
    guard: CallGuard<'a>,
    call: StartedCall,
}

impl<'a> GuardedWrite<'a> {
    #[inline]
    fn new(clerk: &'a Clerk, call: StartedCall) -> Self {
        Self { guard: CallGuard { shared: &clerk.shared, id: Some(call.id) }, call }
    }

    /// Returns the call for `Clerk::finish_write`, which guards it from then on.
    #[inline]
    fn disarm(self) -> StartedCall {
        self.guard.disarm();
        self.call
    }
}
