//! Entries: made by a leader, held by its followers, committed by counting.

use std::sync::Arc;

use raftmap::raft::membership::configuration::{Configuration, Incarnation};
use raftmap::storage::types::Index;

use super::disk::{DISKS, Disk, Entry, Life, Role, incarnation, is_of};
use super::rules::Rule;
use super::world::World;

impl World {
    pub(super) fn append(&mut self, at: usize, configuration: Option<Arc<Configuration>>) {
        self.last_value += 1;
        let entry = Entry { term: self.disks[at].term, value: self.last_value, configuration };
        let index = self.disks[at].log.len() + 1;
        self.say(|| format!("{at} appends {index}: {entry}"));
        self.disks[at].append(entry);
        self.commit(at);
    }

    pub(super) fn replicate(&mut self, at: usize) {
        let to = self.any_disk();
        if self.disks[to].life == Life::Empty && self.sends(at, to) {
            return self.fill(at, to);
        }
        let answers = self.runs(to) && (self.has_called(to) || !self.holds(Rule::SilentUntilCalled));
        if to == at || !answers || !self.sends(at, to) {
            return;
        }
        let (term, theirs) = (self.disks[at].term, self.disks[to].term);
        if theirs > term {
            return self.disks[at].see(theirs);
        }
        if theirs == term && self.disks[to].leads() {
            return self.breaks(format!("{at} and {to} lead in term {term}"));
        }
        self.disks[to].see(term);
        self.disks[to].role = Role::Follower;
        let length = self.disks[at].log.len();
        let through = if self.random.one_in(3) { self.random.below(length as u64) as usize } else { length };
        self.send(at, to, through);
        self.commit(at);
    }

    /// Fills an empty log with some of what is committed, once the newest configuration is.
    pub(super) fn fill(&mut self, at: usize, to: usize) {
        let leader = &self.disks[at];
        let names_disks = |entry: &Entry| {
            entry
                .configuration
                .as_ref()
                .is_some_and(|configuration| configuration.cluster_version.has_dynamic_membership())
        };
        let least = match self.holds(Rule::FilledWithDisks) {
            true => leader.log.iter().position(names_disks).map(|first| first + 1),
            false => Some(1),
        };
        let (committed, newest) = (leader.committed, leader.newest().0);
        let Some(least) = least.filter(|least| newest <= committed && *least <= committed) else { return };
        let (term, through) =
            (leader.term, least + self.random.below((committed - least + 1) as u64) as usize);
        self.disks[to] = Disk::new(&self.disks[at].log[..through], through);
        self.disks[to].see(term);
        self.say(|| format!("{to} is filled by {at} up to {through}"));
    }

    /// Whether a leader sends entries to this disk.
    pub(super) fn sends(&self, at: usize, to: usize) -> bool {
        let names = |configuration: &Configuration| match self.holds(Rule::AnswersCountByDisk) {
            true => configuration.names(incarnation(to)),
            false => configuration.disk_of(incarnation(to).id).is_some(),
        };
        let disk = &self.disks[at];
        let (index, newest) = disk.newest();
        let before = disk.configurations.at(Index(index as u64).prev());
        names(newest) || !self.holds(Rule::NamedAreSentTo) && before.is_some_and(|before| names(before))
    }

    /// Brings a follower's log up to `through`, or as far as it may have it.
    pub(super) fn send(&mut self, at: usize, to: usize, through: usize) {
        let leader = &self.disks[at];
        let Role::Leader { first, .. } = leader.role else { return };
        let may_have_all =
            leader.newest().1.has_vote(incarnation(to)) || !self.holds(Rule::LearnersStayBehind);
        let end = if may_have_all { leader.log.len() } else { leader.committed };
        let (log, committed) = (leader.log[..end.min(through)].to_vec(), leader.committed);
        let follower = &self.disks[to];
        // Logs that share an entry share all before it.
        let is_shared = |length: &usize| log[length - 1].value == follower.log[length - 1].value;
        let shared = (1..=log.len().min(follower.log.len())).rev().find(is_shared).unwrap_or(0);
        if shared < log.len() && shared < follower.committed {
            return self.breaks(format!("{to} cuts what is committed, told by {at}"));
        }
        if shared < log.len() {
            self.cut(to, shared);
            log[shared..].iter().for_each(|entry| self.disks[to].append(entry.clone()));
        }
        let follower = &mut self.disks[to];
        follower.committed = follower.committed.max(committed.min(log.len()));
        // It holds what a leader has committed in its own term: what it once forgot is made up for.
        if log.len() >= committed && committed >= first {
            (follower.startup_wait, follower.forgot) = (None, false);
        }
        if let Role::Leader { matched, .. } = &mut self.disks[at].role {
            matched[to] = matched[to].max(log.len());
        }
        self.say(|| format!("{at} sends {to} all up to {}", log.len()));
    }

    fn cut(&mut self, at: usize, length: usize) {
        let keeps_configuration = !self.holds(Rule::CutConfigurationsGo);
        let disk = &mut self.disks[at];
        let newest = disk.newest().1.clone();
        disk.truncate(length);
        if keeps_configuration && *disk.newest().1 != newest && disk.newest().0 < length {
            disk.configurations.append(Index(length as u64), newest);
        }
    }

    /// Commits what a majority holds, where the last of it is of the leader's own term.
    pub(super) fn commit(&mut self, at: usize) {
        let disk = &self.disks[at];
        let Role::Leader { mut matched, .. } = disk.role else { return };
        matched[at] = disk.log.len();
        let by_disk = self.holds(Rule::AnswersCountByDisk);
        let is_of = |incarnation: Incarnation, disk: usize| {
            if by_disk {
                is_of(incarnation, disk)
            } else {
                super::disk::incarnation(disk).id == incarnation.id
            }
        };
        let held_by = |incarnation: Incarnation| {
            (0..DISKS).filter(|disk| is_of(incarnation, *disk)).map(|disk| matched[disk]).max().unwrap()
        };
        let index = self.as_counted(disk.newest().1).reached(held_by);
        if index <= disk.committed || disk.log[index - 1].term != disk.term {
            return;
        }
        let known = self.committed.len().min(index);
        if disk.log[known - 1].value != self.committed[known - 1].value {
            return self.breaks(format!("two histories: {at} commits another entry {known}"));
        }
        self.committed.extend_from_slice(&disk.log[known..index]);
        self.disks[at].committed = index;
        self.say(|| format!("{at} commits {index}"));
    }
}
