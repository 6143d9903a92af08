//! The *notes*: the messages outside of Raft that members send each other for as long as they are connected.
//!
//! A member skips a note of a kind that it does not know, so a later release may add one that its receiver can do without.

use bytes::Bytes;
use raftmap_storage::types::Term;
use serde::{Deserialize, Serialize};

use super::cluster::CommittedEntryFingerprint;
use super::health::MemberHealth;
use super::hello::{MEMBER_HELLO_BYTES_MAX, MemberHello};
use super::table_report::MemberTableReport;
use super::{WireError, tagged};
use crate::codec;
use crate::raft::membership::configuration::MEMBERS_MAX;
use crate::raft::{Incarnation, Witnessed};

/// The number of variants of [`PeerNote`]. A note begins with the number of its variant.
const KNOWN_KINDS: u8 = 7;

/// A message between connected members that is not part of Raft.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PeerNote {
    /// The sender's current hello, sent again because its content, such as the cluster id, may have changed.
    Handshake(#[serde(with = "tagged")] Box<MemberHello>),
    /// Asks whether the receiver's log has the *mark*, an entry that the sender knows to be committed. A leader that
    /// lacks the mark has lost committed entries, and the sender does not follow it.
    CompareMark(CommittedEntryFingerprint),
    /// The response to [`PeerNote::CompareMark`].
    MarkCompared {
        /// The entry in question.
        mark: CommittedEntryFingerprint,
        /// Whether the sender's log lacks the entry. This is `false` if a snapshot has replaced that part of the log.
        is_absent: bool,
        /// The term in which the sender leads, if it does.
        leader_term: Option<Term>,
    },
    /// The state of the sender's tables and disk.
    Tables(#[serde(with = "tagged")] MemberTableReport),
    /// What the sender cannot do. Sent at each change.
    Health(MemberHealth),
    /// What the sender, a leader, knows of each member's data directory.
    Witnessed(
        #[serde(deserialize_with = "codec::deserialize_at_most::<{ 2 * MEMBERS_MAX }, _, _>")]
        Vec<(Incarnation, Witnessed)>,
    ),
    /// A question for the time by which keys expire, or its answer.
    Time(TimeNote),
}

/// How a leader learns what the members' clocks show, so that TTLs run on through an outage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TimeNote {
    /// Asks for a reading of the receiver's clocks.
    Question {
        /// The sender's uptime, which the answer repeats.
        asked_at_ms: u64,
    },
    /// The answer to a question.
    Answer {
        /// As in the question.
        asked_at_ms: u64,
        /// The sender's clocks.
        reading: ClockReading,
    },
}

/// Identifies one boot of one machine. Two uptimes can be compared only if they belong to the same boot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BootId(pub [u8; 16]);

/// What a machine's clocks show at one moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClockReading {
    /// The present boot.
    pub boot: BootId,
    /// The milliseconds since that boot, including suspension.
    pub uptime_ms: u64,
    /// The wall clock, in milliseconds since 1970, or 0 if it shows an earlier time.
    pub wall_ms: u64,
}

impl PeerNote {
    /// Encodes the note.
    pub fn encode(&self) -> Result<Bytes, WireError> {
        super::encode("note", self, MEMBER_HELLO_BYTES_MAX)
    }

    /// Decodes a note. Returns `None` for a note of a later release.
    pub fn decode(bytes: &[u8]) -> Result<Option<Self>, WireError> {
        match (codec::decode_without_canonical_check(bytes, MEMBER_HELLO_BYTES_MAX), bytes) {
            (Ok(note), _) => Ok(Some(note)),
            (Err(_), [KNOWN_KINDS..=u8::MAX, ..]) => Ok(None),
            (Err(_), _) => Err(WireError::Malformed { what: "note", length: bytes.len() }),
        }
    }
}
