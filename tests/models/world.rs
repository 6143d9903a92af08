//! A few disks, and what happens to them next. Each step is one event or one message and its answer, drawn
//! anew, so that everything may be late, lost, or in any order.

use std::collections::BTreeMap;
use std::sync::Arc;

use raftmap::raft::membership::configuration::Configuration;
use raftmap::storage::model::Random;

use super::disk::{DISKS, Disk, Entry, Life, Role, Set, incarnation};
use super::rules::Rule;

/// Where leaders make no more entries.
const LOG_MAX: usize = 80;

/// How often a copy of the world is left alone, to see whether it comes to rest.
const STEPS_TO_REST: u64 = 100;

/// What may go wrong with disks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// Up to two are lost for good.
    Loss,
    /// One at a time forgets the end of its log, its vote and some terms, and its node does not know it.
    Forgetting,
}

#[derive(Clone)]
pub(crate) struct World {
    pub(super) random: Random,
    pub(super) fault: Fault,
    without: &'static [Rule],
    /// How many steps in 2,000 begin an election.
    haste: u64,
    pub(super) disks: Vec<Disk>,
    /// Disks that some configuration has named.
    pub(super) named: Set,
    /// What any leader has called committed.
    pub(super) committed: Vec<Entry>,
    /// Of each term.
    pub(super) leaders: BTreeMap<u64, usize>,
    pub(super) last_value: u64,
    /// The first promise that was broken.
    broken: Option<String>,
    /// What happened, if somebody wants to know.
    pub(crate) story: Option<Vec<String>>,
}

impl World {
    pub(crate) fn new(seed: u64, fault: Fault, without: &'static [Rule]) -> Self {
        let mut random = Random::new(seed);
        let founders: &[usize] = if random.one_in(4) { &[0, 1, 2, 5, 6] } else { &[0, 1, 2] };
        let haste = [5, 15, 40, 120][random.below(4) as usize];
        let voters = founders.iter().map(|disk| incarnation(*disk).id).collect();
        let first = Entry { term: 1, value: 0, configuration: Some(Arc::new(Configuration::first(&voters))) };
        let founder = Disk::new(std::slice::from_ref(&first), 0);
        let mut disks = vec![Disk { life: Life::Unused, ..founder.clone() }; DISKS];
        founders.iter().for_each(|at| disks[*at] = founder.clone());
        Self {
            random,
            fault,
            without,
            haste,
            disks,
            named: founders.iter().copied().collect(),
            committed: vec![first],
            leaders: BTreeMap::new(),
            last_value: 0,
            broken: None,
            story: None,
        }
    }

    /// Lives for a while.
    ///
    /// # Errors
    /// The promise that was broken.
    pub(crate) fn run(&mut self) -> Result<(), String> {
        for step in 0..400 + self.random.below(2_600) {
            self.step();
            // Who is told that it has forgotten something waits for a new disk, and here nobody gives it one.
            if step % STEPS_TO_REST == 0 && self.fault == Fault::Loss && self.broken.is_none() {
                let mut calm = self.clone();
                calm.lose_leader();
                calm.come_to_rest();
                if calm.broken.is_some() {
                    *self = calm;
                }
            }
            if let Some(promise) = self.broken.take() {
                return Err(promise);
            }
        }
        Ok(())
    }

    fn step(&mut self) {
        let at = self.any_disk();
        if !self.runs(at) {
            return;
        }
        match self.random.below(2_000) {
            chance if chance < self.haste => self.campaign(at),
            chance if chance < self.haste + 8 => self.restart(at),
            chance if chance < self.haste + 10 => self.lose(at),
            _ => match self.disks[at].role {
                Role::Candidate { .. } => self.ask_for_vote(at),
                Role::Leader { .. } => match self.random.below(20) {
                    0 if !self.is_full(at) => self.append(at, None),
                    1..=5 if !self.is_full(at) => self.change_members(at),
                    _ => self.replicate(at),
                },
                Role::Follower => self.hear_greeting(at),
            },
        }
    }

    /// Whether its log is so long that nothing new would come of more.
    fn is_full(&self, at: usize) -> bool {
        self.disks[at].log.len() >= LOG_MAX
    }

    pub(super) fn any_disk(&mut self) -> usize {
        self.random.below(DISKS as u64) as usize
    }

    pub(super) fn runs(&self, disk: usize) -> bool {
        self.disks[disk].life == Life::Running
    }

    pub(super) fn holds(&self, rule: Rule) -> bool {
        !self.without.contains(&rule)
    }

    pub(super) fn breaks(&mut self, promise: String) {
        self.say(|| promise.clone());
        self.broken.get_or_insert(promise);
    }

    pub(super) fn say(&mut self, words: impl FnOnce() -> String) {
        if let Some(story) = &mut self.story {
            story.push(words());
        }
    }
}
