//! Restores that the manual does not ask for: one on every machine, as etcd has it, and a trial that keeps a member's flags.
//! Clusters that were restored from one parent are *siblings*.
//!
//! - A restored sole voter acknowledges no write before its addresses have answered or its wait is over.
//! - Two siblings that have dialled each other do not both go on, unless both have grown.
//! - A restored copy is set aside only if it has acknowledged no write, and only for a sibling that lists it.
//! - No node takes a trial that it does not list for its cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use raftmap::node::snapshot::jobs;
use raftmap::restore::{AcceptLostWrites, look_on};
use raftmap::storage::fs::Fs;
use raftmap::storage::model::ModelFs;
use raftmap::storage::snapshot::file_name;
use raftmap::{ClusterUuid, MAX_RAFT_STATE_MIN, NodeConfig};

use super::slips::Line;
use super::{Slip, Volume};
use crate::damage::copied;
use crate::dice::Dice;
use crate::node::CLUSTER;
use crate::setup::{Setup, address, place};
use crate::shadow::Shadow;
use crate::tables::{files_and_tables, names};
use crate::world::World;

/// Siblings that have dialled each other have decided within this time which one continues.
const SETTLED_WITHIN: Duration = Duration::from_secs(4);
/// The longest time between two dials of an address that answers.
const PAUSE_MAX: Duration = Duration::from_millis(1_500);
/// Where the source of a restore is.
const SOURCE: &str = "/left";

/// A backup or a data directory, as the only files of a disk.
#[derive(Clone)]
pub struct Source(ModelFs, PathBuf);

/// The handshakes that one process has seen.
#[derive(Debug, Default)]
pub(super) struct Met {
    /// The machines whose handshakes it has read.
    places: BTreeSet<usize>,
    /// The other clusters that it has dialled: since when without a long pause, and when last.
    dialled: BTreeMap<ClusterUuid, (Duration, Duration)>,
    /// The other clusters that have dialled it.
    callers: BTreeSet<ClusterUuid>,
}

impl Met {
    pub(super) fn has_dialled_another_cluster(&self) -> bool {
        !self.dialled.is_empty()
    }
}

impl Setup {
    /// A world whose operator restores on every machine, or runs trials, or both, and makes up to two other kinds of mistake.
    pub fn with_restores(seed: u64) -> Self {
        let (mut setup, mut dice) = (Self::with_operator(seed), Dice::new(seed, "restores"));
        let slips = &mut setup.operator.as_mut().expect("this world has one").slips;
        slips.truncate(dice.below(3) as usize);
        let (everywhere, trial) = (Slip::RestoreEverywhere, Slip::Trial);
        slips.extend(dice.pick(&[[everywhere, everywhere], [trial, trial], [everywhere, trial]]));
        setup
    }
}

/// The operator's actions.
impl World {
    /// A backup of the map of a running node.
    pub fn backup_of(&mut self, at: usize) -> Option<Source> {
        let (disk, dir) = (ModelFs::new(self.disks.number()), Path::new(SOURCE));
        let replica = &self.nodes[at].life.as_ref()?.replica;
        let applied = replica.map().applied_index();
        let configuration = replica.raft().configuration_at(applied).filter(|_| applied.0 > 1)?;
        disk.create_dir_all(dir).expect("the disk is well");
        let write = || jobs::write(&disk, dir, CLUSTER, &replica.map().image(), configuration, None);
        let backup = self.nodes[at].inspect(write);
        Some(Source(disk, dir.join(file_name(backup.expect("the disk is well").position))))
    }

    /// A copy of a machine's data directory.
    pub fn directory_of(&mut self, at: usize) -> Source {
        let disk = ModelFs::new(self.disks.number());
        for (path, bytes) in files_and_tables(&self.nodes[at].disk.kill()) {
            if path.parent() == Some(self.nodes[at].dir()) {
                disk.put(&Path::new(SOURCE).join(path.file_name().expect("a file")), bytes);
            }
        }
        Source(disk, SOURCE.into())
    }

    /// The machine is stopped, its volume goes onto the shelf, and it gets one that is restored from `source`: or else an empty one.
    pub fn restore_on(&mut self, at: usize, Source(source, path): &Source) {
        self.stop(at);
        self.shelve(at);
        let disk = copied(source, self.disks.number());
        let Ok(found) = look_on(disk.clone(), std::slice::from_ref(path)) else { return };
        let (node, parent) = (&self.nodes[at], found.cluster_id());
        let config =
            NodeConfig { max_raft_state: Some(MAX_RAFT_STATE_MIN), peers: [].into(), ..node.config.clone() };
        found.restore(&node.advertising(config.into()), AcceptLostWrites).expect("the disk is well");
        if !names(source).is_empty() {
            self.trace.sometimes("a directory with tables was restored");
        }
        let restored = ModelFs::new(self.disks.number());
        for path in disk.files().into_iter().filter(|path| path.starts_with(node.dir())) {
            restored.put(&path, disk.peek(&path).unwrap_or_default());
        }
        self.mount(at, restored, Volume { parent, is_restored: true, has_begun: true, ..Volume::default() });
    }

    /// Each machine is restored: from one backup, from a backup of its own, or from its directory. Most keep their command lines.
    pub(super) fn restore_everywhere(&mut self, one: usize) {
        let (homes, kind) = (self.homes(), self.nemesis.below(4));
        let Some(backup) = self.backup_of(one) else { return };
        for at in homes.iter().copied() {
            let own = match kind {
                0 => self.backup_of(at),
                1 => Some(self.directory_of(at)),
                _ => None,
            };
            self.restore_on(at, own.as_ref().unwrap_or(&backup));
            if self.nemesis.below(8) == 0 {
                let line = self.nemesis.pick(&[Line::Peers, Line::Join, Line::Alone]);
                self.set_line(at, line);
            }
        }
        self.trace.sometimes("every machine was restored");
        let skew = self.operator().skew;
        homes.into_iter().for_each(|at| self.start_in(at, skew));
    }

    /// Starts a trial on a new machine, with the id and the other members of the one at `like`, and perhaps with its address.
    pub fn start_trial(&mut self, like: usize, source: &Source, keeps_address: bool) -> Option<usize> {
        let at = self.new_machine(like)?;
        self.nodes[at].join = self.nodes[like].join.clone();
        self.nodes[at].advertise = keeps_address.then(|| address(like));
        self.restore_on(at, source);
        if !self.nodes[at].volume.is_restored {
            self.nodes[at].is_out = true;
            return None;
        }
        self.nodes[at].volume.is_trial = true;
        self.trace.sometimes("a trial kept a member's flags");
        self.start(at);
        Some(at)
    }

    /// A trial begins. Meanwhile a member may be replaced, or the leader restart.
    pub(super) fn try_backup(&mut self, one: usize) {
        let (homes, keeps_address) = (self.homes(), self.nemesis.below(4) > 0);
        let Some(backup) = self.backup_of(one) else { return };
        self.start_trial(one, &backup, keeps_address);
        let (other, leader) = (self.nemesis.pick(&homes), homes.iter().copied().find(|at| self.leads(*at)));
        match (self.nemesis.below(3), leader) {
            (0, _) => self.replace_with_empty(other),
            (1, Some(leader)) => {
                self.stop(leader);
                self.start_in(leader, Duration::from_secs(8));
            }
            _ => {}
        }
    }

    /// The machine loses its volume, and is started with `--join`.
    pub fn replace_with_empty(&mut self, at: usize) {
        self.stop(at);
        self.mount_empty(at);
        self.set_line(at, Line::Join);
        self.start_in(at, Duration::from_secs(1));
    }
}

/// The invariants.
impl World {
    /// The node at `at` has read the handshake of the node at `other`.
    pub(super) fn note_met(&mut self, at: usize, other: usize, has_dialled: bool) {
        let (ours, now) = (self.cluster_of(at), self.now);
        let theirs = self.cluster_of(other).filter(|theirs| Some(*theirs) != ours);
        let Some(met) = self.nodes[at].life.as_mut().map(|life| &mut life.run.met) else { return };
        met.places.insert(other);
        match theirs {
            Some(theirs) if has_dialled => {
                let (since, last) = met.dialled.entry(theirs).or_insert((now, now));
                (*since, *last) = (if now > *last + PAUSE_MAX { now } else { *since }, now);
            }
            theirs => met.callers.extend(theirs),
        }
    }

    /// The other machines on the command line of a running node.
    fn listed_by(&self, at: usize) -> Vec<usize> {
        let lines = self.nodes[at].life.iter().map(|life| &life.line);
        let listed = lines.flat_map(|(peers, join)| peers.values().chain(join)).copied().map(place);
        listed.filter(|other| self.nodes[*other].id() != self.nodes[at].id()).collect()
    }

    /// Whether the node is the only voter of a restored cluster.
    fn is_restored_alone(&self, at: usize) -> bool {
        let node = &self.nodes[at];
        node.life.as_ref().map(|life| life.replica.raft().configuration()).is_some_and(|configuration| {
            let mut voters = configuration.voters().chain(configuration.outgoing());
            configuration.era > 0 && voters.all(|voter| voter == node.incarnation())
        })
    }

    fn are_siblings(&self, one: ClusterUuid, other: ClusterUuid) -> bool {
        let parent = |id| self.ledger.clusters.get(&id).filter(|it| it.is_restored).map(|it| it.parent);
        one != other && parent(one).is_some() && parent(one) == parent(other)
    }

    /// Whether the node is a restored sole voter that has dialled a sibling, and was dialled by it.
    pub(super) fn has_met_sibling(&self, at: usize) -> bool {
        let (Some(life), Some(id)) = (&self.nodes[at].life, self.cluster_of(at)) else { return false };
        let Met { dialled, callers, .. } = &life.run.met;
        self.is_restored_alone(at)
            && dialled.keys().any(|other| callers.contains(other) && self.are_siblings(id, *other))
    }

    /// Whether the node is a restored sole voter that finds another restored cluster at one of its addresses. It may wait for ever.
    pub(super) fn lists_restored_cluster(&self, at: usize) -> bool {
        let is_restored = |other: usize| {
            let configuration = self.nodes[other].configuration.as_ref();
            self.cluster_of(other) != self.cluster_of(at) && configuration.is_some_and(|it| it.era > 0)
        };
        self.is_restored_alone(at) && self.listed_by(at).into_iter().any(is_restored)
    }

    /// A node of this cluster acknowledges a write.
    pub(super) fn check_siblings(&self, at: usize, id: ClusterUuid) {
        let now = self.now;
        let node = &self.nodes[at];
        let Some(life) = node.life.as_ref().filter(|_| self.is_restored_alone(at)) else { return };
        let silent = self.listed_by(at).into_iter().find(|other| !life.run.met.places.contains(other));
        let has_waited =
            node.clock(now) - node.ahead + 2 * crate::process::TICK >= self.setup.timing.election_max * 2;
        assert!(
            silent.is_none() || has_waited,
            "node {} was restored, and acknowledges a write before machine {silent:?} has answered",
            node.id()
        );
        let has_dialled = |met: &Met, id| {
            met.dialled
                .get(&id)
                .is_some_and(|(since, last)| now > *since + SETTLED_WITHIN && now < *last + PAUSE_MAX)
        };
        for other in (0..self.nodes.len()).filter(|other| self.leads(*other) && self.answers(*other)) {
            let other = &self.nodes[other];
            let sibling = other.volume.cluster.filter(|other| self.are_siblings(id, *other));
            let Some((sibling, theirs)) = sibling.zip(other.life.as_ref()) else { continue };
            let serves = theirs.replica.membership().not_serving(theirs.replica.raft()).is_none();
            assert!(
                !(serves && has_dialled(&life.run.met, sibling) && has_dialled(&theirs.run.met, id)),
                "two restored siblings both serve: nodes {} and {}",
                node.id(),
                other.id()
            );
        }
    }

    /// The node at `at` is about to be connected to the one at `other`.
    pub(super) fn check_trial(&self, at: usize, other: usize) {
        let is_unasked = self.nodes[other].volume.is_trial
            && self.is_restored_alone(other)
            && !self.listed_by(at).contains(&other);
        assert!(
            !is_unasked || self.nodes[at].volume.has_begun,
            "node {} is empty, and takes a trial that it does not list for node {}",
            self.nodes[at].id(),
            self.nodes[other].id()
        );
    }

    /// A node has started. If its restored copy is gone, it has set that aside.
    pub fn note_set_aside(&mut self, at: usize) {
        let node = &self.nodes[at];
        let is_empty = node.life.as_ref().is_some_and(|life| !life.replica.raft().has_begun());
        if !(node.volume.is_restored && is_empty) {
            return;
        }
        let Volume { cluster, parent, mounted, has_given_way, disk, .. } = node.volume;
        let has_writes = cluster.is_some_and(|id| !self.ledger.clusters[&id].acknowledged.is_empty());
        let has_copy = disk.is_some_and(|disk| self.ledger.forked.contains(&disk));
        assert!(
            has_given_way,
            "node {} sets its copy aside, and has met no sibling that lists it",
            node.id()
        );
        assert!(!has_writes || has_copy, "node {} sets acknowledged writes aside", node.id());
        let node = &mut self.nodes[at];
        node.volume = Volume {
            has_heard: true,
            quarantined: cluster,
            gave_up: Some(parent),
            mounted,
            ..Volume::default()
        };
        (node.shadow, node.configuration, node.mishaps.since_life) = (Shadow::default(), None, node.lives);
        self.trace.sometimes("a restored copy was set aside for a sibling");
    }
}
