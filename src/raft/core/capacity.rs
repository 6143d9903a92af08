//! Decides whether another entry fits in a node's log.
//!
//! An entry can fail to fit in three ways. The [driver](crate::raft) reports the last two.
//!
//! | state               | field                          | effect                                                 |
//! |---------------------|--------------------------------|--------------------------------------------------------|
//! | log at its limit    | `config.log_bytes_max`         | entries wait until a snapshot has compacted the log    |
//! | disk is nearly full | `preallocated_bytes` is `Some` | entries must fit in the files that the log already has |
//! | disk is full        | `no_space`                     | the remaining bytes are kept for votes                 |
//!
//! `can_hold_more_entries` tests the first and the third state. `has_disk_space_for` tests the second, and
//! `reserve_disk_space` also deducts the entry. The *spare* is the log's next file, which ends the second state.
//!
//! A leader refuses a proposal that does not fit, and a follower skips such an entry until the leader sends it again.
//! But a full log shrinks only after more entries have committed, so a follower must accept some entries anyway:
//!
//! - the *no-op* with which a leader begins its term, and configurations,
//! - the entries of earlier terms that precede that no-op, and
//! - one entry beyond the applied index, if the node's state machine is *damaged* and waits for a snapshot to repair
//!   it.
//!
//! Sizes count whole *frames*: an entry's payload plus the header and padding that it has on disk. An entry may be a
//! [span](crate::raft::entry).

use raftmap_storage::types::{Entry, FRAME_ALIGN, Index, frame_len};

use super::RaftCore;
use crate::raft::entry::{self, EntryKind};

/// The size on disk of a hard state, whose payload is a term and a vote of 8 bytes each.
const HARD_STATE_FRAME_BYTES: u64 = frame_len(16);

/// A span takes at most one part in this many of the log's size limit.
const LOG_TO_SPAN_RATIO: u64 = 8;

/// An upper bound on the bytes that a frame adds to its payload: the header and the padding.
const FRAME_OVERHEAD_BYTES_MAX: u64 = frame_len(FRAME_ALIGN);

impl RaftCore {
    /// Returns the size that counts against the log's limit: the frames above the last durable snapshot, plus one hard
    /// state.
    pub(in crate::raft) fn raft_state_bytes(&self) -> u64 {
        HARD_STATE_FRAME_BYTES.saturating_add(self.log.frame_bytes_above_snapshot())
    }

    /// Returns the log's size limit if the log has reached that limit, and `None` otherwise.
    pub(in crate::raft) fn reached_log_limit(&self) -> Option<u64> {
        // A follower cannot accept half a span, so the size of one span is held in reserve.
        let reserve = self.span_frame_max();
        self.config.log_bytes_max.filter(|max| self.raft_state_bytes().saturating_add(reserve) >= *max)
    }

    /// Returns the maximum frame size of a span, in bytes. A small log gets proportionally small spans.
    fn span_frame_max(&self) -> u64 {
        match self.config.log_bytes_max {
            Some(log_bytes_max) => (log_bytes_max / LOG_TO_SPAN_RATIO).min(entry::SPAN_FRAME_BYTES_MAX),
            None => entry::SPAN_FRAME_BYTES_MAX,
        }
    }

    /// Returns whether both the log's size limit and the disk allow more entries.
    pub(in crate::raft) fn can_hold_more_entries(&self) -> bool {
        !self.no_space && self.reached_log_limit().is_none()
    }

    /// Records how many frame bytes fit in the log's existing files, or `None` for no limit. `expects_spare` says
    /// whether the log's next file is expected to fit on the disk.
    pub(in crate::raft) fn set_preallocated_bytes(
        &mut self,
        preallocated_bytes: Option<u64>,
        expects_spare: bool,
    ) {
        self.expects_spare = expects_spare;

        // The driver's figure does not allow for the entries that are not synced yet, so subtract those entries with
        // their headers and padding.
        self.preallocated_bytes = preallocated_bytes.map(|reported| {
            let (entries, payload_bytes) = self.disk.unsynced_entries_and_bytes(&self.log);
            let overhead_bytes = entries.saturating_mul(FRAME_OVERHEAD_BYTES_MAX);
            reported.saturating_sub(payload_bytes).saturating_sub(overhead_bytes)
        });
    }

    /// Returns whether an entry with a payload of `payload_len` bytes fits in the log's existing files.
    pub(in crate::raft) fn has_disk_space_for(&self, payload_len: usize) -> bool {
        self.preallocated_bytes.is_none_or(|free| free >= frame_len(payload_len as u64))
    }

    /// Returns whether no entry fits in the log's files, and no further file is expected.
    pub(in crate::raft) fn is_disk_exhausted(&self) -> bool {
        !self.expects_spare && !self.has_disk_space_for(0)
    }

    /// Reserves disk space for an entry, and returns whether the entry may be appended.
    ///
    /// An entry that waited for space would block the votes queued after it, so an entry that does not fit is normally
    /// refused. A refusal also requests a sync if none is in flight, to get a new figure from the driver.
    pub(in crate::raft) fn reserve_disk_space(&mut self, payload_len: usize) -> bool {
        let Some(free) = &mut self.preallocated_bytes else { return true };
        if let Some(left) = free.checked_sub(frame_len(payload_len as u64)) {
            *free = left;
            return true;
        }

        // The entry does not fit, but the spare is expected. Let one entry wait for it, if no other is unsynced. If the
        // spare never comes, that entry's sync never completes, which is how the node notices that its disk is stuck.
        if self.expects_spare {
            let (unsynced_entries, _) = self.disk.unsynced_entries_and_bytes(&self.log);
            if unsynced_entries == 0 {
                *free = 0;
                return true;
            }
        }

        // The driver reports a new file only together with a sync, so cause a sync.
        if self.disk.is_idle() {
            self.disk.force_batch();
        }
        false
    }

    /// Returns the payload size of the largest span that fits in the log and on the disk, and that every member
    /// accepts.
    pub(in crate::raft) fn free_span_bytes(&self) -> u64 {
        let in_log = if self.reached_log_limit().is_some() { 0 } else { self.span_frame_max() };
        let frame = in_log.min(self.preallocated_bytes.unwrap_or(u64::MAX));
        frame.saturating_sub(FRAME_OVERHEAD_BYTES_MAX).min(self.config.payload_max as u64)
    }

    /// Reserves space for an entry that a follower has received, and returns whether the follower may append the entry.
    /// `commit` is the leader's commit index, capped at the index up to which the two logs match.
    ///
    /// A full log refuses entries, except for those without which the cluster could never make progress again.
    pub(in crate::raft) fn try_reserve_entry(&mut self, entry: &Entry, commit: Index) -> bool {
        // Always accept two kinds of entry. A new leader can commit nothing until its no-op commits. And a log may be
        // full because a member is lost, which only a configuration can replace.
        if matches!(entry::entry_kind(&entry.payload), Ok(EntryKind::NoOp | EntryKind::Configuration)) {
            return true;
        }

        // Check the disk first. `fits_existing_files` must be read before the reservation lowers the free bytes. If the
        // entry is refused at the end, its bytes stay deducted until the driver's next report.
        let frame_bytes = frame_len(entry.payload.len() as u64);
        let fits_existing_files = self.preallocated_bytes.is_some_and(|free| free >= frame_bytes);
        let is_reserved = self.reserve_disk_space(entry.payload.len());
        if !is_reserved {
            sometimes!("an entry was refused on a nearly full disk");
            return false;
        }

        self.can_hold_more_entries() || self.accepts_when_full(entry, commit, fits_existing_files)
    }

    /// Returns whether a follower must accept `entry` although its log or its disk is full. `fits_existing_files` says
    /// that the log's files have space for the entry even if no file can be added.
    fn accepts_when_full(&self, entry: &Entry, commit: Index, fits_existing_files: bool) -> bool {
        if self.no_space && !fits_existing_files {
            return false;
        }

        // Suppose that this node's map is damaged (`needs_snapshot`), and that it has applied its whole log, up to 50.
        // Only a snapshot above 50 can repair the map, so entry 51 must commit first. The quorum for 51 may need this
        // node.
        if self.needs_snapshot && self.log.last().index <= self.applied {
            sometimes!("a full follower accepted the entry that its repair needs");
            return true;
        }

        // Suppose that this log is full at 50, and a new leader with a higher limit has uncommitted entries up to 60.
        // Those entries commit only together with its no-op at 61. If this node refused 51 to 60, it could never
        // receive the no-op, and nothing would commit. So accept entries of earlier terms, unless a compaction can make
        // space for them.
        let is_of_earlier_term = entry.position.term < self.term();
        let accepts = is_of_earlier_term && (self.no_space || self.is_compaction_blocked(commit));
        if accepts {
            sometimes!("a full follower accepted an entry of an earlier term");
        }
        accepts
    }

    /// Returns whether this log cannot be compacted until the leader has committed more than `commit`.
    fn is_compaction_blocked(&self, commit: Index) -> bool {
        // A compaction needs a committed entry above the current snapshot.
        if self.committed.max(commit) <= self.log.snapshot_index() {
            return true;
        }

        // A damaged node takes no snapshots, and the leader has none for it until more is committed than is applied.
        self.needs_snapshot && commit <= self.applied
    }
}
