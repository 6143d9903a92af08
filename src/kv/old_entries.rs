//! What releases up to 0.9.0 logged in place of a short tick and of a cancellation.
//!
//! Both were transactions, and are still applied as such, so a stored log gives the same map as ever:
//!
//! - A short tick had one step for each further key to remove, and a session that cannot exist. So it is refused after
//!   the removal that precedes every transaction.
//! - A cancellation had no steps, and a condition that is never met.
//!
//! Only the short tick must be recognized, because no client has sent it.

use super::command::{Request, RequestId, SessionId};

/// The request id of every old short tick. A session's id is the index of the entry that opened it, which is never 0.
const OLD_SHORT_TICK_ID: RequestId = RequestId { session: SessionId(0), sequence: 0, acked_below: 0 };

impl Request {
    /// Returns whether this is a client's command, transaction or cancellation.
    pub(crate) fn is_client_write(&self) -> bool {
        self.owner_and_request_id().is_some_and(|(_, id)| id != OLD_SHORT_TICK_ID)
    }
}
