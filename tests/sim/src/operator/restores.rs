//! Restores on every machine, as etcd requires, and *trials*: test restores that keep a member's flags, on a new machine or on
//! that member's own.
//!
//! - A restored node answers no client and is nobody's successor until `init` has asked it to found its cluster. Only a node that
//!   lists no other may skip that, and not at the address of one of several members in its backup.
//! - `init` founds no restored cluster while a member of a cluster answers at such an address, and discards no newer backup.
//! - If every machine is restored and lists all others, only one cluster ever serves, whatever the partitions, the restarts and
//!   the lists of `init`. In the end one does serve.
//! - A restored copy is quarantined only for `init`, and only if it has acknowledged no write.
//! - No empty node joins a trial whose address it does not list.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use raftmap::NodeConfig;
use raftmap::admin::InitError;
use raftmap::admin::init_plan::InitStep;
use raftmap::admin::init_restored::RestorePlan;
use raftmap::cluster::ClusterUuid;
use raftmap::restore::{AcceptLostWrites, read_sources_on};
use raftmap::server::io::snapshot::save;
use raftmap::settings::MAX_RAFT_STATE_MIN;
use raftmap::storage::fs::Fs;
use raftmap::storage::model::ModelFs;
use raftmap::storage::snapshot::file_name;
use raftmap::wire::client::RequestBody;
use raftmap::wire::cluster::RestoredCopyRequest;

use super::mistakes::PeerFlagChoice;
use super::{Mistake, OperatorCommand, OperatorInit, OperatorStep, Volume};
use crate::damage::copy_disk;
use crate::members::AdminRequester;
use crate::node::CLUSTER;
use crate::rng::SimRng;
use crate::setup::{Setup, node_address, node_index_of};
use crate::shadow::ShadowLog;
use crate::tables::{files_and_tables, table_names};
use crate::world::{Event, World};

/// How long a trial runs alone before it gets a member's flags.
const TRIAL_FOUNDING_DURATION: Duration = Duration::from_millis(300);
/// The directory that holds the source of a restore.
const SOURCE_DIR: &str = "/left";

/// A backup or a data directory, as the only files of a disk.
#[derive(Clone)]
pub struct RestoreSource(ModelFs, PathBuf, Option<BackupFacts>);

/// What the world knows of a backup.
#[derive(Clone, Debug)]
pub struct BackupFacts {
    /// The term and the index of its last entry.
    end: (u64, u64),
    /// The machine of each member that it lists, if it has the address.
    members: Vec<Option<usize>>,
}

/// A restore on every machine, each of which lists all the others.
#[derive(Debug)]
pub(super) struct JointRestore {
    machines: Vec<usize>,
    /// The cluster that has answered a client since.
    serving: Option<ClusterUuid>,
    /// Whether `init` must succeed: the sources are of one cluster, and no other machine is left.
    must_serve: bool,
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

        let position = backup.ok()?.position;
        let addresses = configuration.members_and_leaving_voters().map(|(_, member)| member.address.as_ref());
        let members = addresses.map(|address| address?.socket().map(node_index_of)).collect();
        let facts = BackupFacts { end: (position.term.0, position.index.0), members };
        Some(RestoreSource(disk, dir.join(file_name(position)), Some(facts)))
    }

    /// A copy of a machine's data directory.
    pub fn copy_directory_of(&mut self, node_index: usize) -> RestoreSource {
        let disk = ModelFs::new(self.rngs.disk.draw());
        for (path, bytes) in files_and_tables(&self.nodes[node_index].disk.fork_after_process_kill()) {
            if path.parent() == Some(self.nodes[node_index].dir()) {
                disk.put(&Path::new(SOURCE_DIR).join(path.file_name().expect("a file")), bytes);
            }
        }
        RestoreSource(disk, SOURCE_DIR.into(), None)
    }

    /// Stops the machine, unmounts its volume, and mounts one restored from `source`. If the source is refused, the volume is
    /// empty.
    pub fn restore_machine(
        &mut self,
        node_index: usize,
        RestoreSource(source, path, backup): &RestoreSource,
    ) {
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
            Volume { parent, backup: backup.clone(), is_restored: true, has_log: true, ..Volume::default() },
        );
    }

    /// Restores every machine: from one backup, from a backup of its own, or from its directory. Most machines keep their flags.
    /// Then runs `init`, and perhaps another one that lists too few and is killed.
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
        homes.iter().for_each(|at| self.schedule_start_within(*at, skew));

        if self.rngs.fault.below(2) == 0 {
            let mut fewer = homes.clone();
            fewer.remove(self.rngs.fault.index_below(homes.len()));
            self.run_init_for_a_while(fewer);
        }
        self.run_init(homes, None);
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
            let parent = self.nodes[machines[0]].volume.parent;
            let is_usable = |(at, node): (usize, &crate::node::SimNode)| match machines.contains(&at) {
                true => !node.is_retired && parent.is_some() && node.volume.parent == parent,
                false => node.is_retired,
            };
            let must_serve = self.nodes.iter().enumerate().all(is_usable);
            self.ledger.joint_restore = Some(JointRestore { machines, serving: None, must_serve });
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
    /// If it `is_founded`, it first runs without the peers, and gets the request of an `init` that reaches no member.
    pub fn start_trial_restore(
        &mut self,
        like: usize,
        source: &RestoreSource,
        keeps_address: bool,
        is_founded: bool,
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
        if is_founded {
            self.start_and_found_trial(at);
        } else {
            self.start_node(at);
        }
        Some(at)
    }

    /// Founds a cluster on the trial at `at` alone, and then restarts it with its flags.
    fn start_and_found_trial(&mut self, at: usize) {
        let line = (self.nodes[at].config.peers.clone(), self.nodes[at].join.clone());
        self.set_peer_flags(at, PeerFlagChoice::Alone);
        self.start_node(at);
        (self.nodes[at].config.peers, self.nodes[at].join) = line;

        if let Ok(InitStep::Restore(plan)) = self.next_init_step(&[at]) {
            let init = OperatorInit { machines: vec![at], inspected_at: self.now };
            self.send_restored_request(at, init, RestoredCopyRequest::Found(plan.init));
        }
        self.schedule_after(TRIAL_FOUNDING_DURATION, Event::Operator(OperatorStep::Restart(at)));
    }

    /// Stops a member, and starts a trial in its place, with or without its flags. Returns the member's volume, as
    /// [`remount`](Self::remount) takes it.
    pub fn start_trial_in_place_of(
        &mut self,
        member: usize,
        source: &RestoreSource,
        lists_others: bool,
    ) -> usize {
        let shelved = self.ledger.unmounted.len();
        self.restore_machine(member, source);

        // The changed flags apply to this one start only.
        let line = (self.nodes[member].config.peers.clone(), self.nodes[member].join.clone());
        if !lists_others {
            self.set_peer_flags(member, PeerFlagChoice::Alone);
        }
        self.trace.sometimes("a trial restore started at a stopped member's address");
        self.start_node(member);
        (self.nodes[member].config.peers, self.nodes[member].join) = line;
        shelved
    }

    /// Starts a trial, and may run `init` on it. Meanwhile a member may be replaced, or the leader may restart.
    pub(super) fn inject_trial_restore(&mut self, one: usize) {
        let (homes, keeps_address) = (self.member_machines(), self.rngs.fault.below(4) > 0);
        let Some(backup) = self.backup_of(one) else { return };
        let trial = if self.rngs.fault.below(3) == 0 {
            let lists_others = self.rngs.fault.below(2) == 0;
            let shelved = self.start_trial_in_place_of(one, &backup, lists_others);
            self.schedule_remount(one, shelved);
            Some(one)
        } else {
            let is_founded = self.rngs.fault.below(4) > 0;
            self.start_trial_restore(one, &backup, keeps_address, is_founded)
        };
        if let Some(trial) = trial
            && self.rngs.fault.below(2) == 0
        {
            self.run_init_for_a_while(vec![trial]);
        }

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

    /// Checks the addresses of `plan` as `init` does, and lets the plan's requests set out if they pass.
    pub(super) fn carry_out_restore_plan(
        &mut self,
        places: &[usize],
        plan: RestorePlan,
    ) -> Result<(), InitError> {
        let reported = self.reported_addresses(places);
        let found = self.nodes_found_at(plan.addresses_to_dial(&reported));
        let checked = plan.check_addresses(&reported, &found);
        if checked
            .inspect_err(|_| self.trace.sometimes("init refused to found a restored cluster"))?
            .is_some()
        {
            return Ok(());
        }

        let founder = places.iter().find(|at| self.nodes[**at].config.id == plan.founder);
        self.check_choice_of_founder(places, *founder.expect("it is listed"));
        for (member, request) in plan.requests {
            let at = node_index_of(member.address.socket().expect("no names are simulated"));
            let init = OperatorInit { machines: places.to_vec(), inspected_at: self.now };
            let late = self.draw_init_delay(Duration::from_secs(3));
            self.schedule_command(late, OperatorCommand::RestoredRequest(at, init, request));
        }
        Ok(())
    }

    /// Sends a request of `init` to a machine that held a restored copy.
    pub(super) fn send_restored_request(
        &mut self,
        at: usize,
        init: OperatorInit,
        request: RestoredCopyRequest,
    ) {
        let holds_copy = self.holds_restored_copy(at);
        let volume = &mut self.nodes[at].volume;
        let command = match request {
            RestoredCopyRequest::Found(_) => {
                volume.was_asked_to_init |= holds_copy;
                OperatorCommand::Requested(at, init)
            }
            RestoredCopyRequest::SetAside { .. } => {
                volume.was_asked_to_set_aside |= holds_copy;
                OperatorCommand::AskedToSetAside
            }
        };
        self.submit_admin_request(AdminRequester::Operator(command), at, RequestBody::InitRestored(request));
    }

    /// Returns the machines of a restore on every machine, if `init` must be able to found a cluster on them.
    pub(super) fn machines_of_sound_joint_restore(&self) -> Option<Vec<usize>> {
        let restore = self.ledger.joint_restore.as_ref().filter(|restore| restore.must_serve)?;
        let is_damaged = restore.machines.iter().any(|at| self.nodes[*at].volume.is_damaged);
        (!is_damaged).then(|| restore.machines.clone())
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
    /// Whether the node runs, and says that it waits for `init` with a restored copy.
    pub fn holds_restored_copy(&self, node_index: usize) -> bool {
        let process = self.nodes[node_index].process.as_ref();
        process.is_some_and(|process| process.replica.membership().holds_restored_copy())
    }

    /// Checks, after a start or a step, that a node on a restored volume has a reason if it does not wait for `init`.
    pub(super) fn check_restored_node_waits(&mut self, node_index: usize) {
        let volume = &self.nodes[node_index].volume;
        if !volume.is_restored || volume.was_asked_to_init || volume.has_started_alone {
            return;
        }
        if self.holds_restored_copy(node_index) {
            return;
        }

        let takes_members_place = volume
            .backup
            .as_ref()
            .is_some_and(|backup| backup.members.len() > 1 && backup.members.contains(&Some(node_index)));
        assert!(
            self.machines_listed_by(node_index).is_empty() && !takes_members_place,
            "node {} was restored, and goes on without init",
            self.nodes[node_index].id()
        );
        self.nodes[node_index].volume.has_started_alone = true;
    }

    /// Checks the decision of an `init` that lists `places` to found the cluster on the copy at `founder`.
    fn check_choice_of_founder(&self, places: &[usize], founder: usize) {
        let Some(chosen) = &self.nodes[founder].volume.backup else { return };
        for at in chosen.members.iter().flatten() {
            let is_member = self.nodes[*at].volume.has_log && !self.holds_restored_copy(*at);
            assert!(
                !(is_member && self.is_responsive(*at)),
                "init founds a restored cluster, while machine {at} of its backup runs a member"
            );
        }
        for at in places {
            let end = self.nodes[*at].volume.backup.as_ref().map(|backup| backup.end);
            assert!(end <= Some(chosen.end), "init prefers an older backup to that of machine {at}");
        }
    }

    /// Checks that a node that answers a client does not wait for `init`, and belongs to the only cluster that has served
    /// since a joint restore.
    pub(super) fn check_one_restored_cluster_serves(&mut self, node_index: usize) {
        assert!(!self.holds_restored_copy(node_index), "a restored node answers a client before init");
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

    /// Checks that an empty node does not connect to a trial at `other` whose address it does not list. A trial that waits
    /// for `init` counts as an empty node.
    pub(super) fn check_trial_is_not_joined(&self, node_index: usize, other: usize) {
        let is_unasked = self.nodes[other].volume.is_trial
            && self.is_restored_sole_voter(other)
            && !self.holds_restored_copy(other)
            && !self.machines_listed_by(node_index).contains(&other);
        assert!(
            !is_unasked || self.nodes[node_index].volume.has_log,
            "node {} is empty, and takes a trial that it does not list for node {}",
            self.nodes[node_index].id(),
            self.nodes[other].id()
        );
    }

    /// Checks a node that starts with an empty log in place of its restored copy: it must have been right to quarantine the copy.
    pub fn check_quarantined_restore(&mut self, node_index: usize) {
        let node = &self.nodes[node_index];
        let is_empty = node.process.as_ref().is_some_and(|process| !process.replica.raft().is_bootstrapped());
        if !(node.volume.is_restored && is_empty) {
            return;
        }
        let Volume { cluster, parent, mounted_at: mounted, was_asked_to_set_aside, disk, .. } = node.volume;
        let has_writes = cluster.is_some_and(|id| !self.ledger.clusters[&id].acknowledged.is_empty());
        let has_copy = disk.is_some_and(|disk| self.ledger.copied_disks.contains(&disk));
        assert!(was_asked_to_set_aside, "node {} sets its copy aside without init", node.id());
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
        self.trace.sometimes("a restored copy was set aside for init");
    }
}
