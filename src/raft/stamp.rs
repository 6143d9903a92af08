//! Read stamps: a linearizable read from a follower's own process needs no round of heartbeats, if that follower and the leader
//! are a quorum.
//!
//! A stamp says what the follower's answer to a heartbeat would say: after the read began, it was still in the leader's term. A
//! write from a later term, acknowledged before the read began, would need a quorum that had stored that term. Such a quorum has
//! one of the two, and terms never fall. Any other acknowledged write is within the leader's commit index (thesis 6.4).
//!
//! **A stamp confirms only the read that carries it.** It may arrive long after its follower has voted for another leader, so it
//! is no answer to a round, and no sign of life.

use raftmap_storage::types::{Index, Term};
use serde::{Deserialize, Serialize};

use super::{Incarnation, Raft, RaftRole};

/// A voter's word that it follows the leader of a term.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadStamp {
    /// The follower.
    pub voter: Incarnation,
    /// Its term.
    pub term: Term,
}

impl Raft {
    /// The stamp for reads that have begun by now, if this node is a voter that has heard its term's leader in this run. Withdraw
    /// an earlier stamp before anything of the next [`Ready`](super::Ready) is carried out.
    pub fn read_stamp(&self) -> Option<ReadStamp> {
        let core = &self.core;
        let voter = Incarnation { id: core.id(), disk: core.config.disk };
        let is_led = matches!(&self.role, RaftRole::Follower(follower) if follower.leader.is_some());
        // A heartbeat is answered only in a durable term, too.
        let is_durable = core.disk.is_durable_in_term(core.term());
        let may_stamp =
            is_led && is_durable && core.is_bootstrapped() && core.configuration().has_vote(voter);
        may_stamp.then_some(ReadStamp { voter, term: core.term() })
    }

    /// The index that must be applied before the read with this stamp is served. `None`: the read needs a
    /// [round](Self::read_index).
    pub fn stamped_read_index(&self, stamp: ReadStamp) -> Option<Index> {
        let RaftRole::Leader(leader) = &self.role else { return None };
        let core = &self.core;
        let is_current = stamp.term == core.term() && core.committed >= leader.first;
        let follower = leader.peers.get(&stamp.voter.id)?;
        let is_counted =
            core.configuration().has_vote(stamp.voter) && follower.counts_for_reads(stamp.voter.disk);
        let is_quorum =
            core.configuration().is_quorum(|voter| [core.id(), stamp.voter.id].contains(&voter.id));
        (is_current && is_counted && is_quorum).then_some(core.committed)
    }
}
