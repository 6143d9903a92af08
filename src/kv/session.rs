//! Client sessions, which deduplicate retried requests (Raft thesis 6.3).
//!
//! A client gives each request a sequence number in its session. The session caches the reply to each executed request until the
//! client acknowledges it, so a sequence number is in one of four states:
//!
//! | number                         | state                                          |
//! |--------------------------------|------------------------------------------------|
//! | below `acked_below`            | acknowledged; the reply was dropped; refused   |
//! | with a reply                   | executed; a retry gets the cached reply        |
//! | below `acked_below + window`   | open; executed when it comes, in any order     |
//! | above                          | refused until the client acknowledges          |
//!
//! A session normally has one client. If a process's memory was cloned, or the log started over while clients kept running, two
//! clients may use the same sequence numbers. The fingerprint cached with each reply keeps the second client from receiving the
//! first one's reply. Fingerprints are not replicated state, because snapshots omit them: a reply loaded from a snapshot matches
//! any command with its sequence number. Either way such an entry changes nothing, so replicas stay equal.
//!
//! Everything else here is replicated state, determined by the log alone. That includes the expiry queue, which holds each
//! session once, keyed by its last use when it was queued. Each entry processes a bounded number of queued sessions. The progress
//! affects the session table, so snapshots carry the queue as well.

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

/// An executed request with its cached reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ExecutedRequest {
    pub(super) sequence: u64,
    /// The entry that executed it.
    pub(super) at: Index,
    pub(super) reply: CachedReply,
    /// The request's fingerprint; `None` if the reply was loaded from a snapshot.
    pub(super) fingerprint: Option<WriteFingerprint>,
}

impl ExecutedRequest {
    /// Whether `asked` is known to differ from the executed request.
    pub(super) fn has_different_fingerprint(&self, asked: WriteFingerprint) -> bool {
        self.fingerprint.is_some_and(|executed| executed != asked)
    }
}

#[derive(Clone, Debug)]
pub(super) struct Session {
    pub(super) owner: SessionOwner,
    /// Log time of its last request.
    pub(super) last_used: LogTime,
    /// Its key in the expiry queue; at most `last_used`.
    pub(super) queued: LogTime,
    /// At least 1. Never decreases.
    pub(super) acked_below: u64,
    /// Sorted by sequence number, each below `acked_below + window`. Up to a quarter, at the front, are acknowledged: they are no
    /// replicated state, and wait to be dropped together. One reply is stored inline, so a client with one request at a time needs
    /// no extra memory.
    pub(super) replies: SmallVec<[ExecutedRequest; 1]>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Sessions {
    pub(super) table: OrdMap<SessionId, Arc<Session>>,
    /// `(session.queued, id)` of every session in the table.
    queue: OrdSet<(LogTime, SessionId)>,
    /// At most the earliest time in `queue`, so that most entries need not look there. No replicated state.
    queued_min: LogTime,
    /// Unacknowledged replies in all sessions.
    replies: usize,
}

/// The place for the reply to a request that has not been executed.
pub(super) struct ReplyCacheSlot<'a> {
    session: &'a mut Session,
    /// [`Sessions::replies`].
    replies: &'a mut usize,
}

impl ReplyCacheSlot<'_> {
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

    pub(super) fn cached_reply_count(&self) -> usize {
        self.replies
    }

    /// Whether a request with this id would get a cached reply instead of being executed.
    pub(super) fn has_executed(&self, RequestId { session, sequence, .. }: RequestId) -> bool {
        let session = self.table.get(&session);
        session.is_some_and(|session| {
            session.find_cached_reply(sequence, u32::MAX).is_ok_and(|found| found.is_some())
        })
    }

    /// The earliest log time at which an entry may find a session to expire.
    pub(super) fn next_expiry(&self, limits: &Limits) -> Option<LogTime> {
        let (queued, _) = self.queue.get_min()?;
        Some(LogTime(queued.0.saturating_add(limits.session_ttl_ms)))
    }

    /// Opens a session, unless the table is full.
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

    /// Updates the session's last use and acknowledgements, and returns the cached reply if the request was executed before. If
    /// there is none, the caller executes the request and records it in the vacancy.
    pub(super) fn begin_request(
        &mut self,
        owner: SessionOwner,
        number: RequestId,
        now: LogTime,
        limits: &Limits,
    ) -> Result<(Option<ExecutedRequest>, ReplyCacheSlot<'_>), SessionError> {
        let session = live_session(&mut self.table, number.session, owner, now, limits)?;
        session.last_used = now;
        self.replies -= session.acknowledge(number.acked_below);
        let found = session.find_cached_reply(number.sequence, limits.window)?;
        Ok((found, ReplyCacheSlot { session, replies: &mut self.replies }))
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
            if !self.queued_min.has_expired(limits.session_ttl_ms, now) {
                return;
            }
            let Some(&(queued, id)) = self.queue.get_min() else { return };
            self.queued_min = queued;
            if queued.has_expired(limits.session_ttl_ms, now) {
                self.expire_or_requeue(id, now, limits);
            }
        }
    }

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

/// The session, if it exists and belongs to `owner`. A session past its TTL is expired even if it is still queued.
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
    pub(super) fn unacknowledged(&self) -> &[ExecutedRequest] {
        &self.replies[self.count_replies_below(self.acked_below)..]
    }

    /// How many replies are below `sequence`. The numbers seldom have gaps, and then no search is needed.
    fn count_replies_below(&self, sequence: u64) -> usize {
        let replies = &self.replies[..];
        let distance = replies.first().map_or(0, |first| sequence.saturating_sub(first.sequence));
        let most = distance.min(replies.len() as u64) as usize;
        match replies[..most].last() {
            Some(last) if last.sequence >= sequence => {
                replies.partition_point(|kept| kept.sequence < sequence)
            }
            Some(_) | None => most,
        }
    }

    /// Returns how many replies are newly acknowledged.
    fn acknowledge(&mut self, acked_below: u64) -> usize {
        if acked_below <= self.acked_below {
            return 0;
        }
        let before = self.count_replies_below(self.acked_below);
        let acknowledged = self.count_replies_below(acked_below);
        self.acked_below = acked_below;
        if acknowledged * 4 >= self.replies.len() {
            self.replies.drain(..acknowledged);
            // Release memory after a burst, so that an idle session is always small.
            if self.replies.spilled() && self.replies.len() * 4 <= self.replies.capacity() {
                self.replies.shrink_to_fit();
            }
        }
        acknowledged - before
    }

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
        Ok(self
            .replies
            .get(self.count_replies_below(sequence))
            .filter(|kept| kept.sequence == sequence)
            .copied())
    }
}
