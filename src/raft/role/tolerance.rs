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
use super::progress::ReplicationMode;
use crate::raft::core::RaftCore;
use crate::raft::membership::configuration::Incarnation;
use crate::raft::{Raft, RaftRole, quorum};

/// The longest wait for a voter's answer, in milliseconds. Clients give up on a server that has been silent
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
        let configuration = core.configuration();

        // Wait for the voters that may still come to count, but only for a limited time.
        let waited_ms = core.now.saturating_sub(check.began).saturating_mul(core.config.tick_ms);
        if waited_ms < FAULT_TOLERANCE_REPORT_TIMEOUT_MS {
            let mut voters = configuration.voters().chain(configuration.outgoing());
            let is_awaited = |id: NodeId| !self.has_passed_check(core, check, id) && self.may_answer_soon(id);
            if voters.any(|voter| is_awaited(voter.id)) {
                return ToleratedVoterFailures::Pending;
            }
        }

        // In joint consensus, both sets of voters must keep a majority.
        let counts = |voter: &Incarnation| {
            self.has_passed_check(core, check, voter.id) && !damaged.contains(&voter.id)
        };
        let mut spare = spare_voters(configuration.voters(), counts);
        if configuration.is_joint() {
            spare = spare.min(spare_voters(configuration.outgoing(), counts));
        }
        ToleratedVoterFailures::Voters(spare)
    }

    /// Returns whether voter `id` has shown, since `check` began, that it is alive and up to date.
    fn has_passed_check(&self, core: &RaftCore, check: &VoterLivenessCheck, id: NodeId) -> bool {
        // A voter that lacks the newest configuration would need the quorum of an older one to elect a leader.
        let (configured_at, configuration) = core.configurations.newest();
        let required = check.committed.max(configured_at);

        // The leader has no progress record for itself, and looks at its own disk.
        let Some(peer) = self.peers.get(&id) else {
            return id == core.id() && !core.is_disk_sync_stuck() && core.disk.durable_index() >= required;
        };

        let Some(disk) = peer.responding_disk_id() else { return false };
        configuration.contains_incarnation(Incarnation { id, disk })
            && peer.has_confirmed(check.round, required)
    }

    /// Returns whether voter `id` is worth waiting for. A follower that is down or needs a snapshot is not, because it
    /// would delay every result by the whole timeout.
    fn may_answer_soon(&self, id: NodeId) -> bool {
        let Some(peer) = self.peers.get(&id) else { return true };
        peer.is_recently_active() && !matches!(peer.replication_mode(), ReplicationMode::Snapshot(_))
    }
}

/// Returns by how many the voters for which `counts` is true exceed a majority of `voters`, or 0 if they are too few.
fn spare_voters(voters: impl Iterator<Item = Incarnation>, counts: impl Fn(&Incarnation) -> bool) -> usize {
    let mut total: usize = 0;
    let mut counted: usize = 0;
    for voter in voters {
        total += 1;
        counted += usize::from(counts(&voter));
    }
    counted.saturating_sub(quorum::majority(total))
}
