//! Hands out the sequence numbers of a client's writes.
//!
//! A client numbers its writes within a [session](crate::kv::SessionId). The map executes each number once, and caches
//! the reply for retries. A number is *unresolved* while the client may still send it. Each request acknowledges the
//! numbers below the lowest unresolved one, so that the map can drop their replies. To bound that cache, new numbers
//! must stay within a *window* that starts at the lowest unresolved number. With a window of 4 and the numbers 7 and 9
//! unresolved, the client may assign up to 10.
//!
//! Each session starts at a random sequence number. A session id is a log index, so after a cluster has been
//! bootstrapped again or rolled back, another client may have the same id in the new log. With random starts, the
//! numbers of those two clients are further apart than any window. The map then refuses one of the clients, which opens
//! a session of its own.

use std::fmt;

use super::CallId;
use super::id_map::IdMap;
use crate::kv::{RequestId, SessionId};
use crate::wire::turn::HELD_WRITE_SEQUENCE_LAG_MAX;

/// A session's first number is a random `u64` divided by this. That leaves at least three quarters of the range for the
/// session's writes, so its numbers cannot overflow.
const FIRST_SEQUENCE_DIVISOR: u64 = 4;

/// The client's session, if one is open, and its sequence numbers.
#[derive(Debug)]
pub struct SequenceNumbers {
    /// The open session.
    session: Option<SessionId>,
    /// The sequence number for the next write.
    next: u64,
    /// The call that holds each unresolved number.
    unresolved: IdMap<u64, CallId>,
    /// The size of the window, in sequence numbers.
    window: u64,
    random: SequenceRng,
}

/// The source of each session's first number. It is only asked when a session opens, so that two clones of a process
/// draw different numbers.
struct SequenceRng(Box<dyn FnMut() -> u64 + Send>);

impl SequenceNumbers {
    /// Starts without a session. `window` is the size of the window, and `random` picks each session's first number.
    pub fn new(window: u64, random: impl FnMut() -> u64 + Send + 'static) -> Self {
        let random = SequenceRng(Box::new(random));
        Self { session: None, next: 1, unresolved: IdMap::default(), window, random }
    }

    /// Returns the id of the open session, if any.
    pub fn session_id(&self) -> Option<SessionId> {
        self.session
    }

    /// Returns whether a session is open.
    pub fn has_session(&self) -> bool {
        self.session.is_some()
    }

    /// Starts a new session, whose numbers begin at a random point.
    pub fn open_session(&mut self, id: SessionId) {
        self.session = Some(id);
        self.next = 1 + (self.random.0)() / FIRST_SEQUENCE_DIVISOR;
        self.unresolved.clear();
    }

    /// Ends the session `id`, which has expired or was closed. Does nothing if a newer session is open.
    pub fn end_session(&mut self, id: SessionId) {
        if self.session == Some(id) {
            self.session = None;
            self.unresolved.clear();
        }
    }

    /// Returns how many numbers could be assigned now. Without a session that is 0.
    pub fn free_sequence_number_count(&self) -> u64 {
        if self.session.is_none() {
            return 0;
        }

        let window_end = self.lowest_unresolved_sequence() + self.window;
        window_end.saturating_sub(self.next)
    }

    /// Assigns the next number to `call`. Returns `None` if no session is open or the window is full.
    pub fn assign_next(&mut self, call: CallId) -> Option<RequestId> {
        if self.free_sequence_number_count() == 0 {
            return None;
        }

        let session = self.session?;
        let sequence = self.next;
        self.next += 1;
        self.unresolved.insert(sequence, call);
        Some(RequestId { session, sequence, acked_below: self.lowest_unresolved_sequence() })
    }

    /// Records that `number` will not be sent again, because its write has an outcome or has been abandoned.
    pub fn mark_resolved(&mut self, number: RequestId) {
        if self.session == Some(number.session) {
            self.unresolved.remove(&number.sequence);
        }
    }

    /// Returns the acknowledgement to send with `number`: all numbers of its session below the result are resolved. If
    /// that session has ended, this is the value from when `number` was assigned.
    pub fn acked_below(&self, number: RequestId) -> u64 {
        if self.session == Some(number.session) {
            self.lowest_unresolved_sequence()
        } else {
            number.acked_below
        }
    }

    /// Returns whether later writes have used so much of the window that `number` will soon hold them up.
    pub fn will_block_window(&self, number: RequestId) -> bool {
        self.session == Some(number.session)
            && self.next.saturating_sub(number.sequence) >= HELD_WRITE_SEQUENCE_LAG_MAX
    }

    /// Returns the call with the lowest unresolved number, which keeps the window from advancing.
    pub fn lowest_unresolved_call(&self) -> Option<CallId> {
        self.unresolved.iter().next().map(|(_, call)| *call)
    }

    /// Returns the call with the highest unresolved number.
    pub fn highest_unresolved_call(&self) -> Option<CallId> {
        self.unresolved.iter().next_back().map(|(_, call)| *call)
    }

    /// Returns the start of the window: the lowest unresolved number, or the next number if all are resolved.
    fn lowest_unresolved_sequence(&self) -> u64 {
        self.unresolved.iter().next().map_or(self.next, |(sequence, _)| sequence)
    }
}

impl fmt::Debug for SequenceRng {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Random")
    }
}
