//! The restrictions on a restarted node, whose data directory may have lost data or be a stale copy.
//!
//! Only the node's peers can tell, and each does so in a [greeting](super::greeting). A peer may have restarted too and
//! remember nothing, so the node also takes these precautions:
//!
//! 1. Until every voter has greeted it, the node does not vote, campaign or respond to a leader. It waits for a voter
//!    that is down no longer than `RaftConfig::startup_check_timeout`.
//! 2. The node adopts the highest term of any greeting. It casts no vote in that term, because it may have voted
//!    already.
//! 3. The node does not vote or campaign for a log that is behind the *longest log*, the most up-to-date log in any
//!    greeting. The entries that the node has lost may survive only in that log.
//!
//! The third restriction ends once the node holds everything that a leader has committed in its own term. The voter
//! with the longest log may have died, so without a leader the restriction also expires, after
//! `RaftConfig::vote_restriction_timeout`.

use std::collections::BTreeSet;

use raftmap_storage::types::{Index, Position, Term};

use crate::raft::membership::configuration::{Configuration, Incarnation, WILDCARD_DISK_ID};

/// A startup check in progress, or its result.
#[derive(Debug)]
pub(in crate::raft) struct StartupCheck {
    /// The peers whose greetings have arrived.
    greeted: BTreeSet<Incarnation>,
    /// The voters in those peers' configurations. This node's own configuration may be outdated.
    voters: BTreeSet<Incarnation>,
    /// The highest term of any greeting.
    pub(in crate::raft) term: Term,
    /// The last entry of the most up-to-date log in any greeting.
    longest: Position,
    /// Whether the check is still waiting for voters.
    pub(in crate::raft) is_open: bool,
    /// While the check is waiting, the tick at which the wait ends. Afterwards, the tick at which the restriction on
    /// votes expires.
    pub(in crate::raft) until: u64,
}

impl StartupCheck {
    /// Starts a check that waits for greetings until tick `until` at the latest.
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

    /// Records a greeting from the peer `by`, which is in `term`, whose log ends in `last`, and whose newest
    /// configuration has `voters`.
    pub(in crate::raft) fn on_greeting(
        &mut self,
        by: Incarnation,
        term: Term,
        last: Position,
        voters: &[Incarnation],
    ) {
        self.greeted.insert(by);
        self.voters.extend(voters);
        self.term = self.term.max(term);
        if log_rank(last) > log_rank(self.longest) {
            self.longest = last;
        }
    }

    /// Returns whether a greeting is still missing from any voter of `configuration`, or of a peer's configuration.
    /// `own` is this node.
    pub(in crate::raft) fn has_outstanding_greeting(
        &self,
        own: Incarnation,
        configuration: &Configuration,
    ) -> bool {
        let own_voters = configuration.voters().chain(configuration.outgoing());
        let mut voters = own_voters.chain(self.voters.iter().copied());
        voters.any(|voter| voter.id != own.id && !self.has_greeted(voter))
    }

    /// Returns whether a greeting has arrived from the data directory that a configuration records for `voter`. If the
    /// configuration records none, any directory with that node id will do.
    fn has_greeted(&self, voter: Incarnation) -> bool {
        let accepts_any_disk = voter.disk == WILDCARD_DISK_ID;
        self.greeted.iter().any(|peer| peer.id == voter.id && (accepts_any_disk || peer.disk == voter.disk))
    }

    /// Returns whether a log that ends in `last` is at least as up to date as every log in the greetings.
    pub(in crate::raft) fn covers_longest_log(&self, last: Position) -> bool {
        log_rank(last) >= log_rank(self.longest)
    }
}

/// Returns the key by which elections compare logs: the last entry's term, then its index (Raft paper 5.4.1).
fn log_rank(last: Position) -> (Term, Index) {
    (last.term, last.index)
}

#[cfg(test)]
mod tests {
    use raftmap_storage::types::{DiskId, NodeId};

    use super::*;

    fn incarnation(id: u64, disk: u8) -> Incarnation {
        Incarnation { id: NodeId(id), disk: DiskId([disk; 16]) }
    }

    fn first(voters: u64) -> Configuration {
        Configuration::from_bootstrap_voters(&(1..=voters).map(NodeId).collect())
    }

    #[test]
    fn the_startup_check_waits_for_every_voter() {
        let mut call = StartupCheck::new(9);
        let waits = |call: &StartupCheck| call.has_outstanding_greeting(incarnation(1, 1), &first(3));
        assert!(waits(&call));
        assert!(!call.has_outstanding_greeting(incarnation(1, 1), &first(1)), "a node alone");
        call.on_greeting(incarnation(2, 2), Term(1), Position::ZERO, &[]);
        assert!(waits(&call));
        call.on_greeting(incarnation(3, 3), Term(1), Position::ZERO, &[]);
        assert!(!waits(&call));
    }

    #[test]
    fn the_startup_check_matches_disk_ids_and_waits_for_voters_learned_from_peers() {
        let mut call = StartupCheck::new(9);
        let mut configuration = first(2);
        configuration.members.get_mut(&NodeId(2)).unwrap().disk = incarnation(2, 2).disk;
        let waits = |call: &StartupCheck| call.has_outstanding_greeting(incarnation(1, 1), &configuration);
        call.on_greeting(incarnation(2, 7), Term(1), Position::ZERO, &[]);
        assert!(waits(&call), "another disk of node 2 is not the configured voter");
        call.on_greeting(
            incarnation(2, 2),
            Term(1),
            Position::ZERO,
            &[incarnation(1, 1), incarnation(2, 2), incarnation(4, 4)],
        );
        assert!(waits(&call), "node 4 has become a voter");
        call.on_greeting(incarnation(4, 4), Term(1), Position::ZERO, &[]);
        assert!(!waits(&call));
    }

    #[test]
    fn the_startup_check_records_the_highest_term_and_the_most_up_to_date_log() {
        let mut call = StartupCheck::new(9);
        call.on_greeting(incarnation(2, 2), Term(7), Position::new(5, 4), &[]);
        call.on_greeting(incarnation(3, 3), Term(6), Position::new(9, 3), &[]);
        assert_eq!(call.term, Term(7));
        assert!(call.covers_longest_log(Position::new(5, 4)) && call.covers_longest_log(Position::new(1, 5)));
        assert!(
            !call.covers_longest_log(Position::new(9, 3)) && !call.covers_longest_log(Position::new(4, 4))
        );
    }
}
