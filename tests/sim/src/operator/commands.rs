//! The operator's commands: `init`, `restore`, and a script that replaces one disk after another.

use std::path::{Path, PathBuf};
use std::time::Duration;

use raftmap::admin::init_plan::{self, InitStep};
use raftmap::restore::{AcceptLostWrites, look_on};
use raftmap::storage::model::ModelFs;
use raftmap::wire::client::{Answer, Ask, Response};
use raftmap::{MAX_RAFT_STATE_MIN, NodeConfig};

use super::slips::Line;
use super::{Step, Volume};
use crate::damage::{copied, spoil};
use crate::members::By;
use crate::setup::address;
use crate::world::{Event, World};

/// Between two polls of `init` or of the script.
const PAUSE: Duration = Duration::from_millis(100);
/// How long the script goes on.
const SCRIPT_LASTS: Duration = Duration::from_secs(15);

/// The machines of one `init`, and when it inspected them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Init {
    pub(super) places: Vec<usize>,
    pub(super) begun: Duration,
}

/// A command that is under way.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// `init` looks at these machines, unless it was killed by now.
    Inspect { places: Vec<usize>, killed: Option<Duration> },
    /// Its request arrives.
    Request(Init, raftmap::wire::cluster::Init),
    /// The machine has been asked to bootstrap.
    Requested(usize, Init),
    /// The script asks for `tolerates`.
    Poll { until: Duration },
    /// The script has sent its request, when the `existing` incarnations had a directory.
    Polled { until: Duration, leader: usize, existing: Vec<raftmap::raft::Incarnation> },
    /// The ending has asked a leader to commit something.
    Probe(usize),
}

impl World {
    pub fn operator_step(&mut self, step: Step) {
        match step {
            Step::Remount { at, shelved } => self.remount(at, shelved),
            Step::EndOutage { at, behind } => self.end_outage(at, &behind),
            Step::Replace { at, leader } => self.replace_disk(at, leader),
            Step::Look => self.look_at_clusters(),
            Step::Command(Command::Inspect { places, killed }) => self.inspect(places, killed),
            Step::Command(Command::Request(init, request)) => {
                let first = init
                    .places
                    .iter()
                    .copied()
                    .find(|at| self.nodes[*at].id() == request.members[0].incarnation.id);
                first.into_iter().for_each(|at| {
                    self.ask(
                        By::Operator(Command::Requested(at, init.clone())),
                        at,
                        Ask::Init(request.clone()),
                    )
                });
            }
            Step::Command(Command::Poll { until }) => self.poll(until),
            Step::Command(other) => unreachable!("{other:?} waits for an answer"),
        }
    }

    pub fn tell_operator(&mut self, command: Command, response: &Response) {
        match (command, &response.body) {
            (Command::Requested(at, init), Ok(Answer::Granted)) => self.nodes[at].volume.init = Some(init),
            (Command::Polled { until, leader, existing }, Ok(Answer::Members(members))) => {
                self.polled(until, leader, &existing, members)
            }
            (Command::Probe(at), Ok(Answer::Opened { .. })) => self.note_served(at),
            _ => {}
        }
    }

    fn later(&mut self, time: Duration, command: Command) {
        self.after(time, Event::Operator(Step::Command(command)));
    }

    // ---- init ----

    pub(super) fn run_init(&mut self, places: Vec<usize>, killed: Option<Duration>) {
        let time = self.aftermath.time(Duration::from_millis(1), Duration::from_secs(1));
        self.later(time, Command::Inspect { places, killed });
    }

    /// A job that was forgotten: with the same list or a part of it, perhaps after volumes were lost.
    pub(super) fn init_again(&mut self) {
        let mut places = self.homes();
        let (other_list, loses) = (self.nemesis.below(3) == 0, self.nemesis.below(2) == 0);
        self.ledger.ending.is_untouched &= !other_list && !loses;
        if loses {
            let kept = self.nemesis.place(places.len());
            let lost: Vec<usize> = places
                .iter()
                .copied()
                .filter(|at| *at != places[kept] || self.nemesis.below(3) == 0)
                .collect();
            self.restart(&lost, |world, at| {
                world.shelve(at);
                world.set_line(at, Line::Join);
            });
        }
        let killed = Some(self.now + self.nemesis.time(Duration::from_millis(10), Duration::from_secs(15)));
        if other_list {
            self.run_init(places.clone(), killed);
            places.remove(self.nemesis.place(places.len()));
        }
        self.run_init(places, killed);
    }

    fn inspect(&mut self, places: Vec<usize>, killed: Option<Duration>) {
        if killed.is_some_and(|killed| self.now > killed || self.calm.is_some())
            || places.iter().any(|at| self.nodes[*at].is_out)
        {
            return;
        }
        let inspected = |at: &usize| {
            let replica =
                self.nodes[*at].life.as_ref().filter(|_| self.answers(*at)).map(|life| &life.replica);
            let info = replica.map(|replica| replica.membership().info(replica.raft()));
            (self.nodes[*at].config.id, (address(*at).into(), info.ok_or_else(|| "no answer".to_owned())))
        };
        match init_plan::next_init_step(&places.iter().map(inspected).collect()) {
            Ok(InitStep::Bootstrap(request)) if !self.passes_address_check(&places, &request) => {}
            Ok(InitStep::Bootstrap(request)) => {
                let late = self.aftermath.time(Duration::from_millis(1), Duration::from_secs(3));
                self.later(late, Command::Request(Init { places: places.clone(), begun: self.now }, request));
            }
            Ok(InitStep::AwaitCluster(_) | InitStep::AwaitNodes(_)) => {}
            Ok(InitStep::AwaitRead(..)) | Err(_) => return,
        }
        self.later(PAUSE * 3, Command::Inspect { places, killed });
    }

    // ---- restore ----

    /// Restores from some volumes, mounted or not and damaged or not: as a trial at a new address, or in place of a member.
    pub(super) fn restore_from_any(&mut self, member: usize) {
        let mounted =
            self.homes().into_iter().map(|at| (self.nodes[at].disk.kill(), self.nodes[at].volume.clone()));
        let shelved =
            self.ledger.shelf.iter().flatten().map(|(_, disk, volume)| (disk.kill(), volume.clone()));
        let all: Vec<(ModelFs, Volume)> =
            mounted.chain(shelved).filter(|(_, volume)| volume.has_begun).collect();
        let count = self.nemesis.between(1, 3) as usize;
        let sources: Vec<_> =
            self.nemesis.shuffled(all.len()).into_iter().take(count).map(|at| &all[at]).collect();
        let (disk, mut paths) = (ModelFs::new(self.disks.number()), Vec::new());
        for (number, (source, _)) in sources.iter().enumerate() {
            let (source, dir) = (copied(source, 0), PathBuf::from(format!("/left-{number}")));
            if self.nemesis.below(4) == 0 {
                spoil(&source, &mut self.nemesis);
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
        let Ok(found) = look_on(disk.clone(), &paths) else {
            return self.trace.sometimes("restore refused its sources");
        };
        assert!(clusters.len() <= 1, "restore takes the sources of several clusters: {clusters:?}");
        let is_trial = self.nemesis.below(3) == 0;
        let Some(at) = (if is_trial { self.new_machine(member) } else { Some(member) }) else { return };
        let config = NodeConfig {
            max_raft_state: Some(MAX_RAFT_STATE_MIN),
            peers: [].into(),
            ..self.nodes[at].config.clone()
        };
        let parent = found.cluster_id();
        found.restore(&config.into(), AcceptLostWrites).expect("the disk is well");
        let restored = ModelFs::new(self.disks.number());
        for path in disk.files().into_iter().filter(|path| path.starts_with("/disk")) {
            restored.put(&path, disk.peek(&path).unwrap_or_default());
        }
        assert!(
            clusters.first().is_none_or(|id| parent == Some(*id)),
            "restore takes {clusters:?} for {parent:?}"
        );
        self.trace.sometimes("a cluster was restored");
        if sources.iter().all(|(source, _)| !crate::tables::names(source).is_empty()) {
            self.trace.sometimes("a directory with tables was restored");
        }
        let volume = Volume { parent, is_restored: true, has_begun: true, ..Volume::default() };
        let mut mounted = Some((restored, volume));
        let mut mount = |world: &mut Self, at| {
            world.shelve(at);
            mounted.take().into_iter().for_each(|(disk, volume)| world.mount(at, disk, volume));
            world.set_line(at, Line::Alone);
        };
        if is_trial {
            mount(self, at);
            return self.start(at);
        }
        self.restart(&[at], mount);
    }

    // ---- One disk after another ----

    pub(super) fn replace_in_turn(&mut self) {
        if self.ledger.ending.script_until <= self.now {
            self.ledger.ending.script_until = self.now + SCRIPT_LASTS;
            self.poll(self.now + SCRIPT_LASTS);
        }
    }

    fn poll(&mut self, until: Duration) {
        if self.now >= until || self.calm.is_some() {
            return;
        }
        if let Some(leader) = self.homes().into_iter().find(|at| self.leads(*at)) {
            let existing = self
                .nodes
                .iter()
                .filter(|node| node.volume.has_begun)
                .map(|node| node.incarnation())
                .collect();
            self.ask(By::Operator(Command::Polled { until, leader, existing }), leader, Ask::Members);
        }
        self.later(PAUSE * 3, Command::Poll { until });
    }

    fn polled(
        &mut self,
        until: Duration,
        leader: usize,
        existing: &[raftmap::raft::Incarnation],
        members: &raftmap::Members,
    ) {
        let Some(tolerates) = members.tolerates.filter(|_| members.level > 1 && self.calm.is_none()) else {
            return;
        };
        // A member that is being promoted is listed as joining, and counts towards `tolerates` already.
        let newest = self.nodes[leader].life.as_ref().map(|life| life.replica.raft().configuration().clone());
        let is_promoted = |member: &raftmap::MemberStatus| {
            let mut voters = newest.iter().flat_map(|newest| newest.voters());
            voters.any(|voter| (voter.id.0, Some(voter.disk)) == (member.id, member.disk))
        };
        let has_vote = |member: &&raftmap::MemberStatus| {
            member.role == raftmap::MemberRole::Voter
                || member.role == raftmap::MemberRole::Joining && is_promoted(member)
        };
        let voters = || members.members.iter().filter(has_vote);
        let is_there = |member: &raftmap::MemberStatus| {
            let now = self.nodes.iter().filter(|node| node.volume.has_begun).map(|node| node.incarnation());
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
            .homes()
            .into_iter()
            .filter(|at| *at != leader)
            .min_by_key(|at| self.nodes[*at].volume.mounted);
        let Some(next) = next.filter(|_| tolerates > 0 && self.now < until) else { return };
        // The answer is being carried out: the machine goes a moment later.
        self.after(Duration::from_micros(1), Event::Operator(Step::Replace { at: next, leader }));
    }

    /// The script takes a disk, and asks again at once.
    pub(super) fn replace_disk(&mut self, at: usize, leader: usize) {
        if self.calm.is_some() {
            return;
        }
        self.ledger.ending.is_untouched = false;
        self.trace.sometimes("a script replaced a disk by tolerates");
        self.stop(at);
        self.mount_empty(at);
        self.set_line(at, Line::Join);
        self.start_in(at, PAUSE);
        let existing =
            self.nodes.iter().filter(|node| node.volume.has_begun).map(|node| node.incarnation()).collect();
        self.ask(
            By::Operator(Command::Polled { until: self.ledger.ending.script_until, leader, existing }),
            leader,
            Ask::Members,
        );
    }
}
