//! Frees disk space on a member that had to refuse a leader's snapshot.
//!
//! A snapshot carries either the whole map, or only the changes since the member's newest table. A member refuses a
//! snapshot that does not fit on its disk, and also changes after which it could not merge its tables. The leader keeps
//! offering snapshots, and after each refusal the member takes the first of these steps that applies:
//!
//! 1. It merges all its [tables](crate::replica::tables), which drops overwritten and deleted pairs.
//! 2. It asks for the whole map in place of changes. The whole map replaces all tables, so it needs no merge
//!    afterwards.
//! 3. It *drops* its tables, that is, deletes their files, and [awaits repair](Tables::awaits_repair) as if they were
//!    damaged. This needs a leader with a later map, and a quorum of other members that have intact tables and all
//!    entries that this member has applied.
//!
//! A member is *stuck* if its own tables have grown too large to be merged on its disk. A stuck member also awaits
//! repair, so that the leader sends it the whole map.
//!
//! Damage, dropped tables and being stuck all lead to the [same state](crate::replica::tables::repair), because the
//! remedy is the same.

use raftmap_storage::table::TableName;
use raftmap_storage::types::Index;

use super::damage::{TableDamage, TableFileOffset};
use super::repair::KnownDamage;
use super::{ReplicaView, Tables};
use crate::kv::StateMachine;

const MEBIBYTE: u64 = 1 << 20;

/// A leader's snapshot that this member has refused for lack of disk space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RefusedSnapshot {
    /// The last log index that the snapshot covers.
    pub index: Index,
    /// Whether the snapshot has all pairs, and not only changes.
    pub is_whole: bool,
    /// The size of the transfer in bytes.
    pub length: u64,
    /// The free bytes that were needed to accept the snapshot.
    pub needed: u64,
    /// The bytes that were free.
    pub free: u64,
}

/// What this member has done so far to make space for a leader's snapshot.
#[derive(Debug, Default)]
pub(super) struct Intake {
    /// The latest refusal since a snapshot was installed.
    refused: Option<RefusedSnapshot>,
    /// Whether the member has taken step 2, and asks for the whole map in place of changes.
    wants_whole_map: bool,
    /// The applied index at which the member has dropped its tables, if it has done so.
    dropped_through: Option<Index>,
}

impl Intake {
    /// Forgets the refusal, because a leader's snapshot has been installed.
    pub(super) fn on_installed(&mut self) {
        self.refused = None;
        self.wants_whole_map = false;
    }

    /// Returns whether the tables of the snapshot at this index have been dropped.
    pub(super) fn has_dropped_tables_of(&self, snapshot: Index) -> bool {
        self.dropped_through.is_some_and(|through| snapshot <= through)
    }
}

impl Tables {
    /// Returns the snapshot for which this member lacks space. Returns `None` if it has refused no snapshot, or has
    /// meanwhile applied all that the snapshot covers.
    pub fn refused_snapshot(&self, map: &StateMachine) -> Option<RefusedSnapshot> {
        self.intake.refused.filter(|refused| refused.index > map.applied_index())
    }

    /// Returns whether this member asks the leader for the whole map, because it had no space for the changes.
    pub(super) fn wants_whole_map(&self, map: &StateMachine) -> bool {
        self.intake.wants_whole_map && self.refused_snapshot(map).is_some()
    }

    /// Records a refusal, requests a measurement of the disk, and takes step 1 or step 2 of this module if either
    /// applies.
    ///
    /// Returns whether the caller should try step 3:
    ///
    /// - `true`: the caller checks that the other members can replace the tables, and calls
    ///   [`drop_all`](Self::drop_all).
    /// - `false`: an earlier step was taken, or no step would help now. The member waits for the leader's next offer.
    pub fn on_snapshot_refused(
        &mut self,
        map: &StateMachine,
        view: ReplicaView,
        refused: RefusedSnapshot,
    ) -> bool {
        sometimes!("a snapshot was refused for lack of room");
        self.intake.refused = Some(refused);
        // The latest measurement may be from before the disk filled up.
        self.sweeps.request();

        // No step applies if there are no tables, if a job is about to free space, or if the snapshot is outdated.
        if !map.has_tables() || self.frees_space_soon() || self.refused_snapshot(map).is_none() {
            return false;
        }

        // Step 1: merge, if that would free space. A member that awaits repair cannot merge.
        if self.reclaimable_bytes(map, view) > 0 && !self.awaits_repair() {
            self.request_full_merge(map, self.snapshots.recorded().index);
            return false;
        }

        // Step 2: ask for the whole map.
        if !refused.is_whole {
            sometimes!("a member asked for the whole map in place of changes");
            self.intake.wants_whole_map = true;
            return false;
        }

        self.would_dropping_tables_help(map, view, refused)
    }

    /// Returns whether step 3, dropping the tables, would make space for `refused`, a snapshot of the whole map.
    fn would_dropping_tables_help(
        &self,
        map: &StateMachine,
        view: ReplicaView,
        refused: RefusedSnapshot,
    ) -> bool {
        let Some(budget) = self.budget(map, view) else { return false };

        // On a smaller disk the new table could never be merged, and would have to be dropped too.
        if !budget.holds_map(refused.length) {
            return false;
        }

        // Replaced tables that are still open may yet free enough space.
        if !self.sweeps.retired().is_empty() {
            return false;
        }

        let are_already_dropped = self.intake.has_dropped_tables_of(map.applied_index());
        !are_already_dropped
    }

    /// Gives up the files of all tables, which the next sweep deletes. The caller must have made sure that a quorum of
    /// the other members holds all entries in the tables.
    pub fn drop_all(&mut self, map: &mut StateMachine) {
        sometimes!("a full member dropped its tables for the whole map");
        tracing::warn!(
            "the disk has no room for the leader's map beside this member's outdated tables; the other members have all that \
             these hold, so they are deleted"
        );

        for table in map.take_table_files() {
            self.sweeps.retire(table);
        }
        self.on_tables_dropped(map);
    }

    /// Records that the tables of `map` have no files, because this run of the node or an earlier run has dropped them.
    pub(super) fn on_tables_dropped(&mut self, map: &StateMachine) {
        self.intake.dropped_through = Some(map.applied_index());

        // The repair that fetches a leader's map is driven by a record of damage. So describe the dropped tables as one
        // missing table that covers the whole log. `is_dropped` tells this record from real damage.
        let table = TableName { after: 0, through: map.applied_index().0 };
        let description = "the tables were deleted to make room for the leader's map".into();
        let damage =
            TableDamage { location: TableFileOffset { table, offset: 0 }, is_missing: true, description };

        let oldest = map.tables().first().cloned();
        self.repair.set_damage(oldest.map(|table| KnownDamage { table, damage, is_dropped: true }));
    }

    /// Returns whether this member cannot merge its tables on its disk, and should ask for the whole map instead.
    /// `others_have_free_space` tells whether the other voters are a quorum that has the disk space to go on
    /// without this member.
    pub(super) fn is_stuck(
        &self,
        map: &StateMachine,
        view: ReplicaView,
        others_have_free_space: impl FnOnce() -> bool,
    ) -> bool {
        let Some(budget) = self.budget(map, view) else { return false };

        // The member can help itself if its smallest possible merge fits once the running jobs have ended.
        if self.smallest_merge_fits(map, view) {
            return false;
        }

        // The disk takes no more entries, so this member cannot catch up by itself. A quorum without it has committed
        // later entries (`is_outrun`), and so has everything that its tables hold.
        if view.is_disk_full && view.is_outrun {
            return true;
        }

        // A stuck member stops serving. That is worthwhile only if this disk could hold and merge the whole map, and
        // the other members can take the writes meanwhile.
        budget.holds_map(self.snapshots.recorded().live_bytes) && others_have_free_space()
    }

    /// Returns a message for the operator if this member waits for disk space, and `None` otherwise.
    pub fn disk_wait_message(&self, map: &StateMachine, view: ReplicaView) -> Option<String> {
        // Once a measurement has found enough space, the member only waits for the leader's next attempt.
        if let Some(refused) = self.refused_snapshot(map)
            && view.disk.reserve(self.needs(map)).is_none_or(|budget| budget.free() < refused.needed)
        {
            return Some(shortage_message("the leader's snapshot", refused.free, refused.needed));
        }

        // A member that awaits repair without any damage is stuck.
        if self.awaits_repair() && self.damage().is_none() {
            let budget = self.budget(map, view)?;
            return Some(shortage_message("its tables and their merge", budget.capacity, budget.needed()));
        }

        None
    }
}

/// Returns the message that the disk has only `available` bytes for `what`, and needs `needed` bytes.
fn shortage_message(what: &str, available: u64, needed: u64) -> String {
    format!(
        "this node waits for room on its disk, which has {} MiB for {what}, and needs {} MiB; if that lasts, free some space, \
         or start the other members, let them catch up, and only then replace this member",
        available / MEBIBYTE,
        needed.div_ceil(MEBIBYTE)
    )
}
