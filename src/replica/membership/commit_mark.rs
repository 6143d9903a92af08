//! The *commit mark*: keeps an entry that this node knew to be committed from being truncated after a restart.
//!
//! Raft does not persist the commit index. It has no need to, as long as data directories keep what they have synced.
//! But if an operator rolls a directory back, a leader can be elected that lacks a committed entry, or that has another
//! entry under the same index and term. That leader would overwrite the remaining copies. The mark prevents this:
//!
//! 1. While the node runs, it regularly writes the position and checksum of a recent committed entry to the file
//!    `COMMIT`. A leader also does so before it acknowledges a write, or once it has synced a write that the followers
//!    synced first. So a kill makes it forget none of which it has a durable copy.
//! 2. After a restart, the node holds back a leader's messages, and asks the leader whether its log has that entry.
//! 3. If the leader has the entry, the node follows it.
//! 4. If the leader lacks the entry, this node may hold the last copy. It is then *fenced*: it stops, keeps its files,
//!    and refuses to start again.
//!
//! For example, nodes 1 and 2 commit entry 90, and node 1 stops with that entry as its mark. Node 2 is rolled back to
//! entry 80, and wins an election with the vote of node 3, which lags. When node 1 returns, the new leader lacks entry
//! 90, so node 1 is fenced instead of truncating its log.
//!
//! This exchange works only while the leader still has the entry, and only until the node has applied the entry
//! again. The Raft core also compares the ids of leaderships with every
//! leader (`raft::history`), and the mark tells it how much of the log is committed.
//!
//! # The exchange
//!
//! [`CommitMarkTracker`] decides. `connections` receives the messages, and calls these handlers in `guards`:
//!
//! | side           | function                           | what it does                                   |
//! |----------------|------------------------------------|------------------------------------------------|
//! | restarted node | `hold_until_confirmed`             | holds back the leader's messages               |
//! | restarted node | `request_commit_mark_confirmation` | sends `CompareMark`                            |
//! | leader         | `confirm_commit_marks`             | looks the entry up, and sends `MarkCompared`   |
//! | restarted node | `on_commit_mark_confirmed`         | on yes, sets the leader's `has_confirmed_mark` |
//! | restarted node | `on_commit_mark_contradicted`      | on no, fences itself                           |

use raftmap_storage::types::{Entry, Index, NodeId, Term};

use super::admission::PeerAdmission;
use crate::raft::{Incarnation, Message, MessageBody, Raft};
use crate::wire::cluster::CommittedEntryFingerprint;

/// The ticks between two writes of `COMMIT` (0.1 s). These writes are not synced, and no client waits for them.
pub(super) const COMMIT_FILE_WRITE_INTERVAL_TICKS: u64 = 10;

/// The commit marks of one run of a node: the mark that it started with, and the marks on their way to `COMMIT`.
///
/// A new mark passes through `applied`, then `awaiting_sync` if its entry is not durable here yet, and then `written`.
#[derive(Debug, Default)]
pub(super) struct CommitMarkTracker {
    /// The mark that leaders must confirm, at first the one that this run started with, until an entry at or after it is
    /// applied.
    unconfirmed: Option<CommittedEntryFingerprint>,
    /// The latest append from a leader that has not confirmed the mark yet, with its sender.
    held_append: Option<(Incarnation, Message)>,
    /// The latest entry that was applied in its own term. This entry is the candidate for the next mark.
    applied: Option<CommittedEntryFingerprint>,
    /// An earlier candidate, which is recorded once it is durable on this node. Under load, the latest applied entry
    /// may never be durable at the time of a write.
    awaiting_sync: Option<CommittedEntryFingerprint>,
    /// The mark that this run last wrote to `COMMIT`.
    written: Option<CommittedEntryFingerprint>,
    /// The index of the mark that this run last wrote as the leader.
    acknowledged: Index,
}

impl CommitMarkTracker {
    /// Creates the tracker for a run that starts with `mark`, whose entry must be in the log.
    pub(super) fn new(mark: Option<CommittedEntryFingerprint>) -> Self {
        Self { unconfirmed: mark, ..Self::default() }
    }

    /// Has the latest applied entry confirmed too, at a new connection in a cluster whose leaderships have no ids yet.
    /// The peers may have been rolled back while this node was paused or cut off.
    pub(super) fn on_connected(&mut self, raft: &Raft) {
        if raft.configuration().is_static() {
            self.unconfirmed = self.unconfirmed.or(self.applied);
        }
    }

    /// Returns whether `COMMIT` has the latest mark.
    pub(super) fn is_latest_mark_stored(&self) -> bool {
        self.written == self.applied
    }

    /// Records that entries up to `last` were just applied, while this node is in `term`.
    pub(super) fn on_applied(&mut self, last: &Entry, term: Term) {
        // Once the marked entry is applied again, Raft itself knows that the entry is committed.
        if let Some(mark) = self.unconfirmed
            && mark.position.index <= last.position.index
        {
            self.unconfirmed = None;
        }

        // Only an entry of the current term becomes a mark. Suppose that an entry of term 2 commits in term 4. A
        // deposed leader of term 3 may rightly lack it (Raft paper, Figure 8). But term 3 is later than the entry's
        // term, so that leader would seem to have lost a committed entry, and would fence this node.
        if last.position.term == term {
            self.applied = Some(CommittedEntryFingerprint::of(last));
        }
    }

    /// Returns the latest durable mark, which the caller must write to `COMMIT`. Without `sync`, a mark that the file
    /// already has is skipped.
    pub(super) fn take_due(&mut self, sync: bool, durable_index: Index) -> Option<CommittedEntryFingerprint> {
        // A mark must name an entry that survives a crash. Prefer the latest candidate to the earlier one.
        let candidates = [self.applied, self.awaiting_sync];
        let durable = candidates.into_iter().flatten().find(|mark| mark.position.index <= durable_index);

        // Keep one candidate fixed until it is durable. Under load, `applied` may always be ahead of the disk. For
        // example, entry 100 is applied while the disk is at 95, so 100 waits. At the next call, 120 is applied and the
        // disk is at 115. Entry 100 is then written, and 120 waits.
        if durable.is_some() || self.awaiting_sync.is_none() {
            self.awaiting_sync = self.applied;
        }

        // Choose what to write. A periodic write skips a mark that the file already has. A sync writes even that mark
        // again, because the earlier write was not synced.
        let due = if sync {
            durable.or(self.written)
        } else if durable == self.written {
            None
        } else {
            durable
        };

        self.written = due.or(self.written);
        due
    }

    /// Returns the latest durable entry of `term` among the committed `entries` and the applied ones, unless an earlier
    /// call has returned it. A leader whose disk hangs thus writes no mark, and does not hang with it.
    #[inline]
    pub(super) fn take_acknowledged(
        &mut self,
        entries: &[Entry],
        term: Term,
        durable_index: Index,
    ) -> Option<CommittedEntryFingerprint> {
        let latest_first = entries.iter().rev().map(CommittedEntryFingerprint::of);
        let mark = latest_first.chain(self.applied).find(|mark| mark.position.index <= durable_index)?;
        let is_new = mark.position.term == term && mark.position.index > self.acknowledged;
        is_new.then(|| {
            self.acknowledged = mark.position.index;
            mark
        })
    }

    /// Returns the mark that `peer` has yet to confirm. Returns `None` if no mark needs confirming, or if the peer has
    /// confirmed it.
    pub(super) fn unconfirmed_by(
        &self,
        peer: NodeId,
        admission: &PeerAdmission,
    ) -> Option<CommittedEntryFingerprint> {
        let mark = self.unconfirmed?;
        let peer = admission.peers.get(peer)?;
        if peer.contact.is_some() && !peer.has_confirmed_mark { Some(mark) } else { None }
    }

    /// Returns whether `message` must be kept from Raft, because it comes from a leader that has yet to confirm the
    /// mark.
    #[inline]
    pub(super) fn must_hold(&self, from: NodeId, message: &Message, admission: &PeerAdmission) -> bool {
        let Some(mark) = self.unconfirmed_by(from, admission) else { return false };

        // Only a leader can truncate the log. A leader of an earlier term than the mark is merely out of date.
        let is_from_leader = matches!(message.body, MessageBody::Append(_) | MessageBody::Heartbeat { .. });
        is_from_leader && message.term >= mark.position.term
    }

    /// Keeps an append, so that it can be processed as soon as the confirmation arrives. A heartbeat is dropped.
    pub(super) fn hold(&mut self, from: Incarnation, message: Message) {
        if matches!(message.body, MessageBody::Append(_)) {
            self.held_append = Some((from, message));
        }
    }

    /// Takes the append that is held from `peer`, if any.
    pub(super) fn take_held(&mut self, peer: NodeId) -> Option<(Incarnation, Message)> {
        self.held_append.take_if(|(from, _)| from.id == peer)
    }

    /// Judges the response that the leader of `term` lacks the entry of `mark`. Returns why this node must be fenced,
    /// or `None` if the response proves nothing.
    pub(super) fn reason_to_fence(
        &self,
        leader: NodeId,
        term: Term,
        mark: CommittedEntryFingerprint,
        admission: &PeerAdmission,
    ) -> Option<String> {
        // A leader of an earlier term is out of date, and rightly lacks the entry.
        if self.unconfirmed_by(leader, admission) != Some(mark) || term < mark.position.term {
            return None;
        }

        // One case is spared: this node has a cluster id, and the leader has none yet. That leader may be bootstrapping
        // another cluster, which rightly lacks the entry. This node does not follow it, and refuses it once it has an
        // id of its own.
        let leader_has_id =
            admission.connected_peer(leader).is_some_and(|contact| contact.handshake.cluster_id().is_some());
        if leader_has_id || admission.cluster_id().is_none() {
            let position = mark.position;
            let why = format!(
                "entry {position} of this log is committed, and node {leader}, which the others have elected, lacks it: another \
                 member's data directory was rolled back, and this one may hold the last copy of acknowledged writes; to \
                 recover them, restore from this directory alone"
            );
            return Some(why);
        }
        None
    }
}
