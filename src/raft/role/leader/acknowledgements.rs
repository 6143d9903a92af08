//! Learns from the followers' responses which entries they hold, and commits the entries that a quorum holds.
//!
//! A follower accepts an append once the entries are durable, or rejects it if its log does not match the leader's at
//! the preceding entry. The leader records either response in the follower's [`FollowerProgress`]. After a rejection it
//! backs up, a term at a time, until it finds the point where the two logs match (Raft paper 5.3).
//!
//! The sender of a response is an [`Incarnation`]. A response that cannot be valid is ignored, and counted in
//! `core.dropped`. An entry with several writes has a log index for each, so an index may lie *inside* an entry.

use raftmap_storage::types::{Index, Position};

use super::appends::last_sendable_index;
use super::{Leader, inflight_limits};
use crate::raft::core::RaftCore;
use crate::raft::membership::configuration::Incarnation;
use crate::raft::message::AppendOutcome;
use crate::raft::ready::FollowerLogRegression;
use crate::raft::role::progress::{AppendRejectionEffect, FollowerProgress};

impl Leader {
    /// Handles a follower's response to an append. An acceptance may advance the commit index, and a rejection
    /// makes the leader retry from an earlier index.
    pub(in crate::raft) fn on_append_reply(
        &mut self,
        core: &mut RaftCore,
        incarnation: Incarnation,
        outcome: AppendOutcome,
    ) {
        if outcome == AppendOutcome::EMPTY_LOG_REJECTION {
            // The member has no log at all, and can only start from a snapshot.
            return self.seed_empty_member(core, incarnation);
        }

        let from = incarnation.id;
        let Some(peer) = self.peers.get_mut(&from) else {
            core.dropped += 1;
            return;
        };
        peer.on_response(incarnation.disk, core.now);

        match outcome {
            AppendOutcome::Accepted { matched, full } => {
                // A valid acknowledgement does not end inside an entry.
                if core.log.entry_continues_after_index(matched) {
                    core.dropped += 1;
                    return;
                }

                // A follower cannot acknowledge more than it was sent.
                let was_sent = peer.on_accepted(matched, full, core.log.base().index, core.committed);
                if !was_sent {
                    core.dropped += 1;
                    return;
                }

                self.advance_commit(core);
                self.maybe_send_timeout_now(core);
            }
            AppendOutcome::Rejected { number, prev, last, conflict } => {
                let hint = next_index_after_rejection(core, last, conflict);
                let effect = peer.on_rejected(number, prev, last, conflict, hint);
                match effect {
                    AppendRejectionEffect::Late | AppendRejectionEffect::BackUp => {}
                    // The follower has lost entries that it had acknowledged.
                    AppendRejectionEffect::Regressed { acknowledged, shown } => {
                        core.ready.regressions.push(FollowerLogRegression {
                            peer: from,
                            acknowledged,
                            shown,
                        });
                    }
                }
            }
        }
    }

    /// Advances the commit index to the highest index that is durable on a quorum. The leader's own copy counts
    /// only as far as it has been synced.
    pub(in crate::raft) fn advance_commit(&mut self, core: &mut RaftCore) {
        let durable_indexes =
            self.value_per_voter(core, core.disk.durable_index(), FollowerProgress::index_counted_for_commit);
        let quorum_index = core.configuration().quorum_value(durable_indexes);
        if quorum_index <= core.committed {
            return;
        }

        // Counting replicas does not commit an entry of an earlier term, because a later leader may still overwrite
        // it. Such an entry commits with the first entry of this term (thesis 3.6.2; Raft paper, Figure 8).
        if core.log.term_at(quorum_index) != Some(core.term()) {
            sometimes!("an earlier term's entry on a quorum was not committed");
            return;
        }

        let committed_bytes = core.log.payload_bytes(core.committed.next(), quorum_index);
        self.uncommitted_bytes = self.uncommitted_bytes.saturating_sub(committed_bytes);
        core.commit(quorum_index);
    }

    /// Resets the progress of a member that has just connected. The member may have restarted, so it must show
    /// again which entries it holds.
    pub(in crate::raft) fn reset_progress(&mut self, core: &RaftCore, incarnation: Incarnation) {
        if !core.configuration().contains_incarnation(incarnation) {
            return;
        }
        let Some(peer) = self.peers.get_mut(&incarnation.id) else { return };

        peer.reset_progress(last_sendable_index(core, peer), inflight_limits(core), core.now);
        peer.record_heard(incarnation.disk, core.now);
    }

    /// Returns the index that each follower has acknowledged since its progress was last reset, even if the follower
    /// is now suspected of data loss. Followers that have not responded are left out.
    pub(in crate::raft) fn acknowledged_indexes(&self) -> impl Iterator<Item = (Incarnation, Index)> {
        self.peers.iter().filter_map(|(id, peer)| {
            let disk = peer.responding_disk_id()?;
            Some((Incarnation { id: *id, disk }, peer.matched()))
        })
    }
}

/// Returns the index to send next after a follower has rejected an append (Raft paper 5.3, last paragraph).
///
/// `last` is the follower's last index. If the follower holds a conflicting entry, `conflict` gives the term of
/// that entry and the follower's first index in that term.
fn next_index_after_rejection(core: &RaftCore, last: Index, conflict: Option<Position>) -> Index {
    // Without a conflict, the follower's log is merely too short.
    let Some(conflict) = conflict else { return last.next() };

    // If the leader has entries of the conflicting term too, resume after the last of them.
    let last_in_term = core.log.last_index_up_to_term(conflict.term);
    if core.log.term_at(last_in_term) == Some(conflict.term) {
        return last_in_term.next();
    }

    sometimes!("log backtracking skipped a whole term");
    conflict.index
}
