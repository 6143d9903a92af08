//! Client sessions, which deduplicate retried requests (Raft thesis 6.3).
//!
//! A client gives each request a sequence number in its session. The session caches the reply to each executed request
//! until the client acknowledges it, by sending a higher `acked_below` with a later request. The *window* limits how
//! far a client may run ahead of its acknowledgements. A sequence number is therefore in one of four states:
//!
//! | number                         | state                                          |
//! |--------------------------------|------------------------------------------------|
//! | below `acked_below`            | acknowledged; the reply was dropped; refused   |
//! | with a reply                   | executed; a retry gets the cached reply        |
//! | below `acked_below + window`   | open; executed when it comes, in any order     |
//! | above                          | refused until the client acknowledges          |
//!
//! # Fingerprints
//!
//! A session normally has one client. If a process's memory was cloned, or the log started over while clients kept
//! running, two clients may use the same sequence numbers. Each cached reply therefore has a *fingerprint*, a checksum
//! of its request, which keeps the second client from receiving the first client's reply.
//!
//! Snapshots omit fingerprints, so a reply that was loaded from a snapshot matches any command with its sequence
//! number. Members may thus answer such an entry differently. None of them executes it, so their maps stay equal.
//!
//! # Expiry
//!
//! A session expires once it has been idle for `Limits::session_ttl_ms` of log time, the leader's clock as carried by
//! the entries. The expiry queue holds each session once, under the time of its last use when it was queued. A request
//! does not move the session in the queue. Instead, a session that reaches the head is queued again if it was used
//! meanwhile.
//!
//! Each entry processes a bounded number of queued sessions. That progress decides which sessions exist, so the queue
//! is replicated state, and snapshots carry it.

use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use raftmap_storage::types::Index;
use smallvec::SmallVec;

use super::cached_reply::CachedReply;
use super::command::RequestId;
use super::command::{LogTime, SessionError, SessionId, SessionOwner, WriteFingerprint};
use super::limits::Limits;

/// The maximum number of sessions that one entry takes from the expiry queue, so that no entry takes long. An entry opens at most
/// one session, so expiry always keeps up.
const SESSIONS_EXPIRED_PER_ENTRY_MAX: usize = 64;

/// Acknowledged replies are dropped once they make up one part in this many of a session's replies.
const ACKNOWLEDGED_REPLIES_DIVISOR: usize = 4;

/// A session's reply buffer shrinks once its capacity is this multiple of the replies in it.
const REPLY_BUFFER_SHRINK_FACTOR: usize = 4;

/// An executed request with its cached reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ExecutedRequest {
    pub(super) sequence: u64,
    /// The index of the entry that executed the request.
    pub(super) at: Index,
    pub(super) reply: CachedReply,
    /// The request's fingerprint; `None` if the reply was loaded from a snapshot.
    pub(super) fingerprint: Option<WriteFingerprint>,
}

impl ExecutedRequest {
    /// Returns whether a request with the fingerprint `asked` is known to differ from the executed request.
    pub(super) fn has_different_fingerprint(&self, asked: WriteFingerprint) -> bool {
        self.fingerprint.is_some_and(|executed| executed != asked)
    }
}

/// The state of one client's session.
#[derive(Clone, Debug)]
pub(super) struct Session {
    /// The only client identity that may use the session.
    pub(super) owner: SessionOwner,
    /// The log time of the session's last request.
    pub(super) last_used: LogTime,
    /// The time under which the session is in the expiry queue. At most `last_used`.
    pub(super) queued: LogTime,
    /// The client has acknowledged all lower sequence numbers. This starts at 1 and never decreases.
    pub(super) acked_below: u64,
    /// The cached replies, sorted by sequence number, each below `acked_below + window`.
    ///
    /// Up to a quarter of them, at the front, are already acknowledged and wait to be dropped together. Those are not
    /// replicated state. One reply is stored inline, so a client with one request at a time needs no allocation.
    pub(super) replies: SmallVec<ExecutedRequest, 1>,
}

/// All sessions of a map. Clones share their data copy-on-write.
#[derive(Clone, Debug, Default)]
pub(super) struct Sessions {
    /// The sessions by id, including expired sessions that have not been removed yet.
    pub(super) table: OrdMap<SessionId, Arc<Session>>,
    /// The expiry queue: `(session.queued, id)` of every session in the table.
    queue: OrdSet<(LogTime, SessionId)>,
    /// A lower bound of the earliest time in `queue`, so that most entries need not look at the queue. This is not
    /// replicated state.
    queued_min: LogTime,
    /// The number of unacknowledged replies in all sessions.
    replies: usize,
}

/// A handle through which the caller caches the reply to a request, once it has executed the request.
pub(super) struct ReplyCacheSlot<'a> {
    session: &'a mut Session,
    /// The count of unacknowledged replies in all sessions.
    replies: &'a mut usize,
}

impl ReplyCacheSlot<'_> {
    /// Caches the reply, keeping the session's replies sorted by sequence number.
    pub(super) fn record(self, executed: ExecutedRequest) {
        let position = self.session.count_replies_below(executed.sequence);
        self.session.replies.insert(position, executed);
        *self.replies += 1;
    }
}

impl Sessions {
    pub(super) fn len(&self) -> usize {
        self.table.len()
    }

    /// Returns the number of unacknowledged replies in all sessions.
    pub(super) fn cached_reply_count(&self) -> usize {
        self.replies
    }

    /// Returns whether the session holds a cached reply for this request id.
    pub(super) fn has_executed(&self, RequestId { session, sequence, .. }: RequestId) -> bool {
        let Some(session) = self.table.get(&session) else { return false };

        // The window makes no difference here, because a number beyond it has no reply.
        matches!(session.find_cached_reply(sequence, u32::MAX), Ok(Some(_)))
    }

    /// Returns the earliest log time at which an entry may find a session to expire, or `None` without sessions.
    pub(super) fn next_expiry(&self, limits: &Limits) -> Option<LogTime> {
        let (queued, _) = self.queue.get_min()?;
        Some(LogTime(queued.0.saturating_add(limits.session_ttl_ms)))
    }

    /// Opens a session. Returns `false` if the table is full.
    pub(super) fn open(&mut self, id: SessionId, owner: SessionOwner, now: LogTime, limits: &Limits) -> bool {
        if self.len() as u64 >= u64::from(limits.sessions) {
            sometimes!("a session was refused at the session limit");
            return false;
        }

        let last_used = now;
        let queued = now;
        self.insert(id, Session { owner, last_used, queued, acked_below: 1, replies: SmallVec::new() });
        true
    }

    /// Adds a session that is not in the table.
    pub(super) fn insert(&mut self, id: SessionId, session: Session) {
        self.replies += session.replies.len();
        self.queue.insert((session.queued, id));
        self.queued_min = self.queued_min.min(session.queued);
        self.table.insert(id, Arc::new(session));
    }

    /// Removes a session and its cached replies. Fails if the session has expired or belongs to another owner.
    pub(super) fn close(
        &mut self,
        id: SessionId,
        owner: SessionOwner,
        now: LogTime,
        limits: &Limits,
    ) -> Result<(), SessionError> {
        live_session(&mut self.table, id, owner, now, limits)?;
        self.remove(id);
        Ok(())
    }

    /// Updates the session's last use and acknowledgements, and looks up the request's sequence number.
    ///
    /// Returns the cached reply if the request was executed before. Otherwise the caller executes the request, and
    /// records the reply through the returned slot.
    pub(super) fn begin_request(
        &mut self,
        owner: SessionOwner,
        id: RequestId,
        now: LogTime,
        limits: &Limits,
    ) -> Result<(Option<ExecutedRequest>, ReplyCacheSlot<'_>), SessionError> {
        let session = live_session(&mut self.table, id.session, owner, now, limits)?;
        session.last_used = now;
        self.replies -= session.acknowledge(id.acked_below);

        let found = session.find_cached_reply(id.sequence, limits.window)?;
        Ok((found, ReplyCacheSlot { session, replies: &mut self.replies }))
    }

    /// Gives every session that has not expired by `now` another `millis` before it does.
    pub(super) fn postpone(&mut self, millis: u64, now: LogTime, limits: &Limits) {
        for (id, mut session) in self.table.clone() {
            if !session.last_used.has_expired(limits.session_ttl_ms, now) {
                // The session keeps its place in the queue, and is queued again when that is due.
                let last_used = &mut Arc::make_mut(&mut session).last_used;
                last_used.0 = last_used.0.saturating_add(millis);
                self.table.insert(id, session);
            }
        }
    }

    fn remove(&mut self, id: SessionId) {
        if let Some(session) = self.table.remove(&id) {
            self.queue.remove(&(session.queued, id));
            self.replies -= session.unacknowledged().len();
        }
    }

    /// Processes the head of the expiry queue: requeues sessions used since they were queued, and removes the others.
    pub(super) fn expire_idle(&mut self, now: LogTime, limits: &Limits) {
        for _ in 0..SESSIONS_EXPIRED_PER_ENTRY_MAX {
            // The usual case: the lower bound shows that no session is due.
            if !self.queued_min.has_expired(limits.session_ttl_ms, now) {
                return;
            }

            // The bound may have been too low, so check the actual head.
            let Some(&(queued, id)) = self.queue.get_min() else { return };
            self.queued_min = queued;
            if queued.has_expired(limits.session_ttl_ms, now) {
                self.expire_or_requeue(id, now, limits);
            }
        }
    }

    /// Removes a session that is due in the expiry queue, or queues it again if it has been used since it was queued.
    fn expire_or_requeue(&mut self, id: SessionId, now: LogTime, limits: &Limits) {
        match self.table.get_mut(&id) {
            Some(session) if !session.last_used.has_expired(limits.session_ttl_ms, now) => {
                sometimes!("a session queued for expiry had been used since");
                let session = Arc::make_mut(session);
                self.queue.remove(&(session.queued, id));
                session.queued = session.last_used;
                self.queue.insert((session.queued, id));
            }
            Some(_) | None => {
                sometimes!("a session expired");
                self.remove(id);
            }
        }
    }
}

/// Returns the session for writing, if it exists and belongs to `owner`. A session past its TTL counts as expired even
/// if it has not been removed yet.
fn live_session<'a>(
    table: &'a mut OrdMap<SessionId, Arc<Session>>,
    id: SessionId,
    owner: SessionOwner,
    now: LogTime,
    limits: &Limits,
) -> Result<&'a mut Session, SessionError> {
    let session = table.get_mut(&id).ok_or(SessionError::SessionExpired)?;
    if session.last_used.has_expired(limits.session_ttl_ms, now) {
        return Err(SessionError::SessionExpired);
    }
    if session.owner != owner {
        return Err(SessionError::NotOwner);
    }

    Ok(Arc::make_mut(session))
}

impl Session {
    /// Returns the cached replies that the client may still ask for.
    pub(super) fn unacknowledged(&self) -> &[ExecutedRequest] {
        &self.replies[self.count_replies_below(self.acked_below)..]
    }

    /// Returns the number of cached replies with a sequence number below `sequence`.
    fn count_replies_below(&self, sequence: u64) -> usize {
        let replies = &self.replies[..];

        // Sequence numbers seldom have gaps, so the distance from the first reply is usually the answer.
        let distance = replies.first().map_or(0, |first| sequence.saturating_sub(first.sequence));
        let guess = distance.min(replies.len() as u64) as usize;

        // Search only if a gap has made that guess too high.
        match replies[..guess].last() {
            Some(last) if last.sequence >= sequence => {
                replies.partition_point(|cached| cached.sequence < sequence)
            }
            Some(_) | None => guess,
        }
    }

    /// Records that the client has received all replies below `acked_below`. Returns the number of replies that are
    /// newly acknowledged.
    fn acknowledge(&mut self, acked_below: u64) -> usize {
        if acked_below <= self.acked_below {
            return 0;
        }

        let before = self.count_replies_below(self.acked_below);
        let acknowledged = self.count_replies_below(acked_below);
        self.acked_below = acked_below;

        // Dropping replies shifts all later ones, so wait until enough of them can be dropped together.
        if acknowledged * ACKNOWLEDGED_REPLIES_DIVISOR >= self.replies.len() {
            self.replies.drain(..acknowledged);

            // Release memory after a burst, so that an idle session is always small.
            if self.replies.spilled()
                && self.replies.len() * REPLY_BUFFER_SHRINK_FACTOR <= self.replies.capacity()
            {
                self.replies.shrink_to_fit();
            }
        }

        acknowledged - before
    }

    /// Returns the cached reply for `sequence`, or `None` if the request is new. Fails if the number has been
    /// acknowledged, or is beyond the window.
    fn find_cached_reply(&self, sequence: u64, window: u32) -> Result<Option<ExecutedRequest>, SessionError> {
        let acked_below = self.acked_below;
        let Some(distance) = sequence.checked_sub(acked_below) else {
            sometimes!("a retry arrived after its client had acknowledged the reply");
            return Err(SessionError::BelowAcknowledged { acked_below });
        };
        if distance >= u64::from(window) {
            return Err(SessionError::WindowExceeded {
                below: acked_below.saturating_add(u64::from(window)),
            });
        }

        let candidate = self.replies.get(self.count_replies_below(sequence));
        Ok(candidate.filter(|cached| cached.sequence == sequence).copied())
    }
}
