//! The sizes of a node's log, queues and tables.

use raftmap_storage::WalOptions;

use super::memory;
use crate::kv::ReadSnapshotLimits;
use crate::node::core::tables::sizes::TableSizeLimits;
use crate::wire::peer::ENTRIES_PER_MESSAGE_MAX;

/// Sizes that are not settings, because they suit every node in production. The simulator picks smaller ones.
#[derive(Clone, Copy, Debug)]
pub struct NodeSizeLimits {
    /// The log's segments, spares and writes.
    pub log: WalOptions,
    /// The size of the first segment, if segments grow from that to their size in `log`.
    pub first_segment_bytes: Option<u64>,
    /// Bytes by which the map must shrink, and by half, before that alone starts a compaction.
    pub shrink_threshold_bytes: u64,
    /// Maximum payload bytes of the log's tail that stay in memory, in addition to unsealed entries.
    pub tail_bytes: usize,
    /// Payload bytes in one append.
    pub append_bytes: usize,
    /// Entries in one append.
    pub append_entries: usize,
    /// Appends in flight to one follower.
    pub inflight_appends: usize,
    /// Payload bytes in flight to one follower.
    pub inflight_bytes: usize,
    /// Payload bytes proposed and not committed, or not on the leader's disk.
    pub uncommitted_bytes: u64,
    /// Maximum of pending writes, and of pending reads.
    pub pending_requests: usize,
    /// Pending writes from which on further ones wait for the next replication round.
    pub writes_before_batching: usize,
    /// Bytes of recent changes that are kept for watches.
    pub history_bytes: usize,
    /// The bounds of the read snapshots that are held for clients.
    pub read_snapshots: ReadSnapshotLimits,
    /// The bounds of a map that outgrows memory.
    pub tables: TableSizeLimits,
    /// The usable memory for which the queues were sized.
    pub memory: Option<u64>,
}

impl NodeSizeLimits {
    /// What production uses for a log bounded at `max_raft_state` bytes with payloads of at most `entry_payload_max`.
    pub fn new(max_raft_state: Option<u64>, payload_max: u32) -> Self {
        let log = WalOptions::new(max_raft_state, payload_max);
        Self {
            log,
            first_segment_bytes: None,
            // A compaction costs up to two new segments.
            shrink_threshold_bytes: 2 * log.segment_bytes,
            // A follower that lags by more gets a snapshot. The tail is at most this multiple of the log's bound.
            tail_bytes: max_raft_state.map_or(LOG_TAIL_BYTES_MAX, |bound| {
                bound.saturating_mul(64).min(LOG_TAIL_BYTES_MAX as u64) as usize
            }),
            append_bytes: 1 << 20,
            append_entries: ENTRIES_PER_MESSAGE_MAX,
            inflight_appends: 64,
            inflight_bytes: 8 << 20,
            uncommitted_bytes: 64 << 20,
            pending_requests: 65_536,
            writes_before_batching: 16,
            history_bytes: 16 << 20,
            read_snapshots: ReadSnapshotLimits::default(),
            tables: TableSizeLimits::for_memory(None),
            memory: None,
        }
    }

    /// These sizes, with files that start small. A member's do not: they reserve disk space for its leader's entries.
    pub(super) fn with_growing_segments(self) -> Self {
        let shrink_threshold_bytes = self.log.segment_bytes / 4;
        Self { first_segment_bytes: Some(FIRST_SEGMENT_BYTES), shrink_threshold_bytes, ..self }
    }

    /// These sizes, with smaller segments if the disk has only `capacity` bytes for the directory.
    pub(super) fn limited_to_disk(self, capacity: Option<u64>) -> Self {
        let short = WalOptions::new(capacity.map(|capacity| capacity / 12), self.log.payload_max);
        let segment_bytes = self.log.segment_bytes.min(short.segment_bytes);
        Self { log: WalOptions { segment_bytes, ..self.log }, ..self }
    }

    /// These sizes, with shorter queues and smaller segments if memory is short: entries stay in memory until their segment is sealed.
    pub(super) fn limited_to_memory(self, memory: Option<u64>) -> Self {
        // The segments of a log with this bound are a quarter of it.
        let short = WalOptions::new(memory.map(|memory| memory / 8), self.log.payload_max);
        let segment_bytes = self.log.segment_bytes.min(short.segment_bytes);
        let tables = TableSizeLimits::for_memory(memory);
        let uncommitted = usize::try_from(self.uncommitted_bytes).unwrap_or(usize::MAX);
        Self {
            log: WalOptions { segment_bytes, ..self.log },
            shrink_threshold_bytes: 2 * segment_bytes,
            tail_bytes: memory::queue_bytes_max(self.tail_bytes, memory),
            inflight_bytes: memory::queue_bytes_max(self.inflight_bytes, memory),
            uncommitted_bytes: memory::queue_bytes_max(uncommitted, memory) as u64,
            history_bytes: memory::queue_bytes_max(self.history_bytes, memory),
            read_snapshots: ReadSnapshotLimits {
                bytes: memory::queue_bytes_max(self.read_snapshots.bytes, memory),
                ..self.read_snapshots
            },
            // Each thread would take address space that the quota has promised to keys.
            tables: TableSizeLimits {
                readers: if memory::limit_counts_stacks() { 2 } else { tables.readers },
                ..tables
            },
            memory,
            ..self
        }
    }
}

/// The first segment of a private map. Every open writes what is left of the active segment.
const FIRST_SEGMENT_BYTES: u64 = 32 << 10;

/// The upper limit of [`NodeSizeLimits::tail_bytes`].
const LOG_TAIL_BYTES_MAX: usize = 8 << 20;
