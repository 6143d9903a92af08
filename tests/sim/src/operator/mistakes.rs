//! The operator's mistakes with machines and volumes. A machine has a fixed index and address. A volume may be mounted on any
//! machine with its node id.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use raftmap::raft::membership::request::JoinerWantedRole;
use raftmap::replica::machine::ReplicaInput;
use raftmap::storage::model::ModelFs;
use raftmap::storage::types::NodeId;

use super::rollbacks::CopySign;
use super::{BootstrapLayout, Operator, OperatorStep, Volume};
use crate::atlas::{RecoveryOutcome, recovery_outcome};
use crate::damage::{copy_disk, damage_random_file};
use crate::net::LinkEnd;
use crate::setup::node_address;
use crate::shadow::ShadowLog;
use crate::world::{Event, World};

/// The maximum of machines in a world, including retired ones.
const MACHINES_EVER_MAX: usize = 24;

/// One kind of mistake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mistake {
    /// Some volumes are lost.
    WipeVolumes,
    /// Some volumes are not mounted, and come back later.
    UnmountVolumes,
    /// A volume is put back from a snapshot.
    RollBack,
    /// A volume is rolled back after an outage. The members that missed the latest writes start with it, and the others start
    /// late.
    RollBackAfterOutage,
    /// All machines are stopped. A majority of the volumes is rolled back and started, and the others start late. Every operator who
    /// rolls volumes back may do this.
    RollBackMajority,
    /// A copy of one volume, or of all, is started at other addresses.
    Clone,
    /// A copy of a volume is started while the original is paused or cut off from a voter.
    CloneWhileOriginalIsSilent,
    /// A previously unmounted volume is mounted, which may be another cluster's.
    Mount,
    /// Command lines change among `--peers`, `--join` and none.
    EditPeerFlags,
    /// One machine, or all, get new addresses.
    Move,
    /// `init` is run again, perhaps with another list.
    Init,
    /// `restore` is run on any mix of volumes.
    Restore,
    /// A node without peers, which may be standalone, is started under a member's id, at its address.
    StartWithoutPeers,
    /// A script replaces one disk after another, as fast as `tolerates` allows.
    ReplaceInTurn,
    /// A volume is damaged, so that its node needs a repair.
    Damage,
    /// All machines are stopped, emptied and started.
    WipeAll,
    /// One node runs alone, and then all get `--peers`.
    GrowByPeers,
    /// A member is restarted with a wrong `--advertise`. This mistake has its own worlds, and is not among [`Mistake::ALL`].
    Advertise,
    /// `restore` is run on every machine.
    RestoreEverywhere,
    /// A backup is restored on a new machine or on a stopped member's, and is started with that member's flags.
    TrialRestore,
}

impl Mistake {
    /// The mistakes that every operator may draw. [`Setup::with_restores`](crate::setup::Setup::with_restores) adds the others.
    pub const ALL: [Self; 16] = [
        Self::WipeVolumes,
        Self::UnmountVolumes,
        Self::RollBack,
        Self::RollBackAfterOutage,
        Self::Clone,
        Self::CloneWhileOriginalIsSilent,
        Self::Mount,
        Self::EditPeerFlags,
        Self::Move,
        Self::Init,
        Self::Restore,
        Self::StartWithoutPeers,
        Self::ReplaceInTurn,
        Self::Damage,
        Self::WipeAll,
        Self::GrowByPeers,
    ];
}

/// How a volume is copied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CopyKind {
    /// File by file, which the new files show.
    Files,
    /// Block by block, which leaves no trace.
    Blocks,
}

/// How a command line names the other members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PeerFlagChoice {
    Peers,
    Join,
    /// The node has an id, and lists nobody.
    Alone,
    /// The node has no flags at all, and so founds a cluster in a new directory.
    Standalone,
}

impl World {
    pub(super) fn operator(&self) -> &Operator {
        self.setup.operator.as_ref().expect("this world has one")
    }

    /// The machines that the operator considers the members: one for each node id.
    pub(super) fn member_machines(&self) -> Vec<usize> {
        self.ledger.liveness.member_machines.clone()
    }

    /// Sets the flags of the members and starts them, at the beginning or after all machines were wiped.
    pub fn deploy_cluster(&mut self) {
        let Operator { layout, start_skew: skew, late_from, .. } = *self.operator();
        if self.ledger.liveness.member_machines.is_empty() {
            self.ledger.liveness.member_machines = (0..self.setup.nodes).collect();
        }
        self.ledger.liveness.is_untouched = true;
        for (number, at) in self.member_machines().into_iter().enumerate() {
            let line = match layout {
                BootstrapLayout::Peers => PeerFlagChoice::Peers,
                BootstrapLayout::Grown if number == 0 => PeerFlagChoice::Alone,
                BootstrapLayout::Grown | BootstrapLayout::Join => PeerFlagChoice::Join,
            };
            self.set_peer_flags(at, line);
            let skew =
                if number >= late_from && self.fault_schedule.is_running() { skew } else { Duration::ZERO };
            self.schedule_start_within(at, skew);
        }
        self.draw_first_addresses();

        let mut listed = self.member_machines();
        if layout == BootstrapLayout::Grown {
            listed.truncate(1);
        }
        for _ in 0..self.rngs.follow_up.between(1, 2) {
            self.run_init(listed.clone(), None);
        }
    }

    pub fn inject_operator_mistake(&mut self) {
        let kinds = self.operator().mistakes.clone();
        let (mistake, homes) = (self.rngs.fault.pick(&kinds), self.member_machines());
        let (one, some) = (self.rngs.fault.pick(&homes), self.draw_member_machines());
        self.admin_requests.log.push(format!("{:.2?} {mistake:?} one {one} some {some:?}", self.now));
        self.trace.sometimes("the operator made a mistake");
        self.ledger.liveness.is_untouched &= mistake == Mistake::Init;
        match mistake {
            Mistake::WipeVolumes => self.restart_with_change(&some, |world, at| world.mount_empty(at)),
            Mistake::UnmountVolumes => self.restart_with_change(&some, Self::unmount_temporarily),
            Mistake::RollBack => self.roll_back_volume(one),
            Mistake::RollBackAfterOutage => self.begin_outage(one),
            Mistake::RollBackMajority => self.snapshot_majority(),
            Mistake::Clone if self.rngs.fault.below(2) == 0 => self.clone_to_new_machines(&homes),
            Mistake::Clone => self.clone_to_new_machines(&[one]),
            Mistake::CloneWhileOriginalIsSilent => self.clone_while_original_is_silent(one),
            Mistake::Mount => self.restart_with_change(&some, Self::mount_random_kept_volume),
            Mistake::EditPeerFlags => {
                let line = self.rngs.fault.pick(&[
                    PeerFlagChoice::Peers,
                    PeerFlagChoice::Join,
                    PeerFlagChoice::Join,
                    PeerFlagChoice::Alone,
                ]);
                self.restart_with_change(&some, |world, at| world.set_peer_flags(at, line));
            }
            Mistake::Move if self.rngs.fault.below(2) == 0 => self.move_to_new_machines(&homes),
            Mistake::Move => self.move_to_new_machines(&[one]),
            Mistake::Init => self.rerun_init(),
            Mistake::Restore => self.restore_from_random_volumes(one),
            Mistake::StartWithoutPeers => self.start_once_without_peers(one),
            Mistake::ReplaceInTurn => self.start_disk_replacement_script(),
            Mistake::Damage => self.restart_with_change(&[one], Self::damage_volume),
            Mistake::WipeAll => self.wipe_all(),
            Mistake::GrowByPeers => self.grow_by_peers(),
            Mistake::Advertise => self.edit_advertise(one),
            Mistake::RestoreEverywhere => self.restore_everywhere(one),
            Mistake::TrialRestore => self.inject_trial_restore(one),
        }
    }

    /// Takes snapshots of some volumes, for a later rollback or clone.
    pub fn maybe_snapshot_volumes(&mut self) {
        for at in self.member_machines() {
            let node = &mut self.nodes[at];
            if node.volume_snapshot.is_none() || self.rngs.fault.below(4) == 0 {
                node.volume_snapshot = Some((node.disk.fork_after_process_kill(), node.volume.clone()));
            }
        }
    }

    /// Draws one member machine, a majority, or all.
    fn draw_member_machines(&mut self) -> Vec<usize> {
        let homes = self.member_machines();
        let count = self.rngs.fault.pick(&[1, homes.len() / 2 + 1, homes.len() / 2 + 1, homes.len()]);
        self.rngs.fault.permutation(homes.len()).into_iter().take(count).map(|at| homes[at]).collect()
    }

    /// Stops these machines, applies `change` to each, and restarts them at random times. Half of the time, the other members
    /// restart with them.
    pub(super) fn restart_with_change(
        &mut self,
        changed: &[usize],
        mut change: impl FnMut(&mut Self, usize),
    ) {
        let mut stopped = if self.rngs.fault.below(2) == 0 { self.member_machines() } else { Vec::new() };
        stopped.extend(changed);
        stopped.iter().for_each(|at| self.stop_machine(*at));
        changed.iter().for_each(|at| change(self, *at));
        let (skew, at_once) = (self.operator().start_skew, self.rngs.fault.below(2) == 0);
        stopped.sort_unstable();
        stopped.dedup();
        for at in stopped {
            match at_once && !changed.contains(&at) {
                true => self.schedule_after(skew, Event::Start(at)),
                false => self.schedule_start_within(at, if at_once { Duration::ZERO } else { skew }),
            }
        }
    }

    /// Stops the machine gracefully, or by any kind of crash that the seed enables.
    pub(super) fn stop_machine(&mut self, node_index: usize) {
        if self.is_responsive(node_index) && self.rngs.fault.below(2) == 0 {
            self.step_replica_discarding_effects(node_index, ReplicaInput::Stop);
            self.disconnect_all_peers(node_index);
        }
        let crash = self.draw_crash();
        self.crash(node_index, crash);
        self.heal_disk(node_index);
    }

    /// Mounts a volume on a stopped machine.
    pub(super) fn mount_volume(&mut self, node_index: usize, disk: ModelFs, volume: Volume) {
        let node = &mut self.nodes[node_index];
        assert!(node.process.is_none(), "a volume is changed under a running node");
        self.ledger.joint_restore = None;
        self.ledger.copied_disks.extend(volume.disk.filter(|_| volume.is_copy));
        (node.disk, node.disk_id, node.shadow, node.configuration) =
            (disk, volume.disk, ShadowLog::default(), None);
        node.volume = Volume { mounted_at: self.now, ..volume };
        (node.directory_faults.first_valid_process, node.refuses_to_start) = (node.process_number + 1, false);
    }

    /// Gives a stopped machine an empty volume.
    pub fn mount_empty(&mut self, node_index: usize) {
        let disk = ModelFs::new(self.rngs.disk.draw());
        self.mount_volume(node_index, disk, Volume::default());
    }

    /// Unmounts the volume and keeps it, and gives the machine an empty one. Returns the index of the kept volume.
    pub(super) fn unmount_and_keep_volume(&mut self, node_index: usize) -> usize {
        let node = &self.nodes[node_index];
        self.ledger.unmounted.push(Some((
            node.id(),
            node.disk.fork_after_process_kill(),
            node.volume.clone(),
        )));
        self.mount_empty(node_index);
        self.ledger.unmounted.len() - 1
    }

    fn unmount_temporarily(&mut self, node_index: usize) {
        let shelved = self.unmount_and_keep_volume(node_index);
        self.schedule_remount(node_index, shelved);
    }

    /// Lets a kept volume come back to its machine after a while.
    pub(super) fn schedule_remount(&mut self, node_index: usize, shelved: usize) {
        let time = self.rngs.fault.duration_between(Duration::from_secs(1), Duration::from_secs(20));
        self.schedule_after(time, Event::Operator(OperatorStep::Remount { at: node_index, shelved }));
    }

    /// Restarts the machine on the volume that was kept under the index `shelved`.
    pub fn remount(&mut self, node_index: usize, shelved: usize) {
        if self.fault_schedule.has_ended() || self.nodes[node_index].is_retired {
            return;
        }
        let Some((_, disk, volume)) = self.ledger.unmounted[shelved].take() else { return };
        self.admin_requests.log.push(format!("{:.2?} remount {node_index}", self.now));
        self.ledger.liveness.is_untouched = false;
        self.stop_machine(node_index);
        self.unmount_and_keep_volume(node_index);
        self.mount_volume(node_index, disk, volume);
        self.schedule_start_within(node_index, Duration::from_millis(100));
    }

    fn mount_random_kept_volume(&mut self, node_index: usize) {
        let (id, own) = (self.nodes[node_index].id(), self.unmount_and_keep_volume(node_index));
        let fits = |shelved: &usize| {
            *shelved != own && self.ledger.unmounted[*shelved].as_ref().is_some_and(|(of, ..)| *of == id)
        };
        let fitting: Vec<usize> = (0..self.ledger.unmounted.len()).filter(fits).collect();
        if !fitting.is_empty() {
            let shelved = self.rngs.fault.pick(&fitting);
            let (_, disk, volume) = self.ledger.unmounted[shelved].take().expect("it is there");
            self.mount_volume(node_index, disk, volume);
        }
    }

    fn draw_copy_kind(&mut self) -> CopyKind {
        self.rngs.disk.pick(&[CopyKind::Files, CopyKind::Blocks])
    }

    /// Copies a node's volume: from its earlier snapshot if `older` is set and there is one, or else as it is now.
    fn copy_volume(&mut self, node_index: usize, older: bool, kind: CopyKind) -> (ModelFs, Volume) {
        let node = &self.nodes[node_index];
        let now = || (node.disk.fork_after_process_kill(), node.volume.clone());
        let (disk, volume) = node.volume_snapshot.clone().filter(|_| older).unwrap_or_else(now);
        let (disk, sign) = match kind {
            CopyKind::Files => (copy_disk(&disk, self.rngs.disk.draw()), CopySign::Fresh),
            CopyKind::Blocks => (disk.fork_after_process_kill(), CopySign::None),
        };
        (disk, Volume { is_copy: true, sign, ..volume })
    }

    fn roll_back_volume(&mut self, node_index: usize) {
        let kind = self.draw_copy_kind();
        self.restart_with_change(&[node_index], |world, at| world.mount_volume_snapshot(at, kind));
    }

    /// Puts the volume of a stopped machine back to its snapshot.
    pub fn mount_volume_snapshot(&mut self, node_index: usize, kind: CopyKind) {
        let (disk, volume) = self.copy_volume(node_index, true, kind);
        self.mount_volume(node_index, disk, volume);
    }

    /// Takes a snapshot of the node's volume.
    pub fn snapshot_volume(&mut self, node_index: usize) {
        let node = &mut self.nodes[node_index];
        node.volume_snapshot = Some((node.disk.fork_after_process_kill(), node.volume.clone()));
    }

    /// Takes snapshots of a majority, without the leader if possible, to which their volumes go back a little later.
    fn snapshot_majority(&mut self) {
        let mut reverted = self.member_machines();
        reverted.sort_by_key(|at| self.is_leader(*at));
        reverted.truncate(reverted.len() / 2 + 1);
        reverted.iter().for_each(|at| self.snapshot_volume(*at));
        let time = Duration::from_millis(self.rngs.fault.pick(&[50, 90, 500, 2_000]));
        self.schedule_after(time, Event::Operator(OperatorStep::EndOutage { reverted, behind: Vec::new() }));
    }

    /// Takes a snapshot of the node's volume, and stops as many other machines as the cluster tolerates, the leader first.
    fn begin_outage(&mut self, node_index: usize) {
        let mut behind = self.member_machines();
        let tolerated = (behind.len() - 1) / 2;
        behind.retain(|other| *other != node_index);
        behind.sort_by_key(|other| !self.is_leader(*other));
        behind.truncate(tolerated);
        self.snapshot_volume(node_index);
        behind.iter().for_each(|other| self.stop_machine(*other));
        let time = self.rngs.fault.duration_between(Duration::from_secs(1), Duration::from_secs(3));
        self.schedule_after(
            time,
            Event::Operator(OperatorStep::EndOutage { reverted: vec![node_index], behind }),
        );
    }

    pub(super) fn end_outage(&mut self, reverted: &[usize], behind: &[usize]) {
        let homes = self.member_machines();
        if self.fault_schedule.is_running() && reverted.iter().all(|at| homes.contains(at)) {
            self.ledger.liveness.is_untouched = false;
            homes.iter().for_each(|home| self.stop_machine(*home));
            let kind = self.draw_copy_kind();
            reverted.iter().for_each(|at| self.mount_volume_snapshot(*at, kind));
        }
        let late = Duration::from_secs(self.rngs.fault.pick(&[1, 5, 8]));
        for home in homes {
            let is_late = !reverted.contains(&home) && !behind.contains(&home);
            self.schedule_after(if is_late { late } else { Duration::from_millis(10) }, Event::Start(home));
        }
    }

    fn damage_volume(&mut self, node_index: usize) {
        let disk = self.nodes[node_index].disk.fork_after_process_kill();
        let node = &mut self.nodes[node_index];
        if node.volume.has_log
            && damage_random_file(&disk, &mut self.rngs.fault).is_some()
            && matches!(recovery_outcome(node, &disk), RecoveryOutcome::Refused(_))
        {
            (node.disk, node.volume.is_damaged) = (disk, true);
        }
    }

    /// Creates a stopped machine with the flags of the one at `like`. `None` if the world has too many machines.
    pub fn create_machine_like(&mut self, like: usize) -> Option<usize> {
        if self.nodes.len() >= MACHINES_EVER_MAX {
            return None;
        }
        let disk = ModelFs::new(self.rngs.disk.draw());
        let at = self.create_machine(self.nodes[like].id(), disk, JoinerWantedRole::Vote { replacing: None });
        (self.nodes[at].config.peers, self.nodes[at].join) =
            (self.nodes[like].config.peers.clone(), self.nodes[like].join.clone());
        self.rewrite_peer_addresses(at, &[(like, at)]);
        Some(at)
    }

    /// Replaces the address of the first machine of each pair by that of the second, in the node's `--peers` and `--join`.
    fn rewrite_peer_addresses(&mut self, node_index: usize, pairs: &[(usize, usize)]) {
        let node = &mut self.nodes[node_index];
        for listed in node.config.peers.values_mut().chain(&mut node.join) {
            let pair = pairs.iter().find(|(old, _)| node_address(*old) == *listed);
            *listed = pair.map_or(*listed, |(_, new)| node_address(*new));
        }
    }

    fn create_machines_like(&mut self, like: &[usize]) -> Vec<(usize, usize)> {
        let pairs: Vec<_> =
            like.iter().filter_map(|old| Some((*old, self.create_machine_like(*old)?))).collect();
        pairs.iter().for_each(|(_, new)| self.rewrite_peer_addresses(*new, &pairs));
        pairs
    }

    fn clone_to_new_machines(&mut self, originals: &[usize]) {
        let (older, skew) = (self.rngs.fault.below(2) == 0, self.operator().start_skew);
        let kind = self.draw_copy_kind();
        for (original, at) in self.create_machines_like(originals) {
            let (disk, volume) = self.copy_volume(original, older, kind);
            self.mount_volume(at, disk, volume);
            self.schedule_start_within(at, skew);
        }
    }

    fn clone_while_original_is_silent(&mut self, original: usize) {
        let time = self.rngs.fault.duration_between(Duration::from_secs(2), Duration::from_secs(8));
        let others: Vec<usize> =
            self.member_machines().into_iter().filter(|other| *other != original).collect();
        let number = self.nodes[original].process_number;
        if self.rngs.fault.below(2) == 0 && self.is_responsive(original) {
            self.nodes[original].process.iter_mut().for_each(|process| process.paused = Some(Vec::new()));
            self.schedule_after(time, Event::Resume(original, number));
        } else {
            let (one, other) = (LinkEnd::Node(original), LinkEnd::Node(self.rngs.fault.pick(&others)));
            self.links.set_cut_links([(one, other), (other, one)].into());
            self.schedule_after(time, Event::HealLinks);
        }
        self.clone_to_new_machines(&[original]);
    }

    fn move_to_new_machines(&mut self, moved: &[usize]) {
        // The machines stop one after another, so some lack the last writes.
        moved.iter().for_each(|at| self.stop_machine(*at));
        let (pairs, skew) = (self.create_machines_like(moved), self.operator().start_skew);
        let kind = self.draw_copy_kind();
        for (old, new) in pairs.iter().copied() {
            // The original is gone, so the moved directory is the only one.
            let (disk, volume) = self.copy_volume(old, false, kind);
            let volume = Volume { is_copy: self.nodes[old].volume.is_copy, ..volume };
            self.ledger.moved_disks.extend(volume.disk.filter(|_| kind == CopyKind::Files));
            self.mount_empty(old);
            self.mount_volume(new, disk, volume);
            self.nodes[old].is_retired = true;
            // The node's log has the other members' addresses, so it needs no flags.
            if moved.len() == 1 && self.rngs.fault.below(2) == 0 {
                self.set_peer_flags(new, PeerFlagChoice::Alone);
            }
            self.ledger
                .liveness
                .member_machines
                .iter_mut()
                .filter(|home| **home == old)
                .for_each(|home| *home = new);
        }
        self.member_machines().into_iter().for_each(|at| self.schedule_start_within(at, skew));
    }

    fn start_once_without_peers(&mut self, node_index: usize) {
        let line = (self.nodes[node_index].config.peers.clone(), self.nodes[node_index].join.clone());
        self.stop_machine(node_index);
        self.unmount_temporarily(node_index);
        let choice = self.rngs.fault.pick(&[
            PeerFlagChoice::Alone,
            PeerFlagChoice::Standalone,
            PeerFlagChoice::Standalone,
        ]);
        self.set_peer_flags(node_index, choice);
        self.start_node(node_index);
        // The changed flags apply to this one start only.
        self.nodes[node_index].is_standalone = false;
        (self.nodes[node_index].config.peers, self.nodes[node_index].join) = line;
    }

    pub(super) fn wipe_all(&mut self) {
        let homes = self.member_machines();
        for at in 0..self.nodes.len() {
            self.stop_machine(at);
            self.unmount_and_keep_volume(at);
            self.nodes[at].is_retired = !homes.contains(&at);
        }
        self.deploy_cluster();
    }

    fn grow_by_peers(&mut self) {
        let homes = self.member_machines();
        let is_alone = self.nodes[homes[0]]
            .configuration
            .as_ref()
            .is_some_and(|configuration| configuration.members.len() == 1);
        if is_alone {
            return self.restart_with_change(&homes[1..], |world, at| {
                world.nodes[at].is_retired = false;
                world.stop_machine(homes[0]);
                world.schedule_after(world.operator().start_skew, Event::Start(homes[0]));
                [homes[0], at].into_iter().for_each(|at| world.set_peer_flags(at, PeerFlagChoice::Peers));
            });
        }
        for at in homes.iter().copied() {
            self.stop_machine(at);
            self.unmount_and_keep_volume(at);
            self.nodes[at].is_retired = at != homes[0];
        }
        self.set_peer_flags(homes[0], PeerFlagChoice::Standalone);
        self.start_node(homes[0]);
    }

    pub(super) fn set_peer_flags(&mut self, node_index: usize, line: PeerFlagChoice) {
        let own = (self.nodes[node_index].id(), node_index);
        let members =
            self.member_machines().into_iter().map(|home| (self.nodes[home].id(), home)).chain([own]);
        let members: BTreeMap<u64, SocketAddr> =
            members.map(|(NodeId(id), node_index)| (id, node_address(node_index))).collect();
        let node = &mut self.nodes[node_index];
        (node.config.peers, node.join, node.refuses_to_start) = match line {
            PeerFlagChoice::Peers => (members, Vec::new(), false),
            PeerFlagChoice::Join => (BTreeMap::new(), members.into_values().collect(), false),
            PeerFlagChoice::Alone | PeerFlagChoice::Standalone => (BTreeMap::new(), Vec::new(), false),
        };
        node.is_standalone = line == PeerFlagChoice::Standalone;
        self.ledger.joint_restore = None;
    }
}
