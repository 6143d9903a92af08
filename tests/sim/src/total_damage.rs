//! Every copy of an acknowledged record is damaged. The only correct result is that every node halts and names the record, and
//! no request is served.

use std::path::PathBuf;
use std::time::Duration;

use raftmap::storage::model::ModelFs;
use raftmap::storage::types::{Index, Position};

use crate::atlas::{DiskDamage, RecoveryOutcome, recovery_outcome};
use crate::damage::{is_segment, log_and_snapshot_files};
use crate::lifecycle::Crash;
use crate::world::{Event, World};

/// How many records are tried. Damage to a record of the last sync looks like a torn tail, and does not qualify.
const RECORD_ATTEMPTS: u64 = 8;
/// Healed nodes have the same log within this time.
const CATCH_UP_TIME: Duration = Duration::from_secs(3);
/// Every message in flight has arrived within this time.
const DRAIN_TIME: Duration = Duration::from_secs(4);
/// How long the world checks that no call is answered.
const SILENCE_CHECK_TIME: Duration = Duration::from_secs(2);

impl World {
    /// Stops all nodes, and damages each copy of one acknowledged record that has successors. Nothing is repaired afterwards.
    /// Returns the record's position; `None` if no record is in every log and followed by another sync.
    pub fn damage_all_copies_of_record(&mut self) -> Option<Position> {
        if self.nodes.iter().any(|node| !node.is_open_to_damage()) {
            return None;
        }
        for at in 0..self.nodes.len() {
            self.heal_disk(at);
            self.crash(at, Crash::Kill);
        }
        let (index, disks) = (0..RECORD_ATTEMPTS).find_map(|_| self.draw_disks_with_damaged_record())?;
        self.fault_schedule.ended_at = Some(self.now);
        let record = Position { index, term: self.checker.committed()[index.0 as usize - 1].0 };
        for (at, disk) in disks.into_iter().enumerate() {
            let node = &mut self.nodes[at];
            (node.damage, node.disk) = (DiskDamage::Unopenable(node.disk.fork_after_process_kill()), disk);
            self.schedule_at(self.now, Event::Start(at));
        }
        Some(record)
    }

    /// Draws a committed record, and returns its index and a copy of each node's disk with that record damaged.
    fn draw_disks_with_damaged_record(&mut self) -> Option<(Index, Vec<ModelFs>)> {
        let base = self.nodes.iter().map(|node| node.shadow.durable.base.index.0).max()?;
        let behind = self.nodes.iter().map(|node| node.shadow.durable.last().0).min()?;
        let end = behind.min(self.checker.committed().len() as u64);
        if end < base + 6 {
            return None;
        }
        let index = Index(self.rngs.fault.between(base + 1, end - 4));
        let (term, crc) = self.checker.committed()[index.0 as usize - 1];
        let mut disks = Vec::new();
        for node in &self.nodes {
            let disk = node.disk.fork_after_process_kill();
            // An entry with several writes has one frame, at its last index.
            let frames = frame_locations(&disk, index, crc);
            if frames.is_empty() {
                return None;
            }
            for (path, offset) in frames {
                assert!(disk.flip(&path, offset + 41, 3));
            }
            let message = match recovery_outcome(node, &disk) {
                RecoveryOutcome::Refused(message) => message,
                RecoveryOutcome::SilentLoss(found) => {
                    node.assert_loss_is_undetectable(&found);
                    return None;
                }
                RecoveryOutcome::Intact => {
                    panic!("entry {index} is damaged, and {} finds everything", node.id())
                }
            };
            let named = format!("entry {}", Position { index, term });
            assert!(message.contains(&named), "{named} is damaged, not named in: {message}");
            disks.push(disk);
        }
        Some((index, disks))
    }

    /// Heals all nodes once, so that every log has the record.
    pub fn maybe_heal_before_total_damage(&mut self) -> bool {
        let rests = self.setup.faults.total_damage
            && !std::mem::replace(&mut self.ending.has_healed_before_total_damage, true);
        if rests {
            (0..self.nodes.len()).for_each(|at| self.heal_and_restart_node(at));
            self.schedule_after(CATCH_UP_TIME, Event::EndFaults);
        }
        rests
    }

    /// Ends the world in total damage, if the seed enables that. Returns `false` if it does not, or if no record qualifies.
    pub fn maybe_end_in_total_damage(&mut self) -> bool {
        if !self.setup.faults.total_damage || self.damage_all_copies_of_record().is_none() {
            return false;
        }
        self.schedule_after(DRAIN_TIME, Event::CheckAllHalted(None));
        true
    }

    /// Checks that no node runs, and after a while that no call was answered.
    pub fn check_all_nodes_halted(&mut self, before: Option<u64>) {
        let running: Vec<usize> =
            (0..self.nodes.len()).filter(|at| self.nodes[*at].process.is_some()).collect();
        assert!(running.is_empty(), "nodes {running:?} run, and a record of theirs is damaged everywhere");
        match before {
            None => self.schedule_after(SILENCE_CHECK_TIME, Event::CheckAllHalted(Some(self.answered_calls))),
            Some(done) => {
                assert_eq!(done, self.answered_calls, "a call was answered although no node runs");
                self.trace.sometimes("every copy of a record was damaged and every node halted");
                self.ending.halt();
            }
        }
    }
}

/// The file and offset of each frame of this entry.
fn frame_locations(disk: &ModelFs, index: Index, crc: u32) -> Vec<(PathBuf, usize)> {
    let mut found = Vec::new();
    for (path, bytes) in log_and_snapshot_files(disk).into_iter().filter(|(path, _)| is_segment(path)) {
        for offset in (4_096..bytes.len().saturating_sub(40)).step_by(8) {
            let header = &bytes[offset..offset + 40];
            if header[0] == 4 && header[8..16] == index.0.to_le_bytes() && header[32..36] == crc.to_le_bytes()
            {
                found.push((path.clone(), offset));
            }
        }
    }
    found
}
