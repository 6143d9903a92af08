//! Gives leadership away on a voter that is configured not to lead, or whose full disk keeps it from applying entries.
//!
//! Such a voter must still be electable, because it may be the only live member that has the latest write. Once
//! elected, it replicates its log as any leader does. As soon as another voter has caught up, it transfers leadership
//! to that voter. If the transfer fails, it tries the next voter after a growing pause.

use std::time::Duration;

use raftmap_storage::types::NodeId;

use super::Replica;
use crate::raft::membership::request::AdminRequest;

/// A successor must have responded within this many milliseconds. Writes are refused during a transfer, so a transfer
/// to a silent member would only block them.
const SUCCESSOR_SILENCE_MS_MAX: u64 = 100;
/// How long a new leader waits before its first transfer, so that a client that asked for this leader can hear why it
/// will not stay.
const FIRST_LEADER_TRANSFER_DELAY: Duration = Duration::from_millis(250);
/// The shortest pause between two transfers.
const TRANSFER_BACKOFF_MIN: Duration = Duration::from_secs(1);
/// The longest pause between two transfers.
const TRANSFER_BACKOFF_MAX: Duration = Duration::from_secs(60);

/// Decides when to try the next leadership transfer, and to which voter.
#[derive(Debug, Default)]
pub(super) struct LeaderTransferSchedule {
    /// The target of the latest transfer.
    last_target: Option<NodeId>,
    last_transfer_at: Duration,
    /// The pause between the latest transfer and the next.
    backoff: Duration,
    /// The time of the latest tick at which this node did not lead.
    followed_at: Duration,
}

impl LeaderTransferSchedule {
    fn is_transfer_due(&self, now: Duration) -> bool {
        now >= self.last_transfer_at + self.backoff && now >= self.followed_at + FIRST_LEADER_TRANSFER_DELAY
    }

    /// Picks the next of the `candidates` in round-robin order, and starts the pause. Returns `None` if there is none.
    fn choose_successor(&mut self, now: Duration, candidates: &[NodeId]) -> Option<NodeId> {
        let after_last_target = candidates.iter().find(|id| Some(**id) > self.last_target);
        let to = *after_last_target.or(candidates.first())?;

        // Double the pause if the previous transfer was recent. Either it failed, or its target gave leadership back: a
        // voter of release 0.3.0 does not announce that it declines to lead.
        let was_recent = now < self.last_transfer_at + 2 * self.backoff;
        self.backoff =
            if was_recent { TRANSFER_BACKOFF_MAX.min(2 * self.backoff) } else { TRANSFER_BACKOFF_MIN };

        self.last_target = Some(to);
        self.last_transfer_at = now;
        Some(to)
    }
}

impl Replica {
    /// Returns whether node `to` is known to decline leadership. Each node knows that of itself, and a leader also
    /// knows it of its peers.
    pub(super) fn target_declines_leadership(&self, to: NodeId) -> bool {
        if to == self.raft.status().id {
            return self.config.no_lead;
        }
        self.is_leader() && self.raft.declines_leadership(to)
    }

    /// Begins a leadership transfer if this node should not lead and a successor is available. Called at each tick.
    pub(super) fn maybe_decline_leadership(&mut self, now: Duration) {
        if !self.is_leader() {
            self.no_lead.followed_at = now;
            return;
        }

        // A leader knows the commit index, which a successor must have reached, only once an entry of its term is
        // applied. One that cannot apply does not get that far, and serves no read.
        let declines = self.config.no_lead && self.has_applied_current_term();
        let is_stuck = self.apply_waits_for_space();
        let should_transfer = (declines || is_stuck)
            && !self.raft.is_transferring_leadership()
            && self.no_lead.is_transfer_due(now);
        if !should_transfer {
            return;
        }

        let candidates = self.possible_successors();
        let Some(to) = self.no_lead.choose_successor(now, &candidates) else { return };
        sometimes!("a no-lead voter began a leadership transfer");

        // Write down the clock for TTLs, so that the successor continues from it.
        if !is_stuck {
            self.propose_final_log_time(now);
        }
        let _under_way = self.membership.handle_admin_request(&AdminRequest::Lead(Some(to)), &mut self.raft);
    }

    /// Returns the voters that respond, have all committed entries, and would keep leadership.
    fn possible_successors(&self) -> Vec<NodeId> {
        let status = self.raft.status();
        let configuration = self.raft.configuration();

        let mut successors = Vec::new();
        for peer in &status.peers {
            let is_voter = configuration.voters().any(|voter| voter.id == peer.id);
            let responds = peer.heard_ms.is_some_and(|ms| ms <= SUCCESSOR_SILENCE_MS_MAX);
            let has_caught_up = peer.matched >= status.committed;
            let is_able = !self.transfers.is_damaged(peer.id) && !self.health_notes.is_full(peer.id);
            let would_stay = is_able && !self.raft.declines_leadership(peer.id);
            if is_voter && responds && has_caught_up && would_stay {
                successors.push(peer.id);
            }
        }
        successors
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_no_lead_voter_rotates_its_transfer_targets_and_backs_off() {
        let mut no_lead = LeaderTransferSchedule::default();
        let able = [NodeId(1), NodeId(2)];
        let mut due = |second| {
            let now = FIRST_LEADER_TRANSFER_DELAY + Duration::from_secs(second);
            no_lead
                .is_transfer_due(now)
                .then(|| no_lead.choose_successor(now, &able))
                .flatten()
                .map(|to| (second, to.0))
        };
        let transfers: Vec<_> = (0..200).chain(1_000..1_002).filter_map(&mut due).collect();
        let doubling = [(0, 1), (1, 2), (3, 1), (7, 2), (15, 1), (31, 2), (63, 1), (123, 2), (183, 1)];
        assert_eq!(transfers, [&doubling[..], &[(1_000, 2), (1_001, 1)]].concat());
    }
}
