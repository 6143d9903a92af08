//! The encoding of Raft messages between members, and of the announcement that opens a snapshot transfer.
//!
//! A Raft message consists of a *head*, which has everything but the payloads of its log entries, and then those
//! payloads:
//!
//! ```text
//! u32 LE  length of the head
//! head    bincode of `RaftMessageHead`: term and body; entries as (term, checksum, length) alone
//! rest    the entries' payloads, one after another
//! ```
//!
//! Keeping the payloads outside the head avoids copies. The sender passes a large payload to the network as it is, and
//! the receiver slices each payload from the received buffer.
//!
//! Besides the messages of the Raft paper there is the *greeting*. A starting member asks each voter for one, and
//! learns from it whether its own data directory was rolled back.

use bytes::{BufMut, Bytes};
use serde::{Deserialize, Serialize};

use raftmap_storage::types::{Entry, Index, Position, SnapshotId, StaticMembership, Term};

use super::WireError;
use crate::codec;
use crate::raft::membership::configuration::MEMBERS_MAX;
use crate::raft::{
    Append, AppendOutcome, Greeting, Incarnation, Leadership, Message, MessageBody, NodeRunId,
    RememberedPeerProgress, Testimony, entry,
};

/// The size in bytes of the length that precedes a head.
const LENGTH_PREFIX_BYTES: usize = 4;
/// The maximum size of a head in bytes. A head with [`ENTRIES_PER_MESSAGE_MAX`] entries takes less than a tenth of it.
const MESSAGE_HEAD_BYTES_MAX: usize = 1 << 20;
/// The typical size in bytes of a head without entries, including its length prefix. This sizes the buffer, and is kept
/// small because a message may live as long as its entries.
const MESSAGE_HEAD_BYTES_TYPICAL: usize = 32;
/// The typical size in bytes of an encoded [`EntryHead`].
const ENTRY_HEAD_BYTES: usize = 12;
/// Payloads of up to this many bytes are copied into the message's buffer, which costs less than sending them as
/// separate parts.
const COPIED_PAYLOAD_BYTES_MAX: usize = 4 * 1024;
/// The most entries in one message. This bounds the memory for decoding: an empty entry takes 3 bytes on the wire, but
/// about 70 in memory.
pub const ENTRIES_PER_MESSAGE_MAX: usize = 4096;
/// The most voters in a greeting: the incoming and the outgoing voters of a joint configuration.
const STARTUP_CHECK_GREETING_VOTERS_MAX: usize = 2 * MEMBERS_MAX;
/// The maximum size of an announcement in bytes. An announcement with as many members as a snapshot's header can hold
/// takes about half.
const SNAPSHOT_ANNOUNCEMENT_BYTES_MAX: usize = 8 * 1024;

/// A Raft message without the payloads of its entries.
#[derive(Serialize, Deserialize)]
struct RaftMessageHead {
    term: Term,
    body: WireBody,
}

/// The wire form of a [`MessageBody`], which documents the variants and their fields.
///
/// This separate type keeps the encoding stable when the Raft core's types change. It is a flat list of variants, and
/// has only the head of each entry.
#[derive(Serialize, Deserialize)]
enum WireBody {
    PreVote {
        last: Position,
    },
    PreVoteReply {
        granted: bool,
    },
    Vote {
        last: Position,
        transfer: bool,
    },
    VoteReply {
        granted: bool,
    },
    /// `number` counts the leader's appends to this follower.
    Append {
        number: u64,
        prev: Position,
        commit: Index,
        #[serde(deserialize_with = "codec::deserialize_at_most::<ENTRIES_PER_MESSAGE_MAX, _, _>")]
        entries: Vec<EntryHead>,
    },
    /// The reply to an append that has succeeded.
    Accepted {
        matched: Index,
        full: bool,
    },
    /// The reply to an append that has failed, with the `number` of that append.
    Rejected {
        number: u64,
        prev: Index,
        last: Index,
        conflict: Option<Position>,
    },
    /// The reply echoes `round`, which lets the leader confirm reads.
    Heartbeat {
        commit: Index,
        round: u64,
    },
    /// `stuck` says that the follower's disk has not finished a sync for longer than an election timeout.
    HeartbeatReply {
        round: u64,
        stuck: bool,
    },
    TimeoutNow,
    /// `start` identifies the sender's current run, and comes back as the greeting's `to`.
    GreetingRequest {
        start: NodeRunId,
    },
    Greeting {
        to: NodeRunId,
        last: Position,
        #[serde(deserialize_with = "codec::deserialize_at_most::<STARTUP_CHECK_GREETING_VOTERS_MAX, _, _>")]
        voters: Vec<Incarnation>,
        known: Option<RememberedPeerProgress>,
        testimony: Option<Testimony>,
    },
    CompareLog {
        nonce: u64,
        index: Index,
        leadership: Option<Leadership>,
    },
    LogCompared {
        nonce: u64,
        leadership: Option<Leadership>,
    },
}

/// A log entry without its payload. The index is not sent, because it follows from the preceding entry's index.
#[derive(Serialize, Deserialize)]
struct EntryHead {
    term: Term,
    /// The checksum that the leader computed when it created the entry.
    payload_crc: u32,
    payload_len: u32,
}

/// The first message of a snapshot stream: the sender's term, and the snapshot that follows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotAnnouncement {
    /// The sending leader's term.
    pub term: Term,
    /// The snapshot whose file follows, byte for byte.
    pub snapshot: SnapshotId,
    /// The voters at the snapshot's position in the log.
    pub membership: StaticMembership,
}

impl SnapshotAnnouncement {
    /// Encodes the announcement.
    pub fn encode(&self) -> Result<Bytes, WireError> {
        super::encode("snapshot announcement", self, SNAPSHOT_ANNOUNCEMENT_BYTES_MAX)
    }

    /// Decodes an announcement.
    pub fn decode(bytes: &[u8]) -> Result<Self, WireError> {
        codec::decode(bytes, SNAPSHOT_ANNOUNCEMENT_BYTES_MAX)
            .map_err(|_| WireError::Malformed { what: "snapshot announcement", length: bytes.len() })
    }
}

/// An announcement, together with the form in which the snapshot's data follows.
///
/// Normally the snapshot file holds the whole map. A member that keeps its map in on-disk tables can instead be sent a
/// file without key-value pairs, followed by just the changes that it lacks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotTransferOffer {
    /// The snapshot and its sender's term.
    pub announcement: SnapshotAnnouncement,
    /// The log index after which the changes start, or `None` if the file holds the whole map. Changes are offered only
    /// to a member that has reported tables.
    pub changes_after: Option<u64>,
}

impl SnapshotTransferOffer {
    /// Encodes the offer: the announcement, followed by `changes_after` if there is one.
    pub fn encode(&self) -> Result<Bytes, WireError> {
        let Some(after) = self.changes_after else { return self.announcement.encode() };
        super::encode("snapshot announcement", &(&self.announcement, after), SNAPSHOT_ANNOUNCEMENT_BYTES_MAX)
    }

    /// Decodes an offer.
    pub fn decode(bytes: &[u8]) -> Result<Self, WireError> {
        match codec::decode(bytes, SNAPSHOT_ANNOUNCEMENT_BYTES_MAX) {
            Ok((announcement, after)) => Ok(Self { announcement, changes_after: Some(after) }),
            Err(_) => SnapshotAnnouncement::decode(bytes)
                .map(|announcement| Self { announcement, changes_after: None }),
        }
    }
}

/// Encodes a message into one buffer. Returns `None` for a message that is never sent between members.
pub fn encode(message: &Message) -> Result<Option<Bytes>, WireError> {
    let Some(parts) = encode_message_in_parts(message)? else { return Ok(None) };
    match &parts[..] {
        [whole] => Ok(Some(whole.clone())),
        _ => Ok(Some(parts.concat().into())),
    }
}

/// Like [`encode`], but returns consecutive parts, so that large payloads are not copied for each recipient.
pub fn encode_message_in_parts(message: &Message) -> Result<Option<Vec<Bytes>>, WireError> {
    let Some((body, entries)) = to_wire_body(&message.body) else { return Ok(None) };

    let payload_lengths = entries.iter().map(|entry| entry.payload.len());
    let copied_bytes: usize = payload_lengths.filter(|length| *length <= COPIED_PAYLOAD_BYTES_MAX).sum();
    let head_bytes = MESSAGE_HEAD_BYTES_TYPICAL + entries.len() * ENTRY_HEAD_BYTES;
    let mut bytes = Vec::with_capacity(head_bytes + copied_bytes);

    // Write the head after a placeholder for its length, and then fill in the length.
    bytes.put_u32_le(0);
    codec::encode_into(&RaftMessageHead { term: message.term, body }, &mut bytes, MESSAGE_HEAD_BYTES_MAX)
        .map_err(|error| WireError::Unencodable { what: "message", error })?;
    let head_len = (bytes.len() - LENGTH_PREFIX_BYTES) as u32;
    bytes[..LENGTH_PREFIX_BYTES].copy_from_slice(&head_len.to_le_bytes());

    // A large payload ends the current buffer, and becomes a part of its own.
    let mut parts = Vec::with_capacity(1);
    for Entry { payload, .. } in entries {
        if payload.len() <= COPIED_PAYLOAD_BYTES_MAX {
            bytes.put_slice(payload);
        } else {
            parts.extend([std::mem::take(&mut bytes).into(), payload.clone()]);
        }
    }
    if !bytes.is_empty() {
        parts.push(bytes.into());
    }

    Ok(Some(parts))
}

/// Splits a body into its wire form and the entries whose payloads follow the head. Returns `None` for
/// `InstallSnapshot`, which a node only passes to itself.
fn to_wire_body(body: &MessageBody) -> Option<(WireBody, &[Entry])> {
    let mut following: &[Entry] = &[];
    let body = match *body {
        MessageBody::PreVote { last } => WireBody::PreVote { last },
        MessageBody::PreVoteReply { granted } => WireBody::PreVoteReply { granted },
        MessageBody::Vote { last, transfer } => WireBody::Vote { last, transfer },
        MessageBody::VoteReply { granted } => WireBody::VoteReply { granted },
        MessageBody::Append(Append { number, prev, commit, ref entries }) => {
            following = entries;
            WireBody::Append { number, prev, commit, entries: entries.iter().map(entry_head).collect() }
        }
        MessageBody::AppendReply(AppendOutcome::Accepted { matched, full }) => {
            WireBody::Accepted { matched, full }
        }
        MessageBody::AppendReply(AppendOutcome::Rejected { number, prev, last, conflict }) => {
            WireBody::Rejected { number, prev, last, conflict }
        }
        MessageBody::Heartbeat { commit, round } => WireBody::Heartbeat { commit, round },
        MessageBody::HeartbeatReply { round, stuck } => WireBody::HeartbeatReply { round, stuck },
        MessageBody::InstallSnapshot { .. } => return None,
        MessageBody::TimeoutNow => WireBody::TimeoutNow,
        MessageBody::CompareLog { nonce, index, leadership } => {
            WireBody::CompareLog { nonce, index, leadership }
        }
        MessageBody::LogCompared { nonce, leadership } => WireBody::LogCompared { nonce, leadership },
        MessageBody::GreetingRequest { start } => WireBody::GreetingRequest { start },
        MessageBody::Greeting(ref greeting) => {
            let Greeting { to, last, voters, known, testimony } = Greeting::clone(greeting);
            WireBody::Greeting { to, last, voters, known, testimony }
        }
    };
    Some((body, following))
}

/// Returns the head that describes `entry` on the wire.
fn entry_head(entry: &Entry) -> EntryHead {
    // The length always fits, because the log's limit on a payload is far below 4 GiB.
    let payload_len = u32::try_from(entry.payload.len()).unwrap_or(u32::MAX);
    EntryHead { term: entry.position.term, payload_crc: entry.payload_crc, payload_len }
}

/// Decodes a message. Entries are slices of `bytes`, each verified against the checksum that its leader computed.
pub fn decode(bytes: &Bytes) -> Result<Message, WireError> {
    let malformed = || WireError::Malformed { what: "message", length: bytes.len() };

    let (prefix, rest) = bytes.split_first_chunk::<LENGTH_PREFIX_BYTES>().ok_or_else(malformed)?;
    let head_len = u32::from_le_bytes(*prefix) as usize;
    let head = rest.get(..head_len).ok_or_else(malformed)?;
    let head: RaftMessageHead = codec::decode(head, MESSAGE_HEAD_BYTES_MAX).map_err(|_| malformed())?;
    let mut payloads = bytes.slice(LENGTH_PREFIX_BYTES + head_len..);

    let body = match head.body {
        WireBody::PreVote { last } => MessageBody::PreVote { last },
        WireBody::PreVoteReply { granted } => MessageBody::PreVoteReply { granted },
        WireBody::Vote { last, transfer } => MessageBody::Vote { last, transfer },
        WireBody::VoteReply { granted } => MessageBody::VoteReply { granted },
        WireBody::Append { number, prev, commit, entries } => MessageBody::Append(Append {
            number,
            prev,
            commit,
            entries: decode_entries(prev.index, entries, &mut payloads, bytes.len())?,
        }),
        WireBody::Accepted { matched, full } => {
            MessageBody::AppendReply(AppendOutcome::Accepted { matched, full })
        }
        WireBody::Rejected { number, prev, last, conflict } => {
            MessageBody::AppendReply(AppendOutcome::Rejected { number, prev, last, conflict })
        }
        WireBody::Heartbeat { commit, round } => MessageBody::Heartbeat { commit, round },
        WireBody::HeartbeatReply { round, stuck } => MessageBody::HeartbeatReply { round, stuck },
        WireBody::TimeoutNow => MessageBody::TimeoutNow,
        WireBody::CompareLog { nonce, index, leadership } => {
            MessageBody::CompareLog { nonce, index, leadership }
        }
        WireBody::LogCompared { nonce, leadership } => MessageBody::LogCompared { nonce, leadership },
        WireBody::GreetingRequest { start } => MessageBody::GreetingRequest { start },
        WireBody::Greeting { to, last, voters, known, testimony } => {
            MessageBody::Greeting(Box::new(Greeting { to, last, voters, known, testimony }))
        }
    };

    // Every byte after the head must belong to an entry.
    if !payloads.is_empty() {
        return Err(malformed());
    }
    Ok(Message { term: head.term, body })
}

/// Rebuilds the entries that follow the index `prev`, taking each one's payload off the front of `payloads`. `length`
/// is the size of the whole message, for use in an error.
fn decode_entries(
    prev: Index,
    heads: Vec<EntryHead>,
    payloads: &mut Bytes,
    length: usize,
) -> Result<Vec<Entry>, WireError> {
    let mut index = prev;
    let mut entries = Vec::with_capacity(heads.len());

    for head in heads {
        let payload_len = head.payload_len as usize;
        if payload_len > payloads.len() {
            return Err(WireError::Malformed { what: "message", length });
        }
        let payload = payloads.split_to(payload_len);

        // An entry with several writes occupies one index for each, and its position is the last of them.
        index = Index(index.0.saturating_add(entry::log_indexes_spanned(&payload)));
        let entry =
            Entry { position: Position { index, term: head.term }, payload, payload_crc: head.payload_crc };
        if !entry.is_intact() {
            return Err(WireError::DamagedEntry { index: index.0 });
        }
        entries.push(entry);
    }
    Ok(entries)
}
