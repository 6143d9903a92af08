//! Whether a node whose log is empty begins the cluster together with the others, or waits for them to take
//! it in.
//!
//! A founder that comes late writes the same first entry as all others and is an ordinary follower. Only a
//! disk that takes the place of another must not do so: that one may have promised what this one would deny.
//! So the others are asked first, by their hellos, by which disk they know this node.
//!
//! | the others                                                          | so this node |
//! |---------------------------------------------------------------------|--------------|
//! | one knows it by another disk, or has a log whose rosters name disks | joins        |
//! | all have said hello                                                 | founds       |
//! | a majority with this node has, for so long as [`PATIENCE`] says     | founds       |
//! | either, but only with those of 0.1.0, which remembers no disks      | joins        |
//! | it was told of none, and none has called within [`ALONE`]           | founds       |
//!
//! Whoever was started to join is none of the founders, and is not heard before it has a log. Where a member speaks protocol 1
//! alone, nobody can be taken in: whoever joins waits until that one is upgraded.

use std::collections::BTreeMap;
use std::time::Duration;

use raftmap_storage::types::{DiskId, NodeId};

use super::Met;
use crate::config::ticks;
use crate::raft::entry::Bootstrap;
use crate::wire::hello::DiskMark;

/// Longest election timeouts for which founders wait for one that does not come: 5 s by default. Programs that
/// start a majority wait 10 s for a leader.
const PATIENCE: u32 = 10;
/// How long the only founder listens for members that joined an earlier disk of its id. Two of them dial every second;
/// a first call has 5 s by default.
const ALONE: Duration = Duration::from_secs(3);

/// See the module's description.
#[derive(Clone, Debug)]
pub struct Founding {
    bootstrap: Bootstrap,
    /// This node's disk.
    disk: DiskMark,
    /// What each other founder has said, if it has.
    others: BTreeMap<NodeId, Option<Met>>,
    /// Until a majority is enough.
    ticks: u32,
}

/// What becomes of an empty log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// That is not known yet.
    Wait,
    /// It begins with the bootstrap entry, though these founders have not said hello.
    Found { without: Vec<NodeId> },
    /// A leader fills it, once these members speak a newer protocol.
    Join { older: Vec<NodeId> },
}

impl Founding {
    /// Of the cluster that `bootstrap` describes, by node `id` on `disk`, where the longest election timeout
    /// has so many ticks.
    pub fn new(bootstrap: Bootstrap, id: NodeId, disk: DiskId, longest_election: u32) -> Self {
        let others = bootstrap.voters.iter().filter(|voter| **voter != id).map(|voter| (*voter, None));
        let others: BTreeMap<_, _> = others.collect();
        let ticks = if others.is_empty() { ticks(ALONE) } else { longest_election.saturating_mul(PATIENCE) };
        Self { bootstrap, disk: DiskMark::of(disk), others, ticks }
    }

    pub(super) fn bootstrap(&self) -> &Bootstrap {
        &self.bootstrap
    }

    pub(super) fn tick(&mut self) {
        self.ticks = self.ticks.saturating_sub(1);
    }

    pub(super) fn met(&mut self, met: Met) {
        // A member that came later knows as well as a founder that the cluster exists.
        let counts = if met.requires > 1 { met.begun } else { self.others.contains_key(&met.seat.id) };
        if counts {
            self.others.insert(met.seat.id, Some(met));
        }
    }

    pub(super) fn verdict(&self) -> Verdict {
        let said = || self.others.values().flatten();
        let is_replaced = |met: &Met| met.requires > 1 || met.knows.is_some_and(|disk| disk != self.disk);
        let older = || said().filter(|met| met.speaks <= 1).map(|met| met.seat.id).collect();
        if said().any(is_replaced) {
            return Verdict::Join { older: older() };
        }
        let without: Vec<NodeId> =
            self.others.iter().filter(|(_, said)| said.is_none()).map(|(id, _)| *id).collect();
        let is_majority = |others: usize| 2 * (others + 1) > self.others.len() + 1;
        let have_all_come = without.is_empty() && !self.others.is_empty();
        if !(have_all_come || self.ticks == 0 && is_majority(said().count())) {
            Verdict::Wait
        } else if is_majority(said().filter(|met| met.remembers).count()) {
            Verdict::Found { without }
        } else {
            Verdict::Join { older: older() }
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use raftmap_storage::types::ClusterId;

    use super::*;
    use crate::raft::Seat;

    const OURS: DiskId = DiskId([1; 16]);

    fn met(id: u64) -> Met {
        let seat = Seat { id: NodeId(id), disk: DiskId([id as u8; 16]) };
        let address = ([127, 0, 0, 1], 7000).into();
        Met { seat, speaks: 2, requires: 1, begun: false, knows: None, remembers: true, address }
    }

    #[track_caller]
    fn check(voters: u64, said: &[Met], patience: u32, expected: Verdict) {
        let voters = (1..=voters).map(NodeId).collect();
        let bootstrap = Bootstrap { cluster: ClusterId([9; 16]), voters, limits: Bytes::new() };
        let mut founding = Founding::new(bootstrap, NodeId(1), OURS, 1);
        said.iter().for_each(|met| founding.met(*met));
        (0..patience).for_each(|_| founding.tick());
        assert_eq!(founding.verdict(), expected, "{said:?}");
    }

    fn found(without: &[u64]) -> Verdict {
        Verdict::Found { without: without.iter().copied().map(NodeId).collect() }
    }

    #[test]
    fn founders_begin_when_all_have_said_hello() {
        check(3, &[], PATIENCE, Verdict::Wait);
        check(3, &[met(2)], 0, Verdict::Wait);
        check(3, &[met(2), met(2), met(7)], 0, Verdict::Wait);
        check(3, &[met(2), met(3)], 0, found(&[]));
    }

    /// Or each of two could wait for the other to take it in, after a third began.
    #[test]
    fn that_others_have_begun_is_no_reason_to_wait() {
        check(3, &[met(2), Met { begun: true, ..met(3) }], 0, found(&[]));
        check(3, &[met(2), Met { begun: true, knows: Some(DiskMark::of(OURS)), ..met(3) }], 0, found(&[]));
    }

    #[test]
    fn after_a_while_a_majority_is_enough() {
        check(3, &[met(2)], PATIENCE - 1, Verdict::Wait);
        check(3, &[met(2)], PATIENCE, found(&[3]));
        check(4, &[met(2)], PATIENCE, Verdict::Wait);
        check(5, &[met(2), met(4)], PATIENCE, found(&[3, 5]));
    }

    fn join(older: &[u64]) -> Verdict {
        Verdict::Join { older: older.iter().copied().map(NodeId).collect() }
    }

    #[test]
    fn a_disk_in_place_of_another_joins() {
        let knows = Some(DiskMark::of(DiskId([7; 16])));
        check(3, &[Met { knows, ..met(2) }], 0, join(&[]));
        check(3, &[met(2), Met { requires: 2, begun: true, ..met(3) }], PATIENCE, join(&[]));
    }

    #[test]
    fn emptied_founders_do_not_begin_anew_beside_members_that_came_later() {
        check(3, &[met(2), Met { requires: 2, begun: true, ..met(5) }], PATIENCE, join(&[]));
    }

    #[test]
    fn the_only_founder_listens_first() {
        check(1, &[], ticks(ALONE) - 1, Verdict::Wait);
        check(1, &[Met { requires: 2, ..met(2) }], ticks(ALONE), found(&[]));
        check(1, &[Met { requires: 2, begun: true, ..met(2) }], 0, join(&[]));
    }

    /// A second machine under a founder's id does not speak for it.
    #[test]
    fn who_only_joins_is_not_heard() {
        check(3, &[met(2), Met { requires: 2, ..met(3) }], 0, Verdict::Wait);
    }

    #[test]
    fn members_that_remember_no_disks_do_not_say_that_the_cluster_is_new() {
        let released = |id| Met { speaks: 1, begun: true, remembers: false, ..met(id) };
        check(3, &[released(2), released(3)], 0, join(&[2, 3]));
        check(3, &[released(2)], PATIENCE - 1, Verdict::Wait);
        check(3, &[released(2)], PATIENCE, join(&[2]));
        check(3, &[released(2), met(3)], 0, found(&[]));
        check(5, &[released(2), released(3), released(4), met(5)], 0, join(&[2, 3, 4]));
    }

    /// Whoever says hello first may be the one who knows least.
    #[test]
    fn beside_a_member_of_protocol_1_the_others_are_asked_too() {
        let knows = Some(DiskMark::of(DiskId([7; 16])));
        let older = Met { speaks: 1, begun: true, ..met(2) };
        check(3, &[older], 0, Verdict::Wait);
        check(3, &[older, met(3)], 0, found(&[]));
        check(3, &[older], PATIENCE, found(&[3]));
        check(3, &[older, Met { knows, ..met(3) }], 0, join(&[2]));
    }
}
