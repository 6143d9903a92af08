//! The operator's commands: `init`, `restore`, and a script that replaces one disk after another.

use std::path::{Path, PathBuf};
use std::time::Duration;

use raftmap::NodeConfig;
use raftmap::admin::InitError;
use raftmap::admin::init_plan::{self, InitStep};
use raftmap::restore::{AcceptLostWrites, read_sources_on};
use raftmap::settings::MAX_RAFT_STATE_MIN;
use raftmap::storage::model::ModelFs;
use raftmap::wire::client::{RequestBody, Response, ResponseBody};
use raftmap::wire::cluster::{ClusterInitRequest, RestoredCopyRequest};

use super::mistakes::PeerFlagChoice;
use super::{OperatorStep, Volume};
use crate::damage::{copy_disk, damage_random_file};
use crate::members::AdminRequester;
use crate::setup::node_address;
use crate::world::{Event, World};

/// The time between two polls of `init` or of the disk replacement script.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long the disk replacement script runs.
const REPLACE_SCRIPT_DURATION: Duration = Duration::from_secs(15);

/// The machines of one `init`, and when it inspected them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OperatorInit {
    pub(crate) machines: Vec<usize>,
    pub(crate) inspected_at: Duration,
}

/// A command that is under way.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OperatorCommand {
    /// `init` inspects these machines, unless the time `killed` has passed.
    Inspect { machines: Vec<usize>, killed: Option<Duration> },
    /// The bootstrap request of `init` arrives.
    Request(OperatorInit, ClusterInitRequest),
    /// The request of `init` about a restored copy arrives at this machine.
    RestoredRequest(usize, OperatorInit, RestoredCopyRequest),
    /// The machine has been asked to found a cluster.
    Requested(usize, OperatorInit),
    /// A machine has been asked to set its restored copy aside.
    AskedToSetAside,
    /// The disk replacement script asks the leader for `tolerates`, the number of further failures that the cluster survives.
    Poll { until: Duration },
    /// The script awaits its response. `existing` lists the incarnations that had a log when it sent the request.
    Polled { until: Duration, leader: usize, existing: Vec<raftmap::raft::Incarnation> },
    /// The liveness check has asked the leader on this machine to commit an entry.
    Probe(usize),
}

impl World {
    pub fn operator_step(&mut self, step: OperatorStep) {
        match step {
            OperatorStep::Remount { at, shelved } => self.remount(at, shelved),
            OperatorStep::EndOutage { reverted, behind } => self.end_outage(&reverted, &behind),
            OperatorStep::Replace { at, leader } => self.replace_disk(at, leader),
            OperatorStep::Restart(at) => {
                self.stop_machine(at);
                self.start_node(at);
            }
            OperatorStep::CheckLiveness => self.check_clusters_serve(),
            OperatorStep::Command(OperatorCommand::Inspect { machines: places, killed }) => {
                self.inspect_nodes_for_init(places, killed)
            }
            OperatorStep::Command(OperatorCommand::Request(init, request)) => {
                self.send_init_request(init, request)
            }
            OperatorStep::Command(OperatorCommand::RestoredRequest(at, init, request)) => {
                self.send_restored_request(at, init, request)
            }
            OperatorStep::Command(OperatorCommand::Poll { until }) => self.poll_fault_tolerance(until),
            OperatorStep::Command(other) => unreachable!("{other:?} waits for an answer"),
        }
    }

    pub fn on_operator_response(&mut self, command: OperatorCommand, response: &Response) {
        match (command, &response.body) {
            (OperatorCommand::Requested(at, init), Ok(ResponseBody::Granted)) => {
                self.nodes[at].volume.init = Some(init)
            }
            (OperatorCommand::Polled { until, leader, existing }, Ok(ResponseBody::Members(members))) => {
                self.on_fault_tolerance_response(until, leader, &existing, members)
            }
            (OperatorCommand::Probe(at), Ok(ResponseBody::Opened { .. })) => self.note_served(at),
            _ => {}
        }
    }

    pub(super) fn schedule_command(&mut self, time: Duration, command: OperatorCommand) {
        self.schedule_after(time, Event::Operator(OperatorStep::Command(command)));
    }

    // ---- init ----

    /// Runs `init` with these machines, until it is done or the time `killed` has come.
    pub fn run_init(&mut self, places: Vec<usize>, killed: Option<Duration>) {
        let time = self.draw_init_delay(Duration::from_secs(1));
        self.schedule_command(time, OperatorCommand::Inspect { machines: places, killed });
    }

    /// Runs `init` with these machines, and kills it at a random time.
    pub(super) fn run_init_for_a_while(&mut self, places: Vec<usize>) {
        let time = self.rngs.fault.duration_between(Duration::from_millis(10), Duration::from_secs(15));
        self.run_init(places, Some(self.now + time));
    }

    /// Draws the delay of a step of `init`. Most are short, so that most mistakes hit a cluster that exists.
    pub(super) fn draw_init_delay(&mut self, longest: Duration) -> Duration {
        let longest = self.rngs.follow_up.pick(&[POLL_INTERVAL, POLL_INTERVAL, POLL_INTERVAL, longest]);
        self.rngs.follow_up.duration_between(Duration::from_millis(1), longest)
    }

    /// Runs `init` again, as a forgotten job would: with the same list or a part of it, perhaps after volumes were lost.
    pub(super) fn rerun_init(&mut self) {
        let mut places = self.member_machines();
        let (other_list, loses) = (self.rngs.fault.below(3) == 0, self.rngs.fault.below(2) == 0);
        self.ledger.liveness.is_untouched &= !other_list && !loses;
        if loses {
            let kept = self.rngs.fault.index_below(places.len());
            let lost: Vec<usize> = places
                .iter()
                .copied()
                .filter(|at| *at != places[kept] || self.rngs.fault.below(3) == 0)
                .collect();
            self.restart_with_change(&lost, |world, at| {
                world.unmount_and_keep_volume(at);
                world.set_peer_flags(at, PeerFlagChoice::Join);
            });
        }
        let killed = Some(
            self.now + self.rngs.fault.duration_between(Duration::from_millis(10), Duration::from_secs(15)),
        );
        if other_list {
            self.run_init(places.clone(), killed);
            places.remove(self.rngs.fault.index_below(places.len()));
        }
        self.run_init(places, killed);
    }

    /// Inspects these machines as `init` does, and returns its decision.
    pub(crate) fn next_init_step(&self, places: &[usize]) -> Result<InitStep, InitError> {
        let inspected = |at: &usize| {
            let replica = self.nodes[*at]
                .process
                .as_ref()
                .filter(|_| self.is_responsive(*at))
                .map(|process| &process.replica);
            let info = replica.map(|replica| replica.membership().cluster_info(replica.raft()));
            (
                self.nodes[*at].config.id,
                (node_address(*at).into(), info.ok_or_else(|| "no answer".to_owned())),
            )
        };
        init_plan::next_init_step(&places.iter().map(inspected).collect())
    }

    /// Asks the first member of `request` to found the cluster.
    pub(crate) fn send_init_request(&mut self, init: OperatorInit, request: ClusterInitRequest) {
        let first_id = request.members[0].incarnation.id;
        let Some(at) = init.machines.iter().copied().find(|at| self.nodes[*at].id() == first_id) else {
            return;
        };
        self.nodes[at].volume.was_asked_to_init = true;
        let requester = AdminRequester::Operator(OperatorCommand::Requested(at, init));
        self.submit_admin_request(requester, at, RequestBody::Init(request));
    }

    fn inspect_nodes_for_init(&mut self, places: Vec<usize>, killed: Option<Duration>) {
        if killed.is_some_and(|killed| self.now > killed || self.fault_schedule.has_ended())
            || places.iter().any(|at| self.nodes[*at].is_retired)
        {
            return;
        }
        match self.next_init_step(&places) {
            Ok(InitStep::Bootstrap(request)) if !self.passes_address_check(&places, &request) => {}
            Ok(InitStep::Bootstrap(request)) => {
                let late = self.draw_init_delay(Duration::from_secs(3));
                self.schedule_command(
                    late,
                    OperatorCommand::Request(
                        OperatorInit { machines: places.clone(), inspected_at: self.now },
                        request,
                    ),
                );
            }
            Ok(InitStep::Restore(plan)) => {
                if self.carry_out_restore_plan(&places, plan).is_err() {
                    return;
                }
            }
            Ok(InitStep::AwaitCluster(_) | InitStep::AwaitNodes(_)) => {}
            Ok(InitStep::AwaitRead(..)) | Err(_) => return,
        }
        self.schedule_command(POLL_INTERVAL * 3, OperatorCommand::Inspect { machines: places, killed });
    }

    // ---- restore ----

    /// Restores from some volumes, mounted or not and damaged or not: as a trial at a new address, or in place of a member,
    /// on which `init` is then run.
    pub(super) fn restore_from_random_volumes(&mut self, member: usize) {
        let mounted = self
            .member_machines()
            .into_iter()
            .map(|at| (self.nodes[at].disk.fork_after_process_kill(), self.nodes[at].volume.clone()));
        let shelved = self
            .ledger
            .unmounted
            .iter()
            .flatten()
            .map(|(_, disk, volume)| (disk.fork_after_process_kill(), volume.clone()));
        let all: Vec<(ModelFs, Volume)> =
            mounted.chain(shelved).filter(|(_, volume)| volume.has_log).collect();
        let count = self.rngs.fault.between(1, 3) as usize;
        let sources: Vec<_> =
            self.rngs.fault.permutation(all.len()).into_iter().take(count).map(|at| &all[at]).collect();
        let (disk, mut paths) = (ModelFs::new(self.rngs.disk.draw()), Vec::new());
        for (number, (source, _)) in sources.iter().enumerate() {
            let (source, dir) = (copy_disk(source, 0), PathBuf::from(format!("/left-{number}")));
            if self.rngs.fault.below(4) == 0 {
                damage_random_file(&source, &mut self.rngs.fault);
            }
            for path in source.files().into_iter().filter(|path| path.parent() == Some(Path::new("/disk"))) {
                disk.put(
                    &dir.join(path.file_name().expect("a file")),
                    source.peek(&path).unwrap_or_default(),
                );
            }
            paths.push(dir);
        }
        let mut clusters: Vec<_> = sources.iter().filter_map(|(_, volume)| volume.cluster).collect();
        clusters.sort_unstable();
        clusters.dedup();
        let Ok(found) = read_sources_on(disk.clone(), &paths) else {
            return self.trace.sometimes("restore refused its sources");
        };
        assert!(clusters.len() <= 1, "restore takes the sources of several clusters: {clusters:?}");
        let is_trial = self.rngs.fault.below(3) == 0;
        let Some(at) = (if is_trial { self.create_machine_like(member) } else { Some(member) }) else {
            return;
        };
        let config = NodeConfig {
            max_raft_state: Some(MAX_RAFT_STATE_MIN),
            peers: [].into(),
            ..self.nodes[at].config.clone()
        };
        let parent = found.cluster_id();
        let mut reports = found.sources().iter().filter_map(|source| source.damage.as_ref());
        self.ledger.has_reset_limits |= reports.any(|report| report.contains("the map's limits"));
        found.restore(&config.into(), AcceptLostWrites).expect("the disk is well");
        let restored = ModelFs::new(self.rngs.disk.draw());
        for path in disk.files().into_iter().filter(|path| path.starts_with("/disk")) {
            restored.put(&path, disk.peek(&path).unwrap_or_default());
        }
        assert!(
            clusters.first().is_none_or(|id| parent == Some(*id)),
            "restore takes {clusters:?} for {parent:?}"
        );
        self.trace.sometimes("a cluster was restored");
        if sources.iter().all(|(source, _)| !crate::tables::table_names(source).is_empty()) {
            self.trace.sometimes("a directory with tables was restored");
        }
        let volume = Volume { parent, is_restored: true, has_log: true, ..Volume::default() };
        let mut mounted = Some((restored, volume));
        let mut mount = |world: &mut Self, at| {
            world.unmount_and_keep_volume(at);
            mounted.take().into_iter().for_each(|(disk, volume)| world.mount_volume(at, disk, volume));
            world.set_peer_flags(at, PeerFlagChoice::Alone);
        };
        if is_trial {
            mount(self, at);
            return self.start_node(at);
        }
        self.restart_with_change(&[at], mount);
        self.run_init_for_a_while(vec![at]);
    }

    // ---- The disk replacement script ----

    pub(super) fn start_disk_replacement_script(&mut self) {
        if self.ledger.liveness.script_until <= self.now {
            self.ledger.liveness.script_until = self.now + REPLACE_SCRIPT_DURATION;
            self.poll_fault_tolerance(self.now + REPLACE_SCRIPT_DURATION);
        }
    }

    fn poll_fault_tolerance(&mut self, until: Duration) {
        if self.now >= until || self.fault_schedule.has_ended() {
            return;
        }
        if let Some(leader) = self.member_machines().into_iter().find(|at| self.is_leader(*at)) {
            let existing =
                self.nodes.iter().filter(|node| node.volume.has_log).map(|node| node.incarnation()).collect();
            self.submit_admin_request(
                AdminRequester::Operator(OperatorCommand::Polled { until, leader, existing }),
                leader,
                RequestBody::Members,
            );
        }
        self.schedule_command(POLL_INTERVAL * 3, OperatorCommand::Poll { until });
    }

    fn on_fault_tolerance_response(
        &mut self,
        until: Duration,
        leader: usize,
        existing: &[raftmap::raft::Incarnation],
        members: &raftmap::cluster::Members,
    ) {
        let Some(tolerates) =
            members.tolerates.filter(|_| members.level > 1 && self.fault_schedule.is_running())
        else {
            return;
        };
        // A member that is being promoted is listed as joining, and counts towards `tolerates` already.
        let newest =
            self.nodes[leader].process.as_ref().map(|process| process.replica.raft().configuration().clone());
        let is_promoted = |member: &raftmap::cluster::MemberStatus| {
            let mut voters = newest.iter().flat_map(|newest| newest.voters());
            voters.any(|voter| (voter.id.0, Some(voter.disk)) == (member.id, member.disk))
        };
        let has_vote = |member: &&raftmap::cluster::MemberStatus| {
            member.role == raftmap::cluster::MemberRole::Voter
                || member.role == raftmap::cluster::MemberRole::Joining && is_promoted(member)
        };
        let voters = || members.members.iter().filter(has_vote);
        let is_there = |member: &raftmap::cluster::MemberStatus| {
            let now = self.nodes.iter().filter(|node| node.volume.has_log).map(|node| node.incarnation());
            existing
                .iter()
                .copied()
                .chain(now)
                .any(|incarnation| (incarnation.id.0, Some(incarnation.disk)) == (member.id, member.disk))
        };
        let (there, majority) =
            (voters().filter(|member| is_there(member)).count(), voters().count() / 2 + 1);
        assert!(
            tolerates == 0 || there >= majority + tolerates as usize,
            "tolerates counts a lost disk: {tolerates}, with {there} left"
        );
        let next = self
            .member_machines()
            .into_iter()
            .filter(|at| *at != leader)
            .min_by_key(|at| self.nodes[*at].volume.mounted_at);
        let Some(next) = next.filter(|_| tolerates > 0 && self.now < until) else { return };
        // The replica's effects are still being applied, so the disk is replaced in a later event.
        self.schedule_after(
            Duration::from_micros(1),
            Event::Operator(OperatorStep::Replace { at: next, leader }),
        );
    }

    /// Replaces the node's disk by an empty one, and polls the leader again at once.
    pub(super) fn replace_disk(&mut self, node_index: usize, leader: usize) {
        if self.fault_schedule.has_ended() {
            return;
        }
        self.ledger.liveness.is_untouched = false;
        self.trace.sometimes("a script replaced a disk once tolerates allowed it");
        self.stop_machine(node_index);
        self.mount_empty(node_index);
        self.set_peer_flags(node_index, PeerFlagChoice::Join);
        self.schedule_start_within(node_index, POLL_INTERVAL);
        let existing =
            self.nodes.iter().filter(|node| node.volume.has_log).map(|node| node.incarnation()).collect();
        self.submit_admin_request(
            AdminRequester::Operator(OperatorCommand::Polled {
                until: self.ledger.liveness.script_until,
                leader,
                existing,
            }),
            leader,
            RequestBody::Members,
        );
    }
}
