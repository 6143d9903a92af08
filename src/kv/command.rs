//! The requests that log entries make of the map, and their results.
//!
//! A client that gets no response cannot know whether its write took effect, so it retries. To make that safe, the
//! client opens a [session](SessionId) and numbers its writes. The map executes each number once, and caches the reply
//! until the client acknowledges it.
//!
//! The types nest as follows, from the log entry inwards:
//!
//! | type         | content                                                                |
//! |--------------|------------------------------------------------------------------------|
//! | [`Proposal`] | a request, and the leader's [`LogTime`] when it appended the entry     |
//! | [`Request`]  | an action on a session, a write, a transaction, or just a tick of time |
//! | [`Write`]    | a command, and the [`RequestId`] that identifies its retries           |
//! | [`Command`]  | one change to one key                                                  |
//!
//! Applying a proposal yields an [`ApplyOutcome`], which contains the [`Reply`] if the request was a command.
//!
//! These types are stored in the log with bincode, which identifies variants and fields by position. A new fact therefore
//! gets a new variant at the end. A node that meets an unknown variant stops, because skipping it would change its map.

use std::fmt;

use bytes::Bytes;
use raftmap_storage::types::Index;
use serde::{Deserialize, Serialize};

use super::command_ref::CommandRef;
use super::disposable::{VICTIMS_MAX, Victim};
use super::limits::{LimitError, Limits};
use super::outage::RESUMED_KEYS_MAX;
use super::query::select::SelectedKey;
use super::transaction::{Aborted, Transact, Transacted};
use crate::codec::{self, CodecError, octets};

/// *Log time* in milliseconds, in which TTLs are measured: the leader's monotonic clock, carried by the entries. It is
/// not a date, and never goes back. After an outage it jumps ahead by the time that a quorum has measured.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct LogTime(pub u64);

impl LogTime {
    /// Returns whether something that was last used at `self`, and lives for `ttl_ms`, has expired by `now`. The
    /// boundary counts as expired.
    pub(super) fn has_expired(self, ttl_ms: u64, now: Self) -> bool {
        self.0.saturating_add(ttl_ms) <= now.0
    }
}

/// The id of a *session*, the map's record of one client's numbered writes, by which it detects retries. The id is the
/// log index of the entry that opened the session, so it is never reused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct SessionId(pub u64);

impl fmt::Display for SessionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A session's owner: a hash of the identity in the client's certificate. Set by the server, never by the client.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct SessionOwner(pub [u8; 16]);

/// One change to one key.
///
/// A key's *version* is the log index of its last change, so versions increase but have gaps. Version 0 means that the
/// key is absent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Store `value` under `key`, replacing any old value.
    Put {
        /// The key: not empty, and at most [`Limits::key_bytes`] long.
        #[serde(with = "octets")]
        key: Bytes,
        /// The value: possibly empty, and at most [`Limits::value_bytes`] long.
        #[serde(with = "octets")]
        value: Bytes,
    },
    /// Append `value` to the value of `key`; an absent key counts as empty and is created.
    Append {
        /// The key: not empty, and at most [`Limits::key_bytes`] long.
        #[serde(with = "octets")]
        key: Bytes,
        /// The bytes to append, possibly none. The resulting value must be at most [`Limits::value_bytes`] long.
        #[serde(with = "octets")]
        value: Bytes,
    },
    /// Remove `key`.
    Delete {
        /// The key: not empty, and at most [`Limits::key_bytes`] long.
        #[serde(with = "octets")]
        key: Bytes,
    },
    /// Store `value` under `key` if its version is still `version`.
    CompareAndPut {
        /// The key: not empty, and at most [`Limits::key_bytes`] long.
        #[serde(with = "octets")]
        key: Bytes,
        /// The version that the key must have, or 0 if the key must be absent.
        version: u64,
        /// The value: possibly empty, and at most [`Limits::value_bytes`] long.
        #[serde(with = "octets")]
        value: Bytes,
    },
}

/// A checksum of a write, which tells a retry from a different write with the same sequence number. It is kept in
/// memory only, never in a file or a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WriteFingerprint(pub u32);

impl Command {
    /// Returns a checksum of the command. Different commands collide with a chance of about 1 in 2^32.
    pub fn fingerprint(&self) -> WriteFingerprint {
        CommandRef::from(self).fingerprint()
    }

    /// Returns the key that the command changes.
    pub fn key(&self) -> &Bytes {
        match self {
            Self::Put { key, .. }
            | Self::Append { key, .. }
            | Self::Delete { key }
            | Self::CompareAndPut { key, .. } => key,
        }
    }

    /// Returns the length of the command's value in bytes, or 0 for a delete.
    pub fn value_len(&self) -> usize {
        match self {
            Self::Put { value, .. } | Self::Append { value, .. } | Self::CompareAndPut { value, .. } => {
                value.len()
            }
            Self::Delete { .. } => 0,
        }
    }

    /// Checks the command against `limits`; call this before proposing it. The total length after an append depends on the map,
    /// and is checked when the command is applied.
    ///
    /// # Errors
    /// [`LimitError`] says which limit and by how much.
    pub fn check(&self, limits: &Limits) -> Result<(), LimitError> {
        CommandRef::from(self).check(limits)
    }
}

/// The identity of a write or a transaction. The map executes each one once, however often it arrives.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestId {
    /// The session that the sequence number belongs to.
    pub session: SessionId,
    /// The sequence number in the session, from 1. A retry uses the same number.
    pub sequence: u64,
    /// The client has received the outcome of every write with a lower sequence number and will not retry it, so those cached
    /// replies may be dropped. Never decreases; at most `sequence`.
    pub acked_below: u64,
}

/// A command with its request id.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Write {
    /// The id by which the map recognizes a retry.
    pub id: RequestId,
    /// The change to make.
    pub command: Command,
}

/// The result of a command. Never holds a value, so that a session's cached replies stay small.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Reply {
    /// The value was stored.
    Put {
        /// The key's new version.
        version: u64,
    },
    /// The bytes were appended.
    Append {
        /// The key's new version.
        version: u64,
        /// The new length of the value in bytes.
        length: u64,
    },
    /// The key is now absent.
    Delete {
        /// Whether the key existed.
        existed: bool,
    },
    /// The version was the expected one, and the value is stored.
    Swapped {
        /// The key's new version.
        version: u64,
    },
    /// The version differed, and nothing changed.
    Mismatch {
        /// The key's version, or 0 if the key is absent.
        current: u64,
    },
    /// The key or the value is outside the limits, and nothing changed. The command counts as executed, so a retry gets
    /// the same reply.
    OutsideLimits(LimitError),
}

/// The request in one log entry, timestamped by the leader that appended it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proposal {
    /// The leader's log time. If it is earlier than the map's log time, the map's is used.
    pub at: LogTime,
    /// The request.
    pub request: Request,
}

/// A request to the state machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// Open a session. Not idempotent: a retry opens a second session, and the first is left to expire.
    Open {
        /// The new session's owner.
        owner: SessionOwner,
    },
    /// Close a session and drop its cached replies.
    Close {
        /// The requesting client.
        owner: SessionOwner,
        /// The session.
        session: SessionId,
    },
    /// Execute a command exactly once.
    Write {
        /// The requesting client.
        owner: SessionOwner,
        /// The command and its request id.
        write: Write,
    },
    /// Advance log time only, so that idle sessions expire when nothing else is written.
    Tick,
    /// Execute a transaction exactly once.
    Transact {
        /// The requesting client.
        owner: SessionOwner,
        /// The transaction and its request id.
        transact: Transact,
    },
    /// Advance log time over an outage, which does not count for sessions and leases.
    Resume {
        /// Further keys to postpone, as earlier releases have listed them.
        #[serde(deserialize_with = "codec::deserialize_at_most::<RESUMED_KEYS_MAX, _, _>")]
        leased: Vec<SelectedKey>,
    },
    /// As [`Request::Tick`], but remove fewer expired keys, so that the writes behind the entry wait less.
    ShortTick {
        /// The most keys to remove. All members must remove the same keys, so the number is part of the entry.
        keys_max: u16,
    },
    /// Take the sequence number of a write that is in doubt, so that no attempt of that write is executed later. If the
    /// write was executed already, the outcome is that of a retry.
    Cancel {
        /// The requesting client.
        owner: SessionOwner,
        /// The request id of the write.
        id: RequestId,
    },
    /// End the leases of a private map's clients, which have ended with its last run.
    EndPrivateLeases {
        /// Whether those leases are left to their TTLs instead, whatever opens follow.
        spares: bool,
    },
    /// Convert some jobs of release 0.9.0.
    ConvertJobs,
    /// Remove entries of caches, unless they have been written since the leader chose them.
    Evict {
        /// The pairs.
        #[serde(deserialize_with = "codec::deserialize_at_most::<VICTIMS_MAX, _, _>")]
        victims: Vec<Victim>,
    },
    /// Replace the map's *anchors*, which tie log time to the members' clocks. Only a leader interprets them.
    Anchor {
        /// At most [`ANCHORS_BYTES_MAX`] bytes.
        #[serde(with = "octets")]
        anchors: Bytes,
    },
}

/// The most bytes that a map's anchors take. Those of one member take up to 106.
pub const ANCHORS_BYTES_MAX: usize = 8 << 10;

/// The most bytes of a proposal with anchors, which the map's limits do not concern.
const ANCHOR_PROPOSAL_BYTES_MAX: usize = ANCHORS_BYTES_MAX + 16;

impl Request {
    /// Returns the session owner and the request id of a write, a transaction or a cancellation.
    pub fn owner_and_request_id(&self) -> Option<(SessionOwner, RequestId)> {
        match self {
            Self::Write { owner, write: Write { id, .. } }
            | Self::Transact { owner, transact: Transact { id, .. } }
            | Self::Cancel { owner, id } => Some((*owner, *id)),
            Self::Open { .. }
            | Self::Close { .. }
            | Self::Tick
            | Self::Resume { .. }
            | Self::ShortTick { .. }
            | Self::EndPrivateLeases { .. }
            | Self::Evict { .. }
            | Self::Anchor { .. }
            | Self::ConvertJobs => None,
        }
    }

    /// Returns the fingerprint of the request's command or transaction, or `None` for any other request.
    pub fn fingerprint(&self) -> Option<WriteFingerprint> {
        match self {
            Self::Write { write, .. } => Some(write.command.fingerprint()),
            Self::Transact { transact, .. } => Some(transact.transaction.fingerprint()),
            Self::Open { .. }
            | Self::Close { .. }
            | Self::Tick
            | Self::Resume { .. }
            | Self::ShortTick { .. }
            | Self::Cancel { .. }
            | Self::EndPrivateLeases { .. }
            | Self::Evict { .. }
            | Self::Anchor { .. }
            | Self::ConvertJobs => None,
        }
    }
}

impl Proposal {
    /// Appends the encoded proposal to `out`, which may already hold the entry's kind.
    ///
    /// # Errors
    /// [`CodecError::TooLong`] if key and value exceed `limits`; `out` is then unchanged.
    pub fn encode_into(&self, out: &mut Vec<u8>, limits: &Limits) -> Result<(), CodecError> {
        let is_anchor = matches!(self.request, Request::Anchor { .. });
        codec::encode_into(
            self,
            out,
            if is_anchor { ANCHOR_PROPOSAL_BYTES_MAX } else { limits.proposal_bytes() },
        )
    }

    /// Decodes a proposal. Key and value are copied out of `bytes`.
    ///
    /// # Errors
    /// [`CodecError`] if `bytes` are not exactly one proposal, or are longer than `limits` allow.
    pub fn decode(bytes: &[u8], limits: &Limits) -> Result<Self, CodecError> {
        // Only anchors may exceed the map's limits.
        if bytes.len() > limits.proposal_bytes()
            && let Ok(proposal @ Self { request: Request::Anchor { .. }, .. }) =
                codec::decode(bytes, ANCHOR_PROPOSAL_BYTES_MAX)
        {
            return Ok(proposal);
        }
        codec::decode(bytes, limits.proposal_bytes())
    }
}

/// The result of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum ApplyOutcome {
    /// The session is open.
    Opened {
        /// The session id: the index of this entry.
        session: SessionId,
    },
    /// No session was opened, because the map already has [`Limits::sessions`] sessions and none is known to have
    /// expired. The client may try again later.
    TableFull,
    /// The session is closed.
    Closed,
    /// The command was executed by this entry.
    Executed {
        /// This entry's index.
        at: Index,
        /// The command's result.
        reply: Reply,
    },
    /// The command was executed by an earlier entry, and this one did nothing.
    Duplicate {
        /// The index of the earlier entry that executed the command.
        at: Index,
        /// The cached result.
        reply: Reply,
    },
    /// Log time advanced.
    Ticked,
    /// This entry did not execute the request.
    Refused {
        /// The reason.
        reason: SessionError,
    },
    /// The transaction was executed, by this entry or an earlier one.
    Transacted {
        /// The index of the entry that executed it.
        at: Index,
        /// The transaction's result.
        result: Result<Transacted, Aborted>,
    },
    /// A cancellation has taken the sequence number, so no write with that number is ever executed.
    Cancelled {
        /// The index of the cancellation's entry.
        at: Index,
    },
}

/// Why this entry did not execute a request. An earlier entry may still have executed it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, thiserror::Error)]
pub enum SessionError {
    /// The client has already acknowledged this sequence number (they start at 1), so the cached reply was dropped. The request
    /// is never executed again.
    #[error("sequence numbers below {acked_below} have been acknowledged and are never executed again")]
    BelowAcknowledged {
        /// Lower sequence numbers are acknowledged.
        acked_below: u64,
    },
    /// The session expired, was closed, or was never opened. The outcome of its pending requests can no longer be retrieved.
    #[error("no such session: it expired, was closed or never opened")]
    SessionExpired,
    /// The session has a different owner.
    #[error("the session belongs to another certificate: open a new session with this client's certificate")]
    NotOwner,
    /// The sequence number is [`Limits::window`] or more above the lowest unacknowledged one: acknowledge first. Not executed.
    #[error(
        "the session has too many unacknowledged requests, its window ends at sequence number {below}: acknowledge earlier \
         replies first"
    )]
    WindowExceeded {
        /// The lowest sequence number that is currently refused.
        below: u64,
    },
    /// The sequence number was used for a different command: two clients share one session. Not executed.
    #[error("another command was executed with this sequence number: two clients must not share one session")]
    NumberTaken,
}
