//! What a replica does about a damaged table.

use raftmap_storage::table::Table;

use super::{Host, Replica};
use crate::node::stop::StopReason;
use crate::node::tables::damage::{Damage, Place};

#[derive(Debug, Default)]
pub(super) struct Repair {
    /// The first damage that was found in a table which the map still has.
    found: Option<(Table, Damage)>,
}

impl Replica {
    /// What is known to be damaged in the map's tables.
    pub fn damage(&self) -> Option<&Damage> {
        self.repair.found.as_ref().map(|(_, damage)| damage)
    }

    /// Whether the node serves nothing and applies nothing until a leader has replaced its map.
    pub fn awaits_repair(&self) -> bool {
        false
    }

    /// Work that needs the lost bytes has failed.
    pub(super) fn fail_on(&mut self, damage: Damage, host: &mut impl Host) {
        let why = format!("{}; keep the directory, and restore the map from a backup", damage.what);
        if self.note_damage(damage, host) {
            self.fault = Some(StopReason::Storage(why));
        }
    }

    /// Returns whether the map has the table.
    pub(super) fn note_damage(&mut self, damage: Damage, host: &mut impl Host) -> bool {
        let Some(table) = self.map.tables().iter().find(|table| damage.is_in(table.name())).cloned() else {
            if !damage.is_missing {
                // Only they go on reading a table that was replaced.
                self.read_snapshots.clear();
            }
            return false;
        };
        if self.repair.found.is_none() {
            tracing::error!(
                "{}; the map stops when it needs these bytes: restore it from a backup",
                damage.what
            );
            self.counts.damage_found += 1;
            self.suspect(Place { table: table.name(), ..damage.place }, host);
            self.repair.found = Some((table, damage));
        }
        true
    }

    /// While a table is damaged, the scrub only reads that block again.
    pub(super) fn may_scrub(&self) -> bool {
        self.damage().is_none_or(|damage| !damage.is_missing)
    }

    /// The block was read again, and is intact: the path to the disk has failed, and not the disk.
    pub(super) fn damage_has_gone(&mut self) {
        if let Some((_, damage)) = self.repair.found.take() {
            tracing::warn!(damage = damage.what, "the table can be read again; check the disk");
        }
    }

    /// Forgets the damage of a table that was replaced.
    pub(super) fn tend_repair(&mut self) {
        let is_replaced = |(table, _): &mut (Table, Damage)| !self.map.tables().iter().any(|it| it.is(table));
        self.counts.repairs += u64::from(self.repair.found.take_if(is_replaced).is_some());
    }
}
