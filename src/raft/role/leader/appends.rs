//! Builds the appends that bring each follower's log up to date (Raft paper 5.3).
//!
//! A follower's [`FollowerProgress`] holds the next index to send, and the *window*, which limits the appends that the
//! follower has not yet acknowledged. What the follower gets depends on where its next entry is:
//!
//! | the next entry | the leader |
//! |---|---|
//! | is in memory | sends it, together with the entries after it |
//! | is *evicted*: its payload is only on disk | waits until the entry has been read back |
//! | has been compacted | requests a snapshot for the follower |

use raftmap_storage::types::{Entry, Index, NodeId};

use super::Leader;
use super::snapshots::request_snapshot;
use crate::raft::core::RaftCore;
use crate::raft::log::EntryBatchLimits;
use crate::raft::message::{Append, MessageBody};
use crate::raft::role::progress::FollowerProgress;
use crate::raft::{EvictedEntries, EvictedReadError};

impl Leader {
    /// Returns whether [`Self::prepare_messages`] has anything to send.
    pub(in crate::raft) fn has_work(&self, core: &RaftCore) -> bool {
        self.reads.can_begin()
            || self.peers.values().any(|peer| peer.may_send(last_sendable_index(core, peer)))
    }

    /// Builds the appends that are due, and the heartbeats for waiting reads. Messages are built as late as
    /// possible, so that the entries proposed in the meantime share a message.
    pub(in crate::raft) fn prepare_messages(
        &mut self,
        core: &mut RaftCore,
        evicted: &mut dyn EvictedEntries,
    ) -> Result<(), EvictedReadError> {
        let began_round = self.reads.try_begin_round(core.committed);
        if began_round {
            self.send_read_round(core);
            self.confirm_reads(core); // in case this node alone is a quorum
        }

        for (id, peer) in &mut self.peers {
            while peer.may_send(last_sendable_index(core, peer)) {
                let was_sent = send_append(core, *id, peer, evicted)?;
                if !was_sent {
                    break;
                }
            }
        }

        Ok(())
    }

    /// Resumes sending to the followers that were waiting for evicted entries to be read back from disk.
    pub(in crate::raft) fn on_evicted_read(&mut self) {
        for peer in self.peers.values_mut() {
            peer.awaits_evicted = false;
        }
    }
}

/// Returns the index of the last entry that may be sent to a follower. A non-voter gets only entries whose commit is final.
pub(super) fn last_sendable_index(core: &RaftCore, peer: &FollowerProgress) -> Index {
    if peer.has_vote { core.log.last().index } else { core.final_commit_index() }
}

/// Sends the next append to a follower. Returns `false` without sending if the follower needs a snapshot instead,
/// or if the entries must first be read back from disk.
fn send_append(
    core: &mut RaftCore,
    to: NodeId,
    peer: &mut FollowerProgress,
    evicted: &mut dyn EvictedEntries,
) -> Result<bool, EvictedReadError> {
    // After a rejection, the next index may lie inside an entry that spans several indexes. Move it to the start
    // of that entry.
    let previous_entry_end = core.log.floor_entry_end(peer.next().prev());
    peer.rewind_next_to(previous_entry_end.next());

    let Some(prev) = core.log.position_at(peer.next().prev()) else {
        sometimes!("a follower's next entry was compacted");
        request_snapshot(core, to, peer);
        return Ok(false);
    };
    let Some(entries) = read_next_entries(core, peer, evicted)? else {
        peer.awaits_evicted = true;
        return Ok(false);
    };

    // An append without entries still makes the follower report its position.
    let through = match entries.last() {
        Some(entry) => entry.position.index,
        None => prev.index,
    };
    let bytes = entries.iter().map(|entry| entry.payload.len()).sum();
    let commit = if peer.has_vote { core.committed } else { core.final_commit_index() };
    let number = peer.record_sent_append(through, bytes, commit);
    core.send(to, MessageBody::Append(Append { number, prev, commit, entries }));
    Ok(true)
}

/// Returns the entries for the next append to a follower. The list is empty if the follower's window is closed or
/// there is nothing new to send. Returns `None` if the entries must first be read back from disk.
#[inline]
fn read_next_entries(
    core: &RaftCore,
    peer: &FollowerProgress,
    evicted: &mut dyn EvictedEntries,
) -> Result<Option<Vec<Entry>>, EvictedReadError> {
    if peer.is_window_closed() {
        sometimes!("an empty append was sent because the window was full");
        return Ok(Some(Vec::new()));
    }

    let last = last_sendable_index(core, peer);
    if peer.next() > last {
        return Ok(Some(Vec::new()));
    }

    let limits = EntryBatchLimits {
        count_max: core.config.append_entries_max,
        bytes_max: core.config.append_bytes_max,
    };
    core.log.read(peer.next(), last, limits, evicted)
}
