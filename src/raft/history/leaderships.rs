//! Says which [leadership](super) wrote each index of a log, including the part that a snapshot has replaced.
//!
//! For example, with the list (0, unnamed), (3, A), (90, B), the entries 1 and 2 were written without an id, A
//! wrote 3 to 89, and B wrote all later ones. The list forgets its oldest items, and then knows nothing of their indexes.

use raftmap_storage::types::{Entry, Index};
use serde::{Deserialize, Serialize};

use crate::raft::entry;

/// The most leaderships that a snapshot keeps, at 16 bytes each.
pub const SNAPSHOT_LEADERSHIPS_MAX: usize = 128;

/// The most leaderships that a member keeps of the compacted part of its log. A member that has missed more elections
/// than this can no longer be compared with its leader.
pub const LEADERSHIPS_MAX: usize = 2_000;

/// The consecutive entries that one leader has appended in one term.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Leadership {
    /// The index of the entry that carries the id.
    pub first: Index,
    /// The random number that the leader has drawn.
    pub id: u64,
}

impl Leadership {
    /// Stands for all leaders that wrote no id. That two logs have it in common proves nothing.
    pub const UNNAMED: Self = Self { first: Index(0), id: 0 };

    /// Returns the leadership that `entry` begins, if the entry is a no-op with an id.
    pub fn of_no_op(entry: &Entry) -> Option<Self> {
        Some(Self { first: entry.position.index, id: entry::leadership_id(&entry.payload)? })
    }
}

/// The known leaderships of one log, in the order of their indexes. The default describes a log without ids.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Leaderships(Vec<Leadership>);

impl Default for Leaderships {
    fn default() -> Self {
        Self(vec![Leadership::UNNAMED])
    }
}

impl From<Leadership> for Leaderships {
    fn from(only: Leadership) -> Self {
        Self(vec![only])
    }
}

impl Leaderships {
    /// Wraps a decoded list. Returns `None` if the list is empty, or out of order.
    pub fn new(list: Vec<Leadership>) -> Option<Self> {
        let is_valid = !list.is_empty() && list.is_sorted_by(|earlier, later| earlier.first < later.first);
        is_valid.then_some(Self(list))
    }

    /// Returns the leaderships, oldest first.
    pub fn as_slice(&self) -> &[Leadership] {
        &self.0
    }

    /// Returns the leadership that wrote `index`, or `None` if that leadership is forgotten. Beyond the end of the log,
    /// returns the newest.
    pub fn at(&self, index: Index) -> Option<Leadership> {
        self.0[..self.count_through(index)].last().copied()
    }

    /// Returns whether the two logs are known to have different entries at `index`.
    pub fn differs_at(&self, other: &Self, index: Index) -> bool {
        matches!((self.at(index), other.at(index)), (Some(ours), Some(theirs)) if ours != theirs)
    }

    /// Returns the part that a snapshot at `index` keeps, or `None` if no leadership up to there has an id.
    pub(in crate::raft) fn for_snapshot(&self, index: Index) -> Option<Self> {
        if self.at(index)? == Leadership::UNNAMED {
            return None;
        }

        let end = self.count_through(index);
        Some(Self(self.0[end.saturating_sub(SNAPSHOT_LEADERSHIPS_MAX)..end].to_vec()))
    }

    /// Adds the leadership that an entry of the log begins.
    pub(in crate::raft) fn insert(&mut self, leadership: Leadership) {
        self.0.retain(|known| known.first != leadership.first);
        self.0.insert(self.count_through(leadership.first), leadership);
    }

    /// Drops the leaderships that begin after `last`.
    pub(in crate::raft) fn truncate(&mut self, last: Index) {
        self.0.truncate(self.count_through(last));
    }

    /// Forgets all but the latest leaderships up to `base`, the start of the log.
    pub(in crate::raft) fn compact(&mut self, base: Index) {
        self.0.drain(..self.count_through(base).saturating_sub(LEADERSHIPS_MAX));
    }

    /// Replaces the leaderships up to `index` by those of a snapshot at that index, and keeps the older ones that fit.
    pub(in crate::raft) fn install(&mut self, index: Index, mut of_snapshot: Self) {
        of_snapshot.truncate(index);
        of_snapshot.extend_backwards(&self.0);
        self.0.splice(..self.count_through(index), of_snapshot.0);
    }

    /// Adds the leaderships that precede this list's oldest in the list `other`. Logs that share a leadership are equal
    /// up to there, so a list of another history adds nothing wrong.
    pub(in crate::raft) fn extend_backwards(&mut self, other: &[Leadership]) {
        if let Some(shared) = other.iter().position(|leadership| Some(leadership) == self.0.first()) {
            self.0.splice(..0, other[..shared].iter().copied());
        }
    }

    /// Returns the latest leaderships that begin at or before `index`.
    pub(in crate::raft) fn latest_through(&self, index: Index) -> &[Leadership] {
        let end = self.count_through(index);
        &self.0[end.saturating_sub(LEADERSHIPS_MAX)..end]
    }

    /// Returns the number of leaderships that begin at or before `index`.
    fn count_through(&self, index: Index) -> usize {
        self.0.partition_point(|leadership| leadership.first <= index)
    }
}
