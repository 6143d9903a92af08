//! Decides what a node does about a damaged table.
//!
//! Tables are derived from the log, so the log, the term and the vote are intact. A member of a cluster therefore keeps
//! voting and appending, and is repaired in place:
//!
//! 1. The member *awaits repair*: it stops applying entries, serving clients and merging, and gives up any leadership.
//! 2. It reports its applied index, and a healthy leader [sends](crate::replica::transfers) a snapshot of the whole
//!    map beyond that index.
//! 3. The snapshot replaces the map, and the log after the snapshot is kept. The next sweep, the job that deletes
//!    replaced tables, unlinks the old files.
//!
//! The applied index must not advance meanwhile. Otherwise the snapshot could arrive below that index, and would take
//! back what readers have seen, while the log between the two indexes may be gone.
//!
//! The cause may also be temporary, such as an outage of the storage network. So the damaged block is read again from
//! time to time (a *recheck*), and the damage is cleared if the block is intact. A block that then fails again has
//! *relapsed*.
//!
//! A member that is [too full to merge](super::intake) awaits repair in the same way.
//!
//! A node without other voters refuses only what needs the lost bytes (`replica/machine/damage.rs`). Any other node that
//! cannot be repaired keeps running until it needs those bytes, and then stops.

use std::time::Duration;

use raftmap_storage::table::{Table, TableName};

use super::damage::{TableDamage, TableFileOffset};
use super::{ReplicaView, Tables, is_in_map};
use crate::kv::StateMachine;

/// The shortest pause before a damaged block is read again.
const RECHECK_BACKOFF_MIN: Duration = Duration::from_secs(1);
/// The longest pause before a damaged block is read again, unless the block has relapsed.
const RECHECK_BACKOFF_MAX: Duration = Duration::from_secs(60);

/// Damage to one of the map's tables.
#[derive(Debug)]
pub(super) struct KnownDamage {
    /// The damaged table. If all tables were dropped, this is the oldest of them.
    pub(super) table: Table,
    /// The place and the description of the damage.
    pub(super) damage: TableDamage,
    /// Whether this member has deleted its tables on purpose, to [make space](super::intake) for the leader's map.
    pub(super) is_dropped: bool,
}

/// The known damage of the map's tables, and the state of its repair.
#[derive(Debug, Default)]
pub(super) struct Repair {
    /// The first damage that was found in a table which the map still has. A sole voter keeps that of the newest table.
    damage: Option<KnownDamage>,
    /// Whether the node awaits repair.
    is_awaited: bool,
    /// How often damage was reported again since `damage` was found, usually by a failed recheck.
    rechecks: u32,
    /// The block that a recheck has last found intact.
    healed: Option<HealedBlock>,
}

/// A block that was damaged, and that a recheck has then found intact.
#[derive(Clone, Copy, Debug)]
struct HealedBlock {
    location: TableFileOffset,
    /// How often that has happened to this block.
    times: u32,
}

impl Repair {
    /// Replaces the known damage, and restarts the pauses between rechecks.
    pub(super) fn set_damage(&mut self, damage: Option<KnownDamage>) {
        self.damage = damage;
        self.rechecks = 0;
    }

    /// Returns how often `block` has been found intact after it was damaged.
    fn times_healed(&self, block: TableFileOffset) -> u32 {
        match self.healed {
            Some(healed) if healed.location == block => healed.times,
            _ => 0,
        }
    }

    /// Returns the pause before the damaged block is read again. Returns `None` if there is no damage, or if a file is
    /// missing, which no read can clear.
    ///
    /// Rechecks matter because the path to the disk may fail on all members at once, and then no leader could send a
    /// repair.
    pub(super) fn recheck_backoff(&self) -> Option<Duration> {
        let damage = &self.damage.as_ref()?.damage;
        if damage.is_missing {
            return None;
        }

        let usual = doubled_pause(self.rechecks).min(RECHECK_BACKOFF_MAX);

        // A block that keeps healing and relapsing would interrupt every repair. So each relapse gives the repair
        // twice as long to finish.
        let after_relapses = doubled_pause(self.times_healed(damage.location));
        Some(usual.max(after_relapses))
    }

    /// Records that a recheck has found the damaged block intact. Returns whether that has cleared the damage.
    pub(super) fn on_block_intact(&mut self) -> bool {
        let Some(KnownDamage { damage, .. }) = self.damage.take_if(|known| !known.damage.is_missing) else {
            return false;
        };

        sometimes!("a damaged block could be read again");
        tracing::warn!(damage = damage.description, "the table can be read again; check the disk");

        let times = self.times_healed(damage.location).saturating_add(1);
        self.healed = Some(HealedBlock { location: damage.location, times });
        true
    }
}

/// Returns [`RECHECK_BACKOFF_MIN`], doubled the given number of times.
fn doubled_pause(doublings: u32) -> Duration {
    RECHECK_BACKOFF_MIN.saturating_mul(2_u32.saturating_pow(doublings))
}

impl Tables {
    /// Returns the known damage of the map's tables. Tables that were dropped on purpose count as missing.
    pub fn damage(&self) -> Option<&TableDamage> {
        self.repair.damage.as_ref().map(|known| &known.damage)
    }

    /// Returns whether a table is damaged. Tables that were dropped on purpose do not count.
    pub fn is_damaged(&self) -> bool {
        self.repair.damage.as_ref().is_some_and(|known| !known.is_dropped)
    }

    /// Returns the table of `map` in which this run or an earlier one has found a block that cannot be read.
    #[inline]
    pub fn suspect_table(&self, map: &StateMachine) -> Option<TableName> {
        let name = self.scrub.suspect_block()?.table;
        let is_only_missing = self.damage().is_some_and(|damage| damage.is_missing);
        (!is_only_missing && map.tables().iter().any(|table| table.name() == name)).then_some(name)
    }

    /// Returns how many of the oldest tables a sole voter cannot merge, because the last of them is damaged.
    pub(super) fn unmergeable_count(&self, map: &StateMachine, view: ReplicaView) -> usize {
        match &self.repair.damage {
            Some(known) if !view.has_other_voter && !known.damage.is_missing => {
                map.tables().iter().position(|table| table.is(&known.table)).map_or(0, |place| place + 1)
            }
            _ => 0,
        }
    }

    /// Returns whether a table is damaged, and the map has an intact copy in memory from which a sole member can rewrite it.
    #[inline]
    pub fn may_rewrite_from_copy(&self, map: &StateMachine) -> bool {
        self.is_damaged() && map.has_resident_copy() && !self.sizes().is_read_only
    }

    /// Returns whether the next open may need a damaged block for the unflushed writes, which may have found it in a cache.
    pub fn may_replay_meet_damage(&self, map: &StateMachine) -> bool {
        self.is_damaged() && !self.sizes().is_read_only && map.active_tree_memory_bytes() > 0
    }

    /// Returns whether the node serves nothing and applies nothing until a leader has replaced its map.
    #[inline]
    pub fn awaits_repair(&self) -> bool {
        self.repair.is_awaited
    }

    /// Returns whether a leader can replace this member's map.
    pub fn can_be_repaired(&self, view: ReplicaView) -> bool {
        self.config.repair_enabled && view.has_other_voter
    }

    /// Returns a message for the operator that describes the damage and its remedy, or `None` if there is no damage.
    pub fn damage_message(&self, view: ReplicaView) -> Option<String> {
        let damage = self.damage()?;
        let remedy = match (view.has_other_voter, self.config.repair_enabled) {
            (true, true) => {
                "this node serves nothing until a leader with intact tables has sent it the map: start any member that is \
                 down; only if no member at all has intact tables, restore a backup"
            }
            (true, false) => "repair is turned off: keep the directory, and replace this member",
            (false, _) if damage.is_missing => {
                return Some(damage.with_salvage_advice("take a backup while the map is still open"));
            }
            (false, _) => return Some(damage.with_salvage_advice("calls that need that block fail")),
        };

        Some(format!("{}; {remedy}", damage.description))
    }

    /// Records damage that a job or a read has found. Returns `false`, and ignores the damage, if the table has already
    /// been replaced in the map.
    pub fn on_damage(&mut self, map: &StateMachine, view: ReplicaView, damage: TableDamage) -> bool {
        let Some(table) = map.tables().iter().find(|table| damage.is_in_table(table.name())) else {
            return false;
        };

        // Only the first damage is kept, because a repair replaces all tables. Further reports lengthen the pause
        // between rechecks. But a sole voter must know the newest table that it cannot merge.
        let is_newer = |known: &KnownDamage| {
            !damage.is_missing
                && (known.damage.is_missing || known.table.name().through < table.name().through)
        };
        if self.repair.damage.as_ref().is_some_and(|known| view.has_other_voter || !is_newer(known)) {
            self.repair.rechecks = self.repair.rechecks.saturating_add(1);
            return true;
        }

        self.counters.damage_found += 1;
        self.scrub.suspect(TableFileOffset { table: table.name(), ..damage.location });
        self.repair.set_damage(Some(KnownDamage { table: table.clone(), damage, is_dropped: false }));
        self.merges.invalidate_plan();

        let message = match self.damage() {
            Some(damage) if view.is_sole_member && self.may_rewrite_from_copy(map) => {
                format!(
                    "{}; the map is intact in memory, and rewrites its tables; check the disk",
                    damage.description
                )
            }
            _ => self.damage_message(view).unwrap_or_default(),
        };
        tracing::error!("{message}");
        true
    }

    /// Decides anew whether the node [awaits repair](Self::awaits_repair), and returns whether that has changed. No
    /// other method changes that state.
    ///
    /// `others_have_free_space` tells whether the other voters are a quorum that has the disk space to go on
    /// without this member.
    pub fn update_repair(
        &mut self,
        map: &StateMachine,
        view: ReplicaView,
        others_have_free_space: impl FnOnce() -> bool,
    ) -> bool {
        self.forget_replaced_damage(map);

        let needs_whole_map =
            self.repair.damage.is_some() || self.is_stuck(map, view, others_have_free_space);
        let is_awaited = needs_whole_map && self.can_be_repaired(view);
        if is_awaited == self.repair.is_awaited {
            return false;
        }

        self.repair.is_awaited = is_awaited;
        self.merges.invalidate_plan();
        true
    }

    /// Forgets the known damage if its table has been replaced in the map, and leaves that table to a sweep.
    fn forget_replaced_damage(&mut self, map: &StateMachine) {
        let Some(known) = self.repair.damage.take_if(|known| !is_in_map(map, &known.table)) else { return };
        sometimes!("a damaged table was replaced");

        // Dropped tables say nothing against the disk, and do not count as a repair.
        if !known.is_dropped {
            tracing::info!(
                table = %known.table.name(),
                "the damaged table is replaced"
            );
            self.counters.repairs += 1;
        }
        self.sweeps.retire(known.table);
    }
}
