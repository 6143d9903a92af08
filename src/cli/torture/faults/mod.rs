//! Injects the planned faults of one *cycle*, a period of some tens of seconds, into the real processes and links. Then
//! *heals* (undoes) them.
//!
//! A fault has a *kind*, such as `kill`, and a *variant*, such as killing the leader. The nodes that it hits are its
//! *victims*. The kind `stop` pauses processes with SIGSTOP, and has nothing to do with a request to stop the run.
//!
//! [`FaultInjector`] is a small event loop over a queue of timed [`FaultStep`]s. At first the queue holds a `Begin`
//! step for each planned fault, and every step may schedule further steps. For example, killing the leader goes like
//! this:
//!
//! 1. `Begin` comes due. If another kill is still *active*, meaning begun and not yet ended, the step is postponed.
//! 2. Otherwise the injector asks the nodes who leads, kills that node, and schedules a `Start` step for the end of the
//!    fault.
//! 3. `Start` restarts the node, and the next kill may begin.
//!
//! When the cycle's time is up, [`FaultInjector::heal`] drops the remaining steps and undoes whatever is still active.
//!
//! A fault that has begun can still miss: there may be no leader to kill, or no datagram on a cut link. A fault
//! therefore *counts* only once there is evidence that it took effect. The run is inconclusive if a requested kind of
//! fault never counted.
//!
//! This file has the plain kills, the pauses and the network faults. The submodules add the faults that need more
//! state: kills during recovery (`recovery_kills`), full disks (`full_disks`), lost data directories (`rebuild`), damaged
//! tables (`damage`), another program on the disks (`crowding`), and the kills of `raftmap demo` (`periodic_kills`).

mod crowding;
mod damage;
mod full_disks;
mod periodic_kills;
mod rebuild;
mod recovery_kills;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::Path;
use std::time::Duration;

use raftmap::net::relay::{DatagramCounts, LinkFaults};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

pub(crate) use self::crowding::Crowding;
use self::damage::UnrepairedDamage;
use self::full_disks::{FULL_DISK_POLL_INTERVAL, UnnoticedDiskFault};
use self::periodic_kills::KilledNode;
use self::rebuild::MemberRebuild;
use self::recovery_kills::KillsDuringRecovery;
use super::catalogue::{FaultKind, FaultVariant};
use super::clients::TortureSharedState;
use super::cluster::nodes::{NodeProcesses, leader_of};
use super::network::FaultyNetwork;
use super::plan::PlannedFault;
use super::settings::NO_SPACE_EXIT_CODE;
use super::stats::{LeaderKill, Problem, TortureStats};
use crate::cli::terminal::signals::Signal;

/// The interval between two checks for nodes that exited unexpectedly.
const NODE_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The delay before another attempt to begin a fault that could not begin yet.
const FAULT_POSTPONE_DELAY: Duration = Duration::from_millis(100);

/// The number of attempts to find the leader. One attempt may fail because nodes are busy, paused or down.
const LEADER_LOOKUP_ATTEMPTS_MAX: usize = 3;

/// Executes the planned faults of one cycle against the cluster.
pub(crate) struct FaultInjector<'a> {
    pub(crate) nodes: &'a mut NodeProcesses,
    pub(crate) network: &'a mut FaultyNetwork,
    /// The run's clock, and the flags that steer the clients.
    pub(crate) shared: &'a TortureSharedState,
    /// The run's counters, which receive the faults that have begun and the faults that count.
    pub(crate) stats: &'a mut TortureStats,
    /// The start of the cycle. The times of planned faults are relative to this instant.
    begun: Instant,
    /// The scheduled steps, by due time and sequence number. The number keeps steps with the same time in order.
    steps: BTreeMap<(Instant, u64), FaultStep>,
    /// The sequence number of the step that was scheduled last.
    last_step_number: u64,
    /// The nodes whose disk is full.
    full_disks: BTreeSet<u64>,
    /// The nodes that exited unexpectedly. They are not restarted, so that the cause can be investigated.
    crashed: BTreeSet<u64>,
    /// The nodes that were last started on a full disk. They may refuse to start and exit, possibly after a short
    /// delay.
    started_on_full_disk: BTreeSet<u64>,
    /// The active disk fault, until it counts. `None` also if the fault was aimed at a leader and found none.
    disk_fault: Option<UnnoticedDiskFault>,
    /// The active network fault. `None` also if the fault was aimed at a leader and found none.
    network_fault: Option<ActiveNetworkFault>,
    /// When the current pause (SIGSTOP) began.
    paused_since: Option<Instant>,
    /// The member that has lost its data directory and is not yet a voter again.
    rebuild: Option<MemberRebuild>,
    /// The table that is damaged and not yet replaced.
    damage: Option<UnrepairedDamage>,
    /// The kinds of the active faults. `inject` adds a fault's kind, and the step that ends the fault removes it. Only
    /// one fault of a kind is active at a time, because healing one fault would also heal the other.
    active: BTreeSet<FaultKind>,
}

/// A network fault that has begun. It counts when it ends, if it has affected a datagram.
struct ActiveNetworkFault {
    variant: FaultVariant,
    /// The datagram counts from just before the fault.
    counts_before: DatagramCounts,
}

/// An action that the injector has scheduled for a certain time.
#[derive(Debug)]
enum FaultStep {
    /// Begins a fault, or postpones it if it cannot begin yet.
    Begin(PlannedFault),
    /// Ends a kill by restarting these nodes.
    Start(Vec<u64>),
    /// Ends a pause by sending SIGCONT to these nodes.
    Continue(Vec<u64>),
    /// Ends a network fault.
    Reconnect,
    /// Ends a disk fault on these nodes, once they have noticed their full disks.
    FreeDisks(Vec<u64>),
    /// Changes the disk space that the simulated other program takes.
    Crowd(Crowding),
    /// Checks whether a restarted node has begun its recovery, and then schedules its next kill.
    AwaitRecovery(KillsDuringRecovery),
    /// Kills the recovering node and starts it again.
    EndRecovery(KillsDuringRecovery),
    /// Restarts the victim of a periodic kill when due, and checks whether it has caught up.
    RestartKilled(KilledNode),
    /// Checks whether the member that lost its data directory is a voter again.
    CheckRebuilt,
    /// Checks whether the damaged table has been replaced.
    CheckRepaired,
    /// Only wakes the loop, which checks for unexpected exits before every step.
    CheckExits,
}

/// Sleeps until `at`, or until a stop of the run is requested. Returns whether a stop was requested.
async fn sleep_unless_stopped(stop: &mut watch::Receiver<Option<&'static str>>, at: Instant) -> bool {
    timeout_at(at, stop.wait_for(Option::is_some)).await.is_ok()
}

impl<'a> FaultInjector<'a> {
    pub(crate) fn new(
        nodes: &'a mut NodeProcesses,
        network: &'a mut FaultyNetwork,
        shared: &'a TortureSharedState,
        stats: &'a mut TortureStats,
    ) -> Self {
        Self {
            nodes,
            network,
            shared,
            stats,
            begun: Instant::now(),
            steps: BTreeMap::new(),
            last_step_number: 0,
            full_disks: BTreeSet::new(),
            crashed: BTreeSet::new(),
            started_on_full_disk: BTreeSet::new(),
            disk_fault: None,
            network_fault: None,
            paused_since: None,
            rebuild: None,
            damage: None,
            active: BTreeSet::new(),
        }
    }

    /// Executes `planned_faults` and their follow-up steps until `length` has passed, or until `stop` receives the name
    /// of a signal that ends the run. Faults may still be active afterwards, so the caller must then call
    /// [`heal`](Self::heal).
    ///
    /// A step in progress is never cancelled, because a signal in flight could then arrive after healing.
    ///
    /// # Errors
    /// A node exited unexpectedly, or could not be started or signalled. This ends the run.
    pub(crate) async fn run(
        &mut self,
        planned_faults: Vec<PlannedFault>,
        length: Duration,
        stop: &mut watch::Receiver<Option<&'static str>>,
    ) -> Result<(), Problem> {
        self.begun = Instant::now();
        for fault in planned_faults {
            self.schedule(self.begun + fault.at, FaultStep::Begin(fault));
        }
        self.schedule(self.begun, FaultStep::CheckExits);

        let end = self.begun + length;
        while let Some(((at, _), step)) = self.steps.pop_first() {
            if at >= end {
                break;
            }
            if sleep_unless_stopped(stop, at).await {
                return Ok(());
            }
            self.check_exits()?;
            self.step(step).await?;
        }

        sleep_unless_stopped(stop, end).await;
        self.check_exits()
    }

    /// Undoes all faults: restores the links, frees the disks, and resumes or restarts every node. Then waits until a
    /// member that has lost data or has a damaged table is whole again.
    ///
    /// # Errors
    /// As [`run`](Self::run), or such a member is not whole again in time.
    pub(crate) async fn heal(&mut self) -> Result<(), Problem> {
        self.steps.clear();
        self.restore_links();
        self.resume(&self.nodes.ids())?;
        self.remove_other_files()?;
        self.free_disks(self.nodes.ids()).await?;
        self.check_exits()?;

        // A node that was started on a full disk may be about to exit. Its disk is free again, so restart the node
        // instead of waiting to see.
        let started_on_full_disk: Vec<u64> =
            std::mem::take(&mut self.started_on_full_disk).into_iter().collect();
        self.kill(&started_on_full_disk).await?;
        self.start(&self.nodes.ids())?;

        self.await_rebuilt().await?;
        self.await_repaired().await
    }

    /// Schedules `step` for the time `at`.
    fn schedule(&mut self, at: Instant, step: FaultStep) {
        self.last_step_number += 1;
        self.steps.insert((at, self.last_step_number), step);
    }

    /// Fails if a node has exited by itself. The only exit that is allowed is the refusal to start on a full disk.
    fn check_exits(&mut self) -> Result<(), Problem> {
        while let Some(ended) = self.nodes.take_unexpected_exit() {
            let is_refused_start =
                self.started_on_full_disk.contains(&ended.node) && ended.code == Some(NO_SPACE_EXIT_CODE);
            if !is_refused_start {
                self.crashed.insert(ended.node);
                return Err(ended.message);
            }

            self.stats.refused_starts += 1;
            self.record_full_disk_noticed(ended.node);
        }
        Ok(())
    }

    /// Executes one step that has come due.
    async fn step(&mut self, step: FaultStep) -> Result<(), Problem> {
        match step {
            FaultStep::Begin(fault) => self.begin(fault).await,
            FaultStep::Start(nodes) => {
                self.active.remove(&FaultKind::Kill);
                self.start(&nodes)
            }
            FaultStep::Continue(nodes) => {
                self.active.remove(&FaultKind::Stop);
                self.resume(&nodes)
            }
            FaultStep::Reconnect => {
                self.active.remove(&FaultKind::Partition);
                self.restore_links();
                Ok(())
            }
            FaultStep::FreeDisks(nodes) => {
                // A partitioned or paused node does not notice a full disk. Ask the nodes once, and keep the disks full
                // until all victims have noticed.
                if !self.all_report_full_disk(1).await {
                    self.schedule(Instant::now() + FULL_DISK_POLL_INTERVAL, FaultStep::FreeDisks(nodes));
                    return Ok(());
                }

                self.active.remove(&FaultKind::Disk);
                self.free_disks(nodes).await
            }
            FaultStep::Crowd(crowding) => self.crowd_disks(crowding),
            FaultStep::AwaitRecovery(recovering) => {
                self.schedule_kill_during_recovery(recovering);
                Ok(())
            }
            FaultStep::EndRecovery(recovering) => self.kill_recovering_node(recovering).await,
            FaultStep::RestartKilled(killed) => self.bring_back(killed).await,
            FaultStep::CheckRebuilt => self.poll_rebuilt_member_votes().await,
            FaultStep::CheckRepaired => {
                self.check_repaired().await;
                Ok(())
            }
            FaultStep::CheckExits => {
                self.schedule(Instant::now() + NODE_POLL_INTERVAL, FaultStep::CheckExits);
                Ok(())
            }
        }
    }

    /// Begins `fault`, or postpones it if an active fault is in the way or the cluster is not ready for it.
    async fn begin(&mut self, fault: PlannedFault) -> Result<(), Problem> {
        if self.active.iter().any(|kind| kind.must_not_overlap_with(fault.variant.kind())) {
            self.postpone(fault);
            return Ok(());
        }

        let leader = self.find_leader_for(&fault).await;
        // With `--large`, the nodes count their work on tables. A killed node loses these counts, so read them first.
        if self.nodes.have_memory_limits() && self.active.is_empty() {
            self.stats.tables.sample_counters(self.nodes).await;
        }
        self.check_exits()?;

        let may_begin = self.prepare_for(&fault, leader).await?;
        if !may_begin {
            self.postpone(fault);
            return Ok(());
        }

        // A periodic kill prints its own, shorter message.
        if !fault.is_periodic_kill {
            let leads = leader.map_or("no leader".into(), |leader| format!("{leader} leads"));
            self.shared.print_event(&format!("{fault} ({leads})"));
            self.end_failover_measurements();
        }

        self.inject(fault, leader).await
    }

    /// Returns whether the cluster is ready for `fault`. For a `damage` fault, this may restart a leader that has no
    /// tables.
    async fn prepare_for(&mut self, fault: &PlannedFault, leader: Option<u64>) -> Result<bool, Problem> {
        match fault.variant.kind() {
            FaultKind::Wipe | FaultKind::Replace => {
                Ok(self.tolerates_member_loss(fault.variant, leader).await)
            }
            FaultKind::Damage => self.prepare_for_table_damage(fault, leader).await,
            FaultKind::Kill if fault.is_periodic_kill => Ok(leader.is_some()),
            FaultKind::Kill
            | FaultKind::Stop
            | FaultKind::Partition
            | FaultKind::Disk
            | FaultKind::Operator => Ok(true),
        }
    }

    /// Stops measuring the time from earlier leader kills to the next write, because a new fault may delay the
    /// election.
    fn end_failover_measurements(&mut self) {
        let now = self.shared.elapsed_ns();
        for kill in &mut self.stats.leader_kills {
            kill.until = kill.until.min(now);
        }
    }

    /// Marks `fault` as active, carries it out, and schedules its end.
    async fn inject(&mut self, fault: PlannedFault, leader: Option<u64>) -> Result<(), Problem> {
        self.stats.faults_begun += 1;
        let is_only_fault = self.active.is_empty();
        self.active.insert(fault.variant.kind());

        // End the fault at its planned time. If it begins late, give it at least half of its duration.
        let end = (self.begun + fault.at + fault.duration).max(Instant::now() + fault.duration / 2);
        match fault.variant.kind() {
            FaultKind::Kill if fault.variant == FaultVariant::KillInRecovery => {
                self.begin_kills_in_recovery(fault).await
            }
            FaultKind::Kill => self.begin_kill(fault, leader, is_only_fault, end).await,
            FaultKind::Stop => self.begin_pause(&fault, leader, end),
            FaultKind::Partition => {
                self.begin_network_fault(&fault, leader, end);
                Ok(())
            }
            FaultKind::Disk => self.begin_disk_full(&fault, leader, end),
            FaultKind::Wipe | FaultKind::Replace => self.begin_data_loss(fault, leader).await,
            FaultKind::Damage => self.begin_table_damage(&fault, leader).await,
            FaultKind::Operator => Err(format!("`{}` was planned among other faults", fault.variant)),
        }
    }

    /// Schedules another attempt to begin `fault` a little later. If it is a periodic kill, all later kills are delayed
    /// equally, or they would pile up and run back to back.
    fn postpone(&mut self, fault: PlannedFault) {
        if fault.is_periodic_kill {
            for ((at, number), step) in std::mem::take(&mut self.steps) {
                let is_later_kill = matches!(step, FaultStep::Begin(_));
                let at = if is_later_kill { at + FAULT_POSTPONE_DELAY } else { at };
                self.steps.insert((at, number), step);
            }
        }

        self.schedule(Instant::now() + FAULT_POSTPONE_DELAY, FaultStep::Begin(fault));
    }

    /// Kills the fault's victims, and schedules their restart for `end`. `is_only_fault` says that no other fault is
    /// active.
    async fn begin_kill(
        &mut self,
        fault: PlannedFault,
        leader: Option<u64>,
        is_only_fault: bool,
        end: Instant,
    ) -> Result<(), Problem> {
        // The fault counts only if every victim was running.
        let victims = fault.victims(leader);
        let before = self.shared.elapsed_ns();
        let killed = self.kill(&victims).await?;
        if killed == victims.len() {
            self.count_hit(fault.variant, leader);
        }
        let after = self.shared.elapsed_ns();

        // The failover time is meaningful only if the loss of the leader is the cluster's only trouble.
        let hits_leader = leader.is_some_and(|leader| victims.contains(&leader));
        self.stats.leaders_killed += u64::from(hits_leader);
        if is_only_fault && hits_leader && victims.len() == 1 {
            self.stats.leader_kills.push(LeaderKill { before, after, until: u64::MAX });
        }

        // A periodic kill ends only when its victim has caught up. Any other kill ends with the restart.
        match (fault.is_periodic_kill, victims.first()) {
            (true, Some(node)) => self.schedule_restart(*node, hits_leader, fault.duration),
            _ => self.schedule(end, FaultStep::Start(victims)),
        }
        Ok(())
    }

    /// Pauses the fault's victims, and schedules their resumption for `end`.
    fn begin_pause(
        &mut self,
        fault: &PlannedFault,
        leader: Option<u64>,
        end: Instant,
    ) -> Result<(), Problem> {
        let victims = fault.victims(leader);
        let mut paused = 0;
        for id in &victims {
            paused += usize::from(self.signal(*id, Signal::STOP)?);
        }

        if paused == victims.len() {
            self.count_hit(fault.variant, leader);
            self.paused_since = Some(Instant::now());
        }

        self.schedule(end, FaultStep::Continue(victims));
        Ok(())
    }

    /// Cuts or degrades the links as the fault says, and schedules their restoration for `end`.
    fn begin_network_fault(&mut self, fault: &PlannedFault, leader: Option<u64>, end: Instant) {
        // Remember the datagram counts, so that `restore_links` can tell whether the fault has affected any datagram.
        self.network_fault = if fault.variant.is_target_available(leader) {
            Some(ActiveNetworkFault { variant: fault.variant, counts_before: self.network.counts() })
        } else {
            None
        };

        // A fault either cuts some links, or degrades all of them.
        if fault.conditions == LinkFaults::default() {
            self.network.cut_links(fault.links_to_cut(leader));
        } else {
            self.network.set_link_faults(fault.conditions);
        }
        self.schedule(end, FaultStep::Reconnect);
    }

    /// Restores all links, and counts the network fault if it affected a datagram.
    fn restore_links(&mut self) {
        self.network.set_link_faults(LinkFaults::default());

        let Some(fault) = self.network_fault.take() else { return };
        if self.network.has_affected_datagrams(fault.variant, &fault.counts_before) {
            self.count_fault(fault.variant);
        }
    }

    /// Sends SIGCONT to `nodes`, and records the length of the pause if there was one.
    fn resume(&mut self, nodes: &[u64]) -> Result<(), Problem> {
        for id in nodes {
            self.signal(*id, Signal::CONT)?;
        }
        if let Some(since) = self.paused_since.take() {
            self.stats.pauses.push(since.elapsed());
        }
        Ok(())
    }

    /// Returns the id of the leader according to the nodes that respond, or `None` if several attempts find no leader.
    ///
    /// A periodic kill waits for a leader, so on a very busy machine a fixed timeout would postpone it forever. The more
    /// overdue such a `fault` is, the more time the nodes get to respond. Other faults keep the short timeout, because
    /// they can begin while a node is paused, and waiting for that node would delay every other step.
    async fn find_leader_for(&self, fault: &PlannedFault) -> Option<u64> {
        let due_at = self.begun + fault.at;
        for _ in 0..LEADER_LOOKUP_ATTEMPTS_MAX {
            let waited = if fault.is_periodic_kill { due_at.elapsed() } else { Duration::ZERO };
            if let Some(leader) = leader_of(&self.nodes.statuses_with_growing_timeout(waited).await) {
                return Some(leader);
            }
        }
        None
    }

    /// Counts a fault that has hit its victims, unless the fault was aimed at the leader and there was no `leader`.
    fn count_hit(&mut self, variant: FaultVariant, leader: Option<u64>) {
        if variant.is_target_available(leader) {
            self.count_fault(variant);
        }
    }

    /// Records that a fault of this variant has taken effect.
    fn count_fault(&mut self, variant: FaultVariant) {
        *self.stats.faults_with_effect.entry(variant).or_default() += 1;
    }

    /// Kills those `victims` that are running, and returns their number.
    async fn kill(&mut self, victims: &[u64]) -> Result<usize, Problem> {
        let mut killed = 0;
        for &id in victims {
            if !self.nodes.is_running(id) {
                continue;
            }
            self.nodes.kill(id).await.map_err(|error| format!("cannot kill node {id}: {error}"))?;
            killed += 1;
            self.stats.processes_killed += 1;
        }
        Ok(killed)
    }

    /// Starts those `nodes` that are down, except for nodes that exited unexpectedly.
    fn start(&mut self, nodes: &[u64]) -> Result<(), Problem> {
        for &id in nodes {
            if self.nodes.is_running(id) || self.crashed.contains(&id) {
                continue;
            }

            if self.full_disks.contains(&id) {
                self.started_on_full_disk.insert(id);
            } else {
                self.started_on_full_disk.remove(&id);
            }

            self.nodes.start(id).map_err(|error| format!("cannot start node {id}: {error}"))?;
            self.stats.restarts += 1;
        }
        Ok(())
    }

    /// Sends `signal` to a node. Returns `false` if the node is not running.
    fn signal(&self, id: u64, signal: Signal) -> Result<bool, Problem> {
        let sent = self.nodes.signal(id, signal);
        sent.map_err(|error| format!("cannot pause or resume node {id}: {error}"))
    }
}

/// Returns whether a node that has `applied` the log up to this index has reached `catch_up_index`. Returns `false` if
/// either index is unknown, because the node or the leader has not responded.
fn has_reached(applied: Option<u64>, catch_up_index: Option<u64>) -> bool {
    match (applied, catch_up_index) {
        (Some(applied), Some(catch_up_index)) => applied >= catch_up_index,
        _ => false,
    }
}

/// Removes the file at `path`, unless there is no such file.
fn remove_file_if_present(path: &Path) -> Result<(), Problem> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(format!("cannot remove {}: {error}", path.display()))
        }
        Ok(()) | Err(_) => Ok(()),
    }
}
