//! Chooses the sizes of a node's log segments, queues and tables.
//!
//! These sizes are not options. A start begins with the defaults of [`NodeSizeLimits::new`], and lowers them if the
//! disk or the memory is small.

use raftmap_storage::WalOptions;

use crate::kv::ReadSnapshotLimits;
use crate::replica::tables::sizes::TableSizeLimits;
use crate::server::io::memory;
use crate::wire::peer::ENTRIES_PER_MESSAGE_MAX;

/// The size of a private map's first segment, in bytes. It is small because every open writes the unused rest of the
/// active segment.
pub(crate) const FIRST_SEGMENT_BYTES: u64 = 32 << 10;

/// The upper limit of [`NodeSizeLimits::tail_bytes`], in bytes.
const LOG_TAIL_BYTES_MAX: usize = 8 << 20;

/// The log's tail in memory is at most this multiple of the log's bound.
const LOG_TAIL_TO_BOUND_RATIO: u64 = 64;

/// On a small disk, segments are sized for a log whose bound is one part in this many of the disk's capacity.
const DISK_TO_LOG_BOUND_RATIO: u64 = 12;

/// With little memory, segments are sized for a log whose bound is one part in this many of the memory. A segment is a
/// quarter of the bound, and so a thirty-second of the memory.
const MEMORY_TO_LOG_BOUND_RATIO: u64 = 8;

/// The most segments that a compaction creates. It is worthwhile only if it frees more than that.
const SEGMENTS_PER_COMPACTION: u64 = 2;

/// Even a short log can lie in this many segments: it crosses from one into the next, and a third takes the writes that
/// arrive while its snapshot is written.
const SEGMENTS_OF_SHORT_LOG: u64 = 3;

/// The number of threads that read tables under a limit on address space. Each thread takes memory that the quota has
/// promised to keys.
const TABLE_READERS_WITH_LIMITED_STACKS: usize = 2;

/// The internal size limits of a node. Users cannot set them, but tests and the simulator choose smaller values.
#[derive(Clone, Copy, Debug)]
pub struct NodeSizeLimits {
    /// The sizes of the log's segment files and of its writes, and the number of spare segments.
    pub log: WalOptions,
    /// The size of the first segment in bytes, if segments start small and grow to the size in `log`. `None` if all
    /// segments have the full size.
    pub first_segment_bytes: Option<u64>,
    /// The segment size in bytes that suits the disk, however large an entry may be. `None` if the disk is unknown.
    pub suitable_segment_bytes: Option<u64>,
    /// A map that has shrunk by half, and by at least this many bytes, is compacted even if its log is short.
    pub shrink_threshold_bytes: u64,
    /// The most payload bytes of recent entries that stay in memory, besides the entries of the segment that is being
    /// written.
    pub tail_bytes: usize,
    /// The most payload bytes in one append message.
    pub append_bytes: usize,
    /// The most entries in one append message.
    pub append_entries: usize,
    /// The most append messages in flight to one follower.
    pub inflight_appends: usize,
    /// The most payload bytes in flight to one follower.
    pub inflight_bytes: usize,
    /// The most payload bytes that are proposed, but not yet committed or not yet on the leader's disk.
    pub uncommitted_bytes: u64,
    /// The most writes that may wait for a response. The same limit applies to reads.
    pub pending_requests: usize,
    /// Once this many writes are pending, further writes wait for the next round of replication, and are sent together.
    pub writes_before_batching: usize,
    /// The most bytes of recent changes that are kept for watches.
    pub history_bytes: usize,
    /// The limits on read snapshots, the past states of the map that the node holds for clients.
    pub read_snapshots: ReadSnapshotLimits,
    /// The limits for a map with [tables](crate::replica::tables).
    pub tables: TableSizeLimits,
    /// The usable memory in bytes, from which these sizes were derived. `None` if no limit is known.
    pub memory: Option<u64>,
}

impl NodeSizeLimits {
    /// Returns the default sizes for a log that is bounded at `max_raft_state` bytes, and whose entries have payloads
    /// of at most `payload_max` bytes.
    pub fn new(max_raft_state: Option<u64>, payload_max: u32) -> Self {
        let log = WalOptions::new(max_raft_state, payload_max);
        Self {
            log,
            first_segment_bytes: None,
            suitable_segment_bytes: None,
            shrink_threshold_bytes: SEGMENTS_PER_COMPACTION * log.segment_bytes,
            // A follower that lags by more than the tail may need a snapshot. The tail is a large multiple of the log's
            // bound, so that a tiny bound does not cause a long series of snapshots.
            tail_bytes: max_raft_state.map_or(LOG_TAIL_BYTES_MAX, |bound| {
                bound.saturating_mul(LOG_TAIL_TO_BOUND_RATIO).min(LOG_TAIL_BYTES_MAX as u64) as usize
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

    /// Returns these sizes with segment files that start small, as a private map uses them. A member of a cluster needs
    /// full segments, because they reserve disk space for its leader's entries.
    pub(super) fn with_growing_segments(self) -> Self {
        let shrink_threshold_bytes = self.log.segment_bytes / 4;
        Self { first_segment_bytes: Some(FIRST_SEGMENT_BYTES), shrink_threshold_bytes, ..self }
    }

    /// Returns these sizes with smaller segments if the disk is small. `capacity` is the bytes that the disk has for
    /// the data directory, if known.
    pub(super) fn limited_to_disk(self, capacity: Option<u64>) -> Self {
        let Some(capacity) = capacity else { return self };
        let log_bound = Some(capacity / DISK_TO_LOG_BOUND_RATIO);
        let segment_bytes =
            self.log.segment_bytes.min(raftmap_storage::segment_bytes(log_bound, self.log.payload_max));
        Self {
            log: WalOptions { segment_bytes, ..self.log },
            suitable_segment_bytes: Some(raftmap_storage::segment_bytes(log_bound, 0)),
            ..self
        }
    }

    /// Returns the disk space that the log's files may take however short the log is. That is 0 for segments that grow,
    /// because those adapt to the free space.
    pub(super) fn log_floor_bytes(&self) -> u64 {
        if self.first_segment_bytes.is_some() {
            return 0;
        }
        (SEGMENTS_OF_SHORT_LOG + self.log.spares as u64) * self.log.segment_bytes
    }

    /// Returns these sizes with shorter queues and smaller segments if the usable `memory` is small. The segment size
    /// matters because entries stay in memory until their segment is full.
    pub(super) fn limited_to_memory(self, memory: Option<u64>) -> Self {
        let smaller_log =
            WalOptions::new(memory.map(|memory| memory / MEMORY_TO_LOG_BOUND_RATIO), self.log.payload_max);
        let segment_bytes = self.log.segment_bytes.min(smaller_log.segment_bytes);

        let mut tables = TableSizeLimits::for_memory(memory);
        if memory::limit_counts_stacks() {
            tables.readers = TABLE_READERS_WITH_LIMITED_STACKS;
        }

        let uncommitted = usize::try_from(self.uncommitted_bytes).unwrap_or(usize::MAX);

        Self {
            log: WalOptions { segment_bytes, ..self.log },
            shrink_threshold_bytes: SEGMENTS_PER_COMPACTION * segment_bytes,
            tail_bytes: memory::queue_bytes_max(self.tail_bytes, memory),
            inflight_bytes: memory::queue_bytes_max(self.inflight_bytes, memory),
            uncommitted_bytes: memory::queue_bytes_max(uncommitted, memory) as u64,
            history_bytes: memory::queue_bytes_max(self.history_bytes, memory),
            read_snapshots: ReadSnapshotLimits {
                bytes: memory::queue_bytes_max(self.read_snapshots.bytes, memory),
                ..self.read_snapshots
            },
            tables,
            memory,
            ..self
        }
    }
}
