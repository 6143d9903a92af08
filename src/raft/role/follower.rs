//! The follower role: replicates the leader's log until the election timer fires (Raft paper 5.2, 5.3 and 7).
//!
//! A follower handles an append in these steps:
//!
//! 1. It checks that its log contains the entry before the new entries. If not, it rejects the append, and the leader
//!    retries from an earlier index.
//! 2. It skips the entries that it already has, truncates its log at the first conflict, and appends the rest.
//! 3. It acknowledges the entries once they are durable.
//!
//! There are four additions to the paper:
//!
//! - Before its first append, a follower makes sure that the leader has the same [history](crate::raft::history).
//! - A follower whose log or disk is full accepts only part of an append, and tells the leader when it has space again.
//! - A follower with an empty log, which is not *bootstrapped*, accepts only a snapshot.
//! - A follower whose committed entries contradict the leader's log reports that, so that the node stops instead of
//!   losing them.
//!
//! The state machine, or *map*, is *damaged* if its files are corrupt (`core.needs_snapshot`). The follower then keeps
//! replicating, until a snapshot from the leader repairs the map.

use std::sync::Arc;

use raftmap_storage::types::{Index, NodeId, Position, SnapshotId};

use crate::raft::core::RaftCore;
use crate::raft::history::comparison::LogComparison;
use crate::raft::membership::configuration::Configuration;
use crate::raft::message::{Append, AppendOutcome, MessageBody};
use crate::raft::ready::LeaderLacksEntries;
use crate::raft::timer::ElectionTimer;
use crate::raft::{Leadership, RoleTransition};

/// The state that a node keeps while it follows, for a single term.
#[derive(Debug)]
pub(in crate::raft) struct Follower {
    /// The leader of the current term, once this node has heard from it.
    pub(in crate::raft) leader: Option<NodeId>,
    /// The election timer, which restarts whenever the leader is heard.
    timer: ElectionTimer,
    /// Whether the timer has fired since a leader was last heard.
    pub(in crate::raft) timed_out: bool,
    /// The highest index up to which this log is known to equal the leader's.
    verified: Index,
    /// Whether entries were skipped for lack of space, so that the leader is waiting to hear that there is space again.
    has_skipped_entries: bool,
    /// The comparison of this log with the leader's, for which appends wait.
    comparison: LogComparison,
}

impl Follower {
    /// Creates a follower in the core's current term.
    pub(in crate::raft) fn new(core: &RaftCore, leader: Option<NodeId>, timer: ElectionTimer) -> Self {
        // A term has one leader, so a log whose last entry is of this term equals that leader's log up to there (Log
        // Matching).
        let last = core.log.last();
        let verified = if last.term == core.term() { last.index } else { core.committed };
        Self {
            leader,
            timer,
            timed_out: false,
            verified,
            has_skipped_entries: false,
            comparison: LogComparison::default(),
        }
    }

    /// Consumes the follower and returns its timer, so that the timer can keep running in a new term.
    pub(in crate::raft) fn into_timer(self) -> ElectionTimer {
        self.timer
    }

    /// Restarts the election timer with a new random timeout.
    pub(in crate::raft) fn restart_timer(&mut self, core: &mut RaftCore) {
        self.timer = core.new_timer(self.leader);
    }

    /// Advances the election timer by one tick, and starts a campaign if the timer fires and this node may campaign.
    pub(in crate::raft) fn tick(&mut self, core: &mut RaftCore) -> RoleTransition {
        let has_fired = self.timer.tick();
        if !has_fired {
            return RoleTransition::Stay;
        }
        self.restart_timer(core);

        // A node with a damaged map could serve nothing as leader, so it lets its first timeout pass. It campaigns at
        // the second, because it may be the only node that can win.
        let lets_others_go_first = core.needs_snapshot && !self.timed_out;
        self.timed_out = true;
        if !core.may_campaign() || lets_others_go_first {
            return RoleTransition::Stay;
        }

        RoleTransition::PreCampaign
    }

    /// Returns the ticks until the election timer fires.
    pub(in crate::raft) fn ticks_until_due(&self) -> u32 {
        self.timer.remaining_ticks()
    }

    /// Handles a request to take over leadership (thesis 3.10). Only the current leader's request counts, because an
    /// election on any other node's request would be disruptive.
    pub(in crate::raft) fn on_timeout_now(&self, core: &RaftCore, from: NodeId) -> RoleTransition {
        let can_lead = core.may_campaign() && !core.needs_snapshot;
        if self.leader == Some(from) && can_lead { RoleTransition::TakeOver } else { RoleTransition::Stay }
    }

    /// Returns whether the leader was heard so recently that vote requests are refused (thesis 4.2.3).
    pub(in crate::raft) fn has_recent_leader(&self, core: &RaftCore) -> bool {
        self.leader.is_some() && !self.timed_out && self.timer.elapsed() < core.config.election_timeout_min()
    }

    /// Handles a heartbeat: advances the commit index to `commit` as far as is safe, and confirms the leader's `round`.
    pub(in crate::raft) fn on_heartbeat(
        &mut self,
        core: &mut RaftCore,
        from: NodeId,
        commit: Index,
        round: u64,
    ) {
        self.restart_timer(core);
        if !core.is_bootstrapped() {
            return core.send(from, MessageBody::AppendReply(AppendOutcome::EMPTY_LOG_REJECTION));
        }

        // The leader caps `commit` at what this node has acknowledged. But a faulty disk may have lost those entries
        // and left older ones, so commit only up to `verified`.
        if commit > self.verified {
            sometimes!("a follower was told of a commit beyond what it had verified");
        }
        core.commit(commit.min(self.verified));

        let stuck = core.is_disk_sync_stuck();
        core.send(from, MessageBody::HeartbeatReply { round, stuck });
    }

    /// Handles an append from the leader, and responds once the result is durable.
    pub(in crate::raft) fn on_append(&mut self, core: &mut RaftCore, from: NodeId, append: Append) {
        self.restart_timer(core);
        if !core.is_bootstrapped() {
            return core.send(from, MessageBody::AppendReply(AppendOutcome::EMPTY_LOG_REJECTION));
        }

        let Some(append) = self.comparison.pass(core, from, append) else { return };
        let commit = append.commit;
        core.leader_commit = core.leader_commit.max(commit);

        // The batch that resets the log for a snapshot cannot carry later entries. The leader will resend them.
        if core.disk.has_pending_log_reset() {
            sometimes!("an append arrived while a snapshot was resetting the log");
            return;
        }

        let outcome = match try_append(core, append) {
            Ok(outcome) => outcome,
            Err(shown) => return report_contradiction(core, from, shown),
        };

        if let AppendOutcome::Accepted { matched, full } = outcome {
            self.has_skipped_entries = full;

            // The log can end below `verified` only if a faulty leader has truncated its own entries.
            self.verified = self.verified.max(matched).min(core.log.last().index);

            // Entries beyond this append may still differ from the leader's (Raft paper, Figure 2).
            core.commit(commit.min(matched));

            // A restarted node restricts its votes until it is sure to hold every committed entry.
            core.maybe_lift_vote_restriction(matched, commit);
        }

        core.send_after_sync(from, MessageBody::AppendReply(outcome));
    }

    /// Handles the leader's answer in the comparison of the logs, and then the append that has waited for it.
    pub(in crate::raft) fn on_log_compared(
        &mut self,
        core: &mut RaftCore,
        from: NodeId,
        nonce: u64,
        leadership: Option<Leadership>,
    ) {
        let held = self.comparison.on_answer(core, from, nonce, leadership);
        self.verified = self.verified.min(core.log.last().index);
        if let Some(append) = held {
            self.on_append(core, from, append);
        }
    }

    /// Records a new connection to `peer`. If that is the leader, it may now run on a copy of its data directory.
    pub(in crate::raft) fn on_peer_connected(&mut self, peer: NodeId) {
        if self.leader == Some(peer) {
            self.comparison = LogComparison::default();
        }
    }

    /// Tells the leader that there is space again, if entries were skipped. The leader can then resume without waiting
    /// for its next heartbeat.
    pub(in crate::raft) fn report_new_room(&mut self, core: &mut RaftCore) {
        let Some(leader) = self.leader else {
            return;
        };
        if !self.has_skipped_entries || !core.can_hold_more_entries() {
            return;
        }

        sometimes!("a follower said that it has room again");
        self.has_skipped_entries = false;
        core.send_after_sync(
            leader,
            MessageBody::AppendReply(AppendOutcome::Accepted { matched: self.verified, full: false }),
        );
    }

    /// Handles a snapshot from the leader, whose file is already durable under its final name (Raft paper 7).
    pub(in crate::raft) fn on_install_snapshot(
        &mut self,
        core: &mut RaftCore,
        from: NodeId,
        snapshot: SnapshotId,
        configuration: Arc<Configuration>,
    ) {
        self.restart_timer(core);
        if !self.comparison.admits_snapshot(core, from, configuration.leaderships.as_ref()) {
            return; // the leader sends the snapshot again
        }

        // A snapshot is normally useful only beyond the commit index. To repair a damaged map, it only has to be beyond
        // the applied index.
        let committed = core.committed_position();
        let position = snapshot.position;
        let is_ahead = position.index > committed.index;
        let is_repair = !is_ahead && core.needs_snapshot && core.applied < position.index;

        // A snapshot holds only committed entries, so it must agree with the entries that are committed here.
        let lowers_term = is_ahead && position.term < committed.term;
        let differs_from_log = is_repair && !core.log.holds(position);
        if lowers_term || differs_from_log {
            return report_contradiction(core, from, position);
        }

        if is_repair {
            sometimes!("a snapshot was installed below the commit index");
        }
        if is_ahead || is_repair {
            core.install(snapshot, configuration);
            self.verified = self.verified.max(position.index).min(core.log.last().index);
            self.comparison.restart(core, from);
        }

        // Committed entries are identical on all nodes, so the commit index can be acknowledged even if the snapshot
        // came too late to be installed.
        let matched = core.committed;
        core.send_after_sync(
            from,
            MessageBody::AppendReply(AppendOutcome::Accepted { matched, full: false }),
        );
    }
}

/// Drops a message in which `leader` has shown a position that contradicts this node's committed entries, and asks
/// for the node to be stopped.
fn report_contradiction(core: &mut RaftCore, leader: NodeId, shown: Position) {
    core.dropped += 1;
    let committed = core.committed_position();
    core.ready.contradiction = Some(LeaderLacksEntries { leader, committed, shown });
}

/// Appends the entries that this log lacks, and returns the response for the leader.
///
/// # Errors
/// Returns the position at which the append contradicts a committed entry. No legitimate leader of this log sends such
/// an append.
fn try_append(core: &mut RaftCore, append: Append) -> Result<AppendOutcome, Position> {
    let Append { number, prev, commit, entries } = append;

    // Committed entries are in every leader's log (Leader Completeness), so they match even if they are compacted here.
    check_committed_match(core, prev)?;
    if prev.index > core.committed && !core.log.holds(prev) {
        return Ok(reject_append(core, number, prev.index));
    }

    let mut matched = prev.index;
    for entry in entries {
        let position = entry.position;
        check_committed_match(core, position)?;

        // Skip an entry that this log already has. A repeated or late append must not truncate it (Raft paper 5.3).
        if position.index <= core.committed || core.log.holds(position) {
            matched = position.index;
            continue;
        }

        // Whatever this log has after `matched` conflicts with the leader's entry.
        if core.log.last().index > matched {
            if matched < core.committed {
                return Err(position);
            }
            let last = core.log.position_at(matched).ok_or(position)?;
            core.truncate(last);
        }

        let is_reserved = core.try_reserve_entry(&entry, commit.min(matched));
        if !is_reserved {
            sometimes!("a follower with a full log skipped entries");
            return Ok(AppendOutcome::Accepted { matched, full: true });
        }

        core.append(entry);
        matched = position.index;
    }

    // The append may end below the commit index and add nothing. Its entries are then committed, and so they match.
    Ok(AppendOutcome::Accepted { matched, full: false })
}

/// Checks that the leader's entry at `position` does not contradict an entry that is committed here. Returns `position`
/// as the error if it does.
fn check_committed_match(core: &RaftCore, position: Position) -> Result<(), Position> {
    let committed = core.committed_position();
    if position.index > committed.index {
        return Ok(());
    }

    let agrees = match core.log.term_at(position.index) {
        Some(term) => term == position.term,
        // The entry has been compacted. Terms never decrease, so its term was at most the term at the commit index.
        None => position.term <= committed.term,
    };
    if agrees { Ok(()) } else { Err(position) }
}

/// Builds the rejection of append `number`, whose preceding entry at index `prev` does not match. The rejection lets
/// the leader skip a whole conflicting term (Raft paper 5.3, last paragraph).
fn reject_append(core: &RaftCore, number: u64, prev: Index) -> AppendOutcome {
    let conflict = core.log.term_at(prev).and_then(|term| {
        let first = core.log.first_of_term(prev)?;
        Some(Position { index: first, term })
    });
    AppendOutcome::Rejected { number, prev, last: core.log.last().index, conflict }
}
