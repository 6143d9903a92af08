//! Fault injection, among the kinds that the seed enables.

use std::time::Duration;

use raftmap::raft::RoleKind;
use raftmap::replica::machine::ReplicaInput;
use raftmap::storage::model::{FaultEffect, FsOperation, PowerCutEffect, ScheduledFsFault};

use crate::lifecycle::Crash;
use crate::net::{LinkDegradation, LinkEnd, PARTITION_SHAPES};
use crate::rng::SimRng;
use crate::setup::EnabledFaults;
use crate::world::{Event, World};

/// The approximate limit of a sync on a slowed disk, far below the time that a world has to converge.
const SLOW_SYNC_MAX: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SimFaultKind {
    Crash,
    Pause,
    Partition,
    SlowDisk,
    BadCall,
    FullDisk,
    BadLink,
    CrashLoop,
    Leap,
    HarmRunning,
    HarmResting,
    Directory,
    Strangers,
    ClientCrash,
    Leave,
    Members,
    OperatorMistake,
}

/// The kinds of scheduled fault that the seed enables.
fn enabled_fault_kinds(faults: &EnabledFaults, nodes: usize) -> Vec<SimFaultKind> {
    let kinds = [
        (SimFaultKind::Crash, faults.kill || faults.power_cut),
        (SimFaultKind::Pause, faults.pause),
        (SimFaultKind::Partition, faults.partition && nodes > 1),
        (SimFaultKind::SlowDisk, faults.slow_disk),
        (SimFaultKind::BadCall, faults.failing_disk_calls),
        (SimFaultKind::FullDisk, faults.full_disk),
        (SimFaultKind::BadLink, faults.bad_link && nodes > 1),
        (SimFaultKind::CrashLoop, faults.crash_loop),
        (SimFaultKind::Leap, faults.clock_jump),
        (SimFaultKind::HarmRunning, faults.disk_damage),
        (SimFaultKind::HarmResting, faults.disk_damage && nodes > 1),
        (SimFaultKind::Directory, faults.directory_swap),
        (SimFaultKind::Strangers, faults.directory_swap),
        (SimFaultKind::ClientCrash, faults.client_crash),
        (SimFaultKind::Leave, faults.graceful_stop),
        (SimFaultKind::Members, faults.membership_changes),
        // Operator mistakes are listed three times, so that they come up three times as often.
        (SimFaultKind::OperatorMistake, faults.operator_mistakes),
        (SimFaultKind::OperatorMistake, faults.operator_mistakes),
        (SimFaultKind::OperatorMistake, faults.operator_mistakes),
    ];
    kinds.into_iter().filter(|(_, on)| *on).map(|(kind, _)| kind).collect()
}

/// The names of the kinds of scheduled fault that the seed enables.
pub fn enabled_fault_names(faults: &EnabledFaults, nodes: usize) -> Vec<String> {
    enabled_fault_kinds(faults, nodes).into_iter().map(|kind| format!("{kind:?}")).collect()
}

/// The kinds of fault that take effect later, if at all, each with the coverage marks that show that it did.
pub const DELAYED_FAULT_MARKS: [(&str, &[&str]); 11] = [
    ("BadLink", &["one direction of a link was slow"]),
    ("CrashLoop", &["a node was in a crash loop"]),
    (
        "BadCall",
        &[
            "a directory sync failed",
            "a read failed",
            "a sync failed and dropped its pages",
            "a sync failed and everything was on the disk",
            "a write failed",
            "a write was short",
            "another disk call failed",
        ],
    ),
    (
        "HarmRunning",
        &[
            "a memory-mapped segment was misread",
            "a sync reported success without syncing",
            "a disk write was misdirected",
            "bits rotted under a running node",
        ],
    ),
    (
        "HarmResting",
        &[
            "a file vanished",
            "a file was cut short",
            "a sector became unreadable",
            "a sector was zeroed",
            "bits rotted in NODE",
            "bits rotted in a sealed segment",
            "bits rotted in a snapshot",
            "bits rotted in the last segment",
        ],
    ),
    (
        "Directory",
        &[
            "a directory was emptied",
            "a directory was rolled back",
            "a node restarted on a copy of its directory",
        ],
    ),
    ("FullDisk", &["a write found the disk full"]),
    (TORN_WRITES, &["the power was cut and sectors torn"]),
    (CRASH_IN_RECOVERY, &["a node crashed during recovery"]),
    (TOTAL_DAMAGE, &["every copy of a record was damaged and every node halted"]),
    (
        BROKEN_MINORITY,
        &[
            "a node stayed damaged after the faults ended",
            "a node stayed down after the faults ended",
            "a disk stayed hung after the faults ended",
            "a node stayed cut off after the faults ended",
            "a node stayed paused after the faults ended",
        ],
    ),
];

/// Faults outside the schedule, which accompany a crash, a recovery or the end of the world.
pub const TORN_WRITES: &str = "torn";
pub const CRASH_IN_RECOVERY: &str = "in recovery";
pub const BROKEN_MINORITY: &str = "crippled";
pub const TOTAL_DAMAGE: &str = "total damage";
/// The faults that occur only after the fault phase, which is therefore never extended to wait for them.
pub const FINAL_PHASE_FAULTS: [&str; 2] = [BROKEN_MINORITY, TOTAL_DAMAGE];

/// The names of the unscheduled faults that the seed enables.
pub fn enabled_unscheduled_faults(
    faults: &EnabledFaults,
    nodes: usize,
) -> impl Iterator<Item = &'static str> {
    let manners = [
        (TORN_WRITES, faults.torn_writes && faults.power_cut),
        (
            CRASH_IN_RECOVERY,
            faults.recovery_crash_per_mille > 0 && (faults.kill || faults.power_cut || faults.crash_loop),
        ),
        (BROKEN_MINORITY, faults.broken_minority && nodes > 2 && !faults.total_damage),
        (TOTAL_DAMAGE, faults.total_damage),
    ];
    manners.into_iter().filter(|(_, on)| *on).map(|(name, _)| name)
}

impl World {
    pub fn inject_next_fault(&mut self) {
        if self.fault_schedule.has_ended() {
            return;
        }
        self.schedule_next_fault();
        // Faults that follow each other faster than the cluster recovers would leave the world vacuous.
        if self.now > self.setup.fault_duration && self.lacks_answers() {
            return;
        }
        self.maybe_damage_tables();
        let kinds = enabled_fault_kinds(&self.setup.faults, self.setup.nodes);
        self.inject_scheduled_fault(&kinds, |world, kind| {
            world.maybe_copy_directory();
            world.copy_settled_directories();
            world.checker.election_budget += 2;
            match kind {
                SimFaultKind::Crash => world.crash_random_nodes(),
                SimFaultKind::Pause => world.pause_random_nodes(),
                SimFaultKind::Partition => world.partition_network(),
                SimFaultKind::SlowDisk => world.slow_down_random_disk(),
                SimFaultKind::BadCall => world.fail_random_disk_call(),
                SimFaultKind::FullDisk => world.fill_random_disk(),
                SimFaultKind::BadLink => world.degrade_random_link(),
                SimFaultKind::CrashLoop => world.start_crash_loop(),
                SimFaultKind::Leap => world.inject_clock_fault(),
                SimFaultKind::HarmRunning => world.damage_running_node(),
                SimFaultKind::HarmResting => world.stop_and_damage_node(),
                SimFaultKind::Directory => world.swap_random_directory(),
                SimFaultKind::Strangers => world.check_foreign_opens_are_refused(),
                SimFaultKind::ClientCrash => world.restart_random_client(),
                SimFaultKind::Leave => world.request_graceful_stop(),
                SimFaultKind::Members => world.inject_membership_change(),
                SimFaultKind::OperatorMistake => world.inject_operator_mistake(),
            }
            if world.has_operator() {
                world.maybe_snapshot_volumes();
            }
        });
    }

    /// Copies a directory, for a later rollback.
    fn maybe_copy_directory(&mut self) {
        if self.setup.faults.directory_swap {
            let at = self.rngs.fault.index_below(self.nodes.len());
            let node = &mut self.nodes[at];
            if node.directory_copies.len() < 2 && node.is_open_to_damage() {
                node.directory_copies.push(node.disk.fork_after_process_kill());
            }
        }
    }

    fn degrade_random_link(&mut self) {
        // In a world with an operator many machines are unused, and their links carry nothing.
        let running: Vec<usize> =
            (0..self.nodes.len()).filter(|at| self.nodes[*at].process.is_some()).collect();
        let ends =
            if self.has_operator() && running.len() > 1 { running } else { (0..self.nodes.len()).collect() };
        let first = self.rngs.fault.index_below(ends.len());
        let (from, to) = (
            ends[first],
            ends[(first + self.rngs.fault.between(1, ends.len() as u64 - 1) as usize) % ends.len()],
        );
        let by = self.rngs.fault.duration_between(Duration::from_millis(20), Duration::from_secs(2));
        let loss = self.rngs.fault.pick(&[0, 0, 300, 700]);
        let doubled = self.rngs.fault.pick(&[0, 0, 500]);
        self.links.degrade_link(
            LinkEnd::Node(from),
            LinkEnd::Node(to),
            LinkDegradation { extra_delay: by, loss, duplicated: doubled },
        );
        let time = self.rngs.fault.duration_between(Duration::from_millis(100), Duration::from_secs(4));
        self.schedule_after(time, Event::RestoreLink(from, to));
    }

    fn start_crash_loop(&mut self) {
        let at = self.rngs.fault.index_below(self.nodes.len());
        self.nodes[at].crash_loop_crashes_left = self.rngs.fault.between(3, 12);
        let crash = self.draw_crash();
        self.crash(at, crash);
        self.schedule_after(Duration::from_millis(20), Event::Start(at));
    }

    /// Draws the targets of a fault: one node (often the leader), several, or all.
    fn draw_target_nodes(&mut self) -> Vec<usize> {
        let count = self.nodes.len();
        match self.rngs.fault.below(8) {
            0 => (0..count).collect(),
            1 => {
                let some = self.rngs.fault.between(1, count as u64) as usize;
                self.rngs.fault.permutation(count).into_iter().take(some).collect()
            }
            2..=4 => self.leader().into_iter().collect(),
            _ => vec![self.rngs.fault.index_below(count)],
        }
    }

    /// A node that considers itself the leader.
    pub fn leader(&self) -> Option<usize> {
        let leads = |at: &usize| {
            let process = self.nodes[*at].process.as_ref();
            process.is_some_and(|process| process.replica.soft_state().role == RoleKind::Leader)
        };
        (0..self.nodes.len()).find(leads)
    }

    fn crash_random_nodes(&mut self) {
        for at in self.draw_target_nodes() {
            if self.rngs.fault.below(3) == 0 && self.nodes[at].process.is_some() {
                self.nodes[at].crashes_in_next_job = true;
                self.trace.sometimes("a crash was armed for a node's next disk job");
                continue;
            }
            let crash = self.draw_crash();
            self.crash(at, crash);
            let time = self.rngs.fault.duration_between(Duration::from_millis(5), Duration::from_secs(2));
            self.schedule_after(time, Event::Start(at));
        }
    }

    /// Starts a graceful shutdown of the leader, or of a random node if none leads. A leader stops once it has a successor, or
    /// once the leadership transfer has failed.
    fn request_graceful_stop(&mut self) {
        let at = self.leader().unwrap_or_else(|| self.rngs.fault.index_below(self.nodes.len()));
        if self.nodes[at].process.is_some() {
            self.trace.sometimes("a node was asked to stop");
            self.push_input(at, ReplicaInput::BeginShutdown);
        }
    }

    pub fn draw_crash(&mut self) -> Crash {
        draw_crash(&self.setup.faults, &mut self.rngs.fault)
    }

    /// Draws the kind of a crash that is a later consequence of a fault, and not itself scheduled.
    pub fn draw_follow_up_crash(&mut self) -> Crash {
        draw_crash(&self.setup.faults, &mut self.rngs.follow_up)
    }

    fn pause_random_nodes(&mut self) {
        for at in self.draw_target_nodes() {
            let number = self.nodes[at].process_number;
            let Some(process) = &mut self.nodes[at].process else { continue };
            if process.paused.is_none() {
                process.paused = Some(Vec::new());
                self.trace.sometimes("a node was paused");
                let time =
                    self.rngs.fault.duration_between(Duration::from_millis(20), Duration::from_secs(3));
                self.schedule_after(time, Event::Resume(at, number));
            }
        }
    }

    fn partition_network(&mut self) {
        let shape = self.rngs.fault.pick(&PARTITION_SHAPES);
        self.links.heal_partitions();
        let leader = self.leader().unwrap_or(0);
        self.links.partition(shape, self.nodes.len(), self.clients.len(), leader, &mut self.rngs.fault);
        if self.links.is_any_node_link_cut() {
            self.trace.sometimes("the network was partitioned");
            self.trace.sometimes(shape.coverage_mark());
        }
        let time = self.rngs.fault.duration_between(Duration::from_millis(50), Duration::from_secs(4));
        self.schedule_after(time, Event::HealLinks);
    }

    fn slow_down_random_disk(&mut self) {
        let at = self.rngs.fault.index_below(self.nodes.len());
        // Operations in flight do not speed up when the disk is healed.
        let most = SLOW_SYNC_MAX.as_micros() / self.nodes[at].sync_duration.as_micros().max(1);
        self.nodes[at].disk_slowdown = self.rngs.fault.pick(&[5, 50, 500]).min(most as u32).max(1);
        if self.nodes[at].process.is_some() {
            self.trace.sometimes("a disk was slow");
        }
        let time = self.rngs.fault.duration_between(Duration::from_millis(50), Duration::from_secs(3));
        self.schedule_after(time, Event::HealDisk(at));
    }

    fn fail_random_disk_call(&mut self) {
        let at = self.rngs.fault.index_below(self.nodes.len());
        // Each effect is paired with an operation that it affects.
        let seed = self.rngs.fault.draw();
        let (on, effect) = match self.rngs.fault.below(8) {
            0 => (None, FaultEffect::Eio),
            1 => (None, FaultEffect::Enospc),
            2 => (Some(FsOperation::WriteAt), FaultEffect::Short),
            3 => (
                Some(self.rngs.fault.pick(&[FsOperation::SyncData, FsOperation::SyncDir])),
                FaultEffect::SyncDropped,
            ),
            4 => (
                Some(self.rngs.fault.pick(&[FsOperation::SyncData, FsOperation::SyncDir])),
                FaultEffect::SyncDroppedSome(seed),
            ),
            5 => (
                Some(self.rngs.fault.pick(&[FsOperation::SyncData, FsOperation::SyncDir])),
                FaultEffect::SyncKept,
            ),
            6 => (Some(FsOperation::WriteAt), self.rngs.fault.pick(&[FaultEffect::Eio, FaultEffect::Enospc])),
            _ => (Some(FsOperation::ReadAt), FaultEffect::Eio),
        };
        let after = self.rngs.fault.below(12);
        let lasting = self.rngs.fault.below(4) == 0;
        self.allow_disk_failures(at);
        self.nodes[at].was_full |= matches!(effect, FaultEffect::Enospc);
        self.nodes[at].disk.schedule_fault(ScheduledFsFault { on, after, effect, lasting });
        self.trace.sometimes("a disk call was made to fail");
        if lasting {
            self.nodes[at].lasting_fault_count = Some(0);
            let time = self.rngs.fault.duration_between(Duration::from_millis(100), Duration::from_secs(3));
            self.schedule_after(time, Event::HealDisk(at));
        }
    }

    fn fill_random_disk(&mut self) {
        let at = self.rngs.fault.index_below(self.nodes.len());
        self.allow_disk_failures(at);
        let node = &mut self.nodes[at];
        let left = self.rngs.fault.pick(&[0, 500, 4_000, 20_000]);
        node.disk.set_quota(Some(node.disk.used() + left));
        node.was_full = true;
        self.trace.sometimes("a disk was full");
        let time = self.rngs.fault.duration_between(Duration::from_millis(300), Duration::from_secs(4));
        self.schedule_after(time, Event::HealDisk(at));
    }

    pub fn heal_disk(&mut self, node_index: usize) {
        if self.ending.is_broken(node_index) {
            return;
        }
        self.mark_triggered_disk_faults(node_index);
        let node = &mut self.nodes[node_index];
        (node.disk_slowdown, node.crashes_in_next_job, node.lasting_fault_count) = (1, false, None);
        node.disk.set_quota(None);
        node.disk.heal();
    }
}

fn draw_crash(faults: &EnabledFaults, rng: &mut SimRng) -> Crash {
    let power = faults.power_cut && (!faults.kill || rng.below(2) == 0);
    match rng.below(5) {
        0 | 1 if !power => Crash::Kill,
        _ if !power => Crash::Evict,
        0 => Crash::Power(PowerCutEffect::LoseAll),
        1 => Crash::Power(PowerCutEffect::KeepAll),
        2 | 3 if faults.torn_writes => Crash::Power(PowerCutEffect::Torn(rng.draw())),
        _ => Crash::Power(PowerCutEffect::Some(rng.draw())),
    }
}
