//! When a node may fail: from the injection of a disk fault until the disk is healthy again and the operations then in flight
//! have ended; and after bit rot, for as long as that directory is in use. At any other time, a node that stops, refuses to
//! start or cannot write a snapshot fails the test.

use std::time::Duration;

use crate::world::{Event, World};

/// The shortest interval between two checks of the disk's health.
const LOOK: Duration = Duration::from_millis(300);
/// The disk operations that may be queued, measured in typical syncs.
const UNDER_WAY: u32 = 16;

/// See the module's description.
#[derive(Clone, Copy, Debug, Default)]
pub struct Excuse {
    /// A fault is or was on order, not long ago.
    holds: bool,
    /// Its disk was damaged. Even if it opens, a later read may hit the damage.
    pub harmed: bool,
    /// At the last check the disk was healthy, and the process ran and had seen every failure.
    well: bool,
    /// The slowest that its disk was meanwhile.
    slowness: u32,
}

impl Excuse {
    /// It may fail.
    pub fn is_given(&self) -> bool {
        self.holds || self.harmed
    }

    /// Whether it may stop for this reason. With damage alone, the reason must name the offset in a file.
    pub fn covers(&self, why: &str) -> bool {
        self.holds || self.harmed && why.contains("offset")
    }
}

impl World {
    /// A fault is ordered for this node's disk.
    pub fn excuse(&mut self, at: usize) {
        let begun = std::mem::replace(&mut self.nodes[at].excuse.holds, true);
        self.nodes[at].excuse.well = false;
        if !begun {
            self.nodes[at].excuse.slowness = 1;
            self.look_at_excuse(at);
        }
    }

    /// The allowance ends at the second consecutive check that finds the disk healthy.
    pub fn end_excuse(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        let life = node.life.as_ref();
        let knows_all = life.is_none_or(|life| life.paused.is_none() && !life.writer.will_fail());
        let well = node.disk.is_fault_free() && knows_all;
        let before = std::mem::replace(&mut node.excuse.well, well);
        if well && before {
            node.excuse.holds = false;
            return self.trace.sometimes("a disk's faults were over and nobody is excused by them");
        }
        self.look_at_excuse(at);
    }

    fn look_at_excuse(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        node.excuse.slowness = node.excuse.slowness.max(node.slowness);
        let under_way = node.sync * node.excuse.slowness * UNDER_WAY;
        self.after(under_way.max(LOOK), Event::EndExcuse(at));
    }
}
