//! Directories that are rolled back, damaged or cloned in worlds with membership changes. The fault atlas is not consulted: the
//! loss may be a vote, or the second copy of an acknowledged entry.
//!
//! The world keeps exactly to the guarantee's assumptions: one such disk at a time, among three or more voters, and a node with
//! newer state answers within the startup check. A start that would outlast the check is killed and repeated.

use std::sync::Arc;
use std::time::Duration;

use raftmap::raft::membership::configuration::Configuration;
use raftmap::raft::{Body, RoleKind};
use raftmap::storage::fs::Fs;
use raftmap::storage::model::{Cut, ModelFs};
use raftmap::storage::types::{Index, Term};
use raftmap::storage::{clear_aside, forgot, set_aside};

use crate::atlas::{Harm, Verdict, verdict};
use crate::damage::{copied, spoil};
use crate::life::Crash;
use crate::process::TICK;
use crate::setup::address;
use crate::world::{Event, World};

/// The faults of one directory.
#[derive(Debug, Default)]
pub struct Mishaps {
    ailment: Option<Ailment>,
    /// It was rolled back, damaged or cloned. No other directory may be reported as stale.
    pub is_suspect: bool,
    /// Messages of earlier processes are dropped, as they would be with their connections.
    pub since_life: u64,
    /// An older copy, and the configuration in it.
    copy: Option<(ModelFs, Arc<Configuration>)>,
    /// A process number, and its ticks since it last knew a leader.
    unled: (u64, u32),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ailment {
    /// It holds less than before, and nothing on it shows that.
    Forgetful { term: Term },
    /// An older copy that runs beside its original. This process of a leader knows the original's later state.
    Clone { witness: usize, life: u64, term: Term },
    /// It does not open. The others have shown that they can do without it once they commit more than this.
    Damaged { committed: usize },
}

impl Mishaps {
    pub fn is_clone(&self) -> bool {
        matches!(self.ailment, Some(Ailment::Clone { .. }))
    }

    /// A clone never takes part.
    pub fn may_say(&self, body: &Body) -> Result<(), String> {
        match !self.is_clone() || matches!(body, Body::Call { .. } | Body::Greeting(_)) {
            true => Ok(()),
            false => Err(format!("an older copy beside its original says {body:?}")),
        }
    }
}

impl World {
    pub fn has_mishap(&self) -> bool {
        self.machines().any(|at| self.nodes[at].mishaps.ailment.is_some())
    }

    /// Copies directories, for a later rollback or clone.
    pub fn keep_copies(&mut self) {
        if !self.setup.faults.members || self.has_mishap() {
            return;
        }
        for node in &mut self.nodes {
            let Some(raft) = node.life.as_ref().map(|life| life.replica.raft()) else { continue };
            let has_one =
                node.mishaps.copy.as_ref().is_some_and(|(_, of)| of.members == raft.configuration().members);
            let is_settled =
                raft.status().configuration <= raft.durable() && !raft.configuration().is_joint();
            if !has_one && is_settled && !node.excuse.is_given() {
                node.mishaps.copy = Some((node.disk.kill(), raft.configuration().clone()));
            }
        }
    }

    /// Strikes a voter's directory, if the cluster has a failure to spare.
    pub fn mishap(&mut self, at: usize) -> bool {
        let Some(configuration) = self.watch.configuration().cloned() else { return false };
        let agree = self.machines().all(|at| self.nodes[at].configuration.as_ref() == Some(&configuration));
        if !agree || configuration.voters().count() < 3 || self.members_have_settled().is_err() {
            return false;
        }
        let copy = self.nodes[at].mishaps.copy.take().filter(|(_, of)| of.members == configuration.members);
        let copy = copy.map(|(disk, _)| copied(&disk, self.disks.number()));
        let struck = match (self.nemesis.below(3), copy) {
            (0, Some(copy)) => self.start_clone(at, copy),
            (1, Some(copy)) => self.exchange_disk(at, |_, _| Some((copy, "a directory was rolled back"))),
            _ => self
                .exchange_disk(at, |world, disk| spoil(&disk, &mut world.nemesis).map(|what| (disk, what))),
        };
        let Some(what) = struck else { return false };
        self.nodes[at].mishaps.is_suspect = true;
        self.admin_requests.story.push(format!("{:.2?} {what} {}", self.now, address(at)));
        self.trace.sometimes(what);
        true
    }

    /// Stops the node, and restarts it on the disk that `change` returns.
    fn exchange_disk(
        &mut self,
        at: usize,
        change: impl FnOnce(&mut Self, ModelFs) -> Option<(ModelFs, &'static str)>,
    ) -> Option<&'static str> {
        let crash = self.draw_crash();
        self.crash(at, crash);
        self.heal_disk(at);
        self.after(Duration::from_millis(50), Event::Start(at));
        let (disk, what) = change(self, self.nodes[at].disk.kill())?;
        let node = &mut self.nodes[at];
        match verdict(node, &disk) {
            Verdict::Refused(_) => {
                node.disk = disk;
                node.mishaps.ailment = Some(Ailment::Damaged { committed: self.watch.committed().len() });
            }
            Verdict::Less(found) if found.last() > Index(0) => {
                self.watch.lost.push((node.incarnation(), node.shadow.durable.clone()));
                node.mishaps.ailment = Some(Ailment::Forgetful { term: node.shadow.durable.hard_state.term });
                (node.mishaps.since_life, node.excuse.harmed) = (node.lives + 1, true);
                self.settle(at, disk.kill(), disk, Verdict::Less(found), Harm::None);
                self.perhaps_all_forget();
            }
            Verdict::Less(_) | Verdict::Whole => return None,
        }
        Some(what)
    }

    /// Members remember each other for as long as they run: after a restart of all, the roll call alone is left.
    fn perhaps_all_forget(&mut self) {
        if self.nemesis.below(2) == 0 {
            for at in self.machines().collect::<Vec<_>>() {
                self.crash(at, Crash::Kill);
                let time = self.nemesis.time(Duration::from_millis(5), self.setup.timing.election_max * 2);
                self.after(time, Event::Start(at));
            }
        }
    }

    fn start_clone(&mut self, at: usize, copy: ModelFs) -> Option<&'static str> {
        let witness = self.leader().filter(|leader| *leader != at)?;
        let (original, raft) = (&self.nodes[at], self.nodes[witness].life.as_ref()?.replica.raft());
        let Verdict::Less(found) = verdict(original, &copy) else { return None };
        let status = raft.status();
        let held = status.peers.iter().find(|peer| peer.id == original.id())?.matched.min(status.committed);
        if held <= found.last() || status.committed < status.configuration {
            return None;
        }
        let ailment = Ailment::Clone { witness, life: self.nodes[witness].lives, term: status.term };
        let clone = self.install(original.id(), copy, original.wanted_role);
        let node = &mut self.nodes[clone];
        node.shadow.set_back(found);
        (node.is_double, node.was_full) = (true, true);
        (node.mishaps.ailment, node.mishaps.is_suspect) = (Some(ailment), true);
        Some("an older copy was started beside its original")
    }

    /// After each turn of a replica, in which `ticks` have passed.
    pub fn tend_mishap(&mut self, at: usize, ticks: u32) {
        self.stop_unwitnessed_clone();
        let node = &mut self.nodes[at];
        let (Some(ailment), Some(life)) = (node.mishaps.ailment, &node.life) else { return };
        let (status, before) = (life.replica.raft().status(), node.mishaps.unled);
        let unled = if status.leader.is_none() && before.0 == node.lives { before.1 + ticks } else { ticks };
        node.mishaps.unled = (node.lives, unled);
        let held = status.committed.min(node.shadow.durable.last());
        let has_all = held.0 as usize == self.watch.committed().len()
            && node.shadow.durable.term_at(held) == Some(status.term);
        if matches!(ailment, Ailment::Forgetful { term } if has_all && status.leader.is_some() && status.term >= term)
        {
            node.mishaps.ailment = None;
            self.trace.sometimes("a disk that had forgotten caught up, and nobody knew");
        } else if TICK * (unled + 6) > self.setup.timing.election_max * 2 {
            self.die(at);
        }
    }

    /// A clone that no member can distinguish from its original counts as two failures at once.
    fn stop_unwitnessed_clone(&mut self) {
        let is_unwitnessed = |at: &usize| {
            let Some(Ailment::Clone { witness, life, term }) = self.nodes[*at].mishaps.ailment else {
                return false;
            };
            let state = self.nodes[witness].life.as_ref().map(|life| life.replica.soft_state());
            self.nodes[witness].lives != life
                || state.is_none_or(|state| state.term != term)
                || self.calm.is_some()
        };
        let found = self.machines().find(is_unwitnessed);
        found.into_iter().for_each(|clone| self.retire(clone));
    }

    /// A node has learnt that its directory is stale. It records that, and restarts.
    pub fn was_found_out(&mut self, at: usize, why: &str) {
        let node = &self.nodes[at];
        assert!(
            node.mishaps.is_suspect || !node.losses.is_empty(),
            "node {} is intact, and is reported as {why}",
            node.id()
        );
        self.admin_requests.story.push(format!("{:.2?} {} is {why}", self.now, address(at)));
        self.crash(at, Crash::Kill);
        self.heal_disk(at);
        let node = &mut self.nodes[at];
        forgot::note(&node.disk, node.dir(), why).expect("the disk is well");
        node.mishaps.ailment = Some(Ailment::Damaged { committed: self.watch.committed().len() });
        self.after(Duration::from_millis(10), Event::Start(at));
    }

    /// Whether a damaged directory has to wait for a majority of the others. If not it is set aside.
    pub fn awaits_repair(&mut self, at: usize) -> bool {
        let Some(Ailment::Damaged { committed }) = self.nodes[at].mishaps.ailment else { return false };
        let mut lives = self.nodes.iter().filter_map(|node| node.life.as_ref());
        let is_led = lives.any(|life| life.replica.soft_state().role == RoleKind::Leader);
        if !is_led || self.watch.committed().len() == committed && self.calm.is_none() {
            return true;
        }
        self.heal_disk(at);
        let (node, disk) = (&self.nodes[at], self.nodes[at].disk.kill());
        assert!(node.open_on(&disk).is_err(), "node {} starts, and is damaged", node.id());
        // An unlink that a failed sync has dropped comes undone at a power cut. That is new damage, at a time when the
        // cluster may have no failure to spare.
        disk.sync_dir(node.dir()).expect("the disk is well");
        let unseen = disk.cut(Cut::LoseAll).files().into_iter().filter(|path| !disk.files().contains(path));
        unseen.for_each(|path| disk.delete(&path));
        set_aside(&disk, node.dir()).and_then(|()| clear_aside(&disk, node.dir())).expect("the disk is well");
        self.empty(at);
        self.nodes[at].disk = disk;
        self.trace.sometimes("a damaged directory was set aside, to be filled anew");
        false
    }
}
