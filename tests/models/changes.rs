//! Changes of members. What a leader would like is drawn at random, nonsense too: `Configuration::may_follow` says
//! whether it may append that.

use std::collections::BTreeSet;
use std::sync::Arc;

use raftmap::raft::Version;
use raftmap::raft::membership::configuration::{Configuration, Incarnation, Member, Role as Seated};

use super::disk::{DISKS, Disk, Life, Role, disk_of, first_incarnation, incarnation};
use super::rules::Rule;
use super::world::{Fault, World};

impl World {
    pub(super) fn change_members(&mut self, at: usize) {
        let before = self.disks[at].newest().1.clone();
        if !self.may_change(at, before.is_joint()) {
            return;
        }
        let disk = incarnation(self.any_disk());
        let next = self.draw_configuration(at, disk, &before);
        let stays =
            next.voters().any(|voter| voter == incarnation(at)) || !self.holds(Rule::NobodyRemovesItself);
        if next == *before || !stays || !self.may_follow(&next, &before) {
            return;
        }
        let is_new = |disk: &usize| match before.cluster_version {
            Version::V1 => {
                next.names(incarnation(*disk))
                    && first_incarnation(incarnation(*disk).id) != incarnation(*disk)
            }
            _ => next.names(incarnation(*disk)) && !before.names(incarnation(*disk)),
        };
        // Of the first configuration with disks several may be new.
        let newcomers: Vec<usize> = (0..DISKS).filter(is_new).collect();
        if !newcomers.into_iter().all(|disk| self.begin(disk)) {
            return;
        }
        self.append(at, Some(Arc::new(next)));
    }

    /// Whether a leader may append a configuration now.
    fn may_change(&self, at: usize, is_joint: bool) -> bool {
        let disk = &self.disks[at];
        let Role::Leader { first, .. } = disk.role else { return false };
        let (own_term, newest) = (disk.committed >= first, disk.committed >= disk.newest().0);
        if !self.holds(Rule::NewestCommittedFirst) {
            return own_term || is_joint;
        }
        match is_joint {
            true => own_term && newest || !self.holds(Rule::JointCommittedFirst),
            // Who does not wait for its own term takes what it finds in its log for committed.
            false => own_term && newest || !own_term && !self.holds(Rule::OwnTermFirst),
        }
    }

    fn may_follow(&self, next: &Configuration, before: &Configuration) -> bool {
        // Of two voters one that forgets is one too many.
        let enough = self.fault == Fault::Loss || next.voters().count() >= 3;
        if self.holds(Rule::JointSteps) {
            return enough && next.may_follow(before).is_ok();
        }
        let voters = |configuration: &Configuration| configuration.voters().collect::<BTreeSet<_>>();
        let moved = voters(next).symmetric_difference(&voters(before)).count();
        let one_at_a_time = moved <= 1 || before.cluster_version.has_static_membership();
        enough && next.outgoing.is_empty() && next.voters().next().is_some() && one_at_a_time
    }

    /// Another configuration, which does something for or against `disk`.
    fn draw_configuration(&mut self, at: usize, disk: Incarnation, before: &Configuration) -> Configuration {
        let mut next = before.left();
        if before.cluster_version.has_static_membership() {
            next.cluster_version = Version::V2;
            next.members.iter_mut().for_each(|(id, member)| member.disk = first_incarnation(*id).disk);
            // A founder's disk may have been lost by now, and another one says hello in its place.
            if let Some(member) = next.members.get_mut(&disk.id).filter(|_| self.random.one_in(2)) {
                member.disk = disk.disk;
            }
            return next;
        }
        if before.is_joint() && !self.random.one_in(8) {
            return next;
        }
        match self.random.below(4) {
            0 => {
                let learner = Member { disk: disk.disk, role: Seated::Learner, address: None };
                let member = next.members.entry(disk.id).or_insert_with(|| learner.clone());
                // Another disk takes over a seat, or a voter becomes a learner: neither may be.
                if member.disk != disk.disk { member.disk = disk.disk } else { *member = learner }
            }
            1 => {
                next.members.remove(&disk.id);
            }
            _ => self.give_vote(at, disk, &mut next),
        }
        if !next.voters().eq(before.voters()) && self.holds(Rule::JointSteps) && !self.random.one_in(8) {
            next.outgoing = before.voting();
        }
        next
    }

    /// To a learner that has what is committed; sometimes another leaves at once.
    fn give_vote(&mut self, at: usize, disk: Incarnation, next: &mut Configuration) {
        let gone = incarnation(self.any_disk()).id;
        let instead = self.random.one_in(2) && gone != disk.id;
        let Role::Leader { matched, .. } = self.disks[at].role else { return };
        let Some(member) = next.members.get_mut(&disk.id).filter(|member| member.disk == disk.disk) else {
            return;
        };
        if member.role == Seated::Voter || matched[disk_of(disk)] < self.disks[at].committed {
            return;
        }
        member.role = Seated::Voter;
        if instead {
            next.members.remove(&gone);
        }
    }

    /// A new disk gets a seat, and has nothing yet.
    fn begin(&mut self, disk: usize) -> bool {
        let is_new = !self.named.has(disk) || !self.holds(Rule::RetiredStaysOut);
        if !is_new || self.disks[disk].life == Life::Lost {
            return false;
        }
        self.named.add(disk);
        match self.holds(Rule::EmptyIsSilent) {
            true => self.disks[disk].life = Life::Empty,
            false => self.disks[disk] = Disk::new(&self.disks[disk].log[..1], 0),
        }
        self.say(|| format!("{disk} begins"));
        true
    }
}
