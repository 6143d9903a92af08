//! The end of a world: nothing fails any more and every message arrives. Where majorities are left, somebody
//! must be elected, commit, and end a change of voters that was under way.

use std::sync::Arc;

use raftmap::raft::membership::configuration::Configuration;

use super::disk::{DISKS, Life, Role, Set, disk_of, incarnation};
use super::world::World;

/// The lead is handed on at most so often before everything is settled.
const REIGNS_MAX: usize = 6;

impl World {
    /// Sometimes the last thing that happens is the loss of a leader.
    pub(super) fn lose_leader(&mut self) {
        let leader = self.leaders.last_key_value().map(|(_, leader)| *leader);
        if let Some(leader) = leader.filter(|leader| self.runs(*leader) && self.random.one_in(2)) {
            self.lose(leader);
        }
    }

    pub(super) fn come_to_rest(&mut self) {
        let running: Vec<usize> = (0..DISKS).filter(|disk| self.runs(*disk)).collect();
        if !self.has_majorities(&running) {
            return;
        }
        let mut successor = None;
        for _ in 0..REIGNS_MAX {
            let mut candidates = successor.into_iter().chain(running.iter().copied());
            let Some(leader) = candidates.find(|disk| self.can_win(*disk, &running)) else {
                return self.breaks("nobody can be elected".into());
            };
            self.elect(leader, &running);
            successor = self.end_change(leader, &running);
            if successor.is_none() {
                return;
            }
        }
        self.breaks("the lead is handed on and on".into());
    }

    /// Nothing was promised to whoever waits for a majority that is gone, also if only an uncommitted configuration
    /// needs it.
    fn has_majorities(&self, running: &[usize]) -> bool {
        let last = self.committed.iter().rev().find_map(|entry| entry.configuration.as_ref());
        let in_use = running.iter().map(|disk| self.disks[*disk].newest_entry());
        in_use
            .chain(last)
            .all(|configuration| configuration.agrees(|incarnation| self.runs(disk_of(incarnation))))
    }

    /// Ends the change of voters that a leader finds. Returns who must do it where the leader is on its way
    /// out itself.
    fn end_change(&mut self, leader: usize, running: &[usize]) -> Option<usize> {
        let configuration = self.settle(leader, running)?;
        if !configuration.is_joint() {
            return None;
        }
        if configuration.voters().any(|voter| voter == incarnation(leader)) {
            self.append(leader, Some(Arc::new(configuration.left())));
            self.settle(leader, running);
            return None;
        }
        let holds_all =
            |disk: &usize| self.runs(*disk) && self.disks[*disk].end() == self.disks[leader].end();
        let successor = configuration.voters().map(disk_of).find(holds_all);
        if successor.is_none() {
            self.breaks(format!("{leader} is to go and finds nobody to hand over to"));
        }
        successor
    }

    fn can_win(&self, at: usize, running: &[usize]) -> bool {
        let (end, configuration) = (self.disks[at].end(), self.disks[at].newest().1);
        let votes: Set = running.iter().copied().filter(|voter| end >= self.disks[*voter].end()).collect();
        configuration.has_vote(incarnation(at)) && self.elects(configuration, votes)
    }

    fn elect(&mut self, leader: usize, running: &[usize]) {
        let term = self.disks.iter().map(|disk| disk.term).max().unwrap() + 1;
        for disk in running {
            self.disks[*disk].see(term);
            self.disks[*disk].role = Role::Follower;
        }
        self.say(|| format!("at rest {leader} leads in term {term}"));
        self.leaders.insert(term, leader);
        self.reign(leader);
    }

    /// Everybody gets everything, and knows what is committed. The newest configuration must be.
    fn settle(&mut self, leader: usize, running: &[usize]) -> Option<Arc<Configuration>> {
        for _ in 0..3 {
            for to in (0..DISKS).filter(|to| self.disks[*to].life == Life::Empty).collect::<Vec<_>>() {
                if self.sends(leader, to) {
                    self.fill(leader, to);
                }
            }
            for to in running.iter().copied().filter(|to| *to != leader) {
                if self.sends(leader, to) {
                    self.send(leader, to, usize::MAX);
                }
            }
            self.commit(leader);
        }
        let (index, configuration) = self.disks[leader].newest();
        let configuration = configuration.clone();
        if index > self.disks[leader].committed {
            self.breaks(format!("{leader} leads and cannot commit its configuration at {index}"));
            return None;
        }
        Some(configuration)
    }
}
