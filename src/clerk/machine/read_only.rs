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

    /// A guest that may only read gets no session, since that would be written to the log.
    pub(super) fn needs_write_access(&self, call: &CallKind) -> bool {
        call.changes_map() || self.is_guest() && matches!(call, CallKind::Write { .. })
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
