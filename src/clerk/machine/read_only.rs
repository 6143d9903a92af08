//! The client of a read-only map refuses what would change the map. Its node cannot: that writes to memory, and knows no difference.

use super::ClientMachine;
use super::calls::{CallKind, WritePayload};
use crate::wire::client::RequestBody;

impl ClientMachine {
    /// From now on, every call that would change the map or its settings ends as [`ReadOnly`](super::CallOutcome::ReadOnly).
    pub fn refuse_writes(&mut self) {
        self.is_read_only = true;
        // A batch takes its writes past the check.
        self.set_batching(false);
    }
}

impl CallKind {
    pub(super) fn changes_map(&self) -> bool {
        match self {
            Self::Write { change: WritePayload::Command(_), .. } => true,
            Self::Write { change: WritePayload::Transaction(transaction), .. } => {
                !transaction.changes_nothing()
            }
            Self::NodeInfo(ask) => {
                matches!(ask, RequestBody::AdminRequest(_) | RequestBody::Init(_) | RequestBody::Compact)
            }
            Self::Read { .. } | Self::ReadAt { .. } | Self::Stale { .. } | Self::Close(_) => false,
        }
    }
}
