//! What follows from a damaged table.
//!
//! Tables are derived from the log, and the log, the term and the vote are intact. So a member goes on voting and appending, but
//! *awaits repair*: it applies nothing, serves nothing, merges nothing, and transfers leadership. It reports its applied index, and
//! a healthy leader [sends](crate::node::core::transfers) a whole snapshot beyond that. The snapshot replaces the map and keeps the log
//! after it, and the next sweep unlinks the old tables.
//!
//! The applied index must stand still meanwhile: a snapshot below it would take back what readers have seen, and the log
//! between the two may be gone.
//!
//! A member that is [too full to merge](super::intake) awaits the whole map in the same way.
//!
//! A node without another voter goes on until it needs the lost bytes, and then stops.

use std::time::Duration;

use raftmap_storage::table::Table;

use super::damage::{TableDamage, TableFileOffset};
use super::{ReplicaView, Tables};
use crate::kv::StateMachine;

/// The shortest pause before a damaged block is read again.
const RECHECK_BACKOFF_MIN: Duration = Duration::from_secs(1);
/// The longest, unless the block has relapsed.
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

#[derive(Debug, Default)]
pub(super) struct Repair {
    /// The first damage that was found in a table which the map still has.
    damage: Option<KnownDamage>,
    is_awaited: bool,
    /// How often that block was read again in vain.
    rechecks: u32,
    /// The block that was last found intact again, and how often it was.
    relapses: Option<(TableFileOffset, u32)>,
}

impl Repair {
    pub(super) fn set_damage(&mut self, damage: Option<KnownDamage>) {
        self.damage = damage;
        self.rechecks = 0;
    }

    fn relapses_at(&self, block: TableFileOffset) -> u32 {
        match self.relapses {
            Some((location, count)) if location == block => count,
            _ => 0,
        }
    }

    /// The time between two reads of the damaged block: it may be the path to the disk that has failed, on all members at once.
    /// After each relapse a repair gets twice as long to finish. `None`: no read can clear the damage.
    pub(super) fn recheck_backoff(&self) -> Option<Duration> {
        let KnownDamage { damage, .. } = self.damage.as_ref().filter(|known| !known.damage.is_missing)?;
        let doubled = |times: u32| RECHECK_BACKOFF_MIN.saturating_mul(2_u32.saturating_pow(times));
        let usual = doubled(self.rechecks).min(RECHECK_BACKOFF_MAX);
        Some(usual.max(doubled(self.relapses_at(damage.location))))
    }

    /// The damaged block was read again, and is intact. Returns whether that clears the damage.
    pub(super) fn on_block_intact(&mut self) -> bool {
        let Some(KnownDamage { damage, .. }) = self.damage.take_if(|known| !known.damage.is_missing) else {
            return false;
        };
        sometimes!("a damaged block could be read again");
        tracing::warn!(damage = damage.description, "the table can be read again; check the disk");
        self.relapses = Some((damage.location, self.relapses_at(damage.location).saturating_add(1)));
        true
    }
}

impl Tables {
    /// What is known to be damaged in the map's tables.
    pub fn damage(&self) -> Option<&TableDamage> {
        self.repair.damage.as_ref().map(|known| &known.damage)
    }

    /// Returns whether the known damage is only that this member has dropped its tables on purpose.
    fn has_dropped_tables(&self) -> bool {
        self.repair.damage.as_ref().is_some_and(|known| known.is_dropped)
    }

    /// Whether a table is damaged, and was not dropped for its space.
    pub fn is_damaged(&self) -> bool {
        self.damage().is_some() && !self.has_dropped_tables()
    }

    /// Whether the node serves nothing and applies nothing until a leader has replaced its map.
    #[inline]
    pub fn awaits_repair(&self) -> bool {
        self.repair.is_awaited
    }

    /// Whether a leader can learn of the damage: below cluster version 4 it may take no reports of tables.
    fn can_report_damage(&self, view: ReplicaView) -> bool {
        self.config.repair_enabled && view.cluster_allows_tables
    }

    /// Whether a leader can replace this member's map.
    pub fn can_be_repaired(&self, view: ReplicaView) -> bool {
        self.can_report_damage(view) && view.has_other_voter
    }

    /// The damage, and what follows from it.
    pub fn damage_message(&self, view: ReplicaView) -> Option<String> {
        let damage = self.damage()?;
        let remedy = match (view.has_other_voter, self.can_report_damage(view)) {
            (true, true) => {
                "this node serves nothing until a leader with intact tables has sent it the map: start any member that is \
                 down; only if no member at all has intact tables, restore a backup"
            }
            (true, false) if self.config.repair_enabled => {
                "a repair needs cluster version 4: keep the directory, and replace this member"
            }
            (true, false) => "repair is turned off: keep the directory, and replace this member",
            (false, _) => "keep the directory, and restore the map from a backup",
        };
        Some(format!("{}; {remedy}", damage.description))
    }

    /// A job or a read has met damage. Returns whether the map has that table.
    pub fn on_damage(&mut self, map: &StateMachine, view: ReplicaView, damage: TableDamage) -> bool {
        let Some(table) = map.tables().iter().find(|table| damage.is_in_table(table.name())) else {
            return false;
        };
        if self.repair.damage.is_some() {
            self.repair.rechecks = self.repair.rechecks.saturating_add(1);
            return true;
        }
        self.counters.damage_found += 1;
        self.scrub.suspect(TableFileOffset { table: table.name(), ..damage.location });
        self.repair.set_damage(Some(KnownDamage { table: table.clone(), damage, is_dropped: false }));
        tracing::error!("{}", self.damage_message(view).unwrap_or_default());
        true
    }

    /// Forgets the damage of a table that was replaced, and follows the configuration. Returns whether
    /// [`awaits_repair`](Self::awaits_repair) has changed, which it does only here.
    pub fn update_repair(
        &mut self,
        map: &StateMachine,
        view: ReplicaView,
        others_have_room: impl FnOnce() -> bool,
    ) -> bool {
        let was_damaged = !self.has_dropped_tables();
        let is_replaced = |known: &mut KnownDamage| !map.tables().iter().any(|table| table.is(&known.table));
        if let Some(KnownDamage { table, .. }) = self.repair.damage.take_if(is_replaced) {
            sometimes!("a damaged table was replaced");
            if was_damaged {
                tracing::info!(table = %table.name(), "the damaged table is replaced");
                self.counters.repairs += 1;
            }
            self.sweeps.retire(table);
        }
        let is_awaited = (self.repair.damage.is_some() || self.is_stuck(map, view, others_have_room))
            && self.can_be_repaired(view);
        if is_awaited == self.repair.is_awaited {
            return false;
        }
        self.repair.is_awaited = is_awaited;
        self.merges.invalidate_plan();
        true
    }
}
