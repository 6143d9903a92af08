//! Nodes that start again, disks that are lost or forget something, and the roll call that makes such a start
//! safe: what the others greet a node with is more than its disk may remember.

use super::disk::{Disk, Life, Role, StartupCheck, Vote, disk_of};
use super::rules::Rule;
use super::world::{Fault, World};

impl World {
    pub(super) fn restart(&mut self, at: usize) {
        let spends_vote = self.holds(Rule::VotesGoToDisks);
        let disk = &mut self.disks[at];
        (disk.role, disk.committed) = (Role::Follower, 0);
        if spends_vote && disk.vote != Vote::Free {
            disk.vote = Vote::Spent; // which disk of the node has it was not written down
        }
        self.say(|| format!("{at} restarts"));
        if self.fault == Fault::Forgetting {
            self.disks[at].startup_wait = self.holds(Rule::StartupCheck).then(StartupCheck::default);
            if self.random.one_in(3) && !self.disks.iter().any(|disk| disk.forgot) {
                self.forget(at);
            }
        }
    }

    fn forget(&mut self, at: usize) {
        let length = 1 + self.random.below(self.disks[at].log.len() as u64) as usize;
        self.disks[at].truncate(length);
        let (least, most) = (self.disks[at].end().0, self.disks[at].term);
        let term = least + self.random.below(most - least + 1);
        let disk = &mut self.disks[at];
        (disk.term, disk.vote, disk.forgot) = (term, Vote::Free, true);
        self.say(|| format!("{at} has forgotten what is behind {length}, and is in term {term}"));
    }

    /// The disk is no more; or its node goes on with an empty one.
    pub(super) fn lose(&mut self, at: usize) {
        if self.fault != Fault::Loss {
            return;
        }
        if !self.holds(Rule::EmptiedIsAnother) {
            self.disks[at] = Disk::new(&self.disks[at].log[..1], 0);
            self.say(|| format!("{at} is emptied"));
        } else if self.disks.iter().filter(|disk| disk.life == Life::Lost).count() < 2 {
            self.disks[at].life = Life::Lost;
            self.say(|| format!("{at} is lost"));
        }
    }

    /// Some node tells a restarted one what it knows.
    pub(super) fn hear_greeting(&mut self, at: usize) {
        let from = self.any_disk();
        let Some(mut call) = self.disks[at].startup_wait.filter(|_| from != at && self.runs(from)) else {
            return;
        };
        let length = self.disks[at].log.len();
        let greeter = &mut self.disks[from];
        if let Role::Leader { matched, .. } = &mut greeter.role {
            if matched[at].min(greeter.committed) > length {
                (self.disks[at].life, self.disks[at].forgot) = (Life::Lost, false);
                return self.say(|| format!("{from} tells {at} that it has forgotten something"));
            }
            if !call.greeted.has(from) {
                matched[at] = 0; // it begins anew with each life
            }
        }
        let configuration = greeter.newest().1;
        configuration
            .voters()
            .chain(configuration.outgoing())
            .for_each(|incarnation| call.awaited.add(disk_of(incarnation)));
        call.greeted.add(from);
        call.longest = call.longest.max(greeter.end());
        call.highest_term = call.highest_term.max(greeter.term);
        self.disks[at].startup_wait = Some(call);
        if self.has_called(at)
            && self.holds(Rule::HighestTermTaken)
            && call.highest_term >= self.disks[at].term
        {
            (self.disks[at].term, self.disks[at].vote) = (call.highest_term, Vote::Spent);
        }
    }

    /// Whether every voter has greeted it since its start, as far as it knows who votes.
    pub(super) fn has_called(&self, at: usize) -> bool {
        let Some(call) = self.disks[at].startup_wait else { return true };
        let configuration = self.disks[at].newest().1;
        let voters = configuration.voters().chain(configuration.outgoing()).map(disk_of);
        voters.chain(call.awaited.iter()).all(|voter| voter == at || call.greeted.has(voter))
    }

    /// Whether this node votes, for itself or another, for a log that ends in `end`.
    pub(super) fn supports(&self, at: usize, end: (u64, usize)) -> bool {
        let longest = self.disks[at].startup_wait.map_or((0, 0), |call| call.longest);
        self.has_called(at) && (end >= longest || !self.holds(Rule::LongestLogKept))
    }
}
