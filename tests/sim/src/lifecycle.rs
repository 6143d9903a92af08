//! Starting and stopping nodes: recovery, crashes in the middle of disk work, and faults that make a node stop by itself.

use std::time::Duration;

use raftmap::replica::machine::BackgroundJob;
use raftmap::storage::StoreError;
use raftmap::storage::model::{FaultEffect, FsOperation, ModelFs, PowerCutEffect, TracedFsCall};
use raftmap::storage::snapshot::file_name;
use raftmap::storage::types::{Position, Term};

use crate::atlas::DiskDamage;
use crate::damage::log_and_snapshot_files;
use crate::tables;
use crate::world::{Event, World};

/// The disk work that a crash interrupts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum InterruptedWork {
    Sync,
    SegmentMaintenance,
    Snapshot,
    Tables,
}

/// How a process ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Crash {
    Kill,
    /// The process is killed, and clean pages are evicted from the page cache.
    Evict,
    Power(PowerCutEffect),
}

impl World {
    pub fn start_node(&mut self, node_index: usize) {
        let node = &self.nodes[node_index];
        if node.process.is_some()
            || node.is_held_down
            || node.is_retired
            || node.refuses_to_start
            || self.ending.is_broken(node_index)
        {
            return;
        }
        if self.defer_start_or_quarantine(node_index) {
            return self.schedule_after(Duration::from_millis(200), Event::Start(node_index));
        }
        if matches!(self.nodes[node_index].damage, DiskDamage::Unopenable(_)) {
            let before = log_and_snapshot_files(&self.nodes[node_index].disk);
            let Err(error) = self.nodes[node_index].open(self.now) else {
                panic!("node {} starts, and is damaged", node_index + 1);
            };
            // An injected I/O error may come before recovery sees the damage.
            let unseen = self.nodes[node_index].allowance.allows_failure() && !error.contains("/disk/");
            return if unseen {
                self.retry_start_later(node_index)
            } else {
                self.check_refused_start(node_index, &before, &error)
            };
        }
        if self.nodes[node_index].process_number > 0
            && self.fault_schedule.is_running()
            && self.rngs.follow_up.chance_per_mille(self.setup.faults.recovery_crash_per_mille)
        {
            return self.crash_in_recovery(node_index);
        }
        if let Err(error) = self.nodes[node_index].open(self.now) {
            if self.has_operator() && self.handle_refused_start(node_index, &error)
                || self.handle_start_with_damaged_table(node_index, &error)
            {
                return;
            }
            assert!(
                self.nodes[node_index].allowance.allows_failure(),
                "node {} does not start: {error}",
                node_index + 1
            );
            return self.retry_start_later(node_index);
        }
        self.check_quarantined_restore(node_index);
        let cut = PowerCutEffect::Some(self.rngs.disk.draw());
        let node = &self.nodes[node_index];
        self.trace.record_event(self.now, node_index, "starts", node.process_number, 0);
        // The recovered state must survive another crash, even before anything else is written.
        let latent = matches!(node.damage, DiskDamage::Latent);
        let left =
            if latent { node.disk.fork_after_process_kill() } else { node.disk.fork_after_power_cut(cut) };
        let recovered = self.expect_check(node.recover_copy(&left));
        let last = node.process.as_ref().map(|process| process.replica.raft().status().last);
        // A node that founds a cluster at its start has its first entries only in memory.
        let is_founding = recovered.last == Position::ZERO && last != Some(Position::ZERO);
        if is_founding {
            self.check_may_found_cluster(node_index);
        } else {
            assert_eq!(last, Some(recovered.last), "node {}: opened, and then found again", node_index + 1);
        }
        let checked = self.nodes[node_index].shadow.check_and_adopt_recovered(&recovered);
        self.expect_check(checked);
        if self.is_sole_voter(node_index) {
            let term = if is_founding { Term(0) } else { recovered.hard_state.term };
            self.checker.on_sole_voter_restart(term);
        }
        match self.has_operator() {
            true => self.record_node_start(node_index),
            false => self.check_recovered_map(node_index),
        }
        self.poll_peer_connections(node_index);
        self.schedule_crash_loop_crash(node_index);
        self.tick_node(node_index);
        self.run_log_writer(node_index);
    }

    /// Whether this node is a quorum by itself.
    fn is_sole_voter(&self, node_index: usize) -> bool {
        let Some(process) = &self.nodes[node_index].process else { return false };
        let configuration = process.replica.raft().configuration();
        configuration.is_quorum(|incarnation| self.nodes[node_index].is_incarnation(incarnation))
            && !configuration.members.is_empty()
    }

    fn retry_start_later(&mut self, node_index: usize) {
        self.trace.sometimes("a disk fault kept a node from starting");
        let time = Duration::from_millis(self.rngs.follow_up.between(100, 500));
        self.schedule_after(time, Event::Start(node_index));
    }

    /// Checks that a map loaded from a snapshot equals every other node's at that index.
    fn check_recovered_map(&mut self, node_index: usize) {
        let Some(process) = &self.nodes[node_index].process else { return };
        let (applied, digest) =
            (process.replica.map().applied_index(), self.nodes[node_index].map_digest(process.replica.map()));
        if process.replica.map().has_tables() {
            self.trace.sometimes("a node started on its tables");
        }
        if let Some(digest) = digest.filter(|_| applied.0 > 0) {
            let checked = self.checker.check_map_digest(self.nodes[node_index].id(), applied, digest);
            self.expect_check(checked);
        }
    }

    /// Schedules the next crash of a node that is in a crash loop.
    fn schedule_crash_loop_crash(&mut self, node_index: usize) {
        let Some(left) = self.nodes[node_index].crash_loop_crashes_left.checked_sub(1) else { return };
        self.nodes[node_index].crash_loop_crashes_left = left;
        if left == 0 {
            self.trace.sometimes("a crash loop came to its end");
        }
        let time = self.rngs.follow_up.duration_between(Duration::from_millis(1), Duration::from_millis(300));
        let process_number = self.nodes[node_index].process_number;
        self.schedule_after(time, Event::CrashLoopCrash(node_index, process_number));
    }

    pub fn on_crash_loop_crash(&mut self, node_index: usize, process_number: u64) {
        if self.nodes[node_index].process_number == process_number
            && self.nodes[node_index].process.is_some()
            && self.fault_schedule.is_running()
        {
            self.trace.sometimes("a node was in a crash loop");
            let crash = self.draw_follow_up_crash();
            self.crash(node_index, crash);
            let time = Duration::from_millis(self.rngs.follow_up.between(1, 50));
            self.schedule_after(time, Event::Start(node_index));
        }
    }

    /// Opens the directory, and crashes after a random disk call of the recovery.
    fn crash_in_recovery(&mut self, node_index: usize) {
        self.trace.sometimes("a node crashed during recovery");
        let node = &self.nodes[node_index];
        let disk = node.disk.clone();
        disk.record_states();
        // Only the disk states that the open passes through matter, and not its result.
        let _unused = node.open_on_disk(&disk).map(|_| ());
        let crash = self.draw_follow_up_crash();
        self.crash_at_random_disk_call(node_index, &disk, crash);
        let time = Duration::from_millis(self.rngs.follow_up.between(1, 100));
        self.schedule_after(time, Event::Start(node_index));
    }

    /// Crashes the disk as it was after a random call since `record_states`.
    fn crash_at_random_disk_call(&mut self, node_index: usize, disk: &ModelFs, crash: Crash) {
        let photos = disk.take_recorded_states();
        let (call, photo) = &photos[self.rngs.disk.index_below(photos.len())];
        let opens = |step: &TracedFsCall| {
            step.number == *call
                && step.op == FsOperation::WriteAt
                && step.range.is_some_and(|(offset, _)| offset == 4_096)
        };
        if disk.trace().iter().any(opens) {
            self.trace.sometimes("a node crashed at the write of a segment's OPEN frame");
        }
        self.adopt_crashed_disk(
            node_index,
            disk_after_crash(photo, crash),
            photo.fork_after_process_kill(),
            crash,
        );
    }

    /// Hits the coverage marks of the armed disk faults that have actually occurred.
    pub fn mark_triggered_disk_faults(&mut self, node_index: usize) {
        for (op, effect) in self.nodes[node_index].disk.take_injected_faults() {
            let Some(name) = disk_fault_mark(op, effect) else { continue };
            self.trace.sometimes(name);
            if let Some(failing) = &mut self.nodes[node_index].lasting_fault_count {
                *failing += 1;
                if *failing == 2 {
                    self.trace.sometimes("a disk failed until it was healed");
                }
            }
        }
        if self.nodes[node_index].disk.take_quota_hit() {
            self.trace.sometimes("a write found the disk full");
        }
    }

    pub fn crash(&mut self, node_index: usize, crash: Crash) {
        self.nodes[node_index].crashes_in_next_job = false;
        let Some(mut process) = self.nodes[node_index].process.take() else { return };
        self.trace.record_event(self.now, node_index, "crashes", self.nodes[node_index].process_number, 0);
        let tears = !self.nodes[node_index].disk.unsynced_bytes_per_file(|_| true).is_empty();
        self.trace.sometimes(match crash {
            Crash::Kill => "a node was killed",
            Crash::Evict => "a node was killed and its cache dropped",
            Crash::Power(PowerCutEffect::Torn(_)) if tears => "the power was cut and sectors torn",
            Crash::Power(_) => "the power was cut",
        });
        self.nodes[node_index].volume.acknowledged.take_if(|_| matches!(crash, Crash::Power(_)));
        self.mark_triggered_disk_faults(node_index);
        self.mark_crash_on_old_log(process.replica.raft());
        self.checker.election_budget += 1;
        let disk = self.nodes[node_index].disk.clone();
        let mut midst: Vec<InterruptedWork> = Vec::new();
        midst.extend(process.writer.is_syncing().then_some(InterruptedWork::Sync));
        midst.extend(process.writer.maintenance_job.is_some().then_some(InterruptedWork::SegmentMaintenance));
        let job = process.jobs.pop_front();
        midst.extend(
            matches!(job, Some(BackgroundJob::WriteSnapshot { .. })).then_some(InterruptedWork::Snapshot),
        );
        midst.extend(process.table_jobs.is_changing_files().then_some(InterruptedWork::Tables));
        if midst.is_empty() || self.rngs.disk.below(4) == 0 {
            self.adopt_crashed_disk(
                node_index,
                disk_after_crash(&disk, crash),
                disk.fork_after_process_kill(),
                crash,
            );
        } else {
            disk.record_states();
            disk.keep_trace();
            let mut flushed = None;
            match (self.rngs.disk.pick(&midst), job) {
                (InterruptedWork::Sync, _) => {
                    let _unheard = process.writer.complete_sync(Duration::ZERO);
                }
                (InterruptedWork::Snapshot, Some(BackgroundJob::WriteSnapshot { image, configuration })) => {
                    flushed = image.own_frozen_tree().map(|frozen| (frozen.name(), image.applied()));
                    let _unheard =
                        process.table_jobs.write_snapshot(&self.nodes[node_index], image, &configuration);
                    self.trace.sometimes("a node died writing a snapshot");
                }
                (InterruptedWork::Tables, _) => {
                    process.table_jobs.run_merges_and_sweeps();
                    self.trace.sometimes("a node died in a merge or a sweep");
                }
                (InterruptedWork::SegmentMaintenance | InterruptedWork::Snapshot, _) => {
                    process.writer.run_maintenance();
                    self.trace.sometimes("a node crashed during segment maintenance");
                }
            }
            self.trace.sometimes("a node crashed in the middle of disk work");
            self.crash_at_random_disk_call(node_index, &disk, crash);
            let node = &self.nodes[node_index];
            if let Some((table, position)) = flushed
                && tables::table_names(&node.disk).contains(&table)
                && !node.disk.files().contains(&node.dir().join(file_name(position)))
            {
                self.trace.sometimes("a node died between a table and its snapshot file");
            }
        }
        drop(process);
        self.schedule_client_disconnects(node_index);
    }

    fn schedule_client_disconnects(&mut self, node_index: usize) {
        let lost: Vec<u64> = self
            .connections
            .open
            .iter()
            .filter(|(_, connection)| connection.node == node_index)
            .map(|(number, _)| *number)
            .collect();
        for connection in lost {
            let time = Duration::from_millis(self.rngs.scheduling.pick(&[1, 1, 20, 300, 1_500]));
            self.schedule_after(time, Event::Disconnect { connection });
        }
    }

    pub fn on_log_failure(&mut self, node_index: usize, error: &StoreError) {
        self.on_node_stopped_itself(node_index, &error.to_string());
    }

    /// Checks that the node had a reason to stop, and restarts or retires it.
    pub fn on_node_stopped_itself(&mut self, node_index: usize, why: &str) {
        if self.has_operator() {
            return self.check_stop_is_justified(node_index, why);
        }
        // An initial member that its cluster has dropped may be fenced before a leader reports its removal.
        let (node, is_fenced) = (&self.nodes[node_index], why.contains("This node is fenced"));
        let is_out = self
            .checker
            .committed_configuration()
            .is_some_and(|configuration| !configuration.contains_incarnation(node.incarnation()));
        if node.process.as_ref().is_some_and(|process| process.is_dismissed) || is_fenced && is_out {
            return self.retire_node(node_index);
        }
        let is_excused = self.nodes[node_index].allowance.allows_stop_reason(why)
            || self.table_damage_explains_stop(node_index, why);
        assert!(is_excused, "node {} stops by itself: {why}", node_index + 1);
        self.trace.sometimes("a node stopped by itself");
        self.admin_requests.log.push(format!("{:.2?} node {} stops: {why:.200}", self.now, node_index + 1));
        self.crash_and_restart(node_index);
    }

    /// Ends a graceful shutdown: closes the node's connections, stops its process, and schedules a restart.
    pub fn shut_down_and_restart(&mut self, node_index: usize) {
        let clients = self.connections.open.iter().filter(|(_, connection)| connection.node == node_index);
        let clients: Vec<u64> = clients.map(|(number, _)| *number).collect();
        for connection in clients {
            self.schedule_after(Duration::from_millis(1), Event::Disconnect { connection });
        }
        self.disconnect_all_peers(node_index);
        self.crash(node_index, Crash::Kill);
        let time = Duration::from_millis(self.rngs.follow_up.between(10, 1_000));
        self.schedule_after(time, Event::Start(node_index));
    }

    pub fn crash_and_restart(&mut self, node_index: usize) {
        let crash = self.draw_follow_up_crash();
        self.crash(node_index, crash);
        let time = Duration::from_millis(self.rngs.follow_up.between(10, 1_000));
        self.schedule_after(time, Event::Start(node_index));
    }
}

/// The coverage mark of a disk fault that occurred; `None` if the effect does nothing to this operation.
fn disk_fault_mark(op: FsOperation, effect: FaultEffect) -> Option<&'static str> {
    Some(match (op, effect) {
        (
            FsOperation::SyncData,
            FaultEffect::SyncDropped
            | FaultEffect::SyncDroppedSome(_)
            | FaultEffect::Eio
            | FaultEffect::Enospc,
        ) => "a sync failed and dropped its pages",
        (FsOperation::SyncData, FaultEffect::SyncKept) => "a sync failed and everything was on the disk",
        (FsOperation::SyncData, FaultEffect::SyncLied(_)) => "a sync reported success without syncing",
        (FsOperation::SyncData, FaultEffect::SyncStrayed(_)) => "a disk write was misdirected",
        (
            FsOperation::SyncDir,
            FaultEffect::Short
            | FaultEffect::SyncLied(_)
            | FaultEffect::SyncStrayed(_)
            | FaultEffect::Misread(_),
        ) => {
            return None;
        }
        (FsOperation::SyncDir, _) => "a directory sync failed",
        (FsOperation::WriteAt, FaultEffect::Eio | FaultEffect::Enospc) => "a write failed",
        (FsOperation::WriteAt, FaultEffect::Short) => "a write was short",
        (FsOperation::ReadAt, FaultEffect::Eio) => "a read failed",
        (FsOperation::Map, FaultEffect::Misread(_)) => "a memory-mapped segment was misread",
        (_, FaultEffect::Eio | FaultEffect::Enospc) => "another disk call failed",
        (_, _) => return None,
    })
}

fn disk_after_crash(disk: &ModelFs, crash: Crash) -> ModelFs {
    match crash {
        Crash::Kill => disk.fork_after_process_kill(),
        Crash::Evict => disk.fork_after_kill_evicting_clean_pages(),
        Crash::Power(cut) => disk.fork_after_power_cut(cut),
    }
}
