//! What a node waits for when it starts again. Its disk may have lost something since it last spoke, or be an
//! older copy, and nothing on it says so: only the others can.
//!
//! 1. Before every voter has greeted it, it neither votes nor campaigns nor answers a leader. One that is down
//!    is waited for no longer than [`Config::startup_check`](crate::raft::config::Config::startup_check).
//! 2. The highest term that it was greeted in becomes its own, and it gives no vote in that one: it may have
//!    given it before.
//! 3. It votes and campaigns for no log behind the longest that it was greeted with, until it holds all that a
//!    leader has committed in its own term: what it has lost may be on the disk of that one voter alone. Who
//!    has the longest log may have died since, so that without a leader this ends after
//!    [`Config::longest_log_counts`](crate::raft::config::Config::longest_log_counts).

use std::collections::BTreeSet;

use raftmap_storage::types::{Index, NodeId, Position, Term};

use crate::raft::membership::configuration::{ANY_DISK, Configuration, Incarnation};

/// A roll call that is under way, or what came of it.
#[derive(Debug)]
pub(in crate::raft) struct StartupCheck {
    /// Whose greeting has come.
    greeted: BTreeSet<Incarnation>,
    /// Who votes by the configurations of those: ours may be an old one.
    voters: BTreeSet<Incarnation>,
    /// The highest term of a greeting.
    pub(in crate::raft) term: Term,
    /// The last entry of the longest log.
    longest: Position,
    /// Whether voters are still waited for.
    pub(in crate::raft) is_open: bool,
    /// The tick at which that ends, or what came of it no longer counts.
    pub(in crate::raft) until: u64,
}

impl StartupCheck {
    pub(in crate::raft) fn new(until: u64) -> Self {
        Self {
            greeted: BTreeSet::new(),
            voters: BTreeSet::new(),
            term: Term(0),
            longest: Position::ZERO,
            is_open: true,
            until,
        }
    }

    /// A node in `term`, whose log ends in `last`, has greeted us. These vote by its newest configuration.
    pub(in crate::raft) fn greeted(
        &mut self,
        by: Incarnation,
        term: Term,
        last: Position,
        voters: &[Incarnation],
    ) {
        self.greeted.insert(by);
        self.voters.extend(voters);
        self.term = self.term.max(term);
        if end(last) > end(self.longest) {
            self.longest = last;
        }
    }

    /// Whether a voter is still to greet us: by our own newest configuration, or by one that we heard of. `greets`:
    /// whether a node does so at all.
    pub(in crate::raft) fn waits(
        &self,
        own: Incarnation,
        configuration: &Configuration,
        greets: impl Fn(NodeId) -> bool,
    ) -> bool {
        let is = |named: Incarnation, incarnation: &Incarnation| {
            named.id == incarnation.id && [incarnation.disk, ANY_DISK].contains(&named.disk)
        };
        let voters =
            configuration.voters().chain(configuration.outgoing()).chain(self.voters.iter().copied());
        voters
            .filter(|voter| voter.id != own.id && greets(voter.id))
            .any(|voter| !self.greeted.iter().any(|incarnation| is(voter, incarnation)))
    }

    /// Whether a log that ends in `last` is not behind the longest one.
    pub(in crate::raft) fn supports(&self, last: Position) -> bool {
        end(last) >= end(self.longest)
    }
}

/// What logs are compared by in elections (Raft paper 5.4.1).
fn end(last: Position) -> (Term, Index) {
    (last.term, last.index)
}

#[cfg(test)]
mod tests {
    use raftmap_storage::types::DiskId;

    use super::*;

    fn incarnation(id: u64, disk: u8) -> Incarnation {
        Incarnation { id: NodeId(id), disk: DiskId([disk; 16]) }
    }

    fn first(voters: u64) -> Configuration {
        Configuration::first(&(1..=voters).map(NodeId).collect())
    }

    #[test]
    fn every_voter_is_waited_for_that_can_greet() {
        let mut call = StartupCheck::new(9);
        let waits = |call: &StartupCheck| call.waits(incarnation(1, 1), &first(3), |id| id != NodeId(3));
        assert!(waits(&call));
        assert!(!call.waits(incarnation(1, 1), &first(1), |_| true), "a node alone");
        call.greeted(incarnation(2, 2), Term(1), Position::ZERO, &[]);
        assert!(!waits(&call), "node 3 speaks the first protocol");
        assert!(call.waits(incarnation(1, 1), &first(3), |_| true));
    }

    #[test]
    fn a_voter_is_a_disk_and_newer_voters_count_too() {
        let mut call = StartupCheck::new(9);
        let mut configuration = first(2);
        configuration.members.get_mut(&NodeId(2)).unwrap().disk = incarnation(2, 2).disk;
        let waits = |call: &StartupCheck| call.waits(incarnation(1, 1), &configuration, |_| true);
        call.greeted(incarnation(2, 7), Term(1), Position::ZERO, &[]);
        assert!(waits(&call), "another disk of node 2 knows nothing of us");
        call.greeted(
            incarnation(2, 2),
            Term(1),
            Position::ZERO,
            &[incarnation(1, 1), incarnation(2, 2), incarnation(4, 4)],
        );
        assert!(waits(&call), "node 4 votes by now");
        call.greeted(incarnation(4, 4), Term(1), Position::ZERO, &[]);
        assert!(!waits(&call));
    }

    #[test]
    fn the_highest_term_and_the_longest_log_count() {
        let mut call = StartupCheck::new(9);
        call.greeted(incarnation(2, 2), Term(7), Position::new(5, 4), &[]);
        call.greeted(incarnation(3, 3), Term(6), Position::new(9, 3), &[]);
        assert_eq!(call.term, Term(7));
        assert!(call.supports(Position::new(5, 4)) && call.supports(Position::new(1, 5)));
        assert!(!call.supports(Position::new(9, 3)) && !call.supports(Position::new(4, 4)));
    }
}
