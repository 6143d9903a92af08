//! The numbers of a clerk's writes: one session, and which of its sequences are still unresolved.
//!
//! A session's id is a place in one log. Where a cluster was begun anew, or put back from copies, another
//! clerk has the same id in the new log. So each session begins at a random sequence: two that share an id
//! lie further apart than any window, the map refuses one of them, and that one opens a session of its own.

use std::collections::BTreeMap;
use std::fmt;

use super::CallId;
use crate::kv::{RequestId, SessionId};

/// The clerk's session, open or not, and its numbers.
#[derive(Debug)]
pub struct Numbers {
    id: Option<SessionId>,
    next: u64,
    /// By sequence.
    unresolved: BTreeMap<u64, CallId>,
    window: u64,
    random: Random,
}

/// Random numbers, drawn when they are needed: two copies of one process do not draw the same.
struct Random(Box<dyn FnMut() -> u64 + Send>);

impl Numbers {
    /// None open yet. At most `window` numbers may be unresolved at once. Sessions begin where `random` says.
    pub fn new(window: u64, random: impl FnMut() -> u64 + Send + 'static) -> Self {
        let random = Random(Box::new(random));
        Self { id: None, next: 1, unresolved: BTreeMap::new(), window, random }
    }

    /// The open session.
    pub fn id(&self) -> Option<SessionId> {
        self.id
    }

    /// Whether one is open.
    pub fn is_open(&self) -> bool {
        self.id.is_some()
    }

    /// A new session: numbers begin again, somewhere in the lower quarter of all there are.
    pub fn open(&mut self, id: SessionId) {
        self.id = Some(id);
        self.next = 1 + (self.random.0)() / 4;
        self.unresolved.clear();
    }

    /// This session has expired or was given back. Another one that is open by now stays open.
    pub fn ended(&mut self, id: SessionId) {
        if self.id == Some(id) {
            self.id = None;
            self.unresolved.clear();
        }
    }

    /// How many numbers could be drawn now.
    pub fn room(&self) -> u64 {
        if self.id.is_some() { (self.low() + self.window).saturating_sub(self.next) } else { 0 }
    }

    /// The next number, if a session is open and its window has room.
    pub fn draw(&mut self, call: CallId) -> Option<RequestId> {
        let session = self.id.filter(|_| self.room() > 0)?;
        let sequence = self.next;
        self.next += 1;
        self.unresolved.insert(sequence, call);
        Some(RequestId { session, sequence, acked_below: self.low() })
    }

    /// The caller has the outcome of this number's write, or has dropped it: it will not be sent again.
    pub fn resolved(&mut self, number: RequestId) {
        if self.id == Some(number.session) {
            self.unresolved.remove(&number.sequence);
        }
    }

    /// Every number of that session below this one is resolved. Of an earlier session no more is known than
    /// when the number was drawn.
    pub fn acked_below(&self, number: RequestId) -> u64 {
        if self.id == Some(number.session) { self.low() } else { number.acked_below }
    }

    /// The call that keeps the window where it is.
    pub fn lowest(&self) -> Option<CallId> {
        self.unresolved.first_key_value().map(|(_, call)| *call)
    }

    fn low(&self) -> u64 {
        self.unresolved.first_key_value().map_or(self.next, |(sequence, _)| *sequence)
    }
}

impl fmt::Debug for Random {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Random")
    }
}
