//! Bits that turn over in tables, on one member or on several, whatever else is going on.
//!
//! The damage stays for as long as the members can repair it: while a voter with intact tables can catch up from the logs of the
//! others. Beyond that no cluster can help itself, and the bits turn back, as after a failure of the path to the disk.

use std::path::PathBuf;
use std::time::Duration;

use raftmap::storage::types::Index;

use crate::life::Crash;
use crate::node::Node;
use crate::world::{Event, World};

/// A file with a wrong bit. Tables never change, so its bytes identify it, in any copy of its directory.
#[derive(Debug)]
pub struct Rotten {
    path: PathBuf,
    intact: Vec<u8>,
    rotten: Vec<u8>,
}

impl Rotten {
    fn is_on(&self, node: &Node) -> bool {
        node.disk.peek(&self.path).is_some_and(|bytes| bytes == self.rotten)
    }
}

impl World {
    /// Beside each other fault.
    pub fn perhaps_rot(&mut self) {
        self.undo_rot_beyond_repair();
        let rotting = self.setup.tables.map_or(0, |faults| faults.rotting);
        if rotting == 0 || !self.table_dice.permille(rotting) {
            return;
        }
        let mut victims = self.table_dice.shuffled(self.nodes.len());
        victims.splice(0..0, self.leader().filter(|_| self.table_dice.below(3) == 0));
        victims.retain(|at| self.nodes[*at].life.as_ref().is_some_and(|it| it.replica.map().has_tables()));
        victims.truncate(self.table_dice.pick(&[1, 1, 1, 2]));
        victims.into_iter().for_each(|at| self.rot(at));
        let (rotten, voters) = self.rotten_voters();
        if 2 * rotten > voters && !self.is_beyond_repair() {
            self.trace.sometimes("tables were damaged on a majority, and one voter could repair them");
        }
    }

    fn rot(&mut self, at: usize) {
        let (node, dice) = (&self.nodes[at], &mut self.table_dice);
        let tables = node.life.as_ref().map_or(&[][..], |life| life.replica.map().tables());
        // A byte of all, so that the old and large tables get their share.
        let mut byte = dice.below(tables.iter().map(|table| table.file_bytes()).sum::<u64>().max(1));
        let holds_it = |bytes| byte.checked_sub(bytes).map(|rest| byte = rest).is_none();
        let Some(place) = tables.iter().map(|table| table.file_bytes()).position(holds_it) else { return };
        let path = node.dir().join(tables[place].name().to_string());
        let is_rotten = self.rotten.iter().any(|it| it.path == path && it.is_on(node));
        let Some(intact) = node.disk.peek(&path).filter(|_| !is_rotten) else { return };
        if node.disk.flip(&path, byte as usize, dice.below(8) as u8) {
            let rotten = node.disk.peek(&path).expect("it is there");
            self.rotten.push(Rotten { path, intact, rotten });
            self.trace.note(self.now, at, "rots", tables[place].name().through, byte);
            self.trace.sometimes("bits rotted in a table");
        }
    }

    /// Whether its directory or its map has a damaged table.
    pub fn is_rotten(&self, node: &Node) -> bool {
        let is_unreadable = || node.life.as_ref().is_some_and(|it| node.digest(it.replica.map()).is_none());
        !self.rotten.is_empty() && (self.rotten.iter().any(|rotten| rotten.is_on(node)) || is_unreadable())
    }

    fn voters(&self) -> impl Iterator<Item = &Node> {
        let configuration = self.watch.configuration();
        let machines = self.machines().map(|at| &self.nodes[at]);
        machines.filter(move |node| configuration.is_some_and(|it| it.voters().any(|it| node.has_seat(it))))
    }

    fn rotten_voters(&self) -> (usize, usize) {
        (self.voters().filter(|node| self.is_rotten(node)).count(), self.voters().count())
    }

    fn is_beyond_repair(&self) -> bool {
        let rotten = self.voters().filter(|node| self.is_rotten(node));
        let Some(base) = rotten.map(|node| node.shadow.log.base.index.max(Index(1))).max() else {
            return false;
        };
        let mark = self.watch.committed().get(base.0 as usize - 1);
        let can_catch_up = |node: &Node| mark.is_some_and(|mark| node.shadow.durable.holds(base, *mark));
        !self.voters().any(|node| !self.is_rotten(node) && can_catch_up(node))
    }

    pub fn undo_rot_beyond_repair(&mut self) {
        if !self.rotten.is_empty() && self.is_beyond_repair() {
            self.trace.sometimes("no voter could repair the tables of the others");
            self.machines().collect::<Vec<_>>().into_iter().for_each(|at| self.undo_rot(at));
        }
    }

    pub fn undo_rot(&mut self, at: usize) {
        let node = &self.nodes[at];
        for Rotten { path, intact, .. } in self.rotten.iter().filter(|rotten| rotten.is_on(node)) {
            node.disk.damage(path, |bytes| std::mem::replace(bytes, intact.clone()) != *intact);
        }
        // The table is open, and has no name any more.
        if self.is_rotten(node) {
            self.crash(at, Crash::Kill);
            self.after(Duration::from_millis(10), Event::Start(at));
        }
    }

    /// Whether damage explains why a node does not start. The product would rebuild it, as the world does for a damaged log.
    pub fn rot_prevents_start(&mut self, at: usize, why: &str) -> bool {
        let is_it = why.contains("/table-") && why.contains("offset") && self.is_rotten(&self.nodes[at]);
        if is_it {
            self.trace.sometimes("a start found a damaged table");
            self.undo_rot(at);
            self.after(Duration::from_millis(10), Event::Start(at));
        }
        is_it
    }

    /// Only a node without another voter, or below cluster version 4, stops for damage.
    pub fn rot_excuses_stop(&self, at: usize, why: &str) -> bool {
        let node = &self.nodes[at];
        let has_no_repair = why.ends_with("restore the map from a backup")
            || why.contains("a repair needs cluster version 4");
        node.may_rot && why.contains("/table-") && has_no_repair
    }

    /// The scrub has found all damage, and it is repaired.
    pub fn is_repaired(&self, node: &Node) -> Result<(), String> {
        match node.life.as_ref().and_then(|life| life.replica.damage()) {
            Some(damage) => Err(format!("node {} is not repaired: {}", node.id(), damage.what)),
            None if self.is_rotten(node) => Err(format!("node {} has not found its damage", node.id())),
            None => Ok(()),
        }
    }
}
