//! Directories that are rolled back, damaged or cloned in worlds with membership changes. The fault atlas is not consulted: the
//! loss may be a vote, or the second copy of an acknowledged entry.
//!
//! The world keeps exactly to the guarantee's assumptions: one such disk at a time, among three or more voters, and a node with
//! newer state answers within the startup check. A start that would outlast the check is killed and repeated.

use std::sync::Arc;
use std::time::Duration;

use raftmap::raft::membership::configuration::Configuration;
use raftmap::raft::{MessageBody, RoleKind};
use raftmap::storage::fs::Fs;
use raftmap::storage::model::{ModelFs, PowerCutEffect};
use raftmap::storage::types::{Index, Term};
use raftmap::storage::{clear_aside, forgot, quarantine_log};

use crate::atlas::{DiskDamage, RecoveryOutcome, recovery_outcome};
use crate::damage::{copy_disk, damage_random_file};
use crate::lifecycle::Crash;
use crate::replica_thread::TICK;
use crate::setup::node_address;
use crate::world::{Event, World};

/// The faults of one directory.
#[derive(Debug, Default)]
pub struct DirectoryFaults {
    active: Option<DirectoryFault>,
    /// Whether the directory was rolled back, damaged or cloned. No other directory may be reported as stale.
    pub was_tampered_with: bool,
    /// Messages of earlier processes are dropped, as they would be with their connections.
    pub first_valid_process: u64,
    /// An older copy, and the configuration in it.
    older_copy: Option<(ModelFs, Arc<Configuration>)>,
    /// A process number, and its ticks since it last knew a leader.
    ticks_without_leader: (u64, u32),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DirectoryFault {
    /// The directory holds less than before, and nothing in it shows the loss.
    RolledBack { term: Term },
    /// An older copy runs beside its original. `witness` is a leader whose process knows the original's later state.
    Clone { witness: usize, process_number: u64, term: Term },
    /// The directory does not open. The other members prove that they can do without it by committing beyond `committed`.
    Damaged { committed: usize },
}

impl DirectoryFaults {
    /// Whether the directory is rolled back, cloned or awaits its rebuild.
    pub fn is_active(&self) -> bool {
        self.active.is_some()
    }

    pub fn is_clone(&self) -> bool {
        matches!(self.active, Some(DirectoryFault::Clone { .. }))
    }

    /// Checks that a clone sends nothing but the messages of the startup check.
    pub fn check_may_send(&self, body: &MessageBody) -> Result<(), String> {
        match !self.is_clone()
            || matches!(body, MessageBody::GreetingRequest { .. } | MessageBody::Greeting(_))
        {
            true => Ok(()),
            false => Err(format!("an older copy beside its original says {body:?}")),
        }
    }
}

impl World {
    pub fn has_directory_fault(&self) -> bool {
        self.existing_machines().any(|at| self.nodes[at].directory_faults.active.is_some())
    }

    /// Copies directories, for a later rollback or clone.
    pub fn copy_settled_directories(&mut self) {
        if !self.setup.faults.membership_changes || self.has_directory_fault() {
            return;
        }
        for node in &mut self.nodes {
            let Some(raft) = node.process.as_ref().map(|process| process.replica.raft()) else { continue };
            let has_one = node
                .directory_faults
                .older_copy
                .as_ref()
                .is_some_and(|(_, of)| of.members == raft.configuration().members);
            let is_settled =
                raft.status().configuration <= raft.durable_index() && !raft.configuration().is_joint();
            if !has_one && is_settled && !node.allowance.allows_failure() {
                node.directory_faults.older_copy =
                    Some((node.disk.fork_after_process_kill(), raft.configuration().clone()));
            }
        }
    }

    /// Rolls back, damages or clones a voter's directory, if the cluster can tolerate one more failure.
    pub fn inject_directory_fault(&mut self, node_index: usize) -> bool {
        let Some(configuration) = self.checker.committed_configuration().cloned() else { return false };
        let agree = self
            .existing_machines()
            .all(|node_index| self.nodes[node_index].configuration.as_ref() == Some(&configuration));
        if !agree || configuration.voters().count() < 3 || self.check_membership_converged().is_err() {
            return false;
        }
        let copy = self.nodes[node_index]
            .directory_faults
            .older_copy
            .take()
            .filter(|(_, of)| of.members == configuration.members);
        let copy = copy.map(|(disk, _)| copy_disk(&disk, self.rngs.disk.draw()));
        let struck = match (self.rngs.fault.below(3), copy) {
            (0, Some(copy)) => self.start_clone(node_index, copy),
            (1, Some(copy)) => {
                self.restart_with_changed_disk(node_index, |_, _| Some((copy, "a directory was rolled back")))
            }
            _ => self.restart_with_changed_disk(node_index, |world, disk| {
                damage_random_file(&disk, &mut world.rngs.fault).map(|what| (disk, what))
            }),
        };
        let Some(what) = struck else { return false };
        self.nodes[node_index].directory_faults.was_tampered_with = true;
        self.admin_requests.log.push(format!("{:.2?} {what} {}", self.now, node_address(node_index)));
        self.trace.sometimes(what);
        true
    }

    /// Stops the node, and restarts it on the disk that `change` returns.
    fn restart_with_changed_disk(
        &mut self,
        node_index: usize,
        change: impl FnOnce(&mut Self, ModelFs) -> Option<(ModelFs, &'static str)>,
    ) -> Option<&'static str> {
        let crash = self.draw_crash();
        self.crash(node_index, crash);
        self.heal_disk(node_index);
        self.schedule_after(Duration::from_millis(50), Event::Start(node_index));
        let (disk, what) = change(self, self.nodes[node_index].disk.fork_after_process_kill())?;
        let node = &mut self.nodes[node_index];
        match recovery_outcome(node, &disk) {
            RecoveryOutcome::Refused(_) => {
                node.disk = disk;
                node.directory_faults.active =
                    Some(DirectoryFault::Damaged { committed: self.checker.committed().len() });
            }
            RecoveryOutcome::SilentLoss(found) if found.last() > Index(0) => {
                self.checker.lost_disks.push((node.incarnation(), node.shadow.durable.clone()));
                node.directory_faults.active =
                    Some(DirectoryFault::RolledBack { term: node.shadow.durable.hard_state.term });
                (node.directory_faults.first_valid_process, node.allowance.is_disk_damaged) =
                    (node.process_number + 1, true);
                self.adopt_damaged_disk(
                    node_index,
                    disk.fork_after_process_kill(),
                    disk,
                    RecoveryOutcome::SilentLoss(found),
                    DiskDamage::None,
                );
                self.maybe_restart_all_nodes();
            }
            RecoveryOutcome::SilentLoss(_) | RecoveryOutcome::Intact => return None,
        }
        Some(what)
    }

    /// Sometimes restarts all nodes. Running members remember each other's progress, so only after such a restart does detection
    /// depend on the startup check alone.
    fn maybe_restart_all_nodes(&mut self) {
        if self.rngs.fault.below(2) == 0 {
            for at in self.existing_machines().collect::<Vec<_>>() {
                self.crash(at, Crash::Kill);
                let time = self
                    .rngs
                    .fault
                    .duration_between(Duration::from_millis(5), self.setup.timing.election_max * 2);
                self.schedule_after(time, Event::Start(at));
            }
        }
    }

    fn start_clone(&mut self, node_index: usize, copy: ModelFs) -> Option<&'static str> {
        let witness = self.leader().filter(|leader| *leader != node_index)?;
        let (original, raft) =
            (&self.nodes[node_index], self.nodes[witness].process.as_ref()?.replica.raft());
        let RecoveryOutcome::SilentLoss(found) = recovery_outcome(original, &copy) else { return None };
        let status = raft.status();
        let held = status.peers.iter().find(|peer| peer.id == original.id())?.matched.min(status.committed);
        if held <= found.last() || status.committed < status.configuration {
            return None;
        }
        let fault = DirectoryFault::Clone {
            witness,
            process_number: self.nodes[witness].process_number,
            term: status.term,
        };
        let clone = self.create_and_start_machine(original.id(), copy, original.wanted_role);
        let node = &mut self.nodes[clone];
        node.shadow.roll_back_to(found);
        (node.has_duplicate_id, node.was_full) = (true, true);
        (node.directory_faults.active, node.directory_faults.was_tampered_with) = (Some(fault), true);
        Some("an older copy was started beside its original")
    }

    /// Updates the node's directory fault after a replica step of `ticks` ticks. A rollback ends once the node has caught up, and
    /// a node whose startup check is about to time out is restarted.
    pub fn update_directory_fault(&mut self, node_index: usize, ticks: u32) {
        self.stop_undetectable_clone();
        let node = &mut self.nodes[node_index];
        let (Some(fault), Some(process)) = (node.directory_faults.active, &node.process) else { return };
        let (status, before) = (process.replica.raft().status(), node.directory_faults.ticks_without_leader);
        let unled =
            if status.leader.is_none() && before.0 == node.process_number { before.1 + ticks } else { ticks };
        node.directory_faults.ticks_without_leader = (node.process_number, unled);
        let held = status.committed.min(node.shadow.durable.last());
        let has_all = held.0 as usize == self.checker.committed().len()
            && node.shadow.durable.term_at(held) == Some(status.term);
        if matches!(fault, DirectoryFault::RolledBack { term } if has_all && status.leader.is_some() && status.term >= term)
        {
            node.directory_faults.active = None;
            self.trace.sometimes("a rolled-back disk caught up undetected");
        } else if TICK * (unled + 6) > self.setup.timing.election_max * 2 {
            self.crash_and_restart(node_index);
        }
    }

    /// Retires a clone that no member can distinguish from its original any more, because that would be two failures at once.
    fn stop_undetectable_clone(&mut self) {
        let is_unwitnessed = |at: &usize| {
            let Some(DirectoryFault::Clone { witness, process_number: process, term }) =
                self.nodes[*at].directory_faults.active
            else {
                return false;
            };
            let state = self.nodes[witness].process.as_ref().map(|process| process.replica.soft_state());
            self.nodes[witness].process_number != process
                || state.is_none_or(|state| state.term != term)
                || self.fault_schedule.has_ended()
        };
        let found = self.existing_machines().find(is_unwitnessed);
        found.into_iter().for_each(|clone| self.retire_node(clone));
    }

    /// Handles a node's discovery that its directory is stale: records that on its disk, and restarts it.
    pub fn on_stale_directory_detected(&mut self, node_index: usize, why: &str) {
        let node = &self.nodes[node_index];
        assert!(
            node.directory_faults.was_tampered_with || !node.data_loss_terms.is_empty(),
            "node {} is intact, and is reported as {why}",
            node.id()
        );
        self.admin_requests.log.push(format!("{:.2?} {} is {why}", self.now, node_address(node_index)));
        self.crash(node_index, Crash::Kill);
        self.heal_disk(node_index);
        let node = &mut self.nodes[node_index];
        forgot::write_stale_marker(&node.disk, node.dir(), why).expect("the disk is well");
        node.directory_faults.active =
            Some(DirectoryFault::Damaged { committed: self.checker.committed().len() });
        self.schedule_after(Duration::from_millis(10), Event::Start(node_index));
    }

    /// Returns `true` while a damaged directory must wait for a majority of the other members. After that, quarantines it.
    pub fn defer_start_or_quarantine(&mut self, node_index: usize) -> bool {
        let Some(DirectoryFault::Damaged { committed }) = self.nodes[node_index].directory_faults.active
        else {
            return false;
        };
        let mut processes = self.nodes.iter().filter_map(|node| node.process.as_ref());
        let is_led = processes.any(|process| process.replica.soft_state().role == RoleKind::Leader);
        if !is_led || self.checker.committed().len() == committed && self.fault_schedule.is_running() {
            return true;
        }
        self.heal_disk(node_index);
        let (node, disk) = (&self.nodes[node_index], self.nodes[node_index].disk.fork_after_process_kill());
        assert!(node.open_on_disk(&disk).is_err(), "node {} starts, and is damaged", node.id());
        // An unlink that a failed sync has dropped comes undone at a power cut. That is new damage, at a time when the
        // cluster may have no failure to spare.
        disk.sync_dir(node.dir()).expect("the disk is well");
        let unseen = disk
            .fork_after_power_cut(PowerCutEffect::LoseAll)
            .files()
            .into_iter()
            .filter(|path| !disk.files().contains(path));
        unseen.for_each(|path| disk.delete(&path));
        quarantine_log(&disk, node.dir())
            .and_then(|()| clear_aside(&disk, node.dir()))
            .expect("the disk is well");
        self.wipe_disk(node_index);
        self.nodes[node_index].disk = disk;
        self.trace.sometimes("a damaged directory was quarantined for a rebuild");
        false
    }
}
