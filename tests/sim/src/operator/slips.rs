//! The operator's mistakes with machines and volumes. A machine has a fixed index and address. A volume may be mounted on any
//! machine with its node id.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use raftmap::node::replica::Input;
use raftmap::raft::membership::request::WantedRole;
use raftmap::storage::model::ModelFs;
use raftmap::storage::types::NodeId;

use super::{Layout, Operator, Step, Volume};
use crate::atlas::{Verdict, verdict};
use crate::damage::{copied, spoil};
use crate::net::End;
use crate::setup::address;
use crate::shadow::Shadow;
use crate::world::{Event, World};

/// Machines that a world has at most, those that are gone among them.
const PLACES_MAX: usize = 24;

/// One kind of mistake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Slip {
    /// Some volumes are lost.
    Empty,
    /// Some volumes are not mounted, and come back later.
    Hide,
    /// A volume is put back from a snapshot.
    RollBack,
    /// The same after an outage: the members that missed the latest writes start with it, and those that have them are late.
    RollBackAfterOutage,
    /// A copy of one volume, or of all, is started at other addresses.
    Clone,
    /// The same, while the original is frozen or cut off from a voter.
    CloneBesideSilence,
    /// A volume from the shelf is mounted, which may be another cluster's.
    Mount,
    /// Command lines change among `--peers`, `--join` and none.
    EditLines,
    /// One machine, or all, get new addresses.
    Move,
    /// `init` is run again, perhaps with another list.
    Init,
    /// `restore` is run on any mix of volumes.
    Restore,
    /// A node without peers is started under a member's id, at its address.
    Stray,
    /// A script replaces one disk after another, as fast as `tolerates` allows.
    ReplaceInTurn,
    /// A volume is damaged, so that its node has itself repaired.
    Damage,
    /// All machines are stopped, emptied and started.
    WipeAll,
    /// One node runs alone, and then all get `--peers`.
    GrowByPeers,
    /// A member is restarted with a wrong `--advertise`. It has worlds of its own, and is not among [`Slip::ALL`].
    Advertise,
    /// `restore` is run on every machine.
    RestoreEverywhere,
    /// A backup is restored on a new machine, which is started with a member's flags.
    Trial,
}

impl Slip {
    /// The mistakes that every operator may draw. [`Setup::with_restores`](crate::setup::Setup::with_restores) adds the others.
    pub const ALL: [Self; 16] = [
        Self::Empty,
        Self::Hide,
        Self::RollBack,
        Self::RollBackAfterOutage,
        Self::Clone,
        Self::CloneBesideSilence,
        Self::Mount,
        Self::EditLines,
        Self::Move,
        Self::Init,
        Self::Restore,
        Self::Stray,
        Self::ReplaceInTurn,
        Self::Damage,
        Self::WipeAll,
        Self::GrowByPeers,
    ];
}

/// How a command line names the other members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Line {
    Peers,
    Join,
    Alone,
}

impl World {
    pub(super) fn operator(&self) -> &Operator {
        self.setup.operator.as_ref().expect("this world has one")
    }

    /// The machines that the operator takes for the members: one for each node id.
    pub(super) fn homes(&self) -> Vec<usize> {
        self.ledger.ending.homes.clone()
    }

    /// The first start of the cluster, or the one after all were emptied.
    pub fn deploy(&mut self) {
        let Operator { layout, skew, late_from, .. } = *self.operator();
        if self.ledger.ending.homes.is_empty() {
            self.ledger.ending.homes = (0..self.setup.nodes).collect();
        }
        self.ledger.had_log.clear();
        self.ledger.ending.is_untouched = true;
        for (number, at) in self.homes().into_iter().enumerate() {
            let line = match layout {
                Layout::Peers => Line::Peers,
                Layout::Grown if number == 0 => Line::Alone,
                Layout::Grown | Layout::Init => Line::Join,
            };
            self.set_line(at, line);
            let skew = if number >= late_from && self.calm.is_none() { skew } else { Duration::ZERO };
            self.start_in(at, skew);
        }
        self.draw_first_addresses();
        if layout == Layout::Init {
            (0..self.aftermath.between(1, 2)).for_each(|_| self.run_init(self.homes(), None));
        }
    }

    pub fn slip(&mut self) {
        let kinds = self.operator().slips.clone();
        let (slip, homes) = (self.nemesis.pick(&kinds), self.homes());
        let (one, some) = (self.nemesis.pick(&homes), self.some_homes());
        self.admin_requests.story.push(format!("{:.2?} {slip:?} one {one} some {some:?}", self.now));
        self.trace.sometimes("the operator made a mistake");
        self.ledger.ending.is_untouched &= slip == Slip::Init;
        match slip {
            Slip::Empty => self.restart(&some, |world, at| world.mount_empty(at)),
            Slip::Hide => self.restart(&some, Self::hide),
            Slip::RollBack => self.roll_back(one),
            Slip::RollBackAfterOutage => self.begin_outage(one),
            Slip::Clone if self.nemesis.below(2) == 0 => self.clone_to_new_machines(&homes),
            Slip::Clone => self.clone_to_new_machines(&[one]),
            Slip::CloneBesideSilence => self.clone_beside_silence(one),
            Slip::Mount => self.restart(&some, Self::mount_from_shelf),
            Slip::EditLines => {
                let line = self.nemesis.pick(&[Line::Peers, Line::Join, Line::Join, Line::Alone]);
                self.restart(&some, |world, at| world.set_line(at, line));
            }
            Slip::Move if self.nemesis.below(2) == 0 => self.move_to_new_machines(&homes),
            Slip::Move => self.move_to_new_machines(&[one]),
            Slip::Init => self.init_again(),
            Slip::Restore => self.restore_from_any(one),
            Slip::Stray => self.stray(one),
            Slip::ReplaceInTurn => self.replace_in_turn(),
            Slip::Damage => self.restart(&[one], Self::damage),
            Slip::WipeAll => self.wipe_all(),
            Slip::GrowByPeers => self.grow_by_peers(),
            Slip::Advertise => self.edit_advertise(one),
            Slip::RestoreEverywhere => self.restore_everywhere(one),
            Slip::Trial => self.try_backup(one),
        }
    }

    /// Takes snapshots of some volumes, for a later rollback or clone.
    pub fn keep_snapshots(&mut self) {
        for at in self.homes() {
            let node = &mut self.nodes[at];
            if node.snapshot.is_none() || self.nemesis.below(4) == 0 {
                node.snapshot = Some((node.disk.kill(), node.volume.clone()));
            }
        }
    }

    /// One machine, a majority or all.
    fn some_homes(&mut self) -> Vec<usize> {
        let homes = self.homes();
        let count = self.nemesis.pick(&[1, homes.len() / 2 + 1, homes.len() / 2 + 1, homes.len()]);
        self.nemesis.shuffled(homes.len()).into_iter().take(count).map(|at| homes[at]).collect()
    }

    /// These machines are stopped and changed. They come back at any skew, and half of the time the others restart with them.
    pub(super) fn restart(&mut self, changed: &[usize], mut change: impl FnMut(&mut Self, usize)) {
        let mut stopped = if self.nemesis.below(2) == 0 { self.homes() } else { Vec::new() };
        stopped.extend(changed);
        stopped.iter().for_each(|at| self.stop(*at));
        changed.iter().for_each(|at| change(self, *at));
        let (skew, at_once) = (self.operator().skew, self.nemesis.below(2) == 0);
        stopped.sort_unstable();
        stopped.dedup();
        for at in stopped {
            match at_once && !changed.contains(&at) {
                true => self.after(skew, Event::Start(at)),
                false => self.start_in(at, if at_once { Duration::ZERO } else { skew }),
            }
        }
    }

    /// In order, or by any crash that the seed allows.
    pub(super) fn stop(&mut self, at: usize) {
        if self.answers(at) && self.nemesis.below(2) == 0 {
            self.step_now(at, Input::Stop);
            self.hang_up_on_all(at);
        }
        let crash = self.draw_crash();
        self.crash(at, crash);
        self.heal_disk(at);
    }

    /// The stopped machine has this volume from now on.
    pub(super) fn mount(&mut self, at: usize, disk: ModelFs, volume: Volume) {
        let node = &mut self.nodes[at];
        assert!(node.life.is_none(), "a volume is changed under a running node");
        self.ledger.forked.extend(volume.disk.filter(|_| volume.is_copy));
        (node.disk, node.disk_id, node.shadow, node.configuration) =
            (disk, volume.disk, Shadow::default(), None);
        node.volume = Volume { mounted: self.now, ..volume };
        (node.mishaps.since_life, node.refuses_to_start) = (node.lives + 1, false);
    }

    pub(super) fn mount_empty(&mut self, at: usize) {
        let disk = ModelFs::new(self.disks.number());
        self.mount(at, disk, Volume::default());
    }

    /// Unmounts the volume and keeps it, and gives the machine an empty one. Returns the index of the kept volume.
    pub(super) fn shelve(&mut self, at: usize) -> usize {
        let node = &self.nodes[at];
        self.ledger.shelf.push(Some((node.id(), node.disk.kill(), node.volume.clone())));
        self.mount_empty(at);
        self.ledger.shelf.len() - 1
    }

    fn hide(&mut self, at: usize) {
        let shelved = self.shelve(at);
        let time = self.nemesis.time(Duration::from_secs(1), Duration::from_secs(20));
        self.after(time, Event::Operator(Step::Remount { at, shelved }));
    }

    pub(super) fn remount(&mut self, at: usize, shelved: usize) {
        if self.calm.is_some() || self.nodes[at].is_out {
            return;
        }
        let Some((_, disk, volume)) = self.ledger.shelf[shelved].take() else { return };
        self.admin_requests.story.push(format!("{:.2?} remount {at}", self.now));
        self.ledger.ending.is_untouched = false;
        self.stop(at);
        self.shelve(at);
        self.mount(at, disk, volume);
        self.start_in(at, Duration::from_millis(100));
    }

    fn mount_from_shelf(&mut self, at: usize) {
        let (id, own) = (self.nodes[at].id(), self.shelve(at));
        let fits = |shelved: &usize| {
            *shelved != own && self.ledger.shelf[*shelved].as_ref().is_some_and(|(of, ..)| *of == id)
        };
        let fitting: Vec<usize> = (0..self.ledger.shelf.len()).filter(fits).collect();
        if !fitting.is_empty() {
            let shelved = self.nemesis.pick(&fitting);
            let (_, disk, volume) = self.ledger.shelf[shelved].take().expect("it is there");
            self.mount(at, disk, volume);
        }
    }

    /// The copy of a volume: an older one if there is one, or one of this moment.
    fn copy_of(&mut self, at: usize, older: bool) -> (ModelFs, Volume) {
        let node = &self.nodes[at];
        let now = || (node.disk.kill(), node.volume.clone());
        let (disk, volume) = node.snapshot.clone().filter(|_| older).unwrap_or_else(now);
        (copied(&disk, self.disks.number()), Volume { is_copy: true, ..volume })
    }

    fn roll_back(&mut self, at: usize) {
        self.restart(&[at], |world, at| {
            let (disk, volume) = world.copy_of(at, true);
            world.mount(at, disk, volume);
        });
    }

    /// A snapshot of one volume is taken, and as many other machines fail as the cluster tolerates, the leader first.
    fn begin_outage(&mut self, at: usize) {
        let mut behind = self.homes();
        let tolerated = (behind.len() - 1) / 2;
        behind.retain(|other| *other != at);
        behind.sort_by_key(|other| !self.leads(*other));
        behind.truncate(tolerated);
        self.nodes[at].snapshot = Some((self.nodes[at].disk.kill(), self.nodes[at].volume.clone()));
        behind.iter().for_each(|other| self.stop(*other));
        let time = self.nemesis.time(Duration::from_secs(1), Duration::from_secs(3));
        self.after(time, Event::Operator(Step::EndOutage { at, behind }));
    }

    pub(super) fn end_outage(&mut self, at: usize, behind: &[usize]) {
        let homes = self.homes();
        if self.calm.is_none() && homes.contains(&at) {
            self.ledger.ending.is_untouched = false;
            homes.iter().for_each(|home| self.stop(*home));
            let (disk, volume) = self.copy_of(at, true);
            self.mount(at, disk, volume);
        }
        let late = Duration::from_secs(self.nemesis.pick(&[1, 5, 8]));
        for home in homes {
            let is_late = home != at && !behind.contains(&home);
            self.after(if is_late { late } else { Duration::from_millis(10) }, Event::Start(home));
        }
    }

    fn damage(&mut self, at: usize) {
        let disk = self.nodes[at].disk.kill();
        let node = &mut self.nodes[at];
        if node.volume.has_begun
            && spoil(&disk, &mut self.nemesis).is_some()
            && matches!(verdict(node, &disk), Verdict::Refused(_))
        {
            (node.disk, node.volume.is_damaged) = (disk, true);
        }
    }

    /// A new machine with the command line of the one at `like`, which is not started. `None`: the world is full.
    pub fn new_machine(&mut self, like: usize) -> Option<usize> {
        if self.nodes.len() >= PLACES_MAX {
            return None;
        }
        let disk = ModelFs::new(self.disks.number());
        let at = self.machine(self.nodes[like].id(), disk, WantedRole::Vote { replacing: None });
        (self.nodes[at].config.peers, self.nodes[at].join) =
            (self.nodes[like].config.peers.clone(), self.nodes[like].join.clone());
        self.rename(at, &[(like, at)]);
        Some(at)
    }

    /// The command line at `at` names the second machine of each pair in place of the first.
    fn rename(&mut self, at: usize, pairs: &[(usize, usize)]) {
        let node = &mut self.nodes[at];
        for listed in node.config.peers.values_mut().chain(&mut node.join) {
            let pair = pairs.iter().find(|(old, _)| address(*old) == *listed);
            *listed = pair.map_or(*listed, |(_, new)| address(*new));
        }
    }

    fn new_machines(&mut self, like: &[usize]) -> Vec<(usize, usize)> {
        let pairs: Vec<_> = like.iter().filter_map(|old| Some((*old, self.new_machine(*old)?))).collect();
        pairs.iter().for_each(|(_, new)| self.rename(*new, &pairs));
        pairs
    }

    fn clone_to_new_machines(&mut self, originals: &[usize]) {
        let (older, skew) = (self.nemesis.below(2) == 0, self.operator().skew);
        for (original, at) in self.new_machines(originals) {
            let (disk, volume) = self.copy_of(original, older);
            self.mount(at, disk, volume);
            self.start_in(at, skew);
        }
    }

    fn clone_beside_silence(&mut self, original: usize) {
        let time = self.nemesis.time(Duration::from_secs(2), Duration::from_secs(8));
        let others: Vec<usize> = self.homes().into_iter().filter(|other| *other != original).collect();
        let number = self.nodes[original].lives;
        if self.nemesis.below(2) == 0 && self.answers(original) {
            self.nodes[original].life.iter_mut().for_each(|life| life.paused = Some(Vec::new()));
            self.after(time, Event::Resume(original, number));
        } else {
            let (one, other) = (End::Node(original), End::Node(self.nemesis.pick(&others)));
            self.links.cut_only([(one, other), (other, one)].into());
            self.after(time, Event::HealLinks);
        }
        self.clone_to_new_machines(&[original]);
    }

    fn move_to_new_machines(&mut self, moved: &[usize]) {
        // Stopped one after another, some lack the last writes.
        moved.iter().for_each(|at| self.stop(*at));
        let (pairs, skew) = (self.new_machines(moved), self.operator().skew);
        for (old, new) in pairs.iter().copied() {
            let (disk, volume) = (self.nodes[old].disk.kill(), self.nodes[old].volume.clone());
            self.mount_empty(old);
            self.mount(new, disk, volume);
            self.nodes[old].is_out = true;
            // Its log knows the others.
            if moved.len() == 1 && self.nemesis.below(2) == 0 {
                self.set_line(new, Line::Alone);
            }
            self.ledger.ending.homes.iter_mut().filter(|home| **home == old).for_each(|home| *home = new);
        }
        self.homes().into_iter().for_each(|at| self.start_in(at, skew));
    }

    fn stray(&mut self, at: usize) {
        let line = (self.nodes[at].config.peers.clone(), self.nodes[at].join.clone());
        self.stop(at);
        self.hide(at);
        self.set_line(at, Line::Alone);
        self.start(at);
        // Its command line was typed by hand, for this one run.
        (self.nodes[at].config.peers, self.nodes[at].join) = line;
    }

    pub(super) fn wipe_all(&mut self) {
        let homes = self.homes();
        for at in 0..self.nodes.len() {
            self.stop(at);
            self.shelve(at);
            self.nodes[at].is_out = !homes.contains(&at);
        }
        self.deploy();
    }

    fn grow_by_peers(&mut self) {
        let homes = self.homes();
        let is_alone = self.nodes[homes[0]]
            .configuration
            .as_ref()
            .is_some_and(|configuration| configuration.members.len() == 1);
        if is_alone {
            return self.restart(&homes[1..], |world, at| {
                world.nodes[at].is_out = false;
                world.stop(homes[0]);
                world.after(world.operator().skew, Event::Start(homes[0]));
                [homes[0], at].into_iter().for_each(|at| world.set_line(at, Line::Peers));
            });
        }
        for at in homes.iter().copied() {
            self.stop(at);
            self.shelve(at);
            self.nodes[at].is_out = at != homes[0];
        }
        self.set_line(homes[0], Line::Alone);
        self.start(homes[0]);
    }

    pub(super) fn set_line(&mut self, at: usize, line: Line) {
        let own = (self.nodes[at].id(), at);
        let members = self.homes().into_iter().map(|home| (self.nodes[home].id(), home)).chain([own]);
        let members: BTreeMap<u64, SocketAddr> = members.map(|(NodeId(id), at)| (id, address(at))).collect();
        let node = &mut self.nodes[at];
        (node.config.peers, node.join, node.refuses_to_start) = match line {
            Line::Peers => (members, Vec::new(), false),
            Line::Join => (BTreeMap::new(), members.into_values().collect(), false),
            Line::Alone => (BTreeMap::new(), Vec::new(), false),
        };
    }
}
