//! The client of a read-only map refuses what would change the map. Its node cannot: that writes to memory, and knows no difference.

use super::Machine;
use super::calls::{Change, What};
use crate::wire::client::Ask;

impl Machine {
    /// From now on, every call that would change the map or its settings ends as [`ReadOnly`](super::Ending::ReadOnly).
    pub fn refuse_writes(&mut self) {
        self.is_read_only = true;
        // A batch takes its writes past the check.
        self.use_batches(false);
    }
}

impl What {
    pub(super) fn changes_map(&self) -> bool {
        match self {
            Self::Write { change: Change::Command(_), .. } => true,
            Self::Write { change: Change::Transaction(transaction), .. } => !transaction.changes_nothing(),
            Self::NodeInfo(ask) => matches!(ask, Ask::AdminRequest(_) | Ask::Init(_)),
            Self::Read { .. } | Self::ReadAt { .. } | Self::Stale { .. } | Self::Close(_) => false,
        }
    }
}
