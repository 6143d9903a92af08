//! The state that a sequence of log records adds up to, and the rules for which record may follow which.
//!
//! Each record on disk, a *frame*, changes the [`LogState`] through one of its methods. A method refuses a change that
//! no correct Raft node would make, and describes the violation in its error. The writer validates each batch with
//! these rules before it queues the batch, and recovery validates each frame with the same rules.
//!
//! A [`Position`] is an entry's index and term. A [`SnapshotMark`] is the record that makes a snapshot the current one.
//! It *resets* the log if the snapshot came from a leader and replaces all local entries.

use crate::types::{HardState, Position, SnapshotId, SnapshotMark};

/// The log's state after a given frame.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LogState {
    /// The log's last entry, or the snapshot's position if no entry follows the snapshot.
    pub(crate) last: Position,
    /// The current term and vote.
    pub(crate) hard_state: HardState,
    /// The current snapshot, if any.
    pub(crate) snapshot: Option<SnapshotId>,
}

impl LogState {
    /// Returns the last entry that the current snapshot covers, or `Position::ZERO` without a snapshot.
    pub(crate) fn snapshot_position(&self) -> Position {
        self.snapshot.map_or(Position::ZERO, |snapshot| snapshot.position)
    }

    /// Sets the term and vote. The term must not decrease, and a vote must not change within its term (Raft paper,
    /// Figure 2).
    pub(crate) fn set_hard_state(&mut self, new: HardState) -> Result<(), String> {
        let old = self.hard_state;
        if new.term < old.term {
            return Err(format!("term {} after term {}", new.term, old.term));
        }
        if new.term == old.term && old.vote.is_some() && new.vote != old.vote {
            return Err(format!("another vote in term {}", new.term));
        }

        self.hard_state = new;
        Ok(())
    }

    /// Makes `to` the last entry. It must be an entry of the log, and not below the snapshot.
    pub(crate) fn truncate(&mut self, to: Position) -> Result<(), String> {
        if to.index > self.last.index {
            return Err(format!("truncation to {to} beyond the last entry {}", self.last));
        }

        // Compare with the snapshot that is current at this frame, not the log's final one, which may be above `to`.
        if to.index < self.snapshot_position().index {
            return Err(format!("truncation to {to} below the snapshot of {}", self.snapshot_position()));
        }

        // If `to` has the index of the last entry or of the snapshot, it must have their term too. Of any other entry,
        // this state knows only that its term is at most the last term.
        let known = [self.last, self.snapshot_position()].into_iter().find(|known| known.index == to.index);
        let contradicts_known_entry = known.is_some_and(|known| known.term != to.term);
        if contradicts_known_entry || to.term > self.last.term {
            return Err(format!("truncation to {to}, which is not in the log"));
        }

        self.last = to;
        Ok(())
    }

    /// Appends an entry that spans `extra_indexes` indexes before its own. After index 5, an entry with 2 extra indexes
    /// must thus have index 8.
    ///
    /// The entry must directly follow the last entry, and its term must lie between that entry's term and the current
    /// term.
    pub(crate) fn append(&mut self, entry: Position, extra_indexes: u8) -> Result<(), String> {
        let expected_index = self.last.index.0.checked_add(1 + u64::from(extra_indexes));
        if expected_index != Some(entry.index.0) {
            return Err(format!("entry {entry} after {}", self.last));
        }
        if entry.term < self.last.term || entry.term > self.hard_state.term {
            let last = self.last;
            let term = self.hard_state.term;
            return Err(format!("entry {entry} after {last} in term {term}"));
        }

        self.last = entry;
        Ok(())
    }

    /// Makes a snapshot the current snapshot. It must not be older than the previous snapshot, or from a future term.
    /// Unless the mark resets the log, the snapshot's position must be an entry of the log.
    pub(crate) fn apply_snapshot_mark(&mut self, mark: &SnapshotMark) -> Result<(), String> {
        let to = mark.snapshot.position;
        let previous = self.snapshot_position();
        if to.index < previous.index || to.term < previous.term || to.index.0 == 0 {
            return Err(format!("snapshot of {to} after the snapshot of {}", self.snapshot_position()));
        }
        if to.term > self.hard_state.term {
            return Err(format!("snapshot of {to} in term {}", self.hard_state.term));
        }

        if !mark.reset {
            let is_beyond_log = to.index > self.last.index || to.term > self.last.term;
            let contradicts_last_entry = to.index == self.last.index && to.term != self.last.term;
            if is_beyond_log || contradicts_last_entry {
                return Err(format!("snapshot of {to}, which is not in the log up to {}", self.last));
            }
        }

        self.snapshot = Some(mark.snapshot);
        if mark.reset {
            self.last = to;
        }
        Ok(())
    }
}
