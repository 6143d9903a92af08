//! The follower role: replicates the leader's log until the election timeout fires (Raft paper 5.2, 5.3, 7).

use std::sync::Arc;

use raftmap_storage::types::{Index, NodeId, Position, SnapshotId};

use crate::raft::RoleTransition;
use crate::raft::core::RaftCore;
use crate::raft::membership::configuration::Configuration;
use crate::raft::message::{Append, AppendOutcome, MessageBody};
use crate::raft::ready::LeaderLacksEntries;
use crate::raft::timer::ElectionTimer;

#[derive(Debug)]
pub(in crate::raft) struct Follower {
    /// The leader of our term, once heard.
    pub(in crate::raft) leader: Option<NodeId>,
    timer: ElectionTimer,
    /// The timer has run out since a leader was heard.
    pub(in crate::raft) timed_out: bool,
    /// Our log is known to equal the leader's up to here.
    verified: Index,
    /// Entries were skipped for lack of space, and the leader waits to be told that there is room again.
    has_skipped_entries: bool,
}

impl Follower {
    pub(in crate::raft) fn new(core: &RaftCore, leader: Option<NodeId>, timer: ElectionTimer) -> Self {
        // A term has one leader, so a log that ends in it equals that leader's up to there (Log Matching).
        let last = core.log.last();
        let verified = if last.term == core.term() { last.index } else { core.committed };
        Self { leader, timer, timed_out: false, verified, has_skipped_entries: false }
    }

    pub(in crate::raft) fn into_timer(self) -> ElectionTimer {
        self.timer
    }

    pub(in crate::raft) fn restart_timer(&mut self, core: &mut RaftCore) {
        self.timer = core.new_timer(self.leader);
    }

    pub(in crate::raft) fn tick(&mut self, core: &mut RaftCore) -> RoleTransition {
        if !self.timer.tick() {
            return RoleTransition::Stay;
        }
        self.restart_timer(core);
        // A node that needs a snapshot could serve nothing, so the others go first. It may still be the only one that can win.
        let has_waited = std::mem::replace(&mut self.timed_out, true) || !core.needs_snapshot;
        if !core.may_campaign() || !has_waited {
            return RoleTransition::Stay;
        }
        RoleTransition::PreCampaign
    }

    /// Ticks until the election timeout fires.
    pub(in crate::raft) fn ticks_until_due(&self) -> u32 {
        self.timer.remaining_ticks()
    }

    /// Campaigns for a leadership transfer, but only at the request of our own leader: any other would be disruptive (thesis
    /// 3.10).
    pub(in crate::raft) fn on_timeout_now(&self, core: &RaftCore, from: NodeId) -> RoleTransition {
        let is_able = core.may_campaign() && !core.needs_snapshot;
        if self.leader == Some(from) && is_able { RoleTransition::TakeOver } else { RoleTransition::Stay }
    }

    /// Whether the leader was heard so recently that vote requests are refused (thesis 4.2.3).
    pub(in crate::raft) fn has_recent_leader(&self, core: &RaftCore) -> bool {
        self.leader.is_some() && !self.timed_out && self.timer.elapsed() < core.config.election_timeout_min()
    }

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
        // Commit only up to `verified`: after it, a damaged disk may have left entries that differ from the leader's.
        if commit > self.verified {
            sometimes!("a follower was told of a commit beyond what it had verified");
        }
        core.commit(commit.min(self.verified));
        let stuck = core.is_disk_sync_stuck();
        core.send(from, MessageBody::HeartbeatReply { round, stuck });
    }

    pub(in crate::raft) fn on_append(&mut self, core: &mut RaftCore, from: NodeId, append: Append) {
        self.restart_timer(core);
        if !core.is_bootstrapped() {
            return core.send(from, MessageBody::AppendReply(AppendOutcome::EMPTY_LOG_REJECTION));
        }
        let commit = append.commit;
        core.leader_commit = core.leader_commit.max(commit);
        if core.disk.has_pending_log_reset() {
            sometimes!("an append arrived while a snapshot was resetting the log");
            // The batch that resets the log cannot carry entries after the snapshot. The leader will resend them.
            return;
        }
        let outcome = match try_append(core, append) {
            Ok(outcome) => outcome,
            Err(shown) => {
                core.dropped += 1;
                let committed = core.committed_position();
                core.ready.contradiction = Some(LeaderLacksEntries { leader: from, committed, shown });
                return;
            }
        };
        match outcome {
            AppendOutcome::Accepted { matched, full } => {
                self.has_skipped_entries = full;
                // A faulty leader may have truncated its own entries.
                self.verified = self.verified.max(matched).min(core.log.last().index);
                core.commit(commit.min(matched)); // Raft paper, Figure 2: the last *new* entry
                core.maybe_lift_vote_restriction(matched, commit);
            }
            AppendOutcome::Rejected { .. } => {}
        }
        core.send_after_sync(from, MessageBody::AppendReply(outcome));
    }

    /// After skipping entries, tells the leader that there is room again, without waiting for its next heartbeat.
    pub(in crate::raft) fn report_new_room(&mut self, core: &mut RaftCore) {
        let Some(leader) = self.leader else {
            return;
        };
        if !self.has_skipped_entries || !core.has_room_for_entries() {
            return;
        }
        sometimes!("a follower said that it has room again");
        self.has_skipped_entries = false;
        core.send_after_sync(
            leader,
            MessageBody::AppendReply(AppendOutcome::Accepted { matched: self.verified, full: false }),
        );
    }

    /// The file of `snapshot` has arrived from the leader and is durable under its name (Raft paper 7).
    pub(in crate::raft) fn on_install_snapshot(
        &mut self,
        core: &mut RaftCore,
        from: NodeId,
        snapshot: SnapshotId,
        configuration: Arc<Configuration>,
    ) {
        self.restart_timer(core);
        // A snapshot is committed, and terms never decrease within one history.
        let committed = core.committed_position();
        let shown = snapshot.position;
        let repairs = core.needs_snapshot && core.applied < shown.index && shown.index <= committed.index;
        if shown.index > committed.index && shown.term < committed.term || repairs && !core.log.holds(shown) {
            core.dropped += 1;
            core.ready.contradiction = Some(LeaderLacksEntries { leader: from, committed, shown });
            return;
        }
        if repairs {
            sometimes!("a snapshot was installed below the commit index");
        }
        if snapshot.position.index > core.committed || repairs {
            core.install(snapshot, configuration);
            self.verified = self.verified.max(snapshot.position.index);
        }
        // Committed entries are identical on all nodes, so this also holds for a snapshot that came too late to be installed.
        let matched = core.committed;
        core.send_after_sync(
            from,
            MessageBody::AppendReply(AppendOutcome::Accepted { matched, full: false }),
        );
    }
}

/// Appends the entries that are new here.
///
/// # Errors
/// The position at which the append contradicts a committed entry. No legitimate leader of this log sends such an append.
fn try_append(core: &mut RaftCore, append: Append) -> Result<AppendOutcome, Position> {
    let Append { number, prev, commit, entries } = append;
    // Committed entries are in every leader's log (Leader Completeness), including those that we have compacted.
    check_committed_match(core, prev)?;
    if prev.index > core.committed && !core.log.holds(prev) {
        return Ok(reject_append(core, number, prev.index));
    }
    let mut matched = prev.index;
    for entry in entries {
        let position = entry.position;
        check_committed_match(core, position)?;
        let known = position.index <= core.committed || core.log.holds(position);
        if !known {
            if core.log.last().index > matched {
                // Truncate only on a real conflict. A short or late append is not a conflict (Raft paper 5.3).
                let last =
                    core.log.position_at(matched).filter(|_| matched >= core.committed).ok_or(position)?;
                core.truncate(last);
            }
            if !core.try_reserve_entry(&entry, commit.min(matched)) {
                sometimes!("a follower with a full log skipped entries");
                return Ok(AppendOutcome::Accepted { matched, full: true });
            }
            core.append(entry);
        }
        matched = position.index;
    }
    // An append that ends below the commit index adds nothing, but committed entries match in any case.
    Ok(AppendOutcome::Accepted { matched, full: false })
}

/// Fails if a different entry is committed at this index. Below the start of the log only the term can show that: terms never
/// decrease, so no term there is above the term at the commit index.
fn check_committed_match(core: &RaftCore, position: Position) -> Result<(), Position> {
    let committed = core.committed_position();
    let agrees = match core.log.term_at(position.index) {
        _ if position.index > committed.index => true,
        Some(term) => term == position.term,
        None => position.term <= committed.term,
    };
    if agrees { Ok(()) } else { Err(position) }
}

/// Rejects the append after `prev`, with the hint that lets the leader skip a whole term (Raft paper 5.3, last paragraph).
fn reject_append(core: &RaftCore, number: u64, prev: Index) -> AppendOutcome {
    let conflict = core.log.term_at(prev).and_then(|term| {
        let first = core.log.first_of_term(prev)?;
        Some(Position { index: first, term })
    });
    AppendOutcome::Rejected { number, prev, last: core.log.last().index, conflict }
}
