//! The format of a snapshot's content, and the encoding and decoding of its records.
//!
//! The *content* is the map's whole state: its key-value pairs, the client sessions with their cached replies, and the
//! keys' TTLs. A map with [tables](crate::kv::layers) already has its pairs on disk, and so writes a shorter form that
//! leaves them out. The first byte tells the forms apart.
//!
//! Equal states encode to equal bytes, so members can compare their maps by a hash. Integers are little-endian, and the
//! numbers below are lengths in bytes.
//!
//! ```text
//! content := version (1) head pair* session* ttl*
//!          | 128 + version (1) head tables session* ttl*       only in stored data: see `migrate::ttls`
//!          | 192 + version (1) head tables session*            the pairs and TTLs are in the directory's tables
//! record  := kind (1) body length (4) body            head is kind 1, pair 2, session 3, ttl 4, tables 5
//! ```
//!
//! | body    | fields and their bytes                                                                   |
//! |---------|------------------------------------------------------------------------------------------|
//! | head    | limits: key 4, value 4, sessions 4, window 4, time to live 8;                            |
//! |         | log time 8, applied index 8, its term 8, number of pairs 8, number of sessions 8         |
//! |         | in version 2: number of TTLs 8, and the anchors, if the map has any                      |
//! | pair    | version 8, key length 4, key, value                                                      |
//! | session | id 8, owner 16, last used 8, queued 8, acknowledged below 8, replies                     |
//! | reply   | sequence 8, index of the entry that executed it 8, kind 1, two numbers of 8 each: `CachedReply` |
//! | ttl     | expiry time 8, key; one record for each pair with a TTL                                  |
//! | tables  | bytes of all keys and values 8; with the TTLs in tables: bytes of their keys 8;          |
//! |         | if there are internal keys: their number 8; if some are local: their number 8            |
//!
//! Pairs and TTLs are sorted by key, sessions by id, replies by sequence. Checksums are left to the enclosing file.
//!
//! A map switches to version 2 at its first transaction, cancellation or anchor, whose effects version 1 cannot hold.
//!
//! Backups, digests and transfers of a whole content always use the first of the three forms, even if the pairs are in
//! tables.
//!
//! The in-memory tree also stores its pairs as `pair` records, so that a snapshot can copy whole pages.

use bytes::{BufMut, Bytes};
use raftmap_storage::table::snapshot_needs_tables;
use raftmap_storage::types::{Index, Position};
use smallvec::SmallVec;

use crate::kv::cached_reply::CachedReply;
use crate::kv::command::{ANCHORS_BYTES_MAX, LogTime, SessionId, SessionOwner};
use crate::kv::internal::InternalCounts;
use crate::kv::limits::Limits;
use crate::kv::machine::StateMachine;
use crate::kv::session::{ExecutedRequest, Session};

/// The format version that every release reads.
pub(in crate::kv) const FIRST_SNAPSHOT_FORMAT_VERSION: u8 = 1;
/// The newest format version.
pub(in crate::kv) const NEWEST_SNAPSHOT_FORMAT_VERSION: u8 = 2;
/// The flag in the first byte of a content whose pairs are in tables. A reader without tables sees an unknown version, and
/// so cannot mistake the content for an empty map.
pub(in crate::kv) const SNAPSHOT_HAS_TABLES_FLAG: u8 = 128;
/// The additional flag in the first byte of a content whose TTLs are in tables too.
pub(in crate::kv) const SNAPSHOT_TTLS_IN_TABLES_FLAG: u8 = 64;

// The storage crate recognizes a content with tables by its first byte, and must agree with these constants.
const _: () = assert!(
    snapshot_needs_tables(&[SNAPSHOT_HAS_TABLES_FLAG
        + SNAPSHOT_TTLS_IN_TABLES_FLAG
        + NEWEST_SNAPSHOT_FORMAT_VERSION])
        && snapshot_needs_tables(&[SNAPSHOT_HAS_TABLES_FLAG + FIRST_SNAPSHOT_FORMAT_VERSION])
        && snapshot_needs_tables(&[SNAPSHOT_HAS_TABLES_FLAG + NEWEST_SNAPSHOT_FORMAT_VERSION]),
    "storage verifies the tables of these versions"
);

/// The length in bytes of a record's header: its kind and the length of its body.
pub(in crate::kv) const SNAPSHOT_RECORD_HEADER_BYTES: usize = 5;
/// The length in bytes of the head's body in version 1.
const SNAPSHOT_HEAD_RECORD_BYTES: usize = 64;
/// The length in bytes of a TTL's body without the key.
const TTL_RECORD_FIXED_BYTES: usize = 8;
/// The maximum length in bytes of the tables record's body.
const SNAPSHOT_TABLES_RECORD_BYTES_MAX: usize = 32;
/// The length in bytes of a pair's body without the key and the value.
pub(in crate::kv) const PAIR_RECORD_FIXED_BYTES: usize = 12;
/// The length in bytes of a session's body without the replies.
const SESSION_RECORD_FIXED_BYTES: usize = 48;
/// The length in bytes of one reply in a session's body.
const ENCODED_CACHED_REPLY_BYTES: usize = 33;

/// The kind of a record, which is the first byte of its header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::kv) enum SnapshotRecordKind {
    Head = 1,
    Pair = 2,
    Session = 3,
    Ttl = 4,
    Tables = 5,
}

/// The first record, which describes the map and says how many records of each kind follow.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::kv) struct SnapshotHeadRecord {
    pub(in crate::kv) limits: Limits,
    /// The highest log time of any applied entry.
    pub(in crate::kv) log_time: LogTime,
    /// The position of the last entry whose effect the snapshot contains.
    pub(in crate::kv) applied: Position,
    /// The number of pairs.
    pub(in crate::kv) pairs: u64,
    /// The number of sessions.
    pub(in crate::kv) sessions: u64,
    /// The number of keys with a TTL. Always 0 in version 1.
    pub(in crate::kv) ttls: u64,
    /// The map's anchors. Always empty in version 1.
    pub(in crate::kv) anchors: Bytes,
}

impl SnapshotRecordKind {
    pub(in crate::kv) fn from_byte(byte: u8) -> Option<Self> {
        [Self::Head, Self::Pair, Self::Session, Self::Ttl, Self::Tables]
            .into_iter()
            .find(|kind| *kind as u8 == byte)
    }

    /// Returns the maximum body length in bytes for this kind. A reader checks it before buffering the body.
    pub(in crate::kv) fn body_bytes_max(self, version: u8, limits: &Limits) -> usize {
        match self {
            Self::Head => SnapshotHeadRecord::encoded_bytes(version, ANCHORS_BYTES_MAX),
            Self::Pair => PAIR_RECORD_FIXED_BYTES + limits.key_bytes as usize + limits.value_bytes as usize,
            Self::Session => SESSION_RECORD_FIXED_BYTES + limits.window as usize * ENCODED_CACHED_REPLY_BYTES,
            Self::Ttl => TTL_RECORD_FIXED_BYTES + limits.key_bytes as usize,
            Self::Tables => SNAPSHOT_TABLES_RECORD_BYTES_MAX,
        }
    }
}

impl SnapshotHeadRecord {
    pub(in crate::kv) fn from_machine(machine: &StateMachine) -> Self {
        Self {
            limits: machine.limits,
            log_time: machine.log_time,
            applied: machine.applied,
            pairs: machine.pairs.length as u64,
            sessions: machine.sessions.len() as u64,
            ttls: machine.keys_with_ttl_count() as u64,
            anchors: machine.anchors.clone(),
        }
    }

    /// Returns the length of the body in bytes. Version 2 adds the number of TTLs, and the anchors.
    fn encoded_bytes(version: u8, anchors_bytes: usize) -> usize {
        if version == FIRST_SNAPSHOT_FORMAT_VERSION {
            SNAPSHOT_HEAD_RECORD_BYTES
        } else {
            SNAPSHOT_HEAD_RECORD_BYTES + size_of::<u64>() + anchors_bytes
        }
    }

    /// Appends the record, including its header, to `out`.
    pub(in crate::kv) fn encode(&self, version: u8, out: &mut Vec<u8>) {
        encode_record_header(out, SnapshotRecordKind::Head, Self::encoded_bytes(version, self.anchors.len()));

        let Limits { key_bytes, value_bytes, sessions, session_ttl_ms, window } = self.limits;
        for number in [key_bytes, value_bytes, sessions, window] {
            out.put_u32_le(number);
        }

        let Position { index, term } = self.applied;
        for number in [session_ttl_ms, self.log_time.0, index.0, term.0, self.pairs, self.sessions] {
            out.put_u64_le(number);
        }

        if version != FIRST_SNAPSHOT_FORMAT_VERSION {
            out.put_u64_le(self.ttls);
            out.put_slice(&self.anchors);
        }
    }

    /// Decodes the record's body. Returns `None` if the body is too short or too long for `version`.
    pub(in crate::kv) fn decode(version: u8, mut body: SnapshotRecordReader<'_>) -> Option<Self> {
        let key_bytes = body.u32()?;
        let value_bytes = body.u32()?;
        let sessions = body.u32()?;
        let window = body.u32()?;
        let limits = Limits { key_bytes, value_bytes, sessions, session_ttl_ms: body.u64()?, window };

        let log_time = LogTime(body.u64()?);
        let applied = Position::new(body.u64()?, body.u64()?);
        let pairs = body.u64()?;
        let sessions = body.u64()?;
        let ttls = if version == FIRST_SNAPSHOT_FORMAT_VERSION { 0 } else { body.u64()? };

        let anchors = Bytes::copy_from_slice(body.0);
        let is_valid = anchors.is_empty() || version != FIRST_SNAPSHOT_FORMAT_VERSION;
        is_valid.then_some(Self { limits, log_time, applied, pairs, sessions, ttls, anchors })
    }
}

/// A pair borrowed from its record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::kv) struct StoredPair<'a> {
    pub(in crate::kv) key: &'a [u8],
    pub(in crate::kv) value: &'a [u8],
    /// The log index of the key's last change.
    pub(in crate::kv) version: u64,
}

impl StoredPair<'_> {
    /// Returns the length of the pair's record in bytes, including its header.
    pub(in crate::kv) fn record_bytes(&self) -> usize {
        SNAPSHOT_RECORD_HEADER_BYTES + PAIR_RECORD_FIXED_BYTES + self.key.len() + self.value.len()
    }

    /// Appends the pair's record, including its header, to `out`.
    pub(in crate::kv) fn encode(&self, out: &mut impl BufMut) {
        encode_record_header(
            out,
            SnapshotRecordKind::Pair,
            self.record_bytes() - SNAPSHOT_RECORD_HEADER_BYTES,
        );

        out.put_u64_le(self.version);
        out.put_u32_le(length_as_u32(self.key.len()));
        out.put_slice(self.key);
        out.put_slice(self.value);
    }
}

/// Iterates over a slice that holds only consecutive pair records.
#[derive(Clone)]
pub(in crate::kv) struct PairRecordIter<'a>(pub(in crate::kv) &'a [u8]);

impl<'a> Iterator for PairRecordIter<'a> {
    type Item = StoredPair<'a>;

    // Every get walks a page with this iterator, from another module. A scan that lends its pairs to a closure is even
    // compiled in the application's crate, so the functions that this one calls are marked for inlining too.
    #[inline]
    fn next(&mut self) -> Option<StoredPair<'a>> {
        let (header, rest) = self.0.split_first_chunk::<SNAPSHOT_RECORD_HEADER_BYTES>()?;
        let [_, length @ ..] = *header;
        let (body, rest) = rest.split_at_checked(u32::from_le_bytes(length) as usize)?;
        self.0 = rest;
        decode_pair(SnapshotRecordReader(body))
    }
}

/// Decodes the body of a pair record. Returns `None` if the body is too short.
#[inline]
pub(in crate::kv) fn decode_pair(mut body: SnapshotRecordReader<'_>) -> Option<StoredPair<'_>> {
    let version = body.u64()?;
    let key_length = body.u32()?;
    let (key, value) = body.0.split_at_checked(key_length as usize)?;
    Some(StoredPair { key, value, version })
}

/// Appends a session's record to `out`. Replies that the client has acknowledged are left out.
pub(in crate::kv) fn encode_session(out: &mut Vec<u8>, id: SessionId, session: &Session) {
    encode_record_header(
        out,
        SnapshotRecordKind::Session,
        SESSION_RECORD_FIXED_BYTES + session.unacknowledged().len() * ENCODED_CACHED_REPLY_BYTES,
    );

    out.put_u64_le(id.0);
    out.put_slice(&session.owner.0);
    for number in [session.last_used.0, session.queued.0, session.acked_below] {
        out.put_u64_le(number);
    }

    for executed in session.unacknowledged() {
        let CachedReply { kind, first, second } = executed.reply;
        out.put_u64_le(executed.sequence);
        out.put_u64_le(executed.at.0);
        out.put_u8(kind);
        out.put_u64_le(first);
        out.put_u64_le(second);
    }
}

/// Appends the record that says that `key` expires at `expires_at`.
pub(in crate::kv) fn encode_ttl_record(out: &mut Vec<u8>, key: &[u8], expires_at: LogTime) {
    encode_record_header(out, SnapshotRecordKind::Ttl, TTL_RECORD_FIXED_BYTES + key.len());
    out.put_u64_le(expires_at.0);
    out.put_slice(key);
}

/// Appends the record that stands in for pairs that are in tables. `data_bytes` is the total length of all keys and
/// values. `ttl_key_bytes` is the total length of the keys with a TTL, if the TTLs are in tables too.
pub(in crate::kv) fn encode_snapshot_tables_record(
    out: &mut Vec<u8>,
    data_bytes: u64,
    ttl_key_bytes: u64,
    internal: InternalCounts,
) {
    let counts = [internal.all as u64, internal.local as u64].into_iter().take_while(|count| *count > 0);
    let numbers = [data_bytes, ttl_key_bytes].into_iter().chain(counts);
    encode_record_header(out, SnapshotRecordKind::Tables, size_of::<u64>() * numbers.clone().count());
    for number in numbers {
        out.put_u64_le(number);
    }
}

/// Decodes the body of a TTL record as the expiry time and the key. Returns `None` if the body is too short.
pub(in crate::kv) fn decode_ttl_record(mut body: SnapshotRecordReader<'_>) -> Option<(LogTime, &[u8])> {
    Some((LogTime(body.u64()?), body.0))
}

/// Decodes the body of a session record. Returns `None` if it is truncated, or has a reply that the format `version`
/// does not allow.
pub(in crate::kv) fn decode_session(
    version: u8,
    mut body: SnapshotRecordReader<'_>,
) -> Option<(SessionId, Session)> {
    let id = SessionId(body.u64()?);
    let owner = SessionOwner(body.array()?);
    let last_used = LogTime(body.u64()?);
    let queued = LogTime(body.u64()?);
    let acked_below = body.u64()?;

    // The replies fill the rest of the body.
    let mut replies = SmallVec::new();
    while !body.is_empty() {
        let sequence = body.u64()?;
        let at = Index(body.u64()?);
        let [kind] = body.array()?;
        let reply = CachedReply { kind, first: body.u64()?, second: body.u64()? };
        if !reply.is_valid_in_format(version) {
            return None;
        }
        replies.push(ExecutedRequest { sequence, at, reply, fingerprint: None });
    }

    Some((id, Session { owner, last_used, queued, acked_below, replies }))
}

fn encode_record_header(out: &mut impl BufMut, kind: SnapshotRecordKind, body: usize) {
    out.put_u8(kind as u8);
    out.put_u32_le(length_as_u32(body));
}

/// Converts a length for a record. Lengths are sums of limits of at most 16 MiB each, so they always fit. A length that
/// did not fit would be read back as corrupt.
fn length_as_u32(bytes: usize) -> u32 {
    u32::try_from(bytes).unwrap_or(u32::MAX)
}

/// The unread rest of a record. Each method consumes one field, or returns `None` if too few bytes are left.
pub(in crate::kv) struct SnapshotRecordReader<'a>(pub(in crate::kv) &'a [u8]);

impl SnapshotRecordReader<'_> {
    pub(in crate::kv) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    #[inline]
    pub(in crate::kv) fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (head, rest) = self.0.split_first_chunk::<N>()?;
        self.0 = rest;
        Some(*head)
    }

    #[inline]
    pub(in crate::kv) fn u32(&mut self) -> Option<u32> {
        self.array().map(u32::from_le_bytes)
    }

    #[inline]
    pub(in crate::kv) fn u64(&mut self) -> Option<u64> {
        self.array().map(u64::from_le_bytes)
    }
}
