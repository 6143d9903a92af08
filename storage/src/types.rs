//! The basic types that the whole project shares: ids, log entries, and the batches that the log writes.
//!
//! The Raft core, the disk, the network and the map all use these types, so an entry passes between them without
//! conversion. Nothing here does I/O.

use std::collections::BTreeSet;
use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// A Raft term. 0 is the time before the first election.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Term(pub u64);

/// A log index, counted from 1. 0 stands for "before the first entry".
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Index(pub u64);

/// A member's id, which the operator chooses. It is at least 1. A member that replaces another may reuse the id, but
/// has a different [`DiskId`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct NodeId(pub u64);

/// The id of a cluster's first certificate authority. Every member has these 16 bytes in its certificate and in its
/// data directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ClusterId(pub [u8; 16]);

/// Identifies a data directory. Generated randomly with the directory, so a wiped or replaced disk has a new id.
#[doc(alias("DataDirectoryId"))]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct DiskId(pub [u8; 16]);

/// The id of a log entry: its index and term. Two logs that contain the same position are identical up to that entry
/// (the Log Matching property, Raft paper 5.3).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Position {
    /// The entry's index.
    pub index: Index,
    /// The term of the leader that created the entry.
    pub term: Term,
}

/// The Raft state that must survive a restart: the current term and the vote in it (Raft paper, Figure 2).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct HardState {
    /// The latest term this node has seen. Never decreases.
    pub term: Term,
    /// The candidate that has this node's vote in `term`, if any. A vote never changes within its term.
    pub vote: Option<NodeId>,
}

/// The size in bytes of a frame's header. A frame is one record of the log on disk: a header, followed by a payload
/// that is padded to a multiple of [`FRAME_ALIGN`].
pub const FRAME_HEADER: u64 = 40;
/// Frames begin at multiples of this many bytes.
pub const FRAME_ALIGN: u64 = 8;

/// Returns the bytes that a payload of `payload_len` bytes occupies in the log, including header and padding.
pub const fn frame_len(payload_len: u64) -> u64 {
    FRAME_HEADER + payload_len.next_multiple_of(FRAME_ALIGN)
}

/// The largest number of log indexes that one [`Entry`] can span.
pub const SPAN_MAX: u64 = 256;

/// One entry of the replicated log. The leader computes `payload_crc` once, and it is verified at every hop: on arrival from a
/// peer, when read back from disk, and before the entry is applied.
///
/// An entry that carries several writes is called a *span*. It has one consecutive index for each write, and its
/// position holds the last of those indexes. A span is written, replicated, committed and truncated as a whole.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The entry's index and term.
    pub position: Position,
    /// The entry's data. Raft reads only the first bytes, which give the entry's kind and its number of indexes.
    pub payload: Bytes,
    /// CRC-32 of (index, term, payload): see [`payload_crc`].
    pub payload_crc: u32,
}

impl Entry {
    /// Creates an entry and computes its checksum. Only a leader creates entries.
    pub fn new(position: Position, payload: Bytes) -> Self {
        let payload_crc = payload_crc(position, &payload);
        Self { position, payload, payload_crc }
    }

    /// Returns whether the checksum still matches the index, term and payload.
    pub fn is_intact(&self) -> bool {
        payload_crc(self.position, &self.payload) == self.payload_crc
    }

    /// Returns the bytes that this entry occupies in the log.
    pub fn frame_len(&self) -> u64 {
        frame_len(self.payload.len() as u64)
    }
}

/// Returns an entry's checksum: the CRC-32 of its index and term (8 little-endian bytes each), followed by its payload.
pub fn payload_crc(position: Position, payload: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&position.index.0.to_le_bytes());
    hasher.update(&position.term.0.to_le_bytes());
    hasher.update(payload);
    hasher.finalize()
}

/// The metadata of one log index, which gives an entry's term and size without reading the payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EntryMeta {
    /// The term of the leader that created the entry.
    pub term: Term,
    /// The payload's size in bytes, without frame header and padding. An entry that spans several indexes has its size
    /// at the last index, and 0 at the others.
    pub payload_len: u32,
}

/// The ids of a cluster's voters, as the bootstrap entry and snapshots record them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StaticMembership {
    /// The members that count towards a quorum, for elections and for replication.
    pub voters: BTreeSet<NodeId>,
}

/// Identifies a snapshot file, which covers the log up to and including `position`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SnapshotId {
    /// The last entry whose effect the snapshot contains.
    pub position: Position,
    /// The size of the whole file in bytes.
    pub length: u64,
    /// The BLAKE3 hash of the file up to its trailer. Files with equal digests are equal.
    pub digest: [u8; 32],
}

/// A snapshot's record in the log: from this record on, the snapshot replaces all entries up to its position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotMark {
    /// The snapshot file, which must be durable under its final name before the mark is written.
    pub snapshot: SnapshotId,
    /// Whether the whole log is discarded, because the snapshot came from a leader and the local entries did not match
    /// it.
    pub reset: bool,
}

/// The writes that the Raft core requests in one step (one `Ready`). They are written in the order of the fields. Every
/// prefix of that order is a valid Raft state, so a crash may cut the batch after any frame.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Batch {
    /// The new term or vote.
    pub hard_state: Option<HardState>,
    /// The log's new last entry: all entries above it are discarded. This is the only way to roll the log back.
    pub truncate: Option<Position>,
    /// Contiguous entries that directly follow the log's last entry.
    pub entries: Vec<Entry>,
    /// A snapshot that becomes the log's current snapshot.
    pub snapshot: Option<SnapshotMark>,
}

impl Term {
    /// Returns the next term. The addition saturates, so that a hostile peer's number cannot overflow it.
    pub fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}

impl Index {
    /// Returns the next index, saturating at `u64::MAX`.
    pub fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }

    /// Returns the previous index, saturating at 0.
    pub fn prev(self) -> Self {
        Self(self.0.saturating_sub(1))
    }
}

impl Position {
    /// The position before the first entry.
    pub const ZERO: Self = Self { index: Index(0), term: Term(0) };

    /// Creates the position of the entry at `index` in `term`.
    pub const fn new(index: u64, term: u64) -> Self {
        Self { index: Index(index), term: Term(term) }
    }
}

impl fmt::Display for Term {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Display for Index {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Formats the position as `index@term`.
impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.index, self.term)
    }
}

/// Writes `bytes` as lower-case hexadecimal digits.
fn hex(f: &mut fmt::Formatter<'_>, bytes: &[u8]) -> fmt::Result {
    bytes.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
}

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        hex(f, &self.0)
    }
}

impl fmt::Display for DiskId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        hex(f, &self.0)
    }
}
