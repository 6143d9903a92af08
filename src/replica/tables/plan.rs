//! Plans a [full merge](crate::replica::tables): whether it is due, which tombstones it keeps, what it writes and what
//! it frees.
//!
//! The records in the tables are either *live*, and part of the map, or *superseded*: overwritten pairs, deleted pairs,
//! and the tombstones that mark the deletes. The plan follows from four sizes:
//!
//! ```text
//! superseded = all records - live records
//! tolerated  = a part of the live records, which depends on the urgency
//! kept       = the tombstones that the merge keeps
//! dropped    = superseded - kept
//! ```
//!
//! The merge is due when `superseded` exceeds `tolerated`. It writes all records but the `dropped` ones.
//!
//! Tombstones are kept for members that lag. A leader can send such a member only the changes that it has missed, as a
//! *stream* of records from the tables. That works only while the leader still has the tombstone of every delete that
//! the member has missed. Otherwise the leader must send the whole map.
//!
//! For example, take 100 MB of live records and 60 MB of superseded ones, of which 10 MB are tombstones. Usually about
//! 50 MB are tolerated, so a merge is due. The tombstones are less than half of the tolerated size, and are kept. The
//! merge writes 110 MB, and frees 50 MB.
//!
//! The plan also depends on the [`DiskBudget`], and on whether the disk is [low](crate::replica::disk).
//!
//! Everything that waits for a full merge, or counts on its gain, uses [`DiskBudget::plan_full_merge`]. A merge that is
//! due drops at least half of the records that made it due, so merges cannot repeat for ever.

use raftmap_storage::table::{KeySpace, Table, TombstonePolicy};

use super::{ReplicaView, file_bytes, record_bytes, unpacked_bytes};
use crate::replica::disk::budget::{DiskBudget, LOW_DISK_SUPERSEDED_DIVISOR};

/// Superseded records are usually tolerated up to one part in this many of the live records. Without kept tombstones, a
/// merge then writes two bytes for each byte that it frees.
const USUAL_SUPERSEDED_DIVISOR: u64 = 2;
/// Kept tombstones may take one part in this many of the tolerated size, so that the next merge is not due at once.
const KEPT_TOMBSTONES_DIVISOR: u64 = 2;
/// The estimate of a merge's output has a margin of one part in this many of its records, because the output's indexes
/// are only roughly in proportion to those of the inputs. The margin is about the whole size of the indexes for usual
/// keys.
const OUTPUT_ERROR_DIVISOR: u64 = 64;

/// The sizes of what a set of tables holds. They are bytes of uncompressed records, unless a field says otherwise.
#[derive(Clone, Copy, Debug)]
pub(super) struct Contents {
    /// All records, live and superseded.
    records: u64,
    /// The records that a full merge drops if it keeps no tombstone: overwritten pairs, deleted pairs and tombstones.
    pub(super) superseded: u64,
    /// The size of the tombstones in all tables.
    tombstones: u64,
    /// The size of the tombstones in the oldest table, which have outlived an earlier merge.
    old_tombstones: u64,
    /// The size of the files on the disk.
    files: u64,
    /// The size that the files would have without compression: the records and the indexes.
    unpacked: u64,
}

/// Why a full merge is considered. The greater the urgency, the smaller the gain for which the merge is due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Urgency {
    /// The merge keeps the tables in proportion to the map. `slack_bytes` more are tolerated, so that a small map is
    /// not merged all the time.
    Usual { slack_bytes: u64 },
    /// The disk is low on space.
    LowDisk,
    /// A requested compaction or a leader's snapshot waits for all the space that a merge can free.
    Requested,
}

/// A planned merge of all tables.
#[derive(Clone, Copy, Debug)]
pub(super) struct FullMerge {
    /// Whether enough records are superseded for the merge to be worth its cost.
    pub(super) is_due: bool,
    /// Which tombstones the merge keeps.
    pub(super) tombstones: TombstonePolicy,
    /// The fewest bytes of records that the merge drops.
    pub(super) dropped_bytes: u64,
    /// The size of the output file, if nothing in it can be compressed.
    pub(super) output_bytes: u64,
    /// Whether the output fits into the free space of the budget that the plan was made for.
    pub(super) fits: bool,
}

impl Contents {
    /// Sums up `tables`, of whose records `live_bytes` are live.
    pub(super) fn of(tables: &[Table], live_bytes: u64) -> Self {
        let records = record_bytes(tables);
        let tombstones = tables.iter().map(tombstone_bytes).sum();

        // Whatever is not live is superseded. But a single table has one record for each key, so a merge of it can drop
        // only tombstones, even if `live_bytes` suggests more.
        let droppable = if tables.len() > 1 { records } else { tombstones };
        Self {
            records,
            superseded: records.saturating_sub(live_bytes).min(droppable),
            tombstones,
            old_tombstones: tables.first().map_or(0, tombstone_bytes),
            files: file_bytes(tables),
            unpacked: unpacked_bytes(tables),
        }
    }

    /// Estimates the uncompressed file size of a table that keeps `subset_bytes` of these records.
    pub(super) fn output_bytes(self, subset_bytes: u64) -> u64 {
        // Assume that the indexes shrink in the same proportion as the records.
        let indexes = self.unpacked.saturating_sub(self.records);
        let kept_indexes = share_of(indexes, subset_bytes, self.records);
        subset_bytes + kept_indexes + subset_bytes / OUTPUT_ERROR_DIVISOR
    }

    /// Estimates the disk space that `subset_bytes` of these records take in the existing, compressed files.
    pub(super) fn file_bytes_of(self, subset_bytes: u64) -> u64 {
        share_of(subset_bytes, self.files, self.unpacked)
    }

    /// Returns the most bytes of tombstones that a full merge keeps under the given policy.
    fn kept_bytes(self, tombstones: TombstonePolicy) -> u64 {
        let kept = match tombstones {
            TombstonePolicy::KeepAll => self.tombstones,
            TombstonePolicy::KeepRecent => self.tombstones - self.old_tombstones,
            TombstonePolicy::DropAll => 0,
        };
        kept.min(self.superseded)
    }

    /// Returns the size of superseded records beyond which a full merge is due.
    fn tolerated_bytes(self, urgency: Urgency) -> u64 {
        let live = self.records - self.superseded;
        match urgency {
            Urgency::Usual { slack_bytes } => live / USUAL_SUPERSEDED_DIVISOR + slack_bytes,
            Urgency::LowDisk => live / LOW_DISK_SUPERSEDED_DIVISOR,
            Urgency::Requested => 0,
        }
    }

    /// Chooses the tombstones that a full merge keeps for members that lag. The first row that matches applies:
    ///
    /// | situation                                                      | kept                                  |
    /// |----------------------------------------------------------------|---------------------------------------|
    /// | there is no other member, or the merge was requested           | none                                  |
    /// | a stream is being sent, and the disk is not low                | all                                   |
    /// | a stream is being sent, and the merge gains enough regardless  | all                                   |
    /// | the disk is low                                                | none                                  |
    /// | otherwise                                                      | up to half of the tolerated size      |
    fn tombstones_to_keep(self, urgency: Urgency, view: ReplicaView) -> TombstonePolicy {
        // No other member needs the tombstones, or all space is wanted.
        if view.is_sole_member || urgency == Urgency::Requested {
            return TombstonePolicy::DropAll;
        }
        let tolerated = self.tolerated_bytes(urgency);
        let is_low = urgency == Urgency::LowDisk;

        // A member that is being sent a stream needs every later tombstone, or it would be sent the whole map again and
        // again.
        let gains_enough = self.superseded - self.kept_bytes(TombstonePolicy::KeepAll) > tolerated;
        if view.is_streaming && (gains_enough || !is_low) {
            return TombstonePolicy::KeepAll;
        }
        if is_low {
            return TombstonePolicy::DropAll;
        }

        // Keep as many as stay well below the tolerated size. The oldest go first.
        let kept_bytes_max = tolerated / KEPT_TOMBSTONES_DIVISOR;
        if self.kept_bytes(TombstonePolicy::KeepAll) <= kept_bytes_max {
            TombstonePolicy::KeepAll
        } else if self.kept_bytes(TombstonePolicy::KeepRecent) <= kept_bytes_max {
            TombstonePolicy::KeepRecent
        } else {
            TombstonePolicy::DropAll
        }
    }
}

impl DiskBudget {
    /// Plans a merge of all tables, which hold `contents`, on the disk that this budget describes.
    pub(super) fn plan_full_merge(
        self,
        contents: Contents,
        urgency: Urgency,
        view: ReplicaView,
    ) -> FullMerge {
        let mut merge = self.size_full_merge(contents, contents.tombstones_to_keep(urgency, view));

        // Usually all superseded records count towards the tolerated size. During a stream, only those that the merge
        // drops count. The kept tombstones then have no bound, and must not make a merge due that would keep them
        // again.
        let excess = if view.is_streaming { merge.dropped_bytes } else { contents.superseded };
        merge.is_due = excess > contents.tolerated_bytes(urgency);

        // If the output does not fit, this node needs its disk more than another member needs the tombstones.
        if merge.is_due && !merge.fits {
            return FullMerge { is_due: true, ..self.size_full_merge(contents, TombstonePolicy::DropAll) };
        }
        merge
    }

    /// Computes the sizes of a full merge under the policy `tombstones`. Leaves `is_due` false for the caller to set,
    /// because during a stream it depends on these sizes.
    fn size_full_merge(self, contents: Contents, tombstones: TombstonePolicy) -> FullMerge {
        let dropped_bytes = contents.superseded - contents.kept_bytes(tombstones);
        let output_bytes = contents.output_bytes(contents.records - dropped_bytes).min(contents.unpacked);
        FullMerge {
            is_due: false,
            tombstones,
            dropped_bytes,
            output_bytes,
            fits: output_bytes <= self.free(),
        }
    }
}

/// Returns `bytes * part / whole`, but at most `bytes`.
fn share_of(bytes: u64, part: u64, whole: u64) -> u64 {
    (u128::from(bytes) * u128::from(part.min(whole)) / u128::from(whole.max(1))) as u64
}

/// Returns the uncompressed size of all tombstones in `table`.
fn tombstone_bytes(table: &Table) -> u64 {
    KeySpace::ALL.into_iter().map(|space| table.record_bytes_of(space.tombstones())).sum()
}
