//! How many more voters may fail: the leader counts them with a round of heartbeats.
//!
//! An operator who reads "one voter may fail" may destroy a disk next, so responses from before the check are no evidence. A
//! voter counts only if it
//!
//! - has answered a heartbeat that was sent after the check began, with the disk id that the configuration records,
//! - has not reported a stuck disk in its latest answer, nor a damaged table, and
//! - has acknowledged everything that was committed when the check began, and the newest configuration.
//!
//! The leader counts itself by its own disk. A deposed leader gets no such answers from a quorum, and counts 0.

use raftmap_storage::types::{Index, NodeId, Term};

use super::leader::Leader;
use super::progress::{FollowerProgress, ReplicationMode};
use crate::raft::core::RaftCore;
use crate::raft::membership::configuration::Incarnation;
use crate::raft::{Raft, RaftRole, quorum};

/// The longest wait for a voter. Released clients leave a server that has been silent for 300 ms, and would then
/// never get the leader's answer; the difference is for their round trip.
const FAULT_TOLERANCE_REPORT_TIMEOUT_MS: u64 = 200;

/// One count of the voters, begun by [`Raft::start_voter_liveness_check`]. The host keeps it; the leader stores nothing for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VoterLivenessCheck {
    /// The leader's term: rounds are numbered within it.
    term: Term,
    /// Heartbeats of this round and of later ones were sent after the check began.
    round: u64,
    /// Everything that was committed when the check began is at or below this index.
    committed: Index,
    /// The tick at which the check began.
    began: u64,
}

/// The state of a [`VoterLivenessCheck`].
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
    /// Sends a round of heartbeats to count the voters. `None` unless this node leads.
    pub fn start_voter_liveness_check(&mut self) -> Option<VoterLivenessCheck> {
        let RaftRole::Leader(leader) = &mut self.role else { return None };
        let core = &mut self.core;
        for peer in leader.peers.values_mut() {
            peer.schedule_append_if_reconnected();
        }
        // A new leader's commit index may be behind its predecessor's, which is below the no-op (thesis 6.4).
        let committed = core.committed.max(leader.first);
        Some(VoterLivenessCheck {
            term: core.term(),
            round: leader.broadcast_heartbeat_round(core),
            committed,
            began: core.now,
        })
    }

    /// Whether no tick has passed since `check` began.
    pub fn is_check_from_this_tick(&self, check: &VoterLivenessCheck) -> bool {
        check.began == self.core.now
    }

    /// The result of `check`. Ask again after further inputs while it is pending.
    pub fn tolerance(&self, check: &VoterLivenessCheck) -> ToleratedVoterFailures {
        self.tolerance_without(check, &[])
    }

    /// As [`tolerance`](Self::tolerance), if the `damaged` members count as failed.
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

/// How many of the voters that count are not needed for a quorum of `voters`.
fn spare_voters(voters: impl Iterator<Item = Incarnation>, counts: impl Fn(&Incarnation) -> bool) -> usize {
    let (all, counted) =
        voters.fold((0, 0), |(all, counted), voter| (all + 1, counted + usize::from(counts(&voter))));
    counted.saturating_sub(quorum::majority(all))
}
