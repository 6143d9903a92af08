//! How a member makes room for a snapshot that it had to refuse. It takes the first of these steps that applies, and the leader
//! offers the snapshot again.
//!
//! 1. It merges its tables.
//! 2. It asks for the whole map in place of changes. That needs no merge afterwards, because it replaces all tables.
//! 3. It drops its tables, and [awaits repair](Tables::awaits_repair). A quorum of the others must be sound, and a leader has a later map.
//!
//! A member whose own tables have outgrown the room for their merge asks for the whole map in the same way.

use std::time::Duration;

use raftmap_storage::table::TableName;
use raftmap_storage::types::Index;

use super::damage::{TableDamage, TableFileOffset};
use super::plan::Urgency;
use super::repair::KnownDamage;
use super::{ReplicaView, Tables};
use crate::kv::StateMachine;

/// A snapshot for which the disk had no room.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RefusedSnapshot {
    /// The last index that it covers.
    pub index: Index,
    /// Whether it has all pairs, and not only changes.
    pub is_whole: bool,
    /// The bytes of its transfer.
    pub length: u64,
    /// The free bytes that it needs.
    pub needed: u64,
    /// The bytes that were free.
    pub free: u64,
}

#[derive(Debug, Default)]
pub(super) struct Intake {
    /// The latest refusal since a snapshot was installed.
    refused: Option<RefusedSnapshot>,
    /// The disk has been measured since that refusal, and had the space. This member then only waits for the next transfer.
    has_found_space: bool,
    wants_whole_map: bool,
    /// The tables up to this index were dropped.
    dropped_through: Option<Index>,
}

impl Intake {
    pub(super) fn on_installed(&mut self) {
        self.refused = None;
        self.wants_whole_map = false;
    }

    pub(super) fn has_dropped_tables_of(&self, snapshot: Index) -> bool {
        self.dropped_through.is_some_and(|through| snapshot <= through)
    }
}

impl Tables {
    /// The snapshot for whose room this member waits.
    pub fn refused_snapshot(&self, map: &StateMachine) -> Option<RefusedSnapshot> {
        self.intake.refused.filter(|refused| refused.index > map.applied_index())
    }

    pub(super) fn wants_whole_map(&self, map: &StateMachine) -> bool {
        self.intake.wants_whole_map && self.refused_snapshot(map).is_some()
    }

    /// Takes one of the first two steps. Returns whether only the third is left, and would help.
    pub fn on_snapshot_refused(
        &mut self,
        map: &StateMachine,
        view: ReplicaView,
        refused: RefusedSnapshot,
    ) -> bool {
        sometimes!("a snapshot was refused for lack of room");
        self.intake.refused = Some(refused);
        self.intake.has_found_space = false;
        self.sweeps.request();
        if !map.has_tables() || self.frees_space_soon() || self.refused_snapshot(map).is_none() {
            return false;
        }
        if self.reclaimable_bytes(map, view) > 0 && !self.awaits_repair() {
            self.request_full_merge(map, self.snapshots.recorded().index);
            return false;
        }
        if !refused.is_whole {
            sometimes!("a member asked for the whole map in place of changes");
            self.intake.wants_whole_map = true;
            return false;
        }
        // On a smaller disk the new table could never be merged, and would be dropped in its turn.
        self.budget(map, view).is_some_and(|budget| budget.holds_map(refused.length))
            && self.sweeps.retired().is_empty()
            && !self.intake.has_dropped_tables_of(map.applied_index())
    }

    /// Checks after a sweep whether the refused snapshot would fit now. Until it would, the disk is measured again and again.
    pub fn recheck_refused_snapshot(&mut self, now: Duration, map: &StateMachine, view: ReplicaView) {
        let Some(refused) = self.refused_snapshot(map) else { return };
        let is_measured = self.disk.measured_at == Some(now);
        self.intake.has_found_space |=
            is_measured && self.budget_or_unlimited(map, view).free() >= refused.needed;
        if !self.intake.has_found_space {
            self.sweeps.schedule();
        }
    }

    /// Drops all tables. The caller has made sure that a quorum of the others can replace them.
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

    /// The tables of `map` have no files, since this run or an earlier one has dropped them.
    pub(super) fn on_tables_dropped(&mut self, map: &StateMachine) {
        self.intake.dropped_through = Some(map.applied_index());
        let table = TableName { after: 0, through: map.applied_index().0 };
        let description = "the tables were deleted to make room for the leader's map".into();
        let damage =
            TableDamage { location: TableFileOffset { table, offset: 0 }, is_missing: true, description };
        let oldest = map.tables().first().cloned();
        self.repair.set_damage(oldest.map(|table| KnownDamage { table, damage, is_dropped: true }));
    }

    /// Whether this member cannot merge its tables, and is better off with the whole map: the others have gone on without it, or
    /// can, and its disk would hold that map and its merge.
    pub(super) fn is_stuck(
        &self,
        map: &StateMachine,
        view: ReplicaView,
        others_have_room: impl FnOnce() -> bool,
    ) -> bool {
        let Some(budget) = self.budget(map, view) else { return false };
        if budget.settled().plan_full_merge(self.contents(map), Urgency::Requested, view).fits {
            return false;
        }
        view.is_disk_full && view.is_outrun
            || budget.holds_map(self.snapshots.recorded().live_bytes) && others_have_room()
    }

    /// What this member waits for, if that is room on its disk.
    pub fn room_message(&self, map: &StateMachine, view: ReplicaView) -> Option<String> {
        let (what, has, needed) = match self.refused_snapshot(map) {
            Some(refused) if !self.intake.has_found_space => {
                ("the leader's snapshot", refused.free, refused.needed)
            }
            Some(_) | None if self.awaits_repair() && self.damage().is_none() => {
                let budget = self.budget(map, view)?;
                ("its tables and their merge", budget.capacity, budget.needed())
            }
            Some(_) | None => return None,
        };
        Some(format!(
            "this node waits for room on its disk, which has {} MiB for {what}, and needs {} MiB; if that lasts, free some space, \
             or replace this member",
            has >> 20,
            needed.div_ceil(1 << 20)
        ))
    }
}
