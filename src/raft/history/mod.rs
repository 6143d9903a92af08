//! Keeps a node from mixing two histories of one cluster.
//!
//! Raft identifies an entry by its index and term, because a term has one leader. That fails once the data directories
//! of a majority are rolled back: they elect leaders for the same terms again, and write a second *history*. A member
//! that still has the first would take the new entries, or the changes to a map, on top of its own.
//!
//! So each *leadership*, the time for which one node leads, has a random id. The id is in the
//! leader's first entry, and snapshots keep the latest ids ([`leaderships`]). Two logs that have the same leadership at
//! an index are equal up to that index. Three rules use that:
//!
//! | rule | module |
//! |---|---|
//! | A follower takes entries only after it has compared its log with the leader's | [`comparison`] |
//! | A snapshot that has arrived must agree with all that this node commits, then or later | [`snapshots`] |
//! | The changes since an index go only to a member that is known to have the leader's history up to there | [`snapshots`] |
//!
//! A node whose committed entries belong to another history reports [`OtherHistory`], and is stopped with its files
//! intact, because it may hold the last copy of acknowledged writes. So is a node whose leader has forgotten who wrote
//! those entries.

pub(super) mod comparison;
pub(super) mod leaderships;
pub(super) mod snapshots;

use raftmap_storage::types::{Index, NodeId};

use self::leaderships::{Leadership, Leaderships};
use super::Raft;
use super::core::RaftCore;

/// Evidence that a leader has another history than this node's committed entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OtherHistory {
    /// The node whose log or snapshot differs.
    pub leader: NodeId,
    /// An index at which the two histories differ, or may differ.
    pub index: Index,
    /// Whether they are known to differ. Otherwise the leader has forgotten who wrote that index.
    pub is_proven: bool,
}

impl RaftCore {
    /// Returns the highest index that this run of the node, or an earlier run, knows to be committed.
    fn known_commit(&self) -> Index {
        self.committed.max(self.earlier_commit)
    }
}

impl Raft {
    /// Records that an earlier run of this node knew its log to be committed up to `index`.
    pub fn set_earlier_commit(&mut self, index: Index) {
        self.core.earlier_commit = index.min(self.core.log.last().index);
    }

    /// Returns the latest leaderships of the committed log, oldest first.
    pub fn committed_leaderships(&self) -> &[Leadership] {
        self.core.leaderships.latest_through(self.core.known_commit())
    }

    /// Adds the leaderships that an earlier run has stored, as far as they precede those of the log's snapshot.
    pub fn add_earlier_leaderships(&mut self, stored: &Leaderships) {
        self.core.leaderships.extend_backwards(stored.as_slice());
    }

    /// Returns whether the committed log has an entry of `leadership` at `index`.
    pub fn has_committed(&self, index: Index, leadership: Leadership) -> bool {
        index <= self.core.committed && self.core.leaderships.at(index) == Some(leadership)
    }
}
