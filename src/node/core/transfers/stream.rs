//! What a leader keeps of a snapshot that it streams from its tables.
//!
//! [`Transfers`](super::Transfers) keeps this state between attempts, and looks only at its progress. The job that sends the stream
//! shares the state, and does the reading: see [`io::snapshot::stream`](crate::node::io::snapshot::stream).

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, OnceLock};

use raftmap_storage::snapshot::SnapshotFileReader;
use raftmap_storage::table::{KeySpace, MergedRecordCursor, MergedTableView};

/// The sender's side. It holds its tables and its snapshot file, so that a later attempt can resume after both were replaced.
#[derive(Debug)]
pub struct OutgoingSnapshotStream {
    pub(in crate::node) changes: MergedTableView,
    /// The snapshot file, and the length of the stream.
    pub(in crate::node) opened: OnceLock<(SnapshotFileReader, u64)>,
    pub(in crate::node) encoder: Mutex<Option<SnapshotStreamEncoder>>,
    pub(in crate::node) furthest_offset: AtomicU64,
}

/// Encodes the records in order.
#[derive(Debug)]
pub(in crate::node) struct SnapshotStreamEncoder {
    pub(in crate::node) records: MergedRecordCursor,
    /// The state after the last record in `buffer`.
    pub(in crate::node) end: SnapshotStreamCheckpoint,
    /// Encoded records, up to `end`.
    pub(in crate::node) buffer: Vec<u8>,
    /// Oldest first.
    pub(in crate::node) checkpoints: VecDeque<SnapshotStreamCheckpoint>,
}

/// A boundary between two records.
#[derive(Clone, Debug, Default)]
pub(in crate::node) struct SnapshotStreamCheckpoint {
    /// Counted from the first record.
    pub(in crate::node) offset: u64,
    /// The key before it, and its space; empty at the start.
    pub(in crate::node) space: KeySpace,
    pub(in crate::node) key: Vec<u8>,
    /// Of the bytes before it.
    pub(in crate::node) crc: u32,
}

impl OutgoingSnapshotStream {
    /// Reads nothing.
    pub fn new(changes: MergedTableView) -> Self {
        Self {
            changes,
            opened: OnceLock::new(),
            encoder: Mutex::new(None),
            furthest_offset: AtomicU64::new(0),
        }
    }

    /// The index after which the changes begin; 0 for the whole map.
    pub fn base_index(&self) -> u64 {
        self.changes.name().after
    }

    /// The end of the furthest read so far.
    pub fn furthest_offset(&self) -> u64 {
        self.furthest_offset.load(Ordering::Relaxed)
    }

    /// The length of the stream, once it is open.
    pub fn length(&self) -> Option<u64> {
        self.opened.get().map(|(_, length)| *length)
    }
}
