//! The log's cumulative state, and the rules for which frame may follow which. The writer validates each batch with these rules
//! before it queues it, and recovery validates each frame with them.

use crate::types::{HardState, Position, SnapshotId, SnapshotMark};

/// The log's state after a given frame.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LogState {
    pub(crate) last: Position,
    pub(crate) hard_state: HardState,
    pub(crate) snapshot: Option<SnapshotId>,
}

impl LogState {
    /// The last entry that the current snapshot covers; `Position::ZERO` without a snapshot.
    pub(crate) fn snapshot_position(&self) -> Position {
        self.snapshot.map_or(Position::ZERO, |snapshot| snapshot.position)
    }

    /// The term never decreases, and a vote never changes within its term (Raft paper, Figure 2).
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

    pub(crate) fn truncate(&mut self, to: Position) -> Result<(), String> {
        if to.index > self.last.index {
            return Err(format!("truncation to {to} beyond the last entry {}", self.last));
        }
        // Compare with the snapshot that is current at this frame, not the log's final one, which may be above `to`.
        if to.index < self.snapshot_position().index {
            return Err(format!("truncation to {to} below the snapshot of {}", self.snapshot_position()));
        }
        let known = [self.last, self.snapshot_position()].into_iter().find(|known| known.index == to.index);
        if known.is_some_and(|known| known.term != to.term) || to.term > self.last.term {
            return Err(format!("truncation to {to}, which is not in the log"));
        }
        self.last = to;
        Ok(())
    }

    /// Appends an entry that spans `extra_indexes` indexes before its own.
    pub(crate) fn append(&mut self, entry: Position, extra_indexes: u8) -> Result<(), String> {
        if self.last.index.0.checked_add(1 + u64::from(extra_indexes)) != Some(entry.index.0) {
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

    pub(crate) fn apply_snapshot_mark(&mut self, mark: &SnapshotMark) -> Result<(), String> {
        let to = mark.snapshot.position;
        if to.index < self.snapshot_position().index
            || to.term < self.snapshot_position().term
            || to.index.0 == 0
        {
            return Err(format!("snapshot of {to} after the snapshot of {}", self.snapshot_position()));
        }
        if to.term > self.hard_state.term {
            return Err(format!("snapshot of {to} in term {}", self.hard_state.term));
        }
        if !mark.reset {
            let beyond = to.index > self.last.index || to.term > self.last.term;
            if beyond || (to.index == self.last.index && to.term != self.last.term) {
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
