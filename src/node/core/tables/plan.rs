//! The plan for a full merge: whether it is due, which tombstones it keeps, what it writes and what it frees.
//!
//! Whatever waits for a full merge, or counts on its gain, asks this one plan. A merge that is due drops at least half of
//! the records that made it due, so none can repeat for ever.

use raftmap_storage::table::{KeySpace, Table, TombstonePolicy};

use super::budget::DiskBudget;
use super::{ReplicaView, file_bytes, record_bytes, unpacked_bytes};

/// Superseded records may take one part in this many of the live ones. Without tombstones, a merge then writes two bytes for each
/// that it frees.
const USUAL_SUPERSEDED_DIVISOR: u64 = 2;
/// The same on a low disk, where space is worth up to sixteen bytes written for each that is freed.
const LOW_DISK_SUPERSEDED_DIVISOR: u64 = 16;
/// Kept tombstones stay below this fraction of the tolerated records, so that the next merge is not due at once.
const KEPT_TOMBSTONES_DIVISOR: u64 = 2;
/// The indexes of a merge's output are only roughly in proportion to those of its inputs. One part in this many of the records is
/// added for the difference, which is about what the indexes of usual keys take altogether.
const OUTPUT_ERROR_DIVISOR: u64 = 64;

/// What the tables of a snapshot hold. Sizes are bytes of records, without compression, unless a field says otherwise.
#[derive(Clone, Copy, Debug)]
pub(super) struct Contents {
    records: u64,
    /// The records that a full merge drops if it keeps no tombstone: overwritten pairs, deleted pairs and tombstones.
    pub(super) superseded: u64,
    tombstones: u64,
    /// The tombstones in the oldest table.
    old_tombstones: u64,
    /// The size of the files.
    files: u64,
    /// The size that the files would have without compression.
    unpacked: u64,
}

/// Why a full merge is considered. The greater the urgency, the smaller the gain for which the merge is due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Urgency {
    /// The tables are kept in proportion to the map. Superseded records of `slack_bytes` are never worth a merge.
    Usual { slack_bytes: u64 },
    /// The disk is low, or a write does not fit.
    LowDisk,
    /// A compaction or a leader's snapshot waits for all the space that can be had.
    Requested,
}

/// A planned merge of all tables.
#[derive(Clone, Copy, Debug)]
pub(super) struct FullMerge {
    pub(super) is_due: bool,
    pub(super) tombstones: TombstonePolicy,
    /// The fewest bytes of records that the merge drops.
    pub(super) dropped_bytes: u64,
    /// The size of its output, if none of that can be compressed.
    pub(super) output_bytes: u64,
    /// Whether the output fits into the free space of the budget that the plan was made for.
    pub(super) fits: bool,
}

impl Contents {
    /// The contents of `tables`, of whose records `live_bytes` make up the map.
    pub(super) fn of(tables: &[Table], live_bytes: u64) -> Self {
        let records = record_bytes(tables);
        let tombstones = tables.iter().map(tombstone_bytes).sum();

        // A single table has one record for each key, so a merge can drop only tombstones, whatever the map has counted.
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

    /// The size of the files of a table that has `record_bytes` of these records, without compression.
    pub(super) fn output_bytes(self, record_bytes: u64) -> u64 {
        let indexes = self.unpacked.saturating_sub(self.records);
        let kept_indexes = share_of(indexes, record_bytes, self.records);
        record_bytes + kept_indexes + record_bytes / OUTPUT_ERROR_DIVISOR
    }

    /// An estimate of the disk space that `record_bytes` of these records take now, with compression.
    pub(super) fn file_bytes_of(self, record_bytes: u64) -> u64 {
        share_of(record_bytes, self.files, self.unpacked)
    }

    /// The most bytes of tombstones that a full merge keeps.
    fn kept_bytes(self, tombstones: TombstonePolicy) -> u64 {
        let kept = match tombstones {
            TombstonePolicy::KeepAll => self.tombstones,
            TombstonePolicy::KeepRecent => self.tombstones - self.old_tombstones,
            TombstonePolicy::DropAll => 0,
        };
        kept.min(self.superseded)
    }

    /// The superseded bytes beyond which a full merge is due.
    fn tolerated_bytes(self, urgency: Urgency) -> u64 {
        let live = self.records - self.superseded;
        match urgency {
            Urgency::Usual { slack_bytes } => live / USUAL_SUPERSEDED_DIVISOR + slack_bytes,
            Urgency::LowDisk => live / LOW_DISK_SUPERSEDED_DIVISOR,
            Urgency::Requested => 0,
        }
    }

    /// The tombstones to keep. A member that was away can be sent changes only while its leader has every tombstone since it left.
    fn tombstones_to_keep(self, urgency: Urgency, view: ReplicaView) -> TombstonePolicy {
        if view.is_sole_member || urgency == Urgency::Requested {
            return TombstonePolicy::DropAll;
        }
        let tolerated = self.tolerated_bytes(urgency);
        let is_low = urgency == Urgency::LowDisk;

        // Without the tombstones since its stream, the receiver would be sent the whole map again and again. They go only if a
        // low disk has nothing else to gain.
        let gains_enough = self.superseded - self.kept_bytes(TombstonePolicy::KeepAll) > tolerated;
        if view.is_streaming && (gains_enough || !is_low) {
            return TombstonePolicy::KeepAll;
        }

        let are_few =
            |policy: &TombstonePolicy| self.kept_bytes(*policy) <= tolerated / KEPT_TOMBSTONES_DIVISOR;
        match [TombstonePolicy::KeepAll, TombstonePolicy::KeepRecent].into_iter().find(are_few) {
            Some(policy) if !is_low => policy,
            Some(_) | None => TombstonePolicy::DropAll,
        }
    }
}

impl DiskBudget {
    /// Plans a merge of all tables, which hold `contents`.
    pub(super) fn plan_full_merge(
        self,
        contents: Contents,
        urgency: Urgency,
        view: ReplicaView,
    ) -> FullMerge {
        let plan = |is_due, tombstones| {
            let dropped_bytes = contents.superseded - contents.kept_bytes(tombstones);
            let output_bytes = contents.output_bytes(contents.records - dropped_bytes).min(contents.unpacked);
            FullMerge { is_due, tombstones, dropped_bytes, output_bytes, fits: output_bytes <= self.free() }
        };
        let mut merge = plan(false, contents.tombstones_to_keep(urgency, view));

        // Tombstones that are kept for a stream have no bound, and are no reason for a merge.
        let excess = if view.is_streaming { merge.dropped_bytes } else { contents.superseded };
        merge.is_due = excess > contents.tolerated_bytes(urgency);

        // This node needs its disk more than another member needs the tombstones.
        if merge.is_due && !merge.fits { plan(true, TombstonePolicy::DropAll) } else { merge }
    }
}

/// `bytes` times `part` / `whole`, and at most `bytes`.
fn share_of(bytes: u64, part: u64, whole: u64) -> u64 {
    (u128::from(bytes) * u128::from(part.min(whole)) / u128::from(whole.max(1))) as u64
}

fn tombstone_bytes(table: &Table) -> u64 {
    KeySpace::ALL.into_iter().map(|space| table.record_bytes_of(space.tombstones())).sum()
}
