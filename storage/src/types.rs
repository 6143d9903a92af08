//! The basic types that the whole project shares: the leader, the disk, the network and the map all use the same ones. Nothing
//! here does I/O.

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

/// A member's id, chosen by the operator, at least 1. A replacement may reuse it, with another [`DiskId`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct NodeId(pub u64);

/// Identifies a cluster's first CA: 16 bytes that every member has in its certificate and in its data directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ClusterId(pub [u8; 16]);

/// Identifies a data directory. Generated randomly with the directory, so a wiped or replaced disk has a new id.
#[doc(alias("DataDirectoryId"))]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct DiskId(pub [u8; 16]);

/// An entry's id: its index and term. Two logs that share one are identical up to that entry (the Log Matching property, Raft
/// paper 5.3).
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
    /// The candidate that has this node's vote in `term`, if any. Once set it stays for that term.
    pub vote: Option<NodeId>,
}

/// Bytes of a frame's header on disk; the payload follows, padded to [`FRAME_ALIGN`].
pub const FRAME_HEADER: u64 = 40;
/// Frames begin at multiples of this many bytes.
pub const FRAME_ALIGN: u64 = 8;

/// Bytes that a payload of `payload_len` bytes takes in the log, header and padding included.
pub const fn frame_len(payload_len: u64) -> u64 {
    FRAME_HEADER + payload_len.next_multiple_of(FRAME_ALIGN)
}

/// The most indexes that one entry spans.
pub const SPAN_MAX: u64 = 256;

/// One entry of the replicated log. The leader computes `payload_crc` once, and it is verified at every hop: on arrival from a
/// peer, when read back from disk, and before the entry is applied.
///
/// An entry may span several consecutive indexes, of which its position has the last. It is written, replicated, committed and
/// truncated as a whole.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The entry's index and term.
    pub position: Position,
    /// The entry's data. Raft reads only its kind and its span, which come first.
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

    /// Whether the checksum still matches the index, term and payload.
    pub fn is_intact(&self) -> bool {
        payload_crc(self.position, &self.payload) == self.payload_crc
    }

    /// Bytes this entry takes in the log.
    pub fn frame_len(&self) -> u64 {
        frame_len(self.payload.len() as u64)
    }
}

/// CRC-32 of index and term (8 little-endian bytes each), then the payload.
pub fn payload_crc(position: Position, payload: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&position.index.0.to_le_bytes());
    hasher.update(&position.term.0.to_le_bytes());
    hasher.update(payload);
    hasher.finalize()
}

/// The metadata of one index: enough to look up its entry's term and size on disk without the payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EntryMeta {
    /// The term of the leader that created the entry.
    pub term: Term,
    /// Bytes of its payload, without frame header and padding; 0 at all but the last of the indexes that the entry spans.
    pub payload_len: u32,
}

/// The cluster's members. Fixed by the bootstrap entry; snapshots carry them.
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
    /// Bytes of the whole file.
    pub length: u64,
    /// BLAKE3 of the file up to its trailer. Equal digests mean equal files.
    pub digest: [u8; 32],
}

/// A snapshot's record in the log: from this record on, the snapshot replaces all entries up to its position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotMark {
    /// The published file. It must be durable under its name before the mark is written.
    pub snapshot: SnapshotId,
    /// Discard the whole log: the snapshot was installed from a leader, and the local entries did not match it.
    pub reset: bool,
}

/// The writes that one `Ready` requires, applied in field order. Every prefix is a valid Raft state, so a crash may cut the batch
/// at any frame.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Batch {
    /// New term or vote.
    pub hard_state: Option<HardState>,
    /// The log's new last entry: all entries above it are discarded. This is the only way to roll the log back.
    pub truncate: Option<Position>,
    /// Contiguous entries that directly follow the last one.
    pub entries: Vec<Entry>,
    /// A snapshot that becomes the current one.
    pub snapshot: Option<SnapshotMark>,
}

impl Term {
    /// The term after this one; saturates, so that a hostile number cannot overflow.
    pub fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}

impl Index {
    /// The next index.
    pub fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }

    /// The previous index; 0 stays 0.
    pub fn prev(self) -> Self {
        Self(self.0.saturating_sub(1))
    }
}

impl Position {
    /// The position before the first entry.
    pub const ZERO: Self = Self { index: Index(0), term: Term(0) };

    /// The position of the entry at `index` in `term`.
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

/// `index@term`, as in traces and messages.
impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.index, self.term)
    }
}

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

// The names of earlier releases.
#[doc(hidden)]
pub use self::StaticMembership as Membership;
