//! The end of a world: the faults stop, a majority is healed, and the cluster must converge within a bounded time, even if a
//! minority stays broken. Then the clients' history and the disks are checked.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::path::PathBuf;
use std::time::Duration;

use raftmap::raft::RoleKind;
use raftmap::storage::model::PowerCutEffect;
use raftmap::storage::types::NodeId;

use crate::atlas::{DiskDamage, unopenable_nodes};
use crate::damage::copy_disk_without_trace;
use crate::history;
use crate::net::LinkEnd;
use crate::node::SimNode;
use crate::world::{Event, World};

/// How long clients continue after the faults have ended.
const LOAD_AFTER_FAULTS: Duration = Duration::from_millis(800);
/// The cluster must have converged within this time.
pub const RECOVERY_TIMEOUT: Duration = Duration::from_secs(20);
/// A member that has applied nothing for this long is not catching up.
const CATCH_UP_STALL: Duration = Duration::from_secs(1);
/// A member that lacks more entries than this counts as far behind.
const FAR_BEHIND_ENTRIES: u64 = 100;
/// The longest total time for members that are far behind to catch up. Several may be served from one slow disk, an entry at a
/// time.
const CATCHING_UP_MAX: Duration = Duration::from_secs(4_000);
/// How often convergence is checked.
const CONVERGENCE_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// The slowdown factor that simulates a hung disk.
const HUNG_DISK_SLOWDOWN: u32 = 1_000_000;

/// How a node stays broken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PermanentFault {
    Dead,
    CutOff,
    Stopped,
    DiskHangs,
}

fn is_leader(node: &SimNode) -> bool {
    node.process.as_ref().is_some_and(|process| process.replica.soft_state().role == RoleKind::Leader)
}

/// The segments that a disk may finally hold beyond twice the log bound: four that trigger a snapshot (only whole segments are
/// removed), the active one, and a spare.
const EXTRA_SEGMENTS_MAX: u64 = 6;
const SEGMENT_HEADER_BYTES: u64 = 4096;
/// The current snapshot, the previous one, and one incomplete transfer.
const SNAPSHOT_FILES_MAX: u64 = 3;

/// An interrupted transfer's file is removed when the next transfer begins.
const TEMPORARY_FILES_MAX: usize = 1;

fn is_temporary_file(path: &Path) -> bool {
    path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("tmp-"))
}

/// The state of a world's last phase, which follows the faults.
#[derive(Debug, Default)]
pub struct Ending {
    /// Whether the event loop is to stop.
    pub is_finished: bool,
    /// Whether the world ended in total damage or without a quorum of its disks, which leaves no final state to check.
    pub halted: bool,
    /// Whether all nodes were healed once, so that every log has the record that total damage will destroy.
    pub has_healed_before_total_damage: bool,
    /// The indexes of the minority of nodes that stays broken after the faults end.
    broken_nodes: BTreeSet<usize>,
    catch_up: CatchUpProgress,
}

impl Ending {
    /// Returns whether the node stays broken to the end, and so must be neither healed nor checked.
    pub fn is_broken(&self, node_index: usize) -> bool {
        self.broken_nodes.contains(&node_index)
    }

    /// Ends a world whose cluster rightly cannot run any more.
    pub fn halt(&mut self) {
        self.halted = true;
        self.is_finished = true;
    }
}

/// The progress of the slowest healthy member since the faults ended.
#[derive(Debug, Default)]
struct CatchUpProgress {
    /// The index that all healthy members have applied.
    applied: u64,
    /// When `applied` last rose.
    since: Duration,
    /// The total time during which the slowest member was far behind and making progress.
    catching_up: Duration,
}

impl CatchUpProgress {
    /// Records that the slowest member has advanced to `applied`. If it is far behind, its time counts as catching up.
    fn advance(&mut self, now: Duration, applied: u64, is_far_behind: bool) {
        if is_far_behind {
            self.catching_up += (now - self.since).min(CATCH_UP_STALL);
        }
        self.applied = applied;
        self.since = now;
    }
}

impl World {
    /// Ends the faults. From here on, the cluster must converge.
    pub fn end_faults(&mut self) {
        self.trace.record_event(self.now, 0, "calm", 0, 0);
        self.fault_schedule.ended_at = Some(self.now);
        self.links.end_faults();
        if self.has_operator() {
            return self.end_operator_mistakes();
        }
        if self.maybe_heal_before_total_damage() || self.maybe_end_in_total_damage() {
            return;
        }
        if self.setup.faults.broken_minority {
            self.break_minority_permanently();
        }
        for at in 0..self.nodes.len() {
            if !self.ending.is_broken(at) {
                self.heal_and_restart_node(at);
            }
        }
        self.schedule_wind_down();
    }

    /// Clients continue for a while, and then the cluster must converge.
    pub fn schedule_wind_down(&mut self) {
        self.schedule_after(LOAD_AFTER_FAULTS, Event::StopClients);
        self.schedule_after(LOAD_AFTER_FAULTS, Event::PollConvergence);
    }

    /// Chooses a minority of nodes that stays broken: first one that has lost data, then those with unopenable directories, then
    /// others with a new fault.
    fn break_minority_permanently(&mut self) {
        let mut minority = (self.nodes.len() - 1) / 2;

        // A member that has lost data may count for no quorum until it is rebuilt, so it is one of the minority.
        let lossy = (0..self.nodes.len()).find(|at| minority > 0 && self.is_recovering_from_loss(*at));
        if lossy.is_some() {
            minority -= 1;
        }
        self.ending.broken_nodes =
            unopenable_nodes(&self.nodes).filter(|at| Some(*at) != lossy).take(minority).collect();
        if !self.ending.broken_nodes.is_empty() {
            self.trace.sometimes("a node stayed damaged after the faults ended");
        }
        let room = minority - self.ending.broken_nodes.len();
        let more = self.rngs.fault.between(room.min(1) as u64, room as u64) as usize;
        let sound = self
            .rngs
            .fault
            .permutation(self.nodes.len())
            .into_iter()
            .filter(|at| !self.ending.is_broken(*at) && Some(*at) != lossy);
        for at in sound.take(more).chain(lossy).collect::<Vec<_>>() {
            self.ending.broken_nodes.insert(at);
            let fate = self.rngs.fault.pick(&[
                PermanentFault::Dead,
                PermanentFault::CutOff,
                PermanentFault::Stopped,
                PermanentFault::DiskHangs,
            ]);
            self.apply_permanent_fault(at, fate);
        }
    }

    fn apply_permanent_fault(&mut self, node_index: usize, fate: PermanentFault) {
        match fate {
            PermanentFault::Dead => {
                let crash = self.draw_crash();
                self.crash(node_index, crash);
                self.trace.sometimes("a node stayed down after the faults ended");
            }
            PermanentFault::CutOff => {
                self.links.isolate_permanently(LinkEnd::Node(node_index));
                self.trace.sometimes("a node stayed cut off after the faults ended");
            }
            PermanentFault::Stopped => match &mut self.nodes[node_index].process {
                Some(process) => {
                    process.paused.get_or_insert_default();
                    self.trace.sometimes("a node stayed paused after the faults ended");
                }
                None => self.trace.sometimes("a node stayed down after the faults ended"),
            },
            PermanentFault::DiskHangs => {
                self.nodes[node_index].disk_slowdown = HUNG_DISK_SLOWDOWN;
                self.trace.sometimes("a disk stayed hung after the faults ended");
            }
        }
    }

    pub fn heal_and_restart_node(&mut self, node_index: usize) {
        self.heal_disk(node_index);
        let seed = self.rngs.disk.draw();
        let node = &mut self.nodes[node_index];
        (node.is_held_down, node.crash_loop_crashes_left) = (false, 0);
        if let DiskDamage::Unopenable(sound) = &node.damage {
            node.disk = copy_disk_without_trace(sound, seed);
            node.damage = DiskDamage::None;
        }
        let process_number = node.process_number;
        self.schedule_at(self.now, Event::Resume(node_index, process_number));
        self.schedule_at(self.now, Event::Start(node_index));
    }

    pub fn poll_convergence(&mut self) {
        self.end_membership_changes();
        self.undo_unrepairable_table_damage();
        match self.check_converged() {
            Ok(()) => self.ending.is_finished = true,
            Err(why) => {
                let since = self.now - self.fault_schedule.ended_at.unwrap_or(self.now);
                let timeout = match self.may_have_changed_members() || self.setup.tables.is_some() {
                    // A member's new disk is admitted only after the old one was silent for 20 times the longest election
                    // timeout. Several new members may also need a long log read back, an entry at a time.
                    true => 20 * RECOVERY_TIMEOUT,
                    // With a log bound of 1,000 bytes, a member accepts only a few entries between two snapshots. A leader with a
                    // larger bound reads a long log back in appends of that size.
                    false if self.setup.varies_log_bound => 10 * RECOVERY_TIMEOUT,
                    false => RECOVERY_TIMEOUT,
                };
                let timeout =
                    if self.is_slowest_member_catching_up() { 20 * RECOVERY_TIMEOUT } else { timeout };
                let timeout = timeout + self.ending.catch_up.catching_up.min(CATCHING_UP_MAX);
                if since >= timeout {
                    self.print_replicas();
                    panic!("{since:?} after the last fault: {why}");
                }
                // A client that has not been served yet continues, and so do all clients while a broken node leads: only the
                // next write reveals a hung disk.
                let led = self.healthy_nodes().any(is_leader);
                for at in 0..self.clients.len() {
                    if self.clients[at].is_stopped_and_idle()
                        && !(self.was_served_since_faults_ended(at)
                            && self.has_write_since_faults_ended()
                            && led)
                    {
                        self.clients[at].stopped = false;
                        self.issue_random_call(at);
                        self.clients[at].stopped = true;
                    }
                }
                self.schedule_after(CONVERGENCE_CHECK_INTERVAL, Event::PollConvergence);
            }
        }
    }

    /// Whether the cluster may have had to add, remove or replace a member.
    fn may_have_changed_members(&self) -> bool {
        self.setup.faults.membership_changes
            || self.nodes.len() > self.setup.nodes
            || !self.checker.lost_disks.is_empty()
    }

    /// Whether the slowest member has just made progress. Small appends, each read from a slow disk, take long.
    fn is_slowest_member_catching_up(&mut self) -> bool {
        let applied = |node: &SimNode| {
            node.process.as_ref().map_or(0, |process| process.replica.map().applied_index().0)
        };
        let least = self.healthy_nodes().map(applied).min().unwrap_or(0);
        if least > self.ending.catch_up.applied {
            let is_far = self.healthy_nodes().any(|node| applied(node) > least + FAR_BEHIND_ENTRIES);
            self.ending.catch_up.advance(self.now, least, is_far);
        }
        self.now - self.ending.catch_up.since < CATCH_UP_STALL
            && self.healthy_nodes().any(|node| applied(node) > least)
    }

    fn was_served_since_faults_ended(&self, client: usize) -> bool {
        self.fault_schedule
            .ended_at
            .is_some_and(|ended_at| self.latest_answers.has_call_after(client, ended_at))
    }

    fn has_write_since_faults_ended(&self) -> bool {
        self.fault_schedule.ended_at.is_some_and(|ended_at| self.latest_answers.has_write_after(ended_at))
    }

    /// Prints each replica's status, because the trace of a stalled world shows only retries.
    fn print_replicas(&self) {
        for replica in self.nodes.iter().filter_map(|node| Some(&node.process.as_ref()?.replica)) {
            let (raft, configuration) = (replica.raft(), replica.raft().configuration());
            let [voters, outgoing] = [configuration.voters().collect(), configuration.outgoing().collect()]
                .map(|all: Vec<_>| Vec::from_iter(all.iter().map(|voter| voter.id.0)));
            eprintln!(
                "{:?}, voters {voters:?}, outgoing {outgoing:?}, {:?}, {:?}",
                raft.status(),
                raft.suspicion(),
                replica.tables().damage()
            );
        }
    }

    pub(crate) fn healthy_nodes(&self) -> impl Iterator<Item = &SimNode> {
        let counts = |(at, node): &(usize, &SimNode)| !self.ending.is_broken(*at) && !node.is_retired;
        self.nodes.iter().enumerate().filter(counts).map(|(_, node)| node)
    }

    /// Checks that there is one leader, all healthy nodes have the same state and no pending work, and every call has ended.
    fn check_converged(&self) -> Result<(), String> {
        for (at, client) in self.clients.iter().enumerate() {
            if !client.is_stopped_and_idle() || !self.was_served_since_faults_ended(at) {
                return Err(format!("client {at} still waits"));
            }
        }
        if !self.has_write_since_faults_ended() {
            return Err("no write was acknowledged".into());
        }
        // A node that stays broken may have lost its disk, and then never gets its vote back.
        if self.ending.broken_nodes.is_empty() {
            self.check_membership_converged()?;
        }
        self.check_watchers_caught_up()?;
        let mut states = Vec::new();
        for node in self.healthy_nodes() {
            let process = node.process.as_ref().ok_or_else(|| format!("node {} does not run", node.id()))?;
            self.connections.check_all_answered(node)?;
            let held = process.replica.held_counts();
            let busy = process.writer.has_orders() || process.writer.is_syncing() || !process.jobs.is_empty();
            if held != Default::default() || busy {
                return Err(format!("node {} still holds {held:?}, or has work: {busy}", node.id()));
            }
            node.check_tables_merged()?;
            self.damaged_tables.check_repaired(node)?;
            if process.replica.status().no_space {
                return Err(format!("node {} calls its disk full, and it has room", node.id()));
            }
            let raft = process.replica.raft().status();
            if raft.last.index != raft.committed {
                return Err(format!("node {} has a log to {}", node.id(), raft.last));
            }
            states.push((node.id(), raft.term, raft.role, raft.leader, raft.committed, raft.applied));
        }
        if self
            .transfers
            .in_progress
            .values()
            .any(|transfer| transfer.sender_and_receiver().iter().all(|at| !self.ending.is_broken(*at)))
        {
            return Err("a snapshot is still on its way".into());
        }
        let leader = states.iter().find(|state| state.2 == RoleKind::Leader);
        let Some((leader, term, _, _, committed, _)) = leader.copied() else {
            return Err(format!("there is no leader: {states:?}"));
        };
        let alike = |state: &(NodeId, _, RoleKind, Option<NodeId>, _, _)| {
            (state.1, state.3, state.4, state.5) == (term, Some(leader), committed, committed)
        };
        if states.iter().all(alike) { Ok(()) } else { Err(format!("not alike: {states:?}")) }
    }

    /// Checks the final invariants, when all nodes run except those that stay broken.
    pub fn check_final_state(&mut self) {
        for at in 0..self.nodes.len() {
            self.mark_triggered_disk_faults(at);
            if self.ending.is_broken(at) || self.nodes[at].is_retired {
                continue;
            }
            let node = &self.nodes[at];
            let Some(process) = &node.process else { panic!("node {} does not run at the end", node.id()) };
            let (applied, digest) =
                (process.replica.map().applied_index(), node.map_digest(process.replica.map()));
            let digest = digest.expect("all damage is repaired");
            self.model.iter().for_each(|model| {
                model.assert_equals_map(&process.replica.map().clone_allowing_blocking_reads())
            });
            self.expect_check(self.check_disk_usage_bound(at));
            let checked = self.checker.check_map_digest(node.id(), applied, digest);
            self.expect_check(checked);
            // The durable state must survive a power cut at the very end.
            let latent = matches!(node.damage, DiskDamage::Latent);
            let disk = if latent {
                node.disk.fork_after_process_kill()
            } else {
                node.disk.fork_after_power_cut(PowerCutEffect::LoseAll)
            };
            let recovered = self.expect_check(self.nodes[at].recover_copy(&disk));
            let checked = self.nodes[at].shadow.check_and_adopt_recovered(&recovered);
            self.expect_check(checked);
            if self.setup.tables.is_some() {
                self.check_tables_survive_power_cut(at);
            }
        }
        let newest = self
            .healthy_nodes()
            .filter_map(|node| node.process.as_ref())
            .map(|process| process.replica.raft().configuration());
        let newest = newest.max_by_key(|configuration| configuration.has_disk_ids()).expect("somebody runs");
        self.expect_check(self.checker.check_committed_entries_on_quorum(&self.nodes, newest));
        self.check_old_data_survived();
        if self.setup.ends_with_restore {
            self.lose_all_machines_and_restore();
        }
        self.append_final_reads();
        self.check_linearizability();
    }

    /// Appends a read of each key from the final map to the history.
    fn append_final_reads(&mut self) {
        let map =
            self.healthy_nodes().find_map(|node| node.process.as_ref()).expect("somebody runs").replica.map();
        let map = map.clone_allowing_blocking_reads();
        let keys: BTreeSet<&String> = self.history.iter().map(|call| &call.key).collect();
        let read = |key: &String| {
            let found = map.get(key.as_bytes()).unwrap()?;
            Some((key.clone(), (found.version, String::from_utf8_lossy(&found.value).into_owned())))
        };
        let last: BTreeMap<_, _> = keys.into_iter().filter_map(read).collect();
        self.history.extend(history::final_reads(&self.history, &last, map.applied_index().0));
    }

    pub fn check_linearizability(&mut self) {
        let verdict = history::check_history(&self.history);
        self.expect_check(if verdict.is_clean() { Ok(()) } else { Err(verdict.to_string()) });
        self.checked.extend([
            (history::CALLS_LABEL, verdict.operations),
            (history::ORDER_CHECKS_LABEL, verdict.checks.ordered),
            (history::WITNESS_CHECKS_LABEL, verdict.checks.answers.checks),
            (history::INCONCLUSIVE_WITNESS_CHECKS_LABEL, verdict.checks.answers.unknown),
            (history::SEARCH_CHECKS_LABEL, verdict.checks.windows.checks),
            (history::INCONCLUSIVE_SEARCH_CHECKS_LABEL, verdict.checks.windows.unknown),
            (history::DIGEST_CHECKS_LABEL, self.checker.digests_compared),
        ]);
    }

    /// Checks that the disk's usage is bounded: segments that the snapshot covers must have been removed.
    fn check_disk_usage_bound(&self, node_index: usize) -> Result<(), String> {
        let node = &self.nodes[node_index];
        let Some(bound) = self.checker.log_bound(node).filter(|_| !matches!(node.damage, DiskDamage::Latent))
        else {
            return Ok(());
        };
        let files = node.disk.files();
        // A segment kept for reuse has a temporary name too, but begins with an OPEN frame. Only its bytes count, below.
        let was_used = |bytes: Vec<u8>| {
            bytes.starts_with(b"RAFTMAP") && bytes.get(SEGMENT_HEADER_BYTES as usize) == Some(&1)
        };
        let is_kept = |path: &Path| node.disk.peek(path).is_some_and(was_used);
        let unfinished = files.iter().filter(|path| is_temporary_file(path) && !is_kept(path)).count();
        // A snapshot that is streamed from tables has two temporary files: the snapshot file and a table.
        if unfinished > TEMPORARY_FILES_MAX + usize::from(self.setup.tables.is_some()) {
            return Err(format!("{} ends with {unfinished} unfinished files: {files:?}", node.id()));
        }
        let size = |path: &PathBuf| node.disk.peek(path).map_or(0, |bytes| bytes.len() as u64);
        let snapshots = files.iter().filter(|path| path.extension().is_some_and(|it| it == "snap"));
        let snapshot = snapshots.map(size).max().unwrap_or(0);
        // The header takes a quarter of the smallest segments, and so is subtracted.
        let segment = self.setup.sizes.log.segment_bytes;
        let segments = (2 * bound).div_ceil(segment - SEGMENT_HEADER_BYTES) + EXTRA_SEGMENTS_MAX;
        let most = segments * segment + SNAPSHOT_FILES_MAX * (snapshot + node.table_bytes());
        let used = node.disk.used();
        if used <= most {
            return Ok(());
        }
        let files: Vec<_> = files.iter().map(|path| (path, size(path))).collect();
        Err(format!("{} ends with {used} bytes on its disk, at most {most}: {files:?}", node.id()))
    }

    /// Checks that terms rise no faster than election timeouts allow. On a timely network, each election also needs a fault as
    /// its cause.
    pub fn check_term_growth(&self) {
        let shortest = self.setup.timing.election_min;
        let elections = (self.now.as_millis() / shortest.as_millis()) as u64;
        self.expect_check(self.checker.check_term_at_most(8 + self.checker.election_budget + elections / 2));
        let (net, faults) = (&self.setup.net, &self.setup.faults);
        let slow = net.uneven || faults.bad_link || faults.slow_disk;
        if net.loss == 0 && net.late == 0 && !slow {
            self.expect_check(self.checker.check_term_at_most(8 + self.checker.election_budget));
        }
    }
}
