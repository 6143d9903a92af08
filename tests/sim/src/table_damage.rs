//! Bit flips in tables, on one member or on several, alongside the other faults.
//!
//! The damage stays for as long as the members can repair it: while a voter with intact tables can catch up from the logs of the
//! others. No cluster can repair more, so then the bits are restored, as after a transient fault in the path to the disk.
//!
//! Nobody can repair a sole member, which must go on beside its damage. There the bits stay flipped for a few faults, so also across
//! crashes.

use std::path::PathBuf;
use std::time::Duration;

use raftmap::storage::types::Index;

use crate::lifecycle::Crash;
use crate::node::SimNode;
use crate::world::{Event, World};

/// The share of the scheduled faults that a sole member's damage outlasts, in thousandths.
const SOLE_MEMBERS_DAMAGE_STAYS: u64 = 700;

/// A table file with a flipped bit. Tables never change, so the file's bytes identify it in any copy of its directory.
#[derive(Debug)]
struct CorruptedTableFile {
    path: PathBuf,
    intact: Vec<u8>,
    damaged: Vec<u8>,
}

impl CorruptedTableFile {
    fn is_on_disk_of(&self, node: &SimNode) -> bool {
        node.disk.peek(&self.path).is_some_and(|bytes| bytes == self.damaged)
    }
}

/// Every table file in which the world has flipped a bit. A file stays listed after its repair.
#[derive(Debug, Default)]
pub struct DamagedTables {
    files: Vec<CorruptedTableFile>,
}

impl DamagedTables {
    /// Returns whether the node's directory or its running map has a damaged table.
    pub fn affects(&self, node: &SimNode) -> bool {
        if self.files.is_empty() {
            return false;
        }
        if self.files.iter().any(|file| file.is_on_disk_of(node)) {
            return true;
        }

        // The running map may still hold a damaged table open whose file has been unlinked.
        node.process.as_ref().is_some_and(|process| node.map_digest(process.replica.map()).is_none())
    }

    /// Checks that the scrub has found all damage on the node, and that the damage is repaired.
    pub fn check_repaired(&self, node: &SimNode) -> Result<(), String> {
        match node.process.as_ref().and_then(|process| process.replica.tables().damage()) {
            Some(damage) => Err(format!("node {} is not repaired: {}", node.id(), damage.description)),
            None if self.affects(node) => Err(format!("node {} has not found its damage", node.id())),
            None => Ok(()),
        }
    }
}

impl World {
    /// Sometimes flips a bit in a table of one or two nodes. Runs with every scheduled fault.
    pub fn maybe_damage_tables(&mut self) {
        let damages_sole_members = self.setup.damages_sole_members();
        let is_sole_voter = damages_sole_members && self.voters().count() == 1;
        if !is_sole_voter || !self.rngs.tables.chance_per_mille(SOLE_MEMBERS_DAMAGE_STAYS) {
            self.undo_unrepairable_table_damage();
        }

        let rotting = self.setup.tables.map_or(0, |faults| faults.damaged);
        if rotting == 0 || !self.rngs.tables.chance_per_mille(rotting) {
            return;
        }
        let mut victims = self.rngs.tables.permutation(self.nodes.len());
        victims.splice(0..0, self.leader().filter(|_| self.rngs.tables.below(3) == 0));
        victims.retain(|at| {
            let Some(process) = &self.nodes[*at].process else { return false };
            process.replica.map().has_tables() && (damages_sole_members || !process.is_alone())
        });
        victims.truncate(self.rngs.tables.pick(&[1, 1, 1, 2]));
        victims.into_iter().for_each(|at| self.flip_table_bit(at));
        let (rotten, voters) = self.damaged_and_total_voters();
        if 2 * rotten > voters && !self.is_table_damage_unrepairable() {
            self.trace.sometimes("tables were damaged on a majority, and one voter could repair them");
        }
    }

    /// Flips one bit in the tables of a running node.
    pub fn flip_table_bit(&mut self, node_index: usize) {
        let (node, rng) = (&self.nodes[node_index], &mut self.rngs.tables);
        let tables = node.process.as_ref().map_or(&[][..], |process| process.replica.map().tables());
        // The byte is drawn from all tables together, so that old and large tables get their share.
        let mut byte = rng.below(tables.iter().map(|table| table.file_bytes()).sum::<u64>().max(1));
        let holds_it = |bytes| byte.checked_sub(bytes).map(|rest| byte = rest).is_none();
        let Some(place) = tables.iter().map(|table| table.file_bytes()).position(holds_it) else { return };
        let path = node.dir().join(tables[place].name().to_string());
        let is_rotten = self.damaged_tables.files.iter().any(|it| it.path == path && it.is_on_disk_of(node));
        let Some(intact) = node.disk.peek(&path).filter(|_| !is_rotten) else { return };
        if node.disk.flip(&path, byte as usize, rng.below(8) as u8) {
            let rotten = node.disk.peek(&path).expect("it is there");
            self.damaged_tables.files.push(CorruptedTableFile { path, intact, damaged: rotten });
            self.trace.record_event(self.now, node_index, "rots", tables[place].name().through, byte);
            self.trace.sometimes("bits rotted in a table");
        }
    }

    fn voters(&self) -> impl Iterator<Item = &SimNode> {
        let configuration = self.checker.committed_configuration();
        let machines = self.existing_machines().map(|at| &self.nodes[at]);
        machines
            .filter(move |node| configuration.is_some_and(|it| it.voters().any(|it| node.is_incarnation(it))))
    }

    fn damaged_and_total_voters(&self) -> (usize, usize) {
        (self.voters().filter(|node| self.damaged_tables.affects(node)).count(), self.voters().count())
    }

    fn is_table_damage_unrepairable(&self) -> bool {
        let rotten = self.voters().filter(|node| self.damaged_tables.affects(node));
        let Some(base) = rotten.map(|node| node.shadow.log.base.index.max(Index(1))).max() else {
            return false;
        };
        let mark = self.checker.committed().get(base.0 as usize - 1);
        let can_catch_up = |node: &SimNode| mark.is_some_and(|mark| node.shadow.durable.holds(base, *mark));
        !self.voters().any(|node| !self.damaged_tables.affects(node) && can_catch_up(node))
    }

    pub fn undo_unrepairable_table_damage(&mut self) {
        if !self.damaged_tables.files.is_empty() && self.is_table_damage_unrepairable() {
            self.trace.sometimes("no voter could repair the tables of the others");
            self.existing_machines()
                .collect::<Vec<_>>()
                .into_iter()
                .for_each(|at| self.undo_table_damage(at));
        }
    }

    pub fn undo_table_damage(&mut self, node_index: usize) {
        let node = &self.nodes[node_index];
        for CorruptedTableFile { path, intact, .. } in
            self.damaged_tables.files.iter().filter(|rotten| rotten.is_on_disk_of(node))
        {
            node.disk.damage(path, |bytes| std::mem::replace(bytes, intact.clone()) != *intact);
        }
        // The damaged table is unlinked but still open, so only a restart removes it.
        if self.damaged_tables.affects(node) {
            self.crash(node_index, Crash::Kill);
            self.schedule_after(Duration::from_millis(10), Event::Start(node_index));
        }
    }

    /// Returns whether a damaged table explains why a node does not start. If so, undoes the damage and restarts the node. The
    /// product would rebuild the node, as the world does for a damaged log.
    pub fn handle_start_with_damaged_table(&mut self, node_index: usize, why: &str) -> bool {
        let is_it = why.contains("/table-")
            && why.contains("offset")
            && self.damaged_tables.affects(&self.nodes[node_index]);
        if is_it {
            self.trace.sometimes("a start found a damaged table");
            self.undo_table_damage(node_index);
            self.schedule_after(Duration::from_millis(10), Event::Start(node_index));
        }
        is_it
    }

    /// Whether a damaged table explains a stop. Only a sole voter that cannot take an entry back, or a node below cluster
    /// version 4, stops for damage.
    pub fn table_damage_explains_stop(&self, node_index: usize, why: &str) -> bool {
        let node = &self.nodes[node_index];
        if why.contains("a write in the log needs that block") {
            return self.damaged_tables.affects(node) && has_unapplied_entry_that_must_stay(node);
        }
        node.may_have_damaged_tables
            && why.contains("/table-")
            && why.contains("a repair needs cluster version 4")
    }
}

/// Whether a sole member may not take its unapplied entries back: they begin with one of an earlier term, which may have been
/// acknowledged, or they have a configuration.
fn has_unapplied_entry_that_must_stay(node: &SimNode) -> bool {
    let Some(process) = &node.process else { return false };
    let (raft, applied) = (process.replica.raft(), process.replica.map().applied_index());
    let is_of_earlier_term = node.shadow.log.term_at(applied.next()) < Some(raft.status().term);
    is_of_earlier_term || raft.configuration_at(applied) != Some(raft.configuration())
}
