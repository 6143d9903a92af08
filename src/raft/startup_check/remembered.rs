//! What a running node remembers of its peers' data directories, so that it can tell a restarted peer that its
//! directory is stale.
//!
//! A node remembers a peer's term, its vote for this node, and the committed entries that it holds. The peer made all
//! of that durable before reporting it, and none of it is ever undone, so an intact directory still has it. For
//! example, a peer that acknowledged committed entry 90 and restarts with a log that ends at 80 has lost data.
//!
//! A node also remembers which [run](crate::raft::startup_check::greeting) of the peer last *took part* in Raft, by
//! voting or responding. That reveals two processes that run from a directory and its copy. Each run has a boot counter
//! and a random mark. A run that asks for a greeting is *superseded*, and must stop, in two cases:
//!
//! - A run with a higher boot counter has taken part. For example, run 7 has voted, and then run 5 connects.
//! - The run has taken part, another has done so since, and now the first is back. This catches two copies that both
//!   started with the boot counter 7.
//!
//! The records exist only in memory, and each belongs to an [`Incarnation`]: a node id together with the id of one data
//! directory. They reach the peer in a [greeting](super::greeting).

use std::collections::BTreeMap;

use raftmap_storage::types::{DiskId, Index, NodeId, Position, Term};
use serde::{Deserialize, Serialize};

use crate::raft::membership::configuration::{Incarnation, MEMBERS_MAX};

/// Identifies one run of a node: a single process that was started from the node's data directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRunId {
    /// The boot counter: how many times the node has been started from this directory.
    pub count: u64,
    /// A random number, which tells apart runs from a directory and from its copy, whose boot counters may be equal.
    pub mark: u16,
}

/// What a node remembers of a peer's data directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RememberedPeerProgress {
    /// Whether the run that asks has been superseded: a later run from the same directory, or from a copy, has taken
    /// part in the cluster.
    pub followed: bool,
    /// The highest term in which the peer responded.
    pub term: Term,
    /// The latest term in which the peer voted for the remembering node.
    pub voted: Term,
    /// The highest committed index that the peer has acknowledged, or announced as leader.
    pub held: Index,
}

/// State that a data directory lacks although a peer remembers it. The directory is a stale copy, or has lost data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DetectedDataLoss {
    /// Two processes run from a directory and its copy. The other process is the later one, and keeps running.
    #[error("another process has since taken part in the cluster from a copy of this data directory")]
    Followed,
    /// Committed entries are missing.
    #[error("the node had acknowledged entry {held}, but its log ends at {last}")]
    Entries {
        /// The highest index that the node acknowledged.
        held: Index,
        /// The last index of the node's log.
        last: Index,
    },
    /// The leader's process has forgotten an entry of its own.
    #[error("the node had written entry {entry} as the leader, but its log has no such entry")]
    OwnEntry {
        /// The entry.
        entry: Position,
    },
    /// A term is missing, with any vote in it.
    #[error("the node had taken part in term {had}, but its stored term is {has}")]
    Term {
        /// The term in which the node responded.
        had: Term,
        /// The term in the node's data directory.
        has: Term,
    },
    /// A vote is missing.
    #[error("the node had voted in term {term}, but has no record of that vote")]
    Vote {
        /// The term in which the node had voted.
        term: Term,
    },
}

/// The state that a node's data directory actually has, for comparison with what a peer remembers.
#[derive(Clone, Copy, Debug)]
pub(in crate::raft) struct ReportedDirectoryState {
    /// The node's current term.
    pub(in crate::raft) term: Term,
    /// The vote cast in that term.
    pub(in crate::raft) vote: Option<NodeId>,
    /// The last entry of the node's log.
    pub(in crate::raft) last: Position,
}

impl RememberedPeerProgress {
    /// Compares what node `by` remembers of this node with `shown`, the actual state of this node's directory. Returns
    /// the first loss found, or `None` if the directory has everything.
    pub(in crate::raft) fn find_loss(
        &self,
        by: NodeId,
        shown: ReportedDirectoryState,
    ) -> Option<DetectedDataLoss> {
        let ReportedDirectoryState { term, vote, last } = shown;
        if self.followed {
            Some(DetectedDataLoss::Followed)
        } else if self.held > last.index {
            Some(DetectedDataLoss::Entries { held: self.held, last: last.index })
        } else if self.term > term {
            Some(DetectedDataLoss::Term { had: self.term, has: term })
        } else if self.voted == term && term > Term(0) && vote != Some(by) {
            // The directory stores only the vote of its current term, so a vote in an earlier term cannot be checked.
            Some(DetectedDataLoss::Vote { term })
        } else {
            None
        }
    }
}

/// What this node remembers of each peer's data directory, by node id.
#[derive(Debug, Default)]
pub(in crate::raft) struct RememberedPeers(BTreeMap<NodeId, RememberedPeer>);

/// The record of one peer's data directory, and of the runs that were started from it.
#[derive(Debug)]
struct RememberedPeer {
    /// The id of the data directory.
    disk: DiskId,
    /// The run that is connected now, as named by its `GreetingRequest`. `None` from a new connection until that
    /// request arrives.
    calls: Option<NodeRunId>,
    /// The peer's latest run that passed its startup check and took part in Raft.
    took_part: Option<NodeRunId>,
    /// The run that took part before `took_part` did. If it returns, two processes are running.
    before: Option<NodeRunId>,
    /// The highest term, vote and index that the peer has reported from this directory.
    known: RememberedPeerProgress,
}

impl RememberedPeers {
    /// Records a `GreetingRequest` from one `run` of a peer. If the table is full, the nodes for which
    /// `is_member` is false are forgotten first.
    pub(in crate::raft) fn on_greeting_request(
        &mut self,
        from: Incarnation,
        run: NodeRunId,
        is_member: impl Fn(NodeId) -> bool,
    ) {
        if self.0.len() >= MEMBERS_MAX && !self.0.contains_key(&from.id) {
            self.0.retain(|id, _| is_member(*id));
        }

        // A new data directory starts with an empty record.
        let empty_record = || RememberedPeer {
            disk: from.disk,
            calls: None,
            took_part: None,
            before: None,
            known: RememberedPeerProgress::default(),
        };
        let peer = self.0.entry(from.id).or_insert_with(empty_record);
        if peer.disk != from.disk {
            *peer = empty_record();
        }

        peer.calls = Some(run);
    }

    /// Records a new connection, which may come from another process. That process's responses may arrive before its
    /// `GreetingRequest`, and must not be attributed to the run on the previous connection.
    pub(in crate::raft) fn on_connected(&mut self, incarnation: Incarnation) {
        if let Some(peer) = self.record_mut(incarnation) {
            peer.calls = None;
        }
    }

    /// Returns the record of this incarnation. A record of another data directory with the same node id does not match.
    fn record(&self, incarnation: Incarnation) -> Option<&RememberedPeer> {
        self.0.get(&incarnation.id).filter(|peer| peer.disk == incarnation.disk)
    }

    /// Returns the record of this incarnation, for changing it.
    #[inline]
    fn record_mut(&mut self, incarnation: Incarnation) -> Option<&mut RememberedPeer> {
        self.0.get_mut(&incarnation.id).filter(|peer| peer.disk == incarnation.disk)
    }

    /// Returns whether there is a record of this incarnation.
    pub(in crate::raft) fn has_record_of(&self, incarnation: Incarnation) -> bool {
        self.record(incarnation).is_some()
    }

    /// Returns the highest committed index that this incarnation has acknowledged, or announced as leader.
    pub(in crate::raft) fn held_by(&self, incarnation: Incarnation) -> Index {
        self.record(incarnation).map_or(Index(0), |peer| peer.known.held)
    }

    /// Records that the peer voted for this node in `term`.
    pub(in crate::raft) fn on_vote(&mut self, from: Incarnation, term: Term) {
        self.merge_remembered_progress(
            from,
            RememberedPeerProgress { term, voted: term, ..RememberedPeerProgress::default() },
        );
    }

    /// Records that the peer responded in `term`, and holds the committed entries up to `held`.
    pub(in crate::raft) fn on_response(&mut self, from: Incarnation, term: Term, held: Index) {
        self.merge_remembered_progress(
            from,
            RememberedPeerProgress { term, held, ..RememberedPeerProgress::default() },
        );
    }

    /// Records that the peer leads, and holds the committed entries up to `held`.
    pub(in crate::raft) fn record_peer_leader_commit(&mut self, from: Incarnation, held: Index) {
        if let Some(peer) = self.record_mut(from) {
            peer.known.held = peer.known.held.max(held);
        }
    }

    /// Raises the peer's record to the values in `update`, and notes that the connected run has taken part in Raft.
    /// Does nothing if there is no record of this incarnation.
    fn merge_remembered_progress(&mut self, from: Incarnation, update: RememberedPeerProgress) {
        let Some(peer) = self.record_mut(from) else { return };

        // The connected run becomes the latest run, unless a run with a higher boot counter has already taken part.
        if let Some(connected) = peer.calls
            && peer.took_part.is_none_or(|latest| latest != connected && latest.count <= connected.count)
        {
            peer.before = peer.took_part.replace(connected);
        }

        let known = &mut peer.known;
        known.term = known.term.max(update.term);
        known.voted = known.voted.max(update.voted);
        known.held = known.held.max(update.held);
    }

    /// Returns what to tell one `run` of this incarnation, or `None` if there is no record of the incarnation.
    pub(in crate::raft) fn remembered_progress_for_run(
        &self,
        incarnation: Incarnation,
        run: NodeRunId,
    ) -> Option<RememberedPeerProgress> {
        let peer = self.record(incarnation)?;

        // The run is superseded if it has returned after another run took part, or if its boot counter is lower.
        let has_returned = peer.before == Some(run) && peer.took_part != Some(run);
        let followed = has_returned || peer.took_part.is_some_and(|latest| latest.count > run.count);
        Some(RememberedPeerProgress { followed, ..peer.known })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const THIRD: Incarnation = Incarnation { id: NodeId(3), disk: DiskId([3; 16]) };
    const KNOWN: RememberedPeerProgress =
        RememberedPeerProgress { followed: false, term: Term(5), voted: Term(5), held: Index(90) };
    const SHOWN: ReportedDirectoryState = ReportedDirectoryState {
        term: Term(5),
        vote: Some(NodeId(1)),
        last: Position { index: Index(90), term: Term(4) },
    };

    const fn start(count: u64, mark: u16) -> NodeRunId {
        NodeRunId { count, mark }
    }

    #[track_caller]
    fn check(
        known: RememberedPeerProgress,
        shown: ReportedDirectoryState,
        expected: Option<DetectedDataLoss>,
    ) {
        assert_eq!(known.find_loss(NodeId(1), shown), expected, "{known:?} {shown:?}");
    }

    #[test]
    fn a_response_that_arrives_before_its_call_is_not_credited_to_a_cloned_directory() {
        let incarnation = Incarnation { id: NodeId(2), disk: DiskId([2; 16]) };
        let original = NodeRunId { count: 1, mark: 7 };
        let copy = NodeRunId { count: 2, mark: 8 };
        let mut others = RememberedPeers::default();
        others.on_greeting_request(incarnation, copy, |_| true);
        others.on_connected(incarnation);
        others.on_response(incarnation, Term(3), Index(9));
        assert_eq!(
            others.remembered_progress_for_run(incarnation, original),
            Some(RememberedPeerProgress {
                term: Term(3),
                held: Index(9),
                ..RememberedPeerProgress::default()
            })
        );
    }

    #[test]
    fn an_intact_data_directory_shows_no_loss() {
        check(
            RememberedPeerProgress::default(),
            ReportedDirectoryState { term: Term(0), vote: None, last: Position::ZERO },
            None,
        );
        check(KNOWN, SHOWN, None);
        // The node has since moved to a later term, and voted for another candidate.
        check(
            KNOWN,
            ReportedDirectoryState { term: Term(6), vote: Some(NodeId(2)), last: Position::new(91, 6) },
            None,
        );
    }

    #[test]
    fn lost_entries_terms_and_votes_are_each_reported() {
        check(RememberedPeerProgress { followed: true, ..KNOWN }, SHOWN, Some(DetectedDataLoss::Followed));
        let last = Position::new(89, 4);
        check(
            KNOWN,
            ReportedDirectoryState { last, ..SHOWN },
            Some(DetectedDataLoss::Entries { held: Index(90), last: Index(89) }),
        );
        let term = Term(4);
        check(
            KNOWN,
            ReportedDirectoryState { term, ..SHOWN },
            Some(DetectedDataLoss::Term { had: Term(5), has: term }),
        );
        check(
            KNOWN,
            ReportedDirectoryState { vote: None, ..SHOWN },
            Some(DetectedDataLoss::Vote { term: Term(5) }),
        );
        check(
            KNOWN,
            ReportedDirectoryState { vote: Some(NodeId(2)), ..SHOWN },
            Some(DetectedDataLoss::Vote { term: Term(5) }),
        );
    }

    #[test]
    fn remembered_peer_state_is_tied_to_the_disk_id() {
        let mut others = RememberedPeers::default();
        let first = start(7, 0);
        others.on_response(THIRD, Term(5), Index(9));
        assert_eq!(others.remembered_progress_for_run(THIRD, first), None, "the peer sent no call");
        others.on_greeting_request(THIRD, first, |_| true);
        assert_eq!(others.remembered_progress_for_run(THIRD, first), Some(RememberedPeerProgress::default()));
        others.on_response(THIRD, Term(5), Index(9));
        others.on_vote(THIRD, Term(4));
        let known = RememberedPeerProgress { followed: false, term: Term(5), voted: Term(4), held: Index(9) };
        assert_eq!(others.remembered_progress_for_run(THIRD, first), Some(known));
        let other = Incarnation { disk: DiskId([4; 16]), ..THIRD };
        others.on_vote(other, Term(9));
        assert_eq!(
            (
                others.remembered_progress_for_run(other, first),
                others.remembered_progress_for_run(THIRD, first)
            ),
            (None, Some(known))
        );
        others.on_greeting_request(other, first, |_| true);
        assert_eq!(
            (
                others.remembered_progress_for_run(other, first),
                others.remembered_progress_for_run(THIRD, first)
            ),
            (Some(RememberedPeerProgress::default()), None)
        );
    }

    /// Replays calls from these runs, each of which takes part or not. Checks which runs then count as superseded.
    #[track_caller]
    fn check_superseded(starts: &[(NodeRunId, bool)], superseded: &[NodeRunId], current: &[NodeRunId]) {
        let mut others = RememberedPeers::default();
        for (start, takes_part) in starts {
            others.on_greeting_request(THIRD, *start, |_| true);
            if *takes_part {
                others.on_response(THIRD, Term(5), Index(9));
            }
        }
        let is_superseded = |start: &NodeRunId| {
            others.remembered_progress_for_run(THIRD, *start).is_some_and(|known| known.followed)
        };
        assert!(superseded.iter().all(is_superseded) && !current.iter().any(is_superseded), "{starts:?}");
    }

    #[test]
    fn of_two_processes_with_one_disk_id_the_earlier_must_stop() {
        let first = start(7, 1);
        let later = start(8, 2);
        let copy = start(7, 3);
        check_superseded(&[(first, true), (later, true)], &[first], &[later]);
        check_superseded(&[(first, true), (copy, true)], &[first], &[copy]);
        check_superseded(&[(later, true), (first, true)], &[first], &[later]);
        // A copy that is refused at once must not also stop the original.
        check_superseded(&[(first, true), (later, false)], &[], &[first, later]);
        check_superseded(&[(first, true), (copy, false)], &[], &[first, copy]);
        // On a full disk the boot counter does not advance.
        check_superseded(&[(first, true), (copy, true), (copy, true)], &[first], &[copy]);
    }

    #[test]
    fn a_full_table_of_peers_evicts_non_members() {
        let mut others = RememberedPeers::default();
        let first = start(1, 0);
        for id in 1..=MEMBERS_MAX as u64 + 1 {
            others.on_greeting_request(Incarnation { id: NodeId(id), ..THIRD }, first, |id| id > NodeId(2));
        }
        let of =
            |id| others.remembered_progress_for_run(Incarnation { id: NodeId(id), ..THIRD }, first).is_some();
        assert_eq!((of(2), of(3), of(MEMBERS_MAX as u64 + 1)), (false, true, true));
    }
}
