//! Counts how many more voters may fail before the cluster loses its quorum.
//!
//! An operator who reads "one voter may fail" may destroy a disk next, so the answer must not rest on old responses.
//! The leader therefore sends a new round of heartbeats ([`Raft::start_voter_liveness_check`]), and its caller polls
//! for the result ([`Raft::tolerance`]). A voter counts only if it
//!
//! - has answered a heartbeat that was sent after the check began, from the data directory that the configuration
//!   records,
//! - has a working disk according to its latest answer, and is not known to have a damaged map, and
//! - has acknowledged the newest configuration, and everything that was committed when the check began.
//!
//! For example, if four of five voters count, one more may fail. The leader counts itself if its own disk works and has
//! those entries. A deposed leader gets no such answers from a quorum, and so reports 0.

use raftmap_storage::types::{Index, NodeId, Term};

use super::leader::Leader;
use super::progress::{FollowerProgress, ReplicationMode};
use crate::raft::core::RaftCore;
use crate::raft::membership::configuration::Incarnation;
use crate::raft::{Raft, RaftRole, quorum};

/// The longest wait for a voter's answer, in milliseconds. Released clients give up on a server that has been silent
/// for 300 ms, and the difference allows for their round trip.
const FAULT_TOLERANCE_REPORT_TIMEOUT_MS: u64 = 200;

/// A count of the voters in progress, begun by [`Raft::start_voter_liveness_check`]. The caller keeps this value, and
/// the leader stores nothing for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VoterLivenessCheck {
    /// The leader's term, within which rounds are numbered.
    term: Term,
    /// The first round of heartbeats that was sent after the check began.
    round: u64,
    /// Everything that was committed when the check began is at or below this index.
    committed: Index,
    /// The tick at which the check began.
    began: u64,
}

/// The result of a [`VoterLivenessCheck`] so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ToleratedVoterFailures {
    /// A voter may still answer or catch up, and the timeout has not passed.
    Pending,
    /// The number of further voters that may fail while a quorum remains.
    Voters(usize),
    /// The term in which this node led has ended.
    NotLeader,
}

impl Raft {
    /// Sends a round of heartbeats to count the voters. Returns `None` if this node does not lead.
    pub fn start_voter_liveness_check(&mut self) -> Option<VoterLivenessCheck> {
        let RaftRole::Leader(leader) = &mut self.role else { return None };
        let core = &mut self.core;

        // A follower that has reconnected may have lost entries, which only its response to an append shows.
        for peer in leader.peers.values_mut() {
            peer.schedule_append_if_reconnected();
        }

        // A new leader's commit index may lag its predecessor's, but everything that was committed lies below the new
        // leader's no-op (thesis 6.4).
        let committed = core.committed.max(leader.first);
        Some(VoterLivenessCheck {
            term: core.term(),
            round: leader.broadcast_heartbeat_round(core),
            committed,
            began: core.now,
        })
    }

    /// Returns whether no tick has passed since `check` began.
    pub fn is_check_from_this_tick(&self, check: &VoterLivenessCheck) -> bool {
        check.began == self.core.now
    }

    /// Returns the result of `check`. While the result is pending, ask again after further inputs.
    pub fn tolerance(&self, check: &VoterLivenessCheck) -> ToleratedVoterFailures {
        self.tolerance_without(check, &[])
    }

    /// Returns the result of `check` like [`tolerance`](Self::tolerance), but counts the `damaged` members as failed.
    pub fn tolerance_without(
        &self,
        check: &VoterLivenessCheck,
        damaged: &[NodeId],
    ) -> ToleratedVoterFailures {
        match &self.role {
            RaftRole::Leader(leader) if check.term == self.core.term() => {
                leader.tolerance(&self.core, check, damaged)
            }
            RaftRole::Leader(_)
            | RaftRole::Follower(_)
            | RaftRole::PreCandidate(_)
            | RaftRole::Candidate(_) => ToleratedVoterFailures::NotLeader,
        }
    }
}

impl Leader {
    /// Evaluates `check` against the responses so far, counting the `damaged` members as failed.
    fn tolerance(
        &self,
        core: &RaftCore,
        check: &VoterLivenessCheck,
        damaged: &[NodeId],
    ) -> ToleratedVoterFailures {
        let (configured_at, configuration) = core.configurations.newest();

        // A voter that lacks the newest configuration would need the quorum of an older one to elect a leader.
        let required = check.committed.max(configured_at);
        let counts = |voter: &Incarnation| match self.peers.get(&voter.id) {
            Some(peer) => {
                let is_configured =
                    |disk| configuration.contains_incarnation(Incarnation { id: voter.id, disk });
                peer.responding_disk_id().is_some_and(is_configured)
                    && peer.has_confirmed(check.round, required)
            }
            None => {
                voter.id == core.id() && !core.is_disk_sync_stuck() && core.disk.durable_index() >= required
            }
        };

        // A voter that is down or needs a snapshot would delay every answer by the whole timeout.
        let is_expected = |peer: &FollowerProgress| {
            peer.is_recently_active() && !matches!(peer.replication_mode(), ReplicationMode::Snapshot(_))
        };
        let is_awaited =
            |voter: Incarnation| !counts(&voter) && self.peers.get(&voter.id).is_none_or(is_expected);
        let waited_ms = core.now.saturating_sub(check.began).saturating_mul(core.config.tick_ms);
        if waited_ms < FAULT_TOLERANCE_REPORT_TIMEOUT_MS
            && configuration.voters().chain(configuration.outgoing()).any(is_awaited)
        {
            return ToleratedVoterFailures::Pending;
        }

        let counts = |voter: &Incarnation| counts(voter) && !damaged.contains(&voter.id);
        let incoming = spare_voters(configuration.voters(), counts);
        ToleratedVoterFailures::Voters(if configuration.is_joint() {
            incoming.min(spare_voters(configuration.outgoing(), counts))
        } else {
            incoming
        })
    }
}

/// Returns by how many the voters for which `counts` is true exceed a majority of `voters`, or 0 if they are too few.
fn spare_voters(voters: impl Iterator<Item = Incarnation>, counts: impl Fn(&Incarnation) -> bool) -> usize {
    let (all, counted) =
        voters.fold((0, 0), |(all, counted), voter| (all + 1, counted + usize::from(counts(&voter))));
    counted.saturating_sub(quorum::majority(all))
}
