//! Elections: who may ask, who answers, and whose answers are enough.

use std::borrow::Cow;

use raftmap::raft::membership::configuration::{Configuration, Incarnation, Tally};

use super::disk::{DISKS, Role, Set, Vote, incarnation, is_of};
use super::rules::Rule;
use super::world::World;

/// Where a world ends.
const TERM_MAX: u64 = 60;

impl World {
    pub(super) fn campaign(&mut self, at: usize) {
        let disk = &self.disks[at];
        let may = disk.newest().1.has_vote(incarnation(at)) || !self.holds(Rule::VotersCampaign);
        if disk.leads() || disk.term >= TERM_MAX || !may || !self.supports(at, disk.end()) {
            return;
        }
        let disk = &mut self.disks[at];
        (disk.term, disk.vote, disk.role) =
            (disk.term + 1, Vote::To(at), Role::Candidate { votes: [at].into_iter().collect() });
        let term = disk.term;
        self.say(|| format!("{at} campaigns in term {term}"));
        self.count_votes(at);
    }

    pub(super) fn ask_for_vote(&mut self, at: usize) {
        let voter = self.any_disk();
        let (term, end) = (self.disks[at].term, self.disks[at].end());
        // Every disk of a node that the configuration names is asked. Whose answers count is another question.
        let asks = voter != at && self.disks[at].newest().1.disk_of(incarnation(voter).id).is_some();
        if !asks || !self.runs(voter) || self.disks[voter].term > term {
            return;
        }
        self.disks[voter].see(term);
        let disk = &self.disks[voter];
        let free = match disk.vote {
            Vote::Free => !disk.leads(),
            Vote::To(other) => {
                other == at
                    || !self.holds(Rule::VotesGoToDisks) && incarnation(other).id == incarnation(at).id
            }
            Vote::Spent => false,
        };
        if !free || end < disk.end() || !self.supports(voter, end) {
            return;
        }
        let disk = &mut self.disks[voter];
        (disk.vote, disk.role) = (Vote::To(at), Role::Follower);
        if let Role::Candidate { votes } = &mut self.disks[at].role {
            votes.add(voter);
        }
        self.say(|| format!("{voter} votes for {at} in term {term}"));
        self.count_votes(at);
    }

    fn count_votes(&mut self, at: usize) {
        let disk = &self.disks[at];
        let Role::Candidate { votes } = disk.role else { return };
        if !self.elects(disk.newest().1, votes) {
            return;
        }
        let term = disk.term;
        self.say(|| format!("{at} leads in term {term}"));
        if let Some(other) = self.leaders.insert(term, at) {
            return self.breaks(format!("two reigns in term {term}, of {other} and {at}"));
        }
        self.reign(at);
    }

    /// Begins with an entry of its own.
    pub(super) fn reign(&mut self, at: usize) {
        let first = self.disks[at].log.len() + 1;
        self.disks[at].role = Role::Leader { matched: [0; DISKS], first };
        self.append(at, None);
    }

    /// Whether these votes are enough.
    pub(super) fn elects(&self, configuration: &Configuration, votes: Set) -> bool {
        let granted = |incarnation: Incarnation| match self.holds(Rule::AnswersCountByDisk) {
            true => (0..DISKS).any(|disk| votes.has(disk) && is_of(incarnation, disk)),
            false => {
                (0..DISKS).any(|disk| votes.has(disk) && super::disk::incarnation(disk).id == incarnation.id)
            }
        };
        self.as_counted(configuration).tally(|incarnation| granted(incarnation).then_some(true)) == Tally::Won
    }

    /// The configuration as majorities are counted by it.
    pub(super) fn as_counted<'a>(&self, configuration: &'a Configuration) -> Cow<'a, Configuration> {
        match self.holds(Rule::OutgoingCount) {
            true => Cow::Borrowed(configuration),
            false => Cow::Owned(configuration.left()),
        }
    }
}
