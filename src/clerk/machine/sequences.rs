//! The sequence numbers of a client's writes: one session, and which of its numbers are unresolved.
//!
//! A session id is an index in one log. After a cluster is bootstrapped again or rolled back to copies, another client may have
//! the same id in the new log. So each session starts at a random sequence number: two clients that share an id are further apart
//! than any window, the map refuses one of them, and that client opens its own session.

use std::fmt;

use super::CallId;
use super::id_map::IdMap;
use crate::kv::{RequestId, SessionId};
use crate::wire::turn::HELD_WRITE_SEQUENCE_LAG_MAX;

/// The client's session, if one is open, and its sequence numbers.
#[derive(Debug)]
pub struct SequenceNumbers {
    id: Option<SessionId>,
    next: u64,
    /// By sequence number.
    unresolved: IdMap<u64, CallId>,
    window: u64,
    random: SequenceRng,
}

/// Draws random numbers only when they are needed, so that two clones of a process draw different ones.
struct SequenceRng(Box<dyn FnMut() -> u64 + Send>);

impl SequenceNumbers {
    /// Starts without a session. At most `window` numbers may be unresolved at once. `random` picks each session's first number.
    pub fn new(window: u64, random: impl FnMut() -> u64 + Send + 'static) -> Self {
        let random = SequenceRng(Box::new(random));
        Self { id: None, next: 1, unresolved: IdMap::default(), window, random }
    }

    /// The open session.
    pub fn session_id(&self) -> Option<SessionId> {
        self.id
    }

    /// Whether a session is open.
    pub fn has_session(&self) -> bool {
        self.id.is_some()
    }

    /// Starts a new session, whose numbers begin at a random point in the lowest quarter of the `u64` range.
    pub fn open_session(&mut self, id: SessionId) {
        self.id = Some(id);
        self.next = 1 + (self.random.0)() / 4;
        self.unresolved.clear();
    }

    /// The session `id` has expired or was closed. A newer session stays open.
    pub fn end_session(&mut self, id: SessionId) {
        if self.id == Some(id) {
            self.id = None;
            self.unresolved.clear();
        }
    }

    /// How many numbers could be drawn now.
    pub fn free_sequence_number_count(&self) -> u64 {
        if self.id.is_some() {
            (self.lowest_unresolved_sequence() + self.window).saturating_sub(self.next)
        } else {
            0
        }
    }

    /// The next number, if a session is open and its window has room.
    pub fn assign_next(&mut self, call: CallId) -> Option<RequestId> {
        if self.free_sequence_number_count() == 0 {
            return None;
        }
        let session = self.id?;
        let sequence = self.next;
        self.next += 1;
        self.unresolved.insert(sequence, call);
        Some(RequestId { session, sequence, acked_below: self.lowest_unresolved_sequence() })
    }

    /// The caller has the outcome of this number's write, or has dropped it: it will not be sent again.
    pub fn mark_resolved(&mut self, number: RequestId) {
        if self.id == Some(number.session) {
            self.unresolved.remove(&number.sequence);
        }
    }

    /// All numbers of this session below the result are resolved. For an earlier session, the value from when `number` was drawn.
    pub fn acked_below(&self, number: RequestId) -> u64 {
        if self.id == Some(number.session) { self.lowest_unresolved_sequence() } else { number.acked_below }
    }

    /// Whether later writes have used up so much of the window that this number will soon hold them up.
    pub fn will_block_window(&self, number: RequestId) -> bool {
        self.id == Some(number.session)
            && self.next.saturating_sub(number.sequence) >= HELD_WRITE_SEQUENCE_LAG_MAX
    }

    /// The call with the lowest unresolved number, which keeps the window from advancing.
    pub fn lowest_unresolved_call(&self) -> Option<CallId> {
        self.unresolved.iter().next().map(|(_, call)| *call)
    }

    /// The call with the highest unresolved number.
    pub fn highest_unresolved_call(&self) -> Option<CallId> {
        self.unresolved.iter().next_back().map(|(_, call)| *call)
    }

    fn lowest_unresolved_sequence(&self) -> u64 {
        self.unresolved.iter().next().map_or(self.next, |(sequence, _)| sequence)
    }
}

impl fmt::Debug for SequenceRng {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Random")
    }
}
