//! Read stamps, which let a linearizable read from a follower's own process skip the leader's round of heartbeats.
//!
//! Before it answers a read, a leader must hear from a quorum that it still leads. A client that runs inside a
//! follower's process can bring that follower's answer along: it copies the follower's current [`ReadStamp`] into its
//! request. If the follower and the leader are a quorum, as in a cluster of three, the leader needs no further
//! confirmation.
//!
//! This is safe because the stamp says what a heartbeat response would say: after the read began, the follower was
//! still in the leader's term. Suppose that a write of a later term had been acknowledged before the read began. A
//! quorum would have stored that term, and any quorum includes the follower or the leader. Terms never decrease, so the
//! two could not both be in the earlier term. Every other acknowledged write is within the leader's commit index
//! (thesis 6.4).
//!
//! **A stamp confirms only the read that carries it.** It may arrive long after its follower has voted for another
//! leader, so it counts neither for other reads nor as a sign of life.

use raftmap_storage::types::{Index, Term};
use serde::{Deserialize, Serialize};

use super::{Incarnation, Raft, RaftRole};

/// A voter's statement that it follows the leader of a term.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadStamp {
    /// The follower's node id, and the id of its data directory.
    pub voter: Incarnation,
    /// The follower's current term.
    pub term: Term,
}

impl Raft {
    /// Returns the stamp for reads that have begun by now. Returns `None` unless this node is a voter that has heard
    /// from its term's leader since it started.
    ///
    /// The caller must withdraw an earlier stamp before it carries out any part of the next [`Ready`](super::Ready).
    pub fn read_stamp(&self) -> Option<ReadStamp> {
        let core = &self.core;
        let voter = Incarnation { id: core.id(), disk: core.config.disk };
        let has_leader = matches!(&self.role, RaftRole::Follower(follower) if follower.leader.is_some());

        // Like a heartbeat response, a stamp may name only a term that a crash cannot undo.
        let is_durable = core.disk.is_durable_in_term(core.term());
        let may_stamp =
            has_leader && is_durable && core.is_bootstrapped() && core.configuration().has_vote(voter);
        if !may_stamp {
            return None;
        }

        Some(ReadStamp { voter, term: core.term() })
    }

    /// Returns the index that must be applied before a read with this stamp is answered. Returns `None` if the stamp
    /// does not suffice, so that the read needs a [round of heartbeats](Self::read_index).
    pub fn stamped_read_index(&self, stamp: ReadStamp) -> Option<Index> {
        let RaftRole::Leader(leader) = &self.role else { return None };
        let core = &self.core;

        // The stamp must be of this term. Until this term's no-op commits, the commit index may lag (thesis 6.4).
        if stamp.term != core.term() || core.committed < leader.first {
            return None;
        }

        // The stamp counts only if the follower's response to a heartbeat would count.
        let follower = leader.peers.get(&stamp.voter.id)?;
        let is_counted =
            core.configuration().has_vote(stamp.voter) && follower.counts_for_reads(stamp.voter.disk);
        if !is_counted {
            return None;
        }

        let pair = [core.id(), stamp.voter.id];
        let is_quorum = core.configuration().is_quorum(|voter| pair.contains(&voter.id));
        if is_quorum { Some(core.committed) } else { None }
    }
}
