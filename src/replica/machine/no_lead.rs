//! Schedules the leadership transfers of a voter that is configured not to lead, or that is short of disk space.
//!
//! Such a voter must still be electable, because it may be the only live member that has the latest write. Once
//! elected, it replicates its log as any leader does. As soon as another voter has caught up, it transfers leadership
//! to that voter. If the transfer fails, it tries the next voter after a growing pause.

use std::time::Duration;

use raftmap_storage::types::NodeId;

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
    /// Records a tick at which this node does not lead.
    pub(super) fn on_following(&mut self, now: Duration) {
        self.followed_at = now;
    }

    pub(super) fn is_transfer_due(&self, now: Duration) -> bool {
        now >= self.last_transfer_at + self.backoff && now >= self.followed_at + FIRST_LEADER_TRANSFER_DELAY
    }

    /// Picks the next of the `candidates` in round-robin order, and starts the pause. Returns `None` if there is none.
    pub(super) fn choose_successor(&mut self, now: Duration, candidates: &[NodeId]) -> Option<NodeId> {
        let after_last_target = candidates.iter().find(|id| Some(**id) > self.last_target);
        let to = *after_last_target.or(candidates.first())?;

        // Double the pause if the previous transfer was recent. Either it failed, or its target gave leadership back.
        let was_recent = now < self.last_transfer_at + 2 * self.backoff;
        self.backoff =
            if was_recent { TRANSFER_BACKOFF_MAX.min(2 * self.backoff) } else { TRANSFER_BACKOFF_MIN };

        self.last_target = Some(to);
        self.last_transfer_at = now;
        Some(to)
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
