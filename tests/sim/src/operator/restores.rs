//! Restores that deviate from the manual: one on every machine, as etcd requires, and a *trial*: a test restore on a new machine
//! that keeps a member's flags. Clusters that were restored from one parent are *siblings*.
//!
//! - A restored sole voter acknowledges its first write only after all its addresses have answered. After a later restart it
//!   waits for them until its startup wait is over.
//! - If every machine is restored and lists all others, only one cluster ever serves, whatever the partitions and restarts.
//! - Two siblings that have dialled each other do not both keep serving, unless both have gained members.
//! - A restored copy is quarantined only if it has acknowledged no write, and only for a sibling that lists it.
//! - A restart does not make a restored copy without writes rank as one with writes.
//! - No empty node joins a trial whose address it does not list.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use raftmap::NodeConfig;
use raftmap::cluster::ClusterUuid;
use raftmap::restore::{AcceptLostWrites, read_sources_on};
use raftmap::server::io::snapshot::save;
use raftmap::settings::MAX_RAFT_STATE_MIN;
use raftmap::storage::fs::Fs;
use raftmap::storage::model::ModelFs;
use raftmap::storage::snapshot::file_name;

use super::mistakes::PeerFlagChoice;
use super::{Mistake, Volume};
use crate::damage::copy_disk;
use crate::node::CLUSTER;
use crate::rng::SimRng;
use crate::setup::{Setup, node_address, node_index_of};
use crate::shadow::ShadowLog;
use crate::tables::{files_and_tables, table_names};
use crate::world::World;

/// Siblings that have dialled each other have decided within this time which one continues.
const SIBLING_RESOLUTION_TIMEOUT: Duration = Duration::from_secs(4);
/// The longest time between two dials of an address that answers.
const REDIAL_INTERVAL_MAX: Duration = Duration::from_millis(1_500);
/// The directory that holds the source of a restore.
const SOURCE_DIR: &str = "/left";

/// A backup or a data directory, as the only files of a disk.
#[derive(Clone)]
pub struct RestoreSource(ModelFs, PathBuf);

/// A restore on every machine, each of which lists all the others.
#[derive(Debug)]
pub(super) struct JointRestore {
    machines: Vec<usize>,
    /// The cluster that has answered a client since.
    serving: Option<ClusterUuid>,
}

/// The handshakes that one process has seen.
#[derive(Debug, Default)]
pub(super) struct HandshakeHistory {
    /// The machines whose handshakes the process has read.
    machines: BTreeSet<usize>,
    /// The other clusters that the process has dialled, with the first and last time of the current series of dials.
    dialled: BTreeMap<ClusterUuid, (Duration, Duration)>,
    /// The process has dialled a node with a log of another origin, whose cluster id is not committed yet.
    has_dialled_unnamed_cluster: bool,
    /// The other clusters that have dialled the process.
    callers: BTreeSet<ClusterUuid>,
}

impl HandshakeHistory {
    pub(super) fn has_dialled_another_cluster(&self) -> bool {
        !self.dialled.is_empty() || self.has_dialled_unnamed_cluster
    }
}

impl Setup {
    /// A world whose operator restores on every machine, or runs trials, or both, and makes up to two other kinds of mistake.
    pub fn with_restores(seed: u64) -> Self {
        let (mut setup, mut rng) = (Self::with_operator(seed), SimRng::new(seed, "restores"));
        let mistakes = &mut setup.operator.as_mut().expect("this world has one").mistakes;
        mistakes.truncate(rng.below(3) as usize);
        let (everywhere, trial) = (Mistake::RestoreEverywhere, Mistake::TrialRestore);
        mistakes.extend(rng.pick(&[[everywhere, everywhere], [trial, trial], [everywhere, trial]]));
        setup
    }
}

/// The operator's actions.
impl World {
    /// A backup of the map of a running node.
    pub fn backup_of(&mut self, node_index: usize) -> Option<RestoreSource> {
        let (disk, dir) = (ModelFs::new(self.rngs.disk.draw()), Path::new(SOURCE_DIR));
        let replica = &self.nodes[node_index].process.as_ref()?.replica;
        let applied = replica.map().applied_index();
        let configuration = replica.raft().configuration_at(applied).filter(|_| applied.0 > 1)?;
        disk.create_dir_all(dir).expect("the disk is well");
        let write = || {
            save::write_snapshot(&disk, dir, CLUSTER, &replica.map().snapshot_image(), configuration, None)
        };
        let node = &self.nodes[node_index];
        let backup = node.without_disk_faults(write);
        assert!(backup.is_ok() || self.damaged_tables.affects(node), "{backup:?}");
        Some(RestoreSource(disk, dir.join(file_name(backup.ok()?.position))))
    }

    /// A copy of a machine's data directory.
    pub fn copy_directory_of(&mut self, node_index: usize) -> RestoreSource {
        let disk = ModelFs::new(self.rngs.disk.draw());
        for (path, bytes) in files_and_tables(&self.nodes[node_index].disk.fork_after_process_kill()) {
            if path.parent() == Some(self.nodes[node_index].dir()) {
                disk.put(&Path::new(SOURCE_DIR).join(path.file_name().expect("a file")), bytes);
            }
        }
        RestoreSource(disk, SOURCE_DIR.into())
    }

    /// Stops the machine, unmounts its volume, and mounts one restored from `source`. If the source is refused, the volume is
    /// empty.
    pub fn restore_machine(&mut self, node_index: usize, RestoreSource(source, path): &RestoreSource) {
        self.stop_machine(node_index);
        self.unmount_and_keep_volume(node_index);
        let disk = copy_disk(source, self.rngs.disk.draw());
        let Ok(found) = read_sources_on(disk.clone(), std::slice::from_ref(path)) else {
            return;
        };
        let (node, parent) = (&self.nodes[node_index], found.cluster_id());
        let config =
            NodeConfig { max_raft_state: Some(MAX_RAFT_STATE_MIN), peers: [].into(), ..node.config.clone() };
        found.restore(&node.with_advertise_flag(config.into()), AcceptLostWrites).expect("the disk is well");
        if !table_names(source).is_empty() {
            self.trace.sometimes("a directory with tables was restored");
        }
        let restored = ModelFs::new(self.rngs.disk.draw());
        for path in disk.files().into_iter().filter(|path| path.starts_with(node.dir())) {
            restored.put(&path, disk.peek(&path).unwrap_or_default());
        }
        self.mount_volume(
            node_index,
            restored,
            Volume { parent, is_restored: true, has_log: true, ..Volume::default() },
        );
    }

    /// Restores every machine: from one backup, from a backup of its own, or from its directory. Most machines keep their flags.
    pub(super) fn restore_everywhere(&mut self, one: usize) {
        let (homes, kind) = (self.member_machines(), self.rngs.fault.below(4));
        let Some(backup) = self.backup_of(one) else { return };
        for at in homes.iter().copied() {
            let own = match kind {
                0 => self.backup_of(at),
                1 => Some(self.copy_directory_of(at)),
                _ => None,
            };
            self.restore_machine(at, own.as_ref().unwrap_or(&backup));
            if self.rngs.fault.below(8) == 0 {
                let line = self.rngs.fault.pick(&[
                    PeerFlagChoice::Peers,
                    PeerFlagChoice::Join,
                    PeerFlagChoice::Alone,
                ]);
                self.set_peer_flags(at, line);
            }
        }
        self.trace.sometimes("every machine was restored");
        self.expect_one_restored_cluster();
        let skew = self.operator().start_skew;
        homes.into_iter().for_each(|at| self.schedule_start_within(at, skew));
    }

    /// Demands from now on that the members' machines serve as one cluster at most, if all were just restored and list each
    /// other.
    pub fn expect_one_restored_cluster(&mut self) {
        let machines = self.member_machines();
        let is_restored_with_full_list = |at: &usize| {
            let node = &self.nodes[*at];
            let listed =
                Vec::from_iter(node.config.peers.values().chain(&node.join).copied().map(node_index_of));
            node.volume.is_restored && machines.iter().all(|other| other == at || listed.contains(other))
        };
        if machines.iter().all(is_restored_with_full_list) {
            self.ledger.joint_restore = Some(JointRestore { machines, serving: None });
        }
    }

    /// Removes these addresses from the node's command line. From then on, a second restored cluster is the operator's doing.
    pub fn drop_addresses(&mut self, node_index: usize, dropped: &[SocketAddr]) {
        let node = &mut self.nodes[node_index];
        node.config.peers.retain(|_, address| !dropped.contains(address));
        node.join.retain(|address| !dropped.contains(address));
        self.ledger.joint_restore = None;
    }

    /// Starts a trial on a new machine, with the id and peers of the machine at `like`, and perhaps advertising its address.
    pub fn start_trial_restore(
        &mut self,
        like: usize,
        source: &RestoreSource,
        keeps_address: bool,
    ) -> Option<usize> {
        let at = self.create_machine_like(like)?;
        self.nodes[at].join = self.nodes[like].join.clone();
        self.nodes[at].advertise = keeps_address.then(|| node_address(like));
        self.restore_machine(at, source);
        if !self.nodes[at].volume.is_restored {
            self.nodes[at].is_retired = true;
            return None;
        }
        self.nodes[at].volume.is_trial = true;
        self.trace.sometimes("a trial restore started with a member's flags");
        self.start_node(at);
        Some(at)
    }

    /// Starts a trial. Meanwhile a member may be replaced, or the leader may restart.
    pub(super) fn inject_trial_restore(&mut self, one: usize) {
        let (homes, keeps_address) = (self.member_machines(), self.rngs.fault.below(4) > 0);
        let Some(backup) = self.backup_of(one) else { return };
        self.start_trial_restore(one, &backup, keeps_address);
        let (other, leader) =
            (self.rngs.fault.pick(&homes), homes.iter().copied().find(|at| self.is_leader(*at)));
        match (self.rngs.fault.below(3), leader) {
            (0, _) => self.replace_with_empty(other),
            (1, Some(leader)) => {
                self.stop_machine(leader);
                self.schedule_start_within(leader, Duration::from_secs(8));
            }
            _ => {}
        }
    }

    /// Replaces the machine's volume by an empty one, and restarts it with `--join`.
    pub fn replace_with_empty(&mut self, node_index: usize) {
        self.stop_machine(node_index);
        self.mount_empty(node_index);
        self.set_peer_flags(node_index, PeerFlagChoice::Join);
        self.schedule_start_within(node_index, Duration::from_secs(1));
    }
}

/// The invariants.
impl World {
    /// Records that the node at `node_index` has read the handshake of the node at `other`.
    pub(super) fn record_handshake(&mut self, node_index: usize, other: usize, has_dialled: bool) {
        let (ours, now) = (self.cluster_of(node_index), self.now);
        let theirs = self.cluster_of(other).filter(|theirs| Some(*theirs) != ours);
        let origin_of = |at: usize| {
            let raft = self.nodes[at].process.as_ref()?.replica.raft();
            raft.is_bootstrapped().then(|| raft.configuration().origin)
        };
        let is_unnamed_cluster = self.cluster_of(other).is_none()
            && origin_of(other).is_some_and(|origin| Some(origin) != origin_of(node_index));
        let is_sibling = ours.zip(theirs).is_some_and(|(ours, theirs)| self.are_siblings(ours, theirs));
        let is_unlisted = has_dialled && !self.machines_listed_by(node_index).contains(&other);
        if is_sibling && is_unlisted && self.is_restored_sole_voter(node_index) {
            self.trace.sometimes("a restored sole voter dialled a sibling at a learner's address");
        }
        let Some(met) =
            self.nodes[node_index].process.as_mut().map(|process| &mut process.fencing.handshakes)
        else {
            return;
        };
        met.machines.insert(other);
        met.has_dialled_unnamed_cluster |= has_dialled && is_unnamed_cluster;
        match theirs {
            Some(theirs) if has_dialled => {
                let (since, last) = met.dialled.entry(theirs).or_insert((now, now));
                (*since, *last) = (if now > *last + REDIAL_INTERVAL_MAX { now } else { *since }, now);
            }
            theirs => met.callers.extend(theirs),
        }
    }

    /// A machine on the node's command line whose handshake its process has not read, if any.
    fn silent_listed_machine(&self, node_index: usize) -> Option<usize> {
        let met = &self.nodes[node_index].process.as_ref()?.fencing.handshakes.machines;
        self.machines_listed_by(node_index).into_iter().find(|other| !met.contains(other))
    }

    /// Checks that a node that answers a client belongs to the only cluster that has served since a joint restore.
    pub(super) fn check_one_restored_cluster_serves(&mut self, node_index: usize) {
        let Some(id) = self.cluster_of(node_index) else { return };
        let Some(restore) = &mut self.ledger.joint_restore else { return };
        if restore.machines.contains(&node_index) {
            let first = *restore.serving.get_or_insert(id);
            assert!(
                first == id,
                "every machine was restored with a full list, and both {first} and {id} serve"
            );
            self.trace.sometimes("a cluster served after a restore on every machine with full lists");
        }
    }

    /// The other machines on the command line of a running node.
    pub(super) fn machines_listed_by(&self, node_index: usize) -> Vec<usize> {
        let lines = self.nodes[node_index].process.iter().map(|process| &process.peers_and_join);
        let listed = lines.flat_map(|(peers, join)| peers.values().chain(join)).copied().map(node_index_of);
        listed.filter(|other| self.nodes[*other].id() != self.nodes[node_index].id()).collect()
    }

    /// Whether the node is the only voter of a restored cluster.
    fn is_restored_sole_voter(&self, node_index: usize) -> bool {
        let node = &self.nodes[node_index];
        node.process.as_ref().map(|process| process.replica.raft().configuration()).is_some_and(
            |configuration| {
                let mut voters = configuration.voters().chain(configuration.outgoing());
                configuration.era > 0 && voters.all(|voter| voter == node.incarnation())
            },
        )
    }

    fn are_siblings(&self, one: ClusterUuid, other: ClusterUuid) -> bool {
        let parent = |id| self.ledger.clusters.get(&id).filter(|it| it.is_restored).map(|it| it.parent);
        one != other && parent(one).is_some() && parent(one) == parent(other)
    }

    /// Whether the node is a restored sole voter that has dialled a sibling, and was dialled by it.
    pub(super) fn has_met_sibling(&self, node_index: usize) -> bool {
        let (Some(process), Some(id)) = (&self.nodes[node_index].process, self.cluster_of(node_index)) else {
            return false;
        };
        let HandshakeHistory { dialled, callers, .. } = &process.fencing.handshakes;
        self.is_restored_sole_voter(node_index)
            && dialled.keys().any(|other| callers.contains(other) && self.are_siblings(id, *other))
    }

    /// Whether the node is a restored sole voter with another cluster than its parent at a listed address. Such a node may wait for
    /// ever.
    pub(super) fn lists_restored_cluster(&self, node_index: usize) -> bool {
        let is_restored = |other: usize| {
            let configuration = self.nodes[other].configuration.as_ref();
            let parent =
                self.nodes[node_index].configuration.as_ref().and_then(|it| it.restored_from_cluster_id());
            let is_unrelated = self.cluster_of(other).is_some_and(|id| Some(id) != parent);
            self.cluster_of(other) != self.cluster_of(node_index)
                && (is_unrelated || configuration.is_some_and(|it| it.era > 0))
        };
        self.is_restored_sole_voter(node_index)
            && self.machines_listed_by(node_index).into_iter().any(is_restored)
    }

    /// Checks that a restored sole voter that acknowledges a write has waited for its listed addresses, and has no serving
    /// sibling.
    pub(super) fn check_restored_node_may_acknowledge(&self, node_index: usize, id: ClusterUuid) {
        let now = self.now;
        let node = &self.nodes[node_index];
        let Some(process) = node.process.as_ref().filter(|_| self.is_restored_sole_voter(node_index)) else {
            return;
        };
        let silent = self.silent_listed_machine(node_index);
        let may_have_writes = node.volume.has_heard_all_listed || !node.volume.is_restored;
        let has_waited = node.monotonic_time(now) - node.clock_offset + 2 * crate::replica_thread::TICK
            >= self.setup.timing.election_max * 2;
        assert!(
            silent.is_none() || has_waited && may_have_writes,
            "node {} was restored, and acknowledges a write before machine {silent:?} has answered",
            node.id()
        );
        let has_dialled = |met: &HandshakeHistory, id| {
            met.dialled.get(&id).is_some_and(|(since, last)| {
                now > *since + SIBLING_RESOLUTION_TIMEOUT && now < *last + REDIAL_INTERVAL_MAX
            })
        };
        for other in
            (0..self.nodes.len()).filter(|other| self.is_leader(*other) && self.is_responsive(*other))
        {
            let other = &self.nodes[other];
            let sibling = other.volume.cluster.filter(|other| self.are_siblings(id, *other));
            let Some((sibling, theirs)) = sibling.zip(other.process.as_ref()) else { continue };
            let serves = theirs.replica.membership().why_not_serving(theirs.replica.raft()).is_none();
            assert!(
                !(serves
                    && has_dialled(&process.fencing.handshakes, sibling)
                    && has_dialled(&theirs.fencing.handshakes, id)),
                "two restored siblings both serve: nodes {} and {}",
                node.id(),
                other.id()
            );
        }
    }

    /// Checks that an empty node does not connect to a trial at `other` whose address it does not list.
    pub(super) fn check_trial_is_not_joined(&self, node_index: usize, other: usize) {
        let is_unasked = self.nodes[other].volume.is_trial
            && self.is_restored_sole_voter(other)
            && !self.machines_listed_by(node_index).contains(&other);
        assert!(
            !is_unasked || self.nodes[node_index].volume.has_log,
            "node {} is empty, and takes a trial that it does not list for node {}",
            self.nodes[node_index].id(),
            self.nodes[other].id()
        );
    }

    /// Records whether a restored node has heard from all listed machines, and how far its log is without writes.
    pub(super) fn record_unwritten_log(&mut self, node_index: usize) {
        let volume = &self.nodes[node_index].volume;
        if volume.is_restored && !volume.has_heard_all_listed {
            self.nodes[node_index].volume.has_heard_all_listed =
                self.silent_listed_machine(node_index).is_none();
        }

        let node = &mut self.nodes[node_index];
        let Some(replica) = node.process.as_ref().map(|process| &process.replica) else { return };
        let lineage = replica.membership().admission().restore_lineage();
        if lineage.is_some_and(|lineage| lineage.no_writes_through.is_some()) {
            node.volume.unwritten_through = Some(replica.map().applied_index());
        }
    }

    /// Checks that a node that starts with a log in which it had found no write still knows that.
    pub fn check_unwritten_log_is_known(&self, node_index: usize) {
        let node = &self.nodes[node_index];
        let Some(replica) = node.process.as_ref().map(|process| &process.replica) else { return };
        let Some(lineage) = replica.membership().admission().restore_lineage() else { return };
        let is_unwritten = node.volume.unwritten_through >= Some(replica.raft().last_index())
            && lineage.has_restored_configuration(replica.raft().configuration());
        assert!(
            !is_unwritten || lineage.no_writes_through.is_some(),
            "node {} was restored and has no write, but ranks as written after its restart",
            node.id()
        );
    }

    /// Checks a node that starts with an empty log in place of its restored copy: it must have been right to quarantine the copy.
    pub fn check_quarantined_restore(&mut self, node_index: usize) {
        let node = &self.nodes[node_index];
        let is_empty = node.process.as_ref().is_some_and(|process| !process.replica.raft().is_bootstrapped());
        if !(node.volume.is_restored && is_empty) {
            return;
        }
        let Volume {
            cluster, parent, mounted_at: mounted, has_yielded_to_sibling: has_given_way, disk, ..
        } = node.volume;
        let has_writes = cluster.is_some_and(|id| !self.ledger.clusters[&id].acknowledged.is_empty());
        let has_copy = disk.is_some_and(|disk| self.ledger.copied_disks.contains(&disk));
        assert!(
            has_given_way,
            "node {} sets its copy aside, and has met no sibling that lists it",
            node.id()
        );
        assert!(!has_writes || has_copy, "node {} sets acknowledged writes aside", node.id());
        let node = &mut self.nodes[node_index];
        node.volume = Volume {
            knows_of_existing_log: true,
            quarantined: cluster,
            yielded_copy_parent: Some(parent),
            mounted_at: mounted,
            ..Volume::default()
        };
        (node.shadow, node.configuration, node.directory_faults.first_valid_process) =
            (ShadowLog::default(), None, node.process_number);
        self.trace.sometimes("a restored copy was quarantined for a sibling");
    }
}
