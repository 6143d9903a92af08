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
//!
//! For a [suspect](super::suspicion) node, neither timeout applies.

use std::collections::BTreeSet;

use raftmap_storage::types::{Index, NodeId, Position, Term};

use super::greeting::Greeting;
use crate::raft::membership::configuration::{Configuration, Incarnation, WILDCARD_DISK_ID};

/// A startup check in progress, or its result.
#[derive(Debug)]
pub(in crate::raft) struct StartupCheck {
    /// The peers whose greetings have arrived.
    greeted: BTreeSet<Incarnation>,
    /// Those of them that were not intact.
    pub(super) doubtful: BTreeSet<Incarnation>,
    /// The voters in those peers' configurations. This node's own configuration may be outdated.
    voters: BTreeSet<Incarnation>,
    /// The highest term of any greeting.
    pub(in crate::raft) term: Term,
    /// The last entry of the most up-to-date log in any greeting, or a later entry that is known to be committed.
    pub(super) longest: Position,
    /// The last entry of the most up-to-date log in any greeting, and that log's incoming and then outgoing voters.
    newest: (Position, Vec<Incarnation>),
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
            doubtful: BTreeSet::new(),
            newest: (Position::ZERO, Vec::new()),
            voters: BTreeSet::new(),
            term: Term(0),
            longest: Position::ZERO,
            is_open: true,
            until,
        }
    }

    /// Records a greeting from the peer `by`, which is in `term`.
    pub(in crate::raft) fn on_greeting(&mut self, by: Incarnation, term: Term, greeting: &Greeting) {
        self.greeted.insert(by);
        if greeting.testimony.is_some_and(|testimony| !testimony.is_intact) {
            self.doubtful.insert(by);
        } else {
            self.doubtful.remove(&by);
        }

        self.voters.extend(&greeting.voters);
        self.term = self.term.max(term);
        self.require(greeting.last);
        if log_rank(greeting.last) > log_rank(self.newest.0) {
            self.newest = (greeting.last, greeting.voters.clone());
        }
    }

    /// Supports no log from now on that is behind `entry`.
    pub(super) fn require(&mut self, entry: Position) {
        if log_rank(entry) > log_rank(self.longest) {
            self.longest = entry;
        }
    }

    /// Returns the voters for whose greetings the suspect node `own` waits. Its log ends in `last`, and has
    /// `configuration`.
    ///
    /// The voters are those of the most up-to-date log, because an old copy may list members that are long gone. If half of
    /// them are intact, one of those was in every quorum, and so that log has every committed entry.
    pub(super) fn voters_to_clear(
        &self,
        own: Incarnation,
        configuration: &Configuration,
        last: Position,
    ) -> Vec<NodeId> {
        let own_voters: Vec<_> = configuration.voters().chain(configuration.outgoing()).collect();
        let voters = if log_rank(self.newest.0) > log_rank(last) { &self.newest.1 } else { &own_voters };

        // The only voter has no witness but its learners.
        if *voters == [own] {
            let members =
                configuration.members.iter().map(|(id, member)| Incarnation { id: *id, disk: member.disk });
            return members
                .filter(|member| *member != own && !self.has_greeted(*member))
                .map(|member| member.id)
                .collect();
        }

        // The two sets of a joint configuration are sorted, and share their leader, so the second begins where ids stop rising.
        let is_intact = |voter: &&Incarnation| self.has_greeted(**voter) && !self.doubtful.contains(voter);
        let is_half_intact = |set: &[Incarnation]| 2 * set.iter().filter(is_intact).count() >= set.len();
        if voters.chunk_by(|one, next| one.id < next.id).all(is_half_intact) {
            return Vec::new();
        }

        let silent = voters.iter().filter(|voter| voter.id != own.id && !self.has_greeted(**voter));
        silent.map(|voter| voter.id).collect::<BTreeSet<_>>().into_iter().collect()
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
pub(super) fn log_rank(last: Position) -> (Term, Index) {
    (last.term, last.index)
}

#[cfg(test)]
mod tests {
    use raftmap_storage::types::DiskId;

    use super::*;

    fn incarnation(id: u64, disk: u8) -> Incarnation {
        Incarnation { id: NodeId(id), disk: DiskId([disk; 16]) }
    }

    fn greeting(last: Position, voters: &[Incarnation]) -> Greeting {
        Greeting { to: Default::default(), last, voters: voters.to_vec(), known: None, testimony: None }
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
        call.on_greeting(incarnation(2, 2), Term(1), &greeting(Position::ZERO, &[]));
        assert!(waits(&call));
        call.on_greeting(incarnation(3, 3), Term(1), &greeting(Position::ZERO, &[]));
        assert!(!waits(&call));
    }

    #[test]
    fn the_startup_check_matches_disk_ids_and_waits_for_voters_learned_from_peers() {
        let mut call = StartupCheck::new(9);
        let mut configuration = first(2);
        configuration.members.get_mut(&NodeId(2)).unwrap().disk = incarnation(2, 2).disk;
        let waits = |call: &StartupCheck| call.has_outstanding_greeting(incarnation(1, 1), &configuration);
        call.on_greeting(incarnation(2, 7), Term(1), &greeting(Position::ZERO, &[]));
        assert!(waits(&call), "another disk of node 2 is not the configured voter");
        call.on_greeting(
            incarnation(2, 2),
            Term(1),
            &greeting(Position::ZERO, &[incarnation(1, 1), incarnation(2, 2), incarnation(4, 4)]),
        );
        assert!(waits(&call), "node 4 has become a voter");
        call.on_greeting(incarnation(4, 4), Term(1), &greeting(Position::ZERO, &[]));
        assert!(!waits(&call));
    }

    #[test]
    fn the_startup_check_records_the_highest_term_and_the_most_up_to_date_log() {
        let mut call = StartupCheck::new(9);
        call.on_greeting(incarnation(2, 2), Term(7), &greeting(Position::new(5, 4), &[]));
        call.on_greeting(incarnation(3, 3), Term(6), &greeting(Position::new(9, 3), &[]));
        assert_eq!(call.term, Term(7));
        assert!(call.covers_longest_log(Position::new(5, 4)) && call.covers_longest_log(Position::new(1, 5)));
        assert!(
            !call.covers_longest_log(Position::new(9, 3)) && !call.covers_longest_log(Position::new(4, 4))
        );
    }
}
