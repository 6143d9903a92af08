//! What the client remembers about a write that it is trying to cancel.
//!
//! A full disk may refuse both the write and its [cancellation](super). Either can settle the doubt once there is space, so
//! the client sends them alternately: whenever one is refused, the other is next.

use smallvec::SmallVec;

use crate::clerk::machine::CallOutcome;
use crate::wire::client::Refusal;

/// What an *attempt*, one request that is sent for a call, asks the server to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::clerk::machine) enum AttemptKind {
    /// Execute the call's own operation, such as a write.
    Original,
    /// Cancel the call's write.
    Cancellation,
}

impl AttemptKind {
    fn other(self) -> Self {
        match self {
            Self::Original => Self::Cancellation,
            Self::Cancellation => Self::Original,
        }
    }
}

/// The state of a write that the client is trying to cancel.
#[derive(Debug)]
pub(in crate::clerk::machine) struct Cancellation {
    /// The refusal of the write, with which the call ends if the cancellation succeeds.
    refusal: Refusal,
    /// The request ids of the cancellations that were sent, and may have been or may yet be executed.
    requests: SmallVec<u64, 2>,
    /// What the client sends next.
    next: AttemptKind,
}

impl Cancellation {
    /// Begins to cancel a write that has met `refusal`.
    pub(super) fn new(refusal: Refusal) -> Self {
        Self { refusal, requests: SmallVec::new(), next: AttemptKind::Cancellation }
    }

    /// Returns whether the next attempt is a cancellation, instead of the write itself.
    pub(in crate::clerk::machine) fn is_due(&self) -> bool {
        self.next == AttemptKind::Cancellation
    }

    /// Returns whether `request` is a cancellation that may be executed.
    pub(super) fn has_request(&self, request: u64) -> bool {
        self.requests.contains(&request)
    }

    /// Returns the outcome of the call, once its write is known to have had no effect.
    pub(super) fn outcome(&self) -> CallOutcome {
        CallOutcome::NotDone(self.refusal.clone())
    }

    /// Records that a cancellation was sent with the id `request`.
    pub(super) fn on_sent(&mut self, request: u64) {
        self.requests.push(request);
    }

    /// Records that `request` will never be executed.
    pub(super) fn forget_request(&mut self, request: u64) {
        self.requests.retain(|sent| *sent != request);
    }

    /// Records that an attempt met a refusal that will not end soon, such as for the quota or a full disk.
    pub(super) fn on_lasting_refusal(&mut self, refused: AttemptKind) {
        self.next = refused.other();
    }

    /// Makes the write itself the next attempt, because its application has resumed it, or its result is needed.
    pub(in crate::clerk::machine) fn send_write_next(&mut self) {
        self.next = AttemptKind::Original;
    }
}
